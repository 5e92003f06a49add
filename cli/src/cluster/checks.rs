//! Implements the options with which an operator tells `dqlite status` what should be running.
//!
//! A cluster is healthy even if its application is down, has no standby, or has not been backed up for days.
//! `dqlite status` cannot know by itself whether these are wanted. With the options here, each of them is a
//! problem. A check that cannot be made, for example because there is no leader, is a problem too.

use std::time::Duration;

use dqlite::tooling::page_copy::PAGE_SIZE;
use dqlite::tooling::units::positive_duration;
use dqlite::{Client, params};

use super::arguments::{address, explain_read};
use super::backups::{BackupOverview, rough_duration};
use super::locks::RunLockStatus;
use super::survey::ClusterSurvey;

/// Maximum number of databases that get a problem of their own because of their backup.
const BACKUP_PROBLEMS_MAX: usize = 10;

/// The options with which the operator states what should be running.
#[derive(clap::Args)]
#[group(conflicts_with = "table")]
pub struct CheckArguments {
    /// Make it a problem if nobody holds the application lock of one of these databases
    #[arg(long, value_name = "DATABASE,...", value_delimiter = ',', value_parser = name)]
    require_holder: Vec<String>,
    /// Make it a problem if no checked standby waits for the application lock of one of these databases. A
    /// checked standby is a `dqlite run --lock-for` whose path opens the database
    #[arg(long, value_name = "DATABASE,...", value_delimiter = ',', value_parser = name)]
    require_standby: Vec<String>,
    /// Make it a problem if a database with tables has no backup that is younger than this, for example 5m.
    /// Allow a continuous backup at least 2m. A number without a unit means seconds
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    max_backup_age: Option<Duration>,
    /// Apply --max-backup-age only to these databases
    #[arg(long, value_name = "DATABASE,...", value_delimiter = ',', value_parser = name)]
    #[arg(requires = "max_backup_age")]
    backup_of: Vec<String>,
    /// Make it a problem if the members of the cluster are not exactly the nodes with these addresses
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = address)]
    require_members: Vec<String>,
    /// Addresses of nodes that you are about to remove. It is no problem if such a node does not answer, or
    /// if it is a member although --require-members lacks it
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = address)]
    pub leaving: Vec<String>,
}

/// Parses one name of a list, which people often write with a blank after each comma.
fn name(text: &str) -> Result<String, &'static str> {
    match text.trim() {
        "" => Err("expected the name of a database"),
        name => Ok(name.into()),
    }
}

/// The results of the checks. A check that could not be made has only a problem.
#[derive(Default)]
pub struct CheckResults {
    pub problems: Vec<String>,
    /// Whether some check could not be made.
    pub is_incomplete: bool,
    /// For each database of `--require-holder`, whether its lock is held.
    pub holders: Vec<(String, bool)>,
    /// For each database of `--require-standby`, the number of checked standbys.
    pub standbys: Vec<(String, usize)>,
    pub backups: Vec<BackupCheck>,
}

/// The result of `--max-backup-age` for one database.
pub struct BackupCheck {
    pub database: String,
    /// `None` if no backup has been reported.
    pub age_ms: Option<u64>,
    pub is_recent: bool,
}

impl CheckArguments {
    /// Returns whether an application or a backup is to be checked.
    pub fn watches_clients(&self) -> bool {
        !self.require_holder.is_empty() || !self.require_standby.is_empty() || self.max_backup_age.is_some()
    }

    /// Makes all checks that the options ask for.
    pub async fn check(
        &self,
        client: &Client,
        survey: &ClusterSurvey,
        backups: &BackupOverview,
    ) -> CheckResults {
        let mut results = CheckResults::default();
        self.check_members(survey, &mut results);
        let mut locked: Vec<_> = self.require_holder.iter().chain(&self.require_standby).collect();
        locked.sort();
        locked.dedup();
        for database in locked {
            let lock = match survey.leader {
                Some(_) => RunLockStatus::read(client, database).await.map_err(|error| explain_read(&error)),
                None => Err("there is no leader.".into()),
            };
            match lock {
                Ok(lock) => self.check_lock(database, &lock, &mut results),
                Err(cause) => results.give_up(format!("The lock of {database:?} cannot be checked: {cause}")),
            }
        }
        if let Some(max_age) = self.max_backup_age {
            self.check_backups(client, backups, max_age, &mut results).await;
        }
        results
    }

