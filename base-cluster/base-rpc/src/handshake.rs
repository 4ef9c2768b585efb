//! Handshake of a new connection between two nodes: both check that their protocol versions, cluster names and
//! authentication match.

use crate::config::Security;
use crate::frame::{Frame, Kind};
use crate::hello::{Hello, Mode, Preface, Verdict, Welcome};
use crate::net::{TcpStream, discard_on_close, reduce_latency};
use crate::noise::{self, Noise};
use crate::refusal::Refusal;
use arc_swap::ArcSwap;
use base_types::NodeRun;
use bytes::BytesMut;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::either::Either;

/// TCP or TLS stream of a connection. The Noise protocol runs on top of plain TCP.
pub(crate) type MaybeTlsStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Connection to a node that has authenticated itself.
pub(crate) struct AuthenticatedStream {
    pub(crate) stream: MaybeTlsStream,
    pub(crate) noise: Option<Noise>,
    pub(crate) peer: NodeRun,
    /// Bytes that were read after the end of the handshake.
    pub(crate) received: BytesMut,
}

/// Identity of this node and its method of authentication.
pub(crate) struct Authenticator {
    pub(crate) me: NodeRun,
    pub(crate) env: String,
    security: ArcSwap<Security>,
}

/// Maximum size of a handshake message, in bytes. A peer that has not authenticated can't make this node reserve more
/// memory.
const MESSAGE: usize = 1016;
/// Time for which a refused peer can read the reason before the connection is closed.
const LINGER: Duration = Duration::from_millis(200);

impl Authenticator {
    pub(crate) fn new(me: NodeRun, env: String, security: Security) -> Self {
        Self { me, env, security: ArcSwap::from_pointee(security) }
    }

    /// Changes the method of authentication for new connections.
    pub(crate) fn set_security(&self, security: Security) {
        self.security.store(Arc::new(security));
    }

    /// Connects to `addr` and authenticates both nodes. The caller must set a timeout. The function also sends the
    /// first frame, a ping with id 0, because the other node may need it as a proof that this node knows the cluster
    /// secret.
    pub(crate) async fn connect(&self, addr: SocketAddr, hello: &Hello) -> Result<AuthenticatedStream, Refusal> {
        let mut tcp = TcpStream::connect(addr).await?;
        reduce_latency(&tcp)?;
        discard_on_close(&tcp)?;
        let security = self.security.load_full();
        let mode = mode(&security);
        let (hello, preface) = (hello.encode(), Preface::ok(mode));
        let (mut stream, mut noise, answer);
        match &*security {
            Security::Plain => {
                tcp.write_all(&[&preface[..], &message(&hello)].concat()).await?;
                Preface::check(read_preface(&mut tcp).await?, mode)?;
                answer = read_message(&mut tcp).await?;
                (stream, noise) = (Either::Left(tcp), None);
            }
            Security::Secret(secret) => {
                let mut shake = noise::Handshake::initiator(secret, &preface).map_err(|_| Refusal::Secret)?;
                let first = shake.write(&hello).map_err(|_| Refusal::Secret)?;
                tcp.write_all(&[&preface[..], &message(&first)].concat()).await?;
                Preface::check(read_preface(&mut tcp).await?, mode)?;
                answer = shake.read(&read_message(&mut tcp).await?).map_err(|_| Refusal::Secret)?;
                (stream, noise) = (Either::Left(tcp), Some(shake.finish().map_err(|_| Refusal::Secret)?));
            }
            Security::Tls(tls) => {
                tcp.write_all(&preface).await?;
                Preface::check(read_preface(&mut tcp).await?, mode)?;
                let connecting = TlsConnector::from(tls.client.clone()).connect(tls.name.clone(), tcp);
                let mut encrypted = Box::pin(connecting).await.map_err(certificate)?;
                encrypted.write_all(&message(&hello)).await?;
                encrypted.flush().await?;
                answer = read_message(&mut encrypted).await.map_err(|refusal| match refusal {
                    // With TLS 1.3 the other node checks our certificate only after our side has finished the TLS
                    // handshake. An error at this point therefore usually means that it refused the certificate.
                    Refusal::Io(cause) => Refusal::Certificate(cause),
                    other => other,
                })?;
                (stream, noise) = (Either::Right(Box::new(encrypted.into())), None);
            }
        }
        let peer = self.check_welcome(&answer)?;
        let ping = Frame::bare(Kind::Ping, 0).head();
        let mut first = BytesMut::new();
        match &mut noise {
            Some(noise) => noise.seal(&ping, &mut first).map_err(|_| Refusal::Secret)?,
            None => first.extend_from_slice(&ping),
        }
        stream.write_all(&first).await?;
        stream.flush().await?;
        Ok(AuthenticatedStream { stream, noise, peer, received: BytesMut::new() })
    }

    fn check_welcome(&self, answer: &[u8]) -> Result<NodeRun, Refusal> {
        let Some(welcome) = Welcome::decode(answer) else { return Err(Refusal::Protocol("malformed answer".into())) };
        match welcome.verdict {
            Verdict::Env => Err(Refusal::Env(welcome.env)),
            Verdict::AnotherNode => Err(Refusal::AnotherNode(welcome.run)),
            Verdict::Itself => Err(Refusal::Itself),
            Verdict::OlderRun => Err(Refusal::OlderRun),
            Verdict::Superseded => Err(Refusal::Superseded),
            Verdict::TooMany => Err(Refusal::TooMany),
            Verdict::Ok if welcome.env != self.env => Err(Refusal::Env(welcome.env)),
            Verdict::Ok => Ok(welcome.run),
        }
    }

