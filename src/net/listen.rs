//! Binds a node's listening socket and accepts connections from clients and other servers.
//!
//! Binding and listening are separate steps. The C API binds when the application sets the address, so that a
//! bad address is reported at once, but no connection may be accepted before the node starts. A
//! [`BoundSocket`] therefore becomes a [`ListeningSocket`] only at the start.
//!
//! A flood of clients must not use up the file descriptors that the node needs for its log and for other
//! servers. So for each accepted connection, [`DescriptorHeadroom`] estimates how many descriptors are left.
//! When they run low, other servers can still connect as usual. A new client can ask which server leads, but
//! cannot open a database, and is disconnected after one second. When the node needs all remaining
//! descriptors for its own files, it closes every new connection at once.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use dqlite_protocol::resource_limits::{Resource, soft_limit};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use tokio::net::{TcpListener, UnixListener};
use tracing::{debug, warn};

use super::addr::BindAddress;
use super::stream::Stream;
use crate::config::{DESCRIPTORS_FOR_SERVERS, DESCRIPTORS_RESERVED};
use crate::host;

/// The backlog argument of `listen`: how many connections the kernel queues until they are accepted.
const LISTEN_BACKLOG: i32 = 128;
/// Initial delay before `accept` is retried after a lack of descriptors or memory, in milliseconds.
const ACCEPT_RETRY_MIN_MS: u64 = 10;
/// Maximum delay before `accept` is retried, in milliseconds. The delay doubles up to this value.
const ACCEPT_RETRY_MAX_MS: u64 = 1000;

/// A socket that is bound to an address, but need not be listening yet.
#[derive(Debug)]
pub struct BoundSocket {
    socket: OwnedFd,
    address: BindAddress,
}

impl BoundSocket {
    /// Creates a socket and binds it to `address`.
    pub fn bind(address: &BindAddress) -> io::Result<BoundSocket> {
        let (socket, address) = match address {
            BindAddress::Tcp(address) => bind_tcp(address)?,
            BindAddress::Abstract(name) => bind_unix(&SocketAddrUnix::new_abstract_name(name.as_bytes())?)?,
            BindAddress::Autobind => bind_unix(&SocketAddrUnix::new_unnamed())?,
        };
        Ok(BoundSocket { socket, address })
    }

    /// Returns the bound address, including a port or an abstract name that the kernel has chosen.
    pub fn address(&self) -> &BindAddress {
        &self.address
    }

    /// Starts listening. Must be called within the runtime that will accept the connections.
    ///
    /// The listener gets a duplicate of the descriptor, so the address stays bound until both `self` and the
    /// listener are dropped. If a later step of the node's start fails, the start can therefore be retried.
    pub fn listen(&self) -> io::Result<ListeningSocket> {
        self.check_accept()?;
        net::listen(&self.socket, LISTEN_BACKLOG)?;
        let socket = self.socket.try_clone()?;
        Ok(match self.address {
            BindAddress::Tcp(_) => ListeningSocket::Tcp(TcpListener::from_std(socket.into())?),
            _ => ListeningSocket::Unix(UnixListener::from_std(socket.into())?),
        })
    }

    /// Checks that the system permits `accept4`. If a sandbox forbids that call, the node would otherwise run
    /// without ever serving a client. The socket is not listening yet, so the call normally fails with
    /// another error, which is ignored.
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
    // With `SO_REUSEADDR`, two nodes can bind the same address as long as neither listens. The conflict then
    // shows only when the second node starts and calls `listen`.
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

/// The kinds of connection for which the process still has enough file descriptors. This is estimated from
/// the descriptor number of a new connection, because the kernel always assigns the lowest free number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DescriptorHeadroom {
    /// Any connection may be served.
    Ample,
    /// Only connections from other servers, and short connections from clients, may be served.
    Brief,
    /// No connection may be served, because the node needs the remaining descriptors for its files.
    None,
}

impl DescriptorHeadroom {
    /// Returns the room that is left while the newly accepted `stream` is open.
    pub fn beside(stream: &Stream) -> DescriptorHeadroom {
        let descriptor = u64::try_from(stream.as_fd().as_raw_fd()).unwrap_or_default();
        soft_limit(Resource::NOFILE).map_or(DescriptorHeadroom::Ample, |limit| {
            DescriptorHeadroom::after_descriptor(descriptor, limit)
        })
    }

    fn after_descriptor(descriptor: u64, limit: u64) -> DescriptorHeadroom {
        let left = limit.saturating_sub(descriptor + 1);
        let reserved = DESCRIPTORS_RESERVED.min(limit / 4);
        match left.checked_sub(reserved) {
            None => DescriptorHeadroom::None,
            Some(left) if left < DESCRIPTORS_FOR_SERVERS.min(limit / 8) => DescriptorHeadroom::Brief,
            Some(_) => DescriptorHeadroom::Ample,
        }
    }
}

/// A listening socket.
#[derive(Debug)]
pub enum ListeningSocket {
    /// A TCP socket.
    Tcp(TcpListener),
    /// An abstract Unix socket. Only connections from this process are accepted.
    Unix(UnixListener),
}

impl ListeningSocket {
    /// Waits for the next connection. If `accept` fails, for example for lack of file descriptors or memory,
    /// logs a warning once and retries with backoff. Giving up is not an option, because a node that accepts
    /// no connections appears to be dead.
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

    /// Accepts one connection. Returns `None` if the connection must be refused or is already closed.
    async fn try_accept(&self) -> io::Result<Option<Stream>> {
        let accepted = match self {
            ListeningSocket::Tcp(listener) => listener.accept().await.map(|(stream, _)| Stream::Tcp(stream)),
            ListeningSocket::Unix(listener) => {
                listener.accept().await.map(|(stream, _)| Stream::Unix(stream))
            }
        };
        match accepted {
            Ok(stream) if stream.as_fd().as_raw_fd() <= host::LAST_STANDARD_DESCRIPTOR => {
                // The application has closed one of the descriptors 0 to 2 while we were waiting, and the
                // connection got that number. Move the connection to a duplicate, which avoids these numbers.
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

/// Sets the socket options of an accepted connection, and returns whether to serve it. A connection from
/// another process to a Unix socket is refused, because applications rely on that socket being private.
fn admit(stream: &Stream) -> io::Result<bool> {
    match stream {
        Stream::Tcp(socket) => {
            // Disable Nagle's algorithm. Otherwise each batch of result rows would wait for the
            // acknowledgement of the previous batch.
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
        // A TLS stream cannot occur here, because the TLS handshake happens after the connection is accepted.
        #[allow(unreachable_patterns, reason = "only the feature tls has a third kind")]
        _ => Ok(false),
    }
}

#[cfg(test)]
#[path = "listen_test.rs"]
mod tests;
