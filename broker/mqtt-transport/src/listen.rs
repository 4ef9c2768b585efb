//! Binds listening sockets.

use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

/// Options for binding a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenOptions {
    /// Maximum number of connections that the kernel completes before the server accepts them. The kernel limits this
    /// to `net.core.somaxconn`.
    pub backlog: i32,
    /// Whether several sockets may listen on the same address. The kernel then distributes connections among them.
    pub reuse_port: bool,
    /// Idle time after which the kernel probes a connection with TCP keepalive. This detects lost clients whose MQTT
    /// keep-alive is 0.
    pub keepalive: Option<Duration>,
}

impl Default for ListenOptions {
    fn default() -> Self {
        Self { backlog: 4096, reuse_port: false, keepalive: Some(Duration::from_secs(120)) }
    }
}

/// Binds a socket and listens on it. The socket is nonblocking, as `tokio::net::TcpListener::from_std` requires.
///
/// SO_REUSEADDR is set: after a restart, the address can be bound at once, even while connections of the previous
/// process are in TIME-WAIT. It cannot be bound while another process listens on it. An IPv6 socket accepts only IPv6,
/// so that `0.0.0.0` and `::` can be bound together on every system.
pub fn listen(addr: SocketAddr, options: ListenOptions) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM.nonblocking(), Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if options.reuse_port {
        socket.set_reuse_port(true)?;
    }
    if addr.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    // Accepted sockets inherit these options, which saves system calls for each connection.
    socket.set_tcp_nodelay(true)?;
    if let Some(idle) = options.keepalive {
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(idle))?;
    }
    socket.bind(&addr.into())?;
    socket.listen(options.backlog)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpStream;

    fn loopback() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 0))
    }

    #[test]
    fn a_port_can_be_bound_again_right_after_its_connections_were_closed_by_us() {
        let listener = listen(loopback(), ListenOptions::default()).unwrap();
        listener.set_nonblocking(false).unwrap();
        let addr = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(addr).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        server.write_all(b"x").unwrap();
        drop(server);
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).unwrap();
        drop((client, listener));
        listen(addr, ListenOptions::default()).unwrap();
    }

    #[test]
    fn a_port_that_somebody_listens_on_is_refused() {
        let listener = listen(loopback(), ListenOptions::default()).unwrap();
        let error = listen(listener.local_addr().unwrap(), ListenOptions::default()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn several_sockets_share_a_port_when_asked() {
        let shared = ListenOptions { reuse_port: true, ..ListenOptions::default() };
        let first = listen(loopback(), shared).unwrap();
        listen(first.local_addr().unwrap(), shared).unwrap();
    }
}
