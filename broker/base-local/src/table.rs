//! Reads the kernel's tables of sockets: `/proc/net/tcp`, `/proc/net/tcp6` and `/proc/net/unix`, see `proc_net(5)`.

use crate::Owner;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// State of a socket that accepts connections (`TCP_LISTEN`).
const LISTEN: &str = "0A";
/// Type and state of a Unix socket (`SOCK_STREAM`, `SS_CONNECTED`).
const STREAM: &str = "0001";
const CONNECTED: &str = "03";

/// A TCP socket of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Socket {
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    pub(crate) is_listening: bool,
    pub(crate) owner: Owner,
}

/// Returns all TCP sockets of this machine.
pub(crate) fn sockets() -> impl Iterator<Item = Socket> {
    lines("/proc/net/tcp").chain(lines("/proc/net/tcp6"))
}

/// Returns the sockets that accept connections. They are at the beginning of the table, so this is quick even if the
/// machine has many connections.
pub(crate) fn listening() -> impl Iterator<Item = Socket> {
    let listening = |path| lines(path).take_while(|socket| socket.is_listening);
    listening("/proc/net/tcp").chain(listening("/proc/net/tcp6"))
}

/// Returns the inodes of the Unix stream sockets that were accepted at a path. Their clients' ends have no path,
/// but may have an abstract name. Leaves out the socket at which Firefox connects to itself.
pub(crate) fn accepted_at_paths() -> impl Iterator<Item = u64> {
    text_lines("/proc/net/unix").filter_map(|line| accepted_at_path(&line))
}

fn accepted_at_path(line: &str) -> Option<u64> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let &[_, _, _, _, STREAM, CONNECTED, inode, path, ..] = words.as_slice() else { return None };
    inode.parse().ok().filter(|_| !path.starts_with('@') && !path.contains("/wayland-proxy-"))
}

fn lines(path: &str) -> impl Iterator<Item = Socket> + use<> {
    text_lines(path).filter_map(|line| parse(&line))
}

/// Iterates over the lines of a table. The path of a socket need not be UTF-8.
fn text_lines(path: &str) -> impl Iterator<Item = String> + use<> {
    let lines = File::open(path).into_iter().flat_map(|file| BufReader::new(file).split(b'\n').map_while(Result::ok));
    lines.map(|line| String::from_utf8_lossy(&line).into_owned())
}

/// Parses a line such as `0: 0100007F:1F9B 00000000:0000 0A 00000000:00000000 00:00000000 00000000 1000 0 4711 …`.
fn parse(line: &str) -> Option<Socket> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let &[_, local, remote, state, _, _, _, user, _, inode, ..] = words.as_slice() else { return None };
    let owner = Owner { user: user.parse().ok()?, inode: inode.parse().ok()? };
    Some(Socket { local: address(local)?, remote: address(remote)?, is_listening: state == LISTEN, owner })
}

/// Parses an address, which the kernel prints as one or four numbers in the byte order of the machine.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let number = |at: usize| u32::from_str_radix(ip.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let ip: IpAddr = match ip.len() {
        8 => Ipv4Addr::from(number(0)?).into(),
        32 => {
            let mut bytes = [0; 16];
            for (part, at) in bytes.as_chunks_mut::<4>().0.iter_mut().zip([0, 8, 16, 24]) {
                part.copy_from_slice(&number(at)?);
            }
            Ipv6Addr::from(bytes).to_canonical()
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn only_unix_sockets_with_a_path_for_other_programs_count_as_accepted() {
        let accepted =
            |state, path| accepted_at_path(&format!("0000: 00000003 00000000 00000000 0001 {state} 47 {path}"));
        assert_eq!(["/run/nginx.sock", "proxy.sock"].map(|path| accepted("03", path)), [Some(47); 2]);
        assert_eq!(
            ["", "@1f/bus/client", "/run/user/1000/wayland-proxy-7"].map(|path| accepted("03", path)),
            [None; 3]
        );
        assert_eq!(accepted("01", "/tmp/SingletonSocket"), None, "it only listens");
    }

    #[test]
    fn lines_of_both_tables_are_read() {
        let line = |local: &str| {
            format!(
                "  12: {local} 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1000 0 4711 1 0 100 0 0 10 0"
            )
        };
        for (text, at) in [
            ("0100007F:1F9B", "127.0.0.1:8091"),
            ("B80D0120000000000000000001000000:0050", "[2001:db8::1]:80"),
            ("0000000000000000FFFF00000100007F:0050", "127.0.0.1:80"),
        ] {
            let socket = parse(&line(text)).unwrap();
            assert_eq!((socket.local, socket.is_listening), (at.parse().unwrap(), true));
            assert_eq!(socket.owner, Owner { user: 1000, inode: 4711 });
        }
        for wrong in ["", "  sl  local_address rem_address   st tx_queue", &line("0100007F"), &line("01:0050")] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
