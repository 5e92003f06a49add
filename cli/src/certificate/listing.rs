//! Line of a client in the file of rights, which the nodes read.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use dqlite::Rights;
use dqlite::tooling::rights::{read_rights, rights_path};

/// Rights of a name in the file of rights, and what must be appended to that.
pub struct Listing {
    pub path: PathBuf,
    pub rights: Rights,
    /// Empty if the file has these rights already, as at the renewal of a certificate.
    addition: String,
}

impl Listing {
    /// Finds a name in the file beside the certificate of the cluster. Fails if it is revoked there, or has
    /// other rights than the `wanted` ones: the file decides, for all certificates with that name.
    pub fn find(certificate: &Path, name: &str, wanted: Option<&Rights>) -> Result<Option<Listing>> {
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
        Ok(Some(Listing { path, rights, addition: String::new() }))
    }

    /// Prepares the line of a name that the file does not have.
    pub fn prepare(certificate: &Path, name: &str, rights: Rights) -> Result<Listing> {
        let path = rights_path(certificate);
        let shown = path.display();
        let line = format!("{name}={rights}\n");
        let addition = match fs::read(&path).unwrap_or_default() {
            old if old.contains(&0) => bail!("{shown} is in UTF-16: convert it to UTF-8"),
            old if old.last().is_some_and(|last| *last != b'\n') => format!("\n{line}"),
            _ => line,
        };
        Ok(Listing { path, rights, addition })
    }

    /// Appends the line. A part of it could give greater rights, so a failure removes that part.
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
    written.inspect_err(|_| drop(file.set_len(size)))
}
