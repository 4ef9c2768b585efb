//! Sockets for the connections between nodes: those of tokio or, with the feature `sim`, those of a simulated
//! network.

#[cfg(feature = "sim")]
pub use simulated_net::{TcpListener, TcpStream, UdpSocket};
#[cfg(not(feature = "sim"))]
pub use tokio::net::{TcpListener, TcpStream, UdpSocket};

/// Lowers the latency of a connection between nodes: small writes leave at once, and lost packets are sent again every
/// 200 ms. By default TCP doubles that interval each time, so a connection stalls for seconds when several packets get
/// lost.
pub(crate) fn reduce_latency(tcp: &TcpStream) -> std::io::Result<()> {
    tcp.set_nodelay(true)?;
    // Systems without this option keep the default.
    #[cfg(all(target_os = "linux", not(feature = "sim")))]
    let _ = socket2::SockRef::from(tcp).set_tcp_thin_linear_timeouts(true);
    Ok(())
}

/// Makes the kernel discard the unsent requests of a connection when it is closed, also by a crash. Otherwise they
/// would arrive when a partition heals, and change data that their caller can no longer correct.
pub(crate) fn discard_on_close(tcp: &TcpStream) -> std::io::Result<()> {
    #[cfg(not(feature = "sim"))]
    tcp.set_zero_linger()?;
    #[cfg(feature = "sim")]
    let _ = tcp;
    Ok(())
}