    fn check_members(&self, survey: &ClusterSurvey, results: &mut CheckResults) {
        if self.require_members.is_empty() {
            return;
        }
        let members: Vec<_> = survey.members.iter().map(|member| &member.server.address).collect();
        for address in self.require_members.iter().filter(|address| !members.contains(address)) {
            results.problems.push(format!("{address} should be a member, but is none. Its log says why."));
        }
        for address in members {
            if !self.require_members.contains(address) && !self.leaving.contains(address) {
                results.problems.push(format!("{address} is a member, but is not among the expected ones."));
            }
        }
    }

    fn check_lock(&self, database: &String, lock: &RunLockStatus, results: &mut CheckResults) {
        if self.require_holder.contains(database) {
            let is_held = lock.live_holder().is_some();
            results.holders.push((database.clone(), is_held));
            if !is_held {
                results.problems.push(format!(
                    "Nobody holds the lock of {database:?}, so its application is not running. Read the log \
                     of its `dqlite run`."
                ));
            }
        }
        if self.require_standby.contains(database) {
            results.standbys.push((database.clone(), lock.checked_standbys()));
            if lock.checked_standbys() == 0 {
                results.problems.push(format!(
                    "No checked standby waits for the lock of {database:?}. Start `dqlite run --lock-for` on \
                     another machine. If it runs already, its log says why it does not wait."
                ));
            }
        }
    }

    async fn check_backups(
        &self,
        client: &Client,
        backups: &BackupOverview,
        max_age: Duration,
        results: &mut CheckResults,
    ) {
        let Some(sizes) = backups.sizes() else {
            return results
                .give_up("The backups cannot be checked: no node has listed its databases.".into());
        };
        let ages_ms = backups.ages_ms();
        let mut databases: Vec<_> = self.backup_of.iter().collect();
        if databases.is_empty() {
            databases.extend(sizes.keys());
        }
        databases.sort();
        databases.dedup();
        let mut problems = Vec::new();
        for database in databases {
            let age_ms = ages_ms.get(&**database).copied();
            // A backup of all databases skips those without tables. With thousands of databases and no
            // backup, the result is clear without asking about each.
            if age_ms.is_none()
                && let Some(&size) = sizes.get(database)
                && (size <= PAGE_SIZE as u64
                    || problems.len() < BACKUP_PROBLEMS_MAX && has_no_tables(client, database).await)
            {
                continue;
            }
            let is_recent = age_ms.is_some_and(|age_ms| Duration::from_millis(age_ms) <= max_age);
            results.backups.push(BackupCheck { database: database.clone(), age_ms, is_recent });
            let advice = "Check that `dqlite backup` runs, and read its output.";
            match age_ms {
                _ if is_recent => {}
                Some(age_ms) => problems
                    .push(format!("The backup of {database:?} is {} old. {advice}", rough_duration(age_ms))),
                None if sizes.contains_key(database) => {
                    problems.push(format!("The nodes know of no backup of {database:?}. {advice}"))
                }
                None => problems
                    .push(format!("There is no database {database:?}, whose backup should be checked.")),
            }
        }
        let more = problems.len().saturating_sub(BACKUP_PROBLEMS_MAX);
        results.problems.extend(problems.into_iter().take(BACKUP_PROBLEMS_MAX));
        if more > 0 {
            results.problems.push(format!("{more} more databases have no recent backup."));
        }
    }
}

impl CheckResults {
    fn give_up(&mut self, problem: String) {
        self.is_incomplete = true;
        self.problems.push(problem);
    }
}

/// Returns whether `database` is known to have an empty schema.
async fn has_no_tables(client: &Client, database: &str) -> bool {
    let rows = client.database(database).query("SELECT 1 FROM sqlite_master LIMIT 1", params![]).await;
    rows.is_ok_and(|rows| rows.is_empty())
}
