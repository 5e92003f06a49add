//! Runs the [mount]'s pool of threads that read FUSE requests from the kernel and reply to them.
//!
//! A *reader* is a thread that reads a request and handles it, even if that means a long wait for the
//! cluster. A pool with a fixed number of readers could deadlock, because one request can depend on another:
//!
//! 1. An application's SQLite locks a database that another machine has changed. The last idle reader
//!    receives the lock request.
//! 2. To make SQLite notice the change, the reader updates the database's `-shm` file in the kernel's page
//!    cache.
//! 3. The kernel is just reading or writing back the same page of that file, so the update must wait.
//! 4. That read or write-back is itself a FUSE request, and no reader is left to handle it.
//!
//! So the pool grows on demand: when the last idle reader receives a request, it starts another reader before
//! it handles the request. If too many readers are idle, a reader exits after finishing its request.
//!
//! If the process that serves the mount crashes, a new process takes over. Readers keep their requests in
//! shared memory that survives the crash (see [`Device`]). The new pool first handles the unanswered requests
//! in that memory, so that no application waits forever.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use zerocopy::FromBytes;

use super::abi::{InHeader, opcode};
use super::device::Device;
use super::interrupts;
use super::request::{FuseRequest, ReplyClaim};
use crate::log;

/// Maximum number of readers. Further requests wait in the kernel, at most one for each application thread.
const READERS_MAX: usize = 4096;
/// Number of free readers at which a reader exits after its request instead of waiting for the next.
const FREE_READERS_MAX: usize = 32;
/// Time for which one reader polls for the next request after its reply. A transaction consists of several
/// requests in quick succession, and waking a processor costs more than one such request.
const BUSY_POLL_TIME: Duration = Duration::from_micros(60);

/// A file system that handles FUSE requests.
pub trait Handler: Send + Sync {
    /// Handles a request, and appends the body of the reply to `body`. After a crash, the next worker may run
    /// the same request again, and that must be harmless.
    fn handle(&self, request: &FuseRequest<'_>, body: &mut Vec<u8>) -> Result<(), Errno>;
}

struct FuseReaderPool {
    device: Arc<Device>,
    handler: Arc<dyn Handler>,
    claims: Vec<ReplyClaim>,
    /// Slots of the inbox that no reader owns, in descending order, so that the lowest slot is used first.
    unused_slots: Mutex<Vec<usize>>,
    free: AtomicUsize,
    /// Held by the one reader that is busy-polling.
    polling: Mutex<()>,
    at_end: Box<dyn Fn() + Send + Sync>,
}

/// Starts the readers for a device. They first run the requests that an earlier worker has left unanswered,
/// so that worker must have exited. The readers call `at_end` when the kernel has closed the FUSE connection.
pub fn serve(
    device: Arc<Device>,
    handler: Arc<dyn Handler>,
    at_end: impl Fn() + Send + Sync + 'static,
) -> io::Result<()> {
    let mut waiting = Vec::new();
    for slot in 0..device.used_slots()? {
        let header: InHeader = device.peek(slot, 0)?;
        if header.opcode != opcode::INTERRUPT && device.is_waiting(header.id) {
            device.resend_interrupt(header.id);
            waiting.push(slot);
        }
    }
    let readers = Arc::new(FuseReaderPool {
        device,
        handler,
        claims: (0..READERS_MAX).map(|_| ReplyClaim::default()).collect(),
        unused_slots: Mutex::new((0..READERS_MAX).rev().filter(|slot| !waiting.contains(slot)).collect()),
        free: AtomicUsize::new(0),
        polling: Mutex::new(()),
        at_end: Box::new(at_end),
    });
    if waiting.is_empty() {
        return readers.add();
    }
    waiting.into_iter().try_for_each(|slot| readers.start(slot, true))
}

impl FuseReaderPool {
    fn add(self: &Arc<Self>) -> io::Result<()> {
        let slot = self.unused_slots.lock().pop();
        let slot = slot.ok_or_else(|| io::Error::other(format!("{READERS_MAX} are running")))?;
        self.start(slot, false).inspect_err(|_| self.unused_slots.lock().push(slot))
    }

    fn start(self: &Arc<Self>, slot: usize, has_request: bool) -> io::Result<()> {
        let mut memory = self.device.map(slot)?;
        let readers = self.clone();
        self.free.fetch_add(1, Ordering::SeqCst);
        let spawned = thread::Builder::new().name("dqlite/mount".into()).spawn(move || {
            readers.read(slot, &mut memory, has_request);
            drop(memory);
            readers.unused_slots.lock().push(slot);
        });
        if spawned.is_err() {
            self.free.fetch_sub(1, Ordering::SeqCst);
        }
        spawned.map(drop)
    }

    fn read(self: &Arc<Self>, slot: usize, memory: &mut [u8], mut is_replayed: bool) {
        let mut answer = Vec::new();
        while is_replayed || self.device.receive(memory) {
            let (header, _) = InHeader::read_from_prefix(memory).expect("a slot is larger than a header");
            if matches!(header.opcode, opcode::FORGET | opcode::BATCH_FORGET) {
                continue;
            }
            let request = FuseRequest {
                device: &self.device,
                header,
                is_replayed: std::mem::take(&mut is_replayed),
                may_wait: self.leave_free_reader(),
                body: &memory[size_of::<InHeader>()..header.length as usize],
                claim: &self.claims[slot],
            };
            if header.opcode == opcode::INTERRUPT {
                interrupts::follow(&request, &self.claims);
            } else {
                request.claim.offer(header.id);
                answer.clear();
                let result = self.handler.handle(&request, &mut answer);
                request.answer(result.map(|()| &answer[..]));
            }
            if request.may_wait
                && let Some(_polling) = self.polling.try_lock()
            {
                self.device.busy_poll(BUSY_POLL_TIME);
            }
            if self.free.load(Ordering::SeqCst) >= FREE_READERS_MAX {
                return;
            }
            self.free.fetch_add(1, Ordering::SeqCst);
        }
        (self.at_end)();
    }

    /// Counts this reader as busy, and starts another reader if this one was the last free reader. Returns
    /// whether another reader is free.
    fn leave_free_reader(self: &Arc<Self>) -> bool {
        let report = |error: &io::Error| {
            log::say_once(&format!("cannot start a thread, so requests wait for each other: {error}"));
        };
        self.free.fetch_sub(1, Ordering::SeqCst) > 1 || self.add().inspect_err(report).is_ok()
    }
}
