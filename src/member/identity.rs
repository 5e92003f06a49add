//! Reads and writes the files that store a server's identity (its id and address), and reassigns that
//! identity after a forced recovery.
//!
//! A server must keep its id across restarts. With the low-level `dqlite_node_create`, the application passes
//! the id and the address at every start. The higher-level APIs store both in the data directory instead,
//! next to a list of the cluster's servers. There are two formats, for compatibility with go-dqlite and [C
//! dqlite] (Canonical's Go library and original C implementation):
//!
//! | format | identity | list of servers | used by |
//! |---|---|---|---|
//! | [`IdentityFormat::Yaml`] | `info.yaml` | `cluster.yaml` | the Rust API, `dqlite serve`, go-dqlite |
//! | [`IdentityFormat::Lines`] | `server-info` | `node-store` | `dqlite_server` in the C API |
//!
//! # Identity after a recovery
//!
//! When a cluster has lost its quorum, `dqlite recover` forces a new configuration into one data directory,
//! and the operator copies that directory to every server. All copies then contain the identity of the same
//! server. So the recovery also leaves the new list of servers in the directory, as `recovered.yaml`. The
//! application or the operator gives each server its address at the next start. The server looks that address
//! up in the list, and takes the id that it finds there. It then rewrites its identity file and its list of
//! servers, and removes `recovered.yaml`.
//!
//! go-dqlite and C dqlite ignore `recovered.yaml`. On a server that runs one of them, the operator has to
//! correct the identity file by hand.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use std::fs;
use std::io;
use std::path::Path;

use super::server::files::{ManagedServerFiles, ServerInfo, node_store_text};
pub use super::server::files::{NODE_STORE, SERVER_INFO};
use crate::client::server_list::files::FileError;
use crate::client::server_list::yaml;
use crate::client::{Role, Server};
pub use crate::node::file_table::{CLUSTER, INFO, JOIN, RECOVERED};
pub use crate::node::has_log;

/// The format of the two files that store a server's identity and its list of servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentityFormat {
    /// `info.yaml` and `cluster.yaml`, as go-dqlite writes them.
    Yaml,
    /// `server-info` and `node-store`, as C dqlite writes them.
    Lines,
}

impl IdentityFormat {
    /// Both formats, for code that has to find out which one a directory uses.
    pub const ALL: [IdentityFormat; 2] = [IdentityFormat::Yaml, IdentityFormat::Lines];

    /// Returns the name of the identity file.
    pub fn identity_file(self) -> &'static str {
        match self {
            IdentityFormat::Yaml => INFO,
            IdentityFormat::Lines => SERVER_INFO,
        }
    }

    /// Returns the name of the file with the list of servers.
    pub fn list_file(self) -> &'static str {
        match self {
            IdentityFormat::Yaml => CLUSTER,
            IdentityFormat::Lines => NODE_STORE,
        }
    }

    /// Reads the identity file. The role in the result is meaningless. Returns `None` if the file is missing
    /// or empty.
    pub fn read_identity(self, directory: &Path) -> Result<Option<Server>, FileError> {
        let server = |ServerInfo { id, address }| Server { id, address, role: Role::Voter };
        match self {
            IdentityFormat::Yaml => yaml::read_server(&directory.join(INFO)),
            IdentityFormat::Lines => Ok(ManagedServerFiles::new(directory).server_info()?.map(server)),
        }
    }

    /// Reads the list of servers. Returns `None` if the file is missing or empty.
    pub fn read_list(self, directory: &Path) -> Result<Option<Vec<Server>>, FileError> {
        match self {
            IdentityFormat::Yaml => yaml::read_servers(&directory.join(CLUSTER)),
            IdentityFormat::Lines => ManagedServerFiles::new(directory).node_store(),
        }
    }

    /// Returns the content that the identity file would have for this id and address.
    pub fn identity_text(self, id: u64, address: &str) -> String {
        let address = address.to_owned();
        match self {
            IdentityFormat::Yaml => yaml::server_text(&Server { id, address, role: Role::Voter }),
            IdentityFormat::Lines => ServerInfo { id, address }.text(),
        }
    }

    /// Returns the content that the file with the list of servers would have for `servers`.
    pub fn list_text(self, servers: &[Server]) -> String {
        match self {
            IdentityFormat::Yaml => yaml::servers_text(servers),
            IdentityFormat::Lines => node_store_text(servers),
        }
    }

    /// Replaces the identity file.
    pub fn write_identity(self, directory: &Path, id: u64, address: &str) -> Result<(), FileError> {
        let address = address.to_owned();
        match self {
            IdentityFormat::Yaml => {
                yaml::write_server(&directory.join(INFO), &Server { id, address, role: Role::Voter })
            }
            IdentityFormat::Lines => {
                ManagedServerFiles::new(directory).write_server_info(&ServerInfo { id, address })
            }
        }
    }

    /// Replaces the list of servers. If `own` is the id of one of the `servers`, also replaces the identity
    /// file with that server's id and address.
    pub fn write(self, directory: &Path, own: Option<u64>, servers: &[Server]) -> Result<(), FileError> {
        if let Some(own) = servers.iter().find(|server| Some(server.id) == own) {
            self.write_identity(directory, own.id, &own.address)?;
        }
        match self {
            IdentityFormat::Yaml => {
                yaml::write_servers(&directory.join(CLUSTER), servers)?;
                // All listed servers are members already. Besides, go-dqlite refuses to start a bootstrap
                // node that has a `join` file.
                remove(&directory.join(JOIN))
            }
            IdentityFormat::Lines => ManagedServerFiles::new(directory).write_node_store(servers),
        }
    }
}

/// Writes the list of servers from a recovery to `recovered.yaml`, for the next start.
pub fn mark_recovered(directory: &Path, servers: &[Server]) -> Result<(), FileError> {
    yaml::write_servers(&directory.join(RECOVERED), servers)
}

/// Returns the list in `recovered.yaml`. The list is empty if there was no recovery, or if a server has
/// started with the directory since.
pub fn recovered(directory: &Path) -> Result<Vec<Server>, FileError> {
    Ok(yaml::read_configuration(&directory.join(RECOVERED))?.unwrap_or_default())
}

/// Returns the identity and the list of servers for a `dqlite_server`. They come from `recovered.yaml` if
/// that file has a server at `address`, and otherwise from `server-info` and `node-store`.
pub fn of_server(
    directory: &Path,
    address: Option<&str>,
) -> Result<(Option<ServerInfo>, Option<Vec<Server>>), FileError> {
    let files = ManagedServerFiles::new(directory);
    let recovered = recovered(directory)?;
    match recovered.iter().find(|server| Some(&*server.address) == address).cloned() {
        Some(Server { id, address, .. }) => Ok((Some(ServerInfo { id, address }), Some(recovered))),
        None => Ok((files.server_info()?, files.node_store()?)),
    }
}

/// Completes a recovery for the server `own`: writes its identity and the list of servers from
/// `recovered.yaml`, and removes that file. Does nothing unless the file exists and contains `own`.
///
/// The server's node must hold the lock of the data directory.
pub fn complete_recovery(directory: &Path, form: IdentityFormat, own: u64) -> Result<(), FileError> {
    let servers = recovered(directory)?;
    if servers.iter().all(|server| server.id != own) {
        return Ok(());
    }
    form.write(directory, Some(own), &servers)?;
    remove(&directory.join(RECOVERED))
}

/// Removes a file if it exists.
pub(super) fn remove(path: &Path) -> Result<(), FileError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(FileError::Io { path: path.to_owned(), error })
        }
        _ => Ok(()),
    }
}
