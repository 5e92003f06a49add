//! Copies the owner, mode and extended attributes of a file to the file that replaces it.
//!
//! `dqlite link` replaces an application's SQLite file with a small text file that names a database in a
//! cluster, and can also reverse that. It writes a new file and renames it over the old file. The new file
//! would belong to the user who runs the command, often root, and have default permissions. The application
//! could then lose access to its database, or other users could gain access. So the command reads the old
//! file's metadata into a [`FileAccess`], and applies that metadata to the new file before the rename.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use anyhow::{Context, Result};
use rustix::fs::{XattrFlags, fsetxattr, getxattr, listxattr};

use crate::error::Reword;

/// Linux's limit in bytes for the value of an extended attribute, and also for the list of attribute names.
const ATTRIBUTE_SIZE_MAX: usize = 64 << 10;

/// The owner, group, mode and extended attributes of a file.
pub struct FileAccess {
    metadata: Metadata,
    /// Names and values of the extended attributes, which include POSIX ACLs and SELinux labels.
    attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

impl FileAccess {
    /// Reads the metadata of the file at `path`. Extended attributes that cannot be read are left out.
    pub fn of(path: &Path) -> Result<FileAccess> {
        let metadata = path.metadata().with_context(|| path.display().to_string())?;
        let mut names = vec![0; ATTRIBUTE_SIZE_MAX];
        // Some file systems do not support extended attributes.
        let length = listxattr(path, &mut names[..]).unwrap_or(0);
        let attribute = |name: &[u8]| {
            let mut value = vec![0; ATTRIBUTE_SIZE_MAX];
            let length = getxattr(path, name, &mut value[..]).ok()?;
            Some((name.to_vec(), value[..length].to_vec()))
        };
        let attributes = names[..length].split(|&byte| byte == 0).filter_map(attribute).collect();
        Ok(FileAccess { metadata, attributes })
    }

    /// Sets the owner and the group of `file`.
    pub fn give_owner(&self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.metadata.uid()), Some(self.metadata.gid()))
    }

    /// Like [`FileAccess::give_owner`], but the error tells the user that the file at `path` cannot be
    /// replaced without losing its owner.
    pub fn demand_owner(&self, file: &File, path: &Path) -> Result<()> {
        self.give_owner(file).reword(|error| {
            let shown = path.display();
            format!(
                "{shown} would lose its owner or group if this user replaced it ({error}). Run the \
                 command as the owner of the file, or as root"
            )
        })
    }

    /// Sets the mode of `file`, and those extended attributes that this process is allowed to set.
    pub fn give_rights(&self, file: &File) -> io::Result<()> {
        for (name, value) in &self.attributes {
            let _ = fsetxattr(file, &name[..], value, XattrFlags::empty());
        }
        file.set_permissions(self.metadata.permissions())
    }
}
