//! Detects and repairs damage to the two files that store a running server's [identity](super::identity) and
//! its list of peers.
//!
//! These files, for example `info.yaml` and `cluster.yaml`, are needed only at startup. If one of them were
//! deleted or corrupted while the server runs, nobody would notice until the next start fails. A running
//! server still has their content in memory. So its background thread `dqlite/server` rereads both files
//! periodically, rewrites a file that is missing or damaged, and reports the damage to the operator.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::identity::IdentityFormat;
use super::membership_thread::StoreServers;
use super::start::Started;
use crate::client::Server;
use crate::client::server_list::files::FileError;
use crate::node::{LOCK_NAME, Observer};

/// The identity file and the list of servers of one running server, with the content that they should have.
pub struct OwnFiles {
    directory: PathBuf,
    /// The inode of the directory's lock file at the start. It shows whether the path still leads to the same
    /// data directory.
    lock_inode: Option<u64>,
    form: IdentityFormat,
    own: Server,
    observer: Observer,
    /// The last stored list of servers, and the function that writes the list.
    list: Mutex<(Vec<Server>, StoreServers)>,
}

impl OwnFiles {
    /// Creates the checker for a node that has started. `store` writes the list of servers to its file.
    pub fn new(started: &Started, directory: &Path, form: IdentityFormat, store: StoreServers) -> OwnFiles {
        OwnFiles {
            directory: directory.to_owned(),
            lock_inode: lock_inode(directory),
            form,
            own: started.identity.own.clone(),
            observer: started.observer.clone(),
            list: Mutex::new((started.identity.known.clone(), store)),
        }
    }

    /// Replaces the list of servers. Checks the old file first, so that overwriting it does not hide damage.
    pub fn store_servers(&self, servers: &[Server]) -> Result<(), FileError> {
        self.scrub_list();
        let (last, store) = &mut *self.list.lock();
        *last = servers.to_vec();
        store(servers)
    }

    /// Checks both files. Rewrites and reports each file that is missing or damaged.
    pub fn scrub(&self) {
        let OwnFiles { directory, form, own, .. } = self;
        let is_own = |found: Server| found.id == own.id && found.address == own.address;
        let found = form.read_identity(directory).map(|found| found.is_some_and(is_own));
        self.rewrite_if_damaged(form.identity_file(), found, || {
            form.write_identity(directory, own.id, &own.address)
        });
        self.scrub_list();
    }

    fn scrub_list(&self) {
        let (last, store) = &mut *self.list.lock();
        let found = self.form.read_list(&self.directory).map(|found| found.is_some() || last.is_empty());
        self.rewrite_if_damaged(self.form.list_file(), found, || store(last));
    }

    fn rewrite_if_damaged(
        &self,
        name: &str,
        is_sound: Result<bool, FileError>,
        write: impl FnOnce() -> Result<(), FileError>,
    ) {
        // An I/O error while reading does not prove damage. And if the lock file has another inode, the path
        // leads to another node's directory, which must not be overwritten.
        let is_damaged = matches!(is_sound, Ok(false) | Err(FileError::Content { .. }));
        if is_damaged && lock_inode(&self.directory) == self.lock_inode {
            self.observer.note_rewritten(format!("{name} is missing or has changed"), write());
        }
    }
}

fn lock_inode(directory: &Path) -> Option<u64> {
    directory.join(LOCK_NAME).metadata().ok().map(|file| file.ino())
}
