//! Chooses the retention period for a run of a continuous backup, and announces it at the start.
//!
//! A run that prunes with too short a period destroys history for good. So a backup stores its period in a
//! small file (the *retention record*), and only `--keep` changes a stored period. A run without `--keep`
//! chooses as follows:
//!
//! | the backup has | period |
//! |---|---|
//! | a record | the stored period |
//! | no record and no states | [`DEFAULT_KEEP`] |
//! | states but no record | the age of the oldest state; at least [`DEFAULT_KEEP`] |
//! | a record that is damaged or unreadable | unlimited, with a warning |
//!
//! An inferred period is stored too. Otherwise a daily cron job would infer 150 days today and 151 days
//! tomorrow, and would never prune.
//!
//! No period is inferred while a base backup has a time in the future. This machine's clock may be behind, so
//! that the history looks younger than it is.
//!
//! A damaged record is not replaced by an inferred period. The record may have said six months in a backup
//! that is only ten days old, and the damage would then cut the retention to ten days.
//!
//! A period that may be shorter than the previous one is stored only after the cluster has been recognised.
//! For example, the command line of a test cluster, with `--keep 1h`, is run on the destination of the
//! production cluster by mistake. That run is refused, and must not make the next run prune to one hour.

use std::time::Duration;

use anyhow::{Result, bail};

use super::context::BackupSettings;
use crate::backup::archive::{Archive, Retention, RetentionOrigin, RetentionRecord};
use crate::backup::encryption::describe;
use crate::backup::time::{DAY_MS, in_words, is_future, now_ms, utc};
use crate::error::render;
use crate::output::print_warning;

/// The retention period of a backup that is started without `--keep`.
const DEFAULT_KEEP: Duration = Duration::from_millis(7 * DAY_MS);
/// A retention period with which nothing is pruned. It applies while the real period is unknown.
pub const KEEP_ALL: Duration = Duration::from_millis(1000 * 366 * DAY_MS);

/// The retention that a run has chosen.
struct RetentionChoice {
    retention: Retention,
    /// The end of the sentence that announces the period, which says where the period comes from.
    reason: String,
    update: RecordUpdate,
}

/// The moment at which a chosen retention is stored.
#[derive(PartialEq)]
enum RecordUpdate {
    Unnecessary,
    AtOnce,
    OnceClusterIsRecognised,
}

/// Chooses the retention period of the backup at `location`, and prints the event `started`. Returns
/// `settings` with that period. `database` is `None` for a backup of all databases.
pub fn start(
    mut settings: BackupSettings,
    record: &RetentionRecord,
    database: Option<&str>,
    location: &str,
) -> Result<BackupSettings> {
    let started = format!("The backup in {location} is {}", describe(settings.key.is_some()));
    let RetentionChoice { retention, reason, update } = match choose(settings.given_keep, record) {
        Ok(choice) => choice,
        Err(problem) => {
            settings.print_event(database, 0, "started", &format!("{started}, and keeps all states"));
            return Ok(without_pruning(settings, database, &problem));
        }
    };
    settings.keep = retention.period;
    if update != RecordUpdate::Unnecessary {
        record.set(retention);
    }
    let is_disk_full = update == RecordUpdate::AtOnce && !record.flush()?;
    let keep = in_words(settings.keep);
    settings.print_event(database, 0, "started", &format!("{started}. Its retention is {keep}, {reason}"));
    if is_disk_full {
        warn(&settings, database, "warning", "The retention is not stored yet, because the disk is full");
    }
    if settings.keep < settings.copy_every {
        let subject = if settings.given_keep.is_some() { "--keep means" } else { "The retention is" };
        let text = format!(
            "{subject} {keep}, which is less than the {} between two base backups: older states are pruned \
             for good",
            in_words(settings.copy_every)
        );
        warn(&settings, database, "warning", &text);
    }
    Ok(settings)
}

