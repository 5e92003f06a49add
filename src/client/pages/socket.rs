//! Non-blocking socket that a child of `fork` does not keep. No call raises SIGPIPE or fails with EINTR.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd, OwnedFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType};

use super::{now, process};

const FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);
/// Longest single wait. The clock of `poll` stops while the machine sleeps.
const POLL_MAX: Duration = Duration::from_secs(1);

pub(super) struct Socket {
    /// Descriptor, until the socket is dropped.
    descriptor: Option<OwnedFd>,
    forks: u64,
}

impl Socket {
    /// Creates sockets and registers them, with no `fork` in between.
    fn create<const N: usize>(
        create: impl FnOnce() -> Result<[OwnedFd; N], Errno>,
    ) -> io::Result<[Socket; N]> {
        let mut sockets = process::sockets();
        let descriptors = create()?;
        sockets.extend(descriptors.iter().map(AsRawFd::as_raw_fd));
        Ok(descriptors.map(|descriptor| Socket { descriptor: Some(descriptor), forks: process::forks() }))
    }

    fn new(family: AddressFamily) -> io::Result<Socket> {
        let [socket] = Socket::create(|| Ok([net::socket_with(family, SocketType::STREAM, FLAGS, None)?]))?;
        Ok(socket)
    }

    /// Returns two sockets that are connected to each other.
    pub(super) fn pair() -> io::Result<[Socket; 2]> {
        Socket::create(|| {
            net::socketpair(AddressFamily::UNIX, SocketType::STREAM, FLAGS, None).map(Into::into)
        })
    }

    /// Connects to an abstract Unix socket.
    pub(super) fn connect_abstract(name: &str) -> io::Result<Socket> {
        let socket = Socket::new(AddressFamily::UNIX)?;
        net::connect(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
        Ok(socket)
    }

    /// Connects with TCP.
    pub(super) fn connect(address: SocketAddr, deadline: Duration) -> io::Result<Socket> {
        let socket = Socket::new(if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 })?;
        net::sockopt::set_tcp_nodelay(&socket, true)?;
        match net::connect(&socket, &address) {
            Ok(()) | Err(Errno::INPROGRESS | Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        if !socket.wait(PollFlags::OUT, deadline)? {
            return Err(io::ErrorKind::TimedOut.into());
        }
        net::sockopt::socket_error(&socket)??;
        // If no process listens, the kernel can choose the port of the target and connect it to itself.
        if Some(net::getsockname(&socket)?) == net::getpeername(&socket)? {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(socket)
    }

    /// Whether the socket is that of the parent. Its descriptor is closed, and may be another file by now.
    pub(super) fn is_inherited(&self) -> bool {
        self.forks != process::forks()
    }

    /// Waits until the socket is ready or has failed. Returns `false` at the deadline.
    pub(super) fn wait(&self, events: PollFlags, deadline: Duration) -> io::Result<bool> {
        wait_for_any(&mut [PollFd::new(self, events)], deadline)
    }

    /// Appends what has arrived, up to the capacity of the buffer. Returns 0 at the end of the stream.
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

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_ref().expect("only drop takes the descriptor").as_fd()
    }
}

impl io::Read for &Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(retry_on_intr(|| net::recv(*self, &mut *buffer, RecvFlags::empty()))?.0)
    }
}

impl io::Write for &Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(retry_on_intr(|| net::send(*self, bytes, SendFlags::NOSIGNAL))?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let Some(descriptor) = self.descriptor.take() else { return };
        if self.is_inherited() {
            let _ = descriptor.into_raw_fd();
            return;
        }
        let mut sockets = process::sockets();
        sockets.retain(|open| *open != descriptor.as_raw_fd());
        drop(descriptor);
    }
}
