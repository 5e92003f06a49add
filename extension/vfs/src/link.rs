//! Follows [link files], and copes with applications that delete, empty, replace or copy them.
//!
//! A link file is a small text file that stands in place of an SQLite file and contains the URI of a database
//! in a dqlite cluster. An application takes it for the database itself. If the application deleted the file
//! and opened the path again, SQLite would create a local database, and later writes would silently not be
//! replicated. If it copied the file as a backup, writes to the "copy" would change the original database.
//!
//! The command `dqlite link`, which creates link files, therefore also writes a hidden file next to the link,
//! called the *record* (`.app.db.dqlite` for `app.db`). The record contains the same URI, and survives when
//! the application deletes or overwrites the link. When the application opens `app.db` and the record exists:
//!
//! * If `app.db` is missing or empty, our SQLite extension takes the URI from the record, so the path still
//!   leads to the cluster. The extension prints a warning, and recreates the link file if the application
//!   opens it for writing.
//! * If `app.db` has become an ordinary SQLite database, the extension uses that local database and warns
//!   that it is not replicated.
//!
//! To make copies recognizable, `dqlite link` stores the link's own path in the link file. For example, after
//! `cp /data/app.db /data/backup.db`, the file `backup.db` still contains the path `/data/app.db`. The first
//! write through `backup.db` then prints a warning. If the URI has the parameter `copies=refuse`, opening
//! `backup.db` fails instead.
//!
//! `client/src/link_file.rs` defines the file formats.
//!
//! [link files]: ../../../docs/glossary.md#link-file

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use dqlite_client::main_file::codes::READONLY_DBMOVED;
use dqlite_client::main_file::{Error, PAGE_SIZE, error};
use rustix::fs::{Access, AtFlags, CWD, accessat};

use crate::link_file::{COPIES, DIRECTORY, LINK_BYTES_MAX, ORIGINAL, Typo, Uri, has_stray_edge, record_path};

/// The location of a database in a cluster, taken from a link file or from a URI.
pub struct Link {
    /// The URI of the database. Relative file paths in a link file have been resolved against the link's
    /// directory.
    pub uri: Uri,
    /// A warning to print at the first write. Set if the link file is a copy of another link file.
    pub write_warning: Option<String>,
    /// Path of the link file. `None` if the application passed a URI.
    pub path: Option<PathBuf>,
    /// A likely typing error in the URI, which causes a warning when the database is opened.
    pub typo: Option<Typo>,
}

impl From<Uri> for Link {
    fn from(uri: Uri) -> Link {
        // Only warn. SQLite has already decoded the percent escapes, so an intended blank cannot be told from
        // a mistyped one.
        let typo = has_stray_edge(&uri.name).then(|| Typo {
            text: format!("the name {:?} begins or ends with a blank or a quote", uri.name),
            forbids_creation: false,
        });
        Link { uri, write_warning: None, path: None, typo }
    }
}

impl Link {
    /// Parses `content`, the content of the link file at `path`. Also fails if the file is a copy of a link
    /// that has `copies=refuse`.
    pub fn read(content: &[u8], path: &Path, record: Option<LinkRecord>) -> Result<Link, String> {
        let link = Link::at(Uri::from_link(content)?, path, record.as_ref())?;
        Ok(Link { typo: Typo::find(content), ..link })
    }

    fn at(mut uri: Uri, path: &Path, record: Option<&LinkRecord>) -> Result<Link, String> {
        let has_moved = |original| record.is_some_and(|record| record.has_moved_with(original, path));
        let original = uri.parameter(ORIGINAL);
        let original =
            original.filter(|original| *original != path.to_string_lossy() && !has_moved(original));
        let write_warning = original.map(|original| {
            format!(
                "{} is a copy of the link {original}, and no copy of the data: it leads to the same database \
                 {:?} of the cluster, so a write changes the original. `dqlite backup` copies the data; \
                 `dqlite link` makes this path a link of its own",
                path.display(),
                uri.name
            )
        });
        match write_warning {
            Some(reason) if uri.parameter(COPIES) == Some("refuse") => Err(reason),
            _ => {
                resolve_files(&mut uri, path);
                Ok(Link { uri, write_warning, path: Some(path.into()), typo: None })
            }
        }
    }
}

/// The content of a link's record: the hidden file next to a link file that remembers where the link leads,
/// even after the link file is deleted.
pub struct LinkRecord {
    /// The URI of the link.
    uri: Uri,
    /// Inode number of the directory in which the link was created.
    directory_inode: Option<u64>,
}

