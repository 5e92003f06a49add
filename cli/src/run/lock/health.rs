//! Checks whether the application of `dqlite run --lock` works, and records that for `dqlite status`.
//!
//! A holder renews its lock whatever its application does. An application that hangs would keep the others
//! waiting, and one that crashes on every machine would look like a series of successful failovers.
//!
//! So the holder runs the command of `--health`, and gives up the lock if that keeps failing. It also keeps
//! two tables in the lock's database, which [`crate::cluster::locks`] reads:
//!
//! * `application` says how far the holder's application has got.
//! * `failures` counts the holders in a row whose application has failed.
//!
//! Holders of release 0.4.0 write neither table. So the row in `application` names its holder, and counts
//! only while that holder has the lock.
//!
//! # When failures are forgotten
//!
//! An application that crashes 70 s after each start looks healthy most of the time. So a holder deletes the
//! count only when its application has worked more than twice as long as the last one that failed.
//!
//! # The pause
//!
//! If both instances are sick, they must not pass the lock back and forth quickly. So after a failure of
//! `--health` or `--before-start`, the row in `failures` also has a pause. An instance that was waiting
//! takes over at once. But a process that starts during the pause, as the failed instance does when its
//! service manager restarts it, takes the lock only after the pause.

use std::cell::Cell;
use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::future::pending;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use dqlite::{Database, Error, params};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

use super::application::{ApplicationArguments, SHELL};
use super::clock::now;
use super::rules::Time;
use crate::cluster::locks::{ApplicationState, rows_of};
use crate::output::print_warning;
use crate::run::inherited;

const SCHEMA: [&str; 2] = [
    "CREATE TABLE IF NOT EXISTS application (one INTEGER PRIMARY KEY, token INTEGER, version INTEGER, \
     needs_database INTEGER, started INTEGER, starting INTEGER, opened INTEGER, healthy INTEGER)",
    "CREATE TABLE IF NOT EXISTS failures (one INTEGER PRIMARY KEY, count INTEGER, at_s INTEGER, \
     worked_s INTEGER, pauses INTEGER, host TEXT, reason TEXT)",
];
/// Time between two looks at the application's state.
const STATE_PERIOD: Duration = Duration::from_millis(250);
/// Longest time between two checks until one has passed, so that a start is noticed soon.
const FIRST_CHECK_PERIOD: Duration = Duration::from_secs(1);
/// Shortest time that the cluster gets to show that it accepts writes.
const WRITE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Limits for the time that an application must work until the failures before it are forgotten.
const PROBATION_MIN: Duration = Duration::from_secs(5);
const PROBATION_MAX: Duration = Duration::from_secs(600);
/// The pause after the first failure. It doubles with each further one, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(15);
const PAUSE_MAX: Duration = Duration::from_secs(120);
/// Longest reason for a failure that is stored, in characters. A lock's database has a small size limit.
const REASON_LENGTH_MAX: usize = 1000;

/// The health of one holder's application.
pub struct HealthWatch<'a> {
    settings: &'a ApplicationArguments,
    /// The variables that preload our library into the check.
    preloading: Vec<(&'static str, OsString)>,
    lock: Database,
    token: i64,
    /// Whether the application is expected to open the locked database.
    needs_database: bool,
    started_at: Cell<Option<Time>>,
    /// Time of the first check that has passed. Without `--health`, the time of the start.
    works_since: Cell<Option<Time>>,
    has_passed_last_check: Cell<bool>,
}

impl<'a> HealthWatch<'a> {
    /// Prepares to watch the application of the holder `token`, whose lock is stored in `lock`.
    pub fn new(
        settings: &'a ApplicationArguments,
        preloading: Vec<(&'static str, OsString)>,
        lock: Database,
        token: i64,
        needs_database: bool,
    ) -> HealthWatch<'a> {
        HealthWatch {
            settings,
            preloading,
            lock,
            token,
            needs_database,
            started_at: Cell::new(None),
            works_since: Cell::new(None),
            has_passed_last_check: Cell::new(false),
        }
    }

