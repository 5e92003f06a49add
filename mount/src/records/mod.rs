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
/// requests, and the inode numbering. A worker refuses to take over from a later version. Version 1 is the
/// format of release 0.1.2, which the module `migration` reads.
pub const VERSION: u32 = 3;
/// Version of release 0.2.0, which lacks only the spill file.
const VERSION_WITHOUT_SPILL: u32 = 2;

/// Returns the version that a process must know to take over. A mount can go back to 0.2.0 whenever no
/// transaction is on disk.
pub fn required_version(uses_spill_file: bool) -> u32 {
    if uses_spill_file { VERSION } else { VERSION_WITHOUT_SPILL }
}