impl LinkRecord {
    /// Reads the record that belongs to the path `link`. Returns `None` if the path has no record.
    pub fn beside(link: &Path) -> Result<Option<LinkRecord>, String> {
        let path = record_path(link);
        // Most paths are local databases without a record. Opening those must not need an extra file
        // descriptor.
        if !path.is_file() {
            return Ok(None);
        }
        let mut content = Vec::new();
        let read =
            File::open(&path).and_then(|file| file.take(LINK_BYTES_MAX as u64 + 1).read_to_end(&mut content));
        let uri = read.map_err(|error| error.to_string()).and_then(|_| Uri::from_link(&content));
        let mut uri = uri.map_err(|reason| {
            let path = path.display();
            format!("its link is gone, and the record {path} cannot be read ({reason}): repeat `dqlite link`")
        })?;
        let directory_inode = uri.parameter(DIRECTORY).and_then(|inode| inode.parse().ok());
        uri.parameters.retain(|(name, _)| name != DIRECTORY);
        Ok(Some(LinkRecord { uri, directory_inode }))
    }

    /// Whether the link that was created at `original` is at `link` because its directory was moved or
    /// mounted elsewhere, rather than because the link was copied.
    ///
    /// In both cases the link is not at the path that it names. But a directory keeps its inode number when
    /// it is moved, and the record contains the inode number of the directory in which the link was created.
    fn has_moved_with(&self, original: &str, link: &Path) -> bool {
        let inode = link.parent().and_then(|directory| directory.metadata().ok()).map(|found| found.ino());
        self.uri.parameter(ORIGINAL) == Some(original) && inode.is_some() && inode == self.directory_inode
    }

    /// Returns the warning for a path whose link file is missing or empty.
    pub fn explain(&self, link: &Path) -> String {
        format!(
            "the link {} was removed or emptied. The path still leads to the database {:?} of the cluster, \
             which has kept its data. For a local database, remove {} too",
            link.display(),
            self.uri.name,
            record_path(link).display()
        )
    }

    /// Recreates the missing or empty link file if the application opens it for writing. Returns whether the
    /// file permissions allow the application to write.
    ///
    /// Without the link file, an SQLite that lacks the extension would create a local database at this path.
    pub fn restore(&self, link: &Path, wants_to_write: bool) -> bool {
        let may_write = |path: &Path| accessat(CWD, path, Access::WRITE_OK, AtFlags::EACCESS).is_ok();
        if wants_to_write {
            // A failure is harmless here, because the record is enough to reach the cluster.
            let _ = self.write(link);
        }
        if link.exists() { may_write(link) } else { may_write(&record_path(link)) }
    }

    fn write(&self, link: &Path) -> io::Result<()> {
        dqlite_protocol::host::occupy_standard_descriptors();
        let record = fs::metadata(record_path(link))?;
        let mut file = match OpenOptions::new().write(true).create_new(true).mode(record.mode()).open(link) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                OpenOptions::new().write(true).open(link)?
            }
            created => {
                let file = created?;
                // Copy the record's owner and permissions. Only root can change the owner, but only a file
                // created by root would take the right to write away from the original owner.
                let _ = fchown(&file, Some(record.uid()), Some(record.gid()));
                let _ = file.set_permissions(record.permissions());
                file
            }
        };
        // Another process may have restored the link already. If two processes write at once, they write the
        // same bytes.
        if file.metadata()?.len() > 1 {
            return Ok(());
        }
        file.write_all(format!("{}\n", self.uri).as_bytes())
    }

    /// Returns the link that the record remembers for `path`.
    pub fn into_link(self, path: &Path) -> Result<Link, String> {
        Link::at(self.uri.clone(), path, Some(&self))
    }
}

/// Returns the warning for a path that has a record, but where a local database has replaced the link file.
pub fn replaced(link: &Path) -> String {
    format!(
        "{} has been a link to a cluster, and is a local file now: what is written to it is NOT replicated. \
         `dqlite link --move` moves it in. If it shall stay local, remove {}",
        link.display(),
        record_path(link).display()
    )
}

/// Fails if `dqlite link --move-back` has replaced the link file with a local copy of the database.
///
/// `dqlite link --move-back` holds the database's write lock while it compares its copy with the database and
/// replaces the link file. A writer calls this check after it has acquired the same lock, so it cannot commit
/// anything to the cluster that the local file would lack.
pub fn check_not_moved_back(link: &Path) -> Result<(), Error> {
    // Recognize a database by its size alone. Opening and closing the file would release the POSIX locks that
    // the application holds on it.
    let has_pages = link.metadata().is_ok_and(|found| found.len() > 0 && found.len() % PAGE_SIZE as u64 == 0);
    if has_pages && !record_path(link).exists() {
        let problem =
            format!("{} is a local database now, and no link any more: open it again", link.display());
        return Err(error(READONLY_DBMOVED, problem));
    }
    Ok(())
}

/// Resolves the relative file paths in `uri` (certificate, key, and a `file://` list of servers) against the
/// directory of the link file.
fn resolve_files(uri: &mut Uri, link: &Path) {
    for (name, value) in &mut uri.parameters {
        let prefix = match name.as_str() {
            "cert" | "key" => "",
            "servers" => "file://",
            _ => continue,
        };
        if let Some(path) = value.strip_prefix(prefix).filter(|path| !path.is_empty()) {
            *value = format!("{prefix}{}", link.parent().unwrap_or(link).join(path).display());
        }
    }
}
