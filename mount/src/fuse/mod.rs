//! Exchanges FUSE messages with the kernel in such a way that no request is lost when the serving process
//! dies.
//!
//! A *worker* process answers the kernel's requests to the [mount]. Its parent process keeps `/dev/fuse`
//! open, so that the file system stays mounted if the worker dies, and then starts another worker.
//!
//! But the kernel delivers each request only once. If a worker died after reading a request, the next worker
//! would never see that request, and the application would wait for the reply forever.
//!
//! So the worker reads each request straight into a slot of the *inbox*, an in-memory file that the parent
//! process also holds. The next worker asks the kernel which of the requests in the inbox are still
//! unanswered, and runs those again. The kernel itself copies the request into the inbox, so there is no
//! moment at which a crash loses the request. This also works on kernels without `FUSE_NOTIFY_RESEND` (before
//! Linux 6.9).
//!
//! The crate `fuser` cannot do this: it reads into buffers of its own, and serves only mounts that it has
//! created.
//!
//! * `abi` defines the messages.
//! * `device` wraps `/dev/fuse` and the inbox.
//! * `readers` has the threads that read and run requests.
//! * `request` is a request while it runs.
//! * `interrupts` handles signals to an application that waits for a reply.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

pub mod abi;
mod device;
mod interrupts;
mod readers;
mod request;

pub use device::{Device, WRITE_BYTES_MAX};
pub use readers::{Handler, serve};
pub use request::FuseRequest;
