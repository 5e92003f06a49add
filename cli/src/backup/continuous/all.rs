//! Continuous backup of all databases of a cluster, also of those that are created later. Each has a thread
//! and a backup of its own, so one that fails does not stop the others.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use dqlite::{Cause, Client, Error};
use tokio::runtime::Handle;

use super::context::{Settings, has_tables};
use super::lifecycle::{self, Ended};
use super::pruning;
use crate::backup::archive::{Access, DatabaseSet};
use crate::backup::signals;
use crate::backup::time::milliseconds;
use crate::cluster::arguments::explain_read;
use crate::output::printable;

/// Time between two looks for new databases.
const PERIOD: Duration = Duration::from_secs(2);
/// Pause between two looks for a signal.
const PAUSE: Duration = Duration::from_millis(100);
/// Time after which the backup of a database that has failed is begun again.
const RETRY: Duration = Duration::from_secs(60);
/// Largest number of databases. Each has a connection, by which the leader reads its whole log.
const DATABASES_MAX: usize = 256;

type Thread = JoinHandle<Result<Ended, String>>;

/// State of the backup of one database.
enum Task {
    Running(Thread),
    /// The database is deleted. Its backup is pruned at this time, in milliseconds since 1970.
    Deleted(Option<u64>),
    /// Failure with this text, at this time.
    Failed(String, Instant),
}

struct All<'a> {
    client: &'a Client,
    runtime: &'a Handle,
    settings: Settings,
    set: DatabaseSet,
    tasks: BTreeMap<String, Task>,
    is_waiting: bool,
}

/// Follows all databases until a signal ends this, or until the backups of all have failed.
pub fn run(client: &Client, runtime: &Handle, location: &str, settings: Settings) -> Result<(), String> {
    let waiting = |text: &str| settings.tell(None, 0, "waiting", text);
    let access = Access { part_size: settings.part_size, waiting: &waiting, set_notes: None };
    let set = DatabaseSet::write(location, access)?;
    let mut all = All { client, runtime, settings, set, tasks: BTreeMap::new(), is_waiting: false };
    let ended = all.follow();
    all.set.release();
    ended
}

/// Whether a name in a server's table is the real one. Bytes that are not UTF-8 are replaced there.
fn is_exact(name: &str) -> bool {
    !name.contains(char::REPLACEMENT_CHARACTER)
}

