//! Locks and loads the data directory when a node starts.
//!
//! [`Loading::open`] takes these steps:
//!
//! 1. It locks the directory.
//! 2. It refuses the directory if an earlier run has left one of two marker files there. A node writes
//!    `copied` when it discovers that it was started from a copy of another running server's directory
//!    ([`clone_marker`]). It writes `other-cluster` when it has bootstrapped a cluster although another
//!    cluster counts it as a member ([`split_brain`]).
//! 3. If this node bootstraps a new cluster, it writes the first Raft configuration.
//! 4. It reads the newest snapshot and the log, as far as [`preloading`](super::preloading) needs them.
//! 5. It checks whether the files are copies, which may be outdated ([`LockedDirectory::detect_copy`]).
//!
//! Damaged files can make the load fail. If automatic recovery is enabled, [`healing`](super::healing) then
//! checks that the other servers have a leader, which can send the lost data again. If they do, the damaged
//! files are moved aside, and the load is tried a second time.
//!
//! A load may also succeed by dropping a damaged end of the log. The server may have acknowledged the dropped
//! entries, so the caller then gets a warning for the operator. A sole voter does so only under the C API.

use super::healing::Healing;
use super::membership::address_changes::clone_marker;
use super::membership::split_brain;
use super::preloading::{Preloading, StartingDatabases};
use super::report::progress::LoadPhase;
use super::report::{NodeRecords, RepairState, dropped_entries_warning};
use super::settings::NodeSettings;
use super::{AutoRecovery, Error, RawNode, StartObstacle, Warning};
use crate::db::{Fsm, Snapshot};
use crate::net::connect::Connect;
use crate::net::listen::{BoundSocket, ListeningSocket};
use crate::store::{self, LoadedState, LockedDirectory};
use std::io::Read;
use std::path::Path;
use std::time::Instant;
use tokio::runtime::Runtime;

/// Everything that a starting node needs in order to load its data directory.
pub struct Loading<'a> {
    /// The node that is starting.
    pub node: &'a RawNode,
    /// Settings with which the node starts.
    pub settings: &'a NodeSettings,
    /// Bound socket on which the node will accept clients and other servers.
    pub socket: &'a BoundSocket,
    /// Method of connecting to other servers, which healing needs.
    pub connect: &'a Connect,
    /// Runtime that will serve the clients.
    pub clients: &'a Runtime,
    /// Journal and damage list, in which repairs are recorded for the status tables.
    pub records: &'a NodeRecords,
    /// State machine of the node's databases, which the load may fill.
    pub fsm: &'a Fsm,
}

/// Data directory that has been locked and loaded.
pub struct LoadedDirectory {
    /// The directory, whose lock is held as long as this value exists.
    pub directory: LockedDirectory,
    /// Snapshot, log, term and vote that were read from the directory.
    pub loaded: LoadedState<Snapshot>,
    /// The state in which the load has left the databases.
    pub databases: StartingDatabases,
    /// Listener on the node's socket. It is opened before the load, so clients that connect during a long
    /// load wait in its backlog.
    pub listener: ListeningSocket,
    /// Warning for the operator, if damage was repaired or entries were lost.
    pub warning: Option<Warning>,
}

/// Reason why an attempt to load the directory has failed.
enum LoadFailure {
    /// Files cannot be decoded, or are inconsistent with each other. Healing may help.
    Unloadable(store::Error),
    Other(Error),
}

impl From<store::Error> for LoadFailure {
    fn from(error: store::Error) -> LoadFailure {
        if error.unloadable().is_some() {
            LoadFailure::Unloadable(error)
        } else {
            LoadFailure::Other(error.into())
        }
    }
}

impl LoadFailure {
    fn into_error(self) -> Error {
        match self {
            LoadFailure::Unloadable(error) => error.into(),
            LoadFailure::Other(error) => error,
        }
    }
}

