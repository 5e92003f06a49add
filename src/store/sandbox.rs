//! Check at the start that the process may make the system calls of the store. A sandbox that denies one
//! would otherwise stop the node when it first needs that call, which may be hours later.

use super::directory::{LOCK_NAME, LockedDirectory};
use super::error::{Error, is_shortage};
use super::fs::{open_existing, temporary_path};
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;

impl LockedDirectory {
    /// Makes each call that has no substitute, in a form that changes nothing. Uses the lock file, so that a
    /// full disk does not matter.
    pub fn check_system_calls(&self) -> Result<(), Error> {
        let path = self.path.join(LOCK_NAME);
        let file = open_existing(fs::OpenOptions::new().read(true).write(true), &path);
        let file = file.map_err(|error| Error::disk("open", &path, &error))?;
        let remove_nothing = || match fs::remove_file(temporary_path(&self.path, "absent")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        };
        let calls: [(&str, &dyn Fn() -> io::Result<()>); 7] = [
            ("pread", &|| file.read_at(&mut [0], 0).map(drop)),
            ("pwrite", &|| file.write_at(&[], 0).map(drop)),
            ("ftruncate", &|| file.set_len(0)),
            ("fdatasync", &|| file.sync_data()),
            ("fsync", &|| file.sync_all()),
            ("rename", &|| fs::rename(&path, &path)),
            ("unlink", &remove_nothing),
        ];
        for (name, call) in calls {
            if let Some(error) = call().err().filter(|error| !is_shortage(error)) {
                return Err(Error::Disk(format!(
                    "the node needs the system call {name}, which fails in {}: {error}. Allow it in the \
                     sandbox of this process (seccomp profile, SystemCallFilter, Landlock); without a \
                     sandbox, check the file system and the disk",
                    self.path.display()
                )));
            }
        }
        Ok(())
    }
}
