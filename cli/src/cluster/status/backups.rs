//! Finds the backups of a cluster and their age, for `dqlite status`.
//!
//! A backup is a separate process, so a cluster stays healthy when its backup has stopped. The servers know
//! two things from which an operator can notice that:
//!
//! * **The age of each backup of each database.** `dqlite backup` reports up to which time it has stored all
//!   commits. A server that was down or has restarted lacks the newest report, so this module takes the
//!   lowest age of all servers. Each location of a continuous backup counts by itself. Other copies count
//!   only for a database without a continuous backup.
//! * **The open change streams.** A continuous backup keeps a connection on which it asks for new
//!   transactions about once a second.
//!
//! Servers that run C dqlite know neither. Nothing here counts as a problem or a warning, because the command
//! cannot know which backups the operator wants, and an old backup must not stop a rolling restart. The
//! operator can state that with the options in [`requirements`](super::requirements).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dqlite::tooling::lock_database::is_lock_database;
use serde::Serialize;

use super::snapshot::ClusterSnapshot;
use crate::cluster::tables::ConnectionRow;
use crate::output::shell_quote;

/// Maximum number of entries of each list in the text output. The JSON output has all entries.
const SHOWN_MAX: usize = 10;
/// Time without a request after which the text output calls a stream silent.
const SILENCE_MS: u64 = 30_000;
/// Age from which the text output says how to retire a backup. A running backup stays below it.
const LATE_MS: u64 = 120_000;

/// Everything that the servers know about backups. The fields are part of the output of `--json`.
#[derive(Default, Serialize)]
pub struct BackupOverview {
    /// The databases for which a backup has been reported, each with the backup that is furthest behind. The
    /// oldest comes first.
    backups: Vec<BackupAge>,
    /// Each continuous backup of each database, in the same order.
    continuous_backups: Vec<BackupAge>,
    backup_streams: Vec<BackupStream>,
    /// The names of the databases for which no backup has been reported.
    without_backup: Vec<String>,
    /// Size of each database in bytes. `None` if no server has listed its databases.
    #[serde(skip)]
    pub sizes: Option<BTreeMap<String, u64>>,
    #[serde(skip)]
    retire_command: String,
}

/// The age of one backup of one database.
#[derive(Clone, Serialize)]
pub struct BackupAge {
    database: String,
    /// `None` for a copy that is no continuous backup, or whose writer or servers have release 0.4.0.
    pub location: Option<String>,
    /// The backup has every commit that is older than this.
    pub age_ms: u64,
}

impl BackupAge {
    /// Returns a sentence with the age.
    pub fn line(&self) -> String {
        let place = self.location.as_ref().map(|location| format!(" in {location:?}")).unwrap_or_default();
        format!("The backup of {:?}{place} is {} old.", self.database, rough_duration(self.age_ms))
    }
}

/// A connection on which a client fetches committed transactions.
#[derive(Serialize)]
struct BackupStream {
    /// `None` if the client follows all databases.
    database: Option<String>,
    server: String,
    /// Address of the client. `None` for a Unix socket.
    address: Option<String>,
    certificate: Option<String>,
    /// Time since the client's last request.
    request_ms: u64,
}

impl BackupOverview {
    /// Combines the tables of all nodes.
    pub fn of(snapshot: &ClusterSnapshot) -> BackupOverview {
        let mut overview =
            BackupOverview { retire_command: snapshot.retire_command.clone(), ..Default::default() };
        let mut ages_ms = BTreeMap::new();
        let mut located_ages_ms = BTreeMap::<_, BTreeMap<_, u64>>::new();
        for node in &snapshot.nodes {
            for row in &node.backups {
                let locations = located_ages_ms.entry(&row.database).or_default();
                let lowest_ms = locations.entry(&row.location).or_insert(row.age_ms);
                *lowest_ms = row.age_ms.min(*lowest_ms);
            }
            for row in node.databases() {
                let Some(age_ms) = row.backup_age_ms else { continue };
                let lowest_ms = ages_ms.entry(&row.name).or_insert(age_ms);
                *lowest_ms = age_ms.min(*lowest_ms);
            }
            let streams = node.connections.iter().filter_map(|row| BackupStream::of(&node.address, row));
            overview.backup_streams.extend(streams);
        }
        // A spare may still have a database that was dropped, so the leader's names count if they are known.
        let lists: Vec<_> = match snapshot.leader_tables().and_then(|leader| leader.databases.as_ref()) {
            Some(list) => vec![list],
            None => snapshot.nodes.iter().filter_map(|node| node.databases.as_ref()).collect(),
        };
        let rows = lists.iter().copied().flatten().filter(|row| !is_lock_database(&row.name));
        let sizes: BTreeMap<_, _> = rows.map(|row| (row.name.clone(), row.size)).collect();
        for database in sizes.keys().cloned() {
            let backup = |location: Option<&String>, age_ms| BackupAge {
                database: database.clone(),
                location: location.cloned(),
                age_ms,
            };
            let locations = located_ages_ms.get(&database).into_iter().flatten();
            let continuous = locations.map(|(location, age_ms)| backup(Some(location), *age_ms));
            overview.continuous_backups.extend(continuous.clone());
            let other_copy = ages_ms.get(&database).map(|age_ms| backup(None, *age_ms));
            match continuous.max_by_key(|backup| backup.age_ms).or(other_copy) {
                Some(oldest) => overview.backups.push(oldest),
                None => overview.without_backup.push(database),
            }
        }
        for backups in [&mut overview.backups, &mut overview.continuous_backups] {
            backups.sort_by_key(|backup| Reverse(backup.age_ms / 1000));
        }
        overview.backup_streams.sort_by_key(|stream| (!stream.is_silent(), stream.database.clone()));
        overview.sizes = (!lists.is_empty()).then_some(sizes);
        overview
    }

