//! Sends the requests with which `dqlite run --lock` acquires, renews and releases its lock.
//!
//! `dqlite run --lock` is started on several machines, and runs an application only on the machine that holds
//! a lock. The lock is a row in a small database of the cluster. The protocol is in [`rules`](super::rules),
//! which does no I/O. This module connects those rules to the cluster, in a loop:
//!
//! 1. Read the row of the lock, and pass it to the rules.
//! 2. Do what the rules decide: write the row, wait for a change of the row, or give up because the lock is
//!    lost.
//! 3. While this process holds the lock, the rules compute a deadline until which the application may run,
//!    and successful requests extend it. Report each new deadline to the caller. If the deadline expires, the
//!    application is killed.
//!
//! Failed requests are normally retried without limit. That is safe, because a failed request never extends
//! the deadline. But if the cluster rejects this process's certificate or access rights at startup, the
//! command fails instead of retrying.
//!
//! While the process waits for the lock, it prints who holds the lock. It also lists itself in a table of
//! waiters, which `dqlite status` shows. With `--lock-for`, it does all this only while its
//! [`StandbyCheck`] passes.

use std::time::Duration;

use dqlite::tooling::lock_database::{SCHEMA, lock_database_of};
use dqlite::tooling::result_codes::{AUTH, READONLY};
use dqlite::{Cause, Client, Database, Error, Watch, params};

use super::clock::now;
use super::rules::{Contender, LockChange, LockRow, LockStep, Time};
use super::standby::{Fitness, StandbyCheck};
use super::statements::{ContenderIdentity, LockStatement, READ};
use super::{exit_notes, health};
use crate::cluster::arguments::explain_read;
use crate::cluster::locks::{Instance, rows_of};
use crate::database::drop_unused_lock;
use crate::database::list::shown;
use crate::output::{print_warning, program_name};
use crate::serve::notify::notify;

/// Maximum time that one request waits for a change of the lock database. If the leader vanishes during the
/// wait, that is noticed only afterwards.
const WATCH_MAX: Duration = Duration::from_millis(500);
/// Pause after a failed request.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Pause after a failed check of the path of `--lock-for`.
const CHECK_BACKOFF: Duration = Duration::from_secs(1);
/// Minimum timeout of a request, which may have to find the leader first.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Minimum time between two warnings about failed requests.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The notification of a process that waits. It reports readiness, because `systemctl start` must not block
/// until the process gets the lock.
const WAITING_STATUS: &str = "READY=1\nSTATUS=Waiting for the lock";

/// Reason why [`LockRequests::contend`] has stopped.
pub enum LockFailure {
    /// The cluster has refused this process before any of its writes succeeded, or the path of `--lock-for`
    /// is wrong, and retrying would not help. Contains the message for the user.
    Refused(String),
    /// This process has held the lock, but its row has been taken over or deleted.
    Replaced,
}

/// The state and the connections with which this process competes for one lock.
pub struct LockRequests {
    /// Name of the locked database, formatted for messages.
    pub name: String,
    /// Cause of the latest failed request, for the message when the lock expires. Cleared by each write that
    /// changes a row.
    pub problem: Option<String>,
    client: Client,
    /// Name of the locked database.
    database: String,
    /// The separate database that stores the lock.
    lock: Database,
    /// Whether the latest read has shown this process as the holder, or its application has been started.
    is_holder: bool,
    /// Whether the application begins with `--before-start`.
    has_preparation: bool,
    /// End of the pause after another instance's failure; see [`health`]. `None` until it has been read.
    paused_until: Option<Time>,
    /// The check of the path, with `--lock-for`.
    standby: Option<StandbyCheck>,
    watch: Watch,
    identity: ContenderIdentity,
    rules: Contender,
    /// Token of the holder that the latest "waiting for the lock" message has named.
    announced: Option<i64>,
    /// Whether the user was told that this process waits.
    has_waited: bool,
    /// Time at which this process must next refresh its row in the table `waiters`.
    rejoin_at: Time,
    /// Earliest time for the next warning about a failed request.
    warn_at: Time,
    /// Whether the cluster has accepted any write statement of this process.
    has_written: bool,
}

impl LockRequests {
    /// Prepares to compete for the lock of `database`. Sends no request yet.
    pub fn new(
        client: &Client,
        database: &str,
        identity: ContenderIdentity,
        has_preparation: bool,
        standby: Option<StandbyCheck>,
    ) -> LockRequests {
        // A request may take only a quarter of the lock's timeout, so that a request that hangs leaves time
        // for retries.
        let client = client.with_timeout(REQUEST_TIMEOUT_MIN.max(identity.timeout / 4));
        LockRequests {
            name: shown(database),
            problem: None,
            lock: client.database(&lock_database_of(database)),
            client,
            database: database.into(),
            is_holder: false,
            has_preparation,
            paused_until: None,
            standby,
            watch: Watch::new(),
            rules: Contender::new(identity.token, identity.timeout),
            identity,
            announced: None,
            has_waited: false,
            rejoin_at: Time::ZERO,
            warn_at: Time::ZERO,
            has_written: false,
        }
    }

