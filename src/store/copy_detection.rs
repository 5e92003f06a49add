//! Detects at startup that a data directory was put back from a copy of its files.
//!
//! A voter that starts on last night's copy has forgotten the entries that it acknowledged since, and could
//! help to elect a leader that lacks them. The content of the copy does not show that. But tools such as
//! `cp -a`, rsync and tar create new files, which have another birth time and usually another inode number.
//!
//! So the file `file-identity` states its own birth time and inode number. If a start finds that they are
//! wrong, the directory is a copy, and the server gets [amnesia](crate::raft::amnesia): it catches up before
//! it votes. The only voter of a cluster is exempt, because no other server has newer data.
//!
//! A copy may also be written over the files of the original, which then keep their inodes. So each start and
//! each clean stop replaces `file-identity` by a new file, and the content of an earlier copy is wrong for
//! that file.
//!
//! # When a copy is not detected
//!
//! * The directory has no intact `file-identity`. It was written by C dqlite, by a host of the C API, by
//!   release 0.4.0 or earlier, or by a forced recovery.
//! * The file system reports no birth time, and is not known to keep inode numbers across mounts.
//! * A whole disk or file system was rolled back.
//! * The copy was made since the last start, and was written over the original after a crash.
//!
//! # Format
//!
//! ```text
//! BIRTH INODE CHECKSUM     decimal; the birth time is in nanoseconds since 1970, and 0 means unknown
//! ```

use super::Store;
use super::crc::crc;
use super::directory::{LockedDirectory, set_amnesia_mark};
use super::error::Error;
use super::file_names::TEMPORARY_PREFIX;
use super::fs::IfFileExists;
use super::load::LoadedState;
use super::position_files::read_small;
use crate::raft::{Configuration, ServerId};
use rustix::fs::{AtFlags, CWD, StatxFlags, statfs, statx};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Name of the file that states its own birth time and inode number. C dqlite ignores the file.
pub(super) const FILE_IDENTITY: &str = "file-identity";
/// Magic numbers of file systems that keep inode numbers across mounts: ext2 to ext4, XFS, Btrfs, ZFS, F2FS
/// and tmpfs. Others may not, for example FAT, SMB, overlayfs and FUSE.
const STABLE_INODES: [u32; 6] = [0xEF53, 0x5846_5342, 0x9123_683E, 0x2FC1_2FC1, 0xF2F5_2010, 0x0102_1994];

/// The properties that distinguish a file from its copies. The value 0 means that a property is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileIdentity {
    birth_ns: i128,
    inode: u64,
}

impl FileIdentity {
    fn of(path: &Path) -> io::Result<FileIdentity> {
        let inode = path.metadata()?.ino();
        let birth_ns = match statx(CWD, path, AtFlags::empty(), StatxFlags::BTIME) {
            Ok(found) if found.stx_mask & StatxFlags::BTIME.bits() != 0 => {
                i128::from(found.stx_btime.tv_sec) * 1_000_000_000 + i128::from(found.stx_btime.tv_nsec)
            }
            _ => 0,
        };
        Ok(FileIdentity { birth_ns, inode })
    }

    /// Whether `found` is certainly another file than the one that had this identity.
    fn differs_from(self, found: FileIdentity) -> bool {
        let has_birth_times = self.birth_ns != 0 && found.birth_ns != 0;
        has_birth_times && self.birth_ns != found.birth_ns || self.inode != 0 && self.inode != found.inode
    }

    fn encode(self) -> String {
        let text = format!("{} {}", self.birth_ns, self.inode);
        format!("{text} {}\n", crc(text.as_bytes()))
    }

    fn decode(bytes: &[u8]) -> Option<FileIdentity> {
        let mut words = std::str::from_utf8(bytes).ok()?.split(' ');
        let identity =
            FileIdentity { birth_ns: words.next()?.parse().ok()?, inode: words.next()?.parse().ok()? };
        (identity.encode().as_bytes() == bytes).then_some(identity)
    }
}

impl LockedDirectory {
    /// Gives the server `own` amnesia if this directory is a copy and may lack what other voters have.
    /// Returns whether it has done so. `loaded` is the content of the directory.
    pub fn detect_copy<T>(&self, own: ServerId, loaded: &mut LoadedState<T>) -> Result<bool, Error> {
        let must_catch_up = !loaded.has_amnesia && self.is_copy() && has_other_voters(own, loaded);
        if must_catch_up {
            // The amnesia must be durable before the evidence is replaced.
            set_amnesia_mark(&*self.fs, &self.path, true)?;
            loaded.has_amnesia = true;
        }
        self.renew_file_identity();
        Ok(must_catch_up)
    }

    /// Removes the file `file-identity`, for a node that does not keep that file up to date.
    pub fn end_copy_detection(&self) {
        if self.has_file_identity() {
            // If the file stays, a later start may catch up without need.
            let _ = self.fs.remove(&self.path.join(FILE_IDENTITY));
        }
    }

    fn has_file_identity(&self) -> bool {
        self.fs.size(&self.path.join(FILE_IDENTITY)).is_ok()
    }

