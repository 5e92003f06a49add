//! New oldest copy for a backup on a full disk.
//!
//! Pieces can be removed only up to a copy, for which such a disk has no space. So the copy is computed from
//! the backup itself, in a *stash* below `TMPDIR`, and takes the space of pieces that it replaces. The stash
//! is synced before the first piece goes, so the next start can finish after a crash. The former copy goes
//! last: if the stash is lost too, the backup has a gap, but still older states.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Result;

use super::contents::{Contents, Piece, Point, Target};
use super::files::Archive;
use super::place::at;
use crate::backup::storage::{Directory, Storage, temporary};
use crate::error::Reword;

/// Space in bytes that a file system may need beside the content of a file.
const MARGIN: u64 = 64 << 10;

impl Archive {
    /// Replaces a copy, and the pieces after it up to this time, by a later copy, if that frees space.
    /// Returns the number of removed files.
    pub fn rebase(&self, since_ms: u64) -> Result<usize> {
        // The files of a bucket are not on this disk.
        if self.place.notes().is_some() {
            return Ok(0);
        }
        if let Some(count) = self.finish_rebase()? {
            return Ok(count + self.prune(since_ms)?);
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
        let in_tmpdir = |problem: &str| format!("{problem}. TMPDIR needs space for a copy, on another disk");

        let state = tempfile::tempfile().reword(in_tmpdir)?;
        self.restore(&contents, Target::Index(end.index()), &state).reword(in_tmpdir)?;
        let stash = stash_of(self.location(), former)?;
        temporary::create_private(&stash.0).reword(in_tmpdir)?;
        let stashed = stash_copy(&stash, move |copy| self.compress(&state, copy, end), end, pieces_size);
        // This also removes a copy that is incomplete.
        let stored = self.store_stash(&contents, former)?;
        stashed.reword(in_tmpdir)?;
        stored.map_or(Ok(0), |count| Ok(count + self.prune(since_ms)?))
    }

    /// Stores the copy that an interrupted [`Archive::rebase`] has left. If there was one, returns the number
    /// of removed files.
    pub fn finish_rebase(&self) -> Result<Option<usize>> {
        if self.place.notes().is_some() {
            return Ok(None);
        }
        let contents = self.contents()?;
        contents.copies.iter().find_map(|former| self.store_stash(&contents, *former).transpose()).transpose()
    }

    /// Stores the successor of a copy if its stash has a complete one, and removes the stash. Returns the
    /// number of removed pieces if it has stored a copy.
    fn store_stash(&self, contents: &Contents, former: Point) -> Result<Option<usize>> {
        let stash = stash_of(self.location(), former)?;
        if !temporary::is_own(&stash.0) {
            return Ok(None);
        }
        let stashed = Contents::of(stash.list().map_err(at(stash.0.display()))?);
        let mut count = None;
        if let (&[end], [file]) = (&stashed.copies[..], &stashed.files[..])
            && !contents.copies.contains(&end)
        {
            let copy = stash.0.join(&file.name);
            let mut pieces = contents.follow(former, Target::Index(end.index())).pieces;
            pieces.retain(|piece| piece.end.order() <= end.order());
            let advise = |problem: &str| {
                format!("{problem}. Make room, and keep {} for the next start", copy.display())
            };
            count = Some(self.store_in_place_of(&copy, file.size + MARGIN, end, &pieces).reword(advise)?);
        }
        fs::remove_dir_all(&stash.0).map_err(at(stash.0.display()))?;
        Ok(count)
    }

    /// Stores a copy, for which it removes as few of these pieces as it must, the newest first. Returns their
    /// number.
    fn store_in_place_of(&self, copy: &Path, size: u64, end: Point, pieces: &[Piece]) -> Result<usize> {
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
        let found = fs::metadata(self.path(&self.stored_name(name))).ok();
        found.filter(|found| found.nlink() == 1).map_or(0, |found| found.blocks() * 512)
    }
}

/// Returns the stash for the successor of a copy. Another backup in the same place has another one.
fn stash_of(location: &str, former: Point) -> Result<Directory> {
    let place = fs::canonicalize(location).map_err(at(location))?;
    Ok(Directory(temporary::directory_of(place.join(former.copy_name()).as_os_str().as_encoded_bytes())))
}

/// Whether an interrupted [`Archive::rebase`] has left a stash.
pub(super) fn has_stash(location: &str, contents: &Contents) -> bool {
    contents
        .copies
        .iter()
        .any(|copy| stash_of(location, *copy).is_ok_and(|stash| temporary::is_own(&stash.0)))
}

/// Makes the copy that `write` writes durable. Leaves it incomplete if it needs more than `space`.
fn stash_copy(
    stash: &Directory,
    write: impl FnOnce(&File) -> io::Result<()>,
    end: Point,
    space: u64,
) -> io::Result<()> {
    let partial = stash.0.join("base.partial");
    let copy = File::create(&partial)?;
    write(&copy)?;
    if copy.metadata()?.len() + MARGIN > space {
        return Ok(());
    }
    copy.sync_all()?;
    File::open(std::env::temp_dir())?.sync_all()?;
    stash.add(&partial, &end.copy_name())
}

/// Whether a problem is a full disk or an exhausted quota.
pub fn is_full_disk(problem: &anyhow::Error) -> bool {
    let mut causes = problem.chain().filter_map(|link| link.downcast_ref::<io::Error>());
    causes.any(|cause| matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use rustix::io::Errno;

    use super::*;
    use crate::error::followed_by;

    #[test]
    fn a_full_disk_is_recognised_by_its_cause_and_not_by_its_message() {
        for errno in [Errno::NOSPC, Errno::DQUOT] {
            assert!(is_full_disk(&at("backup")(errno.into())));
            let in_tmpdir = at("backup")(temporary::unwritable(errno.into()));
            assert!(is_full_disk(&followed_by(in_tmpdir, "Make room")));
            assert!(!is_full_disk(&anyhow!(io::Error::from(errno).to_string())));
        }
        assert!(!is_full_disk(&at("backup")(Errno::IO.into())));
    }
}
