//! Assigns the [mount]'s inode numbers, and remembers the inodes that were looked up but not opened yet.
//!
//! The mount's *worker* is the process that answers the kernel's requests.
//!
//! The mount can tell where a transaction begins and ends only from SQLite's file locks. But if two SQLite
//! connections of one process open the same inode, SQLite shares the locks between them, and the mount misses
//! most lock calls. So each connection needs inodes of its own. It also needs file names of its own, because
//! SQLite finds the WAL by appending `-wal` to the name of the main file.
//!
//! A connection gets these names and inodes as follows:
//!
//! 1. The mount shows the database `app` as a symbolic link. Each time the link is read, its target is a new
//!    file name, such as `@5f3a@app`.
//! 2. SQLite resolves the link, and the kernel looks up `@5f3a@app`. Every such lookup returns a new inode,
//!    which is called an *offer* until it is opened.
//! 3. SQLite opens the offer, which becomes the connection's main file.
//!
//! Each offer has a serial number that is never reused. The connection's main file, WAL and WAL-index have
//! the inodes `4 * serial`, `4 * serial + 1` and `4 * serial + 2`. A symbolic link gets a serial number of
//! its own, and has the inode `4 * serial + 3`.
//!
//! Most offers are never opened, because every `stat` creates one too. The table in this module therefore
//! keeps only the newest offers and links, and starts empty when the worker is replaced. Forgetting an inode
//! is safe: a request for an unknown inode fails with `ESTALE`, and the kernel then looks the name up again.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use crc_fast::{CrcAlgorithm, checksum};

use super::database::CachedStatus;
use super::file_name::{FileName, SqliteFileKind};
use super::records::{MountRecordKind, MountRecords, RecordCell};

pub const ROOT_INODE: u64 = 1;
pub const DIRECTORY_INODE: u64 = 2;
pub const SNAPSHOTS_INODE: u64 = 3;
pub const ALIVE_INODE: u64 = 4;
pub const READY_INODE: u64 = 5;
pub const CLUSTER_INODE: u64 = 6;
const SERIAL_MIN: u64 = 2;
/// Lowest of the inode numbers that are hashes of names. All of them are below 2^53, and so fit exactly into
/// an `f64`.
const HASHED_INODE_MIN: u64 = 1 << 52;
/// Number of serials that a worker reserves at once, so that it need not save the counter for each serial.
const RESERVED_SERIALS: u64 = 1 << 16;
/// Maximum number of offers in the table, and likewise of links.
const UNOPENED_MAX: usize = 16_384;

/// Kind of file that an inode number stands for. The numbers in the variants are serials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InodeKind {
    Directory,
    Health,
    SuperJournal,
    Link(u64),
    File(u64, SqliteFileKind),
}

impl InodeKind {
    /// Decodes an inode number.
    pub fn of(inode: u64) -> InodeKind {
        match inode {
            ..=SNAPSHOTS_INODE => InodeKind::Directory,
            ALIVE_INODE | READY_INODE | CLUSTER_INODE => InodeKind::Health,
            HASHED_INODE_MIN.. => InodeKind::SuperJournal,
            _ => {
                let part = [SqliteFileKind::Main, SqliteFileKind::Wal, SqliteFileKind::Index]
                    .get((inode % 4) as usize)
                    .copied();
                part.map_or(InodeKind::Link(inode / 4), |part| InodeKind::File(inode / 4, part))
            }
        }
    }
}

/// Returns the inode of one of the three files of the connection `serial`.
pub fn file_inode(serial: u64, part: SqliteFileKind) -> u64 {
    4 * serial + part as u64
}

/// Returns the inode number that `stat` shows for a database, whichever inode the kernel uses internally. The
/// number depends only on the name, because `cp` compares the inode numbers before and after it opens a file.
pub fn common_inode(database: &str, is_snapshot: bool) -> u64 {
    hashed_inode(database.as_bytes()) ^ u64::from(is_snapshot)
}

/// Returns the inode of a super-journal, which is a hash of its name.
pub fn super_journal_inode(name: &OsStr) -> u64 {
    hashed_inode(name.as_bytes())
}

fn hashed_inode(name: &[u8]) -> u64 {
    checksum(CrcAlgorithm::Crc64Nvme, name) % HASHED_INODE_MIN + HASHED_INODE_MIN
}

