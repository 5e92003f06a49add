//! Thread that adds a copy to a continuous backup. The log would not wait for the end of a large one.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::SystemTime;

use anyhow::{Context as _, Result, anyhow};
use dqlite::Dump;
use parking_lot::Mutex;

use super::context::{Context, Settings};
use crate::backup::archive::{Archive, Digest, Point};
use crate::backup::copy::copy_on;
use crate::backup::partial::{JournalMode, Partial};
use crate::backup::time::milliseconds;
use crate::error::Reword;

/// Size in bytes above which a copy needs the [`LARGE_TURN`].
const LARGE_SIZE: u64 = 32 << 20;

/// Turn for a large copy. With all databases, several of them would need space and bandwidth for all.
static LARGE_TURN: Mutex<()> = Mutex::new(());

/// Report of the thread.
pub enum Report {
    /// The copy begins, which may happen several times.
    Begun(Point),
    /// The copy is on this machine. It is stored when the sender is used, and given up when that is dropped.
    Received(Point, Sender<()>),
    /// The copy is stored.
    Stored(Stored),
    /// The copy is large, and must wait for that of another database.
    Postponed,
    /// The copy was not received.
    NotReceived(anyhow::Error),
    /// The storage has not taken the copy.
    NotStored(anyhow::Error),
}

/// Copy that is on this machine, and checked.
struct Received {
    partial: Partial,
    point: Point,
    unchecked: Option<String>,
}

/// Complete copy.
pub struct Stored {
    pub point: Point,
    pub digest: Digest,
    /// Objects that SQLite cannot check, each with the reason.
    pub unchecked: Option<String>,
    /// Number of older files that were removed then.
    pub removed: Result<usize>,
}

/// Begins a copy, after which files are removed that are not needed any more. If `is_approved` accepts its
/// point, it is stored without [`Report::Received`]: the answer to that takes seconds, for which the copies
/// of all other databases would wait.
pub fn begin(
    context: &Context,
    is_approved: impl Fn(Point) -> bool + Send + 'static,
) -> Result<Receiver<Report>> {
    let (sender, reports) = channel();
    let context = context.clone();
    let work = move || {
        let _copying = context.copying.lock();
        let report = make(&context, &sender, is_approved);
        let _ = sender.send(report);
    };
    std::thread::Builder::new().spawn(work).context("cannot start a thread")?;
    Ok(reports)
}

/// Waits for the end of a running copy, which frees the space of its incomplete files.
pub fn await_running(context: &Context) {
    drop(context.copying.lock());
}

/// Whether a large copy would be postponed now.
pub fn is_large_one_running() -> bool {
    LARGE_TURN.is_locked()
}

/// Makes a copy, and returns the last report.
fn make(context: &Context, reports: &Sender<Report>, is_approved: impl Fn(Point) -> bool) -> Report {
    let mut turn = None;
    let mut is_postponed = false;
    let may_begin = |size| {
        if size > LARGE_SIZE && turn.is_none() {
            turn = LARGE_TURN.try_lock();
            is_postponed = turn.is_none();
        }
        !is_postponed
    };
    match receive(context, reports, may_begin, is_approved) {
        Ok(received) => {
            store(&context.archive, received, context.settings).map_or_else(Report::NotStored, Report::Stored)
        }
        Err(_) if is_postponed => Report::Postponed,
        Err(problem) => Report::NotReceived(problem),
    }
}

fn receive(
    context: &Context,
    reports: &Sender<Report>,
    mut may_begin: impl FnMut(u64) -> bool,
    is_approved: impl Fn(Point) -> bool,
) -> Result<Received> {
    let partial = context.archive.begin_copy()?;
    let mut latest = None;
    let begun = |dump: &Dump| {
        latest = dump.position().map(|position| Point { position, time_ms: milliseconds(SystemTime::now()) });
        may_begin(dump.size()) && latest.is_none_or(|point| reports.send(Report::Begun(point)).is_ok())
    };
    copy_on(&context.runtime, &context.db, &partial, false, begun)?;
    let point = latest.context("this needs servers of this library, and the leader runs C dqlite")?;
    let verdict = partial.check(JournalMode::Wal, false).reword(|problem| format!("the copy {problem}"))?;
    if !is_approved(point) {
        let (approval, approved) = channel();
        let _ = reports.send(Report::Received(point, approval));
        approved.recv().map_err(|_| anyhow!("it was given up"))?;
    }
    Ok(Received { partial, point, unchecked: verdict.unchecked })
}

fn store(archive: &Archive, received: Received, settings: Settings) -> Result<Stored> {
    let Received { partial, point, unchecked } = received;
    let digest = archive.add_copy(&partial.file, point)?;
    drop(partial);
    Ok(Stored { point, digest, unchecked, removed: archive.prune(settings.kept_since_ms()) })
}
