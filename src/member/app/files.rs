//! Reads and writes the files in which a server that is embedded in a Rust application stores its id, its
//! address and a list of the cluster's servers.
//!
//! After a restart, a server must use the same id, and must know where to find its cluster. The Raft log is
//! not enough for that, because a server may not have received any entries yet. The files have the format of
//! the `app` package of go-dqlite, Canonical's Go library. A Rust application can therefore take over the
//! data directory of a Go application, and the other way round.
//!
//! ```text
//! info.yaml       the id and the address of this server
//! cluster.yaml    the last known servers of the cluster
//! join            an empty file that exists until the cluster has accepted this server
//! ```
//!
//! A new server that is to join a cluster writes the files in the order `join`, `info.yaml`, `cluster.yaml`.
//! So if the server crashes after it has stored its id, the next start finds `join` and knows that the server
//! has yet to join.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::NodeError;
use crate::client::server_list::files::{self, FileError};
use crate::client::server_list::yaml;
use crate::client::{Role, Server, ServerStore};
use crate::config::BOOTSTRAP_IDS;
use crate::member::identity::{self, CLUSTER, INFO, JOIN};
use crate::member::start::MemberIdentity;
use crate::net::advertised::is_wildcard;
use crate::node::generate_node_id;

/// Access to `info.yaml`, `cluster.yaml` and `join` in one data directory.
#[derive(Debug, Clone)]
pub struct AppFiles {
    directory: PathBuf,
}

impl AppFiles {
    /// Returns the accessor for `directory`, and creates the directory if it does not exist.
    pub fn create(directory: &Path) -> Result<AppFiles, FileError> {
        // Use an absolute path, because the application may change its working directory later.
        let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
        fs::create_dir_all(&directory).map_err(|error| FileError::Io { path: directory.clone(), error })?;
        Ok(AppFiles { directory })
    }

    /// Returns the absolute path of the data directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Determines the identity of the server that is being started at `address`. Writes nothing.
    ///
    /// If a forced recovery has left a list of servers that contains `address`, the identity comes from that
    /// list. Otherwise it comes from `info.yaml`. At the first start a new identity is chosen: if `join` is
    /// empty the server gets the id that bootstraps a cluster, and otherwise a random id.
    pub fn identity(&self, address: &str, join: &[String]) -> Result<MemberIdentity, NodeError> {
        let recovered = identity::recovered(&self.directory)?;
        if let Some(own) = recovered.iter().find(|server| server.address == address).cloned() {
            return Ok(MemberIdentity {
                own,
                known: recovered,
                is_new: false,
                must_join: false,
                former_address: None,
                has_lost_list: false,
            });
        }
        let own = yaml::read_server(&self.path(INFO))?;
        if !recovered.is_empty() && own.as_ref().is_none_or(|own| own.address != address) {
            let addresses: Vec<&str> = recovered.iter().map(|server| &*server.address).collect();
            return Err(NodeError::Setting(format!(
                "this directory was recovered for the nodes at {}, and the node was started with \
                 {address}: start it with one of these addresses, or run 'dqlite recover' again with another \
                 list",
                addresses.join(", ")
            )));
        }
        let has_log = identity::has_log(&self.directory);
        let known = yaml::read_servers(&self.path(CLUSTER));
        // A damaged `cluster.yaml` is tolerated if the servers can be learned elsewhere: from the log, or
        // from the servers in `join`.
        let has_lost_list =
            matches!(known, Err(FileError::Content { .. })) && own.is_some() && (has_log || !join.is_empty());
        let known = if has_lost_list { Some(unidentified(join)) } else { known? };
        let Some(mut own) = own else {
            if known.is_some() || has_log && self.path(INFO).exists() {
                let directory = self.directory.display();
                return Err(NodeError::Directory(format!(
                    "{directory} has no info.yaml or an empty one, so the id of this node is lost: \
                     'dqlite check {directory}' says how to write the file again"
                )));
            }
            return new_identity(address, join);
        };
        // An address with port 0 matches the stored address, which has the port that the kernel chose at the
        // first start.
        let host = own.address.rsplit_once(':').map(|(host, _)| host);
        let mut former_address = None;
        if own.address != address && (host.is_none() || host != address.strip_suffix(":0")) {
            check_address(address)?;
            former_address = Some(std::mem::replace(&mut own.address, address.to_owned()));
        }
        let must_join = self.path(JOIN).exists();
        let known = known.unwrap_or_default();
        Ok(MemberIdentity { own, known, is_new: false, must_join, former_address, has_lost_list })
    }

