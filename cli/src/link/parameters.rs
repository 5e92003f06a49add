//! Options of the page client, which `dqlite link` writes into a link file and `dqlite mount` uses itself.

use std::path::{Path, absolute};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use dqlite::tooling::link_files::{Uri, VFS_NAME};

use crate::cluster::arguments::ClusterArguments;

/// Time limit of a link file that states none, as `--timeout` takes it.
pub const DEFAULT_TIMEOUT: (&str, Duration) = ("20s", Duration::from_secs(20));

/// Parameters that no other option sets.
#[derive(clap::Args)]
#[group(skip)]
pub struct Parameters {
    /// Further parameter of the URI: cache_size=256MiB, lease=0, max_age=2s, or mode=ro. Only the
    /// cluster that answers now is used later; cluster=ID names that, and cluster=any accepts each
    #[arg(short = 'p', long = "parameter", value_name = "NAME=VALUE", value_parser = parameter)]
    parameters: Vec<(String, String)>,
}

fn parameter(text: &str) -> Result<(String, String)> {
    match text.split_once('=') {
        Some(("vfs" | "servers" | "cert" | "key" | "timeout", _)) => {
            Err(anyhow!("other options set this one"))
        }
        Some((name, value)) => Ok((name.into(), value.into())),
        None => Err(anyhow!("expected NAME=VALUE, as in cache_size=256MiB")),
    }
}

impl Parameters {
    /// Returns the names in the order in which they were given.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.parameters.iter().map(|(name, _)| name.as_str())
    }

    /// Whether the user has said which cluster is meant, or that any will do.
    pub fn names_cluster(&self) -> bool {
        self.names().any(|name| name == "cluster")
    }

    /// Returns the URI of a database. Its paths are absolute, so that a link file can be moved.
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
