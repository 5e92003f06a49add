//! Defines what the `dqlite` command passes to this crate to run a [mount].
//!
//! [`MountSettings`] holds the parsed options of `dqlite mount`. [`Catalog`] is a callback interface for
//! listing and deleting databases. These two operations need a SQL client, but this crate only exchanges
//! database pages with the cluster. So the `dqlite` command, which has a SQL client, implements [`Catalog`].
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use dqlite_client::link_file::Uri;
use dqlite_protocol::cluster_id::ClusterId;
use dqlite_protocol::wire::rights::Pattern;

use crate::attributes::FileOwnership;
use crate::watched_link::WatchedLink;

/// Hidden command-line option with which the supervisor process starts its worker process.
pub const WORKER_OPTION: &str = "mount-worker";

/// Settings of a mount. `dqlite mount --help` describes the corresponding options.
pub struct MountSettings {
    /// The mount point, as the user has given it.
    pub directory: PathBuf,
    /// Connection parameters for all sessions with the cluster. The database name in the URI is not used.
    pub uri: Uri,
    /// Server addresses, and files with such addresses, as the user has given them.
    pub servers: BTreeSet<String>,
    /// Whether the mount remembers the id of the first cluster that replies, and refuses all other clusters.
    pub keeps_to_cluster: bool,
    /// Maximum wait for a reply from the cluster. Also the time for which open connections wait for the next
    /// `dqlite mount` after a stop.
    pub timeout: Duration,
    /// Whether beginning a transaction fails when the cluster has not replied within `timeout`. Otherwise the
    /// application waits indefinitely.
    pub limits_begin: bool,
    /// Time after which a commit whose outcome is unknown fails. With `None`, the application waits
    /// indefinitely.
    pub commit_timeout: Option<Duration>,
    /// Owner and mode of the database files.
    pub rights: FileOwnership,
    /// Whether users other than the mounting user may access the file system (`allow_other`).
    pub allows_other: bool,
    /// Patterns for the databases that applications may delete by removing their files.
    pub removable: Vec<Pattern>,
    /// Symbolic links to databases, which the mount creates and watches.
    pub links: Vec<WatchedLink>,
}

/// Function that deletes a database for a holder of `dqlite run --lock`, unless the lock was lost.
pub type FencedDeletion<'a> = &'a dyn Fn() -> Result<(), String>;

/// The operations of a mount that need a SQL client. They may block. If `cluster` is given, they fail on a
/// cluster with another id.
pub trait Catalog: Send + Sync {
    /// Returns the names of the databases in the cluster.
    fn list(&self, cluster: Option<ClusterId>) -> Result<BTreeSet<String>, String>;
    /// Deletes a database from the cluster. If `fenced` is given, it carries out the deletion itself, and the
    /// catalog only checks before and cleans up afterwards.
    fn delete(
        &self,
        cluster: Option<ClusterId>,
        name: &str,
        fenced: Option<FencedDeletion<'_>>,
    ) -> Result<(), String>;
}
