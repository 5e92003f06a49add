//! Finds the backups of a cluster and their age, for `dqlite status`.
//!
//! A backup is a separate process, so a cluster stays healthy when its backup has stopped. The servers know
//! two things from which an operator can notice that:
//!
//! * **The age of each database's backup.** `dqlite backup` reports up to which time it has stored all
//!   commits. A server that was down or has restarted lacks the report, so this module takes the lowest
//!   age of all servers.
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

/// Maximum number of entries of each list in the text output. The JSON output has all entries.
const SHOWN_MAX: usize = 10;
/// Time without a request after which the text output calls a stream silent.
const SILENCE_MS: u64 = 30_000;

/// Everything that the servers know about backups. The fields are part of the output of `--json`.
#[derive(Default, Serialize)]
pub struct BackupOverview {
    /// The databases for which a backup has been reported, with the oldest backup first.
    backups: Vec<BackupAge>,
    backup_streams: Vec<BackupStream>,
    /// The names of the databases for which no backup has been reported.
    without_backup: Vec<String>,
    /// Size of each database in bytes. `None` if no server has listed its databases.
    #[serde(skip)]
    pub sizes: Option<BTreeMap<String, u64>>,
}

#[derive(Serialize)]
struct BackupAge {
    database: String,
    /// A backup has every commit that is older than this.
    age_ms: u64,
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
        let mut overview = BackupOverview::default();
        let mut ages_ms = BTreeMap::new();
        for node in &snapshot.nodes {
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
            match ages_ms.get(&database) {
                Some(&age_ms) => overview.backups.push(BackupAge { database, age_ms }),
                None => overview.without_backup.push(database),
            }
        }
        overview.backups.sort_by_key(|backup| Reverse(backup.age_ms / 1000));
        overview.backup_streams.sort_by_key(|stream| (!stream.is_silent(), stream.database.clone()));
        overview.sizes = (!lists.is_empty()).then_some(sizes);
        overview
    }

    /// Returns the age of the newest backup of each database for which one has been reported.
    pub fn ages_ms(&self) -> BTreeMap<&str, u64> {
        self.backups.iter().map(|backup| (&*backup.database, backup.age_ms)).collect()
    }

    /// Returns the lines of the text output, which is empty if no backup is known. Names that a client has
    /// chosen are quoted, so that they cannot be mistaken for advice from the `dqlite` command.
    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<_> = self.backup_streams.iter().take(SHOWN_MAX).map(BackupStream::line).collect();
        if let more @ 1.. = self.backup_streams.len().saturating_sub(SHOWN_MAX) {
            lines.push(format!("And {more} more, which --json lists."));
        }
        for BackupAge { database, age_ms } in self.backups.iter().take(SHOWN_MAX) {
            lines.push(format!("The backup of {database:?} is {} old.", rough_duration(*age_ms)));
        }
        if let more @ 1.. = self.backups.len().saturating_sub(SHOWN_MAX) {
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
        let backup = |number| BackupAge { database: format!("db{number}"), age_ms: 26 * 3_600_000 };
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
            sizes: None,
        };
        let lines = overview.lines();
        assert_eq!(lines.len(), 13);
        assert_eq!(lines[0], "A client at b:2 follows all databases, but has been silent for 5 min.");
        assert_eq!(lines[1], "The backup of \"db0\" is 26 h old.");
        assert!(lines[11].starts_with("And 1990 more") && lines[12].ends_with("and 990 more."), "{lines:?}");
    }
}
