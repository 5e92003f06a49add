//! Owner, mode and extended attributes of a file, which the file that takes its place gets too.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use anyhow::{Context, Result};
use rustix::fs::{XattrFlags, fsetxattr, getxattr, listxattr};

use crate::error::Reword;

/// Largest extended attribute in Linux, and the longest list of their names, in bytes.
const ATTRIBUTE_SIZE_MAX: usize = 64 << 10;

/// Rights of a file.
pub struct Access {
    metadata: Metadata,
    /// Names and values. Access control lists and the labels of SELinux are among them.
    attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Access {
    /// Reads those of a file.
    pub fn of(path: &Path) -> Result<Access> {
        let metadata = path.metadata().with_context(|| path.display().to_string())?;
        let mut names = vec![0; ATTRIBUTE_SIZE_MAX];
        // Not every file system has attributes.
        let length = listxattr(path, &mut names[..]).unwrap_or(0);
        let attribute = |name: &[u8]| {
            let mut value = vec![0; ATTRIBUTE_SIZE_MAX];
            let length = getxattr(path, name, &mut value[..]).ok()?;
            Some((name.to_vec(), value[..length].to_vec()))
        };
        let attributes = names[..length].split(|&byte| byte == 0).filter_map(attribute).collect();
        Ok(Access { metadata, attributes })
    }

    /// Gives a file the owner and the group.
    pub fn give_owner(&self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.metadata.uid()), Some(self.metadata.gid()))
    }

    /// Gives a file the owner and the group, or returns the refusal of a move of the file at `path`.
    pub fn demand_owner(&self, file: &File, path: &Path) -> Result<()> {
        self.give_owner(file).reword(|error| {
            let shown = path.display();
            format!(
                "{shown} would lose its owner or group ({error}): run the command as its owner, or as root"
            )
        })
    }

    /// Gives a file the mode, and the attributes that this process may set.
    pub fn give_rights(&self, file: &File) -> io::Result<()> {
        for (name, value) in &self.attributes {
            let _ = fsetxattr(file, &name[..], value, XattrFlags::empty());
        }
        file.set_permissions(self.metadata.permissions())
    }
}
