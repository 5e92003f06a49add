//! Locks of one database: the numbers of its read transactions, which keep checkpoints and restores away. No
//! method blocks.
//!
//! Readers of the committed view are counted by generation, separately from all other holders. The database
//! begins a new generation when much was written since the last one, and then releases the locks of the
//! generation before the last. So no list of readers is necessary, and a reader keeps its lock for at least
//! one and at most two generations.

/// Period in which a transaction acquired its lock.
pub(super) type Generation = u64;

/// Generation of holders whose locks are never released by the database.
pub(super) const FOR_GOOD: Generation = u64::MAX;

/// Locks of one database.
#[derive(Debug, Default)]
pub(super) struct Locks {
    /// Number of locks that the database never releases.
    kept: u32,
    /// Numbers of the readers of the last generation, and of the one before it.
    readers: [u32; 2],
    last_generation: Generation,
}

impl Locks {
    /// Returns the current generation, to which new readers belong.
    pub(super) fn last_generation(&self) -> Generation {
        self.last_generation
    }

    /// Begins a new generation and releases the locks of the readers of the generation before the last.
    /// Returns whether there were any.
    pub(super) fn begin_generation(&mut self) -> bool {
        self.last_generation += 1;
        let younger = std::mem::take(&mut self.readers[0]);
        std::mem::replace(&mut self.readers[1], younger) > 0
    }

    /// Whether the database has released the locks of this generation.
    pub(super) fn were_taken(&self, generation: Generation) -> bool {
        generation.saturating_add(1) < self.last_generation
    }

    /// Acquires a lock of the current generation or of [`FOR_GOOD`].
    pub(super) fn acquire(&mut self, generation: Generation) {
        *self.count_of(generation).expect("a new lock belongs to no past generation") += 1;
    }

    /// Releases a lock, unless the database has released it already.
    pub(super) fn release(&mut self, generation: Generation) {
        if let Some(count) = self.count_of(generation) {
            *count = count.checked_sub(1).expect("only the holder of a lock releases it");
        }
    }

    /// Moves a lock to another generation.
    pub(super) fn transfer(&mut self, generation: &mut Generation, to: Generation) {
        self.release(std::mem::replace(generation, to));
        self.acquire(to);
    }

    /// Whether no transaction holds a lock.
    pub(super) fn are_free(&self) -> bool {
        self.kept == 0 && self.readers == [0, 0]
    }

    fn count_of(&mut self, generation: Generation) -> Option<&mut u32> {
        match generation {
            FOR_GOOD => Some(&mut self.kept),
            _ => self.readers.get_mut(usize::try_from(self.last_generation - generation).ok()?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holders_are_counted() {
        for generation in [0, FOR_GOOD] {
            let mut locks = Locks::default();
            locks.acquire(generation);
            locks.acquire(generation);
            locks.release(generation);
            assert!(!locks.are_free());
            locks.release(generation);
            assert!(locks.are_free());
        }
    }

    #[test]
    fn a_reader_keeps_its_lock_for_one_generation_and_loses_it_with_the_next() {
        let mut locks = Locks::default();
        let old = locks.last_generation();
        locks.acquire(old);
        assert!(!locks.begin_generation());
        let young = locks.last_generation();
        locks.acquire(young);
        assert!(!locks.were_taken(old));
        assert!(locks.begin_generation());
        assert!(locks.were_taken(old) && !locks.were_taken(young) && !locks.were_taken(FOR_GOOD));
        // Locks that the database has released are not released again.
        locks.release(old);
        assert!(!locks.are_free());
        locks.release(young);
        assert!(locks.are_free());
    }

    #[test]
    fn a_lock_is_safe_exactly_while_it_is_kept_for_good() {
        let mut locks = Locks::default();
        let mut generation = 0;
        locks.acquire(generation);
        locks.transfer(&mut generation, FOR_GOOD);
        assert!(!locks.begin_generation() && !locks.begin_generation() && !locks.are_free());
        locks.transfer(&mut generation, locks.last_generation());
        assert!(!locks.begin_generation() && !locks.were_taken(generation));
        assert!(locks.begin_generation() && locks.were_taken(generation) && locks.are_free());
    }
}
