//! Connections to servers: the built-in TCP function, or a function of the application.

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

/// Byte stream to a server.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// [`Transport`] that can be turned back into its own type.
pub(crate) trait AnyTransport: Transport {
    fn into_any(self: Box<Self>) -> Box<dyn Any>;
}

impl<T: Transport + 'static> AnyTransport for T {
    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

type Dialed = Pin<Box<dyn Future<Output = io::Result<Box<dyn AnyTransport>>> + Send>>;

/// Method of connecting to the address of a server.
#[derive(Clone)]
pub struct Dialer {
    dial: Arc<dyn Fn(String) -> Dialed + Send + Sync>,
    /// Whether names go to [`resolver`]. A function of the application may give them another meaning.
    uses_resolver: bool,
}

impl Dialer {
    /// Returns the built-in method: TCP to `HOST:PORT` or a numeric address. Names are looked up. `@NAME` is
    /// an abstract Unix socket of this host.
    pub fn tcp() -> Dialer {
        Dialer::new(dial).with_resolver()
    }

    /// Returns the built-in method for a client whose thread waits for each answer.
    #[doc(hidden)]
    pub fn waiting() -> Dialer {
        Dialer::new(|address| async { WaitingStream::new(dial(address).await?) }).with_resolver()
    }

    /// Connects as the node with the address `own` does. The node itself may be reachable only at the address
    /// on which it listens. `adapt` converts the connection.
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

    /// Uses a function of the application, for instance for TLS or a proxy. Its future must be safe to drop.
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
        let dial = move |address| -> Dialed {
            let connecting = dial(address);
            Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn AnyTransport>) })
        };
        Dialer { dial: Arc::new(dial), uses_resolver: false }
    }

    /// Returns the method for a cluster whose servers encrypt their connections, see
    /// `NodeBuilder::tls`. The files `cluster.crt` and `cluster.key` of the
    /// cluster must be in `directory`. Needs the feature `tls`.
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
    /// Fails if one of the files cannot be used. The text names the file.
    pub fn tls(directory: impl AsRef<Path>) -> io::Result<Dialer> {
        let directory = directory.as_ref();
        Dialer::tls_files(directory.join("cluster.crt"), directory.join("cluster.key"))
    }

    /// Does the same as [`Dialer::tls`] with two files of any name. A client with a certificate of its own
    /// adds that of the cluster to the first file.
    ///
    /// # Errors
    /// Fails if one of the files cannot be used. The text names the file.
    pub fn tls_files(certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> io::Result<Dialer> {
        Dialer::encrypted(&certificate.into(), &key.into(), Ok).map_err(io::Error::other)
    }

    /// Returns the method that encrypts connections with these files. `adapt` converts each connection.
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

    /// Marks a method that connects with [`open_tcp`].
    fn with_resolver(self) -> Dialer {
        Dialer { uses_resolver: true, ..self }
    }

    /// Waits for at most `limit` until the name in `address`, if there is one, was looked up once.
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
