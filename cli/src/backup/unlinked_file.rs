//! Lets SQLite read a temporary database file that has been unlinked.
//!
//! To check or restore an encrypted backup, we need the decrypted database as a file that SQLite can read.
//! The decrypted data must not stay on disk if the process is killed. So the temporary file is unlinked
//! before any data is written to it, and the kernel frees it when the process ends.
//!
//! SQLite, however, opens databases only by name. The caller therefore opens an SQLite connection while the
//! file is still empty and has its name, and then unlinks the file. The connection's file descriptor stays
//! valid. [`UnlinkedDatabase`] keeps that connection unused until all data has been written.
//!
//! One obstacle remains. The header of a dqlite database says that the database is in WAL mode, so on its
//! first read SQLite would try to open a write-ahead log (WAL) by name. Before the connection is used, this
//! module therefore changes the header to rollback-journal mode, in which a read needs no second file.
//!
//! A server that runs [C dqlite], Canonical's original implementation, sends a database as a main file and a
//! WAL. SQLite would not see that WAL, so this module first copies the WAL's committed frames into the main
//! file.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rusqlite::Connection;

/// Offset of the two bytes in an SQLite header that select between rollback journal and WAL.
const MODE_OFFSET: u64 = 18;
/// Size of the header of a WAL, and of the header of each WAL frame.
const WAL_HEADER_SIZE: usize = 32;
const FRAME_HEADER_SIZE: usize = 24;
const PAGE_SIZE_MAX: u64 = 65_536;

/// The journal mode in which a finished file is left. The discriminant is the value in the SQLite header.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum JournalMode {
    /// Rollback-journal mode. SQLite can read such a file without creating a second file, so also in a
    /// read-only directory.
    Delete = 1,
    /// WAL mode. The file then has exactly the same bytes as the database on the servers.
    Wal = 2,
}

/// The resources that belong to an unlinked database file: the connection that was opened before the
/// unlinking, and the WAL if one was received.
pub struct UnlinkedDatabase {
    reader: Option<Connection>,
    pub wal: Option<File>,
}

impl UnlinkedDatabase {
    /// Takes a connection to a file that is still empty. The caller can unlink the file afterwards.
    pub fn new(reader: Connection) -> UnlinkedDatabase {
        UnlinkedDatabase { reader: Some(reader), wal: None }
    }

    /// Returns a handle for the WAL, which the first call creates as another unlinked file.
    pub fn open_wal(&mut self) -> io::Result<File> {
        let wal = self.wal.take().map_or_else(tempfile::tempfile, Ok)?;
        self.wal.insert(wal).try_clone()
    }

    /// Merges the WAL into the complete `file`, switches the file to rollback-journal mode, and returns the
    /// connection to it.
    ///
    /// # Panics
    /// Panics if called a second time.
    pub fn take_reader(&mut self, file: &File) -> io::Result<Connection> {
        if let Some(wal) = self.wal.take() {
            merge(&wal, file)?;
        }
        set_journal_mode(file, JournalMode::Delete)?;
        Ok(self.reader.take().expect("a file without a name is read once"))
    }
}

/// Sets the journal mode in the header of a database file. If the header has no valid mode, leaves the file
/// unchanged, so that SQLite rejects it later.
pub fn set_journal_mode(file: &File, mode: JournalMode) -> io::Result<()> {
    let mut old = [0; 2];
    let is_known = file.read_exact_at(&mut old, MODE_OFFSET).is_ok() && matches!(old, [1, 1] | [2, 2]);
    if is_known { file.write_all_at(&[mode as u8; 2], MODE_OFFSET) } else { Ok(()) }
}

/// Writes the committed frames of `wal` into the database `file`, as a checkpoint would.
fn merge(wal: &File, file: &File) -> io::Result<()> {
    let word = |offset: u64| {
        let mut bytes = [0; 4];
        wal.read_exact_at(&mut bytes, offset).map(|()| u64::from(u32::from_be_bytes(bytes)))
    };
    let page_size = word(8)?.min(PAGE_SIZE_MAX);
    let frame_size = FRAME_HEADER_SIZE + page_size as usize;
    let mut frames = Vec::new();
    let mut page = vec![0; page_size as usize];
    for frame in (WAL_HEADER_SIZE as u64..wal.metadata()?.len()).step_by(frame_size) {
        // A frame whose salt differs from the salt in the WAL header is left over from before a checkpoint.
        if (word(frame + 8)?, word(frame + 12)?) != (word(16)?, word(20)?) {
            break;
        }
        frames.push(frame);
        let committed_pages = word(frame + 4)?;
        if committed_pages > 0 {
            for frame in frames.drain(..) {
                wal.read_exact_at(&mut page, frame + FRAME_HEADER_SIZE as u64)?;
                file.write_all_at(&page, word(frame)?.saturating_sub(1) * page_size)?;
            }
            file.set_len(committed_pages * page_size)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use dqlite::DumpPiece;

    use super::*;
    use crate::backup::partial::PartialFile;
    use crate::sqlite_file::Strictness;

    #[test]
    fn a_write_ahead_log_is_merged_as_sqlite_does_it() {
        let directory = tempfile::tempdir().unwrap();
        let read = |name| std::fs::read(directory.path().join(name)).unwrap();
        let db = Connection::open(directory.path().join("db")).unwrap();
        // The log ends with frames of an open transaction, and of the time before the checkpoint.
        db.execute_batch(
            "PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT randomblob(900000) AS v; DELETE FROM t;
             PRAGMA wal_checkpoint(RESTART); VACUUM; INSERT INTO t VALUES ('kept');
             PRAGMA cache_size = 1; BEGIN; INSERT INTO t VALUES (randomblob(200000))",
        )
        .unwrap();
        let [named, unlinked] =
            [PartialFile::temporary(), PartialFile::temporary().and_then(PartialFile::unlink)].map(
                |partial| {
                    let partial = partial.unwrap();
                    partial.append(&DumpPiece::Database(read("db").into())).unwrap();
                    for piece in read("db-wal").chunks(10_000) {
                        partial.append(&DumpPiece::Wal(piece.to_vec().into())).unwrap();
                    }
                    partial.check(JournalMode::Wal, Strictness::Strict).unwrap();
                    std::fs::read(&partial.path).unwrap()
                },
            );
        assert!(named.len() == 8192 && named == unlinked);
    }
}
