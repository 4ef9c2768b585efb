//! Asks the kernel for the owner of one TCP socket, by `sock_diag(7)`. This takes some microseconds, however many
//! sockets the machine has.

use crate::Owner;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};
use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::LazyLock;

/// Length of the header of each netlink message.
const HEADER: usize = 16;
/// Type of a question about sockets and of its answer (`SOCK_DIAG_BY_FAMILY`).
const BY_FAMILY: u16 = 20;
/// Type of an answer that reports an error (`NLMSG_ERROR`).
const ERROR: u16 = 2;
const REQUEST: u16 = 1;
/// Error number that the kernel reports if there is no such socket (`ENOENT`).
const NO_SOCKET: i32 = 2;
/// Positions of the user id and the inode in an answer (`struct inet_diag_msg`), after the header.
const USER: usize = HEADER + 64;
const INODE: usize = HEADER + 68;
/// Length of a question with its header (`struct inet_diag_req_v2`).
const QUESTION: usize = HEADER + 56;
/// Number of bytes of an answer that are read. The rest has further properties of the socket.
const ANSWER: usize = 256;

thread_local! {
    /// Socket for the questions of this thread to the kernel. A new one for each question would double the time that
    /// the question takes.
    static SOCKET: RefCell<Option<OwnedFd>> = const { RefCell::new(None) };
}

/// Returns the owner of the TCP socket at `local` that is connected to `remote`; `None` if there is no such socket.
pub(crate) fn owner(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<Owner>> {
    SOCKET.with_borrow_mut(|kept| {
        // After an error, the socket is not used again, because its answer may still come.
        let socket = match kept.take() {
            Some(socket) => socket,
            None => {
                let (kind, flags) = (SocketType::DGRAM, SocketFlags::CLOEXEC);
                socket_with(AddressFamily::NETLINK, kind, flags, Some(netlink::SOCK_DIAG))?
            }
        };
        send(&socket, &question(local, remote), SendFlags::empty())?;
        let mut answer = [0; ANSWER];
        // The kernel has answered before `send` returns.
        let (_, length) = recv(&socket, &mut answer, RecvFlags::DONTWAIT)?;
        *kept = Some(socket);
        read(answer.get(..length).unwrap_or(&answer))
    })
}

/// Returns whether the kernel finds a socket of this process. A kernel without the module `inet_diag` answers each
/// question as if there were no such socket (`net/core/sock_diag.c`).
pub(crate) fn finds_sockets() -> bool {
    static FINDS: LazyLock<bool> = LazyLock::new(|| {
        let find = |own: TcpListener| owner(own.local_addr()?, (Ipv4Addr::UNSPECIFIED, 0).into());
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(find).is_ok_and(|found| found.is_some())
    });
    *FINDS
}

/// Returns a `struct inet_diag_req_v2` with its header. Numbers have the byte order of the machine, and addresses and
/// ports that of the network.
fn question(local: SocketAddr, remote: SocketAddr) -> [u8; QUESTION] {
    let address = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()) << 96,
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let mut question = [0; QUESTION];
    let mut at = 0;
    for field in [
        &u32::try_from(QUESTION).unwrap_or_default().to_ne_bytes()[..],
        &BY_FAMILY.to_ne_bytes(),
        &REQUEST.to_ne_bytes(),
        &[0; 8],
        // The family, TCP, no extensions, a byte without meaning, and all states of a socket.
        &[u8::try_from(family.as_raw()).unwrap_or_default(), 6, 0, 0, 0xff, 0xff, 0xff, 0xff],
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &address(local.ip()).to_be_bytes(),
        &address(remote.ip()).to_be_bytes(),
        // Any network interface, and no cookie.
        &[0; 4],
        &[0xff; 8],
    ] {
        question[at..at + field.len()].copy_from_slice(field);
        at += field.len();
    }
    question
}

fn read(answer: &[u8]) -> io::Result<Option<Owner>> {
    let short = || io::Error::from(io::ErrorKind::UnexpectedEof);
    let number = |at: usize| answer.get(at..at + 4)?.try_into().ok().map(u32::from_ne_bytes);
    let kind = answer.get(4..6).and_then(|bytes| bytes.try_into().ok()).map(u16::from_ne_bytes);
    match kind.ok_or_else(short)? {
        BY_FAMILY => {
            let (user, inode) = number(USER).zip(number(INODE)).ok_or_else(short)?;
            Ok(Some(Owner { user, inode: inode.into() }))
        }
        // The error number is negative.
        ERROR => match number(HEADER).ok_or_else(short)?.cast_signed().saturating_neg() {
            NO_SOCKET => Ok(None),
            number => Err(io::Error::from_raw_os_error(number)),
        },
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
