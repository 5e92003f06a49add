//! Implements `dqlite backup --continuous`, which stores every committed transaction of one database or of
//! all databases, for point-in-time recovery.
//!
//! The command is a client of the cluster. It downloads a *base backup*, a full copy of a database at a known
//! index of the Raft log. It then keeps asking the leader for the pages of the transactions after that index,
//! and stores them in *change files*. From time to time it takes a new base backup, and removes files that
//! are older than the retention period.
//!
//! The command may be killed at any time. The names of its files say up to which index they reach, so the
//! next run continues from there. If the cluster has already discarded those log entries, the run starts with
//! a new base backup, and the states in between cannot be restored.
//!
//! | module | job |
//! |---|---|
//! | `lifecycle` | the outer loop for one database: goes on if the database is deleted or the disk fills up |
//! | `follower` | the inner loop for one database: decides when a base backup is needed |
//! | `stream` | receives transactions, and writes change files |
//! | `history` | checks that the cluster's data is a continuation of the data in the backup |
//! | `maintenance` | merges change files, and looks after unchanged databases, in a background thread |
//! | `base_backup` | takes a base backup in a background thread |
//! | `replacement` | limits the base backups that replace unreadable files |
//! | `pruning` | removes old files in a background thread |
//! | `retention_choice` | chooses the retention period from `--keep` and from what the backup has stored |
//! | `clock` | compares the clock of this machine with the leader's |
//! | `context` | settings, clients and progress messages that these modules share |
//!
//! With `--all`, four more modules run the loops above for many databases:
//!
//! | module | job |
//! |---|---|
//! | `scheduler` | assigns a limited number of threads to the databases that have work |
//! | `task` | decides whether a database has work |
//! | `feed` | receives the transactions of all databases over one connection |
//! | `mailboxes` | buffers those transactions until their database gets a thread |

mod base_backup;
mod clock;
mod context;
mod feed;
mod follower;
mod history;
mod lifecycle;
mod mailboxes;
mod maintenance;
mod pruning;
mod replacement;
mod retention_choice;
mod scheduler;
mod stream;
mod task;

use std::time::Duration;

use anyhow::Result;
use dqlite::Client;

pub use context::{ANSWER_TIMEOUT, BackupSettings, print_failure};
pub use retention_choice::KEEP_ALL;

use crate::backup::archive::Archive;
use crate::backup::signals;
use context::Context;
use lifecycle::Backup;

/// Backs up `database`, or all databases if it is `None`, until a signal or an error ends the process.
///
/// `once` applies to a backup of all databases. If it is set, returns as soon as all backups are up to date,
/// and waits at most that long for the cluster to respond.
pub fn run(
    client: &Client,
    database: Option<&str>,
    location: &str,
    settings: BackupSettings,
    once: Option<Duration>,
) -> Result<()> {
    signals::install_graceful_stop()?;
    let runtime = crate::cluster::arguments::runtime()?.handle();
    match database {
        Some(database) => {
            let waiting = |text: &str| settings.print_event(Some(database), 0, "waiting", text);
            let archive = Archive::write(location, database, settings.access(&waiting))?;
            let settings = BackupSettings { global_name: archive.global_name().leak(), ..settings };
            let settings = retention_choice::start(settings, &archive.retention(), Some(database), location)
                .inspect_err(|_| archive.release())?;
            Backup::new(Context::new(client, runtime, settings, archive)).run(None)?;
        }
        None => scheduler::run(client, runtime, location, settings, once)?,
    }
    if signals::is_stopping() { signals::end() } else { Ok(()) }
}
