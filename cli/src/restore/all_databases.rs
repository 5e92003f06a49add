//! Implements `dqlite restore --all`, which restores every database of a backup to the same point in time.
//!
//! The source is a *continuous backup*: a directory or S3 bucket with a full copy of each database of a
//! cluster, and the transactions that were committed after that copy. It may hold many databases, so several
//! worker threads restore them in parallel. For each database, a worker rebuilds the requested state in a
//! temporary file, and uploads that file into the cluster.
//!
//! The restore of each single database is atomic, but the command as a whole is not. After an interruption,
//! the user runs the same command again. The command needs no record of its progress, because the leader
//! maintains a checksum of each database's content. If the rebuilt file has the same checksum, the database
//! is already restored, and the upload is skipped.
//!
//! Unless `--yes` is given, the user must confirm before existing data is replaced. The command asks only
//! once, before it changes anything, so it makes two passes. The first pass finds the databases that have
//! tables and differ from the backup. The second pass restores the databases.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::size_limits::LIMITS_DATABASE;
use parking_lot::Mutex;
use serde::Serialize;

use super::destination::{ExistingContent, RestoreDestination};
use crate::backup::archive::{self, Archive, Opener, RestoreTarget, RestoredState};
use crate::backup::encryption::EncryptionKey;
use crate::backup::partial::{PartialFile, in_tmpdir};
use crate::backup::restore_to_file;
use crate::backup::time::utc;
use crate::cluster::arguments::ClusterArguments;
use crate::error::render;
use crate::import::ImportOptions;
use crate::import::source::SourceFile;
use crate::output::consent::{self, Consent};
use crate::output::progress::{counted, megabytes};
use crate::output::{CommandOutcome, print_json, printable, program_name};
use crate::sqlite_file::{Strictness, large_stack_thread};

/// Number of databases that are restored in parallel. The restore of a small database mostly waits for
/// replies, so parallelism pays off.
const WORKERS: usize = 8;
/// A database counts as large if the backup files for its state have more than this number of bytes. See
/// [`LARGE_RESTORE_LOCK`].
const LARGE_SIZE: u64 = 8 << 20;
/// Maximum number of database names that a message lists.
const NAMED_MAX: usize = 20;

/// Held while a large database is restored. Each restore needs a temporary file, so several large restores at
/// once could fill `TMPDIR`.
static LARGE_RESTORE_LOCK: Mutex<()> = Mutex::new(());

/// The parameters of one run of `dqlite restore --all`.
pub struct AllDatabases<'a> {
    pub cluster: &'a ClusterArguments,
    /// Directory or S3 URL of the continuous backup.
    pub location: &'a str,
    pub key: Option<&'static EncryptionKey>,
    pub target: RestoreTarget,
    pub import_options: &'a ImportOptions,
    pub consent: Consent,
}

/// How far the restore of one database has come.
#[derive(Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
enum RestoreStatus {
    /// The database has not been examined yet, or the first pass found no tables in the cluster's database.
    Pending,
    /// The cluster's database has tables, and is not an exact copy of the state in the backup. Replacing it
    /// needs the user's consent.
    Differs,
    Done(Done),
    /// At the requested time, the database did not exist or had no tables, so it is skipped.
    Absent {
        reason: String,
    },
    Failed {
        error: String,
    },
}

/// Details about a database that has the requested state.
#[derive(Serialize)]
struct Done {
    index: u64,
    /// Time at which the restored state was committed.
    time: String,
    /// Time up to which the backup knows the database's history.
    known: String,
    #[serde(skip)]
    known_ms: u64,
    tables: u64,
    /// Size of the content in bytes, without free pages.
    size: u64,
    /// Messages for the user about what was not copied or not checked.
    notes: Vec<String>,
}

/// One database of the backup, and the status of its restore.
#[derive(Serialize)]
struct DatabaseToRestore {
    database: String,
    #[serde(skip)]
    open: Opener,
    #[serde(flatten)]
    status: RestoreStatus,
}

/// The output of `restore --all --json`.
#[derive(Serialize)]
struct RestoreAllOutput<'a> {
    result: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    databases: &'a [DatabaseToRestore],
}

/// Purpose of a pass over the databases.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Compare each database that has tables with the backup, to find out what the user must confirm.
    Compare,
    Restore,
}

/// State that the worker threads share.
struct RestoreWorkers {
    /// One client of the cluster for each worker thread.
    destinations: Vec<RestoreDestination>,
    total: usize,
    /// Number of databases whose result has been printed.
    printed: AtomicUsize,
    /// Set when the cluster or the backup storage has become unavailable. The workers then stop, because
    /// every further database would fail in the same way.
    outage: OnceLock<String>,
}

