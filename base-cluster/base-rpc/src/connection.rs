//! Sends and receives the messages (frames) of one connection between two nodes, until the connection ends.

use crate::frame::{Frame, Kind};
use crate::handshake::{AuthenticatedStream, MaybeTlsStream};
use crate::mesh::Lane;
use crate::noise::Noise;
use crate::stats::Stats;
use bytes::{Buf, Bytes, BytesMut};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::IoSlice;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::time::{Interval, MissedTickBehavior};

/// Reason why a connection between two nodes ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("the other node closed the connection")]
    Closed,
    #[error("the connection to the other node failed: {0}")]
    Io(String),
    #[error("the other node does not answer pings")]
    TimedOut,
    #[error("the other node sent invalid data: {0}")]
    Protocol(String),
    #[error(
        "this node has closed the connection, for example because the other node was restarted or has opened a newer connection"
    )]
    Superseded,
    #[error("this process was suspended for a while, so it drops the messages that waited for this connection")]
    Stale,
}

/// Role of this node in a connection: it either makes calls or answers them.
pub(crate) trait FrameHandler: Send {
    /// Called each time bytes have arrived, even if they complete no frame.
    fn on_read(&self);
    /// Handles received frames. Answers to pings go to `out` at once.
    fn on_frames(&mut self, frames: &mut Vec<Frame>, out: &mut VecDeque<Frame>) -> Result<(), ConnectionError>;
    /// Moves the waiting frames to `out`, from which they are written. If no frame waits, stores the waker of the task,
    /// so that the next frame wakes the task.
    fn poll_outgoing(&mut self, cx: &mut Context<'_>, out: &mut VecDeque<Frame>) -> Result<(), ConnectionError>;
    /// Called each time the task of the connection runs, at least once per ping interval. The implementation must
    /// discard the waker that it stored for this task, because the task runs already and need not be woken.
    fn on_poll(&mut self) -> Result<(), ConnectionError>;
    /// Called at the end of each ping interval. `activity` says whether bytes were read or written during the interval.
    fn on_tick(&mut self, activity: Activity, out: &mut VecDeque<Frame>) -> Result<(), ConnectionError>;
    /// Returns whether more data may be read from the connection now.
    fn may_read(&self) -> bool {
        true
    }
}

/// Whether bytes were read or written during one ping interval.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    pub(crate) read: bool,
    pub(crate) written: bool,
}

/// Connection between two nodes, with its buffers. A single task reads and writes. So if frames arrive together and are
/// answered at once, their replies are sent together.
pub(crate) struct Connection<H> {
    stream: MaybeTlsStream,
    noise: Option<Noise>,
    handler: H,
    lane: Lane,
    stats: Arc<Stats>,
    max_body: usize,
    ticks: Interval,
    activity: Activity,
    /// Received bytes that are not decrypted yet; unused without [`Noise`].
    encrypted: BytesMut,
    /// Received bytes that are not a complete frame yet.
    received: BytesMut,
    /// Size of the buffer that is reserved for a read, in bytes. It grows with the traffic, so that idle connections
    /// use little memory.
    read_size: usize,
    /// Number of bytes that were read in the current ping interval.
    read_lately: usize,
    frames: Vec<Frame>,
    /// Frames that wait to be written, and are not encoded yet.
    outgoing: VecDeque<Frame>,
    /// Buffer in which frames are encoded.
    encoded: BytesMut,
    /// Bytes that wait to be encrypted; unused without [`Noise`].
    to_encrypt: VecDeque<Bytes>,
    encrypted_out: BytesMut,
    to_write: VecDeque<Bytes>,
    needs_flush: bool,
}

const READ_SIZE_MIN: usize = 8 * 1024;
const READ_SIZE_MAX: usize = 128 * 1024;
/// Maximum size of a message body that is copied into the buffer of encoded frames. A larger body is passed to the
/// vectored write as a slice of its own, which costs more than copying a small one.
const COPIED_BODY_MAX: usize = 4096;
const SLICES_PER_WRITE: usize = 32;
/// Number of reads and writes after which other connections get their turn. Without a limit one busy connection could
/// occupy the thread for ever.
const STEPS_PER_POLL: usize = 8;
/// Number of bytes that are encrypted for one write.
const ENCRYPTED_PER_WRITE: usize = 128 * 1024;
/// Limit for the number of frames that wait to be written. At this limit, the connection stops reading, so that a peer
/// that sends calls but does not read the replies can't fill the memory.
const OUTGOING_MAX: usize = 1024;

