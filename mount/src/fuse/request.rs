//! Represents a FUSE request while it is being handled, and ensures that the request gets exactly one reply.
//!
//! Two threads may want to reply: the thread that handles the request, and a thread that replies `EINTR`
//! because a signal has interrupted the waiting application. An atomic [`ReplyClaim`] decides which thread
//! wins.
//!
//! The handler needs to know the winner too. If the handler has granted a lock but the application has
//! received `EINTR`, the application will never release that lock. So a handler with such an effect calls
//! [`FuseRequest::claim()`], which either rules out `EINTR` or tells the handler to undo the effect.

use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::io::Errno;
use zerocopy::FromBytes;

use super::abi::InHeader;
use super::device::Device;

const ANSWERED: u64 = 0;
const CLAIMED: u64 = u64::MAX;

/// The right to reply to the request in one slot of the inbox. The request's handler and the interrupt thread
/// compete for this right. The value is the id of the request until one of them has won, and then `CLAIMED`
/// or `ANSWERED`.
#[derive(Default)]
pub(super) struct ReplyClaim(AtomicU64);

impl ReplyClaim {
    /// Opens the competition for the newly read request `id`.
    pub fn offer(&self, id: u64) {
        self.0.store(id, Ordering::SeqCst);
    }

    /// Returns whether the slot holds the request `id`, and nobody has taken the right to reply yet.
    pub fn is_open_for(&self, id: u64) -> bool {
        self.0.load(Ordering::SeqCst) == id
    }

    /// Takes the right to reply away from the handler. Returns false if the handler has already claimed or
    /// answered the request.
    pub fn abandon(&self, id: u64) -> bool {
        self.0.compare_exchange(id, ANSWERED, Ordering::SeqCst, Ordering::SeqCst).is_ok()
    }
}

/// A request from the kernel. Its body is borrowed from a slot of the inbox.
pub struct FuseRequest<'a> {
    pub device: &'a Device,
    pub header: InHeader,
    /// Whether an earlier worker has read this request, and may have done some or all of its work.
    pub is_replayed: bool,
    /// Whether another reader thread is free. Only then may the handler wait for something that a later
    /// request does.
    pub may_wait: bool,
    pub(super) body: &'a [u8],
    pub(super) claim: &'a ReplyClaim,
}

impl FuseRequest<'_> {
    /// Decodes the structure at the start of the body. Fails with `EINVAL` if the body is too short.
    pub fn arguments<T: FromBytes>(&self) -> Result<T, Errno> {
        T::read_from_prefix(self.body).map(|(arguments, _)| arguments).map_err(|_| Errno::INVAL)
    }

    /// Returns the bytes of the body that follow a structure of type `T`.
    pub fn bytes_after<T>(&self) -> &[u8] {
        self.body.get(size_of::<T>()..).unwrap_or_default()
    }

    /// Returns the NUL-terminated name that follows a structure of type `T` in the body.
    pub fn name_after<T>(&self) -> &OsStr {
        OsStr::from_bytes(CStr::from_bytes_until_nul(self.bytes_after::<T>()).unwrap_or_default().to_bytes())
    }

    /// Fails with `EINTR` if the application already has a reply, and so is not waiting any more.
    pub fn check_awaited(&self) -> Result<(), Errno> {
        if self.claim.0.load(Ordering::SeqCst) == ANSWERED { Err(Errno::INTR) } else { Ok(()) }
    }

    /// Takes the right to reply, so that the application is sure to get the handler's result. Fails if the
    /// application has already received `EINTR`; the handler must then undo the effect of the request.
    pub fn claim(&self) -> Result<(), Errno> {
        let _ = self.claim.0.compare_exchange(self.header.id, CLAIMED, Ordering::SeqCst, Ordering::SeqCst);
        self.check_awaited()
    }

    /// Sends the reply, unless the application already has one.
    pub fn answer(&self, result: Result<&[u8], Errno>) {
        if self.claim.0.swap(ANSWERED, Ordering::SeqCst) != ANSWERED {
            self.device.answer(self.header.id, result);
        }
    }
}