    /// Replaces `info.yaml` with the id and the address of `own`.
    pub fn write_info(&self, own: &Server) -> Result<(), FileError> {
        yaml::write_server(&self.path(INFO), own)
    }

    /// Writes all files for a new identity. `join` lists the servers through which this server joins, and is
    /// empty if this server has bootstrapped its cluster.
    pub fn write_identity(&self, identity: &MemberIdentity, join: &[String]) -> Result<(), FileError> {
        if identity.must_join {
            files::replace(&self.path(JOIN), "", 0o600)?;
        } else {
            self.record_joined()?;
        }
        self.write_info(&identity.own)?;
        let own = [identity.own.address.clone()];
        self.write_servers(&unidentified(if identity.must_join { join } else { &own }))
    }

    /// Stores the identity and the list of servers that were agreed with the other servers (see
    /// `member::bootstrap`), before the node starts. The file `join` exists until both are written, so that a
    /// start after a crash asks the other servers again.
    pub fn write_place(&self, identity: &MemberIdentity) -> Result<(), FileError> {
        files::replace(&self.path(JOIN), "", 0o600)?;
        self.write_info(&identity.own)?;
        self.write_servers(&identity.known)?;
        if identity.must_join { Ok(()) } else { self.record_joined() }
    }

    /// Records that the cluster has accepted this server, by removing the file `join`.
    pub fn record_joined(&self) -> Result<(), FileError> {
        identity::remove(&self.path(JOIN))
    }

    /// Replaces `cluster.yaml`, unless its content is unchanged.
    pub fn write_servers(&self, servers: &[Server]) -> Result<(), FileError> {
        yaml::write_servers(&self.path(CLUSTER), servers)
    }
}

/// The cluster's list of servers, held in memory and mirrored in `cluster.yaml`. Both the node's client and
/// the thread of `member::membership_thread` update the list.
#[derive(Clone)]
pub struct StoredServerList {
    files: AppFiles,
    servers: Arc<Mutex<Vec<Server>>>,
}

impl StoredServerList {
    /// Creates the list. `servers` is the current content of the file.
    pub fn new(files: AppFiles, servers: Vec<Server>) -> StoredServerList {
        StoredServerList { files, servers: Arc::new(Mutex::new(servers)) }
    }

    /// Returns the accessor for the data directory.
    pub fn files(&self) -> &AppFiles {
        &self.files
    }

    /// Returns a copy of the list in memory.
    pub fn servers(&self) -> Vec<Server> {
        self.servers.lock().clone()
    }

    /// Replaces the list in memory and in the file. The lock is held during the write, so that concurrent
    /// updates reach both in the same order.
    pub fn replace(&self, servers: &[Server]) -> Result<(), FileError> {
        let mut current = self.servers.lock();
        *current = servers.to_vec();
        self.files.write_servers(servers)
    }
}

impl ServerStore for StoredServerList {
    fn load(&self) -> io::Result<Vec<Server>> {
        Ok(self.servers())
    }

    fn save(&self, servers: &[Server]) -> io::Result<()> {
        self.replace(servers).map_err(io::Error::other)
    }
}

/// Returns a list of servers whose ids are not known yet. They get id 0, as in go-dqlite.
fn unidentified(addresses: &[String]) -> Vec<Server> {
    addresses.iter().map(|address| Server { id: 0, address: address.clone(), role: Role::Voter }).collect()
}

/// Fails if `address` cannot be a server's address: if it cannot be written to the YAML file, or means "all
/// interfaces".
fn check_address(address: &str) -> Result<(), NodeError> {
    if !yaml::is_printable(address) {
        return Err(NodeError::Setting(format!("{address:?} is no address: use HOST:PORT")));
    }
    if is_wildcard(address) {
        return Err(NodeError::Setting(format!(
            "{address} means all interfaces, so other nodes and clients cannot reach the node there: give \
             it an address or a name of this machine. To listen on all interfaces, also use `listen_on`"
        )));
    }
    Ok(())
}

