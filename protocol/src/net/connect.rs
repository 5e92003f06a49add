//! Opens outgoing connections to servers, either directly over TCP or through a function that the [host
//! application] supplies.
//!
//! The host application, the program that embeds this library, may need its own way to reach other nodes, for
//! example through a proxy that encrypts. [`Connect`] names the method to use, so that the code that sends
//! Raft messages or requests need not know about it. A function of the host application may block, and so
//! runs on a separate thread. Any method that yields a TCP socket can be wrapped in TLS.
//!
//! The built-in TCP method has two variants. One accepts only the numeric IPv4 and IPv6 addresses of
//! [`super::addr`], and is used by nodes that were created with `dqlite_node_create` of the C API. The other
//! also accepts host names, which it looks up with [`super::resolver`].
//!
//! [host application]: ../../../docs/internals/glossary.md#host-application

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketType, getpeername, getsockname, sockopt};
use tokio::net::{TcpStream, UnixStream};

use super::addr::{AddressError, BindAddress};
use super::resolver;
use super::stream::Stream;
use super::tls::Tls;
use crate::config::PEER_CONNECT_TIMEOUT_MS;
use crate::host::occupy_standard_descriptors;

/// Time for which one connection attempt waits for the first DNS lookup of a name. This is shorter than the
/// timeouts for a server's response, so that the error names the lookup as the cause. The lookup continues,
/// and a later attempt gets its result.
pub const LOOKUP_WAIT: Duration = Duration::from_secs(1);

/// A connect function of the host application, for example one that connects through an encrypting proxy.
pub trait Connector: Send + Sync {
    /// Returns a connected stream socket, TCP or Unix. The function may block, because it is called on a
    /// thread of its own. The call cannot be interrupted. A panic counts as a failure.
    fn connect(&self, address: &str) -> io::Result<OwnedFd>;
}

impl<F: Fn(&str) -> io::Result<OwnedFd> + Send + Sync> Connector for F {
    fn connect(&self, address: &str) -> io::Result<OwnedFd> {
        self(address)
    }
}

/// Method of connecting to servers.
#[derive(Clone)]
pub enum Connect {
    /// Built-in method for numeric TCP addresses.
    Tcp,
    /// Built-in method that also accepts host names. A name is looked up again for each connection, because a
    /// container may get another address at every start. The Rust API and `dqlite_server` use this method.
    TcpWithNames,
    /// A function of the host application.
    Custom(Arc<dyn Connector>),
    /// TLS on top of another method, which must return a TCP connection.
    Tls(Box<Connect>, Arc<Tls>),
}

/// Wraps a connector so that only one call at a time runs for each address. This is for callers that connect
/// periodically: if a call never returns, further calls would block more and more threads.
fn with_single_calls(connector: Arc<dyn Connector>) -> impl Connector {
    let calls = Mutex::new(HashSet::new());
    move |address: &str| {
        if !calls.lock().insert(address.to_owned()) {
            let text = "an earlier call of the connect function has not returned";
            return Err(io::Error::new(io::ErrorKind::WouldBlock, text));
        }
        let _call = RunningConnectCall { calls: &calls, address };
        connector.connect(address)
    }
}

/// Marks a call of the connector as running. Dropping the value removes the mark, also after a panic.
struct RunningConnectCall<'a> {
    calls: &'a Mutex<HashSet<String>>,
    address: &'a str,
}

impl Drop for RunningConnectCall<'_> {
    fn drop(&mut self) {
        self.calls.lock().remove(self.address);
    }
}

