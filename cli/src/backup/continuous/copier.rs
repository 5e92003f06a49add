//! Thread that adds a copy to a continuous backup. The log would not wait for the end of a large one.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::SystemTime;

use dqlite::{Database, Position};
use parking_lot::Mutex;

use super::context::{Context, Settings};
use crate::backup::archive::{Archive, Digest, Point};
use crate::backup::copy::copy;
use crate::backup::partial::{JournalMode, Partial};
use crate::backup::time::milliseconds;

/// Turn to copy. With all databases, copies at the same time would need space and bandwidth for all.
static TURN: Mutex<()> = Mutex::new(());

/// Report of the thread.
pub enum Report {
    /// The copy begins, which may happen several times.
    Begun(Point),
    /// The copy is on this machine. It is stored when the sender is used, and given up when that is dropped.
    Received(Point, Sender<()>),
    /// The copy is stored.
    Stored(Stored),
    /// The copy was not received.
    NotReceived(String),
    /// The storage has not taken the copy.
    NotStored(String),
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
    pub removed: Result<usize, String>,
}

/// Begins a copy, after which files are removed that are not needed any more. If `is_approved` accepts its
/// point, it is stored without [`Report::Received`]: the answer to that takes seconds, for which the copies
/// of all other databases would wait.
pub fn begin(
    context: &Context,
    is_approved: impl Fn(Point) -> bool + Send + 'static,
) -> Result<Receiver<Report>, String> {
    let (sender, reports) = channel();
    let db = context.db.clone();
    let archive = Arc::clone(&context.archive);
    let settings = context.settings;
    let work = move || {
        let _turn = TURN.lock();
        let report = match receive(&db, &archive, &sender, is_approved) {
            Ok(received) => {
                store(&archive, received, settings).map_or_else(Report::NotStored, Report::Stored)
            }
            Err(problem) => Report::NotReceived(problem),
        };
        let _ = sender.send(report);
    };
    std::thread::Builder::new().spawn(work).map_err(|error| format!("cannot start a thread: {error}"))?;
    Ok(reports)
}

/// Waits for the end of a running copy, which frees the space of its incomplete files.
pub fn await_running() {
    drop(TURN.lock());
}

fn receive(
    db: &Database,
    archive: &Archive,
    reports: &Sender<Report>,
    is_approved: impl Fn(Point) -> bool,
) -> Result<Received, String> {
    let partial = Partial::create(&archive.path("copy.db"))?;
    let latest = Cell::new(None);
    let begun = |position: Option<Position>| {
        latest.set(position.map(|position| Point { position, time_ms: milliseconds(SystemTime::now()) }));
        latest.get().into_iter().for_each(|point| drop(reports.send(Report::Begun(point))));
    };
    copy(db, &partial, false, begun)?;
    let point = latest.get().ok_or("this needs servers of this library, and the leader runs C dqlite")?;
    let verdict = partial.check(JournalMode::Wal, false).map_err(|problem| format!("the copy {problem}"))?;
    if !is_approved(point) {
        let (approval, approved) = channel();
        let _ = reports.send(Report::Received(point, approval));
        approved.recv().map_err(|_| "it was given up")?;
    }
    Ok(Received { partial, point, unchecked: verdict.unchecked })
}

fn store(archive: &Archive, received: Received, settings: Settings) -> Result<Stored, String> {
    let Received { partial, point, unchecked } = received;
    let digest = archive.add_copy(&partial.file, point)?;
    drop(partial);
    Ok(Stored { point, digest, unchecked, removed: archive.prune(settings.kept_since_ms()) })
}
