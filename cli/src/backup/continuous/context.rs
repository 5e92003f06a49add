//! Holds the state that the threads of a continuous backup share, and prints the backup's progress messages.
//!
//! A continuous backup is a long-running command that fetches every transaction of a database from the
//! cluster, and stores it in a directory or an S3 bucket. [`BackupSettings`] has the command-line options.
//! [`Context`] combines those options with a client for the cluster and with the [`Archive`], which reads and
//! writes the backup files of one database. Each thread that works on that database gets a clone of the
//! `Context`.
//!
//! The command runs unattended, so it reports what it does as *events*. For example, `copied` says that a
//! full copy of the database was stored, and `gap` says that some transactions could not be fetched any more.
//! Each event is one line, either as text or as JSON for monitoring. `docs/reference/backups.md` lists the
//! events.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use dqlite::{Client, Database, DumpPiece, Error};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::runtime::Handle;

use super::mailboxes::Feed;
use crate::backup::archive::{Archive, WriteOptions};
use crate::backup::encryption::EncryptionKey;
use crate::backup::signals;
use crate::backup::time::milliseconds;
use crate::output::{FailureJson, announce, printable};

/// Maximum time to wait for a response of the cluster before the event `waiting` is printed.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Error code with which a server refuses to dump a database that does not exist or has no tables.
pub const NO_SUCH_DATABASE: i32 = 1002;
/// Range of an SQLite file that holds the start of the b-tree header of the schema table: from the page type
/// to the number of cells.
const SCHEMA_PAGE_HEADER: std::ops::Range<usize> = 100..105;

/// The options of a continuous backup.
#[derive(Clone, Copy)]
pub struct BackupSettings {
    /// The retention period: every state within this time can be restored. The module `retention_choice`
    /// sets this field once the backup is open.
    pub keep: Duration,
    /// The value of `--keep`, if the command has that option.
    pub given_keep: Option<Duration>,
    /// Interval between two base backups.
    pub copy_every: Duration,
    /// Maximum time for which a received transaction waits before it is stored.
    pub store_every: Duration,
    /// Timeout for a response of the cluster: [`ANSWER_TIMEOUT`], or the command's own timeout if that is
    /// shorter.
    pub answer_timeout: Duration,
    /// Files larger than this many bytes are uploaded to S3 in parts.
    pub part_size: u64,
    pub key: Option<&'static EncryptionKey>,
    /// Whether events are printed as JSON.
    pub json: bool,
    /// Whether all databases are backed up. The text of each event then starts with the name of its database.
    pub is_all: bool,
    /// The name under which the cluster remembers the backup. It is set once the backup is open.
    pub global_name: &'static str,
}

impl BackupSettings {
    /// Returns the options for opening the destination. `waiting` gets a message if opening must wait for
    /// another writer.
    pub fn access<'a>(&self, waiting: &'a dyn Fn(&str)) -> WriteOptions<'a> {
        WriteOptions { part_size: self.part_size, key: self.key, waiting }
    }

    /// Returns the interval between two base backups in milliseconds.
    pub fn copy_every_ms(&self) -> u64 {
        self.copy_every.as_millis().try_into().unwrap_or(u64::MAX)
    }

    /// Returns the retention period in milliseconds.
    pub fn keep_ms(&self) -> u64 {
        self.keep.as_millis().try_into().unwrap_or(u64::MAX)
    }

    /// Returns the time at which the retention period currently starts, in milliseconds since 1970. This
    /// trusts the clock of this machine, so pruning must use `pruning::kept_since_ms` instead.
    pub fn kept_since_ms(&self) -> u64 {
        milliseconds(SystemTime::now()).saturating_sub(self.keep_ms())
    }

    /// Prints an event. `stored_index` is the log index up to which transactions are stored, and appears only
    /// in JSON.
    pub fn print_event(&self, database: Option<&str>, stored_index: u64, event: &str, text: &str) {
        #[derive(Serialize)]
        struct Details<'a> {
            stored_index: u64,
            database: Option<&'a str>,
        }
        let text = match database {
            Some(database) if self.is_all => format!("{}: {text}", printable(database)),
            _ => text.into(),
        };
        announce(self.json, event, &text, &Details { stored_index, database });
    }
}

/// Prints the event `failed` as JSON, as the last line of a backup that exits with an error. The line also
/// has the fields that any failed command prints with `--json`.
pub fn print_failure(database: Option<&str>, problem: &str) {
    #[derive(Serialize)]
    struct Details<'a> {
        stored_index: u64,
        database: Option<&'a str>,
        #[serde(flatten)]
        undone: FailureJson<'a>,
    }
    let undone = FailureJson { result: "failed", error: problem };
    announce(true, "failed", problem, &Details { stored_index: 0, database, undone });
}

/// Everything that a thread needs to work on the backup of one database.
#[derive(Clone)]
pub struct Context {
    pub settings: BackupSettings,
    pub archive: Arc<Archive>,
    /// Client with the short timeout [`BackupSettings::answer_timeout`].
    pub client: Client,
    /// Handle of the database, with the command's own timeout. Its dump works without tables too.
    pub db: Database,
    pub runtime: Handle,
    /// The buffered transactions of all databases, if this database is part of a backup of all.
    pub feed: Option<Feed>,
    /// Held by the thread that takes a base backup, so that other threads can wait for it to finish.
    pub copying: Arc<Mutex<()>>,
}

impl Context {
    /// Creates the context for an open backup. `client` must have the command's own timeout.
    pub fn new(client: &Client, runtime: &Handle, settings: BackupSettings, archive: Archive) -> Context {
        Context {
            settings,
            client: client.with_timeout(settings.answer_timeout),
            db: client.database(archive.database()).dumping_without_tables(),
            archive: Arc::new(archive),
            runtime: runtime.clone(),
            feed: None,
            copying: Arc::default(),
        }
    }

    /// Returns whether the command is about to end, in which case it does not wait for an unresponsive
    /// cluster.
    pub fn is_ending(&self) -> bool {
        signals::is_stopping() || self.feed.as_ref().is_some_and(|feed| feed.lock().is_ending)
    }

    /// Prints an event about this database.
    pub fn print_event(&self, stored_index: u64, event: &str, text: &str) {
        self.settings.print_event(Some(self.db.name()), stored_index, event, text);
    }
}

/// Asks the leader whether `database` exists and has a table. A backup waits for the first table before
/// it takes up a new database, because a client creates an empty database by merely mistyping a name.
pub async fn has_tables(client: &Client, database: &str) -> Result<bool, Error> {
    let mut dump = match client.database(database).dump().await {
        Err(Error::Sql(refusal)) if refusal.code == NO_SUCH_DATABASE => return Ok(false),
        begun => begun?,
    };
    // The client may have only the right `dump`, so it cannot ask with SQL. Such a client also gets a dump of
    // a database without tables, so look at the schema table in the first page of the dump.
    let mut start = Vec::new();
    while dump.position().is_some() && start.len() < SCHEMA_PAGE_HEADER.end {
        let Some(DumpPiece::Database(bytes)) = dump.next().await? else { return Ok(false) };
        start.extend_from_slice(&bytes);
    }
    // Page type 13 with no cells is an empty leaf page, which means that the schema is empty.
    Ok(!matches!(start.get(SCHEMA_PAGE_HEADER), Some([13, _, _, 0, 0])))
}
