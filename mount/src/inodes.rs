//! Numbers by which the kernel knows files, and the table of those that nobody has opened.
//!
//! Each lookup of a main file *offers* a new inode, so that no two opens get the same one: they would hide
//! their locks from the mount. The table keeps only the newest offers and links, and the next worker has
//! none. For an unknown inode the kernel looks the name up again.
//!
//! The kernel keeps outdated names until it needs the memory. Telling it to drop one would wait for the lock
//! of the directory, where no signal ends a thread: a mount that is killed then would hang for ever.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use crc_fast::{CrcAlgorithm, checksum};

use super::database::Status;
use super::file_name::{FileName, Part};
use super::records::{Cell, Kind, Records};

pub const ROOT_INODE: u64 = 1;
pub const DIRECTORY_INODE: u64 = 2;
pub const SNAPSHOTS_INODE: u64 = 3;
pub const ALIVE_INODE: u64 = 4;
pub const READY_INODE: u64 = 5;
const SERIAL_MIN: u64 = 2;
/// Start of the inodes that are hashes of names. They fit into a `f64`.
const HASHED_INODE_MIN: u64 = 1 << 52;
/// Number of serials that one write of the record reserves.
const RESERVED_SERIALS: u64 = 1 << 16;
/// Most offers, and most links.
const UNOPENED_MAX: usize = 16_384;

/// Kind of file that an inode stands for. The numbers are serials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Node {
    Directory,
    Health,
    SuperJournal,
    Link(u64),
    File(u64, Part),
}

impl Node {
    pub fn of(inode: u64) -> Node {
        match inode {
            ..=SNAPSHOTS_INODE => Node::Directory,
            ALIVE_INODE | READY_INODE => Node::Health,
            HASHED_INODE_MIN.. => Node::SuperJournal,
            _ => {
                let part = [Part::Main, Part::Wal, Part::Index].get((inode % 4) as usize).copied();
                part.map_or(Node::Link(inode / 4), |part| Node::File(inode / 4, part))
            }
        }
    }
}

/// Returns the inode of a file of a connection.
pub fn file_inode(serial: u64, part: Part) -> u64 {
    4 * serial + part as u64
}

/// Returns the inode that `stat` shows for a database. It stays the same, because `cp` compares the inodes
/// before and after it opens a file.
pub fn common_inode(database: &str, is_snapshot: bool) -> u64 {
    hashed_inode(database.as_bytes()) ^ u64::from(is_snapshot)
}

pub fn super_journal_inode(name: &OsStr) -> u64 {
    hashed_inode(name.as_bytes())
}

fn hashed_inode(name: &[u8]) -> u64 {
    checksum(CrcAlgorithm::Crc64Nvme, name) % HASHED_INODE_MIN + HASHED_INODE_MIN
}

/// Main file that nobody has opened.
#[derive(Clone)]
pub struct Offer {
    pub name: FileName,
    /// Whether it is in the directory of snapshots.
    pub is_snapshot: bool,
    /// Inode that `stat` shows.
    pub shown_inode: u64,
    pub status: Status,
    /// Whether a `stat` of it may precede a copy. Those of SQLite, for a file that it has open, do not.
    pub is_watched: bool,
}

/// Links and offers.
pub struct Inodes {
    next_serial: u64,
    /// Serial at which the next worker begins, and its record.
    serial_limit: u64,
    cell: Cell,
    links: BTreeMap<u64, Arc<str>>,
    link_serials: HashMap<Arc<str>, u64>,
    pub offers: BTreeMap<u64, Offer>,
}

impl Inodes {
    pub fn resume(records: &Arc<Records>) -> io::Result<Inodes> {
        let (serial_limit, cell) = records.take_single::<u64>(Kind::Serials)?;
        Ok(Inodes {
            next_serial: serial_limit.max(SERIAL_MIN),
            serial_limit,
            cell,
            links: BTreeMap::new(),
            link_serials: HashMap::new(),
            offers: BTreeMap::new(),
        })
    }

    /// Returns a number that no worker of this mount has used.
    pub fn new_serial(&mut self) -> u64 {
        let serial = self.next_serial;
        self.next_serial += 1;
        if serial >= self.serial_limit {
            self.serial_limit = serial + RESERVED_SERIALS;
            self.cell.store(&self.serial_limit);
        }
        serial
    }

    /// Returns the inode of the link of a database.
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

    /// Returns the database to which a link leads.
    pub fn database_of_link(&self, serial: u64) -> Option<Arc<str>> {
        self.links.get(&serial).cloned()
    }

    /// Adds an offer, and returns its inode.
    pub fn add_offer(&mut self, offer: Offer) -> u64 {
        if self.offers.len() == UNOPENED_MAX {
            self.offers.pop_first();
        }
        let serial = self.new_serial();
        self.offers.insert(serial, offer);
        file_inode(serial, Part::Main)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn lookups_leave_the_table_bounded_and_the_next_worker_repeats_no_inode() {
        let file = tempfile::tempfile().unwrap().into();
        let resume = || Inodes::resume(&Records::open(&file).unwrap()).unwrap();
        let name = FileName { database: "app".into(), token: None };
        let status = Status {
            exists: true,
            pages: 1,
            modified: SystemTime::now(),
            bookmark: Default::default(),
            is_stale: false,
        };
        let offer = Offer { name, is_snapshot: false, shown_inode: 0, status, is_watched: true };
        let mut table = resume();
        let mut last = READY_INODE;
        for number in 0..RESERVED_SERIALS {
            let link = table.link(&number.to_string());
            assert!(link > last && matches!(Node::of(link), Node::Link(_)));
            last = table.add_offer(offer.clone());
            assert!(last > link && matches!(Node::of(last), Node::File(_, Part::Main)));
        }
        assert_eq!([table.links.len(), table.link_serials.len(), table.offers.len()], [UNOPENED_MAX; 3]);
        assert_eq!(table.link("0"), table.link("0"));
        assert!(resume().add_offer(offer) > table.link("0"));
    }
}
