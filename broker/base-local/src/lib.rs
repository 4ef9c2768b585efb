//! Finds out whose program on this machine has opened a TCP connection.
//!
//! A loopback address does not prove that a client is on this machine: a proxy on this machine has such an address too,
//! and passes on the requests of anybody who reaches it. But the kernel knows which user has opened a socket, whatever
//! a program sends. So [`is_no_proxy`] recognizes the accounts of proxies, and [`is_own_program`] the programs of the
//! user who runs this process.

mod account;
mod program;
mod query;
mod table;

use std::net::{IpAddr, SocketAddr};

/// Owner of a socket on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Owner {
    /// Id of the user whose program has opened the socket.
    user: u32,
    /// Number that identifies the socket in `/proc`.
    inode: u64,
}

/// Returns the owner of the socket at `local` that is connected to `remote`. Returns `None` if this machine has no such
/// socket, or if its program has closed it.
fn owner(local: SocketAddr, remote: SocketAddr) -> Option<Owner> {
    let canonical = |at: SocketAddr| SocketAddr::new(at.ip().to_canonical(), at.port());
    let (local, remote) = (canonical(local), canonical(remote));
    let found = match query::owner(local, remote) {
        Ok(found) if found.is_some() || query::finds_sockets() => found,
        // A container or a hardened systemd unit may forbid netlink sockets.
        _ => table::sockets().find(|it| (it.local, it.remote) == (local, remote)).map(|it| it.owner),
    };
    // Once a program has closed its socket, the kernel may no longer know the user.
    found.filter(|owner| owner.inode != 0)
}

/// Returns the id of the user whose program accepts TCP connections at an address of this machine. Returns `None` if
/// there is none, or if the address may belong to another machine.
#[must_use]
pub fn user_listening_at(address: SocketAddr) -> Option<u32> {
    // A program that listens at all addresses has those of this machine, but the loopback addresses are the only ones
    // that surely belong to it.
    let is_here = |at: IpAddr| at == address.ip() || at.is_unspecified() && address.ip().is_loopback();
    let mut listening = table::listening().map(|socket| (socket.local, socket.owner.user));
    listening.find(|(at, _)| at.port() == address.port() && is_here(at.ip())).map(|(_, user)| user)
}

/// Returns whether the client at `client` is a program on this machine that belongs to the user of this process, or to
/// another account of this machine that is not one of a proxy. `here` is the address at which this process has accepted
/// the connection.
#[must_use]
pub fn is_no_proxy(client: SocketAddr, here: SocketAddr) -> bool {
    owner(client, here).is_some_and(|owner| owner.user == me() || account::is_no_proxy(owner.user))
}

/// Returns whether a client speaks for the user of this process: its program belongs to this user, and does not accept
/// connections itself. A program that does, such as a proxy, may pass on requests of others. The result is also
/// `false` if this process can't see the program, for example because it runs in another container.
///
/// This takes some milliseconds, because it looks at the open files of all programs of the user.
#[must_use]
pub fn is_own_program(client: SocketAddr, here: SocketAddr) -> bool {
    let owner = owner(client, here).filter(|owner| owner.user == me());
    owner.is_some_and(|owner| program::speaks_for_itself(owner.inode))
}

fn me() -> u32 {
    static ME: std::sync::LazyLock<u32> = std::sync::LazyLock::new(|| rustix::process::geteuid().as_raw());
    *ME
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};
    use std::process::{Child, Command, Stdio};

    /// Starts a program of the same user that connects to `to` and waits.
    fn program(to: SocketAddr) -> Child {
        let script = format!("exec 3<>/dev/tcp/{}/{}; read -r <&3", to.ip(), to.port());
        Command::new("bash").args(["-c", &script]).stdin(Stdio::null()).spawn().unwrap()
    }

    #[test]
    fn a_program_of_the_same_user_is_recognized_until_it_ends() {
        for at in ["127.0.0.1:0", "[::1]:0"] {
            // A machine without IPv6 has only the first address.
            let Ok(listener) = TcpListener::bind(at) else { continue };
            let here = listener.local_addr().unwrap();
            let mut child = program(here);
            let (mut stream, client) = listener.accept().unwrap();
            assert!(is_no_proxy(client, here) && is_own_program(client, here), "{client}");
            assert!(!is_no_proxy(client, SocketAddr::new(here.ip(), 1)), "another connection");
            child.kill().unwrap();
            child.wait().unwrap();
            // The read ends when the kernel has closed the socket of the program.
            let _ = stream.read(&mut [0]);
            assert!(!is_no_proxy(client, here), "the program has ended");
        }
    }

    #[test]
    fn this_process_is_its_own_program() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let here = listener.local_addr().unwrap();
        let client = TcpStream::connect(here).unwrap();
        assert!(is_own_program(client.local_addr().unwrap(), here));
        assert_eq!(user_listening_at(here), Some(me()));
    }

    #[test]
    fn the_kernel_and_its_table_agree() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let here = listener.local_addr().unwrap();
        let client = TcpStream::connect(here).unwrap().local_addr().unwrap();
        let open = TcpStream::connect(here).unwrap();
        let at = open.local_addr().unwrap();
        let listed = table::sockets().find(|it| (it.local, it.remote) == (at, here)).map(|it| it.owner);
        assert!(listed.is_some_and(|owner| owner.inode != 0));
        assert_eq!(query::owner(at, here).unwrap(), listed);
        assert!(query::finds_sockets());
        // A closed socket has no owner. A program that another test is starting may still hold a copy of it.
        while owner(client, here).is_some() {
            std::thread::yield_now();
        }
    }
}