fn new_identity(address: &str, join: &[String]) -> Result<MemberIdentity, NodeError> {
    check_address(address)?;
    let must_join = !join.is_empty();
    let [_, bootstrap_id] = BOOTSTRAP_IDS;
    let id = if must_join { generate_node_id(address.as_bytes()) } else { bootstrap_id };
    let own = Server { id, address: address.to_owned(), role: Role::Voter };
    Ok(MemberIdentity {
        own,
        known: Vec::new(),
        is_new: true,
        must_join,
        former_address: None,
        has_lost_list: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    const BOOTSTRAP_ID: u64 = 3_297_041_220_608_546_238;

    fn files() -> (TempDir, AppFiles) {
        let directory = TempDir::new().unwrap();
        let files = AppFiles::create(&directory.path().join("a/b")).unwrap();
        (directory, files)
    }

    fn text(files: &AppFiles, name: &str) -> String {
        fs::read_to_string(files.path(name)).unwrap()
    }

    #[test]
    fn a_bootstrap_node_writes_the_same_files_as_in_go_dqlite() {
        let (_directory, files) = files();
        let bootstrap_node = files.identity("127.0.0.1:9001", &[]).unwrap();
        assert_eq!(
            (bootstrap_node.own.id, bootstrap_node.is_new, bootstrap_node.must_join),
            (BOOTSTRAP_ID, true, false)
        );
        files.write_identity(&bootstrap_node, &[]).unwrap();
        assert_eq!(text(&files, INFO), format!("ID: {BOOTSTRAP_ID}\nAddress: 127.0.0.1:9001\nRole: 0\n"));
        assert_eq!(text(&files, CLUSTER), "- ID: 0\n  Address: 127.0.0.1:9001\n  Role: 0\n");
        assert!(!files.path(JOIN).exists());
        let again = files.identity("127.0.0.1:9001", &[]).unwrap();
        assert_eq!((again.own, again.is_new), (bootstrap_node.own, false));
        assert_eq!(again.known[0].address, "127.0.0.1:9001");
    }

    #[test]
    fn a_server_that_joins_keeps_its_id_until_it_is_accepted() {
        let (_directory, files) = files();
        let join = ["127.0.0.1:9001".to_owned()];
        let joiner = files.identity("127.0.0.1:9002", &join).unwrap();
        assert!(joiner.own.id != BOOTSTRAP_ID && joiner.must_join);
        files.write_identity(&joiner, &join).unwrap();
        assert_eq!(text(&files, JOIN), "");
        // The next start need not name the others again.
        let again = files.identity("127.0.0.1:9002", &[]).unwrap();
        assert_eq!((again.own.id, again.must_join), (joiner.own.id, true));
        assert_eq!(again.known[0].address, join[0]);
        files.record_joined().unwrap();
        files.record_joined().unwrap();
        assert!(!files.identity("127.0.0.1:9002", &join).unwrap().must_join);
    }

    #[test]
    fn a_directory_keeps_its_id_at_another_address_and_is_refused_without_it() {
        let (_directory, files) = files();
        let bootstrap_node = files.identity("127.0.0.1:9001", &[]).unwrap();
        files.write_identity(&bootstrap_node, &[]).unwrap();
        let moved = files.identity("127.0.0.1:9002", &[]).unwrap();
        assert_eq!((moved.own.id, moved.former_address), (BOOTSTRAP_ID, Some(bootstrap_node.own.address)));
        assert!(matches!(files.identity("0.0.0.0:9001", &[]), Err(NodeError::Setting(_))));
        fs::remove_file(files.path(INFO)).unwrap();
        let lost = files.identity("127.0.0.1:9001", &[]).unwrap_err();
        assert!(matches!(lost, NodeError::Directory(_)), "{lost}");
        assert!(AppFiles::create(&files.path(CLUSTER)).is_err());
        assert!(matches!(new_identity("a\nb", &[]), Err(NodeError::Setting(_))));
    }

    #[test]
    fn only_a_server_that_has_a_wildcard_address_already_may_keep_it() {
        let (_directory, files) = files();
        assert!(matches!(files.identity("0.0.0.0:9001", &[]), Err(NodeError::Setting(_))));
        fs::write(files.path(INFO), "ID: 7\nAddress: 0.0.0.0:9001\nRole: 0\n").unwrap();
        assert_eq!(files.identity("0.0.0.0:9001", &[]).unwrap().own.id, 7);
    }
}
