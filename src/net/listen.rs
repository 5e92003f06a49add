//! Listening sockets. They are bound when the address is set and listen when the node starts. The client
//! threads accept connections.
//!
//! Two nodes can bind the same TCP address, because SO_REUSEADDR permits this while no socket listens. The
//! second one then fails when it starts.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use tokio::net::{TcpListener, UnixListener};
use tracing::{debug, warn};

use super::addr::BindAddress;
use super::stream::Stream;
use crate::config::{DESCRIPTORS_FOR_SERVERS, DESCRIPTORS_RESERVED};
use crate::host;

/// Backlog of the listening socket: connections that the kernel accepts in advance.
const LISTEN_BACKLOG: i32 = 128;
/// Shortest delay before accepting again after a lack of descriptors or memory, in milliseconds.
const ACCEPT_RETRY_MIN_MS: u64 = 10;
/// Longest such delay, in milliseconds.
const ACCEPT_RETRY_MAX_MS: u64 = 1000;

/// Socket that is bound to an address and does not listen yet.
#[derive(Debug)]
pub struct BoundSocket {
    socket: OwnedFd,
    address: BindAddress,
}

impl BoundSocket {
    /// Opens a socket and binds it.
    pub fn bind(address: &BindAddress) -> io::Result<BoundSocket> {
        let (socket, address) = match address {
            BindAddress::Tcp(address) => bind_tcp(address)?,
            BindAddress::Abstract(name) => bind_unix(&SocketAddrUnix::new_abstract_name(name.as_bytes())?)?,
            BindAddress::Autobind => bind_unix(&SocketAddrUnix::new_unnamed())?,
        };
        Ok(BoundSocket { socket, address })
    }

    /// Returns the address, including a port or a name that the kernel has chosen.
    pub fn address(&self) -> &BindAddress {
        &self.address
    }

    /// Starts to listen. Must be called in the runtime that will accept connections. The socket stays bound
    /// until both this object and the listener are dropped, so that the node can start again if the start
    /// fails later.
    pub fn listen(&self) -> io::Result<Listener> {
        self.check_accept()?;
        net::listen(&self.socket, LISTEN_BACKLOG)?;
        let socket = self.socket.try_clone()?;
        Ok(match self.address {
            BindAddress::Tcp(_) => Listener::Tcp(TcpListener::from_std(socket.into())?),
            _ => Listener::Unix(UnixListener::from_std(socket.into())?),
        })
    }

    /// Checks that the system permits `accept4`. If a sandbox refuses it, the node would run without serving
    /// a client. There is no connection to accept yet, so the call normally returns an error that says this.
    fn check_accept(&self) -> io::Result<()> {
        match net::accept_with(&self.socket, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK) {
            Err(error @ (Errno::PERM | Errno::NOSYS | Errno::OPNOTSUPP | Errno::ACCESS)) => {
                Err(io::Error::other(format!("this system refuses to accept connections (accept4): {error}")))
            }
            _ => Ok(()),
        }
    }
}

fn open(family: AddressFamily) -> io::Result<OwnedFd> {
    host::occupy_standard_descriptors();
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(net::socket_with(family, SocketType::STREAM, flags, None)?)
}

fn bind_tcp(address: &SocketAddr) -> io::Result<(OwnedFd, BindAddress)> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = open(family)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, address)?;
    let chosen = SocketAddr::try_from(net::getsockname(&socket)?)?;
    Ok((socket, BindAddress::Tcp(chosen)))
}

fn bind_unix(address: &SocketAddrUnix) -> io::Result<(OwnedFd, BindAddress)> {
    let socket = open(AddressFamily::UNIX)?;
    net::bind(&socket, address)?;
    let chosen = SocketAddrUnix::try_from(net::getsockname(&socket)?)?;
    let name = chosen.abstract_name().unwrap_or_default();
    let name = String::from_utf8_lossy(name).into_owned();
    Ok((socket, BindAddress::Abstract(name)))
}

