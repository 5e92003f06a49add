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
//! * If `app.db` has become an ordinary SQLite database, the extension refuses to open it for writing.
//!
//! To make copies recognizable, `dqlite link` stores the link's own path in the link file. For example, after
//! `cp -a /data /trial`, the file `/trial/app.db` still contains the path `/data/app.db`. Such a copy can
//! read, but its writes fail: people and applications make copies for a trial or as a backup, and do not
//! expect them to change the real data. With the parameter `copies=warn`, a copy may write, and only warns.
//! With `copies=refuse`, opening a copy fails.
//!
//! The SQLite extension opens links by these rules, and `dqlite run --lock-for` checks a link by the same
//! rules. [`crate::link_file`] defines the file formats.
//!
//! [link files]: ../../docs/internals/glossary.md#link-file

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, accessat};

use crate::link_file::{
    COPIES, CREATED, DIRECTORY, LINK_BYTES_MAX, ORIGINAL, Typo, Uri, has_stray_edge, record_path,
};
use crate::link_marker::{LinkMarker, directory_creation_s, directory_inode};
use crate::main_file::codes::READONLY_DBMOVED;
use crate::main_file::{Error, PAGE_SIZE, error};

/// The location of a database in a cluster, taken from a link file or from a URI.
pub struct Link {
    /// The URI of the database. Relative file paths in a link file have been resolved against the link's
    /// directory.
    pub uri: Uri,
    /// A warning to print at the first write. Set if the link file is a copy that has `copies=warn`.
    pub write_warning: Option<String>,
    /// The reason with which writes fail. Set if the link file is any other copy.
    pub write_refusal: Option<String>,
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
        Link { uri, write_warning: None, write_refusal: None, path: None, typo }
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
        let original = uri.parameter(ORIGINAL).filter(|original| is_copy(path, original, record));
        let original = original.map(String::from);
        resolve_files(&mut uri, path);
        let mut link =
            Link { uri, write_warning: None, write_refusal: None, path: Some(path.into()), typo: None };
        let Some(original) = original else { return Ok(link) };
        let explain = |effect| explain_copy(&link.uri, path, &original, effect);
        match link.uri.parameter(COPIES) {
            Some("warn") => link.write_warning = Some(explain("a write changes the original")),
            Some("refuse") => return Err(explain("it cannot be opened")),
            _ => link.write_refusal = Some(explain("it is read-only")),
        }
        Ok(link)
    }
}

/// Returns whether the link file at `path`, which was written at `original`, is a copy.
///
/// A link file is no copy if `original` leads to the same file, as through a symbolic link, or if its
/// directory was moved or mounted elsewhere. A snapshot of a file system has the same inode numbers as a
/// moved directory, so the second exception holds only while no other file is at `original`.
fn is_copy(path: &Path, original: &str, record: Option<&LinkRecord>) -> bool {
    if original == path.to_string_lossy() {
        return false;
    }
    // Compare the places too, because the link file may be missing, with only its record left.
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let place = |path: &Path| Some((identity(path.parent()?)?, path.file_name()?.to_owned()));
    let is_same_place = place(path).is_some_and(|own| Some(own) == place(Path::new(original)));
    match identity(Path::new(original)) {
        _ if is_same_place => false,
        Some(other) => Some(other) != identity(path),
        None => !record.is_some_and(|record| record.has_moved_with(original, path)),
    }
}

/// Returns the message for a copy of a link file, with the command that makes the copy a link of its own.
fn explain_copy(uri: &Uri, path: &Path, original: &str, effect: &str) -> String {
    let path = path.display();
    let name = &uri.name;
    let mut options = String::new();
    for (option, parameter) in [("-s", "servers"), ("-c", "cert"), ("-k", "key")] {
        if let Some(value) = uri.parameter(parameter) {
            options += &format!(" {option} {value}");
        }
    }
    format!(
        "{path} is a copy of the link {original}, and no copy of the data: it leads to the same database \
         {name:?}, so {effect}. To make it a link of its own, run `dqlite link{options} DATABASE {path}`, \
         and confirm. For a trial, first create that DATABASE with `dqlite database copy {name} DATABASE`"
    )
}

/// Reads a link file or its hidden file, up to one byte more than such a file may have.
fn read_link_text(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    File::open(path)?.take(LINK_BYTES_MAX as u64 + 1).read_to_end(&mut content)?;
    Ok(content)
}

/// The hidden file beside a path, which shows that the path is or has been a link.
pub enum HiddenLinkFile {
    Missing,
    Record(LinkRecord),
    /// A [`LinkMarker`], from which the link cannot be restored.
    Marker,
    /// A file that cannot be read or parsed. Contains the message for a path whose link is gone.
    Unreadable(String),
}

impl HiddenLinkFile {
    /// Reads the hidden file that belongs to the path `link`.
    pub fn beside(link: &Path) -> HiddenLinkFile {
        let path = record_path(link);
        // Most paths are local databases without a record. Opening those must not need an extra file
        // descriptor.
        if !path.is_file() {
            return HiddenLinkFile::Missing;
        }
        let content = read_link_text(&path).map_err(|error| error.to_string());
        if let Some(marker) = content.as_deref().ok().and_then(LinkMarker::parse) {
            return if marker.belongs_to(link) { HiddenLinkFile::Marker } else { HiddenLinkFile::Missing };
        }
        match content.and_then(|content| Uri::from_link(&content)) {
            Ok(mut uri) => {
                let [directory_inode, created_s] =
                    [DIRECTORY, CREATED].map(|name| uri.parameter(name)?.parse().ok());
                uri.parameters.retain(|(name, _)| name != DIRECTORY && name != CREATED);
                HiddenLinkFile::Record(LinkRecord { uri, directory_inode, created_s })
            }
            Err(reason) => HiddenLinkFile::Unreadable(format!(
                "its link is gone, and the record {} cannot be read ({reason}): repeat `dqlite link`",
                path.display()
            )),
        }
    }
}

/// The content of a link's record: the hidden file next to a link file that remembers where the link leads,
/// even after the link file is deleted.
pub struct LinkRecord {
    /// The URI of the link.
    uri: Uri,
    /// Inode number and creation time of the directory in which the link was created.
    directory_inode: Option<u64>,
    created_s: Option<u64>,
}

impl LinkRecord {
    /// Whether the link that was created at `original` is at `link` because its directory was moved or
    /// mounted elsewhere, rather than because the link was copied.
    ///
    /// In both cases the link is not at the path that it names. But a directory keeps its inode number and
    /// creation time when it is moved, and the record has those of the directory where the link was created.
    fn has_moved_with(&self, original: &str, link: &Path) -> bool {
        let inode = directory_inode(link);
        self.uri.parameter(ORIGINAL) == Some(original)
            && inode.is_some()
            && inode == self.directory_inode
            && self.created_s.zip(directory_creation_s(link)).is_none_or(|(recorded, own)| recorded == own)
    }

    /// Returns the name of the database to which the link leads.
    pub fn database(&self) -> &str {
        &self.uri.name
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

/// Returns why a path cannot be written, if it has a hidden file, and a local database has replaced its link.
pub fn replaced(link: &Path) -> String {
    format!(
        "its link to a cluster was replaced or removed, and writes to a local file in its place would not be \
         replicated. To use the cluster's database again, put the file aside and repeat `dqlite link`. To \
         use the file without replication, remove {}",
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
