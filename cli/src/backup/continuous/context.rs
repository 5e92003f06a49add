//! Settings, events and connections that the parts of a continuous backup share.

use std::sync::Arc;
use std::time::Duration;

use dqlite::{Client, Database};
use serde::Serialize;
use tokio::runtime::Handle;

use crate::backup::archive::Archive;
use crate::output::{announce, printable};

/// Longest time for an answer of the cluster, after which the program says that it waits.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings of a continuous backup.
#[derive(Clone, Copy)]
pub struct Settings {
    /// Time for which all states can be restored.
    pub keep: Duration,
    /// Time between two copies.
    pub copy_every: Duration,
    /// Longest time for which changes are not stored.
    pub store_every: Duration,
    /// Time limit for an answer: [`ANSWER_TIMEOUT`], unless that of the command is shorter.
    pub answer_timeout: Duration,
    /// Size in bytes above which a bucket gets a file in parts.
    pub part_size: u64,
    /// Whether events are printed as JSON.
    pub json: bool,
    /// Whether all databases are followed, so that each event must name its own.
    pub is_all: bool,
}

impl Settings {
    /// Prints an event. The JSON form has the index up to which changes are stored.
    pub fn tell(&self, database: Option<&str>, stored_index: u64, event: &str, text: &str) {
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

/// Database that is followed, and its backup.
pub struct Context {
    pub settings: Settings,
    pub archive: Arc<Archive>,
    /// Client with the time limit for an answer.
    pub client: Client,
    /// Database with the time limit of the command.
    pub db: Database,
    pub runtime: Handle,
}