impl<H: FrameHandler> Connection<H> {
    pub(crate) fn new(
        peer: AuthenticatedStream,
        handler: H,
        lane: Lane,
        stats: Arc<Stats>,
        max_body: usize,
        ping: Duration,
    ) -> Self {
        let mut ticks = tokio::time::interval(ping);
        // After a pause of the process a single tick is enough. Data that arrived during the pause is read first, so
        // the pause does not count as silence of the peer.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        Self {
            stream: peer.stream,
            noise: peer.noise,
            handler,
            lane,
            stats,
            max_body,
            ticks,
            activity: Activity::default(),
            encrypted: BytesMut::new(),
            received: peer.received,
            read_size: READ_SIZE_MIN,
            read_lately: 0,
            frames: Vec::new(),
            outgoing: VecDeque::new(),
            encoded: BytesMut::new(),
            to_encrypt: VecDeque::new(),
            encrypted_out: BytesMut::new(),
            to_write: VecDeque::new(),
            needs_flush: false,
        }
    }

    /// Transfers frames until the connection ends, and returns the reason.
    pub(crate) async fn run(mut self) -> ConnectionError {
        // Frames may have arrived together with the last bytes of the handshake.
        if let Err(error) = self.handle_received() {
            return error;
        }
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ConnectionError> {
        if let Err(error) = self.handler.on_poll() {
            return Poll::Ready(error);
        }
        for _ in 0..STEPS_PER_POLL {
            match self.step(cx) {
                Ok(true) => {}
                Ok(false) => return Poll::Pending,
                Err(error) => return Poll::Ready(error),
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Reads from the connection once, and writes all frames that wait. Returns false when nothing is left to do for
    /// now. The next event then wakes the task.
    fn step(&mut self, cx: &mut Context<'_>) -> Result<bool, ConnectionError> {
        let mut is_busy = false;
        // Reading comes first, because the tick below checks whether the peer has sent anything.
        if self.outgoing.len() < OUTGOING_MAX && self.handler.may_read() && self.poll_read(cx)?.is_ready() {
            self.activity.read = true;
            self.handler.on_read();
            self.handle_received()?;
            is_busy = true;
        }
        if self.ticks.poll_tick(cx).is_ready() {
            let activity = std::mem::take(&mut self.activity);
            self.shrink_buffers();
            self.handler.on_tick(activity, &mut self.outgoing)?;
            is_busy = true;
        }
        if self.to_write.is_empty() {
            if self.to_encrypt.is_empty() {
                if self.outgoing.is_empty() {
                    self.handler.poll_outgoing(cx, &mut self.outgoing)?;
                }
                self.encode();
            }
            self.encrypt()?;
        }
        while !self.to_write.is_empty() {
            if self.poll_write(cx)?.is_pending() {
                return Ok(is_busy);
            }
            is_busy = true;
        }
        if self.needs_flush {
            match Pin::new(&mut self.stream).poll_flush(cx) {
                Poll::Ready(Ok(())) => self.needs_flush = false,
                Poll::Ready(Err(error)) => return Err(ConnectionError::Io(error.to_string())),
                Poll::Pending => {}
            }
        }
        Ok(is_busy)
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>, ConnectionError> {
        let into = if self.noise.is_some() { &mut self.encrypted } else { &mut self.received };
        if into.capacity() - into.len() < self.read_size / 2 {
            let missing = if self.noise.is_some() { 0 } else { Frame::missing(into) };
            into.reserve(bytes_to_reserve(missing, into.len(), self.read_size));
        }
        let room = into.capacity() - into.len();
        match pin!(self.stream.read_buf(into)).poll(cx) {
            Poll::Pending => Ok(Poll::Pending),
            Poll::Ready(Ok(0)) => Err(ConnectionError::Closed),
            Poll::Ready(Ok(n)) => {
                if n == room {
                    self.read_size = (self.read_size * 2).min(READ_SIZE_MAX);
                }
                self.read_lately += n;
                self.stats.lane(self.lane).add_bytes_in(n);
                Ok(Poll::Ready(()))
            }
            Poll::Ready(Err(error)) => Err(ConnectionError::Io(error.to_string())),
        }
    }

    /// Frees the buffers of a connection that has become quiet.
    fn shrink_buffers(&mut self) {
        if std::mem::take(&mut self.read_lately) < READ_SIZE_MIN && self.read_size > READ_SIZE_MIN {
            self.read_size = READ_SIZE_MIN;
            for buffer in [&mut self.encrypted, &mut self.received, &mut self.encoded, &mut self.encrypted_out] {
                if buffer.is_empty() {
                    *buffer = BytesMut::new();
                }
            }
        }
    }

    /// Decrypts and decodes the received bytes, and passes all complete frames to the handler.
    fn handle_received(&mut self) -> Result<(), ConnectionError> {
        if let Some(noise) = &mut self.noise {
            let opened = noise.open(&mut self.encrypted, &mut self.received);
            opened.map_err(|error| ConnectionError::Protocol(error.to_string()))?;
        }
        loop {
            match Frame::decode(&mut self.received, self.max_body) {
                Ok(Some(frame)) => self.frames.push(frame),
                Ok(None) => break,
                Err(error) => return Err(ConnectionError::Protocol(error.to_string())),
            }
        }
        if self.frames.is_empty() {
            return Ok(());
        }
        self.stats.lane(self.lane).add_frames_in(self.frames.len());
        let handled = self.handler.on_frames(&mut self.frames, &mut self.outgoing);
        self.frames.clear();
        handled
    }

    /// Encodes the frames that wait to be written.
    fn encode(&mut self) {
        if self.outgoing.is_empty() {
            return;
        }
        self.stats.lane(self.lane).add_frames_out(self.outgoing.len());
        let to = if self.noise.is_some() { &mut self.to_encrypt } else { &mut self.to_write };
        let copied = |frame: &Frame| if frame.body.len() <= COPIED_BODY_MAX { frame.len() } else { Frame::HEAD };
        self.encoded.reserve(self.outgoing.iter().map(copied).sum());
        while let Some(frame) = self.outgoing.pop_front() {
            self.encoded.extend_from_slice(&frame.head());
            if frame.body.len() <= COPIED_BODY_MAX {
                self.encoded.extend_from_slice(&frame.body);
            } else {
                to.push_back(self.encoded.split().freeze());
                to.push_back(frame.body);
            }
        }
        if !self.encoded.is_empty() {
            to.push_back(self.encoded.split().freeze());
        }
    }

    /// Encrypts encoded frames for the next write, about [`ENCRYPTED_PER_WRITE`] bytes at most.
    fn encrypt(&mut self) -> Result<(), ConnectionError> {
        let Some(noise) = &mut self.noise else { return Ok(()) };
        let mut encrypted = 0;
        while encrypted < ENCRYPTED_PER_WRITE
            && let Some(first) = self.to_encrypt.front_mut()
        {
            let piece = first.split_to(first.len().min(Noise::PIECE));
            encrypted += piece.len();
            if first.is_empty() {
                self.to_encrypt.pop_front();
            }
            let sealed = noise.seal(&piece, &mut self.encrypted_out);
            sealed.map_err(|error| ConnectionError::Io(error.to_string()))?;
        }
        if !self.encrypted_out.is_empty() {
            self.to_write.push_back(self.encrypted_out.split().freeze());
        }
        Ok(())
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>, ConnectionError> {
        let mut slices = [IoSlice::new(&[]); SLICES_PER_WRITE];
        let mut used = 0;
        for (slice, bytes) in slices.iter_mut().zip(&self.to_write) {
            *slice = IoSlice::new(bytes);
            used += 1;
        }
        let stream = Pin::new(&mut self.stream);
        let written =
            if used == 1 { stream.poll_write(cx, &slices[0]) } else { stream.poll_write_vectored(cx, &slices[..used]) };
        let mut written = match written {
            Poll::Pending => return Ok(Poll::Pending),
            Poll::Ready(Ok(0)) => return Err(ConnectionError::Closed),
            Poll::Ready(Ok(written)) => written,
            Poll::Ready(Err(error)) => return Err(ConnectionError::Io(error.to_string())),
        };
        self.activity.written = true;
        self.needs_flush = true;
        self.stats.lane(self.lane).add_bytes_out(written);
        while let Some(first) = self.to_write.front_mut() {
            if written < first.len() {
                first.advance(written);
                break;
            }
            written -= first.len();
            self.to_write.pop_front();
        }
        Ok(Poll::Ready(()))
    }
}

/// Returns the number of bytes to reserve for the rest of a received frame. It depends on the bytes that have arrived,
/// not on the length that the frame claims, so that a false length can't use up the memory.
fn bytes_to_reserve(missing: usize, received: usize, read_size: usize) -> usize {
    missing.min(received).max(read_size)
}

/// Answers a frame if it is a ping. Returns whether it was a ping.
pub(crate) fn answer_ping(frame: &Frame, out: &mut VecDeque<Frame>) -> bool {
    if frame.kind != Kind::Ping {
        return false;
    }
    out.push_back(Frame::bare(Kind::Pong, frame.id));
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_reserves_no_memory_for_bytes_that_have_not_arrived() {
        assert_eq!(bytes_to_reserve(16 << 20, 14, READ_SIZE_MIN), READ_SIZE_MIN);
        assert_eq!(bytes_to_reserve(16 << 20, 100_000, READ_SIZE_MIN), 100_000);
        assert_eq!(bytes_to_reserve(10, 1 << 20, READ_SIZE_MIN), READ_SIZE_MIN);
    }
}
