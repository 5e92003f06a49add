//! Keeps the memory use of a node's process low, with two background tasks.
//!
//! * [`return_freed_memory`] returns freed memory to the operating system. The allocator keeps freed memory
//!   for reuse, so without this task the process would stay at its peak size after a large transaction or a
//!   burst of connections. The task acts when much memory has been freed, when the process is idle and has
//!   grown, and about every 30 s under constant writes.
//! * [`move_pages`] runs only in [disk mode], the setting for databases that are larger than memory. It moves
//!   database pages from memory to a file.
//!
//! Returning memory and moving pages take milliseconds or more, which would delay heartbeats and commits on
//! the Raft thread. So the tasks run on the tokio runtime that serves clients.
//!
//! [disk mode]: ../../docs/internals/glossary.md#disk-mode

use super::fault::FailStop;
use super::housekeeping::ACTIVE_ROUNDS;
use super::report::NodeRecords;
use crate::config::{DISK_FULL_RETRY_MS, PAGE_SIZE, PINNED_PAGES_MAX, RETURNED_BYTES_MIN, SHORT_ADDRESSES};
use crate::db::{DatabaseRegistry, Reserve};
use crate::memory_budget::MemoryPool;
use crate::vfs::Vfs;
use crate::{sqlite, vfs};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Drop in the number of open sessions that makes it worthwhile to return their memory. An idle session takes
/// 5 KiB.
const RETURNED_SESSIONS_MIN: usize = 256;
/// Longest pause between two attempts of an idle process to return memory, when the attempts do not help. The
/// unit, a *period*, is a round of [`housekeeping`](super::housekeeping).
const RETURN_PAUSE_PERIODS_MAX: u32 = 8;
/// Number of periods without a statement after which memory is returned in any case. The runtime's extra
/// threads exit after ten idle seconds, and free their memory only then.
const LAST_RETURN_PERIODS: u32 = 15;
const _: () = assert!(LAST_RETURN_PERIODS < ACTIVE_ROUNDS);
/// Number of periods with writes after which memory is returned, even if no counter shows that much was
/// freed. Otherwise short-lived buffers would touch one free range after another, and the process would grow
/// back to its old peak.
const BUSY_RETURN_PERIODS: u32 = 30;
/// Lower bound of [`old_pages_limit`], in bytes.
const OLD_PAGES_SIZE_MIN: u64 = 128 << 20;
/// Above the lower bound, [`old_pages_limit`] is at most the available memory divided by this number.
const OLD_PAGES_DIVISOR: u64 = 8;

/// Returns how many bytes of replaced pages the node may retain for long read transactions, which still need
/// the old content. `budget` is the node's memory budget in bytes, if it has one.
pub fn old_pages_limit(budget: Option<u64>) -> u64 {
    if SHORT_ADDRESSES {
        return OLD_PAGES_SIZE_MIN;
    }
    let share = sqlite::available_memory().map_or(u64::MAX, |memory| memory / OLD_PAGES_DIVISOR);
    let size = budget.map_or(share, |budget| share.min(budget / 2));
    size.clamp(OLD_PAGES_SIZE_MIN, u64::from(PINNED_PAGES_MAX) * PAGE_SIZE as u64)
}

/// Checks in each round of housekeeping whether freed memory should be returned to the operating system,
/// and returns it. Runs until the node stops.
pub async fn return_freed_memory(
    reserve: Arc<Reserve>,
    registry: Arc<DatabaseRegistry>,
    records: Arc<NodeRecords>,
    fence: Arc<FailStop>,
) {
    let vfs = registry.vfs();
    let housekeeping = &records.housekeeping;
    let mut peak_used = 0;
    let mut idle = IdleReturn::default();
    let mut sweep = Sweep::default();
    loop {
        housekeeping.next_round().await;
        vfs.histories().expire(Instant::now());
        fence.guard("for freed memory", || {
            registry.refresh_shown_size_limits();
            records.backups.refresh(&registry);
            sweep.run(&registry);
        });
        if idle.is_due(reserve.calls(), resident_bytes()) {
            vfs::return_memory();
            idle.returned(resident_bytes());
        }
        let for_readers = vfs.histories().memory() as u64 + vfs.histories().old_pages().size();
        if for_readers > 0 {
            // This memory expires after a number of rounds.
            housekeeping.note_activity();
        }
        let for_clients = sqlite::memory_used() + vfs.memory_budget().used(MemoryPool::Buffers);
        let used = vfs.growth_limit().pages() * PAGE_SIZE as u64 + for_readers + for_clients;
        peak_used = peak_used.max(used);
        let is_much_freed = vfs::take_many_freed() || peak_used - used >= RETURNED_BYTES_MIN as u64;
        if is_much_freed || sweep.busy_runs >= BUSY_RETURN_PERIODS {
            // Wait for one more period, because the code that has freed memory may still be freeing more.
            housekeeping.note_activity();
            housekeeping.next_round().await;
            vfs::return_memory();
            peak_used = used;
            sweep.busy_runs = 0;
        }
    }
}

