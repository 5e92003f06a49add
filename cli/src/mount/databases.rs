//! Databases of the cluster: whether they exist, how large they are, and sessions of the page client for
//! them. All calls but the plain getters may wait for the cluster.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use dqlite::Client;
use dqlite::tooling::census::ClusterId;
use dqlite::tooling::link_files::{Options, Session, Uri};
use dqlite::tooling::main_file::codes::is_busy;
use dqlite::tooling::main_file::{Error, View};
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use super::log;
use crate::cluster::arguments::{ClusterArguments, explain_read, runtime};
use crate::link::parameters::{CLUSTER_PARAMETER, Parameters};

/// Most databases without a connection that keep their status and their sockets.
const UNUSED_DATABASES_MAX: usize = 32;
/// Longest wait of a `stat` for the cluster, if the database is known to exist.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Name of the database that is asked about at the start. Asking creates nothing.
const FIRST_NAME: &str = "dqlite mount";

/// Facts about a database that `stat` shows.
#[derive(Debug, Clone, Copy)]
pub struct Status {
    /// Whether the cluster has the database, or a program has created it in this mount.
    pub exists: bool,
    /// Size in pages. It is 0 until the first commit.
    pub pages: u32,
    /// Time at which the mount has first seen this state.
    pub modified: SystemTime,
}

/// Database that programs have asked for.
pub struct Database {
    pub name: String,
    options: Options,
    /// Session that asks for the status, and the last view that it has got. It also keeps sockets and cache
    /// for programs that open a connection for each request.
    observer: Mutex<(Session, View)>,
    status: Mutex<Status>,
}

/// Cluster, and the databases that were asked for lately.
pub struct Databases {
    /// Parameters of all sessions, without the cluster that was met.
    uri: Uri,
    status_timeout: Duration,
    keeps_to_cluster: bool,
    cluster: OnceLock<ClusterId>,
    /// Whether programs may write, and whether they may create databases.
    pub may_write: bool,
    pub may_create: bool,
    client: Client,
    runtime: &'static Runtime,
    /// Databases with the time of their last use.
    known: Mutex<HashMap<String, (Arc<Database>, Instant)>>,
}

impl Databases {
    /// Checks the options. Connects later.
    pub fn new(cluster: &ClusterArguments, parameters: &Parameters) -> Result<Databases, String> {
        let uri = parameters.uri(cluster, FIRST_NAME)?;
        let options = Options::parse(&uri.name, uri.pairs()).map_err(without_first_name)?;
        let may_write = !options.is_read_only();
        Ok(Databases {
            status_timeout: cluster.timeout().min(STATUS_TIMEOUT),
            keeps_to_cluster: !parameters.names_cluster(),
            cluster: OnceLock::new(),
            may_write,
            may_create: may_write && uri.parameter("mode") != Some("rw"),
            client: cluster.builder()?.cluster(options.cluster()).build(),
            runtime: runtime()?,
            known: Mutex::default(),
            uri,
        })
    }

    /// Checks that the cluster serves pages, and learns its id.
    pub fn connect(&self) -> Result<(), String> {
        let met = self.options(FIRST_NAME, None).and_then(|options| {
            let mut session = Session::open(&options)?;
            match session.begin_read() {
                // Only a node that serves pages refuses a certificate for other databases in these words.
                Err(error) if !error.message.ends_with(&format!("for the database {FIRST_NAME}")) => {
                    Err(error)
                }
                _ => Ok(session.cluster()),
            }
        });
        self.note_cluster(met.map_err(without_first_name)?);
        Ok(())
    }

    /// Keeps to the first cluster that tells an id, so that a reused address leads into no other.
    fn note_cluster(&self, cluster: Option<ClusterId>) {
        if self.keeps_to_cluster
            && let Some(cluster) = cluster
        {
            self.cluster.get_or_init(|| cluster);
        }
    }

    fn options(&self, name: &str, timeout: Option<Duration>) -> Result<Options, Error> {
        let mut uri = self.uri.clone();
        if let Some(cluster) = self.cluster.get() {
            uri.set(CLUSTER_PARAMETER, &cluster.to_string());
        }
        if let Some(timeout) = timeout {
            uri.set("timeout", &format!("{}ms", timeout.as_millis().max(1)));
        }
        Options::parse(name, uri.pairs())
    }