    /// Notes the start of the application, and then waits until its check has failed for `--health-timeout`.
    /// Returns the reason for the user. An application that `is_stopping` is left to end by itself.
    pub async fn failure(&self, is_stopping: impl Fn() -> bool) -> String {
        let started_at = now();
        self.started_at.set(Some(started_at));
        let Some(command) = &self.settings.health else {
            self.works_since.set(Some(now()));
            return pending().await;
        };
        let limit = self.settings.health_timeout;
        let mut failing_since = None;
        loop {
            let has_worked = self.works_since.get().is_some();
            sleep(if has_worked { limit / 6 } else { FIRST_CHECK_PERIOD.min(limit / 6) }).await;
            let is_starting = self.is_starting(started_at);
            let checked = self.check(command, limit / 3, is_starting).await;
            self.has_passed_last_check.set(checked.is_ok());
            let Err(problem) = checked else {
                self.works_since.update(|since| since.or(Some(now())));
                failing_since = None;
                continue;
            };
            // While the cluster is down or full, no other instance would do better.
            if is_starting || is_stopping() || !self.is_cluster_writable(limit / 3).await {
                failing_since = None;
                continue;
            }
            match failing_since {
                Some(since) if now() >= since + limit => {
                    return format!("its health check has failed for {limit:?}: the command {problem}");
                }
                Some(_) => {}
                None => {
                    failing_since = Some(now());
                    print_warning(&format!(
                        "the health check {problem}. If it keeps failing for {limit:?}, the program is killed"
                    ));
                }
            }
        }
    }

    /// Returns whether `--startup-time` is still running. Until the application starts, it counts from
    /// `locked_at`, so that `dqlite status` notices a `--before-start` that hangs.
    fn is_starting(&self, locked_at: Time) -> bool {
        now() - self.started_at.get().unwrap_or(locked_at) < self.settings.startup_time
    }

    /// Runs the check once, for at most `limit`. Fails with a phrase that says what the check has done.
    async fn check(&self, command: &OsStr, limit: Duration, is_quiet: bool) -> Result<(), String> {
        let (group, mut output) =
            self.start_check(command, is_quiet).map_err(|error| format!("cannot be started: {error}"))?;
        let mut status = String::new();
        if timeout(limit, output.read_to_string(&mut status)).await.is_err() {
            let _ = kill_process_group(group, Signal::KILL);
            return Err(format!("has not finished in {limit:.1?}"));
        }
        match status.trim() {
            "0" => Ok(()),
            "" => Err("was killed".into()),
            status => Err(format!("has exited with status {status}")),
        }
    }

