//! Delivers the library's log lines to standard error or to a callback, for applications that do not use
//! Rust's `tracing`.
//!
//! The library logs through the `tracing` crate, whose events are discarded unless the process has installed
//! a subscriber. A Rust application installs its own subscriber, but an application that uses the C API
//! cannot. So this module provides a subscriber with two destinations. Lines go to standard error if the
//! environment variable `LIBDQLITE_TRACE` is set, and to the application's log callback if it has registered
//! one.
//!
//! The C API calls [`install_from_environment`] when a node starts, and the `dqlite` command calls
//! [`install_for_program`]. The Rust API installs nothing. The subscriber is global and stays until the
//! process exits.
//!
//! Writing to standard error never waits for a slow reader, because a full pipe would otherwise stall the
//! thread that runs Raft. Lines are dropped instead. Each line is plain text or, with
//! `LIBDQLITE_TRACE_FORMAT=json`, a JSON object:
//!
//! ```text
//! LIBDQLITE[030528] 2026-11-22T05:05:08.971195Z dqlite/raft DEBUG src/raft/election.rs:159 campaign term=3
//! {"time":"2026-11-22T05:05:08.971195Z","level":"DEBUG", ... ,"message":"campaign","fields":{"term":"3"}}
//! ```

use std::fmt;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Once, OnceLock};

use parking_lot::{Mutex, RwLock};
use rustix::event::{self, PollFd, PollFlags, Timespec};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Largest part of a log line that is written with one system call, in bytes. If `poll` reports that a pipe
/// is writable, a write of this size does not block.
const LOG_PIECE_SIZE: usize = 4096;

/// Environment variable that turns on log lines on standard error, and selects their level.
pub const VARIABLE: &str = "LIBDQLITE_TRACE";
/// Environment variable whose value `json` makes each line a JSON object.
const FORMAT_VARIABLE: &str = "LIBDQLITE_TRACE_FORMAT";

/// One log event, before it is formatted as text or JSON.
#[derive(Debug)]
pub struct LogLine {
    /// Severity of the event.
    pub level: Level,
    /// Module that logged the event, such as `dqlite::store::writer`.
    pub target: &'static str,
    /// Description of what has happened.
    pub message: String,
    /// Names and values of the event's other fields.
    pub fields: Vec<(&'static str, String)>,
}

/// Callback that receives log lines, together with the least severe level that it wants. The callback runs on
/// the thread that logs, so it must neither block nor log.
pub type LogReceiver = (LevelFilter, Box<dyn Fn(LogLine) + Send + Sync>);

/// Settings for the log lines that go to standard error.
struct StandardError {
    level: LevelFilter,
    is_json: bool,
    switch: &'static AtomicBool,
}

static STANDARD_ERROR: OnceLock<StandardError> = OnceLock::new();
static RECEIVER: RwLock<Option<LogReceiver>> = RwLock::new(None);

/// Starts logging to standard error if `LIBDQLITE_TRACE` is set, and returns whether the variable is set.
/// Only the first such call in a process has an effect. That call sets `switch`, and clearing `switch` later
/// stops the output.
pub fn install_from_environment(switch: &'static AtomicBool) -> bool {
    let Some(value) = std::env::var_os(VARIABLE) else { return false };
    write_to_standard_error(level_of(&value.to_string_lossy()), false, switch);
    true
}

/// Starts logging to standard error in the `dqlite` command, whose only job is to run a node. Logs warnings
/// and errors, unless `LIBDQLITE_TRACE` selects another level.
pub fn install_for_program(is_json: bool) {
    static SWITCH: AtomicBool = AtomicBool::new(false);
    let level = std::env::var_os(VARIABLE).map(|value| level_of(&value.to_string_lossy()));
    write_to_standard_error(level.unwrap_or(LevelFilter::WARN), is_json, &SWITCH);
}

fn write_to_standard_error(level: LevelFilter, is_json: bool, switch: &'static AtomicBool) {
    let is_json = is_json || std::env::var_os(FORMAT_VARIABLE).is_some_and(|format| format == "json");
    if STANDARD_ERROR.set(StandardError { level, is_json, switch }).is_ok() {
        switch.store(true, Ordering::Relaxed);
        subscribe();
    }
}

/// Replaces or removes the callback that receives log lines. The previous callback is dropped before this
/// function returns.
pub fn set_receiver(receiver: Option<LogReceiver>) {
    *RECEIVER.write() = receiver;
    subscribe();
}

/// Installs the global subscriber if necessary, and makes `tracing` ask the subscriber again which levels are
/// wanted.
fn subscribe() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        // A host application written in Rust may have installed its own subscriber already, which is then
        // kept.
        let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Destinations));
    });
    tracing::callsite::rebuild_interest_cache();
}

