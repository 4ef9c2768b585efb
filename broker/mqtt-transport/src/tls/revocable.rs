//! A TLS stream that ends when the client's certificate is revoked, for servers that don't check their clients again.

use super::{Tls, peer_of};
use crate::TlsPeer;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

impl Tls {
    /// Performs the handshake with a client. Reads and writes fail once its certificate is revoked or its CA is
    /// removed.
    ///
    /// # Errors
    ///
    /// Fails if the handshake does.
    pub async fn accept(self: Arc<Self>, socket: TcpStream) -> io::Result<impl AsyncRead + AsyncWrite + Unpin> {
        let generation = self.generation();
        let stream = TlsAcceptor::from(self.config()).accept(socket).await?;
        let peer = peer_of(stream.get_ref().1, &self, generation);
        Ok(Revocable { stream, peer })
    }
}

struct Revocable {
    stream: TlsStream<TcpStream>,
    peer: TlsPeer,
}

impl Revocable {
    fn if_trusted(&mut self) -> io::Result<Pin<&mut TlsStream<TcpStream>>> {
        if self.peer.is_revoked() {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the client's certificate was revoked"));
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl AsyncRead for Revocable {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.if_trusted()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Revocable {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.if_trusted()?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
