//! Remembers how old the newest backup of each database is, so that monitoring can notice when backups stop.
//!
//! A node sends copies of its databases to a backup client, but cannot see whether the client has stored them
//! successfully. So the client confirms each stored backup with the request BACKUP_STORED, which states how
//! old the backed-up state is. This module keeps the newest confirmation for each database, and supplies its
//! age to the status table `dqlite_databases` and to the metrics.
//!
//! The confirmations are kept only in memory, and only on the node that has received them.

use crate::db::DatabaseRegistry;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Newest confirmed backup of each database, by database name.
#[derive(Default)]
pub struct Backups(Mutex<HashMap<Bytes, ConfirmedBackup>>);

struct ConfirmedBackup {
    reported_at: Instant,
    /// Age that the backed-up state had at `reported_at`.
    age: Duration,
}

impl ConfirmedBackup {
    fn age(&self) -> Duration {
        self.age.saturating_add(self.reported_at.elapsed())
    }
}

impl Backups {
    /// Records that a backup contains everything that was committed to the database `name` until `age` ago.
    /// Does nothing if the database does not exist, or if a newer backup is known.
    pub fn note(&self, registry: &DatabaseRegistry, name: &[u8], age: Duration) {
        let Some(database) = registry.get(name).filter(|database| database.vfs.exists()) else { return };
        let mut all = self.0.lock();
        if all.get(name).is_some_and(|stored| stored.age() < age) {
            return;
        }
        let is_new =
            all.insert(database.name.clone(), ConfirmedBackup { reported_at: Instant::now(), age }).is_none();
        let has_doubled = is_new && all.len().is_power_of_two();
        drop(all);
        if has_doubled {
            self.forget_deleted(registry);
        }
    }

    /// Removes the entries of deleted databases. The registry is consulted without holding the map's lock.
    /// The status tables lock the map while their SQLite connection is locked, so locking the registry under
    /// the map's lock would violate the lock order.
    fn forget_deleted(&self, registry: &DatabaseRegistry) {
        let mut names: Vec<Bytes> = self.0.lock().keys().cloned().collect();
        names.retain(|name| registry.get(name).is_none());
        for name in names {
            self.0.lock().remove(&name);
        }
    }

    /// Returns the current age of the newest confirmed backup of the database `name`.
    pub fn age(&self, name: &[u8]) -> Option<Duration> {
        self.0.lock().get(name).map(ConfirmedBackup::age)
    }
}
