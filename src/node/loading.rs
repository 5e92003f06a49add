//! Loading of the data directory at the start of a node, with [healing](super::healing) if that is needed.

use super::healing::Healing;
use super::membership::moves;
use super::report::{Fate, Records};
use super::settings::Settings;
use super::{AutoRecovery, Error, Obstacle, RawNode, Warning};
use crate::db::Snapshot;
use crate::net::connect::Connect;
use crate::net::listen::{BoundSocket, Listener};
use crate::store::{self, Loaded, LockedDirectory};
use std::io::Read;
use std::time::Instant;
use tokio::runtime::Runtime;

/// Parts of a node that starts.
pub struct Loading<'a> {
    /// Node that starts.
    pub node: &'a RawNode,
    /// Its settings.
    pub settings: &'a Settings,
    /// Its socket.
    pub socket: &'a BoundSocket,
    /// Way to connect to other servers.
    pub connect: &'a Connect,
    /// Runtime of the clients.
    pub clients: &'a Runtime,
    /// Records for the report.
    pub records: &'a Records,
}

/// Directory that was loaded.
pub struct Opened {
    /// Directory with its lock.
    pub directory: LockedDirectory,
    /// Its content.
    pub loaded: Loaded<Snapshot>,
    /// Listener, at which clients have waited since the directory was locked.
    pub listener: Listener,
    /// Warning about damage.
    pub warning: Option<Warning>,
}

/// Reason why a directory was not loaded.
enum Refusal {
    /// Its files cannot be read, or do not fit together.
    Unloadable(store::Error),
    Other(Error),
}

impl From<store::Error> for Refusal {
    fn from(error: store::Error) -> Refusal {
        if error.unloadable().is_some() { Refusal::Unloadable(error) } else { Refusal::Other(error.into()) }
    }
}

impl Refusal {
    fn into_error(self) -> Error {
        match self {
            Refusal::Unloadable(error) => error.into(),
            Refusal::Other(error) => error,
        }
    }
}

impl Loading<'_> {
    /// Locks and loads the directory.
    pub fn open(&self) -> Result<Opened, Error> {
        let refusal = match self.attempt() {
            Err(Refusal::Unloadable(refusal)) if self.settings.auto_recovery == AutoRecovery::On => refusal,
            opened => return opened.map_err(Refusal::into_error),
        };
        let text = Healing(self).run(refusal)?;
        self.records.journal.keep("warning", text.clone());
        let opened = self.attempt().map_err(Refusal::into_error)?;
        Ok(Opened { warning: Some(Warning { text, is_urgent: true }), ..opened })
    }

    fn attempt(&self) -> Result<Opened, Refusal> {
        let Loading { node, settings, .. } = *self;
        let mut directory = node.directory.lock()?;
        directory.check_system_calls()?;
        moves::mark::check(directory.path(), &node.address).map_err(|e| Refusal::Other(Error::failed(e)))?;
        if let Some(first) = settings.bootstrap.configuration(node.id, &node.address) {
            directory.bootstrap(&first)?;
        }
        if settings.auto_recovery == AutoRecovery::Off {
            directory.id_file().read().map_err(|e| Refusal::Other(Error::failed(e)))?;
        }
        let listener = listen(self.clients, self.socket).map_err(Refusal::Other)?;
        let loaded = self.load(&mut directory)?;
        let warning = damage_warning(&directory, &loaded);
        Ok(Opened { directory, loaded, listener, warning })
    }

    /// Loads the directory, and logs the repairs that were necessary.
    fn load(&self, directory: &mut LockedDirectory) -> Result<Loaded<Snapshot>, store::Error> {
        let Loading { node, settings, records, .. } = *self;
        let begin = Instant::now();
        if settings.disk_mode {
            node.vfs.use_file(directory.scratch_file()?);
        }
        let pages = node.vfs.page_store();
        let loaded = directory.load_with(settings.auto_recovery, |content| {
            let snapshot = Snapshot::read_into(&pages, content).map_err(|error| error.to_string())?;
            snapshot.check().map_err(|error| error.to_string())?;
            Ok(snapshot)
        })?;
        records.journal.info(format!(
            "{} loaded in {} ms: {}",
            directory.path().display(),
            begin.elapsed().as_millis(),
            content(&loaded)
        ));
        loaded.notes.iter().for_each(|note| records.journal.warn(format!("data directory repaired: {note}")));
        // A server that gets no amnesia for a loss knows no others that could make up for it.
        let fate = if loaded.is_lossy && !loaded.has_amnesia { Fate::Missing } else { Fate::Replaced };
        loaded.damage.iter().for_each(|damage| records.damage.note(damage.clone(), fate));
        Ok(loaded)
    }
}

/// Fails if a start could not restore this content of a snapshot.
pub fn verify_snapshot(content: &mut dyn Read) -> Result<(), String> {
    Snapshot::verify(content)
}

/// Listens on a socket, for tasks of this runtime.
pub fn listen(clients: &Runtime, socket: &BoundSocket) -> Result<Listener, Error> {
    let _inside = clients.enter();
    socket
        .listen()
        .map_err(|e| Error::failed(format!("cannot listen: {e}")).because(Obstacle::Bind(e.kind())))
}

/// Describes the content of a data directory, for a log line.
fn content(loaded: &Loaded<Snapshot>) -> String {
    let snapshot = loaded.snapshot.as_ref().map(|s| {
        let databases = s.content.databases.len();
        format!("a snapshot of entry {} with {databases} databases", s.point.index)
    });
    let snapshot = snapshot.unwrap_or_else(|| "no snapshot".into());
    let entries = match &loaded.log {
        log if log.is_empty() => "no entries".into(),
        log => format!("the entries {} to {}", log.first_index, log.next_index().0 - 1),
    };
    format!("{snapshot}, {entries}, term {}", loaded.term)
}

/// Returns the warning that a start has lost the end of the log. If this server is the only voter, these
/// entries are gone.
fn damage_warning(directory: &LockedDirectory, loaded: &Loaded<Snapshot>) -> Option<Warning> {
    let path = directory.path().display();
    let notes = loaded.notes.join("; ");
    let text = format!(
        "acknowledged writes may be lost, unless other servers have them: {notes}; any damaged files are \
         kept as corrupt-* in {path}: see 'dqlite check {path}'"
    );
    loaded.is_lossy.then_some(Warning { text, is_urgent: true })
}