/// Periodic pass over all databases, which frees memory that nothing else would free.
///
/// The pass checkpoints each database, because a database with few writes never reaches the checkpoint
/// threshold. Yet a single WAL frame can delete or shrink a database, and the old pages are freed only by a
/// checkpoint. The pass also removes deleted databases that no session has open.
#[derive(Default)]
struct Sweep {
    /// Applied log index at the last pass, if that pass left no WAL frames. A pass at the same index is
    /// skipped.
    clean_at: Option<u64>,
    /// Number of passes that were not skipped since [`return_freed_memory`] last reset this counter.
    busy_runs: u32,
}

impl Sweep {
    fn run(&mut self, registry: &DatabaseRegistry) {
        let vfs = registry.vfs();
        let index = vfs.index();
        if self.clean_at.replace(index) == Some(index) {
            return;
        }
        self.busy_runs += 1;
        for database in vfs.databases() {
            if !database.exists() {
                registry.remove_if_unused(database.name());
            }
            if !database.checkpoint() {
                self.clean_at = None;
            }
        }
    }
}

/// Moves database pages to the scratch file of disk mode whenever many pages are in memory. After a failure,
/// retries every [`DISK_FULL_RETRY_MS`]. Runs until the node stops.
pub async fn move_pages(vfs: Arc<Vfs>, fence: Arc<FailStop>) {
    let mut has_failed = false;
    loop {
        if !has_failed {
            vfs.wait_for_pages().await;
        }
        let vfs = vfs.clone();
        let fence = fence.clone();
        let moving = move || {
            let mut moved = Ok(());
            fence.guard("for disk mode", || moved = vfs.move_pages());
            moved
        };
        // The blocking task is cancelled only when the node stops.
        let Ok(moved) = tokio::task::spawn_blocking(moving).await else { return };
        match &moved {
            Err(error) if !has_failed => {
                tracing::warn!(%error, "cannot move pages from memory to the disk: writes will be refused");
            }
            Ok(()) if has_failed => tracing::info!("pages can be moved from memory to the disk again"),
            _ => {}
        }
        has_failed = moved.is_err();
        if has_failed {
            tokio::time::sleep(Duration::from_millis(DISK_FULL_RETRY_MS)).await;
        }
    }
}

/// Tracks the peak number of open sessions, to notice when so many have closed that their memory is worth
/// returning.
#[derive(Default)]
pub struct SessionPeak {
    peak: usize,
}

impl SessionPeak {
    /// Updates the peak with the current number of `open` sessions. Returns true if that number is at least
    /// [`RETURNED_SESSIONS_MIN`] below the peak, and then resets the peak.
    pub fn has_fallen(&mut self, open: usize) -> bool {
        self.peak = self.peak.max(open);
        let has_fallen = self.peak - open >= RETURNED_SESSIONS_MIN;
        if has_fallen {
            self.peak = open;
        }
        has_fallen
    }
}

/// Decides when an idle process returns memory to the operating system.
///
/// Most of the memory that clients used is freed in small pieces, which no counter tracks. So an idle process
/// makes an attempt whenever its resident size has grown since the last successful attempt. Each attempt that
/// does not help doubles the pause before the next attempt. One more attempt follows after
/// `LAST_RETURN_PERIODS`, when the runtime's extra threads have exited.
#[derive(Debug, Default)]
struct IdleReturn {
    /// Total number of calls into SQLite at the last check.
    calls: u64,
    /// Number of checks since the last call into SQLite.
    idle_checks: u32,
    /// Resident size of the process after the last successful attempt, in bytes.
    resident: usize,
    /// Resident size before the current attempt, in bytes.
    before: usize,
    /// Number of checks that remain until the next attempt.
    wait: u32,
    pause: u32,
}

