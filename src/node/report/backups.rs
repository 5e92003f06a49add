//! Remembers how old each backup of each database is, so that monitoring notices when a backup stops.
//!
//! A node cannot see whether a backup client has stored what the node sent. So the client sends the request
//! BACKUP_STORED to all nodes, with the age of the stored state. A continuous backup also names its
//! *location*, and each location has its own age. Otherwise a second backup, or a copy to a file, would hide
//! a backup that has died.
//!
//! A dead backup sends nothing, so the nodes must not forget it when they restart. The leader therefore saves
//! the reports in the replicated database [`BACKUPS_DATABASE`], which the backup itself may not write:
//!
//! ```text
//! backups (location, database, time_ms)    the backup has all commits up to time_ms, since 1970
//! ```
//!
//! A report arrives every 30 seconds, but a row is updated only every [`SAVE_PERIOD_MS`], so that an idle
//! cluster stays nearly idle. For example, a backup is saved at 10:00, and dies at 10:07. At 11:00 it is 53
//! minutes old, or 60 minutes if the nodes have restarted. So a restart never makes a backup look younger.
//!
//! An operator *retires* a location by deleting its rows. A leader of an older release saves nothing, so the
//! request RETIRE_BACKUP also removes the reports that a node has only in its memory.

use crate::config::BACKUPS_DATABASE;
use crate::db::DatabaseRegistry;
use crate::sqlite::{self, SqliteStep, SqliteValue};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

/// Amount by which a backup must have advanced before its row is updated, in milliseconds.
const SAVE_PERIOD_MS: u64 = 600_000;
/// Age at which the backups of a deleted database are forgotten.
const DELETED_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of backups of one database, and maximum size of a location in bytes.
const BACKUPS_MAX: usize = 32;
const LOCATION_SIZE_MAX: usize = 1024;

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS backups \
    (location TEXT, database TEXT, time_ms INTEGER, PRIMARY KEY (location, database)) WITHOUT ROWID";

/// The backups that this node knows. Its mutex is never held while another lock is taken.
#[derive(Default)]
pub struct Backups(Mutex<KnownBackups>);

#[derive(Default)]
struct KnownBackups {
    by_database: HashMap<Bytes, Vec<ConfirmedBackup>>,
    /// The index of the last change and the digest of [`BACKUPS_DATABASE`] when its table was read.
    version: Option<(u64, u64)>,
}

struct ConfirmedBackup {
    /// Empty for the newest of all copies that have no location, which is never saved.
    location: Bytes,
    reported_at: Instant,
    /// Age that the backed-up state had at `reported_at`.
    age: Duration,
    /// The time of that state by this node's clock, in milliseconds since 1970.
    time_ms: u64,
    /// The time in the row of this backup, if it has a row.
    saved_ms: Option<u64>,
}

/// A row of the table `backups`.
struct SavedBackup {
    location: Bytes,
    database: Bytes,
    time_ms: u64,
}

impl ConfirmedBackup {
    /// Takes the higher age of two clocks. The time of day may be set back, and the monotonic clock may stand
    /// still while a virtual machine is paused.
    fn age(&self) -> Duration {
        let by_time_of_day = Duration::from_millis(now_ms().saturating_sub(self.time_ms));
        self.age.saturating_add(self.reported_at.elapsed()).max(by_time_of_day)
    }

    /// Returns whether the row is missing, is more than `margin_ms` behind, or has a wrong future time.
    fn needs_saving(&self, margin_ms: u64, now_ms: u64) -> bool {
        let is_outdated = |saved_ms: u64| {
            self.time_ms.abs_diff(saved_ms) > margin_ms && (saved_ms < self.time_ms || saved_ms > now_ms)
        };
        !self.location.is_empty() && self.saved_ms.is_none_or(is_outdated)
    }
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

fn exists(registry: &DatabaseRegistry, name: &[u8]) -> bool {
    registry.get(name).is_some_and(|database| database.vfs.exists())
}

/// Returns an SQL expression for `text`, whose bytes a client has chosen.
fn sql_text(text: &[u8]) -> String {
    let digits: String = text.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("CAST(x'{digits}' AS TEXT)")
}

impl KnownBackups {
    /// Enters a backup that has all commits up to `time_ms`, unless a lower age is known. Returns `None` if
    /// the backup would exceed a limit.
    fn enter(&mut self, database: &[u8], location: &[u8], time_ms: u64) -> Option<&mut ConfirmedBackup> {
        let backups = self.by_database.entry(Bytes::copy_from_slice(database)).or_default();
        // A time in the future comes from a wrong clock, and must not count as recent.
        let age = Duration::from_millis(now_ms().abs_diff(time_ms));
        let location = Bytes::copy_from_slice(location);
        let new = ConfirmedBackup { location, reported_at: Instant::now(), age, time_ms, saved_ms: None };
        let Some(position) = backups.iter().position(|known| known.location == new.location) else {
            let fits = backups.len() < BACKUPS_MAX && new.location.len() <= LOCATION_SIZE_MAX;
            return fits.then(|| backups.push_mut(new));
        };
        let known = &mut backups[position];
        if age < known.age() {
            *known = ConfirmedBackup { saved_ms: known.saved_ms, ..new };
        }
        Some(known)
    }