    fn is_copy(&self) -> bool {
        let stated = read_small(&*self.fs, &self.path, FILE_IDENTITY);
        let stated = stated.and_then(|bytes| FileIdentity::decode(&bytes));
        let found = FileIdentity::of(&self.path.join(FILE_IDENTITY)).ok();
        stated.zip(found).is_some_and(|(stated, found)| stated.differs_from(found))
    }

    /// Replaces `file-identity` by a new file. Nothing is synced, because a power failure leaves the old
    /// file, the new file or a damaged one, and none of them makes an original look like a copy. A failure is
    /// only logged, because a node must be able to start and stop on a full disk.
    fn renew_file_identity(&self) {
        let temporary = self.path.join(format!("{TEMPORARY_PREFIX}{FILE_IDENTITY}"));
        let renew = || {
            let file = self.fs.create(&temporary, IfFileExists::Replace)?;
            let mut identity = FileIdentity::of(&temporary)?;
            if !statfs(&self.path).is_ok_and(|found| STABLE_INODES.contains(&(found.f_type as u32))) {
                identity.inode = 0;
            }
            file.write_at(identity.encode().as_bytes(), 0)?;
            self.fs.rename(&temporary, &self.path.join(FILE_IDENTITY))
        };
        if let Err(error) = renew() {
            tracing::debug!(%error, "the file {FILE_IDENTITY} was not renewed");
            let _ = self.fs.remove(&temporary);
        }
    }
}

impl Store {
    /// Makes the copies that were taken while the node ran recognisable, even if they are later written over
    /// the original files. Blocks on the disk, and is meant for a node that stops.
    pub fn outdate_copies(&self) {
        if self.directory.has_file_identity() && !self.directory.is_copy() {
            self.directory.renew_file_identity();
        }
    }
}

/// Whether the newest configuration in `loaded` has another voter than `own`.
fn has_other_voters<T>(own: ServerId, loaded: &LoadedState<T>) -> bool {
    let newest = match loaded.log.changes().last() {
        Some((_, payload)) => Configuration::decode(payload.clone()).ok(),
        None => loaded.snapshot.as_ref().map(|snapshot| snapshot.point.configuration.clone()),
    };
    newest.is_some_and(|newest| newest.voters().any(|voter| voter.id != own))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{ConfiguredServer, RaftRole};
    use crate::store::{AutoRecovery, DataDirectory};
    use std::fs;
    use tempfile::{TempDir, tempdir};

    fn voters(count: u64) -> Configuration {
        let voter =
            |id| ConfiguredServer { id: ServerId(id), address: format!("s{id}"), role: RaftRole::Voter };
        Configuration { servers: (1..=count).map(voter).collect() }
    }

    fn lock(directory: &TempDir) -> LockedDirectory {
        DataDirectory::open(directory.path()).unwrap().lock().unwrap()
    }

    /// Loads the directory as server 1 does, and returns whether that server has amnesia.
    fn start(directory: &TempDir) -> bool {
        let mut locked = lock(directory);
        let mut loaded = locked.load(AutoRecovery::Off).unwrap();
        locked.detect_copy(ServerId(1), &mut loaded).unwrap();
        loaded.has_amnesia
    }

    fn original(count: u64) -> TempDir {
        let directory = tempdir().unwrap();
        lock(&directory).bootstrap(&voters(count)).unwrap();
        assert!(!start(&directory), "a directory without the file starts normally");
        directory
    }

    fn copy(from: &TempDir, to: &TempDir) {
        for file in fs::read_dir(from.path()).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), to.path().join(file.file_name())).unwrap();
        }
    }

    fn copy_of(from: &TempDir) -> TempDir {
        let to = tempdir().unwrap();
        copy(from, &to);
        to
    }

    #[test]
    fn a_copy_has_amnesia_also_after_a_restart_unless_it_is_the_only_voter() {
        let original = original(3);
        let copy = copy_of(&original);
        assert!(start(&copy) && start(&copy) && !start(&original));
        assert!(!start(&copy_of(&self::original(1))));
    }

    #[test]
    fn a_copy_that_is_written_over_the_original_is_detected() {
        let original = original(3);
        let older = copy_of(&original);
        assert!(!start(&original));
        copy(&older, &original);
        assert!(start(&original));
    }

    #[test]
    fn copies_of_a_recovered_directory_may_vote() {
        let survivor = copy_of(&original(3));
        lock(&survivor).recover(&voters(2), AutoRecovery::Off).unwrap();
        assert!(!start(&copy_of(&survivor)) && !start(&survivor));
    }

    #[test]
    fn only_known_properties_and_an_intact_file_count() {
        let identity = |birth_ns, inode| FileIdentity { birth_ns, inode };
        assert!(identity(5, 7).differs_from(identity(6, 7)), "a reused inode");
        assert!(identity(0, 7).differs_from(identity(0, 8)), "no birth times");
        assert!(!identity(5, 0).differs_from(identity(5, 8)), "unstable inodes");
        assert!(!identity(5, 7).differs_from(identity(0, 7)), "a sandbox hides the birth time");
        assert!(!identity(0, 0).differs_from(identity(6, 8)));
        let text = identity(5, 7).encode();
        assert_eq!(FileIdentity::decode(text.as_bytes()), Some(identity(5, 7)));
        assert_eq!(FileIdentity::decode(text.replacen('5', "4", 1).as_bytes()), None);
    }
}
