//! Implements the options with which an operator tells `dqlite status` what should be running.
//!
//! A cluster is healthy even if its application is down, cannot fail over, or has no recent backup.
//! `dqlite status` cannot know by itself whether these are wanted. With the options here, each of them is a
//! problem. A check that cannot be made, for example because there is no leader, is a problem too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dqlite::tooling::page_copy::PAGE_SIZE;
use dqlite::tooling::units::positive_duration;
use dqlite::{Client, params};

use super::backups::{BackupAge, BackupOverview};
use super::finding::{Finding, FindingCode};
use super::snapshot::ClusterSnapshot;
use crate::cluster::arguments::{address, explain_read};

/// Maximum number of databases that get a problem of their own because of their backup.
const BACKUP_PROBLEMS_MAX: usize = 10;

/// The options with which the operator states what should be running.
#[derive(clap::Args)]
pub struct CheckArguments {
    /// Make it a problem if nobody holds the application lock of one of these databases, if its holders keep
    /// failing, or if the holder's program has not opened the database within its --startup-time
    #[arg(long, value_name = "DATABASE,...", value_delimiter = ',', value_parser = name)]
    require_holder: Vec<String>,
    /// Make it a problem if no checked instance waits for the application lock of one of these databases. A
    /// checked instance is a `dqlite run --lock-for` whose path opens the database
    #[arg(long, value_name = "DATABASE,...", value_delimiter = ',', value_parser = name)]
    require_standby: Vec<String>,
    /// Make it a problem if a database with tables has no backup that is younger than this, for example 5m,
    /// or has any continuous backup that is older. Allow a continuous backup at least 2m. A number without a
    /// unit means seconds
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    pub max_backup_age: Option<Duration>,
    /// Apply --max-backup-age only to these databases
    #[arg(long, value_name = "DATABASE,...", value_delimiter = ',', value_parser = name)]
    backup_of: Vec<String>,
    /// Make it a problem if the members of the cluster are not exactly the nodes with these addresses
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = address)]
    require_members: Vec<String>,
    /// Addresses of nodes that you are about to remove. It is no problem if such a node does not answer, or
    /// if it is a member although --require-members lacks it
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = address)]
    leaving: Vec<String>,
}

/// Parses one name of a list, which people often write with a blank after each comma.
fn name(text: &str) -> Result<String, &'static str> {
    match text.trim() {
        "" => Err("expected the name of a database"),
        name => Ok(name.into()),
    }
}

/// The values that the requirements were judged by, for Prometheus. Each field is a metric, with a value for
/// each database. A check that could not be made has no value.
#[derive(Default)]
pub struct CheckedValues {
    pub lock_held: BTreeMap<String, u64>,
    pub application_working: BTreeMap<String, u64>,
    pub standbys: BTreeMap<String, u64>,
    pub backup_recent: BTreeMap<String, u64>,
    pub backup_age_seconds: BTreeMap<String, u64>,
}

impl CheckArguments {
    /// Returns whether an application or a backup is to be checked.
    pub fn watches_clients(&self) -> bool {
        !self.require_holder.is_empty() || !self.require_standby.is_empty() || self.max_backup_age.is_some()
    }

    /// Returns the databases whose locks are to be checked.
    pub fn locked_databases(&self) -> BTreeSet<String> {
        self.require_holder.iter().chain(&self.require_standby).cloned().collect()
    }

    /// Returns the databases whose backups are to be checked.
    fn backed_up_databases<'a>(&'a self, backups: &'a BackupOverview) -> BTreeSet<&'a String> {
        match &backups.sizes {
            _ if self.max_backup_age.is_none() => BTreeSet::new(),
            Some(sizes) if self.backup_of.is_empty() => sizes.keys().collect(),
            _ => self.backup_of.iter().collect(),
        }
    }

    fn is_late(&self, backup: &BackupAge) -> bool {
        self.max_backup_age.is_some_and(|max_age| Duration::from_millis(backup.age_ms) > max_age)
    }