    fn retain(&mut self, is_kept: impl Fn(&Bytes, &ConfirmedBackup) -> bool) {
        self.by_database.retain(|database, backups| {
            backups.retain(|backup| is_kept(database, backup));
            !backups.is_empty()
        });
    }

    /// Takes over the content of the table, and forgets the backups whose rows have been deleted.
    fn load(&mut self, rows: &[SavedBackup]) {
        let times: HashMap<_, _> =
            rows.iter().map(|row| ((&row.database, &row.location), row.time_ms)).collect();
        self.retain(|name, backup| {
            backup.saved_ms.is_none() || times.contains_key(&(name, &backup.location))
        });
        for SavedBackup { location, database, time_ms } in rows {
            if let Some(backup) = self.enter(database, location, *time_ms) {
                backup.saved_ms = Some(*time_ms);
            }
        }
    }

    /// Returns the statements that bring the table up to date, or nothing if no row is due. `deleted` has the
    /// names of databases whose rows must go.
    fn updates(&self, deleted: &[Bytes], now_ms: u64) -> String {
        // Once a commit is needed, it takes along all backups that have advanced.
        let mut existing = self.by_database.iter().filter(|(name, _)| !deleted.contains(name));
        let is_due = existing.any(|(_, all)| all.iter().any(|one| one.needs_saving(SAVE_PERIOD_MS, now_ms)));
        let mut sql = String::new();
        for (name, backups) in &self.by_database {
            let is_deleted = deleted.contains(name);
            for backup in
                backups.iter().filter(|backup| is_deleted || is_due && backup.needs_saving(0, now_ms))
            {
                let [location, database] = [&backup.location, name].map(|text| sql_text(text));
                let time_ms = backup.time_ms;
                let row = format!("WHERE location = {location} AND database = {database}");
                sql += &match backup.saved_ms {
                    Some(_) if is_deleted => format!("DELETE FROM backups {row};"),
                    // An UPDATE cannot bring back a backup that is being retired.
                    Some(_) => format!("UPDATE backups SET time_ms = {time_ms} {row};"),
                    None if is_deleted => continue,
                    None => format!("REPLACE INTO backups VALUES ({location}, {database}, {time_ms});"),
                };
            }
        }
        sql
    }
}

impl Backups {
    /// Records that the backup at `location` contains everything that was committed to the database `name`
    /// until `age_ms` ago. Does nothing if the database does not exist. Has the same condition as
    /// [`Backups::refresh`].
    pub fn note(&self, registry: &DatabaseRegistry, name: &[u8], location: &[u8], age_ms: u64) {
        if !exists(registry, name) {
            return;
        }
        // After a restart, one recent report must not hide the saved age of a backup that has died.
        self.refresh(registry);
        let mut known = self.0.lock();
        let count = known.by_database.len();
        let is_entered = known.enter(name, location, now_ms().saturating_sub(age_ms)).is_some();
        let has_doubled = known.by_database.len() > count && (count + 1).is_power_of_two();
        drop(known);
        if !is_entered {
            tracing::warn!(
                location = ?String::from_utf8_lossy(&location[..location.len().min(LOCATION_SIZE_MAX)]),
                "a backup is not monitored, because its location is too long, or its database has \
                 {BACKUPS_MAX} backups already: see 'dqlite backup --retire'"
            );
        }
        if has_doubled {
            let deleted = self.deleted_databases(registry, Duration::ZERO);
            let mut known = self.0.lock();
            for name in deleted {
                known.by_database.entry(name).or_default().retain(|backup| backup.saved_ms.is_some());
            }
            known.retain(|_, _| true);
        }
    }

    /// Returns the names of the deleted databases whose backups are all at least `age` old.
    fn deleted_databases(&self, registry: &DatabaseRegistry, age: Duration) -> Vec<Bytes> {
        let known = self.0.lock();
        let old = known.by_database.iter().filter(|(_, all)| all.iter().all(|backup| backup.age() >= age));
        let mut names: Vec<Bytes> = old.map(|(name, _)| name.clone()).collect();
        drop(known);
        names.retain(|name| !exists(registry, name));
        names
    }

    /// Forgets the reports about `location` that have not been saved.
    pub fn retire(&self, location: &[u8]) {
        self.0.lock().retain(|_, backup| backup.location != location || backup.saved_ms.is_some());
    }

