//! `dqlite backup --continuous`: follows a database, or all of them, and stores what is committed. It may be
//! killed at any time, and continues where it has ended.

mod all;
mod context;
mod copier;
mod follower;
mod history;
mod lifecycle;
mod pruning;
mod stream;

use std::convert::Infallible;

use dqlite::Client;

pub use context::{ANSWER_TIMEOUT, Settings};

use crate::backup::signals;

/// Follows a database, or without a name all of them, until a signal or an error ends the program.
pub fn run(
    client: &Client,
    database: Option<&str>,
    location: &str,
    settings: Settings,
) -> Result<Infallible, String> {
    signals::stop_in_order()?;
    let runtime = crate::cluster::arguments::runtime()?;
    match database {
        Some(database) => {
            lifecycle::run(client, runtime.handle(), database, location, settings, None)?;
        }
        None => all::run(client, runtime.handle(), location, settings)?,
    }
    signals::end()
}
