//! Finds damaged pages in the [scratch file](super::scratch), and writes them again while the node runs.
//!
//! The scratch file survives clean restarts, so a page may lie on the disk for months, and may rot there.
//! Halting the node would be safe, but an application that embeds the library would then stay without its
//! database until somebody restarts it. That is unnecessary, because every committed page is also in the
//! newest snapshot or in the log.
//!
//! The node knows the hash that each slot should have. A repair first reads the whole file and collects the
//! slots that fail this check ([`LostPages`]). The node then offers every page of its log and snapshot. If an
//! offered page has a wanted hash, that page is written into the slot. For example, slot 7 should have the
//! hash H, but a read finds other bytes. Entry 120 of the log contains a page with the hash H, so that page
//! is written to slot 7, and the read is repeated.
//!
//! A repair needs neither page numbers nor Raft, and cannot produce wrong data: the repeated read checks the
//! hash like any other read. If the page is found nowhere, the read fails and the node halts.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::config::PAGE_SIZE;

use super::digest::hash;
use super::scratch::{FREE_SLOT, PageStore, ScratchFile, offset};

/// The number of slots (8 MiB) that one call of [`PageStore::scrub`] checks.
const SCRUB_STEP_SLOTS: u32 = 2048;

/// A callback that offers the pages of the log and the snapshot to [`LostPages::offer`].
pub type FindLostPages = Box<dyn Fn(&mut LostPages<'_>) + Send + Sync>;

/// The part of a scratch file's state that serves repairs.
#[derive(Default)]
pub(super) struct ScratchRepairs {
    find: OnceLock<FindLostPages>,
    /// Held during a repair, so that several readers of damaged pages cause only one search.
    running: Mutex<()>,
    is_cancelled: AtomicBool,
}

impl fmt::Debug for ScratchRepairs {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("ScratchRepairs")
    }
}

/// The damaged slots that a repair has not yet written again.
pub struct LostPages<'a> {
    file: &'a ScratchFile,
    slots_by_hash: HashMap<u64, Vec<u32>>,
}

impl LostPages<'_> {
    /// Returns the number of pages that are still lost.
    pub fn count(&self) -> usize {
        self.slots_by_hash.values().map(Vec::len).sum()
    }

    /// Returns whether the search should go on: pages are still lost, and the node is not stopping.
    pub fn is_searching(&self) -> bool {
        !self.slots_by_hash.is_empty() && !self.file.repairs.is_cancelled.load(Ordering::Relaxed)
    }

    /// Writes `page` into the damaged slots that should have its content, if there are any.
    pub fn offer(&mut self, page: &[u8; PAGE_SIZE]) {
        let hash = hash(page);
        let Some(slots) = self.slots_by_hash.get_mut(&hash) else { return };
        // The exclusive lock keeps a slot from getting a new page between the check and the write.
        let is_sealed = self.file.is_sealed.write();
        slots.retain(|slot| {
            self.file.hash_of(*slot) == hash
                && (*is_sealed || self.file.file.write_all_at(page, offset(*slot)).is_err())
        });
        if slots.is_empty() {
            self.slots_by_hash.remove(&hash);
        }
    }
}

impl ScratchFile {
    /// Repeats a read that has failed, after a repair if necessary. This can take as long as reading all
    /// files of the node.
    pub(super) fn read_repaired(&self, slot: u32, hash: u64, out: &mut [u8; PAGE_SIZE]) -> io::Result<()> {
        let _running = self.repairs.running.lock();
        if self.read_slot(slot, hash, out).is_ok() {
            return Ok(());
        }
        self.repair();
        // Record the fault under the lock, so that waiting readers do not repeat a search that has failed.
        self.read_slot(slot, hash, out).inspect_err(|error| {
            self.fault.record(&format!("cannot read a page of a database from the disk: {error}"));
        })
    }

    fn repair(&self) {
        let Some(find) = self.repairs.find.get().filter(|_| self.fault.0.lock().is_none()) else { return };
        let mut lost = self.find_damage(0..self.slot_count());
        if lost.is_searching() {
            find(&mut lost);
        }
    }

    fn find_damage(&self, slots: Range<u32>) -> LostPages<'_> {
        let mut lost = LostPages { file: self, slots_by_hash: HashMap::new() };
        let mut room = [0; PAGE_SIZE];
        let mut lost_hash = |slot| {
            let hash = self.hash_of(slot);
            (hash != FREE_SLOT && self.read_slot(slot, hash, &mut room).is_err()).then_some(hash)
        };
        for slot in slots.take_while(|_| !self.repairs.is_cancelled.load(Ordering::Relaxed)) {
            if lost_hash(slot).is_some() {
                // Another thread may have been writing this slot. Look again while no thread writes.
                let _exclusive = self.is_sealed.write();
                if let Some(hash) = lost_hash(slot) {
                    lost.slots_by_hash.entry(hash).or_default().push(slot);
                }
            }
        }
        lost
    }

    fn hash_of(&self, slot: u32) -> u64 {
        self.slots.lock().hashes[slot as usize]
    }

    fn slot_count(&self) -> u32 {
        self.slots.lock().hashes.len() as u32
    }
}

impl PageStore {
    /// Enables repairs of the scratch file, which get their pages from `find`.
    pub fn repair_with(&self, find: FindLostPages) {
        if let Some(file) = &self.0 {
            file.repairs.find.get_or_init(|| find);
        }
    }

    /// Ends a repair in progress and prevents further repairs, so that they do not delay the node's stop.
    pub fn cancel_repairs(&self) {
        if let Some(file) = &self.0 {
            file.repairs.is_cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// Checks some slots from `first` on, and repairs the whole file if one of them is damaged. Blocks on the
    /// disk. Returns the slot with which to continue, or `None` when all slots have been checked.
    pub fn scrub(&self, first: u32) -> Option<u32> {
        let file = self.0.as_ref()?;
        let end = first.saturating_add(SCRUB_STEP_SLOTS).min(file.slot_count());
        if file.find_damage(first..end).is_searching() {
            let _running = file.repairs.running.lock();
            file.repair();
            return None;
        }
        (end < file.slot_count()).then_some(end)
    }
}
