//! Defines [`ServerStore`], through which a client saves the list of servers that it learns from the leader.
//!
//! Servers are added and removed over time, so the addresses in an application's configuration may all be
//! outdated when the application restarts. With a saved list, the client can still find the cluster.
//! [`YamlStore`] keeps the list in a file, [`MemoryStore`] keeps it in memory, and applications can implement
//! the trait for other storage.

use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;

use super::yaml;
use crate::values::Server;

/// Storage for the list of a cluster's servers. The client loads the list before its first search for the
/// leader, and saves the list whenever it changes.
///
/// Both methods may block, because the client calls them on a thread for blocking work.
pub trait ServerStore: Send + Sync + 'static {
    /// Returns the list that was saved last, or an empty list if none was saved.
    fn load(&self) -> io::Result<Vec<Server>>;

    /// Replaces the saved list with `servers`.
    fn save(&self, servers: &[Server]) -> io::Result<()>;
}

/// [`ServerStore`] that keeps the list in memory, so the list is lost when the process exits.
#[derive(Debug, Default)]
pub struct MemoryStore(Mutex<Vec<Server>>);

impl ServerStore for MemoryStore {
    fn load(&self) -> io::Result<Vec<Server>> {
        Ok(self.0.lock().clone())
    }

    fn save(&self, servers: &[Server]) -> io::Result<()> {
        *self.0.lock() = servers.to_vec();
        Ok(())
    }
}

/// [`ServerStore`] that keeps the list in a file, in the format of go-dqlite's `cluster.yaml`. The file is
/// replaced atomically at each change.
#[derive(Debug, Clone)]
pub struct YamlStore(PathBuf);

impl YamlStore {
    /// Creates a store that uses the file at `path`. The file does not need to exist, but its directory must.
    pub fn new(path: impl Into<PathBuf>) -> YamlStore {
        YamlStore(path.into())
    }
}

impl ServerStore for YamlStore {
    fn load(&self) -> io::Result<Vec<Server>> {
        yaml::read_servers(&self.0).map(Option::unwrap_or_default).map_err(io::Error::other)
    }

    fn save(&self, servers: &[Server]) -> io::Result<()> {
        yaml::write_servers(&self.0, servers).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Role;

    #[test]
    fn a_file_has_the_last_list_and_no_file_means_no_servers() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.yaml");
        let store = YamlStore::new(&path);
        assert_eq!(store.load().unwrap(), []);
        for count in [3, 1] {
            let server = |id| Server { id, address: format!("10.0.0.{id}:9001"), role: Role::Voter };
            let servers: Vec<Server> = (1..=count).map(server).collect();
            store.save(&servers).unwrap();
            assert_eq!(store.load().unwrap(), servers);
        }
    }
}