/// A main file that was looked up, and that nobody has opened yet.
#[derive(Clone)]
pub struct InodeOffer {
    pub name: FileName,
    /// Whether the file is in the directory `.snapshots`.
    pub is_snapshot: bool,
    /// Inode number that `stat` shows.
    pub shown_inode: u64,
    pub status: CachedStatus,
    /// Whether a `stat` of this file may precede a copy, and so must be recorded; see the module
    /// `shown_sizes`. False for SQLite's lookups of a file that it has open already.
    pub is_watched: bool,
}

/// Table of the links and offers, and the source of serial numbers.
///
/// When the table drops an inode, the mount does not ask the kernel to drop the directory entry; the kernel
/// keeps outdated entries until it needs the memory. Such a notification would wait for the lock of the
/// directory, and no signal interrupts that wait. A mount that was killed at that moment would hang forever.
pub struct Inodes {
    next_serial: u64,
    /// First serial that this worker has not reserved. It is saved in `cell`, and the next worker starts
    /// there.
    serial_limit: u64,
    cell: RecordCell,
    links: BTreeMap<u64, Arc<str>>,
    link_serials: HashMap<Arc<str>, u64>,
    pub offers: BTreeMap<u64, InodeOffer>,
}

impl Inodes {
    /// Returns an empty table whose serials start above those of all earlier workers.
    pub fn resume(records: &Arc<MountRecords>) -> io::Result<Inodes> {
        let (serial_limit, cell) = records.take_single::<u64>(MountRecordKind::Serials)?;
        Ok(Inodes {
            next_serial: serial_limit.max(SERIAL_MIN),
            serial_limit,
            cell,
            links: BTreeMap::new(),
            link_serials: HashMap::new(),
            offers: BTreeMap::new(),
        })
    }

    /// Returns a serial number that no worker of this mount has used.
    pub fn new_serial(&mut self) -> u64 {
        let serial = self.next_serial;
        self.next_serial += 1;
        if serial >= self.serial_limit {
            self.serial_limit = serial + RESERVED_SERIALS;
            self.cell.store(&self.serial_limit);
        }
        serial
    }

    /// Returns the inode of a database's symbolic link, and adds the link to the table if necessary.
    pub fn link(&mut self, database: &str) -> u64 {
        let serial =
            self.link_serials.get(database).copied().unwrap_or_else(|| self.add_link(database.into()));
        4 * serial + 3
    }

    fn add_link(&mut self, database: Arc<str>) -> u64 {
        if self.links.len() == UNOPENED_MAX
            && let Some((_, oldest)) = self.links.pop_first()
        {
            self.link_serials.remove(&oldest);
        }
        let serial = self.new_serial();
        self.links.insert(serial, database.clone());
        self.link_serials.insert(database, serial);
        serial
    }

    /// Returns the database of the link `serial`, or `None` if the link is not in the table any more.
    pub fn database_of_link(&self, serial: u64) -> Option<Arc<str>> {
        self.links.get(&serial).cloned()
    }

    /// Adds an offer, and returns its inode. Drops the oldest offer if the table is full.
    pub fn add_offer(&mut self, offer: InodeOffer) -> u64 {
        if self.offers.len() == UNOPENED_MAX {
            self.offers.pop_first();
        }
        let serial = self.new_serial();
        self.offers.insert(serial, offer);
        file_inode(serial, SqliteFileKind::Main)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn lookups_leave_the_table_bounded_and_the_next_worker_repeats_no_inode() {
        let file = tempfile::tempfile().unwrap().into();
        let resume = || Inodes::resume(&MountRecords::open(&file).unwrap()).unwrap();
        let name = FileName { database: "app".into(), token: None };
        let status = CachedStatus {
            exists: true,
            pages: 1,
            modified: SystemTime::now(),
            bookmark: Default::default(),
            is_stale: false,
        };
        let offer = InodeOffer { name, is_snapshot: false, shown_inode: 0, status, is_watched: true };
        let mut table = resume();
        let mut last = CLUSTER_INODE;
        for number in 0..RESERVED_SERIALS {
            let link = table.link(&number.to_string());
            assert!(link > last && matches!(InodeKind::of(link), InodeKind::Link(_)));
            last = table.add_offer(offer.clone());
            assert!(last > link && matches!(InodeKind::of(last), InodeKind::File(_, SqliteFileKind::Main)));
        }
        assert_eq!([table.links.len(), table.link_serials.len(), table.offers.len()], [UNOPENED_MAX; 3]);
        assert_eq!(table.link("0"), table.link("0"));
        assert!(resume().add_offer(offer) > table.link("0"));
    }
}