/// Reason why a connection could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The address is not numeric.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The address names a Unix socket, to which only a function of the host application can connect.
    #[error("cannot connect to {0:?}: not a TCP address")]
    NotTcp(String),
    /// The connection was not established within [`PEER_CONNECT_TIMEOUT_MS`].
    #[error("no answer")]
    Timeout,
    /// The host application's function returned an unusable file descriptor.
    #[error("the connect function returned {0}")]
    NotUsable(&'static str),
    /// The host application's function panicked, or the node is stopping.
    #[error("the connect function did not return")]
    NoReturn,
    /// The system or the host application's function returned an error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Connect {
    /// Returns whether this method calls no function of the host application.
    pub fn is_built_in(&self) -> bool {
        match self {
            Connect::Tcp | Connect::TcpWithNames => true,
            Connect::Custom(_) => false,
            Connect::Tls(below, _) => below.is_built_in(),
        }
    }

    /// Returns whether this method would look `address` up as a host name.
    pub fn looks_up(&self, address: &str) -> bool {
        match self {
            Connect::TcpWithNames => address.parse::<BindAddress>().is_err(),
            Connect::Tcp | Connect::Custom(_) => false,
            Connect::Tls(below, _) => below.looks_up(address),
        }
    }

    /// Waits until the host name in `address`, if there is one, has been looked up once. This is for callers
    /// that draw conclusions from a single attempt: a slow name server must not make a server appear to be
    /// down.
    pub async fn await_name(&self, address: &str) {
        if self.looks_up(address) {
            // If the lookup fails, the connection attempt reports that.
            let _ = resolver::look_up(address, resolver::LOOKUP_TIMEOUT).await;
        }
    }

    /// Returns the same method, changed so that the host application's function runs at most once at a time
    /// for each address.
    pub fn one_at_a_time(self) -> Connect {
        match self {
            Connect::Tcp | Connect::TcpWithNames => self,
            Connect::Custom(connector) => Connect::Custom(Arc::new(with_single_calls(connector))),
            Connect::Tls(below, tls) => Connect::Tls(Box::new(below.one_at_a_time()), tls),
        }
    }

    /// Connects to an address. Must be called in a tokio runtime. If the future is dropped while the host
    /// application's function is running, the call continues, and its connection is then closed.
    pub async fn connect(&self, address: &str) -> Result<Stream, ConnectError> {
        match self {
            Connect::Tcp => connect_tcp(address).await,
            Connect::TcpWithNames => connect_to_host(address).await,
            Connect::Custom(connector) => {
                let connector = connector.clone();
                let address = address.to_owned();
                occupy_standard_descriptors();
                let connected = tokio::task::spawn_blocking(move || connector.connect(&address)).await;
                adopt(connected.map_err(|_| ConnectError::NoReturn)??)
            }
            Connect::Tls(below, tls) => match Box::pin(below.connect(address)).await? {
                Stream::Tcp(socket) => Ok(tls.connect(socket, address).await?),
                _ => Err(ConnectError::NotUsable("no TCP socket, which TLS needs")),
            },
        }
    }
}

async fn connect_tcp(address: &str) -> Result<Stream, ConnectError> {
    let BindAddress::Tcp(target) = address.parse()? else {
        return Err(ConnectError::NotTcp(address.to_owned()));
    };
    connect_in_time(&[target]).await
}

async fn connect_to_host(address: &str) -> Result<Stream, ConnectError> {
    if address.parse::<BindAddress>().is_ok() {
        return connect_tcp(address).await;
    }
    connect_in_time(&resolver::look_up(address, LOOKUP_WAIT).await?).await
}

async fn connect_in_time(targets: &[SocketAddr]) -> Result<Stream, ConnectError> {
    let timeout = Duration::from_millis(PEER_CONNECT_TIMEOUT_MS);
    let stream = tokio::time::timeout(timeout, connect_to_first(targets)).await;
    Ok(Stream::Tcp(stream.map_err(|_| ConnectError::Timeout)??))
}

/// Opens a client's TCP connection to `HOST:PORT` or to a numeric address. Only the DNS lookup has a timeout.
pub async fn open_tcp(address: &str) -> io::Result<TcpStream> {
    match address.parse() {
        Ok(BindAddress::Tcp(target)) => connect_to_first(&[target]).await,
        _ => connect_to_first(&resolver::look_up(address, LOOKUP_WAIT).await?).await,
    }
}

/// Tries the addresses in order, and returns the first connection that succeeds.
async fn connect_to_first(targets: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut last_error = io::Error::other("the name has no address");
    for target in targets {
        occupy_standard_descriptors();
        match TcpStream::connect(target).await {
            // The socket is connected to itself. This happens if no process listens and the kernel chooses
            // the target's port as the local port.
            Ok(stream) if stream.local_addr()? == stream.peer_addr()? => {
                last_error = io::ErrorKind::ConnectionRefused.into();
            }
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Turns a socket that the host application has connected into a [`Stream`]. Fails if it is not a connected
/// stream socket.
fn adopt(socket: OwnedFd) -> Result<Stream, ConnectError> {
    let kind =
        sockopt::socket_type(&socket).map_err(|_| ConnectError::NotUsable("something else than a socket"))?;
    if kind != SocketType::STREAM {
        return Err(ConnectError::NotUsable("a socket that is no stream"));
    }
    let family = getsockname(&socket).map_err(io::Error::from)?.address_family();
    getpeername(&socket).map_err(|_| ConnectError::NotUsable("a socket that is not connected"))?;
    rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC).map_err(io::Error::from)?;
    rustix::io::ioctl_fionbio(&socket, true).map_err(io::Error::from)?;
    match family {
        AddressFamily::UNIX => Ok(Stream::Unix(UnixStream::from_std(socket.into())?)),
        AddressFamily::INET | AddressFamily::INET6 => {
            sockopt::set_tcp_nodelay(&socket, true).map_err(io::Error::from)?;
            Ok(Stream::Tcp(TcpStream::from_std(socket.into())?))
        }
        _ => Err(ConnectError::NotUsable("a socket that is neither TCP nor Unix")),
    }
}

#[cfg(test)]
#[path = "connect_test.rs"]
mod tests;
