//! Writes the result of `dqlite status` in Prometheus's text format, for the textfile collector of
//! node_exporter.
//!
//! The nodes' own metrics say nothing about applications, and cannot know how recent a backup must be. So a
//! timer runs `dqlite status` with its [checks](super::checks), and node_exporter publishes the file.
//!
//! A check that could not be made has no sample, so that an election does not look like a stopped
//! application. `dqlite_check_complete` shows that case, and `dqlite_check_timestamp_seconds` shows a timer
//! that has stopped.

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, absolute};
use std::time::SystemTime;

use anyhow::{Context, Result, bail};

use super::checks::CheckResults;

/// Returns the text for the `results` of the checks. `problems` is the number of all problems.
pub fn render(results: &CheckResults, problems: usize) -> String {
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let holders = results.holders.iter().map(|(name, is_held)| (Some(name), u64::from(*is_held)));
    let standbys = results.standbys.iter().map(|(name, count)| (Some(name), *count as u64));
    let backups = results.backups.iter();
    let recent = backups.clone().map(|backup| (Some(&backup.database), u64::from(backup.is_recent)));
    let ages = backups.filter_map(|backup| Some((Some(&backup.database), backup.age_ms? / 1000)));
    [
        gauge("timestamp_seconds", "Time at which dqlite status made these checks.", [(None, now_s)]),
        gauge("complete", "Whether all checks could be made.", [(None, u64::from(!results.is_incomplete))]),
        gauge("problems", "Number of problems that dqlite status has found.", [(None, problems as u64)]),
        gauge("lock_held", "Whether an instance holds the application lock.", holders),
        gauge("standbys", "Number of checked standbys that wait for the application lock.", standbys),
        gauge("backup_recent", "Whether the newest backup is younger than --max-backup-age.", recent),
        gauge("backup_age_seconds", "Age of the newest backup at the time of the check.", ages),
    ]
    .concat()
}

/// Returns the lines of one metric. Each sample has the name of its database, if any, and a value.
fn gauge<'a>(name: &str, help: &str, samples: impl IntoIterator<Item = (Option<&'a String>, u64)>) -> String {
    let name = format!("dqlite_check_{name}");
    let mut lines = String::new();
    for (database, value) in samples {
        let escaped =
            database.map(|text| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"));
        let labels = escaped.map_or(String::new(), |text| format!("{{database=\"{text}\"}}"));
        lines += &format!("{name}{labels} {value}\n");
    }
    if lines.is_empty() { lines } else { format!("# HELP {name} {help}\n# TYPE {name} gauge\n{lines}") }
}

/// Replaces the file at `path` in one step, so that node_exporter never reads half of it.
pub fn write(path: &Path, text: &str) -> Result<()> {
    // Renaming would replace a device such as `/dev/stdout`, or the symbolic link to it.
    if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        bail!(
            "{} is no regular file: name a file in the directory of the textfile collector",
            path.display()
        );
    }
    let replace = || {
        let whole = absolute(path)?;
        let mut file = tempfile::NamedTempFile::new_in(whole.parent().unwrap_or(&whole))?;
        file.write_all(text.as_bytes())?;
        // node_exporter runs as a user of its own.
        file.as_file().set_permissions(Permissions::from_mode(0o644))?;
        file.persist(path).map(drop).map_err(|error| error.error)
    };
    replace().with_context(|| format!("cannot write {}", path.display()))
}
