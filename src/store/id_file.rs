//! Reads and writes the file `cluster-id`, in which a server remembers which cluster it belongs to.
//!
//! The [cluster id] is a random number that identifies a cluster. Servers compare their ids, so that a wrong
//! address or a swapped disk cannot mix two clusters. The id is kept in a file of its own, and not in the
//! Raft log, so that it survives a temporary downgrade. [C dqlite] (Canonical's original C implementation)
//! does not know cluster ids. It would lose an id in the log when it replaces the log by a snapshot, but it
//! leaves an unknown file alone.
//!
//! The file holds the text of an [`IdRecord`](crate::cluster_id::record), followed by a last line
//! `checksum N` with the CRC of that text. Without the checksum, a single damaged digit would make the server
//! look like a member of another cluster. A stored file can lack that line, and is then accepted unchecked.
//!
//! [cluster id]: ../../docs/internals/glossary.md#cluster-id
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::crc::crc;
use super::directory::{DataDirectoryLock, LockedDirectory};
use super::error::{Error, describe};
use super::fs::{Disk, Fs, write_file};
use crate::cluster_id::ClusterId;
use crate::cluster_id::record::{IdRecord, KeptLog};
use crate::raft::{Configuration, ServerId, Term};
use rustix::rand::{GetRandomFlags, getrandom};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

/// Name of the file that holds the cluster id.
pub const ID_FILE: &str = "cluster-id";
const CHECKSUM_LABEL: &str = "checksum ";

/// A handle to the file `cluster-id` of one data directory. All methods block on the disk.
#[derive(Clone)]
pub struct IdFile {
    fs: Arc<dyn Fs>,
    directory: PathBuf,
    /// The lock of the directory. `write` fails once the node has released the lock, so that a stopped node
    /// cannot overwrite the id that a later recovery has written.
    lock: Weak<DataDirectoryLock>,
}

impl LockedDirectory {
    /// Returns a handle to the file `cluster-id` of this directory.
    pub fn id_file(&self) -> IdFile {
        IdFile { fs: self.fs.clone(), directory: self.path.clone(), lock: Arc::downgrade(&self.lock) }
    }
}

fn encode(record: &IdRecord) -> String {
    let text = record.to_string();
    format!("{text}{CHECKSUM_LABEL}{}\n", crc(text.as_bytes()))
}

fn decode(text: &[u8]) -> Option<IdRecord> {
    let (record, checksum) = match std::str::from_utf8(text).ok()?.rsplit_once(CHECKSUM_LABEL) {
        Some((record, checksum)) => (record.as_bytes(), Some(checksum.trim())),
        None => (text, None),
    };
    IdRecord::parse(record).filter(|_| checksum.is_none_or(|checksum| checksum == crc(record).to_string()))
}

/// Returns whether the file `cluster-id` exists and can be read, but does not hold a valid record.
pub(super) fn is_damaged(fs: &dyn Fs, dir: &Path) -> bool {
    let path = dir.join(ID_FILE);
    fs.size(&path).and_then(|_| fs.read(&path)).is_ok_and(|text| decode(&text).is_none())
}

/// Generates a new cluster id from the random numbers of the operating system.
pub fn draw_cluster_id() -> io::Result<ClusterId> {
    let mut bytes = [0; 16];
    rustix::io::retry_on_intr(|| getrandom(&mut bytes, GetRandomFlags::empty()))?;
    ClusterId::new(u128::from_le_bytes(bytes)).ok_or_else(|| io::Error::other("no random numbers"))
}

impl IdFile {
    /// Like [`read`](IdFile::read), for a directory that the caller has not locked.
    pub fn read_in(directory: &Path) -> Result<Option<IdRecord>, String> {
        IdFile { fs: Arc::new(Disk), directory: directory.to_owned(), lock: Weak::new() }.read()
    }

    /// Returns the stored record, or `None` if the file does not exist. Fails if the file is damaged or
    /// unreadable.
    pub fn read(&self) -> Result<Option<IdRecord>, String> {
        let path = self.path();
        let text = match self.fs.size(&path).and_then(|_| self.fs.read(&path)) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(describe("read", &path, &error)),
        };
        decode(&text).map(Some).ok_or_else(|| {
            format!(
                "{} is damaged. Copy that file from another node of the cluster. If there is no other \
                 node, remove it: the cluster then gets a new id",
                path.display()
            )
        })
    }

    /// Returns whether the file needs to be rewritten, because it is missing, is damaged or holds a record
    /// other than `record`. Returns false if reading fails for another reason.
    pub fn differs_from(&self, record: &IdRecord) -> bool {
        match self.fs.read(&self.path()) {
            Ok(text) => decode(&text).as_ref() != Some(record),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Replaces the file atomically and durably. Fails if the node has released the lock of the directory.
    pub fn write(&self, record: &IdRecord) -> Result<(), String> {
        let _lock = self.lock.upgrade().ok_or("the node has stopped")?;
        let written = write_file(&*self.fs, &self.directory, ID_FILE, encode(record).as_bytes());
        written.map_err(|error| describe("write", &self.path(), &error))
    }

    /// Durably removes the file if it exists. A bootstrap calls this, because an earlier cluster may have
    /// left its id in a directory that is otherwise empty.
    pub fn remove(&self) -> Result<(), String> {
        if self.fs.size(&self.path()).is_err() {
            return Ok(());
        }
        let removed = self.fs.remove(&self.path()).and_then(|()| self.fs.sync_dir(&self.directory));
        removed.map_err(|error| describe("remove", &self.path(), &error))
    }

    /// Writes a new cluster id after a recovery that forced the configuration `survivors` in `term`. If the
    /// cluster had an id before, the new record lists the id in `old` as a former id. `kept` says how much of
    /// the log of that former cluster the recovery has kept.
    pub(super) fn renew(
        &self,
        old: Option<&IdRecord>,
        term: Term,
        kept: KeptLog,
        survivors: &Configuration,
    ) -> Result<(), Error> {
        let id = draw_cluster_id().map_err(|error| Error::Recover(format!("io: getrandom: {error}")))?;
        let is_voter = |server| survivors.is_voter(ServerId(server));
        let survivors = survivors.servers.iter().map(|server| (server.id.0, server.address.as_str()));
        let record = match old {
            Some(old) => {
                let mut record = old.recovered(id, term.0, kept, survivors);
                record.note_non_voters(is_voter);
                record
            }
            None => {
                let mut record = IdRecord::proposed(id, term.0);
                record.settle(survivors);
                record
            }
        };
        self.write(&record).map_err(|e| Error::Recover(format!("io: {e}")))
    }

    fn path(&self) -> PathBuf {
        self.directory.join(ID_FILE)
    }
}