/// Lists the databases whose status satisfies `is_selected`, as in "2 databases (a, b)". Returns `None` if
/// there are none.
fn named(items: &[DatabaseToRestore], is_selected: impl Fn(&RestoreStatus) -> bool) -> Option<String> {
    let names: Vec<_> =
        items.iter().filter(|item| is_selected(&item.status)).map(|item| &*item.database).collect();
    let shown = names[..names.len().min(NAMED_MAX)].join(", ");
    let more = if names.len() > NAMED_MAX { ", ..." } else { "" };
    (!names.is_empty()).then(|| format!("{} ({shown}{more})", counted(names.len() as u64, "database")))
}

impl AllDatabases<'_> {
    /// Restores all databases, and prints the result.
    pub fn run(&self) -> Result<CommandOutcome> {
        let archives = archive::archives(self.location, self.key, false)?;
        let item = |(database, open)| DatabaseToRestore { database, open, status: RestoreStatus::Pending };
        let mut items: Vec<DatabaseToRestore> = archives.into_iter().map(item).collect();
        // Restore the database that holds the size limits last. A database may be larger than its limit, and
        // the leader would then refuse to restore it.
        items.sort_by_key(|item| item.database == LIMITS_DATABASE);
        let destinations = (0..WORKERS).map(|_| RestoreDestination::new(self.cluster, ""));
        let destinations = destinations.collect::<Result<Vec<_>>>()?;
        destinations[0].check_cluster()?;
        let shared =
            &RestoreWorkers { destinations, total: items.len(), printed: 0.into(), outage: OnceLock::new() };
        if !self.consent.yes {
            self.pass(Pass::Compare, &mut items, shared)?;
        }
        let replaced = items
            .iter()
            .filter(|item| matches!(item.status, RestoreStatus::Pending | RestoreStatus::Differs));
        if shared.outage.get().is_none() {
            shared.destinations[0].warn_of_holders(&Vec::from_iter(replaced.map(|item| &*item.database)));
        }
        if !self.consent.yes {
            let others = named(&items, |status| matches!(status, RestoreStatus::Differs));
            if let Some(others) = others.filter(|_| shared.outage.get().is_none()) {
                let question = format!("The backup will replace other content of {others}.");
                consent::demand(&self.consent, &question)?;
            }
        }
        let count = items.partition_point(|item| item.database != LIMITS_DATABASE);
        self.pass(Pass::Restore, &mut items[..count], shared)?;
        self.pass(Pass::Restore, &mut items[count..], shared)?;
        self.report(&items, shared.outage.get())
    }

    /// Runs one pass over the unfinished `items` on all worker threads, and waits for the threads.
    fn pass(&self, pass: Pass, items: &mut [DatabaseToRestore], shared: &RestoreWorkers) -> Result<()> {
        let is_open = |item: &&mut DatabaseToRestore| {
            matches!(item.status, RestoreStatus::Pending | RestoreStatus::Differs)
        };
        let queue = &Mutex::new(items.iter_mut().filter(is_open));
        let next = || queue.lock().next().filter(|_| shared.outage.get().is_none());
        let work = |cluster: &RestoreDestination| {
            while let Some(item) = next() {
                item.status =
                    self.process(pass, item, &cluster.sibling(&item.database)).unwrap_or_else(|error| {
                        if let Err(outage) = cluster.check_cluster().and_then(|()| self.check_storage()) {
                            let _ = shared.outage.set(render(&outage));
                        }
                        RestoreStatus::Failed { error: render(&error) }
                    });
                self.print_status(item, shared);
            }
        };
        thread::scope(|scope| {
            for cluster in &shared.destinations {
                let thread = large_stack_thread().spawn_scoped(scope, || work(cluster));
                thread.context("cannot start a thread")?;
            }
            Ok(())
        })
    }

    /// Fails if the backup cannot be read any more.
    fn check_storage(&self) -> Result<()> {
        archive::archives(self.location, self.key, false).map(drop)
    }

    /// Compares or restores one database, depending on `pass`. Returns the new status of the database.
    ///
    /// With `--sql`, or with a leader that does not accept pages, no checksums are compared. A database that
    /// has tables then always counts as different from the backup.
    fn process(
        &self,
        pass: Pass,
        item: &DatabaseToRestore,
        destination: &RestoreDestination,
    ) -> Result<RestoreStatus> {
        if pass == Pass::Compare && destination.tables()?.is_none() {
            return Ok(RestoreStatus::Pending);
        }
        let archive: &Archive = &*(item.open)()?;
        let contents = archive.contents_for(self.target)?;
        if let Some(reason) = archive.absence(&contents, self.target)? {
            return Ok(RestoreStatus::Absent { reason });
        }
        let is_large = contents.size_of(&contents.plan(self.target)?) > LARGE_SIZE;
        let _turn = is_large.then(|| LARGE_RESTORE_LOCK.lock());
        let file = PartialFile::temporary()?.unlink()?;
        let restored = archive.restore(&contents, self.target, &file.file).map_err(in_tmpdir)?;
        let RestoredState { index, time_ms, known_ms, is_deleted, .. } = restored;
        if is_deleted {
            return Ok(RestoreStatus::Absent { reason: format!("it was deleted by index {index}") });
        }
        let source =
            SourceFile::of(&file, &format!("the state of index {index}"), Strictness::Lenient, false)?;
        if source.objects.is_empty() {
            return Ok(RestoreStatus::Absent { reason: "it had no tables".into() });
        }
        let may_replace = self.consent.yes || matches!(item.status, RestoreStatus::Differs);
        let existing = if may_replace { ExistingContent::Replaced } else { ExistingContent::Kept };
        let shows_progress = is_large && !self.consent.json;
        let notes = match pass {
            Pass::Compare => destination.matches_already(&source, &file.path, self.import_options),
            Pass::Restore => {
                destination.fill(&source, &file.path, self.import_options, existing, shows_progress)
            }
        };
        match notes? {
            Some(notes) => {
                let tables = source.user_tables().count() as u64;
                let size = source.size;
                Ok(RestoreStatus::Done(Done {
                    index,
                    time: utc(time_ms),
                    known: utc(known_ms),
                    known_ms,
                    tables,
                    size,
                    notes,
                }))
            }
            None if pass == Pass::Compare => Ok(RestoreStatus::Differs),
            None => Err(anyhow!("another client has created tables in it meanwhile. Stop that client")),
        }
    }

    /// Prints one line with the result for a database, if that result is final.
    fn print_status(
        &self,
        DatabaseToRestore { database, status, .. }: &DatabaseToRestore,
        shared: &RestoreWorkers,
    ) {
        let text = match status {
            _ if self.consent.json => return,
            RestoreStatus::Pending | RestoreStatus::Differs => return,
            RestoreStatus::Done(Done { index, time, size, notes, .. }) => {
                let state = format!("has the state of index {index} ({time} UTC), {} MB", megabytes(*size));
                [&[state], &notes[..]].concat().join(". ")
            }
            RestoreStatus::Absent { reason } => format!("is left out: {reason}"),
            RestoreStatus::Failed { error } => format!("has failed: {error}"),
        };
        let number = shared.printed.fetch_add(1, Ordering::Relaxed) + 1;
        let line = printable(&format!("{number}/{} {database} {text}", shared.total));
        if matches!(status, RestoreStatus::Failed { .. }) { eprintln!("{line}") } else { println!("{line}") }
    }

    /// Prints the summary. The command fails if a database could not be restored, or if the backup has no
    /// database at the requested time.
    fn report(&self, items: &[DatabaseToRestore], outage: Option<&String>) -> Result<CommandOutcome> {
        let done = items.iter().filter_map(|item| match &item.status {
            RestoreStatus::Done(done) => Some(done),
            _ => None,
        });
        let missing =
            named(items, |status| !matches!(status, RestoreStatus::Done(_) | RestoreStatus::Absent { .. }));
        let error = match missing {
            Some(missing) => {
                let cause = outage.map_or("", |outage| outage.trim_end_matches('.'));
                let cause = if cause.is_empty() { String::new() } else { format!(": {cause}") };
                Some(format!(
                    "could not restore {missing}{cause}. Correct the problem, and run the same command again"
                ))
            }
            None if done.clone().next().is_none() => Some(format!(
                "{0} has no database at that time. To see what it has: {1} backup list {0}",
                self.location,
                program_name()
            )),
            None => None,
        };
        if self.consent.json {
            let result = if error.is_some() { "failed" } else { "done" };
            print_json(&RestoreAllOutput { result, error: error.as_deref(), databases: items });
            return Ok(if error.is_some() { CommandOutcome::Bad } else { CommandOutcome::Good });
        }
        if let Some(known_ms) = done.clone().map(|done| done.known_ms).min() {
            let size = megabytes(done.clone().map(|done| done.size).sum());
            println!("Restored {}, {size} MB", counted(done.count() as u64, "database"));
            restore_to_file::print_age(self.target, known_ms);
        }
        match error {
            Some(error) => bail!(error),
            None => Ok(CommandOutcome::Good),
        }
    }
}
