//! Writes a new certificate and its private key to two files, for `dqlite certificate`.
//!
//! An existing file is never overwritten, because it may hold a key that is in use. If either file cannot be
//! written, this module removes what it has created. Otherwise a leftover file would make the operator's next
//! attempt fail.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};

use crate::files::beside;

/// The paths of a certificate file and of its key file.
pub struct KeyPairFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl KeyPairFiles {
    /// Returns the paths `<stem>.crt` and `<stem>.key`. Fails if `stem` has no file name, for example because
    /// it ends with a slash.
    pub fn at(stem: &Path) -> Result<KeyPairFiles> {
        if stem.as_os_str().as_bytes().ends_with(b"/") || stem.file_name().is_none() {
            let example = stem.join("NAME");
            bail!("--out needs the name of the files too, as in {}", example.display());
        }
        Ok(KeyPairFiles { certificate: beside(stem, ".crt"), key: beside(stem, ".key") })
    }

    /// Creates and syncs both files, or neither. Only the owner can read the key file. Fails if either path
    /// exists, even as a dangling symbolic link.
    pub fn create(&self, certificates: &str, key: &str) -> Result<()> {
        create(&self.key, key, 0o600)?;
        let created = create(&self.certificate, certificates, 0o644);
        if created.is_err() {
            let _ = fs::remove_file(&self.key);
        }
        created
    }

    /// Removes the files that [`KeyPairFiles::create`] has written, so that the command can be repeated.
    pub fn remove(&self) {
        let _ = fs::remove_file(&self.certificate);
        let _ = fs::remove_file(&self.key);
    }
}

/// Creates a new file with the permissions `mode`, and syncs the file and its directory. Removes the file
/// again if writing or syncing fails.
fn create(path: &Path, text: &str, mode: u32) -> Result<()> {
    let explain = |error: io::Error| match error.kind() {
        ErrorKind::AlreadyExists => anyhow!(
            "{} exists already, and nothing was written. For another certificate, name new files with --out",
            path.display()
        ),
        _ => anyhow!(error).context(format!("cannot write {}", path.display())),
    };
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path).map_err(explain)?;
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    let written = written.and_then(|()| File::open(directory.unwrap_or(Path::new(".")))?.sync_all());
    if written.is_err() {
        let _ = fs::remove_file(path);
    }
    written.map_err(explain)
}
