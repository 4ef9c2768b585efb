//! Reads the kernel's tables of sockets: `/proc/net/tcp`, `/proc/net/tcp6` and `/proc/net/unix`, see `proc_net(5)`.

use crate::Owner;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

// With `ProcSubset=pid`, systemd hides `/proc/net`, but not these paths.
const TCP: &str = "/proc/self/net/tcp";
const TCP6: &str = "/proc/self/net/tcp6";
const UNIX: &str = "/proc/self/net/unix";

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
    lines(TCP).chain(lines(TCP6))
}

/// Returns the sockets that accept connections. They are at the beginning of the table, so this is quick even if the
/// machine has many connections.
pub(crate) fn listening() -> impl Iterator<Item = Socket> {
    let listening = |path| lines(path).take_while(|socket| socket.is_listening);
    listening(TCP).chain(listening(TCP6))
}

/// Returns whether this process may read the tables. Otherwise they seem empty.
pub(crate) fn is_readable() -> bool {
    [TCP, UNIX].into_iter().all(|path| text_lines(path).next().is_some())
}

/// Returns the inodes of the Unix stream sockets that a program has accepted.
pub(crate) fn accepted_unix_sockets() -> Vec<u64> {
    accepted(&text_lines(UNIX).collect::<Vec<_>>())
}

/// An accepted socket has the name of its listener. A client's end has no path, but may have an abstract name of its
/// own. Leaves out the socket at which Firefox connects to itself.
fn accepted(lines: &[String]) -> Vec<u64> {
    let named = lines.iter().filter_map(|line| match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
        [_, _, _, _, STREAM, state, inode, name, ..] => Some((state == CONNECTED, inode, name)),
        _ => None,
    });
    let (connected, listening): (Vec<_>, Vec<_>) = named.partition(|(is_connected, ..)| *is_connected);
    let listening: BTreeSet<_> = listening.into_iter().map(|(.., name)| name).collect();
    let is_accepted = |name: &str| {
        if name.starts_with('@') { listening.contains(name) } else { !name.contains("/wayland-proxy-") }
    };
    connected
        .into_iter()
        .filter(|(.., name)| is_accepted(name))
        .filter_map(|(_, inode, _)| inode.parse().ok())
        .collect()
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
    fn only_unix_sockets_of_listeners_for_other_programs_count_as_accepted() {
        let sockets = [
            "03 1 /run/nginx.sock",
            "03 2 proxy.sock",
            "03 3 @proxy",
            "01 4 @proxy",
            "01 5 /tmp/SingletonSocket",
            "03 6",
            "03 7 @1f/bus/client",
            "03 8 /run/user/1000/wayland-proxy-7",
        ];
        let lines = sockets.map(|socket| format!("0000: 00000003 00000000 00000000 0001 {socket}"));
        assert_eq!(accepted(&lines), [1, 2, 3]);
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
