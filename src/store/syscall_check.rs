//! Checks at startup that the process is allowed to make the system calls that the Raft log needs.
//!
//! A sandbox, such as a seccomp profile or systemd's `SystemCallFilter`, may deny a call like `ftruncate` or
//! `rename`. The node might first need that call hours after its start, and would then have to halt as if its
//! disk had failed. So the start tries each essential call once, in a harmless form, and fails at once with a
//! message that names the denied call.

use super::directory::{LOCK_NAME, LockedDirectory};
use super::error::{Error, is_shortage};
use super::fs::{open_existing, temporary_path};
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;

impl LockedDirectory {
    /// Makes each system call for which the store has no fallback, in a form that changes nothing. The calls
    /// use the existing lock file, so the check works on a full disk too.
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
