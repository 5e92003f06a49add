//! Keeps a node's most recent events in memory, so that an operator can read them as the table
//! `dqlite_events`.
//!
//! An event is a sentence about something notable, such as a new leader or a full disk. Each event is also
//! logged through `tracing`. But many programs that embed a node have logging turned off, and the journal
//! still lets an operator see afterwards what has happened.
//!
//! The journal holds 256 events. One problem that recurs every second, such as a failing connection, could
//! push out all other events and flood the `tracing` output. So if an event recurs within a minute, the
//! journal keeps only the newest occurrence. After five occurrences, the event is no longer logged, until it
//! has not occurred for a minute.

use crate::trace;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Number of events that a node keeps for the table `dqlite_events`.
const EVENTS_KEPT: usize = 256;
/// Time within which an event counts as a repetition of an identical event and replaces it, in milliseconds.
const REPEATED_EVENT_MS: u64 = 60_000;
/// Largest number of log lines for a series of identical events. A series ends when the event has not
/// occurred for [`REPEATED_EVENT_MS`].
const REPEATED_EVENT_LINES_MAX: u32 = 5;

/// One entry of the journal.
#[derive(Debug)]
pub struct JournalEvent {
    /// Sequence number since the start of the node, beginning at 1. A gap shows that events were dropped or
    /// replaced.
    pub number: u64,
    at: Instant,
    /// Number of identical events that directly preceded this event, each less than [`REPEATED_EVENT_MS`]
    /// after the previous one.
    repetitions: u32,
    /// Time in UTC, as in the log.
    pub time: String,
    /// Severity: `info`, `warning` or `error`.
    pub level: &'static str,
    /// Sentence that describes the event.
    pub text: String,
}

/// List of the latest [`EVENTS_KEPT`] events.
#[derive(Default)]
pub struct Journal(Mutex<VecDeque<Arc<JournalEvent>>>);

impl Journal {
    /// Logs and keeps an event that is part of normal operation.
    pub fn info(&self, text: String) {
        if let Some(line) = self.record("info", text) {
            tracing::info!("{line}");
        }
    }

    /// Logs and keeps an event that needs attention.
    pub fn warn(&self, text: String) {
        if let Some(line) = self.record("warning", text) {
            tracing::warn!("{line}");
        }
    }

    /// Logs and keeps a warning that the operator must see. If logging is off, as it is for most users of the
    /// C API, the line goes to standard error instead.
    pub fn alert(&self, text: String) {
        match self.record("warning", text) {
            Some(line) if tracing::enabled!(tracing::Level::WARN) => tracing::warn!("{line}"),
            Some(line) => trace::tell(&line),
            None => {}
        }
    }

    /// Logs and keeps an event after which the node stops working, or data may be lost.
    pub fn error(&self, text: String) {
        tracing::error!("{text}");
        self.keep("error", text);
    }

    /// Keeps an event, and returns its log line, or `None` if the event has been repeated too often. The
    /// limit is needed because another server can cause some events as often as it likes.
    fn record(&self, level: &'static str, text: String) -> Option<String> {
        let line = text.clone();
        match self.add(level, text) {
            REPEATED_EVENT_LINES_MAX.. => None,
            repetitions if repetitions + 1 == REPEATED_EVENT_LINES_MAX => {
                Some(line + " (again; while this goes on, only the table dqlite_events tells it)")
            }
            _ => Some(line),
        }
    }

    /// Keeps an event without logging it, because the caller or another module logs it.
    pub fn keep(&self, level: &'static str, text: String) {
        self.add(level, text);
    }

    /// Adds an event, and returns how often it has been repeated. The event replaces an identical event of
    /// the last [`REPEATED_EVENT_MS`], so that a recurring event does not displace all other events.
    fn add(&self, level: &'static str, text: String) -> u32 {
        let time = trace::timestamp();
        let at = Instant::now();
        let mut events = self.0.lock();
        let number = events.back().map_or(1, |last| last.number + 1);
        let is_new = |event: &&Arc<JournalEvent>| at - event.at < Duration::from_millis(REPEATED_EVENT_MS);
        let same = events.iter().rev().take_while(is_new).position(|event| event.text == text);
        let mut repetitions = 0;
        if let Some(distance) = same {
            let place = events.len() - 1 - distance;
            repetitions = events.remove(place).map_or(0, |before| before.repetitions.saturating_add(1));
        } else if events.len() == EVENTS_KEPT {
            events.pop_front();
        }
        events.push_back(Arc::new(JournalEvent { number, at, repetitions, time, level, text }));
        repetitions
    }

    /// Returns the events, oldest first.
    pub fn events(&self) -> Vec<Arc<JournalEvent>> {
        self.0.lock().iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_events_are_kept() {
        let journal = Journal::default();
        for number in 1..=EVENTS_KEPT + 5 {
            journal.info(format!("event {number}"));
        }
        journal.warn("the last one".into());
        let events = journal.events();
        assert_eq!((events.len(), events[0].number, &*events[0].text), (EVENTS_KEPT, 7, "event 7"));
        let last = events.last().unwrap();
        assert_eq!((last.level, &*last.text), ("warning", "the last one"));
        assert!(last.time.ends_with('Z') && last.time.contains('T'), "{}", last.time);
    }

    #[test]
    fn an_event_that_happens_again_and_again_leaves_the_others_in_the_list() {
        let journal = Journal::default();
        journal.warn("data directory repaired".into());
        for _ in 0..EVENTS_KEPT {
            journal.info("node 2 has connected".into());
            journal.info("node 2 has disconnected".into());
        }
        let texts: Vec<_> = journal.events().iter().map(|event| event.text.clone()).collect();
        assert_eq!(texts, ["data directory repaired", "node 2 has connected", "node 2 has disconnected"]);
        assert_eq!(journal.events()[2].number, 2 * EVENTS_KEPT as u64 + 1);
    }

    #[test]
    fn an_event_that_happens_again_and_again_has_few_lines_in_the_log() {
        let journal = Journal::default();
        let lines = |text: &str| {
            let lines = (0..1000).filter_map(|_| journal.record("info", text.into()));
            lines.map(|line| line == text).collect::<Vec<_>>()
        };
        for text in ["node 2 has connected", "node 3 has connected"] {
            assert_eq!(
                lines(text),
                [true, true, true, true, false],
                "the last line says that no more follow"
            );
        }
    }
}