    /// Starts the check in a process group of its own. Returns that group, and a socket on which the check's
    /// exit status arrives. This process cannot wait for a child, because another thread reaps all children.
    fn start_check(&self, command: &OsStr, is_quiet: bool) -> io::Result<(Pid, tokio::net::UnixStream)> {
        let (output, other) = UnixStream::pair()?;
        output.set_nonblocking(true)?;
        let mut shell = Command::new(SHELL);
        shell.args(["-c", r#""$0" -c "$1" > /dev/null; echo $?"#, SHELL]).arg(command);
        shell.envs(self.preloading.clone()).env_remove("NOTIFY_SOCKET").process_group(0);
        shell.stdin(Stdio::null()).stdout(OwnedFd::from(other));
        if is_quiet {
            shell.stderr(Stdio::null());
        }
        let child = inherited::with_signals_unblocked(&mut shell).spawn()?;
        Ok((Pid::from_child(&child), tokio::net::UnixStream::from_std(output)?))
    }

    /// Returns whether the cluster commits a write within `limit`. A longer wait could span a whole outage.
    async fn is_cluster_writable(&self, limit: Duration) -> bool {
        let sql = "UPDATE application SET version = random() WHERE token = ?";
        let written =
            timeout(limit.max(WRITE_TIMEOUT_MIN), self.lock.execute(sql, params![self.token])).await;
        matches!(written, Ok(Ok(done)) if done.rows_affected > 0)
    }

    /// Keeps the tables up to date while this process holds the lock. `has_opened` says whether the
    /// application has opened the locked database. Never completes.
    pub async fn publish(&self, has_opened: impl Fn() -> bool) -> Infallible {
        let locked_at = now();
        let mut published = None;
        let mut probation = None;
        let mut has_forgotten = false;
        loop {
            let state = ApplicationState {
                needs_database: self.needs_database,
                started: self.started_at.get().is_some(),
                starting: self.is_starting(locked_at),
                opened: has_opened(),
                healthy: self.settings.health.as_ref().map(|_| self.has_passed_last_check.get()),
            };
            // Each failed request is repeated in the next round.
            if published != Some(state) && self.store(state).await.is_ok() {
                published = Some(state);
            }
            if probation.is_none() {
                probation = self.probation().await.ok();
            }
            if let Some(Some(probation)) = probation.filter(|_| !has_forgotten)
                && state.healthy != Some(false)
                && self.time_worked() >= probation
            {
                let sql = "DELETE FROM failures WHERE ? = (SELECT token FROM holder)";
                has_forgotten = self.lock.execute(sql, params![self.token]).await.is_ok();
            }
            sleep(STATE_PERIOD).await;
        }
    }

    async fn store(&self, state: ApplicationState) -> Result<(), Error> {
        let ApplicationState { needs_database, started, starting, opened, healthy } = state;
        let sql = "REPLACE INTO application SELECT 1, token, 0, ?, ?, ?, ?, ? FROM holder WHERE token = ?";
        self.lock.execute(SCHEMA[0], params![]).await?;
        self.lock
            .execute(sql, params![needs_database, started, starting, opened, healthy, self.token])
            .await?;
        Ok(())
    }

    fn time_worked(&self) -> Duration {
        self.works_since.get().map_or(Duration::ZERO, |since| now() - since)
    }

    /// Returns how long the application must work until earlier failures are forgotten, if there are any.
    async fn probation(&self) -> Result<Option<Duration>, Error> {
        let Some(row) = rows_of(&self.lock, "SELECT worked_s FROM failures").await?.pop() else {
            return Ok(None);
        };
        let worked = Duration::from_secs(row.get::<u32>("worked_s")?.into());
        Ok(Some(PROBATION_MAX.min(PROBATION_MIN + 2 * worked)))
    }

    /// Counts a failure of the application, unless another process holds the lock by now. With `pauses`,
    /// instances that start next must wait before they take the lock.
    pub async fn record_failure(&self, reason: &str, pauses: bool) -> Result<(), Error> {
        // The last failure belongs to the same series only if it came shortly before this start.
        let sql = "REPLACE INTO failures SELECT 1, \
            1 + coalesce((SELECT count FROM failures WHERE strftime('%s') - at_s < ?), 0), \
            strftime('%s'), ?, ?, host, ? FROM holder WHERE token = ?";
        let running = self.started_at.get().map_or(Duration::ZERO, |start| now() - start);
        let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
        let (series_s, worked_s) = (seconds(running + PROBATION_MAX), seconds(self.time_worked()));
        let reason: String = reason.chars().take(REASON_LENGTH_MAX).collect();
        self.lock.execute(SCHEMA[1], params![]).await?;
        self.lock.execute(sql, params![series_s, worked_s, pauses, reason, self.token]).await?;
        Ok(())
    }
}

/// Returns the rest of the pause that a process must make if it starts now.
pub async fn remaining_pause(lock: &Database) -> Result<Duration, Error> {
    // The leader's clock may have been set back.
    let sql = "SELECT count, min(abs(strftime('%s') - at_s), 86400) AS age_s FROM failures WHERE pauses";
    let Some(row) = rows_of(lock, sql).await?.pop() else { return Ok(Duration::ZERO) };
    let age = Duration::from_secs(row.get::<u32>("age_s")?.into());
    Ok(pause_after(row.get("count")?).saturating_sub(age))
}

fn pause_after(failures: u32) -> Duration {
    PAUSE_MAX.min(PAUSE_MIN.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_up_to_two_minutes() {
        assert_eq!(
            [1, 2, 3, 4, 5, u32::MAX].map(|count| pause_after(count).as_secs()),
            [15, 30, 60, 120, 120, 120]
        );
    }
}
