//! Reads headers of the PROXY protocol, versions 1 and 2, with which a proxy names the client:
//! <https://www.haproxy.org/download/3.2/doc/proxy-protocol.txt>.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
const V1_SIGNATURE: &[u8; 6] = b"PROXY ";
/// Maximum length of a PROXY header of version 1 in bytes. The specification says that a 107-byte buffer is always
/// enough for the line and its terminating NUL.
const V1_MAX: usize = 107;
/// Maximum length of a PROXY header of version 2 in bytes. Its addresses need at most 216 bytes, and the TLV fields of
/// real proxies need a few hundred bytes.
const V2_MAX: usize = 4096;

/// Client of a connection, as its PROXY header describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Client {
    /// The peer that has opened the socket is the client, because the proxy speaks for itself, as in a health check.
    Peer,
    /// The proxy passes on a connection, but does not know or tell the address of its client.
    Unknown,
    /// The proxy passes on a connection of the client at this address.
    At(SocketAddr),
}

/// Reason for refusing a PROXY header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProxyHeaderError {
    /// The listener accepts only connections of its proxies, and the connection comes from another address.
    #[error(
        "the listener's setting proxyProtocol accepts only connections from trustedAddresses, and this address is not \
         one of them"
    )]
    Stranger,
    /// The PROXY header is required, but the connection began with other bytes.
    #[error("the PROXY header is missing, but the listener's setting proxyProtocol requires it from this address")]
    Missing,
    /// The connection ended within the PROXY header.
    #[error("the connection ended within the PROXY header")]
    Cut,
    /// The line of a PROXY header of version 1 is malformed.
    #[error("the PROXY header of version 1 is malformed")]
    Line,
    /// The binary PROXY header of version 2 is malformed.
    #[error("the PROXY header of version 2 is malformed: {0}")]
    Binary(&'static str),
}

/// Returns whether a connection begins with a PROXY header. The first byte is enough, because neither MQTT, TLS nor a
/// WebSocket upgrade begins with it. No byte is removed from the socket.
pub(crate) async fn begins(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    let n = stream.peek(&mut first).await?;
    Ok(n == 1 && (first[0] == V2_SIGNATURE[0] || first[0] == V1_SIGNATURE[0]))
}

/// Reads one PROXY header and no byte after it.
pub(crate) async fn read(stream: &mut TcpStream) -> io::Result<Result<Client, ProxyHeaderError>> {
    match read_header(stream).await {
        Ok(parsed) => Ok(parsed),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Err(ProxyHeaderError::Cut)),
        Err(error) => Err(error),
    }
}

async fn read_header(stream: &mut TcpStream) -> io::Result<Result<Client, ProxyHeaderError>> {
    // The shortest headers have 15 bytes (`PROXY UNKNOWN\r\n`, version 1) and 16 bytes (version 2).
    let mut head = [0; 12];
    stream.read_exact(&mut head[..1]).await?;
    if head[0] != V1_SIGNATURE[0] && head[0] != V2_SIGNATURE[0] {
        return Ok(Err(ProxyHeaderError::Missing));
    }
    stream.read_exact(&mut head[1..]).await?;
    if head == *V2_SIGNATURE {
        let mut rest = [0; 4];
        stream.read_exact(&mut rest).await?;
        let len = usize::from(u16::from_be_bytes([rest[2], rest[3]]));
        if len > V2_MAX {
            return Ok(Err(ProxyHeaderError::Binary("the header is longer than 4096 bytes")));
        }
        let mut body = vec![0; len];
        stream.read_exact(&mut body).await?;
        Ok(parse_v2(rest[0], rest[1], &body))
    } else if head.starts_with(V1_SIGNATURE) {
        let mut line = head.to_vec();
        let complete = read_line(stream, &mut line).await?;
        Ok(if complete { parse_v1(&line) } else { Err(ProxyHeaderError::Line) })
    } else {
        Ok(Err(ProxyHeaderError::Missing))
    }
}