/// Kinds of connections for which the process has enough file descriptors. Derived from the descriptor of a
/// new connection, because the kernel always assigns the lowest free one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Room {
    /// Connections of all kinds.
    Ample,
    /// Connections of other servers, and short ones of clients.
    Brief,
    /// No connections: the node needs the last descriptors for its files.
    None,
}

impl Room {
    /// Returns the room that is left when this connection is open.
    pub fn beside(stream: &Stream) -> Room {
        let descriptor = u64::try_from(stream.as_fd().as_raw_fd()).unwrap_or_default();
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        limit.map_or(Room::Ample, |limit| Room::after_descriptor(descriptor, limit))
    }

    fn after_descriptor(descriptor: u64, limit: u64) -> Room {
        let left = limit.saturating_sub(descriptor + 1);
        let reserved = DESCRIPTORS_RESERVED.min(limit / 4);
        match left.checked_sub(reserved) {
            None => Room::None,
            Some(left) if left < DESCRIPTORS_FOR_SERVERS.min(limit / 8) => Room::Brief,
            Some(_) => Room::Ample,
        }
    }
}

/// Socket that accepts connections.
#[derive(Debug)]
pub enum Listener {
    /// TCP socket.
    Tcp(TcpListener),
    /// Abstract Unix socket, which only this process can connect to.
    Unix(UnixListener),
}

impl Listener {
    /// Waits for the next connection. If file descriptors or memory are exhausted, logs this once and tries
    /// again later, because a node that does not accept connections appears to be dead.
    pub async fn accept(&self) -> Stream {
        let mut delay_ms = ACCEPT_RETRY_MIN_MS;
        loop {
            match self.try_accept().await {
                Ok(Some(stream)) => return stream,
                Ok(None) => {}
                Err(error) => {
                    if delay_ms == ACCEPT_RETRY_MIN_MS {
                        warn!(%error, "cannot accept connections, trying again");
                    }
                    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                    delay_ms = (delay_ms * 2).min(ACCEPT_RETRY_MAX_MS);
                }
            }
        }
    }

    /// Accepts a connection. Returns `None` if it must not be served or is already closed.
    async fn try_accept(&self) -> io::Result<Option<Stream>> {
        let accepted = match self {
            Listener::Tcp(listener) => listener.accept().await.map(|(stream, _)| Stream::Tcp(stream)),
            Listener::Unix(listener) => listener.accept().await.map(|(stream, _)| Stream::Unix(stream)),
        };
        match accepted {
            Ok(stream) if stream.as_fd().as_raw_fd() <= host::LAST_STANDARD_DESCRIPTOR => {
                // The host has closed a standard descriptor since this began to wait. Duplicates avoid them.
                let moved = stream.detach()?.attach()?;
                drop(stream);
                host::occupy_standard_descriptors();
                Ok(admit(&moved).is_ok_and(|admitted| admitted).then_some(moved))
            }
            Ok(stream) => Ok(admit(&stream).is_ok_and(|admitted| admitted).then_some(stream)),
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Sets the options of an accepted connection. Returns false for a connection of another process to a Unix
/// socket, which applications rely on being refused.
fn admit(stream: &Stream) -> io::Result<bool> {
    match stream {
        Stream::Tcp(socket) => {
            // Otherwise a ROWS frame would wait for the acknowledgement of the previous one.
            socket.set_nodelay(true)?;
            stream.notice_dead_client()?;
            Ok(true)
        }
        Stream::Unix(socket) => {
            let peer = socket.peer_cred()?.pid().and_then(|pid| u32::try_from(pid).ok());
            let own = peer == Some(std::process::id());
            if !own {
                debug!(?peer, "closed a connection from another process");
            }
            Ok(own)
        }
        // Connections are encrypted later.
        #[allow(unreachable_patterns, reason = "only the feature tls has a third kind")]
        _ => Ok(false),
    }
}

#[cfg(test)]
#[path = "listen_test.rs"]
mod tests;