    /// Returns the backups that count for each database that has any, with the oldest first.
    pub fn by_database(&self) -> BTreeMap<&str, Vec<&BackupAge>> {
        let mut by_database = BTreeMap::<_, Vec<_>>::new();
        for backup in self.counted() {
            by_database.entry(&*backup.database).or_default().push(backup);
        }
        by_database
    }

    /// Returns all continuous backups, and the other copies that count, with the oldest first.
    fn counted(&self) -> Vec<&BackupAge> {
        let others = self.backups.iter().filter(|backup| backup.location.is_none());
        let mut counted = Vec::from_iter(self.continuous_backups.iter().chain(others));
        counted.sort_by_key(|backup| Reverse(backup.age_ms / 1000));
        counted
    }

    /// Returns the sentence that says how to retire the backup at `location`.
    pub fn retirement(&self, location: &str) -> String {
        format!(
            "If you have stopped that backup for good, run: {}={}",
            self.retire_command,
            shell_quote(location)
        )
    }

    /// Returns the lines of the text output, which is empty if no backup is known. Names that a client has
    /// chosen are quoted, so that they cannot be mistaken for advice from the `dqlite` command.
    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<_> = self.backup_streams.iter().take(SHOWN_MAX).map(BackupStream::line).collect();
        if let more @ 1.. = self.backup_streams.len().saturating_sub(SHOWN_MAX) {
            lines.push(format!("And {more} more, which --json lists."));
        }
        let counted = self.counted();
        let mut advised = Vec::new();
        for backup in counted.iter().take(SHOWN_MAX) {
            lines.push(backup.line());
            if let Some(location) = &backup.location
                && backup.age_ms >= LATE_MS
                && !advised.contains(&location)
            {
                advised.push(location);
                lines.push(self.retirement(location));
            }
        }
        if let more @ 1.. = counted.len().saturating_sub(SHOWN_MAX) {
            lines.push(format!("And {more} more, none of them older, which --json lists."));
        }
        if !lines.is_empty() && !self.without_backup.is_empty() {
            let shown = self.without_backup.iter().take(SHOWN_MAX);
            let mut names = shown.map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ");
            if let more @ 1.. = self.without_backup.len().saturating_sub(SHOWN_MAX) {
                names += &format!(" and {more} more");
            }
            lines.push(format!("No backup has been reported for {names}."));
        }
        lines
    }
}

impl BackupStream {
    /// Returns `None` for a connection that is no change stream.
    fn of(server: &str, row: &ConnectionRow) -> Option<BackupStream> {
        Some(BackupStream {
            database: if row.follows_all { None } else { Some(row.follows.clone()?) },
            server: server.into(),
            address: Some(row.address.clone()).filter(|address| !address.is_empty()),
            certificate: row.certificate.clone(),
            request_ms: row.request_ms?,
        })
    }

    fn is_silent(&self) -> bool {
        self.request_ms >= SILENCE_MS
    }

    fn line(&self) -> String {
        let mut line = format!("A client at {}", self.address.as_deref().unwrap_or("a Unix socket"));
        if let Some(certificate) = &self.certificate {
            line += &format!(" with the certificate {certificate:?}");
        }
        match &self.database {
            Some(database) => line += &format!(" follows {database:?}"),
            None => line += " follows all databases",
        }
        if self.is_silent() {
            line += &format!(", but has been silent for {}", rough_duration(self.request_ms));
        }
        line + "."
    }
}

/// Formats a duration in the largest unit of which it has at least two, as in "90 s" or "26 h".
pub fn rough_duration(duration_ms: u64) -> String {
    let seconds = duration_ms / 1000;
    for (unit_s, unit) in [(86_400, "days"), (3600, "h"), (60, "min")] {
        if seconds >= 2 * unit_s {
            return format!("{} {unit}", seconds / unit_s);
        }
    }
    format!("{seconds} s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_of_databases_take_few_lines_and_a_silent_stream_is_marked() {
        let backup =
            |number| BackupAge { database: format!("db{number}"), location: None, age_ms: 26 * 3_600_000 };
        let stream = BackupStream {
            database: None,
            server: "a:1".into(),
            address: Some("b:2".into()),
            certificate: None,
            request_ms: 300_000,
        };
        let overview = BackupOverview {
            backups: (0..2000).map(backup).collect(),
            backup_streams: vec![stream],
            without_backup: vec!["new".into(); 1000],
            ..BackupOverview::default()
        };
        let lines = overview.lines();
        assert_eq!(lines.len(), 13);
        assert_eq!(lines[0], "A client at b:2 follows all databases, but has been silent for 5 min.");
        assert_eq!(lines[1], "The backup of \"db0\" is 26 h old.");
        assert!(lines[11].starts_with("And 1990 more") && lines[12].ends_with("and 990 more."), "{lines:?}");
    }
}
