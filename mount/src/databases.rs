//! Connects the [mount] to its cluster, and keeps a table of the databases whose names applications have
//! looked up.
//!
//! Each entry of the table caches the existence and size of one database, and keeps sockets to the cluster
//! open. Applications can look up any number of names, so only a limited number of unused entries are kept.
//! This module also lists and deletes databases. Its functions may block while they wait for the cluster.
//!
//! The mount is given only server addresses, and an address may later be reused by another cluster. To keep
//! applications from silently switching to other data, the mount remembers the id of the first cluster that
//! replies, and refuses any other cluster. That id survives a restart of the mount's *worker*, the process
//! that answers the kernel's requests.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use dqlite_client::link_file::{CLUSTER_PARAMETER, Uri};
use dqlite_client::main_file::Error;
use dqlite_client::pages::{FencingToken, PageSession, UriOptions};
use dqlite_protocol::cluster_id::ClusterId;
use dqlite_protocol::wire::rights::Pattern;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::database::{CachedStatus, MountedDatabase, NewName, WaitLimits};
use super::log;
use super::records::{MountRecordKind, MountRecords, RecordCell};
use super::settings::{Catalog, MountSettings};

/// Maximum number of databases without a connection that keep their cached status and their sockets.
const UNUSED_DATABASES_MAX: usize = 32;
/// Maximum time for which a `stat` waits for the cluster, if the database is known to exist.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Name of the database that the mount asks for to test the cluster. The request does not create a database.
const FIRST_NAME: &str = "dqlite mount";

/// Identifies a cluster, so that a new `dqlite mount` can tell whether an earlier mount at its path served
/// the same cluster.
#[derive(Serialize, Deserialize)]
pub struct ClusterName {
    id: Option<String>,
    servers: BTreeSet<String>,
}

impl ClusterName {
    /// Compares the cluster ids, or the configured servers if either id is unknown.
    pub fn is_same(&self, other: &ClusterName) -> bool {
        match (&self.id, &other.id) {
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => self.servers == other.servers,
        }
    }
}

/// The mount's cluster, and the databases that were recently looked up.
pub struct MountedDatabases {
    /// Parameters for all sessions. The cluster id that was learned at run time is in `cluster` instead.
    uri: Uri,
    servers: BTreeSet<String>,
    status_timeout: Duration,
    limits: WaitLimits,
    keeps_to_cluster: bool,
    /// Id of the first cluster that has reported an id. Sessions demand this id, so a reused address cannot
    /// lead into another cluster.
    cluster: OnceLock<ClusterId>,
    /// The records for the next worker, and the cell that holds the cluster id. `None` until this worker
    /// starts to serve.
    saved: Option<(Arc<MountRecords>, RecordCell)>,
    /// Whether applications may write to databases.
    pub may_write: bool,
    /// Whether applications may create databases.
    pub may_create: bool,
    removable: Vec<Pattern>,
    catalog: Box<dyn Catalog>,
    /// Databases by name, each with the time of its last use.
    known: Mutex<HashMap<String, (Arc<MountedDatabase>, Instant)>>,
}

impl MountedDatabases {
    /// Checks the settings, without connecting to the cluster.
    pub fn new(settings: &MountSettings, catalog: Box<dyn Catalog>) -> Result<MountedDatabases, String> {
        let options = validated(settings)?;
        let may_write = !options.is_read_only();
        Ok(MountedDatabases {
            servers: settings.servers.clone(),
            status_timeout: settings.timeout.min(STATUS_TIMEOUT),
            limits: WaitLimits {
                commit_timeout: settings.commit_timeout,
                limits_begin: settings.limits_begin,
            },
            keeps_to_cluster: settings.keeps_to_cluster,
            cluster: options.cluster().map(OnceLock::from).unwrap_or_default(),
            saved: None,
            may_write,
            may_create: may_write && settings.uri.parameter("mode") != Some("rw"),
            removable: settings.removable.clone(),
            catalog,
            known: Mutex::default(),
            uri: settings.uri.clone(),
        })
    }

    /// Takes over what earlier workers have saved. Their cluster id takes precedence over the id of any
    /// cluster that has replied to this worker.
    pub fn resume(&mut self, records: &Arc<MountRecords>) -> io::Result<()> {
        let (id, cell) = records.take_single::<Option<String>>(MountRecordKind::Cluster)?;
        if self.keeps_to_cluster
            && let Some(id) = id.and_then(|id| id.parse::<ClusterId>().ok())
        {
            self.cluster = id.into();
        }
        cell.store(&self.cluster_name().id);
        self.saved = Some((records.clone(), cell));
        // Holding a reference to each database keeps `get` from evicting it before all are restored.
        let mut resumed = Vec::new();
        for ((name, new_name), cell) in records.take::<(String, NewName)>(MountRecordKind::NewName)? {
            let database = self.get(&name).map_err(io::Error::other)?;
            database.resume(new_name, cell);
            resumed.push(database);
        }
        Ok(())
    }

    /// Checks that the cluster is reachable and serves database pages, and learns the cluster's id.
    pub fn connect(&self, timeout: Duration) -> Result<(), String> {
        let met = self.options(FIRST_NAME, Some(timeout)).and_then(|options| {
            let mut session = PageSession::open(&options)?;
            match session.connect() {
                // A certificate may be limited to other databases. A refusal in these words counts as
                // success, because only a node that serves pages sends it.
                Err(error) if !error.message.contains(&format!("for the database {FIRST_NAME}")) => {
                    Err(error)
                }
                _ => Ok(session.cluster()),
            }
        });
        self.note_cluster(met.map_err(explain)?);
        Ok(())
    }