    /// Asks the cluster which of the databases that lack a required backup have no tables. A backup of all
    /// databases skips those, so they need none.
    pub async fn fetch_empty_databases(
        &self,
        client: &Client,
        snapshot: &ClusterSnapshot,
    ) -> BTreeSet<String> {
        let mut empty = BTreeSet::new();
        let backups = BackupOverview::of(snapshot);
        let Some(sizes) = &backups.sizes else { return empty };
        let by_database = backups.by_database();
        let is_late = |backup: &&BackupAge| self.is_late(backup);
        let mut with_tables = 0;
        for database in self.backed_up_databases(&backups) {
            let is_lacking = by_database.get(&**database).is_none_or(|all| all.iter().any(is_late));
            let Some(&size) = sizes.get(database).filter(|_| is_lacking) else { continue };
            // With thousands of databases and no backup, the result is clear without asking about each.
            let is_asked = with_tables < BACKUP_PROBLEMS_MAX;
            if size <= PAGE_SIZE as u64 || is_asked && has_no_tables(client, database).await {
                empty.insert(database.clone());
            } else {
                with_tables += 1;
            }
        }
        empty
    }

    /// Adds a finding for each requirement that is not met, and removes those that `--leaving` excuses.
    pub fn check(&self, snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) -> CheckedValues {
        let mut values = CheckedValues::default();
        self.check_members(snapshot, findings);
        for database in self.locked_databases() {
            self.check_lock(snapshot, &database, findings, &mut values);
        }
        if self.max_backup_age.is_some() {
            self.check_backups(snapshot, findings, &mut values);
        }
        findings.retain(|finding| {
            let is_leaving = finding.server.as_ref().is_some_and(|address| self.leaving.contains(address));
            !(is_leaving && matches!(finding.code, FindingCode::Unreachable | FindingCode::MemberUnexpected))
        });
        values
    }

    fn check_members(&self, snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
        if self.require_members.is_empty() {
            return;
        }
        let members: Vec<_> = snapshot.survey.members.iter().map(|member| &member.server.address).collect();
        for address in self.require_members.iter().filter(|address| !members.contains(address)) {
            let text = format!("{address} should be a member, but is none. Its log says why.");
            findings.push(Finding::new(FindingCode::MemberMissing, text).at(address));
        }
        for address in members.into_iter().filter(|address| !self.require_members.contains(address)) {
            let text = format!("{address} is a member, but is not among the expected ones.");
            findings.push(Finding::new(FindingCode::MemberUnexpected, text).at(address));
        }
    }

    fn check_lock(
        &self,
        snapshot: &ClusterSnapshot,
        database: &String,
        findings: &mut Vec<Finding>,
        values: &mut CheckedValues,
    ) {
        let mut report = |code, text: String| findings.push(Finding::new(code, text).in_database(database));
        let unchecked = |cause: &str| format!("The lock of {database:?} cannot be checked: {cause}");
        let lock = match snapshot.locks.get(database) {
            Some(Ok(lock)) => lock,
            Some(Err(error)) => return report(FindingCode::CheckIncomplete, unchecked(&explain_read(error))),
            None if snapshot.leader().is_none() => {
                return report(FindingCode::CheckIncomplete, unchecked("there is no leader."));
            }
            None => return report(FindingCode::CheckIncomplete, unchecked("the leader does not answer.")),
        };
        if self.require_holder.contains(database) {
            let is_held = lock.live_holder().is_some();
            values.lock_held.insert(database.clone(), is_held.into());
            if !is_held {
                let text = format!(
                    "Nobody holds the lock of {database:?}, so its application is not running. Read the log \
                     of its `dqlite run`."
                );
                report(FindingCode::NoHolder, text);
            }
            let failure = lock.repeated_failure();
            let is_working = failure.is_none() && !lock.is_database_unopened() && !lock.is_start_overdue();
            values.application_working.insert(database.clone(), is_working.into());
            if let Some(failure) = failure {
                let text = format!(
                    "The application of {database:?} keeps failing. {failure} Read the log of its \
                     `dqlite run`."
                );
                report(FindingCode::HolderFailing, text);
            }
            if lock.is_start_overdue() {
                let text = format!(
                    "The application of {database:?} has not started, because --before-start is still \
                     running after the start-up time. Read the log of its `dqlite run`."
                );
                report(FindingCode::HolderFailing, text);
            }
            if lock.is_database_unopened() {
                let text = format!(
                    "The holder of the lock of {database:?} has not opened that database within its start-up \
                     time. Check the path that its program opens. A program that has SQLite built in needs a \
                     mount. One that opens its database only for a request needs a --health that makes one."
                );
                report(FindingCode::DatabaseUnopened, text);
            }
        }
        if self.require_standby.contains(database) {
            values.standbys.insert(database.clone(), lock.checked_standbys() as u64);
            if lock.checked_standbys() == 0 {
                let text = format!(
                    "No checked instance waits for the lock of {database:?}. Start `dqlite run --lock-for` \
                     on another machine. If it runs already, its log says why it does not wait."
                );
                report(FindingCode::NoStandby, text);
            }
        }
    }

