//! Wraps one FUSE connection to the kernel: receives its requests, and sends replies and notifications.
//!
//! A [`Device`] is an open `/dev/fuse` together with an *inbox*, an in-memory file with one slot for each
//! thread that reads requests. Each request is read directly into a slot. Both descriptors can be passed to
//! another process. So if the serving process dies, its successor still finds the unanswered requests in the
//! inbox, and applications do not wait for their replies forever.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::thread;
use std::time::{Duration, Instant};

use memmap2::MmapMut;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{Errno, writev};
use zerocopy::{FromBytes, IntoBytes};

use super::abi::{INTERRUPT_BIT, InvalidateOut, NOTIFY_INVALIDATE, NOTIFY_STORE, OutHeader, StoreOut};
use crate::shared_memory;

/// Maximum size of the data in one write request. The kernel writes back whole memory pages, which can be
/// this large.
pub const WRITE_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a message whose parts are copied into one buffer instead of being sent with `writev`.
const COPIED_MESSAGE_BYTES_MAX: usize = 512;
const MEMORY_PAGE_BYTES_MIN: usize = 4096;
/// Size of a slot of the inbox: the data of the largest write, plus room for its headers.
const SLOT_BYTES: usize = WRITE_BYTES_MAX + MEMORY_PAGE_BYTES_MIN;

/// The descriptors of one FUSE connection. The connection ends when the file system is unmounted and has no
/// open files, or when no process holds the descriptors any more.
pub struct Device {
    /// Identifies the device in all processes. This is the inode number of the inbox.
    pub id: u64,
    fuse: OwnedFd,
    inbox: File,
}

impl Device {
    /// Returns the device for a newly mounted `/dev/fuse` descriptor, with an empty inbox.
    pub fn new(fuse: OwnedFd) -> io::Result<Device> {
        Device::adopt(fuse, memfd_create("dqlite-inbox", MemfdFlags::CLOEXEC)?)
    }

    /// Rebuilds a device from the [`Device::descriptors`] that another process has sent.
    pub fn adopt(fuse: OwnedFd, inbox: OwnedFd) -> io::Result<Device> {
        let inbox = File::from(inbox);
        Ok(Device { id: inbox.metadata()?.ino(), fuse, inbox })
    }

    /// Returns the descriptors of `/dev/fuse` and of the inbox.
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.fuse.as_fd(), self.inbox.as_fd()]
    }

    /// Returns whether the kernel has closed the FUSE connection.
    pub fn has_ended(&self) -> bool {
        let mut polled = [PollFd::new(&self.fuse, PollFlags::empty())];
        poll(&mut polled, Some(&Timespec::default())) == Ok(1)
    }

    /// Writes into the kernel's page cache for a file, and so into the memory of the applications that have
    /// mapped the file.
    pub fn store(&self, inode: u64, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        let store = StoreOut { inode, offset, length: bytes.len() as u32, unused: 0 };
        self.send(0, NOTIFY_STORE, store.as_bytes(), bytes)
    }

    /// Makes the kernel ask for the attributes of a file again. This call waits for no lock in the kernel.
    pub fn invalidate_attributes(&self, inode: u64) -> Result<(), Errno> {
        self.send(0, NOTIFY_INVALIDATE, InvalidateOut { inode, offset: -1, length: 0 }.as_bytes(), &[])
    }

    /// Sends the reply to a request. Errors are ignored, because sending fails only if nobody waits for the
    /// reply any more.
    pub(super) fn answer(&self, id: u64, result: Result<&[u8], Errno>) {
        let error = result.err().map_or(0, |number| -number.raw_os_error());
        let _ = self.send(id, error, result.unwrap_or_default(), &[]);
    }

    /// Returns whether the request `id` was read and has no reply yet. The test is a reply to the request's
    /// INTERRUPT message: the kernel accepts that reply only for a pending request, and it has no other
    /// effect.
    pub(super) fn is_waiting(&self, id: u64) -> bool {
        self.send(id | INTERRUPT_BIT, 0, &[], &[]).is_ok()
    }

    /// Makes the kernel send the INTERRUPT message for a request again, if the request was interrupted.
    pub(super) fn resend_interrupt(&self, id: u64) {
        self.answer(id | INTERRUPT_BIT, Err(Errno::AGAIN));
    }

    fn send(&self, id: u64, error: i32, body: &[u8], rest: &[u8]) -> Result<(), Errno> {
        let length = (size_of::<OutHeader>() + body.len() + rest.len()) as u32;
        let header = OutHeader { length, error, id };
        let parts = [header.as_bytes(), body, rest];
        // With `writev` the kernel pins the memory of each part, which costs more than copying a short
        // message.
        let written = match length as usize {
            ..=COPIED_MESSAGE_BYTES_MAX => rustix::io::write(&self.fuse, &parts.concat()),
            _ => writev(&self.fuse, &parts.map(IoSlice::new)),
        };
        written.map(drop)
    }

    /// Polls for the next request without sleeping, for at most `time`. Yields to other threads between
    /// polls.
    pub(super) fn busy_poll(&self, time: Duration) {
        let start = Instant::now();
        let mut polled = [PollFd::new(&self.fuse, PollFlags::IN)];
        while poll(&mut polled, Some(&Timespec::default())) == Ok(0) && start.elapsed() < time {
            thread::yield_now();
        }
    }

    /// Waits for a request, and reads it into `slot`. Returns false if the FUSE connection has ended.
    pub(super) fn receive(&self, slot: &mut [u8]) -> bool {
        loop {
            match rustix::io::read(&self.fuse, &mut *slot) {
                Ok(_) => return true,
                Err(Errno::INTR | Errno::NOENT | Errno::AGAIN) => {}
                Err(Errno::NODEV | Errno::CONNABORTED) => return false,
                Err(error) => panic!("cannot read a request of the kernel: {error}"),
            }
        }
    }

    /// Returns the number of slots that any worker has ever used.
    pub(super) fn used_slots(&self) -> io::Result<usize> {
        Ok(self.inbox.metadata()?.len() as usize / SLOT_BYTES)
    }

    /// Copies a structure out of a slot, starting at `offset`.
    pub(super) fn peek<T: FromBytes + IntoBytes>(&self, slot: usize, offset: usize) -> io::Result<T> {
        let mut value = T::new_zeroed();
        self.inbox.read_exact_at(value.as_mut_bytes(), (slot * SLOT_BYTES + offset) as u64)?;
        Ok(value)
    }

    /// Maps a slot into memory. Only the one thread that owns the slot may call this.
    pub(super) fn map(&self, slot: usize) -> io::Result<MmapMut> {
        let mut memory = shared_memory::map(&self.inbox, (slot * SLOT_BYTES) as u64, SLOT_BYTES)?;
        // Touch every page in advance. If this process is killed while the kernel copies a request, the
        // kernel handles no page fault for the process any more, and would fail the request.
        for byte in memory.iter_mut().step_by(MEMORY_PAGE_BYTES_MIN) {
            *byte = std::hint::black_box(*byte);
        }
        Ok(memory)
    }
}
