//! Lets only one database of a backup of all databases use much temporary space at a time.
//!
//! A base backup needs room for two copies of its database. In a bucket, the writer also needs room in
//! `TMPDIR` whenever it reads a file: at its start, and when it prunes, renews or merges. All databases reach
//! these steps at about the same time, and together they could need many times the space of the largest one.
//! So each step that needs more than [`LARGE_SIZE`] holds one lock of the process, the *large turn*.
//!
//! A thread holds the large turn for one step, and starts no other such step meanwhile.

use parking_lot::{Mutex, MutexGuard};

use super::files::Archive;

/// Number of bytes of temporary space above which a step needs [`LARGE_TURN`].
pub const LARGE_SIZE: u64 = 32 << 20;

/// The lock that a thread holds while it uses much temporary space.
pub static LARGE_TURN: Mutex<()> = Mutex::new(());

impl Archive {
    /// Waits for [`LARGE_TURN`] if a step that downloads `size` bytes needs it. The backup of a single
    /// database never does, because it shares `TMPDIR` with no other.
    pub(super) fn await_large_turn(&self, size: u64) -> Option<MutexGuard<'static, ()>> {
        (size > LARGE_SIZE && self.is_in_bucket() && self.destination.is_in_set).then(|| LARGE_TURN.lock())
    }
}