    /// Waits for the lock, takes it, and keeps renewing it. While this process holds the lock, `extend` is
    /// called repeatedly with the time until which the application may run. Returns only when the lock is
    /// lost or cannot be acquired.
    pub async fn contend(&mut self, extend: impl Fn(Time)) -> LockFailure {
        loop {
            let is_holder = self.is_holder;
            let may_take = match &mut self.standby {
                Some(standby) if !is_holder && standby.is_due() => match standby.check(&self.client).await {
                    Fitness::Fit => true,
                    Fitness::Unfit { is_broken } => {
                        self.stand_back(is_broken).await;
                        continue;
                    }
                    Fitness::Refused(refusal) => return LockFailure::Refused(refusal),
                },
                standby => standby.is_none(),
            };
            match self.round(may_take, &extend).await {
                Ok(LockStep::GiveUp) => return LockFailure::Replaced,
                Ok(_) => {}
                Err(error) => match self.refusal(&error) {
                    Some(refusal) => return LockFailure::Refused(refusal),
                    None => self.back_off(&error).await,
                },
            }
        }
    }

    /// Releases the lock if this process holds it, and removes this process from the table `waiters`. All
    /// processes of the application must have ended.
    ///
    /// A holder first writes a marker file with [`exit_notes::write`]. If the release fails, the file remains
    /// and lets the next `dqlite run` on this machine release the lock.
    pub async fn leave(&mut self) -> Result<(), Error> {
        // A standby whose check has never passed has sent no request, and may not even know its cluster.
        if self.standby.as_ref().is_some_and(|standby| !standby.has_passed) {
            return Ok(());
        }
        if self.is_holder {
            exit_notes::write(self.identity.token);
        }
        self.write(LockChange::Release(self.identity.token)).await?;
        self.execute(self.identity.leave_waiters()).await?;
        // This deletes the lock database if the locked database has been dropped. The lock is free even if
        // that fails.
        let _ = drop_unused_lock(&self.client, &self.database).await;
        Ok(())
    }

    /// Pauses after a failed check of the path. If the path `is_broken`, first leaves the table `waiters`, so
    /// that nobody counts on this process. Otherwise the row there grows stale by itself.
    async fn stand_back(&mut self, is_broken: bool) {
        if is_broken
            && self.rejoin_at > Time::ZERO
            && self.execute(self.identity.leave_waiters()).await.is_ok()
        {
            self.rejoin_at = Time::ZERO;
        }
        self.announced = None;
        self.has_waited = true;
        tokio::time::sleep(CHECK_BACKOFF).await;
    }

    /// Reads the row of the lock once, carries out the step that the rules choose, and returns that step.
    /// `may_take` is false if the path of `--lock-for` must be checked again before the lock is taken.
    async fn round(&mut self, may_take: bool, extend: impl Fn(Time)) -> Result<LockStep, Error> {
        let paused_until = self.end_of_pause().await?;
        let sent = now();
        let holder = self.read().await?;
        let is_own = holder.as_ref().is_some_and(|(holder, _)| holder.token == self.identity.token);
        // The next request takes time, so the rules do not see this read, and the next round reads again.
        if is_own && !self.is_holder && self.has_preparation {
            self.announce_preparation().await?;
            self.is_holder = true;
            return Ok(LockStep::Wait(Duration::ZERO));
        }
        self.is_holder = is_own || self.rules.deadline().is_some();
        let was_waiting = self.rules.deadline().is_none();
        let step = self.rules.after_read(holder.as_ref().map(|(holder, _)| *holder), sent, now());
        match (self.rules.deadline(), &holder) {
            (Some(deadline), _) => {
                if was_waiting && self.has_waited {
                    eprintln!("{}: got the lock of {}", program_name(), self.name);
                }
                extend(deadline);
            }
            (None, Some((holder, instance))) if self.announced != Some(holder.token) => {
                self.announced = Some(holder.token);
                self.has_waited = true;
                eprintln!("{}: waiting for the lock of {}, held by {instance}", program_name(), self.name);
                notify(WAITING_STATUS);
            }
            _ => {}
        }
        let step = match step {
            LockStep::Write(LockChange::Take(_)) if now() < paused_until => LockStep::Wait(WATCH_MAX),
            step => step,
        };
        match step {
            LockStep::Write(LockChange::Take(_))
                if let Some(standby) = self.standby.as_mut().filter(|_| !may_take) =>
            {
                standby.make_due()
            }
            LockStep::Write(change) => {
                self.write(change).await?;
                if let Some(deadline) = self.rules.deadline() {
                    extend(deadline);
                }
            }
            LockStep::Wait(_) if self.rules.deadline().is_none() && now() >= self.rejoin_at => {
                self.rejoin().await?
            }
            LockStep::Wait(limit) => {
                self.lock.changed_within(&mut self.watch, limit.min(WATCH_MAX)).await?;
            }
            LockStep::GiveUp => {}
        }
        Ok(step)
    }

