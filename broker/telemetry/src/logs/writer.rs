//! Writes log lines on a separate thread, so that the threads that log never wait for the output.

use super::NodeNames;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

/// Maximum number of log lines that wait to be written. Further lines are dropped.
const MAX_LINES: usize = 4096;
/// Maximum total size in bytes of the log lines that wait to be written. Further lines are dropped.
const MAX_BYTES: usize = 4 << 20;

/// Maximum number of written log lines that are kept in memory.
const KEPT_LINES: usize = 2000;
/// Maximum total size in bytes of the written log lines that are kept in memory.
const KEPT_BYTES: usize = 1 << 20;

/// Writer thread for log lines, and its queue. It writes them in the order in which they arrive.
pub(super) struct LineWriter {
    queue: SyncSender<Job>,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    waiting_bytes: AtomicUsize,
    dropped: AtomicU64,
    kept: Mutex<Kept>,
    names: Mutex<NodeNames>,
}

/// The last log lines that were written. The HTTP API returns them, for example for the report of `hermod support`.
#[derive(Default)]
struct Kept {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Kept {
    fn keep(&mut self, line: Vec<u8>) {
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.lines.len() > KEPT_LINES || self.bytes > KEPT_BYTES {
            self.bytes -= self.lines.pop_front().map_or(self.bytes, |line| line.len());
        }
    }
}

enum Job {
    Line(Vec<u8>),
    Flushed(SyncSender<()>),
}

impl LineWriter {
    pub(super) fn start(out: impl Write + Send + 'static) -> io::Result<Self> {
        let (queue, jobs) = sync_channel(MAX_LINES);
        let state = Arc::<State>::default();
        let of_thread = Arc::clone(&state);
        base_task::critical("log messages").spawn_thread("log", move || write_all(out, &jobs, &of_thread))?;
        Ok(Self { queue, state })
    }

    /// Returns a buffer for one log line. Dropping the buffer puts the line into the queue.
    pub(super) fn line(self: &Arc<Self>) -> Line {
        Line { writer: Arc::clone(self), bytes: Vec::new() }
    }

    pub(super) fn dropped(&self) -> u64 {
        self.state.dropped.load(Ordering::Relaxed)
    }

    pub(super) fn name_nodes(&self, names: NodeNames) {
        *self.state.names.lock() = names;
    }

    /// Returns the last log lines that were written, the oldest first.
    pub(super) fn recent(&self) -> Vec<String> {
        let kept = self.state.kept.lock();
        kept.lines.iter().map(|line| String::from_utf8_lossy(line).trim_end().to_owned()).collect()
    }

    pub(super) fn flush(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let (done, flushed) = sync_channel(1);
        let mut job = Job::Flushed(done);
        while let Err(TrySendError::Full(returned)) = self.queue.try_send(job) {
            if Instant::now() >= deadline {
                return;
            }
            job = returned;
            std::thread::sleep(Duration::from_millis(1));
        }
        let _ = flushed.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }

    fn push(&self, line: Vec<u8>) {
        let bytes = line.len();
        let waiting = self.state.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
        if waiting + bytes > MAX_BYTES || self.queue.try_send(Job::Line(line)).is_err() {
            self.state.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.state.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Writes log lines until the last sender is dropped. If a line can't be written to standard error, the line is lost.
/// The error is ignored, because it can't be logged either.
fn write_all(mut out: impl Write, jobs: &Receiver<Job>, state: &State) {
    for job in jobs {
        match job {
            Job::Line(line) => {
                let bytes = line.len();
                let named = std::str::from_utf8(&line).map(|line| state.names.lock().fill(line).into_bytes());
                let line = named.unwrap_or(line);
                let _ = out.write_all(&line);
                state.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
                state.kept.lock().keep(line);
            }
            Job::Flushed(done) => {
                let _ = out.flush();
                let _ = done.send(());
            }
        }
    }
}

/// Buffer for the bytes of one log line.
pub(super) struct Line {
    writer: Arc<LineWriter>,
    bytes: Vec<u8>,
}

impl Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if !bytes.is_empty() {
            self.writer.push(escaped(bytes));
        }
    }
}

/// Replaces control characters within a line by escapes such as `\x0a`. Values in log lines come from clients, and
/// could otherwise forge lines or control a terminal.
fn escaped(mut line: Vec<u8>) -> Vec<u8> {
    if line.last() == Some(&b'\n') {
        line.pop();
    }
    if line.iter().any(is_control) {
        let mut clean = Vec::with_capacity(line.len() + 16);
        for byte in &line {
            if is_control(byte) {
                let _ = write!(clean, "\\x{byte:02x}");
            } else {
                clean.push(*byte);
            }
        }
        line = clean;
    }
    line.push(b'\n');
    line
}

fn is_control(byte: &u8) -> bool {
    byte.is_ascii_control() && *byte != b'\t'
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    /// Output that blocks on each write until the test sends a signal.
    struct Stuck(Receiver<()>);

    impl Write for Stuck {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let _ = self.0.recv();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_sink_that_is_stuck_stops_nobody_and_drops_are_counted() {
        let (go, wait) = channel();
        let writer = Arc::new(LineWriter::start(Stuck(wait)).unwrap());
        for _ in 0..2 * MAX_LINES {
            let _ = writer.line().write(b"line\n");
        }
        let dropped = writer.dropped();
        assert!((MAX_LINES as u64 - 1..=MAX_LINES as u64).contains(&dropped), "{dropped}");
        writer.flush(Duration::from_millis(1));
        drop(go);
        writer.flush(Duration::from_secs(10));
        assert_eq!(writer.state.waiting_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn the_last_lines_are_kept_within_bounds() {
        let mut kept = Kept::default();
        (0..KEPT_LINES + 5).for_each(|n| kept.keep(format!("{n}").into_bytes()));
        assert_eq!((kept.lines.len(), kept.lines[0].as_slice()), (KEPT_LINES, &b"5"[..]));
        kept.keep(vec![b'x'; KEPT_BYTES]);
        assert_eq!((kept.lines.len(), kept.bytes), (1, KEPT_BYTES));
        kept.keep(vec![b'x'; 2 * KEPT_BYTES]);
        assert_eq!((kept.lines.len(), kept.bytes), (0, 0));
    }

    #[test]
    fn long_lines_are_bounded_by_their_bytes() {
        let (_go, wait) = channel();
        let writer = Arc::new(LineWriter::start(Stuck(wait)).unwrap());
        for _ in 0..100 {
            let _ = writer.line().write(&vec![b'x'; 1 << 20]);
        }
        assert!(writer.dropped() >= 96);
    }
}
