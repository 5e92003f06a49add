//! Connections to other servers, with the built-in function or with a function of the application. Used by
//! the tasks of [`super::peer`] and by [`super::caller`].
//!
//! The built-in function accepts the numeric addresses of [`super::addr`], including IPv6. It looks up names,
//! with [`super::resolver`], except for the nodes of `dqlite_node_create`.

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

/// Time for which one attempt to connect waits for the first lookup of a name. It is shorter than the limits
/// for the answer of a server, so that the error names the lookup. A later attempt gets the result.
pub const LOOKUP_WAIT: Duration = Duration::from_secs(1);

/// Connect function of the application, for example through a proxy that encrypts.
pub trait Connector: Send + Sync {
    /// Returns a connected stream socket, TCP or Unix. May block, because it is called in its own thread. The
    /// call cannot be interrupted. A panic counts as a failure.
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
    /// Built-in function for numeric TCP addresses.
    Tcp,
    /// Built-in function that also accepts the name of a host, and looks it up for each connection. For the
    /// Rust API: a container may get another address at every start.
    TcpWithNames,
    /// Function of the application.
    Custom(Arc<dyn Connector>),
    /// Another method that returns a TCP connection, which is then encrypted.
    Tls(Box<Connect>, Arc<Tls>),
}

/// Returns a connector that permits only one call at a time for each address. For callers that connect
/// periodically: if a call does not return, further calls would block more and more threads.
fn with_single_calls(connector: Arc<dyn Connector>) -> impl Connector {
    let calls = Mutex::new(HashSet::new());
    move |address: &str| {
        if !calls.lock().insert(address.to_owned()) {
            let text = "an earlier call of the connect function has not returned";
            return Err(io::Error::new(io::ErrorKind::WouldBlock, text));
        }
        let _call = Call { calls: &calls, address };
        connector.connect(address)
    }
}

/// Current call of the connector. Ends when dropped, also after a panic.
struct Call<'a> {
    calls: &'a Mutex<HashSet<String>>,
    address: &'a str,
}

impl Drop for Call<'_> {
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
    /// The address is that of a Unix socket, to which only a function of the application can connect.
    #[error("cannot connect to {0:?}: not a TCP address")]
    NotTcp(String),
    /// No answer within [`PEER_CONNECT_TIMEOUT_MS`].
    #[error("no answer")]
    Timeout,
    /// The function of the application returned an unusable file descriptor.
    #[error("the connect function returned {0}")]
    NotUsable(&'static str),
    /// The function of the application panicked, or the node is stopping.
    #[error("the connect function did not return")]
    NoReturn,
    /// The system or the function of the application returned an error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Connect {
    /// Whether no function of the application is involved.
    pub fn is_built_in(&self) -> bool {
        match self {
            Connect::Tcp | Connect::TcpWithNames => true,
            Connect::Custom(_) => false,
            Connect::Tls(below, _) => below.is_built_in(),
        }
    }

    /// Whether this method looks `address` up as the name of a host.
    pub fn looks_up(&self, address: &str) -> bool {
        match self {
            Connect::TcpWithNames => address.parse::<BindAddress>().is_err(),
            Connect::Tcp | Connect::Custom(_) => false,
            Connect::Tls(below, _) => below.looks_up(address),
        }
    }

    /// Waits until the name in `address`, if there is one, was looked up once. For callers that draw
    /// conclusions from one attempt: a slow name server must not make a server count as silent.
    pub async fn await_name(&self, address: &str) {
        if self.looks_up(address) {
            // The attempt reports a failure.
            let _ = resolver::look_up(address, resolver::LOOKUP_TIMEOUT).await;
        }
    }

    /// Returns the same method, but permits only one call at a time of a function of the application for each
    /// address.
    pub fn one_at_a_time(self) -> Connect {
        match self {
            Connect::Tcp | Connect::TcpWithNames => self,
            Connect::Custom(connector) => Connect::Custom(Arc::new(with_single_calls(connector))),
            Connect::Tls(below, tls) => Connect::Tls(Box::new(below.one_at_a_time()), tls),
        }
    }

    /// Connects to an address. Must be called in a tokio runtime. If the future is dropped, a running call of
    /// the application's function continues, and its connection is closed.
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

/// Connects a client to `HOST:PORT` or a numeric address. Only the lookup has a time limit.
pub async fn open_tcp(address: &str) -> io::Result<TcpStream> {
    match address.parse() {
        Ok(BindAddress::Tcp(target)) => connect_to_first(&[target]).await,
        _ => connect_to_first(&resolver::look_up(address, LOOKUP_WAIT).await?).await,
    }
}

/// Connects to the first of the addresses that accepts.
async fn connect_to_first(targets: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut last_error = io::Error::other("the name has no address");
    for target in targets {
        occupy_standard_descriptors();
        match TcpStream::connect(target).await {
            // No process listens. The kernel has chosen the port of the target as the local port, so the
            // socket is connected to itself.
            Ok(stream) if stream.local_addr()? == stream.peer_addr()? => {
                last_error = io::ErrorKind::ConnectionRefused.into();
            }
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Converts a socket that the application has connected. Returns an error if it is not a connected stream
/// socket.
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