impl IdleReturn {
    /// Whether memory should be returned now. `calls` is the total number of calls into SQLite so far, and
    /// `resident` is the resident size in bytes.
    fn is_due(&mut self, calls: u64, resident: usize) -> bool {
        let is_idle = std::mem::replace(&mut self.calls, calls) == calls;
        self.wait = self.wait.saturating_sub(1);
        self.before = resident;
        self.idle_checks = if is_idle { self.idle_checks.saturating_add(1) } else { 0 };
        let has_grown = resident >= self.resident + RETURNED_BYTES_MIN / 4;
        self.idle_checks == LAST_RETURN_PERIODS || (is_idle && self.wait == 0 && has_grown)
    }

    /// Records the resident size after an attempt, and schedules the next attempt.
    fn returned(&mut self, resident: usize) {
        if resident + RETURNED_BYTES_MIN / 8 <= self.before {
            self.resident = resident;
            self.pause = 0;
        }
        self.pause = (2 * self.pause).clamp(1, RETURN_PAUSE_PERIODS_MAX);
        self.wait = self.pause;
    }
}

/// Returns the resident size of this process in bytes, or 0 if `/proc/self/statm` cannot be read.
fn resident_bytes() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm");
    let pages = pages.ok().and_then(|text| text.split(' ').nth(1)?.parse::<usize>().ok());
    pages.unwrap_or(0) * rustix::param::page_size()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn an_idle_process_returns_memory_when_it_occupies_more_and_less_often_if_that_does_not_help() {
        let mut idle = IdleReturn::default();
        assert!(!idle.is_due(7, 100 * MIB), "it was busy");
        assert!(idle.is_due(7, 100 * MIB));
        idle.returned(20 * MIB);
        assert_eq!((0..100).filter(|_| idle.is_due(7, 23 * MIB)).count(), 1, "only after threads have ended");
        assert!((8..100).all(|calls| !idle.is_due(calls, 200 * MIB)), "it is busy");
        // A client holds the memory, and then no more.
        let attempts = (0..1000).filter(|_| {
            let is_due = idle.is_due(99, 200 * MIB);
            if is_due {
                idle.returned(200 * MIB);
            }
            is_due
        });
        assert_eq!(attempts.count(), 4 + (1000 - 15) / RETURN_PAUSE_PERIODS_MAX as usize);
        assert!((0..RETURN_PAUSE_PERIODS_MAX).any(|_| idle.is_due(99, 200 * MIB)));
    }

    #[test]
    fn a_deleted_database_leaves_the_memory_of_a_follower_unless_it_is_open() {
        sqlite::initialize().unwrap();
        let registry = DatabaseRegistry::new(Arc::new(Vfs::register(1000).unwrap()));
        let commit = |name: &'static str, size: u8| {
            let append = |database: &crate::db::ReplicatedDatabase| {
                let mut page = database.vfs.capture().pages[0].load();
                // The size in the header is 0 after a deletion.
                vfs::PageRef::make_mut(&mut page)[31] = size;
                database.vfs.append(&[(1, page)])
            };
            registry.with_database(&name.into(), append).unwrap().unwrap();
        };
        ["kept", "deleted", "open"].into_iter().for_each(|name| commit(name, 1));
        let _open = registry.open(&"open".into()).unwrap();
        ["deleted", "open"].into_iter().for_each(|name| commit(name, 0));
        Sweep::default().run(&registry);
        let names: Vec<_> = registry.vfs().databases().iter().map(|left| left.name().to_vec()).collect();
        assert_eq!(names, [&b"kept"[..], b"open"]);
        assert!(registry.get(b"deleted").is_none());
    }

    #[test]
    fn memory_is_returned_when_many_sessions_have_ended_and_not_when_they_come_and_go() {
        let mut peak = SessionPeak::default();
        assert!((0..10_000).all(|n| !peak.has_fallen(n % RETURNED_SESSIONS_MIN)));
        assert!(!peak.has_fallen(5000));
        let returns = (0..5000).rev().filter(|open| peak.has_fallen(*open)).count();
        assert_eq!(returns, 5000 / RETURNED_SESSIONS_MIN);
    }
}
