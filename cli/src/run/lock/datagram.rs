//! Receives the datagrams that an application sends to `dqlite run --lock`, and identifies their senders.
//!
//! `dqlite run --lock` listens on Unix sockets for the application's notifications to systemd, and for
//! reports about the application's links. These sockets have abstract addresses, which every user can reach,
//! and a forged message could end the application. So each datagram is received together with the process ID
//! and the user ID of its sender, for which the kernel vouches.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;

use rustix::net::{self, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SocketAddrUnix};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, UCred};
use rustix::process::getuid;

use super::descendants::Descendants;

/// Maximum size of a notification that systemd accepts. SQLite's paths are much shorter.
const MESSAGE_BYTES_MAX: usize = 4096;
/// Space for the ancillary data of a notification: the most descriptors that one message can carry, and the
/// sender's credentials.
const CONTROL_BYTES_MAX: usize = rustix::cmsg_space!(ScmRights(253), ScmCredentials(1));

/// One datagram, with the descriptors that it carries.
pub struct ReceivedDatagram {
    pub text: Vec<u8>,
    files: Vec<OwnedFd>,
    /// `None` unless the socket has the option `SO_PASSCRED`.
    pub sender: Option<UCred>,
}

impl ReceivedDatagram {
    /// Receives the next datagram on `socket`. Waits for one unless the socket is nonblocking.
    pub fn receive(socket: &UnixDatagram) -> io::Result<ReceivedDatagram> {
        let mut bytes = [0; MESSAGE_BYTES_MAX];
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES_MAX];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let buffers = &mut [IoSliceMut::new(&mut bytes)];
        let length = net::recvmsg(socket, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;
        let mut received = ReceivedDatagram { text: bytes[..length].into(), files: Vec::new(), sender: None };
        for message in control.drain() {
            match message {
                RecvAncillaryMessage::ScmRights(files) => received.files.extend(files),
                RecvAncillaryMessage::ScmCredentials(sender) => received.sender = Some(sender),
                _ => {}
            }
        }
        Ok(received)
    }

    /// Returns whether the sender has our user ID or belongs to the application.
    pub fn is_trusted(&self, descendants: &Descendants) -> bool {
        self.sender.is_some_and(|sender| sender.uid == getuid() || descendants.list().contains(&sender.pid))
    }

    /// Sends the message to `address`, or without one to the peer of `socket`.
    pub fn send(&self, socket: &UnixDatagram, address: Option<&SocketAddrUnix>) -> io::Result<()> {
        let files: Vec<_> = self.files.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES_MAX];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&files));
        let text = &[IoSlice::new(&self.text)];
        match address {
            Some(address) => net::sendmsg_addr(socket, address, text, &mut control, SendFlags::empty())?,
            None => net::sendmsg(socket, text, &mut control, SendFlags::empty())?,
        };
        Ok(())
    }
}
