//! Stores the state of the [mount] in shared memory, so that a new worker process can continue where a
//! crashed worker has stopped.
//!
//! The worker answers the kernel's FUSE requests. The worker keeps *records* of everything that its successor
//! would need, such as open files, locks and uncommitted WAL frames. The records are in an in-memory file (a
//! memfd) that the worker's parent process also holds, so they outlive the worker. A worker writes a record
//! before it replies to the request that has changed the record. An application therefore never sees an
//! effect that the next worker does not know.
//!
//! `cells` divides the file into cells of a fixed size, each with one record that seldom changes.
//! `transaction` builds faster and larger storage on top of cells, for the data that every transaction
//! changes. `spill_file` and `spill_stream` keep most of a large transaction on disk instead.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

mod cells;
mod spill_file;
mod spill_stream;
mod transaction;

pub use cells::{MountRecordKind, MountRecords, RecordCell};
pub use spill_stream::SpillStream;
pub use transaction::{Inherited, MappedRecord, RecordStream, StreamName};

/// Version of everything that one worker leaves to the next: the records, the buffers of unanswered FUSE
/// requests, and the inode numbering.
pub const VERSION: u32 = 3;

/// Returns whether this build can take over from a process that reports `version`. A mount of 0.4.0 has
/// version 3, but reports 2 while no transaction is in its spill file.
pub fn can_take_over(version: u32) -> bool {
    (2..=VERSION).contains(&version)
}
