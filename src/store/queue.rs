//! Passes requests to the disk thread, which writes a node's Raft log, term and vote.
//!
//! The thread that runs Raft must never wait for the disk, so adding a request only takes a short lock and
//! never blocks. The disk thread takes all waiting requests at once, which lets it write many appends with a
//! single sync (group commit).
//!
//! The queue itself has no size limit. Instead, it counts the bytes of the entries that are not durable yet,
//! so that producers can stop appending when the disk falls behind. The queue also carries the durations of
//! the disk thread's writes back to the rest of the node, for metrics and for warnings about a slow disk.

use super::error::Error;
use super::scrub::LogSurvey;
use super::segment::entry_size;
use crate::config::SLOW_DISK_MS;
use crate::histogram::Histogram;
use crate::raft::{Entry, Index, Seq, ServerId, Term};
use parking_lot::{Condvar, Mutex};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

/// A request to the disk thread. A request with a `seq` is acknowledged by `StoreEvent::Persisted`.
pub(super) enum DiskRequest {
    Vote {
        term: Term,
        voted_for: Option<ServerId>,
        seq: Seq,
    },
    /// Creates or removes the file that marks a server with amnesia, which must not vote.
    Amnesia {
        has_amnesia: bool,
        seq: Seq,
    },
    Append {
        first_index: Index,
        entries: Vec<Entry>,
        seq: Seq,
    },
    Truncate {
        from: Index,
        seq: Seq,
    },
    /// Preserves the snapshot and the log in the subdirectory `path` (see `dropped_log`).
    KeepAside {
        path: PathBuf,
    },
    /// Accepts appends again after `StoreEvent::Full`.
    Resume,
    /// Closes the current segment. `done` receives a message when that segment and all earlier segments are
    /// closed.
    CloseSegment {
        done: Sender<()>,
    },
    /// Prepares a pass of the scrub: rewrites the metadata files if they are damaged, closes all segments,
    /// and passes the state of the log to `reply`.
    Survey {
        reply: Box<dyn FnOnce(LogSurvey) + Send>,
    },
    /// Lends the log to the snapshot thread for the installation of a snapshot. The disk thread closes all
    /// segments, signals `granted`, and then waits for a message on `returned`.
    Lend {
        granted: Sender<()>,
        returned: Receiver<Result<ReturnedLog, Error>>,
    },
}

/// The state in which the snapshot thread hands the log back after [`DiskRequest::Lend`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReturnedLog {
    /// The installation failed, and the log is unchanged.
    Unchanged,
    /// The snapshot was installed, and all entries were removed.
    Emptied {
        /// The index that the next appended entry gets.
        next_index: Index,
    },
}

/// Whether the queue accepts requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum QueueStatus {
    #[default]
    Open,
    /// The queue accepts no further requests, but the queued requests are still carried out.
    Closed,
    /// The queue accepts no further requests, and the queued requests were discarded.
    Abandoned,
}

#[derive(Default)]
struct QueueState {
    requests: Vec<DiskRequest>,
    access: QueueStatus,
    /// Whether [`DiskQueue::wake`] was called since the disk thread last woke up.
    is_woken: bool,
}

/// The result of [`DiskQueue::take`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Taken {
    /// Requests were taken. The list may be empty after [`DiskQueue::wake`].
    Requests,
    /// The node is stopping and no requests are left, so the disk thread should close the log.
    End,
    /// The requests were discarded. The disk thread must exit without touching the directory again.
    Abandoned,
}

/// The request queue of the disk thread, with any number of producers.
#[derive(Default)]
pub(super) struct DiskQueue {
    state: Mutex<QueueState>,
    filled: Condvar,
    bytes: AtomicUsize,
    /// Duration in milliseconds of the slowest write since the last [`DiskQueue::take_slow_write_ms`], or 0
    /// if no write reached `SLOW_DISK_MS`.
    slow_write_ms: AtomicU64,
    write_times: Arc<Histogram>,
}

/// Returns the number of bytes that an append of `entries` adds to [`DiskQueue::bytes`].
pub(super) fn queued_size(entries: &[Entry]) -> usize {
    entries.iter().map(entry_size).sum()
}

impl DiskQueue {
    /// Records how long a durable write of entries has taken.
    pub(super) fn note_write(&self, took: Duration) {
        self.write_times.add(took);
        let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        if took_ms >= SLOW_DISK_MS {
            self.slow_write_ms.fetch_max(took_ms, Ordering::Relaxed);
        }
    }

    /// Returns the duration in milliseconds of the slowest write since the last call, if that write reached
    /// `SLOW_DISK_MS`.
    pub(super) fn take_slow_write_ms(&self) -> Option<u64> {
        // The value is nearly always 0, so try a cheap load before the more expensive swap.
        let is_slow = self.slow_write_ms.load(Ordering::Relaxed) > 0;
        is_slow.then(|| self.slow_write_ms.swap(0, Ordering::Relaxed))
    }

