//! Builds the URI that tells an application's SQLite how to reach a database in a cluster.
//!
//! An application can keep running its own SQLite, and exchange database pages with the cluster. The client
//! code that does this is configured by a URI such as:
//!
//! ```text
//! file:shop?vfs=dqlite&servers=10.0.0.1:9001,10.0.0.2:9001&cache_size=256MiB
//! ```
//!
//! Two commands need such a URI. `dqlite link` writes it into a text file that takes the place of the
//! application's database file. `dqlite mount` uses it for the databases of the [mount]. For both commands,
//! this module combines the options for servers, TLS and timeout with any further `-p NAME=VALUE` arguments.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::path::{Path, absolute};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use dqlite::tooling::link_files::{Uri, VFS_NAME};

use crate::cluster::arguments::ClusterArguments;

/// The timeout that applies if the URI has no parameter `timeout`, as an argument of `--timeout` and as a
/// duration.
pub const DEFAULT_TIMEOUT: (&str, Duration) = ("20s", Duration::from_secs(20));

/// Parameters that no other option sets.
#[derive(clap::Args)]
#[group(skip)]
pub struct Parameters {
    /// Set a parameter for the connections of SQLite programs to the cluster. For example, `-p mode=ro` makes
    /// the connections read-only, and `-p cache_size=256MiB` sets the size of the page cache. Repeat the
    /// option to set several parameters.
    ///
    /// lease=0 turns read leases off, so that every read transaction contacts the leader. max_age=2s makes
    /// the connections read-only, and allows stale reads of data that is up to 2 seconds old.
    ///
    /// By default, the command records the id of the cluster that it reaches, and later connections refuse
    /// any other cluster. cluster=ID specifies the required id, and cluster=any records no id.
    #[arg(short = 'p', long = "parameter", value_name = "NAME=VALUE", value_parser = parameter)]
    parameters: Vec<(String, String)>,
}

/// Parses the argument of `-p`. Parameters that the command sets from its other options are refused.
fn parameter(text: &str) -> Result<(String, String)> {
    match text.split_once('=') {
        Some(("vfs" | "servers" | "cert" | "key" | "timeout", _)) => Err(anyhow!(
            "-p cannot set this parameter. Use --servers, --cert, --key or --timeout instead; vfs is set \
             automatically"
        )),
        Some((name, value)) => Ok((name.into(), value.into())),
        None => Err(anyhow!("expected NAME=VALUE, as in cache_size=256MiB")),
    }
}

impl Parameters {
    /// Returns the names of the `-p` parameters, in the order of the command line.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.parameters.iter().map(|(name, _)| name.as_str())
    }

    /// Returns whether the user has given `-p cluster=ID` or `-p cluster=any`. The command then does not add
    /// the cluster id by itself.
    pub fn names_cluster(&self) -> bool {
        self.names().any(|name| name == "cluster")
    }

    /// Builds the URI of `database`. Paths in the URI are made absolute, so that a link file still works
    /// after it is moved.
    pub fn uri(&self, cluster: &ClusterArguments, database: &str) -> Result<Uri> {
        let whole = |path: &Path| {
            let whole = absolute(path).with_context(|| path.display().to_string())?;
            whole.into_os_string().into_string().map_err(|path| anyhow!("{} is not UTF-8", path.display()))
        };
        let server = |server: &String| match server.strip_prefix("file://") {
            Some(path) => Ok(format!("file://{}", whole(Path::new(path))?)),
            None => Ok(server.clone()),
        };
        let servers = cluster.servers().iter().map(server).collect::<Result<Vec<_>>>()?;
        let mut uri = Uri { name: database.into(), parameters: Vec::new() };
        uri.set("vfs", VFS_NAME);
        uri.set("servers", &servers.join(","));
        if let Some((certificate, key)) = cluster.tls_files() {
            uri.set("cert", &whole(certificate)?);
            uri.set("key", &whole(key)?);
        }
        if cluster.timeout() != DEFAULT_TIMEOUT.1 {
            uri.set("timeout", &format!("{}ms", cluster.timeout().as_millis().max(1)));
        }
        for (name, value) in &self.parameters {
            if name != "cluster" || value != "any" {
                uri.set(name, value);
            }
        }
        Ok(uri)
    }
}