    /// Authenticates a node that has connected to this one. The function `admit` gets the identity that the node has
    /// sent, and can refuse the connection. The caller must set a timeout.
    pub(crate) async fn accept(
        &self,
        mut tcp: TcpStream,
        admit: impl Fn(&Hello) -> Result<(), Refusal>,
    ) -> Result<(AuthenticatedStream, Hello), Refusal> {
        reduce_latency(&tcp)?;
        let security = self.security.load_full();
        let mode = mode(&security);
        if let Err(refusal) = Preface::check(read_preface(&mut tcp).await?, mode) {
            return Err(refuse(tcp, mode, refusal).await);
        }
        let preface = Preface::ok(mode);
        let (stream, noise, received, hello) = match &*security {
            Security::Plain => {
                let hello = read_message(&mut tcp).await?;
                let (hello, welcome) = self.check_hello(&hello, admit);
                tcp.write_all(&[&preface[..], &message(&welcome.encode())].concat()).await?;
                (Either::Left(tcp), None, BytesMut::new(), hello?)
            }
            Security::Secret(secret) => {
                let first = read_message(&mut tcp).await?;
                let Ok((mut shake, hello)) = noise::Handshake::responder(secret, &preface, &first) else {
                    return Err(refuse(tcp, mode, Refusal::Secret).await);
                };
                let (hello, welcome) = self.check_hello(&hello, admit);
                let second = shake.write(&welcome.encode()).map_err(|_| Refusal::Secret)?;
                tcp.write_all(&[&preface[..], &message(&second)].concat()).await?;
                let hello = hello?;
                // The first message can be a recording of an earlier handshake. Only a node that knows the secret can
                // read our answer and encrypt a second message.
                let mut noise = shake.finish().map_err(|_| Refusal::Secret)?;
                let mut encrypted = BytesMut::from(&message(&read_message(&mut tcp).await?)[..]);
                let mut received = BytesMut::new();
                noise.open(&mut encrypted, &mut received).map_err(|_| Refusal::Secret)?;
                (Either::Left(tcp), Some(noise), received, hello)
            }
            Security::Tls(tls) => {
                tcp.write_all(&preface).await?;
                let stream = TlsAcceptor::from(tls.server.clone()).accept(tcp);
                let mut stream = Box::pin(stream).await.map_err(certificate)?;
                tls.names(stream.get_ref().1.peer_certificates()).map_err(Refusal::Certificate)?;
                let hello = read_message(&mut stream).await?;
                let (hello, welcome) = self.check_hello(&hello, admit);
                stream.write_all(&message(&welcome.encode())).await?;
                stream.flush().await?;
                (Either::Right(Box::new(stream.into())), None, BytesMut::new(), hello?)
            }
        };
        Ok((AuthenticatedStream { stream, noise, peer: hello.run, received }, hello))
    }

    fn check_hello(
        &self,
        hello: &[u8],
        admit: impl Fn(&Hello) -> Result<(), Refusal>,
    ) -> (Result<Hello, Refusal>, Welcome) {
        let judged = match Hello::decode(hello) {
            None => Err(Refusal::Protocol("malformed first message of the handshake".into())),
            Some(hello) if hello.env != self.env => Err(Refusal::Env(hello.env)),
            Some(hello) if hello.run.node == self.me.node => Err(Refusal::Itself),
            Some(hello) if hello.to != self.me.node => Err(Refusal::AnotherNode(self.me)),
            Some(hello) => admit(&hello).map(|()| hello),
        };
        let verdict = judged.as_ref().map_or_else(Verdict::from, |_| Verdict::Ok);
        (judged, Welcome { verdict, env: self.env.clone(), run: self.me })
    }
}

/// Sends the reason to a refused node. The connection stays open for up to [`LINGER`] after that, so that the node can
/// read the reason.
async fn refuse(mut tcp: TcpStream, mode: Mode, refusal: Refusal) -> Refusal {
    let farewell = async {
        tcp.write_all(&Preface::refuse(mode, &refusal)).await?;
        tcp.shutdown().await?;
        let mut rest = [0; MESSAGE];
        while tcp.read(&mut rest).await? > 0 {}
        std::io::Result::Ok(())
    };
    let _ = tokio::time::timeout(LINGER, farewell).await;
    refusal
}

fn mode(security: &Security) -> Mode {
    match security {
        Security::Plain => Mode::Plain,
        Security::Secret(_) => Mode::Secret,
        Security::Tls(_) => Mode::Tls,
    }
}

fn certificate(error: std::io::Error) -> Refusal {
    Refusal::Certificate(error.to_string())
}

/// Returns a handshake message with its length in front, as u16.
fn message(bytes: &[u8]) -> Vec<u8> {
    let len = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    [&len.to_be_bytes()[..], bytes].concat()
}

async fn read_preface(from: &mut TcpStream) -> Result<[u8; Preface::LEN], Refusal> {
    let mut preface = [0; Preface::LEN];
    from.read_exact(&mut preface).await?;
    Ok(preface)
}

async fn read_message(from: &mut (impl AsyncReadExt + Unpin)) -> Result<Vec<u8>, Refusal> {
    let len = usize::from(from.read_u16().await?);
    if len > MESSAGE {
        return Err(Refusal::Protocol(format!("a handshake message claims {len} bytes, more than the limit")));
    }
    let mut message = vec![0; len];
    from.read_exact(&mut message).await?;
    Ok(message)
}
