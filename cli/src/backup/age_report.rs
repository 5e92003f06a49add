//! Reports to the cluster how recent the backup of a database is.
//!
//! The cluster exports the age of each database's backup as a metric and for `dqlite status`, so that
//! operators notice when backups stop. Backups are taken by a separate process, so that process must send a
//! report (a *notice*) of what it has stored. A continuous backup names its location, so that no other
//! backup can hide that it has stopped. The leader saves such notices only from time to time, so each notice
//! goes to all nodes that have the data.
//!
//! A lost notice does not harm the backup, but makes the backup look older than it is, and can raise a false
//! alert. A continuous backup, which keeps running, sends a notice every 30 seconds in the background. It
//! ignores a failure, because the next notice follows soon. A command that is about to exit, such as a
//! one-time backup, gets no second chance. So such a command waits until the leader replies or the request
//! times out, and prints a warning if the notice may not have arrived.

use std::pin::Pin;
use std::time::{Duration, Instant, SystemTime};

use dqlite::{Client, Error, ReadMode, Role};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::backup::time::is_future;
use crate::cluster::arguments::{ANSWER_TIMEOUT, explain_read};
use crate::output::print_warning;

/// Interval between two notices of a continuous backup.
const NOTICE_PERIOD: Duration = Duration::from_secs(30);

/// Prints a warning if `told`, the result of a command's last notice, shows that the notice may not have
/// arrived. A refusal causes no warning, because it means that the leader has no such metric.
pub fn warn_if_lost(told: Result<(), Error>) {
    if let Err(error @ (Error::NotCommitted(_) | Error::Unknown(_))) = told {
        let problem = explain_read(&error);
        print_warning(&format!(
            "the backup is stored, but the cluster may not know that, so the metric of the backup's age \
             may be out of date: {problem}"
        ));
    }
}

/// Reports a stored single copy whose download started at `begun`. If `mode` allowed a stale read, the
/// permitted staleness is added to the age. Reports nothing if the staleness has no bound.
pub async fn report_copy(client: &Client, database: &str, mode: ReadMode, begun: Instant) {
    let staleness = match mode {
        ReadMode::Leader => Duration::ZERO,
        ReadMode::MaxAge(staleness) => staleness,
        _ => return,
    };
    let age = begun.elapsed().saturating_add(staleness);
    warn_if_lost(notify_all(client.clone(), "", vec![(database.into(), age)]).await);
}

/// Sends the periodic notices of a continuous backup. With the default value, the first notice is due at
/// once.
#[derive(Default)]
pub struct Notices {
    sent_at: Option<Instant>,
    /// Number of databases in the last notice, if a notice has been sent.
    database_count: Option<usize>,
}

impl Notices {
    /// Returns a sender whose first notice is due only after [`NOTICE_PERIOD`].
    pub fn deferred() -> Notices {
        Notices { sent_at: Some(Instant::now()), database_count: None }
    }

    /// Runs [`report_stored`] in the background if a notice is due. Never blocks. A notice is due early if
    /// the backup has gained a database, which would otherwise seem to have no backup.
    pub fn send_if_due<'a>(
        &mut self,
        client: &Client,
        runtime: &Handle,
        location: &'static str,
        stored: impl IntoIterator<Item = (&'a str, u64)>,
    ) {
        let stored = Vec::from_iter(stored);
        let has_grown = self.database_count.is_some_and(|count| count < stored.len());
        if !has_grown && self.sent_at.is_some_and(|at| at.elapsed() < NOTICE_PERIOD) {
            return;
        }
        self.sent_at = Some(Instant::now());
        self.database_count = Some(stored.len());
        runtime.spawn(report_stored(&client.with_timeout(NOTICE_PERIOD), location, stored));
    }
}

/// Returns a future that reports the ages of the backup at `location`. `stored` has the name of each
/// database, and the time up to which all its commits are stored, in milliseconds since 1970. A time in the
/// future is left out, because the age is then unknown.
pub fn report_stored<'a>(
    client: &Client,
    location: &'static str,
    stored: impl IntoIterator<Item = (&'a str, u64)>,
) -> Pin<Box<dyn Future<Output = Result<(), Error>> + Send>> {
    let age = |ms| (SystemTime::UNIX_EPOCH + Duration::from_millis(ms)).elapsed().unwrap_or_default();
    let stored = stored.into_iter().filter(|(_, time_ms)| !is_future(*time_ms));
    let ages: Vec<_> = stored.map(|(name, time_ms)| (name.to_owned(), age(time_ms))).collect();
    Box::pin(notify_all(client.clone(), location, ages))
}

/// Sends a notice to the leader, and then to all servers that have the data. Only the leader must reply.
async fn notify_all(
    client: Client,
    location: &'static str,
    mut ages: Vec<(String, Duration)>,
) -> Result<(), Error> {
    let begun = Instant::now();
    client.note_backups(location, &ages).await?;
    let client = client.with_timeout(ANSWER_TIMEOUT);
    let servers = client.servers().await.unwrap_or_default();
    for (_, age) in &mut ages {
        *age = age.saturating_add(begun.elapsed());
    }
    let mut notices = JoinSet::new();
    for server in servers.into_iter().filter(|server| server.role != Role::Spare) {
        let client = client.clone();
        let ages = ages.clone();
        notices.spawn(async move { client.note_backups_at(&server.address, location, &ages).await });
    }
    notices.join_all().await;
    Ok(())
}
