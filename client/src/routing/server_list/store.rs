//! Stores for the list of servers, from which a client can find the leader after a restart.

use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;

use super::yaml;
use crate::values::Server;

/// Storage for the servers of a cluster. The client reads it before its first search for the leader, and
/// saves the list whenever it changes.
///
/// Both functions may block, because they are called in a thread for blocking work.
pub trait ServerStore: Send + Sync + 'static {
    /// Returns the servers that were saved last, or an empty list.
    fn load(&self) -> io::Result<Vec<Server>>;

    /// Replaces the list.
    fn save(&self, servers: &[Server]) -> io::Result<()>;
}

/// Store that ends with the process.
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

/// Store in a file with the format of `cluster.yaml` of go-dqlite. The file is replaced atomically at each
/// change.
#[derive(Debug, Clone)]
pub struct YamlStore(PathBuf);

impl YamlStore {
    /// Uses the file with this path, which need not exist. Its directory must.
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