impl All<'_> {
    fn follow(&mut self) -> Result<(), String> {
        if let Some(cluster) = self.set.cluster() {
            self.client.keep_to(cluster).map_err(|error| explain_read(&error))?;
        }
        let mut next_look_at = Instant::now();
        while !signals::is_stopping() {
            if Instant::now() >= next_look_at {
                self.set.check_writer()?;
                self.begin_new()?;
                next_look_at = Instant::now() + PERIOD;
            }
            self.collect(JoinHandle::is_finished);
            if self.count(|task| matches!(task, Task::Running(_))) == 0 {
                self.first_failure()?;
            }
            std::thread::sleep(PAUSE);
        }
        // A database that was created a moment ago has committed transactions, too.
        let begun = if self.is_waiting { Ok(()) } else { self.begin_new() };
        self.collect(|_| true);
        begun.and(self.first_failure())
    }

    fn count(&self, is_counted: impl Fn(&Task) -> bool) -> usize {
        self.tasks.values().filter(|task| is_counted(task)).count()
    }

    fn first_failure(&self) -> Result<(), String> {
        self.tasks.iter().try_for_each(|(name, task)| match task {
            Task::Failed(problem, _) => Err(format!("{}: {problem}", printable(name))),
            Task::Running(_) | Task::Deleted(_) => Ok(()),
        })
    }

    /// Waits for the end of the selected threads, and reports their failures.
    fn collect(&mut self, is_selected: impl Fn(&Thread) -> bool) {
        let is_ending =
            |_: &String, task: &mut Task| matches!(task, Task::Running(thread) if is_selected(thread));
        for (name, task) in self.tasks.extract_if(.., is_ending).collect::<Vec<_>>() {
            let Task::Running(thread) = task else { continue };
            let next = match thread.join().unwrap_or_else(|_| Err("its thread has ended".into())) {
                Ok(Ended::Stopped) => None,
                Ok(Ended::Deleted(prune_at_ms)) => Some(Task::Deleted(prune_at_ms)),
                Ok(Ended::Removed) => {
                    if let Err(problem) = self.set.remove(&name) {
                        let text = format!("It stays in the list of databases: {problem}");
                        self.settings.tell(Some(&name), 0, "prune_failed", &text);
                    }
                    None
                }
                Err(problem) => {
                    let text = format!("The backup has failed: {problem}");
                    self.settings.tell(Some(&name), 0, "failed", &text);
                    Some(Task::Failed(problem, Instant::now()))
                }
            };
            self.tasks.extend(next.map(|task| (name, task)));
        }
    }

    /// Begins the backups of new databases, of those that have failed a while ago, and of deleted ones
    /// that have something to do.
    fn begin_new(&mut self) -> Result<(), String> {
        let names = match self.runtime.block_on(self.due()) {
            Ok(names) => names,
            Err(Error::NotCommitted(Cause::OtherCluster(sign))) => {
                return Err(format!(
                    "the cluster has another history than this backup: {sign}. Check the addresses; or use a \
                     new directory, and keep this one as long as you need it"
                ));
            }
            Err(error @ Error::NotCommitted(_)) => {
                if !std::mem::replace(&mut self.is_waiting, true) {
                    self.settings.tell(
                        None,
                        0,
                        "waiting",
                        &format!("Waiting for the cluster: {}", explain_read(&error)),
                    );
                }
                return Ok(());
            }
            Err(error) => {
                let problem = explain_read(&error);
                return Err(format!(
                    "cannot list the databases, which needs servers of this library: {problem}"
                ));
            }
        };
        self.is_waiting = false;
        for name in names {
            let begun = match self.obstacle(&name) {
                Some(problem) => Err(problem),
                None => match self.begin(&name) {
                    // The backups of the others must go on, because they may free space.
                    Err(problem) if pruning::note_if_disk_is_full(&problem) => Err(problem),
                    begun => Ok(begun?),
                },
            };
            let task = match begun {
                Ok(task) => task,
                Err(problem) => {
                    self.settings.tell(Some(&name), 0, "failed", &format!("It has no backup: {problem}"));
                    Task::Failed(problem, Instant::now())
                }
            };
            self.tasks.insert(name, task);
        }
        Ok(())
    }

    /// Returns the reason why a database cannot be followed, if there is one.
    fn obstacle(&self, name: &str) -> Option<String> {
        if !is_exact(name) {
            return Some("its name is not UTF-8".into());
        }
        let count = self.count(|task| !matches!(task, Task::Deleted(_)));
        let is_too_many = count >= DATABASES_MAX && !self.set.has(name);
        is_too_many.then(|| format!("one command follows at most {DATABASES_MAX} databases"))
    }

    fn begin(&mut self, name: &str) -> Result<Task, String> {
        let location = self.set.add(name)?;
        let name = name.to_owned();
        let client = self.client.clone();
        let runtime = self.runtime.clone();
        let settings = self.settings;
        let notes = self.set.notes().cloned();
        let follow = move || lifecycle::run(&client, &runtime, &name, &location, settings, notes.as_ref());
        let thread = std::thread::Builder::new().spawn(follow);
        thread.map(Task::Running).map_err(|error| format!("cannot start a thread: {error}"))
    }

    /// Returns the databases whose backups should begin.
    async fn due(&self) -> Result<Vec<String>, Error> {
        let client = self.client.with_timeout(self.settings.answer_timeout);
        let rows = client.status_of(&client.leader().await?.address, "dqlite_databases").await?;
        let present = rows.iter().map(|row| row.get("name")).collect::<Result<BTreeSet<String>, _>>()?;
        let mut names = Vec::new();
        for name in &present {
            let is_due = match self.tasks.get(name) {
                None if !is_exact(name) => true,
                _ if self.is_due(name) => true,
                // Without tables there is no copy to begin with. Other errors are those of its backup.
                None | Some(Task::Deleted(_)) => has_tables(&client, name).await.unwrap_or(true),
                Some(_) => false,
            };
            if is_due {
                names.push(name.clone());
            }
        }
        // The list may have any number of deleted databases, and each needs a thread for a moment.
        let running = self.count(|task| matches!(task, Task::Running(_))) + names.len();
        let absent = self.set.names().difference(&present).filter(|name| self.is_due(name));
        names.extend(absent.take(DATABASES_MAX.saturating_sub(running).max(1)).cloned());
        Ok(names)
    }

    /// Whether a backup has something to do, whether or not its database exists.
    fn is_due(&self, name: &str) -> bool {
        match self.tasks.get(name) {
            None => self.set.has(name),
            Some(Task::Running(_) | Task::Deleted(None)) => false,
            Some(Task::Deleted(Some(prune_at_ms))) => *prune_at_ms <= milliseconds(SystemTime::now()),
            Some(Task::Failed(_, failed_at)) => failed_at.elapsed() >= RETRY,
        }
    }
}
