//! `.dump ADDRESS DATABASE` of go-dqlite: a database as an SQLite file in the working directory.

use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use dqlite::DumpPiece;

use super::statements::Shell;
use crate::failure::Failure;
use crate::files::{beside, create, remove, remove_companions};
use crate::output::consent::{Consent, is_given};

impl Shell {
    /// Writes the files of a database into the working directory. An older copy stays as it is until they are
    /// complete.
    pub async fn copy(&mut self, database: String) -> Result<(), Failure> {
        if database.contains('/') {
            return Err(format!("{database} is no name of a file: use the command backup").into());
        }
        self.check_replacement(&database)?;
        let mut dump = self.client.database(&database).with_read_mode(self.read_mode).dump().await?;
        let partial = Partial(beside(Path::new(&database), ".partial"));
        remove(&partial.0);
        let paths = [partial.0.clone(), beside(&partial.0, "-wal")];
        let mut files = [None, None];
        while let Some(piece) = dump.next().await? {
            let (file, bytes) = match piece {
                DumpPiece::Database(bytes) => (0, bytes),
                DumpPiece::Wal(bytes) => (1, bytes),
            };
            let path = &paths[file];
            let written = match &mut files[file] {
                Some(file) => Ok(file),
                none => create(path).map(|file| none.insert(file)),
            };
            let written = written.and_then(|file| file.write_all(&bytes));
            written.map_err(|error| format!("{}: {error}", path.display()))?;
        }
        let renamed = partial.rename(Path::new(&database), files[1].is_some());
        renamed.map_err(|error| format!("{database}: {error}").into())
    }

    /// Checks that the copy may take the place of a file. Scripts for go-dqlite rely on replacing their older
    /// copy, so that is all that a script may replace. A user in a terminal is asked.
    fn check_replacement(&self, name: &str) -> Result<(), String> {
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
            Err(format!("the file {name} exists, and was not replaced. {remedy}"))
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

/// Copy that is not complete. Its files are removed unless they were renamed.
struct Partial(PathBuf);

impl Partial {
    fn rename(self, target: &Path, has_log: bool) -> io::Result<()> {
        // SQLite would apply the log of an older copy to this one.
        remove_companions(target);
        if has_log {
            // Nor may the older copy get the new log.
            remove(target);
            fs::rename(beside(&self.0, "-wal"), beside(target, "-wal"))?;
        }
        fs::rename(&self.0, target)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        remove(&self.0);
    }
}