    /// Returns the histogram of the durations of all writes.
    pub(super) fn write_times(&self) -> Arc<Histogram> {
        Arc::clone(&self.write_times)
    }

    /// Adds a request. Fails if the queue is closed or abandoned.
    pub(super) fn push(&self, request: DiskRequest) -> Result<(), Error> {
        let mut state = self.state.lock();
        if state.access != QueueStatus::Open {
            return Err(Error::Closed);
        }
        if let DiskRequest::Append { entries, .. } = &request {
            self.bytes.fetch_add(queued_size(entries), Ordering::Relaxed);
        }
        let wakes = state.requests.is_empty();
        state.requests.push(request);
        drop(state);
        if wakes {
            self.filled.notify_one();
        }
        Ok(())
    }

    /// Wakes the disk thread without a request, so that it notices a failure of the segment thread.
    pub(super) fn wake(&self) {
        self.state.lock().is_woken = true;
        self.filled.notify_one();
    }

    /// Waits for requests and moves all of them to `out`, which must be empty.
    pub(super) fn take(&self, out: &mut Vec<DiskRequest>) -> Taken {
        let mut state = self.state.lock();
        loop {
            let access = state.access;
            match access {
                QueueStatus::Abandoned => return Taken::Abandoned,
                _ if std::mem::take(&mut state.is_woken) || !state.requests.is_empty() => break,
                QueueStatus::Closed => return Taken::End,
                QueueStatus::Open => self.filled.wait(&mut state),
            }
        }
        std::mem::swap(&mut state.requests, out);
        Taken::Requests
    }

    /// Waits for at most `timeout` until [`DiskQueue::take`] has something to return. Returns true if the
    /// time ran out first.
    pub(super) fn stays_empty(&self, timeout: Duration) -> bool {
        let is_empty = |state: &mut QueueState| {
            state.access == QueueStatus::Open && !state.is_woken && state.requests.is_empty()
        };
        self.filled.wait_while_for(&mut self.state.lock(), is_empty, timeout).timed_out()
    }

    /// Sleeps for `delay` before the disk thread retries a failed operation. Returns false as soon as the
    /// node is stopping; the operation should then not be retried.
    pub(super) fn wait_to_retry(&self, delay: Duration) -> bool {
        let deadline = Instant::now() + delay;
        let mut state = self.state.lock();
        while state.access == QueueStatus::Open && Instant::now() < deadline {
            self.filled.wait_until(&mut state, deadline);
        }
        state.access == QueueStatus::Open
    }

    /// Returns whether [`DiskQueue::abandon`] was called.
    pub(super) fn is_abandoned(&self) -> bool {
        self.state.lock().access == QueueStatus::Abandoned
    }

    /// Returns the size in bytes of the entries that are not durable yet.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Subtracts `bytes` from [`DiskQueue::bytes`], for entries that have become durable or were dropped.
    pub(super) fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Stops accepting requests. The queued requests are still carried out.
    pub(super) fn close(&self) {
        self.state.lock().access = QueueStatus::Closed;
        self.filled.notify_one();
    }

    /// Stops accepting requests, and discards the queued requests.
    pub(super) fn abandon(&self) {
        let mut state = self.state.lock();
        state.access = QueueStatus::Abandoned;
        state.requests.clear();
        drop(state);
        self.filled.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::EntryKind;

    fn append(queue: &DiskQueue, count: usize) {
        let entry = Entry { term: Term(1), kind: EntryKind::Barrier, payload: Default::default() };
        let entries = vec![entry; count];
        queue.push(DiskRequest::Append { first_index: Index(1), entries, seq: Seq(1) }).unwrap();
    }

    #[test]
    fn a_queue_stays_empty_only_without_a_request_a_wake_up_and_an_end() {
        let changes: [fn(&DiskQueue); 4] =
            [|queue| append(queue, 1), DiskQueue::wake, DiskQueue::close, DiskQueue::abandon];
        for change in changes {
            let queue = DiskQueue::default();
            assert!(queue.stays_empty(Duration::ZERO));
            change(&queue);
            assert!(!queue.stays_empty(Duration::ZERO));
        }
    }

    #[test]
    fn an_operation_is_retried_only_after_its_delay_and_never_after_the_end() {
        let queue = DiskQueue::default();
        let delay = Duration::from_millis(20);
        let begin = Instant::now();
        assert!(queue.wait_to_retry(delay));
        assert!(begin.elapsed() >= delay);
        queue.close();
        assert!(!queue.wait_to_retry(Duration::from_secs(3600)));
    }

    #[test]
    fn a_closed_queue_keeps_its_requests_and_an_abandoned_one_does_not() {
        let ends: [fn(&DiskQueue); 2] = [DiskQueue::close, DiskQueue::abandon];
        for (end, expected) in ends.into_iter().zip([(false, Taken::Requests), (true, Taken::Abandoned)]) {
            let queue = DiskQueue::default();
            append(&queue, 1);
            end(&queue);
            assert_eq!((queue.is_abandoned(), queue.take(&mut Vec::new())), expected);
        }
    }
}