    fn check_backups(
        &self,
        snapshot: &ClusterSnapshot,
        findings: &mut Vec<Finding>,
        values: &mut CheckedValues,
    ) {
        let backups = BackupOverview::of(snapshot);
        let Some(sizes) = &backups.sizes else {
            let text = "The backups cannot be checked: no node has listed its databases.";
            return findings.push(Finding::new(FindingCode::CheckIncomplete, text));
        };
        let by_database = backups.by_database();
        let mut problems = Vec::new();
        for database in self.backed_up_databases(&backups) {
            if snapshot.empty_databases.contains(database) {
                continue;
            }
            let mut report = |code, text| problems.push(Finding::new(code, text).in_database(database));
            let all = by_database.get(&**database).map_or(&[][..], Vec::as_slice);
            let late = Vec::from_iter(all.iter().filter(|backup| self.is_late(backup)));
            values.backup_recent.insert(database.clone(), (!all.is_empty() && late.is_empty()).into());
            values
                .backup_age_seconds
                .extend(all.first().map(|oldest| (database.clone(), oldest.age_ms / 1000)));
            let advice = "Check that `dqlite backup` runs, and read its output.";
            if !sizes.contains_key(database) {
                let text = format!("There is no database {database:?}, whose backup should be checked.");
                report(FindingCode::DatabaseMissing, text);
            } else if all.is_empty() {
                report(
                    FindingCode::NoRecentBackup,
                    format!("The nodes know of no backup of {database:?}. {advice}"),
                );
            }
            let code =
                if late.len() < all.len() { FindingCode::BackupLate } else { FindingCode::NoRecentBackup };
            for backup in late {
                let retirement =
                    backup.location.as_ref().map(|location| format!(" {}", backups.retirement(location)));
                report(code, format!("{} {advice}{}", backup.line(), retirement.unwrap_or_default()));
            }
        }
        let more = problems.split_off(BACKUP_PROBLEMS_MAX.min(problems.len()));
        findings.extend(problems);
        if !more.is_empty() {
            let is_covered = more.iter().all(|finding| finding.code == FindingCode::BackupLate);
            let code = if is_covered { FindingCode::BackupLate } else { FindingCode::NoRecentBackup };
            findings.push(Finding::new(code, format!("{} more backups are late or missing.", more.len())));
        }
    }
}

/// Returns whether `database` is known to have an empty schema.
async fn has_no_tables(client: &Client, database: &str) -> bool {
    let rows = client.database(database).query("SELECT 1 FROM sqlite_master LIMIT 1", params![]).await;
    rows.is_ok_and(|rows| rows.is_empty())
}
