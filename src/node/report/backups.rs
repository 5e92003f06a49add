//! Age of the newest backup of each database. A node cannot see whether a copy that it has sent was stored,
//! so it relies on the request BACKUP_STORED. It keeps these reports in memory only.

use crate::db::Registry;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Newest stored states, by the names of their databases.
#[derive(Default)]
pub struct Backups(Mutex<HashMap<Bytes, Stored>>);

struct Stored {
    reported_at: Instant,
    /// Age of the state at that time.
    age: Duration,
}

impl Stored {
    fn age(&self) -> Duration {
        self.age.saturating_add(self.reported_at.elapsed())
    }
}

impl Backups {
    /// Notes that a backup has everything that was committed to a database until `age` ago.
    pub fn note(&self, registry: &Registry, name: &[u8], age: Duration) {
        let Some(database) = registry.get(name).filter(|database| database.vfs.exists()) else { return };
        let mut all = self.0.lock();
        if all.get(name).is_some_and(|stored| stored.age() < age) {
            return;
        }
        let is_new = all.insert(database.name.clone(), Stored { reported_at: Instant::now(), age }).is_none();
        let has_doubled = is_new && all.len().is_power_of_two();
        drop(all);
        if has_doubled {
            self.forget_deleted(registry);
        }
    }

    /// Removes the databases that are gone. Tables read the list while their connection is locked, so the
    /// registry must not be locked under it.
    fn forget_deleted(&self, registry: &Registry) {
        let mut names: Vec<Bytes> = self.0.lock().keys().cloned().collect();
        names.retain(|name| registry.get(name).is_none());
        for name in names {
            self.0.lock().remove(&name);
        }
    }

    /// Returns the age of the newest state of a database that a backup has reported.
    pub fn age(&self, name: &[u8]) -> Option<Duration> {
        self.0.lock().get(name).map(Stored::age)
    }
}