    /// Reads the saved backups again if they have changed. This may run SQL, so the caller must not hold any
    /// of the node's mutexes. After a failure, the next call tries again.
    pub fn refresh(&self, registry: &DatabaseRegistry) {
        let head = registry.get(BACKUPS_DATABASE.as_bytes()).map(|database| database.vfs.head());
        let version = head.filter(|head| head.exists).map(|head| (head.last_change, head.digest));
        if self.0.lock().version == version {
            return;
        }
        let Some(rows) = version.map_or(Some(Vec::new()), |_| read_rows(registry)) else { return };
        let mut known = self.0.lock();
        known.load(&rows);
        known.version = version;
    }

    /// Returns the transaction with which the leader saves the reports, if one is due. Has the same condition
    /// as [`Backups::refresh`].
    pub fn transaction(&self, registry: &DatabaseRegistry) -> Option<String> {
        self.refresh(registry);
        let deleted = self.deleted_databases(registry, DELETED_AGE_MAX);
        let updates = self.0.lock().updates(&deleted, now_ms());
        (!updates.is_empty()).then(|| format!("BEGIN IMMEDIATE; {SCHEMA}; {updates} COMMIT"))
    }

    /// Returns the location and the current age of each continuous backup of the database `name`.
    pub fn continuous(&self, name: &[u8]) -> Vec<(Bytes, Duration)> {
        let known = self.0.lock();
        let all = known.by_database.get(name).into_iter().flatten();
        all.filter(|one| !one.location.is_empty()).map(|one| (one.location.clone(), one.age())).collect()
    }

    /// Returns the highest age among the continuous backups of the database `name`. If it has none, returns
    /// the age of its newest other copy.
    pub fn age(&self, name: &[u8]) -> Option<Duration> {
        let known = self.0.lock();
        let ages = known.by_database.get(name)?.iter().map(|one| (!one.location.is_empty(), one.age()));
        ages.max().map(|(_, age)| age)
    }
}

fn read_rows(registry: &DatabaseRegistry) -> Option<Vec<SavedBackup>> {
    let connection = registry.vfs().connect(BACKUPS_DATABASE).ok()?;
    let connection: &sqlite::SqliteConnection = &connection;
    let mut statement =
        connection.prepare(b"SELECT location, database, time_ms FROM backups").ok()?.statement?;
    let mut rows = Vec::new();
    while statement.step().ok()? == SqliteStep::Row {
        let text = |column| match statement.value(column) {
            Ok(SqliteValue::Text(text)) => Some(Bytes::copy_from_slice(text)),
            _ => None,
        };
        if let (Some(location), Some(database)) = (text(0), text(1))
            && let Ok(SqliteValue::Integer(time_ms)) = statement.value(2)
        {
            rows.push(SavedBackup { location, database, time_ms: time_ms.unsigned_abs() });
        }
    }
    Some(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn row(location: &'static str, time_ms: u64) -> SavedBackup {
        SavedBackup { location: location.into(), database: "app".into(), time_ms }
    }

    #[test]
    fn a_row_is_written_for_a_new_backup_and_then_only_after_the_period() {
        let now_ms = now_ms();
        let first_ms = now_ms - HOUR_MS;
        let mut known = KnownBackups::default();
        known.enter(b"app", b"", now_ms);
        assert_eq!(known.updates(&[], now_ms), "");
        known.enter(b"app", b"a", first_ms);
        assert!(known.updates(&[], now_ms).starts_with("REPLACE"));
        known.load(&[row("a", first_ms)]);
        known.enter(b"app", b"a", first_ms + SAVE_PERIOD_MS);
        assert_eq!(known.updates(&[], now_ms), "");
        known.enter(b"app", b"a", now_ms);
        assert!(known.updates(&[], now_ms).starts_with("UPDATE"));
        known.load(&[row("a", now_ms + HOUR_MS)]);
        assert!(known.updates(&[], now_ms).starts_with("UPDATE"), "a clock was ahead");
        assert!(known.updates(&["app".into()], now_ms).starts_with("DELETE"));
    }

    #[test]
    fn a_saved_backup_counts_until_its_row_is_deleted_whatever_else_reports() {
        let limit = Duration::from_millis(HOUR_MS / 2);
        for time_ms in [now_ms() - HOUR_MS, now_ms() + HOUR_MS] {
            let backups = Backups::default();
            backups.0.lock().load(&[row("dead", time_ms)]);
            assert_eq!(backups.0.lock().updates(&[], now_ms()), "");
            for location in ["", "second"] {
                backups.0.lock().enter(b"app", location.as_bytes(), now_ms());
            }
            assert!(backups.age(b"app").unwrap() > limit);
            backups.0.lock().load(&[]);
            assert!(backups.age(b"app").unwrap() < limit);
            assert_eq!(backups.continuous(b"app").len(), 1);
        }
    }

    #[test]
    fn a_client_cannot_fill_the_memory_with_locations() {
        let mut known = KnownBackups::default();
        assert!(known.enter(b"app", &[b'a'; LOCATION_SIZE_MAX + 1], 0).is_none());
        let entered = (0..=255).filter(|number| known.enter(b"app", &[*number], 0).is_some());
        assert_eq!(entered.count(), BACKUPS_MAX);
    }
}
