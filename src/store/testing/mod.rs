//! Provides two substitute file systems with which tests drive the storage of the Raft log through situations
//! that a real disk rarely produces.
//!
//! * `test_fs` works on a real directory. It records every operation, and can block an operation or make it
//!   fail, so that a test can check the order of writes and syncs and the handling of errors.
//! * `crash_fs` works in memory and tracks which changes have been synced. It computes the directories that a
//!   restart could find after a power failure.

pub(super) mod crash_fs;
pub(super) mod test_fs;
