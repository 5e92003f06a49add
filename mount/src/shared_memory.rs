//! Maps parts of the [mount]'s in-memory files (memfds) into the address space of its worker process.
//!
//! The mount's *worker* is the process that answers the kernel's requests.
//!
//! The worker keeps unanswered FUSE requests and the state of open connections in such files. Its parent
//! process holds the files too, so the data survives a crash of the worker. Mapping a file is `unsafe` in
//! Rust, and this module holds the crate's only unsafe block.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::fs::File;
use std::io;

use memmap2::{MmapMut, MmapOptions};
use rustix::fs::{FallocateFlags, fallocate};

/// Allocates `length` bytes at `offset` in an in-memory file, and maps them. The caller must be the only
/// owner of that range in this process.
pub fn map(file: &File, offset: u64, length: usize) -> io::Result<MmapMut> {
    fallocate(file, FallocateFlags::empty(), offset, length as u64)?;
    // SAFETY: The file has no name and never shrinks. Only one worker serves at a time, and it gives each
    // range to a single owner, so nothing else changes these bytes.
    unsafe { MmapOptions::new().offset(offset).len(length).map_mut(file) }
}
