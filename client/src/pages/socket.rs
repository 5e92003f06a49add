//! Provides a non-blocking socket that is safe to use inside an application that does not know that the
//! socket exists.
//!
//! Our client library is loaded into unmodified SQLite applications, and connects to the cluster from inside
//! their processes. Such an application may fork or close all descriptors, so [`GuardedSocket`] is built on a
//! [`GuardedDescriptor`]. The application also owns the signal handlers, so no call raises SIGPIPE or fails
//! with EINTR.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType};

use super::descriptor::GuardedDescriptor;
use super::now;
use super::process::{self, InodeId};

const FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);
/// Maximum duration of one `poll`. Its timeout does not advance while the machine is suspended, so the
/// deadline must be checked regularly.
const POLL_MAX: Duration = Duration::from_secs(1);

/// Non-blocking stream socket that can tell whether its descriptor still belongs to it.
pub(super) struct GuardedSocket(GuardedDescriptor);

impl GuardedSocket {
    fn register(descriptor: OwnedFd, sockets: &mut Vec<(RawFd, InodeId)>) -> io::Result<GuardedSocket> {
        GuardedDescriptor::register(descriptor, sockets).map(GuardedSocket)
    }

    fn new(family: AddressFamily) -> io::Result<GuardedSocket> {
        let mut sockets = process::descriptors();
        GuardedSocket::register(net::socket_with(family, SocketType::STREAM, FLAGS, None)?, &mut sockets)
    }

    /// Takes over a non-blocking socket that was created elsewhere. `children` is the value of
    /// [`process::children`] from before its creation. Returns `None` if the process has forked since,
    /// because the child then has a copy.
    pub(super) fn adopt(descriptor: OwnedFd, children: u64) -> Option<GuardedSocket> {
        let mut sockets = process::descriptors();
        if children == process::children() {
            GuardedSocket::register(descriptor, &mut sockets).ok()
        } else {
            None
        }
    }

    /// Returns two sockets that are connected to each other.
    pub(super) fn pair() -> io::Result<[GuardedSocket; 2]> {
        let mut sockets = process::descriptors();
        let (first, second) = net::socketpair(AddressFamily::UNIX, SocketType::STREAM, FLAGS, None)?;
        let [first, second] =
            [first, second].map(|descriptor| GuardedSocket::register(descriptor, &mut sockets));
        // Release the lock first. An error below drops a socket, and that takes the same lock.
        drop(sockets);
        Ok([first?, second?])
    }

    /// Connects to an abstract Unix socket.
    pub(super) fn connect_abstract(name: &str) -> io::Result<GuardedSocket> {
        let socket = GuardedSocket::new(AddressFamily::UNIX)?;
        net::connect(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
        Ok(socket)
    }

    /// Binds an abstract Unix socket and listens on it. Connections to it are never accepted.
    pub(super) fn listen_abstract(name: &str) -> io::Result<GuardedSocket> {
        let socket = GuardedSocket::new(AddressFamily::UNIX)?;
        net::bind(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
        net::listen(&socket, 0)?;
        Ok(socket)
    }

    /// Opens a TCP connection, and waits for it until `deadline`.
    pub(super) fn connect(address: SocketAddr, deadline: Duration) -> io::Result<GuardedSocket> {
        let socket =
            GuardedSocket::new(if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 })?;
        net::sockopt::set_tcp_nodelay(&socket, true)?;
        match net::connect(&socket, &address) {
            Ok(()) | Err(Errno::INPROGRESS | Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        if !socket.wait(PollFlags::OUT, deadline)? {
            return Err(io::ErrorKind::TimedOut.into());
        }
        net::sockopt::socket_error(&socket)??;
        // Detect a TCP self-connection. If no process listens on a local port, the kernel can pick that same
        // port as the source, and connect the socket to itself.
        if Some(net::getsockname(&socket)?) == net::getpeername(&socket)? {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(socket)
    }

    /// Whether the socket was inherited from a parent process. Its descriptor has then been closed, and the
    /// number may belong to another file by now.
    pub(super) fn is_inherited(&self) -> bool {
        self.0.is_inherited()
    }

    /// Whether the descriptor still refers to this socket.
    pub(super) fn is_ours(&self) -> bool {
        self.0.is_ours()
    }

    /// Shuts the connection down. Unlike closing, this works even if a child that has not yet called `exec`
    /// has a copy of the descriptor.
    pub(super) fn shut_down(&self) {
        if self.is_ours() {
            let _ = net::shutdown(self, net::Shutdown::Both);
        }
    }

    /// Waits until the socket is ready or has failed. Returns `false` at the deadline.
    pub(super) fn wait(&self, events: PollFlags, deadline: Duration) -> io::Result<bool> {
        wait_for_any(&mut [PollFd::new(self, events)], deadline)
    }

    /// Appends the bytes that have arrived to `buffer`, up to its capacity. Returns their number, which is 0
    /// at the end of the stream.
    pub(super) fn receive(&self, buffer: &mut Vec<u8>) -> io::Result<usize> {
        Ok(retry_on_intr(|| net::recv(self, spare_capacity(&mut *buffer), RecvFlags::empty()))?.0)
    }
}

/// Waits until one of the sockets is ready or has failed. Returns `false` at the deadline.
pub(super) fn wait_for_any(sockets: &mut [PollFd<'_>], deadline: Duration) -> io::Result<bool> {
    loop {
        let left = deadline.saturating_sub(now()).min(POLL_MAX);
        let timeout = Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos() as _ };
        match rustix::event::poll(sockets, Some(&timeout)) {
            Ok(0) | Err(Errno::INTR) if now() >= deadline => return Ok(false),
            Ok(0) | Err(Errno::INTR) => {}
            Ok(_) => return Ok(true),
            Err(error) => return Err(error.into()),
        }
    }
}

impl AsFd for GuardedSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl io::Read for &GuardedSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(retry_on_intr(|| net::recv(*self, &mut *buffer, RecvFlags::empty()))?.0)
    }
}

impl io::Write for &GuardedSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(retry_on_intr(|| net::send(*self, bytes, SendFlags::NOSIGNAL))?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
