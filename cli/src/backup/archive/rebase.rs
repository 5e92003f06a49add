//! New oldest copy for a backup on a full disk.
//!
//! Pieces can be removed only up to a copy, for which such a disk has no space. So the copy is computed from
//! the backup itself, in `TMPDIR`, and takes the space of pieces that it replaces. The former copy goes last:
//! after a crash in between, the backup has a gap, but still older states.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::io::Errno;

use super::contents::{Piece, Point, Target};
use super::files::{Archive, compress};

/// Space in bytes that a file system may need beside the content of a file.
const MARGIN: u64 = 64 << 10;

impl Archive {
    /// Replaces a copy, and the pieces after it up to this time, by a later copy, if that frees space.
    /// Returns the number of removed files.
    pub fn rebase(&self, since_ms: u64) -> Result<usize, String> {
        // The files of a bucket are not on this disk.
        if self.place.notes().is_some() {
            return Ok(0);
        }
        let contents = self.contents()?;
        let Some(former) = contents.oldest_needed(since_ms) else { return Ok(0) };
        let mut pieces = contents.follow(former, Target::Time(since_ms)).pieces;
        pieces.retain(|piece| piece.end.time_ms <= since_ms);
        let pieces_size: u64 = pieces.iter().map(|piece| self.space_of(&piece.name())).sum();
        let former_size = self.space_of(&former.copy_name());
        let Some(&Piece { end, .. }) = pieces.last() else { return Ok(0) };
        if pieces_size < (former_size / 2).max(MARGIN) || contents.deletion().is_some() {
            return Ok(0);
        }
        let in_tmpdir = |problem| format!("{problem}. TMPDIR needs space for a copy, on another disk");
        let unwritable = |error: io::Error| in_tmpdir(error.to_string());
        let state = tempfile::tempfile().map_err(unwritable)?;
        self.restore(&contents, Target::Index(end.index()), &state).map_err(in_tmpdir)?;
        let name = format!("-{}", end.copy_name());
        let mut copy =
            tempfile::Builder::new().prefix("dqlite").suffix(&name).tempfile().map_err(unwritable)?;
        compress(&state, copy.as_file()).map_err(unwritable)?;
        drop(state);
        let needed = copy.as_file().metadata().map_err(unwritable)?.len() + MARGIN;
        if needed > pieces_size {
            return Ok(0);
        }
        let count = self.store_in_place_of(copy.path(), needed, end, &pieces).map_err(|problem| {
            copy.disable_cleanup(true);
            let name = self.place.shown(&end.copy_name());
            format!("{problem}. Make room, and move {} to {name}", copy.path().display())
        })?;
        Ok(count + self.prune(since_ms)?)
    }

    /// Stores a copy, for which it removes as few of these pieces as it must, the newest first. Returns their
    /// number.
    fn store_in_place_of(
        &self,
        copy: &Path,
        size: u64,
        end: Point,
        pieces: &[Piece],
    ) -> Result<usize, String> {
        let write = |mut to: &File| io::copy(&mut File::open(copy)?, &mut to).map(drop);
        let mut remaining = pieces.to_vec();
        loop {
            match self.add_copy_by("base.partial", end, write) {
                Ok(_) => return Ok(pieces.len() - remaining.len()),
                Err(problem) if remaining.is_empty() || !is_full_disk(&problem) => return Err(problem),
                // Others may take the space, so this can happen again.
                Err(_) => {}
            }
            let mut freed = 0;
            while let Some(piece) = remaining.pop_if(|_| freed < size) {
                freed += self.space_of(&piece.name());
                self.remove_piece(piece)?;
            }
        }
    }

    /// Returns the bytes that the removal of a file frees.
    fn space_of(&self, name: &str) -> u64 {
        let found = fs::metadata(self.path(name)).ok();
        found.filter(|found| found.nlink() == 1).map_or(0, |found| found.blocks() * 512)
    }
}

/// Whether a problem is a full disk or an exhausted quota.
pub fn is_full_disk(problem: &str) -> bool {
    [Errno::NOSPC, Errno::DQUOT]
        .into_iter()
        .any(|errno| problem.contains(&io::Error::from(errno).to_string()))
}
