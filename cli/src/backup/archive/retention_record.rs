//! Stores the retention period (`--keep`) of a continuous backup in the backup itself.
//!
//! Pruning cannot be undone. If the period were only an option of the command, one run without that option
//! would prune a backup of six months to the default of a week. So the period is stored in the file
//! [`RETENTION`], the *retention record*. This module reads and writes the record, and the module
//! `continuous::retention_choice` decides which period a run uses.
//!
//! The record is one line: the period in milliseconds, the origin of the period, and a checksum of both.
//! Without the checksum, a lost or changed digit would look like a valid, shorter period.
//!
//! The name of the file starts with a dot, so that it cannot collide with the subdirectory of a database. A
//! backup of all databases has one record, in its top directory. A subdirectory has a record only if it has
//! been written as the backup of a single database.

use std::collections::BTreeSet;
use std::io::Read;
use std::time::Duration;

use anyhow::{Context, Result};
use ring::digest::{SHA256, digest};

use super::contents::BackupContents;
use super::destination::BackupDestination;
use super::errors::at;
use super::files::Archive;
use super::listing::{ListingCache, ListingScope};
use super::naming::{AGE, DATABASES, RETENTION};
use super::set::DatabaseSet;
use crate::backup::encryption::EncryptionKey;
use crate::backup::storage::{ARCHIVED, PART_SIZE};

/// Maximum number of bytes that are read from the record of an enclosing backup.
const RECORD_SIZE_MAX: u64 = 1 << 20;

/// A retention period, together with its origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    pub period: Duration,
    pub origin: RetentionOrigin,
}

/// The way in which a retention period was chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetentionOrigin {
    /// A run had the option `--keep`.
    Given,
    /// The backup was started without `--keep`.
    Default,
    /// The backup had states but no record, so the period was derived from the age of the oldest state.
    Inferred,
}

impl RetentionOrigin {
    /// Returns the word for this origin in the record and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            RetentionOrigin::Given => "given",
            RetentionOrigin::Default => "default",
            RetentionOrigin::Inferred => "inferred",
        }
    }
}

impl Retention {
    fn encode(self) -> String {
        let content = format!("{} ms {}", self.period.as_millis(), self.origin.name());
        let checksum = hex::encode(&digest(&SHA256, content.as_bytes()).as_ref()[..8]);
        format!("{content} {checksum}\n")
    }

    /// Returns `None` unless `text` is the result of [`Retention::encode`], with any line ending.
    fn decode(text: &str) -> Option<Retention> {
        let (period_ms, _) = text.split_once(' ')?;
        let period = Duration::from_millis(period_ms.parse().ok()?);
        let origins = [RetentionOrigin::Given, RetentionOrigin::Default, RetentionOrigin::Inferred];
        let candidates = origins.map(|origin| Retention { period, origin });
        candidates.into_iter().find(|candidate| candidate.encode().trim_end() == text.trim_end())
    }
}

/// A handle for the retention record of an open backup. The record itself may be missing.
pub struct RetentionRecord<'a>(pub(super) &'a BackupDestination);

impl Archive {
    /// Returns the handle for the retention record of this database's backup.
    pub fn retention(&self) -> RetentionRecord<'_> {
        RetentionRecord(&self.destination)
    }
}

impl DatabaseSet {
    /// Returns the handle for the retention record that applies to all databases.
    pub fn retention(&self) -> RetentionRecord<'_> {
        RetentionRecord(&self.place)
    }
}

/// Opens the backup at `location` for reading, and returns the result of [`RetentionRecord::read`].
pub fn retention_at(location: &str, key: Option<&'static EncryptionKey>) -> Result<Option<Retention>> {
    RetentionRecord(&BackupDestination::at(location, PART_SIZE, key)?.read()?).read()
}