impl Loading<'_> {
    /// Locks and loads the directory. If the directory is damaged and automatic recovery is on, heals it and
    /// loads it again.
    pub fn open(&self) -> Result<LoadedDirectory, Error> {
        let refusal = match self.attempt() {
            Err(LoadFailure::Unloadable(refusal)) if self.settings.auto_recovery == AutoRecovery::On => {
                refusal
            }
            opened => return opened.map_err(LoadFailure::into_error),
        };
        let text = Healing(self).run(refusal)?;
        self.records.journal.keep("warning", text.clone());
        let opened = self.attempt().map_err(LoadFailure::into_error)?;
        Ok(LoadedDirectory { warning: Some(Warning { text, is_urgent: true }), ..opened })
    }

    fn attempt(&self) -> Result<LoadedDirectory, LoadFailure> {
        let Loading { node, settings, .. } = *self;
        let mut directory = node.directory.lock()?;
        directory.check_system_calls()?;
        check_markers(directory.path(), &node.address).map_err(|e| LoadFailure::Other(Error::failed(e)))?;
        if let Some(first) = settings.bootstrap.configuration(node.id, &node.address) {
            directory.bootstrap(&first)?;
        }
        if settings.auto_recovery == AutoRecovery::Off {
            directory.id_file().read().map_err(|e| LoadFailure::Other(Error::failed(e)))?;
        }
        let listener = listen(self.clients, self.socket).map_err(LoadFailure::Other)?;
        let total = directory.bytes_to_load();
        let _meter = self.records.begin_loading(LoadPhase::ReadingDirectory, directory.bytes_read(), total);
        let (mut loaded, databases) = self.load(&mut directory)?;
        if !settings.defaults.detects_copies {
            directory.end_copy_detection();
        } else if directory.detect_copy(node.id, &mut loaded)? {
            let path = directory.path().display();
            self.records.journal.info(format!("{path} is a copy, so this node catches up before it votes"));
        }
        let warning = loaded.is_lossy.then(|| Warning {
            text: dropped_entries_warning(directory.path(), &loaded.notes),
            is_urgent: true,
        });
        Ok(LoadedDirectory { directory, loaded, databases, listener, warning })
    }

    /// Loads the directory, and logs the repairs that were necessary.
    fn load(
        &self,
        directory: &mut LockedDirectory,
    ) -> Result<(LoadedState<Snapshot>, StartingDatabases), store::Error> {
        let Loading { node, settings, records, fsm, .. } = *self;
        let begin = Instant::now();
        let (loaded, databases) = Preloading { vfs: &node.vfs, fsm, settings, records }.load(directory)?;
        records.journal.info(format!(
            "{} loaded in {} ms: {}",
            directory.path().display(),
            begin.elapsed().as_millis(),
            content(&loaded, &databases)
        ));
        for note in &loaded.notes {
            records.journal.warn(format!("data directory repaired: {note}"));
        }
        // If entries were lost but the server did not get amnesia, the server knows no other voter that could
        // send these entries again.
        let repair_state =
            if loaded.is_lossy && !loaded.has_amnesia { RepairState::Missing } else { RepairState::Replaced };
        for damage in &loaded.damage {
            records.damage.note(damage.clone(), repair_state);
        }
        Ok((loaded, databases))
    }
}

/// Fails with the explanation in a marker file, if `directory` has one that forbids a start at `address`.
fn check_markers(directory: &Path, address: &str) -> Result<(), String> {
    clone_marker::check(directory, address)?;
    split_brain::check_marker(directory)
}

/// Checks that a starting node could restore its databases from this snapshot content. The error describes
/// the damage.
pub fn verify_snapshot(content: &mut dyn Read) -> Result<(), String> {
    Snapshot::verify(content)
}

/// Starts listening on `socket`, and registers the listener with the runtime `clients`.
pub fn listen(clients: &Runtime, socket: &BoundSocket) -> Result<ListeningSocket, Error> {
    let _inside = clients.enter();
    socket
        .listen()
        .map_err(|e| Error::failed(format!("cannot listen: {e}")).because(StartObstacle::Bind(e.kind())))
}

/// Describes the content of a data directory, for a log line.
fn content(loaded: &LoadedState<Snapshot>, databases: &StartingDatabases) -> String {
    let snapshot = loaded.snapshot.as_ref().map(|s| match databases.preloaded {
        Some(_) => format!("a snapshot of entry {}", s.point.index),
        None => format!("a snapshot of entry {} with {} databases", s.point.index, s.content.databases.len()),
    });
    let snapshot = snapshot.unwrap_or_else(|| "no snapshot".into());
    let entries = match &loaded.log {
        log if log.is_empty() => "no entries".into(),
        log => format!("the entries {} to {}", log.first_index, log.next_index().0 - 1),
    };
    let preloaded = match databases.preloaded {
        Some(state) if databases.is_from_cache => {
            format!(", the data up to entry {} from the page cache", state.index)
        }
        Some(state) => format!(", applied up to entry {}", state.index),
        None => String::new(),
    };
    format!("{snapshot}, {entries}, term {}{preloaded}", loaded.term)
}
