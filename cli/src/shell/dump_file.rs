//! Implements the SQL shell's `.dump ADDRESS DATABASE`, which saves a database as an SQLite file in the
//! working directory.
//!
//! The command exists for compatibility with the shell of go-dqlite (Canonical's Go library). `ADDRESS` names
//! a server, but is ignored: the data comes from the cluster to which the shell is connected.
//!
//! The file gets the name of the database, and an unrelated file with that name may exist. So an interactive
//! shell asks before it replaces any file. A script cannot be asked, but scripts written for go-dqlite rely
//! on overwriting their previous copy. In a script, the command therefore replaces an SQLite file, and fails
//! for any other file.
//!
//! The download goes to a temporary file first, so a failed download leaves the previous copy intact.

use std::fs;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, anyhow};

use super::statements::Shell;
use crate::backup::partial::PartialFile;
use crate::failure::SqlWorkError;
use crate::interruption::remove_on_signal;
use crate::output::consent::{Consent, is_given};
use crate::output::progress::ProgressLine;

impl Shell {
    /// Saves `database` in the working directory, as an SQLite file of the same name and possibly a `-wal`
    /// file. An existing copy stays unchanged until the download is complete.
    pub async fn copy(&mut self, database: String) -> Result<(), SqlWorkError> {
        if database.contains('/') {
            return Err(anyhow!(
                "{database} contains a slash, so it cannot be the name of the copy. Use `dqlite backup`, \
                 which takes a file name"
            )
            .into());
        }
        self.check_replacement(&database)?;
        let mut dump = self.client.database(&database).with_read_mode(self.read_mode).dump().await?;
        let mut partial = PartialFile::beside(Path::new(&database))?;
        remove_on_signal(partial.path.clone())?;
        let mut progress = ProgressLine::if_slow(&format!("copying {database}"));
        let mut received = 0;
        while let Some(piece) = dump.next().await? {
            received += partial.append(&piece).with_context(|| partial.path.display().to_string())? as u64;
            progress.update(received, dump.size());
        }
        Ok(partial.rename_with_wal().context(database)?)
    }

    /// Fails if a file called `name` exists and must not be replaced. An interactive shell asks the user. A
    /// script may replace only an SQLite file, which is presumably the script's previous copy.
    fn check_replacement(&self, name: &str) -> Result<()> {
        if fs::symlink_metadata(name).is_err() {
            return Ok(());
        }
        let is_allowed = match self.is_interactive {
            true => is_given(&Consent { yes: false, json: false }, &format!("Replace the file {name}?")),
            false => is_database(name),
        };
        let remedy = "Rename that file, or use `dqlite backup` to choose another name for the copy";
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
