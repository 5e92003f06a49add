//! Opens the byte stream from the client to a server.
//!
//! The client knows servers only by address strings, and deployments differ in how an address is reached.
//! [`Dialer`] hides this from the rest of the client. It has built-in methods for TCP, abstract Unix sockets
//! and TLS. An application can also supply its own function, for example to connect through a proxy.

use std::any::Any;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

use super::waiting::WaitingStream;
use crate::net::addr::BindAddress;
use crate::net::connect::{Connect, open_tcp};
use crate::net::resolver;
use crate::net::stream::Stream;
use crate::net::tls::Tls;

/// Byte stream to a server, as returned by the function of a [`Dialer`]. It is implemented for every suitable
/// async stream.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// [`Transport`] that can be downcast to its concrete type.
pub(crate) trait AnyTransport: Transport + Any {}

impl<T: Transport + Any> AnyTransport for T {}

type DialFuture = Pin<Box<dyn Future<Output = io::Result<Box<dyn AnyTransport>>> + Send>>;

/// Says how a client connects to the address of a server: with TCP, with TLS, or with a function of the
/// application.
#[derive(Clone)]
pub struct Dialer {
    dial: Arc<dyn Fn(String) -> DialFuture + Send + Sync>,
    /// Whether host names are resolved by [`resolver`]. A function of the application may give names a
    /// different meaning.
    uses_resolver: bool,
}

impl Dialer {
    /// Returns the default dialer, which connects with plain TCP to addresses of the form `HOST:PORT`. The
    /// host may be a name or an IP address. An address of the form `@NAME` is an abstract Unix socket on this
    /// machine.
    pub fn tcp() -> Dialer {
        Dialer::new(dial).with_resolver()
    }

    /// Works like [`Dialer::tcp`], with lower latency for a client whose thread blocks for each response. See
    /// [`WaitingStream`].
    #[doc(hidden)]
    pub fn waiting() -> Dialer {
        Dialer::new(|address| async { WaitingStream::new(dial(address).await?) }).with_resolver()
    }

    /// Returns a dialer for a client in the same process as a node, which connects in the same way as that
    /// node.
    ///
    /// `own` is the node's address in the cluster. From its own machine, the node may be reachable only at
    /// the address on which it is `listening`, so connections to `own` go there. `adapt` wraps each new
    /// stream.
    #[doc(hidden)]
    pub fn of_node<S: Transport + 'static>(
        connect: Connect,
        own: String,
        listening: Option<String>,
        adapt: fn(Stream) -> io::Result<S>,
    ) -> Dialer {
        Dialer::new(move |address: String| {
            let target = match &listening {
                Some(listening) if address == own && connect.is_built_in() => listening.clone(),
                _ => address,
            };
            let connect = connect.clone();
            async move {
                adapt(match target.parse() {
                    Ok(BindAddress::Abstract(name)) => dial_abstract(&name).await?,
                    _ => connect.connect(&target).await.map_err(io::Error::other)?,
                })
            }
        })
    }

    /// Returns a dialer that calls a function of the application, for example for a proxy or a custom TLS
    /// setup. The function receives the address of the server. Its future must be safe to drop at any time.
    ///
    /// ```
    /// use dqlite::Dialer;
    /// use tokio::net::UnixStream;
    ///
    /// let dialer = Dialer::new(|address| async move { UnixStream::connect(address).await });
    /// ```
    pub fn new<S, F>(dial: impl Fn(String) -> F + Send + Sync + 'static) -> Dialer
    where
        S: Transport + 'static,
        F: Future<Output = io::Result<S>> + Send + 'static,
    {
        let dial = move |address| -> DialFuture {
            let connecting = dial(address);
            Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn AnyTransport>) })
        };
        Dialer { dial: Arc::new(dial), uses_resolver: false }
    }

    /// Returns a dialer for a cluster whose servers use TLS (see `NodeBuilder::tls`). `directory` must
    /// contain the cluster's files `cluster.crt` and `cluster.key`. Requires the feature `tls`.
    ///
    /// ```no_run
    /// use dqlite::{Client, Dialer};
    ///
    /// # fn example() -> std::io::Result<()> {
    /// let client = Client::builder(["10.0.0.1:9001"]).dialer(Dialer::tls("/etc/myapp")?).build();
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if one of the files cannot be used. The error message names the file.
    pub fn tls(directory: impl AsRef<Path>) -> io::Result<Dialer> {
        let directory = directory.as_ref();
        Dialer::tls_files(directory.join("cluster.crt"), directory.join("cluster.key"))
    }

    /// Works like [`Dialer::tls`], with a certificate file and a key file of any name. If the client has a
    /// certificate of its own, the certificate file must also contain the cluster's certificate.
    ///
    /// # Errors
    /// Fails if one of the files cannot be used. The error message names the file.
    pub fn tls_files(certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> io::Result<Dialer> {
        Dialer::encrypted(&certificate.into(), &key.into(), Ok).map_err(io::Error::other)
    }

    /// Returns a dialer that uses TLS with these files. `adapt` wraps each new stream.
    #[doc(hidden)]
    pub fn encrypted<S: Transport + 'static>(
        certificate: &Path,
        key: &Path,
        adapt: fn(Stream) -> io::Result<S>,
    ) -> Result<Dialer, String> {
        let tls = Arc::new(Tls::load(certificate, key)?);
        let dial = move |address: String| {
            let tls = tls.clone();
            async move { adapt(tls.connect(open_tcp(&address).await?, &address).await?) }
        };
        Ok(Dialer::new(dial).with_resolver())
    }

    /// Marks a dialer as one that connects with [`open_tcp`], and so resolves host names with [`resolver`].
    fn with_resolver(self) -> Dialer {
        Dialer { uses_resolver: true, ..self }
    }

    /// Waits at most `limit` until the host name in `address`, if it has one, has been resolved once.
    pub(crate) async fn await_name(&self, address: &str, limit: Duration) -> io::Result<()> {
        if self.uses_resolver && address.parse::<BindAddress>().is_err() {
            resolver::look_up(address, limit).await?;
        }
        Ok(())
    }

    pub(crate) async fn dial(&self, address: &str) -> io::Result<Box<dyn AnyTransport>> {
        (self.dial)(address.to_owned()).await
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dialer")
    }
}

async fn dial_abstract(name: &str) -> io::Result<Stream> {
    crate::host::occupy_standard_descriptors();
    UnixStream::connect(format!("\0{name}")).await.map(Stream::Unix)
}

async fn dial(address: String) -> io::Result<Stream> {
    match address.parse() {
        Ok(BindAddress::Abstract(name)) => dial_abstract(&name).await,
        _ => open_tcp(&address).await.map(Stream::Tcp),
    }
}
