//! Saves the state machine of a node in disk mode at a clean stop, and restores it at the next start.
//!
//! The pages stay in the file of the [page cache], so only their locations are saved. But a node that applies
//! its log gains more than pages. It learns the ids of recent commits, about which a client may ask after the
//! restart. And it learns when each database changed and which [digests] it had, which lets [page clients]
//! keep their caches and lets backups continue. This *history* is saved too.
//!
//! ```text
//! u64 number of databases | for each database: name, locations of its pages
//! history, if any:          for each database: its digests | the commit ids
//! ```
//!
//! A large transaction is [staged] in many log entries. While it is unfinished, the saved pages are those
//! from before its first entry, as in a snapshot. The history would be ahead of those pages, so it is left
//! out, as it is from a snapshot.
//!
//! [page cache]: ../../../docs/internals/glossary.md#page-cache
//! [digests]: ../../../docs/internals/glossary.md#digest
//! [page clients]: ../../../docs/internals/glossary.md#page-client
//! [staged]: ../../../docs/internals/glossary.md#staging

use super::fsm::Fsm;
use super::snapshot::Snapshot;
use crate::codec::{Reader, Writer};
use crate::db::ReplicatedDatabase;
use crate::vfs::{ScratchIndexReader, ScratchIndexWriter};
use bytes::{BufMut, Bytes};
use std::io;
use std::sync::Arc;

impl Fsm {
    /// Moves all pages of [`Fsm::capture`] to the scratch file, seals that file, and returns the encoded
    /// state. Blocks on the disk. No entry may be applied during or after this call.
    pub fn save(&self) -> io::Result<Vec<u8>> {
        let Snapshot { databases } = self.capture();
        let mut writer = ScratchIndexWriter::new(self.registry.vfs())?;
        let mut out = Vec::new();
        out.put_u64_le(databases.len() as u64);
        for (name, image) in &databases {
            out.put_text(name);
            writer.add(image, &mut out)?;
        }
        if self.staging_after().is_none() {
            for database in self.existing_databases() {
                database.vfs.save_digests(&mut out);
            }
            self.registry.ids().save(&mut out);
        }
        writer.seal()?;
        Ok(out)
    }

    /// Restores what [`Fsm::save`] has returned. The VFS must use the same scratch file as at that time, and
    /// must have the index of the saved state. After an error, the caller must discard the databases.
    pub fn restore_saved(&self, saved: Bytes) -> io::Result<()> {
        let mut saved = Reader::new(saved);
        let reader = ScratchIndexReader::new(self.registry.vfs())?;
        let mut databases = Vec::new();
        for _ in 0..saved.u64().map_err(io::Error::other)? {
            let name = saved.text().map_err(io::Error::other)?;
            databases.push((name, reader.image(&mut saved)?));
        }
        reader.finish();
        self.replace(&Snapshot { databases }).map_err(io::Error::other)?;
        if saved.remaining() == 0 {
            return Ok(());
        }
        for database in self.existing_databases() {
            database.vfs.restore_digests(&mut saved).map_err(io::Error::other)?;
        }
        self.registry.ids().restore(&mut saved).map_err(io::Error::other)
    }

    fn existing_databases(&self) -> impl Iterator<Item = Arc<ReplicatedDatabase>> {
        self.registry.all().into_iter().filter(|database| database.vfs.exists())
    }
}
