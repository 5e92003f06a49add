//! Clients of a cluster whose servers encrypt their connections.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Dialer;
use crate::net::connect::open_tcp;
use crate::net::tls::Tls;

impl Dialer {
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
        let tls = Arc::new(Tls::load(&certificate.into(), &key.into()).map_err(io::Error::other)?);
        let dial = move |address: String| {
            let tls = tls.clone();
            async move { tls.connect(open_tcp(&address).await?, &address).await }
        };
        Ok(Dialer::new(dial).with_resolver())
    }
}
