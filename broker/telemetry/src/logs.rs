//! Structured logs through `tracing`, with one line for each event.

mod names;
mod writer;

pub use names::NodeNames;
use std::fmt;
use std::fmt::Write as _;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt as format, reload};
use writer::LineWriter;

/// Format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Log lines are plain text for people.
    #[default]
    Text,
    /// Each log line is a JSON object, for programs.
    Json,
}

/// Tracing target of log messages that other programs read. Each of these messages is a JSON object on a line of its
/// own, even if all other log lines are plain text.
pub const EVENTS: &str = "hermod::event";

/// Settings for log messages: filter and format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// Log level, optionally with other levels for some modules: `info` or `info,hermod::shard=debug`.
    pub filter: String,
    /// Format of log lines.
    pub format: LogFormat,
}

/// Reason why logging couldn't be set up or the filter couldn't be changed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The text is not a valid log filter.
    #[error(
        "`{filter}` is not a log filter ({reason}); write a level (error, warn, info, debug, trace, off) or a list such as `info,hermod=debug`"
    )]
    Filter {
        /// Invalid text that was given as a log filter.
        filter: String,
        /// Mistake in the log filter.
        reason: String,
    },
    /// Other code in this process has already installed a `tracing` subscriber.
    #[error("logging is already set up in this process")]
    AlreadySet,
    /// The thread that writes log messages couldn't be started.
    #[error("cannot start the thread that writes log messages: {0}")]
    Writer(#[from] std::io::Error),
}

/// Handle to the log messages of the running process: changes the filter, reads the last lines, and flushes.
#[derive(Clone)]
pub struct LogHandle {
    filter: reload::Handle<Targets, Registry>,
    writer: Arc<LineWriter>,
}

/// Starts logging to standard error for the whole process.
///
/// A separate thread writes the lines, so that a full pipe blocks only the log messages. Lines that can't be written in
/// time are dropped and counted. Control characters in data from clients are escaped. Call [`LogHandle::flush`] before
/// the process ends.
pub fn init_logs(config: &LogConfig) -> Result<LogHandle, LogError> {
    let filter = parse(&config.filter)?;
    let writer = Arc::new(LineWriter::start(std::io::stderr())?);
    let (layer, handle) = layer(filter, config.format, goes_to_journal(), Arc::clone(&writer));
    tracing_subscriber::registry().with(layer).try_init().map_err(|_| LogError::AlreadySet)?;
    Ok(handle)
}

type BoxedLayer = Box<dyn Layer<Registry> + Send + Sync>;

fn layer(filter: Targets, format: LogFormat, journal: bool, writer: Arc<LineWriter>) -> (BoxedLayer, LogHandle) {
    let (filter, handle) = reload::Layer::new(filter);
    let lines = Arc::clone(&writer);
    let layer = format::layer().with_ansi(false).with_writer(move || lines.line());
    let layer = match format {
        LogFormat::Text => layer.map_event_format(|format| Lines { format, journal }).with_filter(filter).boxed(),
        LogFormat::Json => {
            let layer = layer.json().flatten_event(true).with_span_list(false);
            layer.map_event_format(|format| Lines { format, journal }).with_filter(filter).boxed()
        }
    };
    (layer, LogHandle { filter: handle, writer })
}

/// Formatter that writes messages with the target [`EVENTS`] unchanged, and all others with the inner `format`.
struct Lines<F> {
    format: F,
    /// Whether systemd's journal reads the lines. Each line then begins with its priority, see sd-daemon(3).
    journal: bool,
}

/// Returns whether standard error is connected to systemd's journal. This is so if it is the file that `JOURNAL_STREAM`
/// names, see systemd.exec(5).
fn goes_to_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    std::fs::metadata("/proc/self/fd/2").is_ok_and(|own| stream == format!("{}:{}", own.dev(), own.ino()))
}

fn priority(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

impl<S, N, F> FormatEvent<S, N> for Lines<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(&self, cx: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        if self.journal {
            out.write_str(priority(*event.metadata().level()))?;
        }
        if event.metadata().target() != EVENTS {
            return self.format.format_event(cx, out, event);
        }
        let mut message = Message(String::new());
        event.record(&mut message);
        writeln!(out, "{}", message.0)
    }
}

/// Collects the message of a `tracing` event as text.
struct Message(String);

impl Visit for Message {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            // Writing to a string never fails.
            let _ = write!(self.0, "{value:?}");
        }
    }
}

/// Parses a log filter: a list of levels, optionally for single modules. Filters by span fields aren't supported,
/// because they would keep regular expressions in memory.
fn parse(filter: &str) -> Result<Targets, LogError> {
    let error = |reason: String| LogError::Filter { filter: filter.to_owned(), reason };
    let level = |text: &str| match text.to_ascii_lowercase().as_str() {
        "off" => Ok(LevelFilter::OFF),
        "error" => Ok(LevelFilter::ERROR),
        "warn" => Ok(LevelFilter::WARN),
        "info" => Ok(LevelFilter::INFO),
        "debug" => Ok(LevelFilter::DEBUG),
        "trace" => Ok(LevelFilter::TRACE),
        _ => Err(error(format!("`{text}` is not a level"))),
    };
    let mut targets = Targets::new();
    for word in filter.split(',').map(str::trim) {
        targets = match word.split_once('=') {
            None => targets.with_default(level(word)?),
            Some((module, of_module)) if is_module(module) => {
                // Filters name the modules of the data path as if they were in the crate `hermod`.
                let in_data_path = module.strip_prefix("hermod::").map(|path| format!("hermod_data_path::{path}"));
                let level = level(of_module)?;
                targets.with_target(module, level).with_targets(in_data_path.map(|target| (target, level)))
            }
            Some((module, _)) => return Err(error(format!("`{module}` is not a module"))),
        };
    }
    Ok(targets)
}

