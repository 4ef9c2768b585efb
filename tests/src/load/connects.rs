//! Measures connecting and disconnecting.

use super::figures::Span;
use super::{Figures, TIMEOUT, Target, connect, connect_again};
use crate::wire::{self, Connect, Incoming};
use crate::{Event, Swarm, Usage, raise_file_limit, wait_until};
use mio::net::TcpStream;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

/// Connects clients without a persistent session, up to 100 at a time, and then disconnects all of them.
pub(super) fn one_by_one(target: &Target, clients: usize) -> io::Result<Figures> {
    let before = Usage::of(target.pid)?;
    let mut swarm = target.swarm()?;
    let files = open_files(target)?;
    let span = Span::start(target)?;
    let (clients, _) = connect(&mut swarm, target, "load-client", clients, true)?;
    let count = clients.len() as u64;
    clients.for_each(|client| wire::disconnect(swarm.out(client)));
    until_closed(&mut swarm, count)?;
    // A broker may end a connection first, and close its socket later. Meanwhile it may open a few other files.
    wait_until("the broker has closed its sockets", TIMEOUT, || Ok(open_files(target)? <= files + 10))?;
    let mut figures = Figures { unit: "connected", rss_before: before.rss, ..Figures::default() };
    span.end(&mut figures, count)?;
    Ok(figures)
}

/// Connects clients over TLS, and keeps them connected. With `resumed`, measures their second connections, which resume
/// the TLS sessions of the first ones.
pub(super) fn handshakes(target: &Target, clients: usize, resumed: bool) -> io::Result<Figures> {
    let mut figures = Figures { unit: "connected", rss_before: Usage::of(target.pid)?.rss, ..Figures::default() };
    let (mut swarm, mut span) = (target.swarm()?, Span::start(target)?);
    let (numbers, _) = connect(&mut swarm, target, "load-client", clients, true)?;
    if resumed {
        numbers.clone().for_each(|client| wire::disconnect(swarm.out(client)));
        until_closed(&mut swarm, clients as u64)?;
        span = Span::start(target)?;
        connect_again(&mut swarm, target, "load-client", numbers.clone(), true)?;
    }
    span.end(&mut figures, clients as u64)?;
    let count = numbers.filter(|client| swarm.is_resumed(*client)).count();
    figures.more.push(("resumed TLS sessions, %", 100.0 * count as f64 / clients as f64));
    Ok(figures)
}

fn open_files(target: &Target) -> io::Result<usize> {
    Ok(std::fs::read_dir(format!("/proc/{}/fd", target.pid))?.count())
}

/// Waits until the broker has closed the connections of clients that have sent DISCONNECT.
fn until_closed(swarm: &mut Swarm, mut open: u64) -> io::Result<()> {
    let start = Instant::now();
    while open > 0 {
        swarm.turn(Duration::from_millis(20), |_, event, _| open -= u64::from(matches!(event, Event::Closed)))?;
        if start.elapsed() > TIMEOUT {
            return Err(io::Error::other(format!("the broker kept {open} connections open after DISCONNECT")));
        }
    }
    Ok(())
}

/// Begins to open the connection of one of very many clients. All but the first 10,000 come from a second loopback
/// address: once half of the ports of an address are in use, the kernel needs milliseconds to find a free one.
fn open(client: usize, to: SocketAddr) -> io::Result<TcpStream> {
    if client < 10_000 || to.ip() != Ipv4Addr::LOCALHOST {
        return TcpStream::connect(to);
    }
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
    // Otherwise the port would stay in use for a minute after the scenario.
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    net::bind(&socket, &SocketAddr::from(([127, 0, 0, 2], 0)))?;
    match net::connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(TcpStream::from_std(socket.into())),
        Err(error) => Err(error.into()),
    }
}

/// Connects clients without a persistent session at the same moment, as after an outage. There may be fewer of them, if
/// the limit of open files is low.
pub(super) fn at_once(target: &Target, clients: usize) -> io::Result<Figures> {
    // The broker keeps some of its files for other purposes.
    let limit = usize::try_from(raise_file_limit()).unwrap_or(usize::MAX);
    let clients = clients.min(limit.saturating_sub(2_000));
    let before = Usage::of(target.pid)?;
    let mut swarm = target.swarm()?;
    (0..clients).for_each(|_| _ = swarm.add(target.level));
    let span = Span::start(target)?;
    let start = Instant::now();
    let (mut connected, mut last, mut failed) = (0, Instant::now(), None);
    let mut closed: Vec<usize> = (0..clients).collect();
    while connected < clients {
        // The kernel resets some connections while too many wait. These clients try again at once.
        for client in closed.drain(..) {
            let stream = open(client, target.address)?;
            swarm.dial_over(client, stream, &Connect::clean(target.level, &format!("load-client-{client}")))?;
        }
        swarm.turn(Duration::from_millis(50), |client, event, _| match event {
            Event::Packet(Incoming::ConnAck { code: 0, .. }) => (connected, last) = (connected + 1, Instant::now()),
            Event::Closed => closed.push(client),
            other => failed = Some(format!("client {client} got {other:?} instead of CONNACK")),
        })?;
        if last.elapsed() > TIMEOUT {
            failed = Some(format!("only {connected} of {clients} clients have connected"));
        }
        if let Some(failed) = failed {
            return Err(io::Error::other(failed));
        }
    }
    let mut figures = Figures { unit: "connected", rss_before: before.rss, ..Figures::default() };
    span.end(&mut figures, clients as u64)?;
    figures.more.push(("seconds until the last client is connected (at most 5)", (last - start).as_secs_f64()));
    Ok(figures)
}
