//! The byte stream from which MQTT is read and to which it is written.

use crate::WsStream;
use crate::tls::records;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// Byte stream for MQTT in both directions, whatever protocol carries it.
///
/// One task must own the stream. Reading may need to write (a TLS key update, a WebSocket pong), so two tasks must not
/// poll its two directions.
///
/// After a write, poll `flush` until it is ready: TLS and WebSocket may keep up to 64 KiB of written data that is not
/// in the socket yet. Reads also continue an unfinished flush, so a task that keeps reading need not poll `flush`
/// again.
#[derive(Debug)]
pub enum Transport {
    /// Plain TCP.
    Tcp(TcpStream),
    /// TLS over TCP.
    Tls(Box<TlsStream<TcpStream>>),
    /// WebSocket over TCP.
    Ws(Box<WsStream<TcpStream>>),
    /// WebSocket over TLS.
    Wss(Box<WsStream<TlsStream<TcpStream>>>),
}

impl Transport {
    /// Returns the interval at which to call [`ping`](Self::ping), or `None` if no pings are needed. Proxies close a
    /// WebSocket if the server sends nothing for some time.
    pub fn ping_interval(&self) -> Option<Duration> {
        let interval = match self {
            Self::Tcp(_) | Self::Tls(_) => return None,
            Self::Ws(stream) => stream.ping_interval(),
            Self::Wss(stream) => stream.ping_interval(),
        };
        Some(interval).filter(|interval| !interval.is_zero())
    }

    /// Sends a WebSocket ping with the next flush. Has no effect on other transports.
    pub fn ping(&mut self) {
        match self {
            Self::Tcp(_) | Self::Tls(_) => {}
            Self::Ws(stream) => stream.ping(),
            Self::Wss(stream) => stream.ping(),
        }
    }

    /// Returns whether the socket reports that the peer has closed its sending side of the connection (TCP FIN).
    /// Earlier bytes may still be unread.
    pub fn is_closed_by_peer(&self) -> bool {
        // The event loop's last readiness may be seconds old if the process was suspended since.
        let mut socket = [PollFd::new(self.socket(), PollFlags::RDHUP)];
        retry_on_intr(|| poll(&mut socket, Some(&Timespec::default()))).is_ok_and(|ready| ready > 0)
    }

    /// Returns the underlying socket, for example to set an option or to wait until it is ready. Do not read from it or
    /// write to it directly.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Self::Tcp(stream) => stream,
            Self::Tls(stream) => stream.get_ref().0,
            Self::Ws(stream) => stream.get_ref(),
            Self::Wss(stream) => stream.get_ref().get_ref().0,
        }
    }
}

macro_rules! delegate {
    ($self:expr, $stream:ident => $call:expr) => {
        match $self.get_mut() {
            Transport::Tcp(stream) => {
                let $stream = Pin::new(stream);
                $call
            }
            Transport::Tls(stream) => {
                let $stream = Pin::new(stream.as_mut());
                $call
            }
            Transport::Ws(stream) => {
                let $stream = Pin::new(stream.as_mut());
                $call
            }
            Transport::Wss(stream) => {
                let $stream = Pin::new(stream.as_mut());
                $call
            }
        }
    };
}

impl AsyncRead for Transport {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Self::Tls(stream) = this
            && stream.get_ref().1.wants_write()
        {
            // A failed flush must not prevent the reading of bytes that have already arrived.
            let _ = Pin::new(stream.as_mut()).poll_flush(cx);
        }
        delegate!(Pin::new(this), stream => stream.poll_read(cx, buf))
    }
}

impl AsyncWrite for Transport {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if let Self::Tls(stream) = this {
            return records::poll_write(stream, cx, &[IoSlice::new(buf)]);
        }
        delegate!(Pin::new(this), stream => stream.poll_write(cx, buf))
    }

    /// Writes one binary frame of at most 64 KiB over WebSocket, or calls `writev` once over TCP. Over TLS, small
    /// packets get small records.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if let Self::Tls(stream) = this {
            return records::poll_write(stream, cx, bufs);
        }
        delegate!(Pin::new(this), stream => stream.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, stream => stream.poll_flush(cx))
    }

    /// Closes every layer (with a WebSocket Close frame and a TLS `close_notify`) and the sending direction of the
    /// socket.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, stream => stream.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::net::Shutdown;

    #[tokio::test]
    async fn a_close_is_seen_before_the_event_loop_has_run() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(server.read(&mut [0]).unwrap(), 0);
        let transport = |stream: std::net::TcpStream| {
            stream.set_nonblocking(true).unwrap();
            Transport::Tcp(TcpStream::from_std(stream).unwrap())
        };
        let (server, client) = (transport(server), transport(client));
        assert!(server.is_closed_by_peer() && !client.is_closed_by_peer());
    }
}
