//! Finds the time from which a login counts. In a cluster, that includes the time for which the node has left the
//! CONNECT unread, because its client may have given up and continued on another node (P4).

use super::connection::Conn;
use crate::delivery::stalls::Stalls;
use crate::listener::{LOOK_EVERY, is_ready};
use mqtt_transport::Kind;
use rustix::event::PollFlags;
use std::os::fd::AsFd;
use std::time::Instant;

/// Progress of a client's latest CONNECT or AUTH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoginStart {
    /// No CONNECT is known to have arrived on the connection, which the shard got at this time.
    Awaited(Instant),
    /// The CONNECT is unread, and may have arrived as early as this time.
    Unread(Instant),
    /// The login counts from this time.
    Read(Instant),
}

impl LoginStart {
    /// Returns the state of a new socket, which may have waited for its shard since `queued_since`.
    pub(super) fn of_socket(socket: &impl AsFd, kind: &Kind, queued_since: Option<Instant>, now: Instant) -> Self {
        // An idle listener is only looked at now and then, so a short wait may be none.
        let has_waited = |since: &Instant| now.saturating_duration_since(*since) > 2 * LOOK_EVERY;
        // Over other transports, a CONNECT follows the node's answer in the handshake.
        let since = queued_since.filter(has_waited).filter(|_| matches!(kind, Kind::Tcp) && has_input(socket));
        since.map_or(Self::Awaited(now), Self::Unread)
    }

    /// Records that a CONNECT or AUTH is read `now`.
    pub(super) fn read(&mut self, stalls: &Stalls, now: Instant) {
        *self = Self::Read(match *self {
            Self::Unread(since) => since,
            Self::Awaited(since) | Self::Read(since) => stalls.earliest_arrival(since, now),
        });
    }
}

impl Conn {
    /// Records that a CONNECT that has arrived stays unread until the connection's next turn.
    pub(super) fn postpone_connect(&mut self, stalls: &Stalls, now: Instant) {
        if let LoginStart::Awaited(since) = self.identity.login_start
            && has_input(self.transport.socket())
        {
            self.identity.login_start = LoginStart::Unread(stalls.earliest_arrival(since, now));
        }
    }
}

fn has_input(socket: &impl AsFd) -> bool {
    is_ready(socket.as_fd(), PollFlags::IN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mqtt_transport::WsOptions;
    use std::io::Write;
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    #[test]
    fn a_login_counts_from_before_its_accept_only_if_its_connect_may_have_waited() {
        let (start, (mut client, socket)) = (Instant::now(), UnixStream::pair().unwrap());
        let at = |ms| start + Duration::from_millis(ms);
        let login = |kind: Kind, queued_since: Option<u64>| {
            let mut login = LoginStart::of_socket(&socket, &kind, queued_since.map(at), at(5000));
            login.read(&Stalls::default(), at(7000));
            login
        };
        assert_eq!(login(Kind::Tcp, Some(0)), LoginStart::Read(at(7000)), "the client pauses before CONNECT");
        client.write_all(b"CONNECT").unwrap();
        assert_eq!(login(Kind::Tcp, Some(0)), LoginStart::Read(at(0)));
        assert_eq!(login(Kind::Tcp, Some(4700)), LoginStart::Read(at(7000)), "the listener was idle");
        assert_eq!(login(Kind::Tcp, None), LoginStart::Read(at(7000)), "the node has no cluster");
        assert_eq!(login(Kind::Ws(WsOptions::new("/mqtt")), Some(0)), LoginStart::Read(at(7000)));
    }
}