/// Reads the rest of a PROXY header of version 1, which is a line that ends with LF. Returns `false` if it is longer
/// than allowed.
async fn read_line(stream: &mut TcpStream, line: &mut Vec<u8>) -> io::Result<bool> {
    while line.len() < V1_MAX {
        let mut ahead = [0; V1_MAX];
        let room = V1_MAX - line.len();
        let n = stream.peek(&mut ahead[..room]).await?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let end = ahead[..n].iter().position(|byte| *byte == b'\n');
        let take = end.map_or(n, |at| at + 1);
        stream.read_exact(&mut ahead[..take]).await?;
        line.extend_from_slice(&ahead[..take]);
        if end.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Parses a whole PROXY header of either version.
#[cfg(fuzzing)]
pub(crate) fn parse(header: &[u8]) -> Result<Client, ProxyHeaderError> {
    match header.strip_prefix(V2_SIGNATURE) {
        Some([version_command, family, _, _, body @ ..]) => parse_v2(*version_command, *family, body),
        _ => parse_v1(header),
    }
}

/// Parses a PROXY header of version 1, whose fields are separated by single spaces (§2.1): `PROXY TCP4 192.0.2.1
/// 192.0.2.9 56324 1883\r\n`.
fn parse_v1(line: &[u8]) -> Result<Client, ProxyHeaderError> {
    let bad = ProxyHeaderError::Line;
    let line = std::str::from_utf8(line).map_err(|_| bad)?;
    let line = line.strip_suffix("\r\n").and_then(|line| line.strip_prefix("PROXY ")).ok_or(bad)?;
    let mut words = line.split(' ');
    let family = words.next().ok_or(bad)?;
    if family == "UNKNOWN" {
        return Ok(Client::Unknown); // The rest of the line must be ignored.
    }
    let fields: Vec<_> = words.collect();
    let &[source, destination, source_port, destination_port] = fields.as_slice() else { return Err(bad) };
    let ip = |text: &str| match family {
        "TCP4" => text.parse().map(IpAddr::V4).map_err(|_| bad),
        "TCP6" => text.parse().map(IpAddr::V6).map_err(|_| bad),
        _ => Err(bad),
    };
    let port = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let minimal = text == "0" || !text.starts_with('0');
        if digits && minimal { text.parse::<u16>().map_err(|_| bad) } else { Err(bad) }
    };
    let _checked = SocketAddr::new(ip(destination)?, port(destination_port)?);
    Ok(Client::At(SocketAddr::new(ip(source)?.to_canonical(), port(source_port)?)))
}

/// Parses a PROXY header of version 2 (§2.2), of which the caller has already read the signature and the length.
fn parse_v2(version_command: u8, family: u8, body: &[u8]) -> Result<Client, ProxyHeaderError> {
    use ProxyHeaderError::Binary;
    if version_command >> 4 != 2 {
        return Err(Binary("the version number is not 2"));
    }
    let local = match version_command & 0x0F {
        0 => true,
        1 => false,
        _ => return Err(Binary("the command is unknown")),
    };
    // The addresses have this order: source address, destination address, source port, destination port.
    let short = Binary("the header is too short for its addresses");
    let (source, tlvs) = match family >> 4 {
        _ if local => (None, &[][..]), // LOCAL: "MUST discard the protocol block including the family"
        0 => (None, &[][..]),
        1 => {
            let (addresses, tlvs) = body.split_first_chunk::<12>().ok_or(short)?;
            let [a, b, c, d, _, _, _, _, p, q, ..] = *addresses;
            (Some(SocketAddr::new(Ipv4Addr::new(a, b, c, d).into(), u16::from_be_bytes([p, q]))), tlvs)
        }
        2 => {
            let (addresses, tlvs) = body.split_first_chunk::<36>().ok_or(short)?;
            let (ip, rest) = addresses.split_first_chunk::<16>().ok_or(short)?;
            (Some(SocketAddr::new(Ipv6Addr::from(*ip).to_canonical(), u16::from_be_bytes([rest[16], rest[17]]))), tlvs)
        }
        3 => (None, body.get(216..).ok_or(short)?), // A Unix socket has no IP address.
        _ => return Err(Binary("the address family is unknown")),
    };
    if source.is_some() && family & 0x0F != 1 {
        return Err(Binary("the transport protocol is not a stream"));
    }
    check_tlvs(tlvs)?;
    Ok(match source {
        Some(client) => Client::At(client),
        None if local => Client::Peer,
        None => Client::Unknown,
    })
}

/// Checks the TLV fields at the end of a PROXY header. Each has a type, a length of two bytes and a value (§2.2.1). The
/// server uses none of them, but refuses the header if a field is longer than the rest of the header.
fn check_tlvs(mut tlvs: &[u8]) -> Result<(), ProxyHeaderError> {
    let overrun = ProxyHeaderError::Binary("a TLV field exceeds the end of the header");
    while !tlvs.is_empty() {
        let ([_, high, low], rest) = tlvs.split_first_chunk().ok_or(overrun)?;
        tlvs = rest.get(usize::from(u16::from_be_bytes([*high, *low]))..).ok_or(overrun)?;
    }
    Ok(())
}

#[cfg(test)]
#[path = "proxy_test.rs"]
mod tests;
