//! Keeps an instance of `dqlite run --lock-for PATH` from taking the lock while PATH does not open the
//! cluster's database.
//!
//! A waiting instance, the *standby*, may wait for months. If its link file is missing or its certificate has
//! expired, that would show only at a failover, when the application fails or writes to a local file. So the
//! standby checks PATH before it waits, every few seconds while it waits, and before it takes the lock.
//!
//! A mistake that the first check finds ends the command, because somebody is probably watching. After a
//! later failure the standby keeps running, but neither takes the lock nor shows as waiting until a check
//! passes again. An unreachable cluster never ends the command.

use std::path::PathBuf;
use std::time::Duration;
use std::{mem, thread};

use dqlite::Client;
use dqlite::tooling::clusters::ClusterId;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::clock::now;
use super::database_path::{CheckFailure, DatabasePath};
use super::rules::Time;
use crate::database::list::shown;
use crate::output::{print_warning, printable, program_name};
use crate::serve::notify::notify;

/// Longest time between two checks that pass.
const PERIOD_MAX: Duration = Duration::from_secs(5);
/// Limits for the time that a check waits for the cluster.
const CLUSTER_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const CLUSTER_TIMEOUT_MAX: Duration = Duration::from_secs(20);
/// Time after which a lasting problem is printed again.
const WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// The name of the database to which the path leads, and the id of its cluster.
type CheckResult = Result<(String, Option<ClusterId>), CheckFailure>;

/// Conclusion from a check.
#[derive(PartialEq)]
pub enum Fitness {
    /// This process may wait for the lock, and take it.
    Fit,
    /// The check must be repeated first. `is_broken` is false if the cluster may merely be unreachable.
    Unfit { is_broken: bool },
    /// The command must end with this message.
    Refused(String),
}

/// The repeated check of the path of `--lock-for`.
pub struct StandbyCheck {
    path: PathBuf,
    /// Name of the locked database.
    database: String,
    lock_timeout: Duration,
    due_at: Time,
    /// A check that has not ended in time, for example because its mount is paused.
    unfinished: Option<oneshot::Receiver<CheckResult>>,
    /// Whether any check has passed.
    pub has_passed: bool,
    /// The cluster that the last successful check has met.
    cluster: Option<ClusterId>,
    /// Set while checks fail: whether the last printed problem needs an operator, and when it was printed.
    warned: Option<(bool, Time)>,
}

impl StandbyCheck {
    /// Prepares the checks of the absolute `path`, which has led to `database` at the start.
    pub fn new(path: PathBuf, database: &str, lock_timeout: Duration) -> StandbyCheck {
        StandbyCheck {
            path,
            database: database.into(),
            lock_timeout,
            due_at: Time::ZERO,
            unfinished: None,
            has_passed: false,
            cluster: None,
            warned: None,
        }
    }

    pub fn is_due(&self) -> bool {
        now() >= self.due_at
    }

    pub fn make_due(&mut self) {
        self.due_at = Time::ZERO;
    }

    /// Checks the path, and tells the user what has changed. Restricts `client`, which requests the lock, to
    /// the cluster that the path leads to.
    pub async fn check(&mut self, client: &Client) -> Fitness {
        let name = shown(&self.database);
        let (database, cluster) = match self.check_in_thread().await {
            Ok(found) => found,
            Err(CheckFailure::Broken(problem)) if !self.has_passed => {
                return Fitness::Refused(format!("the program was not started: {problem}"));
            }
            Err(CheckFailure::Broken(problem)) => return self.warn(true, &problem),
            Err(CheckFailure::Unreachable(problem)) => return self.warn(false, &problem),
        };
        let is_new_cluster = mem::replace(&mut self.cluster, cluster) != cluster;
        let is_other_cluster = is_new_cluster && cluster.is_some_and(|id| client.keep_to(id).is_err());
        if database != self.database || is_other_cluster {
            let path = self.path.display();
            return Fitness::Refused(format!(
                "{path} now leads to another database or cluster than the lock of {name}. Start the command \
                 again"
            ));
        }
        if self.warned.take().is_some() {
            eprintln!("{}: {} opens {name} now", program_name(), printable(&self.path.to_string_lossy()));
        }
        self.has_passed = true;
        self.due_at = now() + PERIOD_MAX.min(self.lock_timeout / 2);
        Fitness::Fit
    }

    fn warn(&mut self, is_broken: bool, problem: &str) -> Fitness {
        let is_known = |(was_broken, at)| was_broken == is_broken && now() < at + WARNING_INTERVAL;
        if !self.warned.is_some_and(is_known) {
            self.warned = Some((is_broken, now()));
            let name = shown(&self.database);
            print_warning(&format!("this instance cannot take the lock of {name} at the moment: {problem}"));
            notify(&format!("STATUS=Cannot take the lock: {}", printable(problem)));
        }
        Fitness::Unfit { is_broken }
    }

    /// Runs one check on a thread of its own, because it can block for ever. There is never more than one
    /// such thread.
    async fn check_in_thread(&mut self) -> CheckResult {
        let limit = (self.lock_timeout / 4).clamp(CLUSTER_TIMEOUT_MIN, CLUSTER_TIMEOUT_MAX);
        let silence = CheckFailure::Unreachable(format!("{} does not answer", self.path.display()));
        // The result of a late check is out of date, and is dropped.
        if let Some(unfinished) = &mut self.unfinished
            && timeout(limit, unfinished).await.is_err()
        {
            return Err(silence);
        }
        let (sender, receiver) = oneshot::channel();
        let path = self.path.clone();
        let check = move || {
            let found = DatabasePath::resolve(&path)?;
            let cluster = found.check(true, limit)?;
            Ok((found.database, cluster))
        };
        // If the thread cannot be started, the sender is dropped, and the check counts as unanswered.
        let _ = thread::Builder::new().name("dqlite/standby".into()).spawn(move || sender.send(check()));
        let Ok(result) = timeout(2 * limit, self.unfinished.insert(receiver)).await else {
            return Err(silence);
        };
        self.unfinished = None;
        result.unwrap_or(Err(silence))
    }
}
