//! Builds the attributes that `stat` shows for the files of the [mount].
//!
//! A database in the cluster has no Unix owner or mode. All databases therefore show the owner and mode from
//! the options `--owner` and `--mode`. The file system is mounted with `default_permissions`, so the kernel
//! checks each access against these attributes, and the mount need not check them itself.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::time::SystemTime;

use dqlite_client::main_file::PAGE_SIZE;
use serde::{Deserialize, Serialize};

use super::fuse::abi::Attributes;

/// Mode bits that allow reading, writing and searching, each for owner, group and others.
const READ_BITS: u16 = 0o444;
const WRITE_BITS: u16 = 0o222;
const SEARCH_BITS: u16 = 0o111;

/// Owner, group and permission bits of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOwnership {
    /// User id of the owner.
    pub user: u32,
    /// Group id of the owner.
    pub group: u32,
    /// Permission bits, such as `0o640`.
    pub mode: u16,
}

impl FileOwnership {
    /// Returns the attributes of a regular file.
    pub(crate) fn file(self, inode: u64, size: u64, modified: SystemTime) -> Attributes {
        let time = modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Attributes {
            inode,
            size,
            blocks: size.div_ceil(512),
            times_s: [time.as_secs(); 3],
            times_ns: [time.subsec_nanos(); 3],
            mode: libc::S_IFREG | u32::from(self.mode),
            links: 1,
            user: self.user,
            group: self.group,
            block_bytes: PAGE_SIZE as u32,
            ..Attributes::default()
        }
    }

    /// Returns the attributes of a symbolic link. Its size is 0, as in `/proc`, because its target changes.
    pub(crate) fn link(self, inode: u64, modified: SystemTime) -> Attributes {
        Attributes { mode: libc::S_IFLNK | 0o777, ..self.file(inode, 0, modified) }
    }

    /// Returns the attributes of a directory. Every user who may read the databases may also search the
    /// directory.
    pub(crate) fn directory(self, inode: u64, modified: SystemTime) -> Attributes {
        let mode = self.mode & (READ_BITS | WRITE_BITS) | (self.mode & READ_BITS) >> 2;
        Attributes { mode: libc::S_IFDIR | u32::from(mode), ..self.file(inode, 0, modified) }
    }

    /// Returns whether the mount can accept a `chown` or `chmod` with these arguments: owner and group stay
    /// the same, and `self` grants no read or write access that the requested mode denies. Such a call
    /// succeeds without an effect, because many applications set a mode at each start.
    pub(crate) fn satisfy(self, user: Option<u32>, group: Option<u32>, mode: Option<u32>) -> bool {
        let granted = u32::from(self.mode & !SEARCH_BITS);
        user.is_none_or(|user| user == self.user)
            && group.is_none_or(|group| group == self.group)
            && mode.is_none_or(|mode| granted & !mode == 0)
    }
}
