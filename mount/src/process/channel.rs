//! Carries messages and file descriptors between the two processes of a [mount].
//!
//! The supervisor process of `dqlite mount` starts, replaces and stops a worker process, which answers the
//! kernel's FUSE requests. Their messages are JSON, sent over a Unix socket of type `SOCK_SEQPACKET`, which
//! preserves message boundaries. After an upgrade the two processes are of different releases, so a message
//! may only ever gain optional fields.
//!
//! The socket also tells each process when the other has died, because the socket closes only after the last
//! thread of a process has exited. The supervisor waits for that before it lets the next worker serve, so two
//! workers never handle requests at the same time.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};
use serde::{Deserialize, Serialize};

use super::events::spawn;
use crate::databases::ClusterName;

/// Time that open write transactions get to finish before another worker takes over.
pub const HANDOVER_GRACE: Duration = Duration::from_secs(5);
/// Maximum number of descriptors that Linux passes in one message.
const DESCRIPTORS_MAX: usize = 253;
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Facts about a mount that are sent along with its descriptors.
#[derive(Clone, Serialize, Deserialize)]
pub struct MountDescription {
    /// Format version of the records that the worker saves; see `records::VERSION`.
    pub version: u32,
    pub path: OsString,
    /// Device number (`major:minor`) of the newest mount, as the kernel's mount table shows it.
    pub number: Option<String>,
}

/// A command from the supervisor to a worker, or a report from a worker to the supervisor.
#[derive(Serialize, Deserialize)]
pub enum ControlMessage {
    /// Command: check the settings, and check that records of `version` can be read. With `asks_cluster`,
    /// also check that the cluster replies.
    Prepare { version: u32, asks_cluster: bool },
    /// Report: the checks have passed, and the worker will use this cluster.
    Prepared(ClusterName),
    /// Report: the worker cannot serve, for this reason.
    Failed(String),
    /// Command: start to answer the kernel. The message carries the descriptors of the mount.
    Serve(MountDescription),
    /// Report: the worker is answering the kernel.
    Serving,
    /// Report: another process has unmounted the file system, or has aborted the FUSE connection.
    Unmounted,
    /// Command: let the current writers finish, and exit, so that another worker can take over.
    Leave,
    /// Command: wait for the next supervisor, after unmounting if `unmounts` is set. A worker that has
    /// nothing to hand over exits instead.
    Linger { unmounts: bool },
    /// Report: the worker is waiting for the next supervisor.
    Lingering,
    /// First message of a waiting worker to the next supervisor. The message carries the descriptors of the
    /// mount.
    Offer(MountDescription, ClusterName),
    /// Command: end the mount permanently, which makes all open connections fail.
    End,
}

/// A message with its descriptors, or `None` when the other process has exited.
pub type ReceivedControlMessage = Option<(ControlMessage, Vec<OwnedFd>)>;

/// One end of the socket between a supervisor and a worker.
#[derive(Clone)]
pub struct ControlChannel(Arc<OwnedFd>);

impl ControlChannel {
    /// Creates a channel. Also returns the other end of the socket, to be used as the standard input of a
    /// child process.
    pub fn pair() -> io::Result<(ControlChannel, OwnedFd)> {
        let (ours, theirs) =
            net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((ControlChannel(ours.into()), theirs))
    }

    /// Returns the channel to the parent process, whose socket is this process's standard input.
    pub fn from_standard_input() -> io::Result<ControlChannel> {
        Ok(ControlChannel(io::stdin().as_fd().try_clone_to_owned()?.into()))
    }

    /// Sends a message. Errors are ignored, because the receiving side reports when the other process has
    /// exited.
    pub fn send(&self, message: &ControlMessage) {
        self.send_with(message, &[]);
    }

    /// Sends a message with file descriptors. Errors are ignored, as in [`ControlChannel::send`].
    pub fn send_with(&self, message: &ControlMessage, descriptors: &[BorrowedFd<'_>]) {
        let text = serde_json::to_vec(message).expect("a message is plain data");
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(descriptors));
        let _ = retry_on_intr(|| {
            net::sendmsg(&self.0, &[IoSlice::new(&text)], &mut control, SendFlags::NOSIGNAL)
        });
    }

    /// Waits for a message, and returns its bytes and descriptors. Returns `None` when the socket is closed.
    pub fn receive_bytes(&self) -> Option<(Vec<u8>, Vec<OwnedFd>)> {
        let mut bytes = vec![0; MESSAGE_BYTES_MAX];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received = retry_on_intr(|| {
            net::recvmsg(&self.0, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)
        });
        bytes.truncate(received.ok()?.bytes);
        let descriptors = match control.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(descriptors)) => descriptors.collect(),
            _ => Vec::new(),
        };
        (!bytes.is_empty()).then_some((bytes, descriptors))
    }

    /// Starts a thread that passes each received message to `deliver`, and finally `None` when the socket is
    /// closed.
    pub fn forward(&self, deliver: impl Fn(ReceivedControlMessage) + Send + 'static) -> Result<(), String> {
        let channel = self.clone();
        spawn("dqlite/channel", move || {
            while let Some((bytes, descriptors)) = channel.receive_bytes() {
                let unknown = |error| {
                    ControlMessage::Failed(format!(
                        "the mount's other process runs an incompatible release of dqlite ({error})"
                    ))
                };
                deliver(Some((serde_json::from_slice(&bytes).unwrap_or_else(unknown), descriptors)));
            }
            deliver(None);
        })
    }
}

impl From<OwnedFd> for ControlChannel {
    fn from(socket: OwnedFd) -> ControlChannel {
        ControlChannel(socket.into())
    }
}
