//! Starts a balancer program, which decides where the replicas of a store are, as a process with limited memory. Sends
//! it the state of the cluster, and reads its commands.

use base_kv_balance::ProgramSpec;
use parking_lot::Mutex;
use rustix::process::{Pid, Resource, Signal, getrlimit, kill_process_group, setpriority_process};
use std::io;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Maximum length of a balancer program's answer, in bytes.
const ANSWER_MAX: usize = 64 << 10;
/// Additional time for a balancer program's first answer, because an interpreter may have to start first.
const STARTUP: Duration = Duration::from_secs(10);
/// Number of bytes that are kept from the end of a balancer program's standard error.
const TAIL: usize = 2 << 10;
/// Time to wait for the exit status and the last error output of a balancer program that has closed its standard
/// output.
const EXIT_WAIT: Duration = Duration::from_millis(200);
/// Environment variables that a balancer program inherits. Others may contain secrets of the node.
const INHERITED: [&str; 6] = ["PATH", "HOME", "LANG", "LC_ALL", "TZ", "TMPDIR"];
const PATH: &str = "/usr/local/bin:/usr/bin:/bin";
const SHELL: &str = "/bin/sh";
/// Shell script that limits its own memory to a number of KiB and then becomes the balancer program. So the limit holds
/// from the program's first instruction on.
const LIMITED: &str = r#"ulimit -d "$1" && shift && exec "$@""#;
/// Exit codes of a shell that can't execute a program, or does not find it.
const NOT_EXECUTED: [i32; 2] = [126, 127];
/// Niceness of the balancer program, so that MQTT traffic gets the processor first.
const NICENESS: i32 = 10;

/// The reason why a balancer program was stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Fault {
    #[error("the balancer program can't be started: {0}")]
    Start(io::Error),
    #[error("the balancer program can't be started{0}")]
    NotExecuted(String),
    #[error("the balancer program ended with {0}{1}")]
    Ended(ExitStatus, String),
    #[error("the balancer program closed its standard output, so it can't answer any more")]
    Closed,
    #[error("the balancer program got a question and did not answer within {0:?}{1}")]
    Late(Duration, String),
    #[error("the answer of the balancer program is longer than {ANSWER_MAX} bytes")]
    TooLong,
    #[error(
        "the balancer program wrote to its standard output although no question was open; it may write one line for each question"
    )]
    Unasked,
    #[error("the answer of the balancer program is invalid: {0}")]
    Garbage(String),
    #[error("can't send a question to the balancer program or read its answer: {0}")]
    Io(#[from] io::Error),
}

/// A running balancer program. Dropping it kills the program, together with everything that it started in its process
/// group.
pub(crate) struct Process {
    child: Child,
    group: Option<Pid>,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    said: Arc<Mutex<Vec<u8>>>,
    listening: JoinHandle<()>,
    timeout: Duration,
    has_answered: bool,
}