    /// Returns the time until which this process must not take the lock. Asks the cluster only once.
    async fn end_of_pause(&mut self) -> Result<Time, Error> {
        if let Some(end) = self.paused_until {
            return Ok(end);
        }
        let pause = health::remaining_pause(&self.lock).await?;
        if !pause.is_zero() {
            self.has_waited = true;
            eprintln!(
                "{}: pausing for {pause:?} before taking the lock of {}, because its last holder has failed",
                program_name(),
                self.name
            );
            notify(WAITING_STATUS);
        }
        Ok(*self.paused_until.insert(now() + pause))
    }

    /// Prints the log index to which the database can be restored if `--before-start` damages it. No former
    /// holder can commit any more.
    async fn announce_preparation(&self) -> Result<(), Error> {
        let last_change = self.client.database(&self.database).query("PRAGMA dqlite_wait", params![]).await;
        let index = match last_change {
            // A leader that runs C dqlite does not know the pragma.
            Err(Error::Sql(_)) => None,
            rows => rows?.pop().map(|row| row.get::<i64>(0)).transpose()?,
        };
        let advice = match index {
            Some(index @ 1..) => format!(". To undo it, restore {} to --index {index}", self.name),
            _ => String::new(),
        };
        eprintln!("{}: running --before-start{advice}", program_name());
        notify("STATUS=Running --before-start");
        Ok(())
    }

    /// Returns the row of the lock and the description of its holder, or `None` if the lock is free.
    async fn read(&self) -> Result<Option<(LockRow, Instance)>, Error> {
        let Some(row) = rows_of(&self.lock, READ).await?.pop() else { return Ok(None) };
        let holder = LockRow {
            token: row.get("token")?,
            version: row.get("version")?,
            is_warned: row.get("is_warned")?,
            has_ended: self.rules.deadline().is_none() && exit_notes::exists(row.get("token")?),
            timeout: Duration::from_millis(row.get::<u32>("timeout_ms")?.into()),
        };
        Ok(Some((holder, row.to()?)))
    }

    /// Executes a change of the lock's row, and reports it to the rules if the condition of the change was
    /// met. Before taking the lock, creates the tables if they are missing.
    async fn write(&mut self, change: LockChange) -> Result<(), Error> {
        if let LockChange::Take(_) = change {
            for sql in SCHEMA {
                self.execute((sql.into(), Vec::new())).await?;
            }
        }
        let sent = now();
        if self.execute(self.identity.change(change)).await? {
            self.rules.after_change(change, sent);
        }
        if let LockChange::Release(token) = change {
            exit_notes::remove(token);
        }
        Ok(())
    }

    /// Refreshes the row of this process in the table `waiters`, so that `dqlite status` keeps showing it.
    /// Also removes the rows of waiters that have stopped refreshing theirs.
    async fn rejoin(&mut self) -> Result<(), Error> {
        self.rejoin_at = now() + self.identity.timeout / 2;
        self.execute(self.identity.join_waiters()).await?;
        self.execute(ContenderIdentity::remove_silent_waiters()).await?;
        if self.standby.is_some() {
            for statement in self.identity.mark_checked() {
                self.execute(statement).await?;
            }
        }
        Ok(())
    }

    /// Executes a write statement on the lock database, and returns whether it has changed a row.
    async fn execute(&mut self, (sql, values): LockStatement) -> Result<bool, Error> {
        let has_changed = self.lock.execute(&sql, values).await?.rows_affected > 0;
        self.has_written = true;
        if has_changed {
            self.problem = None;
        }
        Ok(has_changed)
    }

    /// Returns the message for an error that retrying would not cure, namely missing rights or a rejected
    /// certificate. Returns `None` if the request should be retried.
    ///
    /// Once a write has succeeded or the lock was held, every error is retried. The configuration was right
    /// then, so the cause may be a single node with outdated certificate or rights files.
    fn refusal(&self, error: &Error) -> Option<String> {
        let cause = match error {
            _ if self.has_written || self.rules.deadline().is_some() => return None,
            Error::Sql(refusal) if matches!(refusal.code, AUTH | READONLY) => {
                "that needs the right read-write to this database: check the name and the rights file".into()
            }
            Error::NotCommitted(cause) if cause.is_certificate() => explain_read(error),
            _ => return None,
        };
        Some(format!("cannot take the lock of {}: {cause}", self.name))
    }

    /// Records a failed request, prints a warning unless one was printed recently, and pauses before the
    /// retry.
    async fn back_off(&mut self, error: &Error) {
        let problem = match error {
            Error::NotCommitted(cause @ Cause::Timeout) | Error::Unknown(cause @ Cause::Timeout) => {
                format!("{cause}. If the cluster is slow, raise --lock-timeout")
            }
            Error::Unknown(cause) => cause.to_string(),
            error => explain_read(error),
        };
        if now() >= self.warn_at {
            self.warn_at = now() + WARNING_INTERVAL;
            print_warning(&format!(
                "a request for the lock of {} failed, and is retried: {problem}",
                self.name
            ));
        }
        self.problem = Some(problem);
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
}
