//! `dqlite backup --continuous`: follows a database, or all of them, and stores what is committed. It may be
//! killed at any time, and continues where it has ended.

mod all;
mod context;
mod copier;
mod feed;
mod follower;
mod history;
mod lifecycle;
mod mailboxes;
mod pruning;
mod stream;
mod task;

use std::time::Duration;

use anyhow::Result;
use dqlite::Client;

pub use context::{ANSWER_TIMEOUT, Settings, tell_failure};

use crate::backup::archive::Archive;
use crate::backup::signals;
use context::Context;
use lifecycle::Backup;

/// Follows a database, or without a name all of them, until a signal or an error ends the program. With
/// `once`, returns when all are up to date, and waits that long for the cluster.
pub fn run(
    client: &Client,
    database: Option<&str>,
    location: &str,
    settings: Settings,
    once: Option<Duration>,
) -> Result<()> {
    signals::stop_in_order()?;
    let runtime = crate::cluster::arguments::runtime()?.handle();
    let ended = match database {
        Some(database) => {
            let waiting = |text: &str| settings.tell(Some(database), 0, "waiting", text);
            let archive = Archive::write(location, database, settings.access(&waiting))?;
            settings.tell_start(Some(database), location);
            Backup::new(Context::new(client, runtime, settings, archive)).run(None).map(drop)
        }
        None => all::run(client, runtime, location, settings, once),
    };
    let _pruning = pruning::hold();
    ended?;
    if signals::is_stopping() { signals::end() } else { Ok(()) }
}
