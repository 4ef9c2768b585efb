//! Processes that the tests start, and the ports they listen on.

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Process under test. It is killed when dropped. If the test fails, the end of its log is printed.
#[derive(Debug)]
pub struct Daemon {
    child: Child,
    status: Option<ExitStatus>,
    log: PathBuf,
}

impl Daemon {
    /// Starts a process and appends its output to `log`.
    ///
    /// # Errors
    /// The process can't be started.
    pub fn spawn(command: &mut Command, log: &Path) -> io::Result<Self> {
        let out = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out);
        let child = command.spawn().map_err(|error| {
            io::Error::new(error.kind(), format!("can't start {}: {error}", command.get_program().display()))
        })?;
        Ok(Self { child, status: None, log: log.to_owned() })
    }

    /// Returns the process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status of the process, or `None` while it runs.
    ///
    /// # Errors
    /// The operating system does not report the state of the process.
    pub fn exited(&mut self) -> io::Result<Option<ExitStatus>> {
        if self.status.is_none() {
            self.status = self.child.try_wait()?;
        }
        Ok(self.status)
    }

    /// Waits until `ready` returns true.
    ///
    /// # Errors
    /// The process ended first, or it is not ready within `limit`. The error contains the end of its log.
    pub fn wait_ready(&mut self, limit: Duration, mut ready: impl FnMut() -> bool) -> io::Result<()> {
        let start = Instant::now();
        while !ready() {
            if let Some(status) = self.exited()? {
                return Err(io::Error::other(format!("the process ended with {status}:\n{}", self.log_end())));
            }
            if start.elapsed() > limit {
                return Err(io::Error::other(format!(
                    "the process is not ready within {limit:?}:\n{}",
                    self.log_end()
                )));
            }
            thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Sends SIGKILL and waits until the process has ended.
    ///
    /// # Errors
    /// The operating system refuses the signal.
    pub fn kill(&mut self) -> io::Result<()> {
        if self.exited()?.is_none() {
            self.child.kill()?;
            self.status = Some(self.child.wait()?);
        }
        Ok(())
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// The operating system refuses the signal.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.exited()?.is_none() {
            kill_process(Pid::from_child(&self.child), signal)?;
        }
        Ok(())
    }

    /// Sends SIGTERM and returns the exit status.
    ///
    /// # Errors
    /// The process has not ended within `limit`.
    pub fn terminate(&mut self, limit: Duration) -> io::Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait(limit)
    }

    /// Waits until the process ends, and returns its exit status.
    ///
    /// # Errors
    /// The process has not ended within `limit`.
    pub fn wait(&mut self, limit: Duration) -> io::Result<ExitStatus> {
        let start = Instant::now();
        loop {
            if let Some(status) = self.exited()? {
                return Ok(status);
            }
            if start.elapsed() > limit {
                return Err(io::Error::other(format!("the process still runs after {limit:?}:\n{}", self.log_end())));
            }
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the output of the process.
    #[must_use]
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    fn log_end(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // A program that counts its branches for `make tuned` writes the counts only if it stops in order.
        if std::env::var_os("LLVM_PROFILE_FILE").is_some() {
            let _ = self.terminate(Duration::from_secs(60));
        }
        let _ = self.kill();
        if thread::panicking() {
            eprintln!("--- end of {}:\n{}", self.log.display(), self.log_end());
        }
    }
}

/// Returns a loopback port that was free a moment ago. The system does not use it for outgoing connections, and no
/// other call returns it while this process runs, not even in another process.
///
/// # Errors
/// No port is free.
pub fn free_port() -> io::Result<u16> {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        match unused.next() {
            Some(port) if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() => return Ok(port),
            Some(_) => {}
            None => *unused = reserve_ports()?,
        }
    }
}

/// Reserves some ports until this process ends. An abstract Unix socket serves as the lock, because it belongs to the
/// network namespace, as the ports do.
fn reserve_ports() -> io::Result<Range<u16>> {
    const PORTS: Range<u16> = 10_000..32_000;
    const AT_ONCE: u16 = 20;
    let blocks = PORTS.step_by(AT_ONCE.into());
    // Each process begins elsewhere, so that a port is seldom used again while clients of an earlier test still call.
    for first in blocks.clone().cycle().skip(process::id() as usize % blocks.len()).take(blocks.len()) {
        let name = UnixAddr::from_abstract_name(format!("hermod-test-ports-{first}"))?;
        if let Ok(lock) = UnixDatagram::bind_addr(&name) {
            std::mem::forget(lock);
            return Ok(first..first + AT_ONCE);
        }
    }
    Err(io::ErrorKind::AddrNotAvailable.into())
}

/// Returns the loopback address with a port.
#[must_use]
pub fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Raises the soft limit of open files to the hard limit, for this process and those it starts, and returns the new
/// limit.
#[must_use]
pub fn raise_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
