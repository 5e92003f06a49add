//! `.dump ADDRESS DATABASE` of go-dqlite: a database as an SQLite file in the working directory.
//!
//! ADDRESS does not choose the server. A terminal asks before a file is replaced, and a script replaces only
//! an SQLite file.

use std::fs;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, anyhow};

use super::statements::Shell;
use crate::backup::partial::Partial;
use crate::failure::Failure;
use crate::halfway::remove_at_the_end;
use crate::output::consent::{Consent, is_given};

impl Shell {
    /// Writes the files of a database into the working directory. An older copy stays as it is until they are
    /// complete.
    pub async fn copy(&mut self, database: String) -> Result<(), Failure> {
        if database.contains('/') {
            return Err(anyhow!("{database} is no name of a file: use the command backup").into());
        }
        self.check_replacement(&database)?;
        let mut dump = self.client.database(&database).with_read_mode(self.read_mode).dump().await?;
        let mut partial = Partial::beside(Path::new(&database))?;
        remove_at_the_end(partial.path.clone())?;
        while let Some(piece) = dump.next().await? {
            partial.append(&piece).with_context(|| partial.path.display().to_string())?;
        }
        Ok(partial.rename_with_wal().context(database)?)
    }

    /// Checks that the copy may take the place of a file. Scripts for go-dqlite rely on replacing their older
    /// copy, so that is all that a script may replace. A user in a terminal is asked.
    fn check_replacement(&self, name: &str) -> Result<()> {
        if fs::symlink_metadata(name).is_err() {
            return Ok(());
        }
        let is_allowed = match self.is_interactive {
            true => is_given(&Consent { yes: false, json: false }, &format!("Replace the file {name}?")),
            false => is_database(name),
        };
        let remedy = "Rename it, or give the copy another name with the command backup";
        if is_allowed {
            Ok(())
        } else {
            Err(anyhow!("the file {name} exists, and was not replaced. {remedy}"))
        }
    }
}

fn is_database(name: &str) -> bool {
    let mut header = [0; 16];
    let is_file = fs::symlink_metadata(name).is_ok_and(|found| found.is_file());
    is_file
        && fs::File::open(name).and_then(|mut file| file.read_exact(&mut header)).is_ok()
        && &header == b"SQLite format 3\0"
}