    pub fn cluster_name(&self) -> ClusterName {
        ClusterName { id: self.cluster.get().map(ClusterId::to_string), servers: self.servers.clone() }
    }

    fn note_cluster(&self, cluster: Option<ClusterId>) {
        if self.keeps_to_cluster
            && cluster.is_some_and(|cluster| self.cluster.set(cluster).is_ok())
            && let Some((_, cell)) = &self.saved
        {
            cell.store(&self.cluster_name().id);
        }
    }

    /// Asks the cluster whether the mount may write the database `name`, which need not exist.
    pub fn may_write_to(&self, name: &str, timeout: Duration) -> Result<bool, Error> {
        if !self.may_write {
            return Ok(false);
        }
        let mut session = PageSession::open(&self.options(name, Some(timeout))?)?;
        let may_write = session.may_write()?;
        self.note_cluster(session.cluster());
        Ok(may_write)
    }

    /// Returns the parameters for sessions, with the id of the cluster if the mount keeps to one.
    pub fn uri(&self) -> Uri {
        let mut uri = self.uri.clone();
        if let Some(cluster) = self.cluster.get() {
            uri.set(CLUSTER_PARAMETER, &cluster.to_string());
        }
        uri
    }

    fn options(&self, name: &str, timeout: Option<Duration>) -> Result<UriOptions, Error> {
        let mut uri = self.uri();
        if let Some(timeout) = timeout {
            uri.set("timeout", &format!("{}ms", timeout.as_millis().max(1)));
        }
        UriOptions::parse(name, uri.pairs())
    }

    /// Returns the table entry for `name`, and creates the entry if necessary. The database need not exist.
    pub fn get(&self, name: &str) -> Result<Arc<MountedDatabase>, Error> {
        let mut known = self.known.lock();
        if let Some((database, used_at)) = known.get_mut(name) {
            *used_at = Instant::now();
            return Ok(database.clone());
        }
        let observer = PageSession::open(&self.options(name, Some(self.status_timeout))?)?;
        let (records, _) = self.saved.as_ref().expect("programs ask only a worker that serves");
        let options = self.options(name, None)?;
        let database = Arc::new(MountedDatabase::new(name, options, self.limits, observer, records.clone()));
        known.insert(name.into(), (database.clone(), Instant::now()));
        // A database that is created but not yet committed exists only in this table, so it is evicted last.
        let unused = known.values().filter(|(database, _)| Arc::strong_count(database) == 1);
        let mut unused: Vec<_> = unused
            .map(|(database, used_at)| (database.is_created(), *used_at, database.name.clone()))
            .collect();
        unused.sort();
        unused.truncate(unused.len().saturating_sub(UNUSED_DATABASES_MAX));
        let evicted: Vec<_> = unused.iter().filter_map(|(.., name)| known.remove(name)).collect();
        // Closing a session may wait while a read lease is returned to the leader, so release the table
        // first.
        drop(known);
        drop(evicted);
        Ok(database)
    }

    /// Returns the status of a database. If the cluster has the database, a cached status up to
    /// `staleness_max` old is accepted.
    pub fn status(&self, database: &MountedDatabase, staleness_max: Duration) -> Result<CachedStatus, Error> {
        database.status(staleness_max, |cluster| self.note_cluster(cluster))
    }

    /// Deletes a database from the cluster. Fails unless `--allow-remove` matches the name, and fails if
    /// `token` belongs to a former holder of a lock.
    pub fn delete(&self, name: &str, token: Option<FencingToken>) -> Result<(), String> {
        if !self.removable.iter().any(|pattern| pattern.matches(name.as_bytes())) {
            return Err("a program may not remove it, which would delete it for all its users. To allow \
                that, name it in --allow-remove; or run `dqlite database drop`"
                .into());
        }
        let cluster = self.cluster.get().copied();
        if token.is_none() {
            return self.catalog.delete(cluster, name, None);
        }
        let mut session =
            self.options(name, None).and_then(|options| PageSession::open(&options)).map_err(explain)?;
        session.set_token(token);
        self.catalog.delete(cluster, name, Some(&|| session.delete_database().map_err(explain)))
    }

    /// Returns the names of the databases in the cluster. After a failure, logs the reason and returns
    /// `None`.
    pub fn list(&self) -> Option<BTreeSet<String>> {
        let report = |problem: &_| log::say_once(&format!("cannot list the databases: {problem}"));
        self.catalog.list(self.cluster.get().copied()).inspect_err(report).ok()
    }
}

/// Checks the settings for connecting to the cluster, without connecting.
pub fn validate(settings: &MountSettings) -> Result<(), String> {
    validated(settings).map(drop)
}

fn validated(settings: &MountSettings) -> Result<UriOptions, String> {
    let options = UriOptions::parse(FIRST_NAME, settings.uri.pairs()).map_err(explain)?;
    if options.is_read_only() && !settings.removable.is_empty() {
        return Err("--allow-remove does not go with mode=ro or max_age: remove one".into());
    }
    Ok(options)
}

/// Returns the text of an error that concerns the whole mount. Removes the name of the test database, and
/// uses the names of the mount's options.
fn explain(error: Error) -> String {
    log::with_our_options(&error.message.replace(&format!("database {FIRST_NAME:?}: "), ""))
}