/// Subscriber layer that passes the events of this library to standard error and to the registered callback.
struct Destinations;

impl<S: Subscriber> Layer<S> for Destinations {
    fn max_level_hint(&self) -> Option<LevelFilter> {
        let received = RECEIVER.read().as_ref().map_or(LevelFilter::OFF, |(level, _)| *level);
        Some(STANDARD_ERROR.get().map_or(received, |output| output.level.max(received)))
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        metadata.target().split("::").next() == Some("dqlite")
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let line = LogLine::of(event);
        let is_wanted = |to: &&StandardError| line.level <= to.level && to.switch.load(Ordering::Relaxed);
        if let Some(StandardError { is_json, .. }) = STANDARD_ERROR.get().filter(is_wanted) {
            let text = if *is_json { line.json() } else { line.text(event.metadata()) };
            // `LogOutput` never fails; it drops what it cannot write.
            let _ = LogOutput(io::stderr()).write_all(text.as_bytes());
        }
        if let Some((_, receive)) = RECEIVER.read().as_ref().filter(|(level, _)| line.level <= *level) {
            receive(line);
        }
    }
}

impl Visit for LogLine {
    /// Records one field of an event. Control characters are replaced by spaces, because text from clients or
    /// unknown peers could otherwise forge log lines, or send escape sequences to the terminal that shows the
    /// log.
    fn record_str(&mut self, field: &Field, value: &str) {
        let value = value.replace(char::is_control, " ");
        match field.name() {
            "message" => self.message = value,
            name => self.fields.push((name, value)),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

impl LogLine {
    /// Collects the level, the message and the fields of a `tracing` event.
    fn of(event: &Event<'_>) -> LogLine {
        let level = *event.metadata().level();
        let target = event.metadata().target();
        let mut line = LogLine { level, target, message: String::new(), fields: Vec::new() };
        event.record(&mut line);
        line
    }

    fn text(&self, place: &Metadata<'_>) -> String {
        let LogLine { level, message, fields, .. } = self;
        let process = std::process::id();
        let time = timestamp();
        let thread = thread_name();
        let file = place.file().unwrap_or_default();
        let line = place.line().unwrap_or_default();
        let fields: String = fields.iter().map(|(name, value)| format!(" {name}={value}")).collect();
        format!("LIBDQLITE[{process:06}] {time} {thread} {level:<5} {file}:{line} {message}{fields}\n")
    }

    fn json(&self) -> String {
        let members = |members: &[(&str, String)]| {
            let escaped = |text: &str| text.replace('\\', r"\\").replace('"', "\\\"");
            let members = members.iter().map(|(name, value)| format!("\"{name}\":\"{}\"", escaped(value)));
            members.collect::<Vec<_>>().join(",")
        };
        let head = [
            ("time", timestamp()),
            ("level", self.level.to_string()),
            ("thread", thread_name()),
            ("target", self.target.into()),
            ("message", self.message.clone()),
        ];
        format!("{{{},\"fields\":{{{}}}}}\n", members(&head), members(&self.fields))
    }
}

fn thread_name() -> String {
    std::thread::current().name().unwrap_or("unnamed").into()
}

/// Writer for log lines that never waits for its reader. If the output is a pipe that is full because nobody
/// reads it, lines are dropped. Otherwise the next thread to log would block for ever, and that may be the
/// Raft thread.
struct LogOutput<T>(T);

impl<T: AsFd> Write for LogOutput<T> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // The lock keeps another thread from filling the pipe between the check for room and the write.
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock();
        let mut rest = line;
        while !rest.is_empty() && has_room(&self.0) {
            match rustix::io::write(&self.0, &rest[..rest.len().min(LOG_PIECE_SIZE)]) {
                Ok(size) if size > 0 => rest = &rest[size..],
                _ => break,
            }
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether [`LOG_PIECE_SIZE`] bytes can be written to `file` without blocking.
fn has_room(file: impl AsFd) -> bool {
    let mut polled = [PollFd::new(&file, PollFlags::OUT)];
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    event::poll(&mut polled, Some(&at_once)).is_ok() && polled[0].revents() == PollFlags::OUT
}

/// Writes a line to standard error, even if logging is turned off. Reserved for messages without which a user
/// could not explain the behaviour of the host application.
pub fn tell(text: &str) {
    // If standard error cannot be written, the message is lost.
    let _ = LogOutput(io::stderr()).write_all(format!("dqlite: {text}\n").as_bytes());
}

/// Returns the current time in UTC, in the format of the log lines.
pub fn timestamp() -> String {
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut text));
    text
}

/// Returns the least severe level that a value of `LIBDQLITE_TRACE` selects: 1 is debug, 2 is info, 3 is
/// warnings, and 4 and 5 are errors. Every other value selects all levels, as in C dqlite.
fn level_of(value: &str) -> LevelFilter {
    let value = value.trim_start();
    let digits = value.strip_prefix('+').unwrap_or(value);
    let end = digits.find(|character: char| !character.is_ascii_digit()).unwrap_or(digits.len());
    match digits[..end].trim_start_matches('0') {
        "1" => LevelFilter::DEBUG,
        "2" => LevelFilter::INFO,
        "3" => LevelFilter::WARN,
        "4" | "5" => LevelFilter::ERROR,
        _ => LevelFilter::TRACE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn values_one_to_five_name_the_least_severe_level_shown() {
        let expected = [
            ("1", LevelFilter::DEBUG),
            ("2", LevelFilter::INFO),
            ("3", LevelFilter::WARN),
            ("4", LevelFilter::ERROR),
            ("5", LevelFilter::ERROR),
            (" 2", LevelFilter::INFO),
            ("+3", LevelFilter::WARN),
            ("04x", LevelFilter::ERROR),
        ];
        for (value, level) in expected {
            assert_eq!(level_of(value), level, "LIBDQLITE_TRACE={value}");
        }
    }

    #[test]
    fn every_other_value_shows_everything() {
        for value in ["", "0", "6", "10", "-1", "debug", "99999999999999999999"] {
            assert_eq!(level_of(value), LevelFilter::TRACE, "LIBDQLITE_TRACE={value}");
        }
    }

    #[test]
    fn lines_that_nobody_reads_are_lost_and_nobody_waits() {
        let (mut reader, writer) = std::io::pipe().unwrap();
        let (done, is_done) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let mut output = LogOutput(writer);
            for number in 0..10_000 {
                output.write_all(format!("line {number:04}{}\n", " ".repeat(90)).as_bytes()).unwrap();
            }
            done.send(()).unwrap();
        });
        assert_eq!(is_done.recv_timeout(std::time::Duration::from_secs(60)), Ok(()));
        let mut read = String::new();
        reader.read_to_string(&mut read).unwrap();
        let lines: Vec<_> = read.lines().collect();
        assert!(lines.len() > 10 && lines.len() < 10_000 && lines[9].starts_with("line 0009"));
    }

    /// Returns the lines on standard error of a process that logs a warning. The subscriber is global, so the
    /// test with this name runs again in a process of its own.
    fn logged(test: &str, format: &str) -> Option<String> {
        const CHILD: &str = "DQLITE_TRACE_TEST_CHILD";
        if std::env::var_os(CHILD).is_some() {
            install_for_program(false);
            tracing::info!("not severe enough");
            tracing::warn!(term = 3, name = "\"a\\\nb", "campaign");
            return None;
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg(test).env(CHILD, "1").env_remove(VARIABLE).env(FORMAT_VARIABLE, format);
        Some(String::from_utf8(child.output().unwrap().stderr).unwrap())
    }

    #[test]
    fn a_line_has_prefix_time_thread_level_place_and_fields() {
        let Some(text) = logged("a_line_has_prefix_time", "") else { return };
        let words: Vec<&str> = text.split_whitespace().collect();
        assert!(words[0].starts_with("LIBDQLITE[") && text.lines().count() == 1, "{text}");
        assert!(words[1].ends_with('Z') && words[1].contains('T'), "{text}");
        assert!(text.contains(" WARN  src/trace.rs:"), "{text}");
        assert!(text.ends_with(" campaign term=3 name=\"a\\ b\n"), "{text}");
    }

    #[test]
    fn a_line_can_be_a_json_object() {
        let Some(text) = logged("a_line_can_be_a_json_object", "json") else { return };
        assert!(
            text.starts_with(r#"{"time":"2"#) && text.contains(r#"Z","level":"WARN","thread":""#),
            "{text}"
        );
        let end = r#""message":"campaign","fields":{"term":"3","name":"\"a\\ b"}}"#;
        assert!(text.ends_with(&format!("\"target\":\"dqlite::trace::tests\",{end}\n")), "{text}");
    }
}