impl RetentionRecord<'_> {
    /// Returns whether the backup has a record in its own directory.
    pub fn exists(&self) -> bool {
        self.0.has(RETENTION)
    }

    /// Returns the stored retention, or `None` if there is no record. A subdirectory without a record has the
    /// retention of the enclosing backup of all databases. Fails if the record is damaged or cannot be read.
    pub fn read(&self) -> Result<Option<Retention>> {
        let place = self.0;
        let mut name = RETENTION.to_owned();
        let text = if self.exists() {
            place.text(RETENTION)?.with_context(|| format!("{} cannot be read", place.shown(&name)))?
        } else if place.set_has_retention || place.has_states && !place.is_in_set {
            name = format!("../{RETENTION}");
            let text = match place.storage.open(&place.stored(&name)) {
                Ok(file) => place.decode(RETENTION, file.take(RECORD_SIZE_MAX)),
                Err(error) if place.is_in_set || error.kind() == ARCHIVED => Err(error),
                // The backup of a single database usually has no enclosing backup, and may have no access
                // rights outside its destination.
                Err(_) => return Ok(None),
            };
            text.map_err(at(place.shown(&name)))?
        } else {
            return Ok(None);
        };
        Retention::decode(&text).map(Some).with_context(|| format!("{} is damaged", place.shown(&name)))
    }

    /// Makes `retention` the value that the next successful [`RetentionRecord::flush`] stores.
    pub fn set(&self, retention: Retention) {
        *self.0.unstored_retention.lock() = Some(retention.encode());
    }

    /// Stores the value of [`RetentionRecord::set`], if that has not happened yet.
    ///
    /// Returns false if the disk is full. That is no error, because the backup must go on in order to prune.
    /// [`BackupDestination::renew`] tries again.
    pub fn flush(&self) -> Result<bool> {
        self.0.flush_retention()
    }

    /// Removes the record.
    pub fn remove(&self) -> Result<()> {
        self.0.remove(RETENTION)
    }

    /// Returns the times of the base backups of all databases in the backup, in milliseconds since 1970.
    pub fn base_backup_times(&self) -> Result<BTreeSet<u64>> {
        let place = self.0;
        if !place.has(DATABASES) {
            return if place.has_states { times_in(place) } else { Ok(BTreeSet::new()) };
        }
        // The list of databases is not enough. In a bucket, a new backup of all databases also continues the
        // backups of single databases that it finds below its prefix.
        let mut times_ms = BTreeSet::new();
        for name in place.storage.folders().map_err(at(&place.location))? {
            if !name.is_empty() && !name.starts_with('.') {
                times_ms.extend(times_in(&place.folder(&name))?);
            }
        }
        Ok(times_ms)
    }
}

/// Returns the times of the base backups in `place`. Uses only the names of the files, so that a
/// database whose backup cannot be opened at the moment counts too.
fn times_in(place: &BackupDestination) -> Result<BTreeSet<u64>> {
    let listed = ListingCache::default().load(&*place.storage, ListingScope::Identity);
    let mut entries = listed.map_err(at(&place.location))?;
    for entry in &mut entries {
        entry.name.truncate(entry.name.trim_end_matches(AGE).len());
    }
    Ok(BackupContents::of(entries).base_backups.iter().map(|copy| copy.time_ms).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_damaged_record_is_taken_for_another_retention() {
        let retention =
            Retention { period: Duration::from_secs(186 * 86_400), origin: RetentionOrigin::Given };
        let text = retention.encode();
        assert_eq!(text, "16070400000 ms given a8b52bf1174504e0\n");
        assert_eq!(Retention::decode(&text), Some(retention));
        for position in 0..text.len() - 1 {
            assert_eq!(Retention::decode(&text[..position]), None);
            assert_eq!(Retention::decode(&text[position + 1..]), None);
            for bit in 0..7 {
                let mut bytes = text.clone().into_bytes();
                bytes[position] ^= 1 << bit;
                assert_eq!(Retention::decode(&String::from_utf8(bytes).unwrap()), None);
            }
        }
    }
}