    /// Returns a database, which need not exist.
    pub fn get(&self, name: &str) -> Result<Arc<Database>, Error> {
        let mut known = self.known.lock();
        if let Some((database, used_at)) = known.get_mut(name) {
            *used_at = Instant::now();
            return Ok(database.clone());
        }
        let observer = Session::open(&self.options(name, Some(self.status_timeout))?)?;
        let database = Arc::new(Database {
            name: name.into(),
            options: self.options(name, None)?,
            observer: Mutex::new((observer, View::default())),
            status: Mutex::new(Status { exists: false, pages: 0, modified: SystemTime::now() }),
        });
        known.insert(name.into(), (database.clone(), Instant::now()));
        // A database that is only created would be lost, so it goes last.
        let unused = known.values().filter(|(database, _)| Arc::strong_count(database) == 1);
        let mut unused: Vec<_> = unused
            .map(|(database, used_at)| (database.is_unstored(), *used_at, database.name.clone()))
            .collect();
        unused.sort();
        unused.truncate(unused.len().saturating_sub(UNUSED_DATABASES_MAX));
        let evicted: Vec<_> = unused.iter().filter_map(|(.., name)| known.remove(name)).collect();
        // Closing a session may wait for the return of a lease.
        drop(known);
        drop(evicted);
        Ok(database)
    }

    /// Asks the cluster about a database. Without an answer, a database that has existed keeps its status.
    /// Any other gives an error, because programs take a missing file for a new installation.
    pub fn status(&self, database: &Database) -> Result<Status, Error> {
        let mut observer = database.observer.lock();
        let (session, last_view) = &mut *observer;
        let begun = session.begin_read();
        session.end();
        let error = match begun {
            Ok(view) => {
                self.note_cluster(session.cluster());
                return Ok(database.note(view, std::mem::replace(last_view, view) != view));
            }
            Err(error) => error,
        };
        drop(observer);
        let last = *database.status.lock();
        if !is_busy(&error) {
            return Err(error);
        }
        if last.exists {
            return Ok(last);
        }
        Ok(database.note(database.session()?.begin_read()?, true))
    }

    /// Returns the names of the databases that exist.
    pub fn list(&self) -> Option<BTreeSet<String>> {
        let listed = self.runtime.block_on(self.stored_names());
        let report =
            |error: &_| log::say_once(&format!("cannot list the databases: {}", explain_read(error)));
        let mut names = listed.inspect_err(report).ok()?;
        let known = self.known.lock();
        let unstored = known.values().filter(|(database, _)| database.is_unstored());
        names.extend(unstored.map(|(database, _)| database.name.clone()));
        Some(names)
    }

    async fn stored_names(&self) -> Result<BTreeSet<String>, dqlite::Error> {
        if let Some(cluster) = self.cluster.get() {
            self.client.keep_to(*cluster)?;
        }
        let leader = self.client.leader().await?;
        let rows = self.client.status_of(&leader.address, "dqlite_databases").await?;
        // No file name leads to a database whose name is not UTF-8.
        Ok(rows.iter().filter_map(|row| row.get("name").ok()).collect())
    }
}

impl Database {
    /// Returns a session for a new connection.
    pub fn session(&self) -> Result<Session, Error> {
        Session::open(&self.options)
    }

    /// Makes the database exist in this mount, until a commit stores it.
    pub fn create(&self) -> Status {
        let mut status = self.status.lock();
        status.exists = true;
        *status
    }

    /// Undoes [`Database::create`].
    pub fn discard(&self) {
        let mut status = self.status.lock();
        status.exists = status.pages > 0;
    }

    fn is_unstored(&self) -> bool {
        let status = self.status.lock();
        status.exists && status.pages == 0
    }

    fn note(&self, view: View, has_changed: bool) -> Status {
        let mut status = self.status.lock();
        let is_unstored = status.exists && status.pages == 0;
        status.exists = view.exists || is_unstored;
        status.pages = if view.exists { view.size } else { 0 };
        if has_changed {
            status.modified = SystemTime::now();
        }
        *status
    }
}

/// Returns the text of an error that concerns the whole mount.
fn without_first_name(error: Error) -> String {
    error.message.replace(&format!("database {FIRST_NAME:?}: "), "")
}
