//! Client programs that the tests run.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// Running client program: mosquitto_sub, or a Python or JavaScript client. It is killed when dropped.
#[derive(Debug)]
pub struct Tool {
    name: String,
    child: Child,
    output: File,
}

const DEADLINE: Duration = Duration::from_secs(300);

impl Tool {
    /// Starts a program with arguments.
    ///
    /// # Errors
    /// The program is not installed; `make setup` installs it.
    pub fn start(program: impl AsRef<Path>, arguments: &[&str]) -> io::Result<Self> {
        let program = program.as_ref();
        let output = tempfile::tempfile()?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
        let child = command.spawn().map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}; `make setup` installs it", program.display()))
        })?;
        Ok(Self { name: program.display().to_string(), child, output })
    }

    /// Runs a program to its end and returns its output.
    ///
    /// # Errors
    /// The program fails or does not end in time. The error contains its output.
    pub fn run(program: impl AsRef<Path>, arguments: &[&str]) -> io::Result<String> {
        Self::start(program, arguments)?.finish()
    }

    /// Waits for the end of the program and returns its output.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn finish(mut self) -> io::Result<String> {
        let start = Instant::now();
        loop {
            match self.child.try_wait()? {
                Some(status) if status.success() => return self.output(),
                Some(status) => {
                    return Err(io::Error::other(format!("{} ended with {status}: {}", self.name, self.output()?)));
                }
                None if start.elapsed() > DEADLINE => {
                    return Err(io::Error::other(format!("{} did not end in time: {}", self.name, self.output()?)));
                }
                None => thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    /// Waits until the output of the program contains `text`.
    ///
    /// # Errors
    /// The program does not write the text in time, or fails first. The error contains its output.
    pub fn wait_for(&mut self, text: &str) -> io::Result<()> {
        let start = Instant::now();
        loop {
            let output = self.output()?;
            if output.contains(text) {
                return Ok(());
            }
            if start.elapsed() > DEADLINE || self.child.try_wait()?.is_some_and(|status| !status.success()) {
                return Err(io::Error::other(format!("{} did not write {text:?}: {output}", self.name)));
            }
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the output of the program so far.
    ///
    /// # Errors
    /// The file with the output can't be read.
    pub fn output(&self) -> io::Result<String> {
        // The file is opened again, because reading through the shared descriptor would move the offset at which the
        // program writes.
        let mut file = File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&self.output)))?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        Ok(text)
    }
}

impl Drop for Tool {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the path of the Python interpreter that has paho-mqtt.
#[must_use]
pub fn python() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(".venv/bin/python")
}

/// Returns the path of a client script in `tests/clients`.
#[must_use]
pub fn script(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("clients").join(name).display().to_string()
}