/// Applies the table of the module header. `given` is the value of `--keep`. Fails if the period is unknown.
fn choose(given: Option<Duration>, record: &RetentionRecord) -> Result<RetentionChoice> {
    if let Some(period) = given {
        let retention = Retention { period, origin: RetentionOrigin::Given };
        let stored = record.read();
        let mut reason = "as --keep says".to_owned();
        if let Ok(Some(stored)) = stored
            && stored.period != period
        {
            reason += &format!(", instead of {}", in_words(stored.period));
        }
        let update = match stored {
            Ok(Some(stored)) if stored == retention => RecordUpdate::Unnecessary,
            Ok(Some(stored)) if stored.period <= period => RecordUpdate::AtOnce,
            Ok(None) if record.base_backup_times().is_ok_and(|times| times.is_empty()) => {
                RecordUpdate::AtOnce
            }
            _ => RecordUpdate::OnceClusterIsRecognised,
        };
        return Ok(RetentionChoice { retention, reason, update });
    }
    if let Some(retention) = record.read()? {
        let reason = match retention.origin {
            RetentionOrigin::Inferred => "as an earlier run has inferred. --keep changes it",
            RetentionOrigin::Given | RetentionOrigin::Default => "as stored with it. --keep changes it",
        };
        return Ok(RetentionChoice { retention, reason: reason.into(), update: RecordUpdate::Unnecessary });
    }
    let times_ms = record.base_backup_times()?;
    if let Some(newest_ms) = times_ms.last().filter(|newest_ms| is_future(**newest_ms)) {
        bail!("none is stored, and a base backup of {} UTC suggests that a clock is wrong", utc(*newest_ms));
    }
    let Some(&oldest_ms) = times_ms.first() else {
        return Ok(RetentionChoice {
            retention: Retention { period: DEFAULT_KEEP, origin: RetentionOrigin::Default },
            reason: "the default. --keep changes it".into(),
            update: RecordUpdate::AtOnce,
        });
    };
    let period = inferred_period(oldest_ms, now_ms());
    Ok(RetentionChoice {
        retention: Retention { period, origin: RetentionOrigin::Inferred },
        reason: format!(
            "inferred from its oldest state of {} UTC, because none was stored. --keep changes it",
            utc(oldest_ms)
        ),
        update: RecordUpdate::AtOnce,
    })
}

/// Returns a period that covers a state of the time `oldest_ms`. The period is rounded up to whole days, so
/// that the run which infers it starts without removing a state.
fn inferred_period(oldest_ms: u64, now_ms: u64) -> Duration {
    let days = now_ms.saturating_sub(oldest_ms).div_ceil(DAY_MS);
    Duration::from_millis(days * DAY_MS).max(DEFAULT_KEEP)
}

/// Returns the settings for one database of a backup of all databases, whose settings are `settings`.
///
/// The subdirectory has a record of its own if it has been written as the backup of a single database. A
/// longer period in that record applies until `--keep` is given. Any other such record is removed, so that a
/// later run on the subdirectory alone does not prune what the backup of all databases has kept. That
/// happens only once the cluster `is_recognised`.
pub fn for_subdirectory(settings: BackupSettings, archive: &Archive, is_recognised: bool) -> BackupSettings {
    let record = archive.retention();
    let database = Some(archive.database());
    if !record.exists() || settings.keep == KEEP_ALL {
        return settings;
    }
    if settings.given_keep.is_none() {
        match record.read() {
            Ok(Some(own)) if own.period > settings.keep => {
                let text = format!(
                    "The folder of this database has a retention of its own, {}",
                    in_words(own.period)
                );
                settings.print_event(database, 0, "warning", &text);
                return BackupSettings { keep: own.period, ..settings };
            }
            Ok(_) => {}
            Err(problem) => return without_pruning(settings, database, &problem),
        }
    }
    if is_recognised && let Err(problem) = record.remove() {
        let text = format!("An outdated retention cannot be removed: {}", render(&problem));
        warn(&settings, database, "prune_failed", &text);
    }
    settings
}

/// Reports that `problem` has made the retention period unknown, and returns settings that prune nothing.
fn without_pruning(
    settings: BackupSettings,
    database: Option<&str>,
    problem: &anyhow::Error,
) -> BackupSettings {
    let text = format!(
        "Nothing is pruned, because the retention is unknown: {}. Start the backup once with --keep",
        render(problem)
    );
    warn(&settings, database, "prune_failed", &text);
    BackupSettings { keep: KEEP_ALL, ..settings }
}

/// Prints `text` as the event `event` with `--json`, and as a warning on standard error otherwise.
fn warn(settings: &BackupSettings, database: Option<&str>, event: &str, text: &str) {
    if settings.json { settings.print_event(database, 0, event, text) } else { print_warning(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inferred_retention_covers_the_oldest_state_and_is_at_least_the_default() {
        let now_ms = 20_000 * DAY_MS;
        assert_eq!(in_words(inferred_period(now_ms - 150 * DAY_MS - 1, now_ms)), "151 days");
        assert_eq!(inferred_period(now_ms - DAY_MS, now_ms), DEFAULT_KEEP);
        assert_eq!(inferred_period(now_ms + DAY_MS, now_ms), DEFAULT_KEEP);
    }
}
