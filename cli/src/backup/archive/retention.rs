//! Removal of the files that no kept state needs.
//!
//! Files are pruned at a start and after each attempt at a copy. No state within `--keep` is removed, nor the
//! last copy of a database that exists. Without a new copy, the oldest remaining one is read first; if it is
//! damaged, the one before it stays. A deletion that the log has forgotten counts from when the backup misses
//! the database, and only if the cluster has the recorded id.

use anyhow::Result;

use super::contents::{Contents, Point};
use super::files::Archive;
use super::replay::{Replay, Unreadable};

impl Archive {
    /// Removes what is not needed to restore any state since this time. Returns the number of files. Is for
    /// the moment after a copy was stored and read back, which remains whatever older ones are worth.
    pub fn prune(&self, since_ms: u64) -> Result<usize> {
        let contents = self.contents()?;
        let Some(oldest) = contents.oldest_needed(since_ms) else { return Ok(0) };
        self.remove_all(&contents.outdated(oldest, since_ms))
    }

    /// Does the same at any moment. Reads the oldest copy that remains first, and if that is damaged, keeps
    /// the one before it.
    pub fn prune_checked(&self, since_ms: u64) -> Result<usize> {
        let contents = self.contents()?;
        let Some(needed) = contents.oldest_needed(since_ms) else { return Ok(0) };
        for oldest in contents.copies.iter().rev().filter(|copy| copy.order() <= needed.order()) {
            if contents.copies.first() == Some(oldest) || self.is_sound(*oldest)? {
                return self.remove_all(&contents.outdated(*oldest, since_ms));
            }
        }
        Ok(0)
    }

    /// Removes all states of a deleted database. The record of the deletion stays.
    pub fn remove_states(&self, contents: &Contents) -> Result<usize> {
        self.remove_all(&contents.all_states())
    }

    fn is_sound(&self, copy: Point) -> Result<bool> {
        match Replay::begin(self, copy, None) {
            Ok(_) => Ok(true),
            Err(Unreadable::Damaged(_)) => Ok(false),
            Err(Unreadable::Failed(problem)) => Err(problem),
        }
    }

    fn remove_all(&self, names: &[String]) -> Result<usize> {
        names.iter().try_for_each(|name| self.place.remove(name))?;
        Ok(names.len())
    }
}