impl Process {
    pub(crate) fn start(spec: &ProgramSpec) -> Result<Self, Fault> {
        let wanted = spec.memory_mib << 20;
        // A process can only lower its maximum, and the node itself may have a lower one.
        let memory = getrlimit(Resource::Data).maximum.map_or(wanted, |maximum| maximum.min(wanted));
        let mut command = Command::new(SHELL);
        command.args(["-c", LIMITED, SHELL, &(memory >> 10).to_string()]).args(&spec.command);
        command.env_clear().env("PATH", PATH);
        command.envs(INHERITED.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0).kill_on_drop(true);
        let mut child = command.spawn().map_err(Fault::Start)?;
        let group = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        // This fails if the program has already ended, which is noticed at the next read.
        let _ = setpriority_process(group, NICENESS);
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(input), Some(output), Some(errors)) = pipes else {
            return Err(Fault::Start(io::ErrorKind::BrokenPipe.into()));
        };
        let said = Arc::default();
        let listening = base_task::isolated("balancer output").long_lived().spawn(listen(
            spec.name.clone(),
            errors,
            Arc::clone(&said),
        ));
        let (timeout, output) = (spec.timeout, BufReader::new(output));
        Ok(Self { child, group, input, output, said, listening, timeout, has_answered: false })
    }

    /// Sends a question to the balancer program and returns its answer, which is one line.
    pub(crate) async fn ask(&mut self, question: &str) -> Result<String, Fault> {
        let time_limit = if self.has_answered { self.timeout } else { self.timeout + STARTUP };
        let line = format!("{question}\n");
        let asked = async {
            // A program that ends without reading is noticed by the end of its output.
            let _ = self.input.write_all(line.as_bytes()).await;
            read_line(&mut self.output).await
        };
        match timeout(time_limit, asked).await {
            Ok(Ok(Some(answer))) => {
                self.has_answered = true;
                Ok(answer)
            }
            Ok(Ok(None)) => Err(self.ended().await),
            Ok(Err(fault)) => Err(fault),
            Err(_) => Err(Fault::Late(time_limit, self.last_error_line())),
        }
    }

    /// Waits until the balancer program ends or writes something although no question is open, and returns which of
    /// these happened.
    pub(crate) async fn misbehaves(&mut self) -> Fault {
        match self.output.fill_buf().await {
            Ok([]) => self.ended().await,
            Ok(_) => Fault::Unasked,
            Err(error) => error.into(),
        }
    }

    async fn ended(&mut self) -> Fault {
        match timeout(EXIT_WAIT, self.child.wait()).await {
            Ok(Ok(status)) => {
                // Kill the program's children too, now: soon its process group ID can belong to another process.
                self.kill();
                let _ = timeout(EXIT_WAIT, &mut self.listening).await;
                match status.code() {
                    Some(code) if !self.has_answered && NOT_EXECUTED.contains(&code) => {
                        Fault::NotExecuted(self.last_error_line())
                    }
                    _ => Fault::Ended(status, self.last_error_line()),
                }
            }
            Ok(Err(error)) => error.into(),
            Err(_) => Fault::Closed,
        }
    }

    fn kill(&mut self) {
        if let Some(group) = self.group.take() {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    /// Returns `: ` and the last line that the balancer program wrote to its standard error, or an empty text if it
    /// wrote none. Interpreters write there why a program failed.
    fn last_error_line(&self) -> String {
        let said = self.said.lock();
        let said = String::from_utf8_lossy(&said);
        let last = said.lines().rev().find(|line| !line.trim().is_empty());
        last.map_or(String::new(), |line| format!(": {}", line.trim().chars().take(300).collect::<String>()))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.listening.abort();
        self.kill();
    }
}

/// Reads a line of the balancer program's standard output. Returns `None` if the output has ended.
async fn read_line(output: &mut BufReader<impl AsyncRead + Unpin>) -> Result<Option<String>, Fault> {
    let mut line = Vec::new();
    let mut limited = output.take(ANSWER_MAX as u64 + 1);
    limited.read_until(b'\n', &mut line).await?;
    if line.pop_if(|last| *last == b'\n').is_none() {
        return if line.len() > ANSWER_MAX { Err(Fault::TooLong) } else { Ok(None) };
    }
    String::from_utf8(line).map(Some).map_err(|_| Fault::Garbage("it is not UTF-8".into()))
}

/// Reads the balancer program's standard error, so that the program never blocks on it, and keeps the last part.
async fn listen(name: String, mut errors: ChildStderr, said: Arc<Mutex<Vec<u8>>>) {
    let mut bytes = [0; 1024];
    while let Ok(count @ 1..) = errors.read(&mut bytes).await {
        tracing::debug!(
            balancer = name,
            "the balancer program wrote to its standard error: {}",
            String::from_utf8_lossy(&bytes[..count]).trim_end()
        );
        let mut said = said.lock();
        said.extend_from_slice(&bytes[..count]);
        let too_much = said.len().saturating_sub(TAIL);
        said.drain(..too_much);
    }
}