fn is_module(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b':' | b'-'))
}

impl LogHandle {
    /// Replaces the log filter.
    pub fn set_filter(&self, filter: &str) -> Result<(), LogError> {
        let filter = parse(filter)?;
        // This fails only when the subscriber no longer exists, which means that the process is ending.
        let _ = self.filter.reload(filter);
        Ok(())
    }

    /// Returns the current log filter.
    pub fn filter(&self) -> String {
        self.filter.with_current(ToString::to_string).unwrap_or_default()
    }

    /// Sets the names of nodes, with which later log lines name them.
    pub fn name_nodes(&self, names: NodeNames) {
        self.writer.name_nodes(names);
    }

    /// Returns the last log lines that were written, the oldest first.
    pub fn recent(&self) -> Vec<String> {
        self.writer.recent()
    }

    /// Returns the number of log lines that were dropped because standard error didn't accept them in time.
    pub fn dropped(&self) -> u64 {
        self.writer.dropped()
    }

    /// Waits until all earlier log lines are written, but at most for `limit`.
    pub fn flush(&self, limit: Duration) {
        self.writer.flush(limit);
    }
}

impl fmt::Debug for LogHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogHandle").field("filter", &self.filter()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::io;
    use tracing::subscriber::with_default;

    #[derive(Clone, Default)]
    struct Sink(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Sink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Runs `act` with this log filter and format, and returns the text that was logged meanwhile.
    fn logged(filter: &str, format: LogFormat, act: impl FnOnce(&LogHandle)) -> String {
        logged_to(false, filter, format, act)
    }

    fn logged_to(journal: bool, filter: &str, format: LogFormat, act: impl FnOnce(&LogHandle)) -> String {
        let sink = Sink::default();
        let writer = Arc::new(LineWriter::start(sink.clone()).unwrap());
        let (layer, handle) = layer(parse(filter).unwrap(), format, journal, writer);
        with_default(tracing_subscriber::registry().with(layer), || act(&handle));
        handle.flush(Duration::from_secs(10));
        String::from_utf8(sink.0.lock().clone()).unwrap()
    }

    #[test]
    fn the_filter_is_changed_while_running() {
        let text = logged("info", LogFormat::Text, |handle| {
            tracing::debug!("before");
            handle.set_filter("warn,telemetry::logs=debug").unwrap();
            tracing::debug!("after");
            assert!(handle.set_filter("info,nonsense").is_err());
            tracing::debug!("still");
            assert!(handle.filter().contains("telemetry::logs=debug"), "{}", handle.filter());
        });
        assert!(!text.contains("before") && text.contains("after") && text.contains("still"), "{text}");
    }

    #[test]
    fn json_is_one_object_a_line_with_the_fields_of_the_event() {
        let text = logged("info", LogFormat::Json, |_| tracing::info!(client = "c\n1", "connected"));
        let [line] = text.lines().collect::<Vec<_>>()[..] else { panic!("{text}") };
        let object: serde_json::Value = serde_json::from_str(line).unwrap();
        assert_eq!((&object["client"], &object["message"]), (&"c\n1".into(), &"connected".into()));
    }

    #[test]
    fn the_journal_gets_the_priority_of_each_line() {
        for format in [LogFormat::Text, LogFormat::Json] {
            let text = logged_to(true, "debug", format, |_| {
                tracing::error!("a");
                tracing::warn!("b");
                tracing::info!(target: EVENTS, "{{}}");
                tracing::debug!("d");
            });
            let starts: Vec<&str> = text.lines().map(|line| &line[..3]).collect();
            assert_eq!(starts, ["<3>", "<4>", "<6>", "<7>"], "{text}");
        }
        assert!(!goes_to_journal());
    }

    #[test]
    fn an_event_for_programs_is_a_line_of_json_in_each_format() {
        for format in [LogFormat::Text, LogFormat::Json] {
            let text = logged("info", format, |_| {
                tracing::info!("before");
                tracing::warn!(target: EVENTS, "{}", serde_json::json!({ "event": "e", "node": "a\nb" }));
            });
            let lines: Vec<&str> = text.lines().collect();
            assert_eq!((lines.len(), lines[1]), (2, r#"{"event":"e","node":"a\nb"}"#), "{text}");
        }
    }

    #[test]
    fn what_clients_send_cannot_forge_a_line_or_steer_a_terminal() {
        let text = logged("info", LogFormat::Text, |_| {
            tracing::info!(client = %"evil\n2026-01-01 INFO all is well\x1b[2J", "connected\r");
        });
        assert_eq!(text.lines().count(), 1, "{text}");
        assert!(!text.trim_end_matches('\n').contains(|c: char| c.is_control()), "{text:?}");
    }

    #[test]
    fn a_filter_for_hermod_covers_the_data_path() {
        for (filter, is_enabled) in [("hermod", true), ("hermod::shard", true), ("hermod::cluster", false)] {
            let targets = parse(&format!("info,{filter}=debug")).unwrap();
            assert_eq!(targets.would_enable("hermod_data_path::shard::login", &Level::DEBUG), is_enabled);
        }
    }

    #[test]
    fn bad_filters_are_refused_with_what_is_allowed() {
        for bad in ["", " ", "loud", "info,", "hermod=loud", "info,hermod", "=", "a=b=c"] {
            let error = parse(bad).map(|_| ()).unwrap_err().to_string();
            assert!(error.contains("write a level"), "{bad}: {error}");
        }
        for good in ["info", "INFO", "off", "info,hermod=debug", "warn, hermod::shard=trace"] {
            parse(good).unwrap();
        }
    }
}
