//! Links as programs treat them: removed, emptied, replaced or copied like any database file.
//! `link_file.rs` has the formats.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use dqlite_client::main_file::codes::READONLY_DBMOVED;
use dqlite_client::main_file::{Error, PAGE_SIZE, error};
use rustix::fs::{Access, AtFlags, CWD, accessat};

use crate::link_file::{COPIES, DIRECTORY, LINK_BYTES_MAX, ORIGINAL, Typo, Uri, has_stray_edge, record_path};

/// Way to a database of a cluster.
pub struct Link {
    /// The URI, whose paths do not depend on the place of a link file.
    pub uri: Uri,
    /// Warning for the first write, because this is a copy of a link.
    pub write_warning: Option<String>,
    /// Path of the link file, unless the program has named a URI.
    pub path: Option<PathBuf>,
    /// Likely typing error, of which opening warns.
    pub typo: Option<Typo>,
}

impl From<Uri> for Link {
    fn from(uri: Uri) -> Link {
        // SQLite has decoded the escapes, so a blank that is meant looks the same.
        let typo = has_stray_edge(&uri.name).then(|| Typo {
            text: format!("the name {:?} begins or ends with a blank or a quote", uri.name),
            forbids_creation: false,
        });
        Link { uri, write_warning: None, path: None, typo }
    }
}

impl Link {
    /// Reads the content of a link file. Fails for a copy of a link that refuses copies.
    pub fn read(content: &[u8], path: &Path, record: Option<Record>) -> Result<Link, String> {
        let link = Link::at(Uri::from_link(content)?, path, record.as_ref())?;
        Ok(Link { typo: Typo::find(content), ..link })
    }

    fn at(mut uri: Uri, path: &Path, record: Option<&Record>) -> Result<Link, String> {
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

/// Hidden file that says which link a path has had.
pub struct Record {
    /// The URI of the link.
    uri: Uri,
    directory_inode: Option<u64>,
}

impl Record {
    /// Reads the record of a path, if it has one.
    pub fn beside(link: &Path) -> Result<Option<Record>, String> {
        let path = record_path(link);
        // Most paths have none, and must not take a descriptor for it.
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
        Ok(Some(Record { uri, directory_inode }))
    }

    /// Whether the link from `original` has come to this path with its directory, and is no copy.
    fn has_moved_with(&self, original: &str, link: &Path) -> bool {
        let inode = link.parent().and_then(|directory| directory.metadata().ok()).map(|found| found.ino());
        self.uri.parameter(ORIGINAL) == Some(original) && inode.is_some() && inode == self.directory_inode
    }

    /// Returns the warning for a path whose link is missing or empty.
    pub fn explain(&self, link: &Path) -> String {
        format!(
            "the link {} was removed or emptied. The path still leads to the database {:?} of the cluster, \
             which has kept its data. For a local database, remove {} too",
            link.display(),
            self.uri.name,
            record_path(link).display()
        )
    }

    /// Writes the link again if the program wants to write, so that no SQLite without the extension makes a
    /// local database there. Returns whether the program has the right to write.
    pub fn restore(&self, link: &Path, wants_to_write: bool) -> bool {
        let may_write = |path: &Path| accessat(CWD, path, Access::WRITE_OK, AtFlags::EACCESS).is_ok();
        if wants_to_write {
            // The record alone leads to the cluster too.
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
            created => created.inspect(|file| {
                // Only root may give a file away, and only then would the owner lose the right to write.
                let _ = fchown(file, Some(record.uid()), Some(record.gid()));
                let _ = file.set_permissions(record.permissions());
            })?,
        };
        // Another process may have been faster. Two that write at once write the same bytes.
        if file.metadata()?.len() > 1 {
            return Ok(());
        }
        file.write_all(format!("{}\n", self.uri).as_bytes())
    }

    /// Returns the link that the path has had.
    pub fn into_link(self, path: &Path) -> Result<Link, String> {
        Link::at(self.uri.clone(), path, Some(&self))
    }
}

/// Returns the warning for a path that has a record and a local database.
pub fn replaced(link: &Path) -> String {
    format!(
        "{} has been a link to a cluster, and is a local file now: what is written to it is NOT replicated. \
         `dqlite link --move` moves it in. If it shall stay local, remove {}",
        link.display(),
        record_path(link).display()
    )
}

/// Fails if `dqlite link --move-back` has put the database in place of the link. That command holds the write
/// lock meanwhile, so a writer that asks this under the lock commits nothing that the file would lack.
pub fn check_not_moved_back(link: &Path) -> Result<(), Error> {
    // The size tells a database. Opening and closing it would release the locks that the program has on it.
    let has_pages = link.metadata().is_ok_and(|found| found.len() > 0 && found.len() % PAGE_SIZE as u64 == 0);
    if has_pages && !record_path(link).exists() {
        let problem =
            format!("{} is a local database now, and no link any more: open it again", link.display());
        return Err(error(READONLY_DBMOVED, problem));
    }
    Ok(())
}

/// Makes the relative paths in a link file start at its directory.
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
