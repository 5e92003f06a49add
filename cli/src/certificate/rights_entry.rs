//! Looks up a client in the rights file, and adds a line for a new client, for `dqlite certificate client`.
//!
//! A client certificate contains a name, but no access rights. The nodes find the rights in the *rights
//! file*, a text file beside the cluster's certificate (`cluster.rights` for `cluster.crt`) with lines such
//! as `reports=read-only`. A line applies to every certificate with that name, so changing the line for a new
//! certificate would also change the rights of all existing ones. This module therefore only appends lines.
//! If the name is already listed with other rights than the operator asks for, the command fails.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use dqlite::Rights;
use dqlite::tooling::rights::{read_rights, rights_path};

/// A client's entry in the rights file, which either exists already or is ready to be appended.
pub struct RightsEntry {
    pub path: PathBuf,
    pub rights: Rights,
    /// The text to append. Empty if the file has the entry already, for example when a certificate is
    /// renewed.
    addition: String,
}

impl RightsEntry {
    /// Looks up `name` in the rights file beside `certificate`. Returns `None` if the name is not listed.
    ///
    /// Fails if the name is revoked (listed without any right), or if `wanted` is given and differs from the
    /// listed rights. The listed rights apply to every certificate with this name, so the new certificate
    /// would not get the rights that the operator expects.
    pub fn find(certificate: &Path, name: &str, wanted: Option<&Rights>) -> Result<Option<RightsEntry>> {
        let path = rights_path(certificate);
        let mut listed = read_rights(&path).map_err(anyhow::Error::msg)?;
        let Some(rights) = listed.remove(name) else { return Ok(None) };
        if rights == Rights::default() || wanted.is_some_and(|wanted| *wanted != rights) {
            bail!(
                "{} has {name}={rights}, which applies to every certificate with this name. Nothing was \
                 written: edit that file, or choose another name",
                path.display()
            );
        }
        Ok(Some(RightsEntry { path, rights, addition: String::new() }))
    }

    /// Prepares the line for a name that is not in the rights file. Nothing is written until
    /// [`RightsEntry::append`] is called. Fails if the file is in UTF-16, because the new line is in UTF-8.
    pub fn prepare(certificate: &Path, name: &str, rights: Rights) -> Result<RightsEntry> {
        let path = rights_path(certificate);
        let shown = path.display();
        let line = format!("{name}={rights}\n");
        let addition = match fs::read(&path).unwrap_or_default() {
            old if old.contains(&0) => bail!("{shown} is in UTF-16: convert it to UTF-8"),
            old if old.last().is_some_and(|last| *last != b'\n') => format!("\n{line}"),
            _ => line,
        };
        Ok(RightsEntry { path, rights, addition })
    }

    /// Appends the prepared line, if there is one, and syncs the file.
    ///
    /// If the write fails, the file is truncated to its previous size, because a partial line could grant
    /// more than the whole line. For example, `app=write-pages:orders` allows one database, but
    /// `app=write-pages` allows all databases.
    pub fn append(&self) -> Result<()> {
        if self.addition.is_empty() {
            return Ok(());
        }
        let file = OpenOptions::new().append(true).create(true).open(&self.path);
        let appended = file.and_then(|file| append_whole(file, &self.addition));
        appended.with_context(|| format!("cannot write {}", self.path.display()))
    }
}

fn append_whole(mut file: File, text: &str) -> io::Result<()> {
    let size = file.metadata()?.len();
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    if written.is_err() {
        let _ = file.set_len(size);
    }
    written
}
