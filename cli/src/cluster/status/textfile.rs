//! Writes the result of `dqlite status` in Prometheus's text format, for the textfile collector of
//! node_exporter.
//!
//! The nodes' own metrics say nothing about applications, and cannot know how recent a backup must be. So a
//! timer runs `dqlite status` with its [requirements](super::requirements), and node_exporter publishes the
//! file.
//!
//! A check that could not be made has no sample, so that an election does not look like a stopped
//! application. `dqlite_check_complete` shows that case, and `dqlite_check_timestamp_seconds` shows a timer
//! that has stopped.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, absolute};
use std::time::SystemTime;

use anyhow::{Context, Result, bail};

use super::finding::{Finding, FindingCode, Severity, texts};
use super::requirements::CheckedValues;

/// Returns the text of the file.
pub fn render(findings: &[Finding], values: &CheckedValues) -> String {
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let is_complete = findings.iter().all(|finding| finding.code != FindingCode::CheckIncomplete);
    let problems = texts(findings, Severity::Problem).len() as u64;
    // Prometheus refuses a file in which two samples have the same labels, so such findings are counted.
    let mut counts = BTreeMap::<String, u64>::new();
    for Finding { code, server, database, .. } in findings {
        let mut pairs = vec![("code", code.name()), ("severity", code.severity().name())];
        pairs.extend(server.as_deref().map(|server| ("server", server)));
        pairs.extend(database.as_deref().map(|database| ("database", database)));
        *counts.entry(labels(&pairs)).or_default() += 1;
    }
    let [held, standbys, recent, ages] =
        [&values.lock_held, &values.standbys, &values.backup_recent, &values.backup_age_seconds]
            .map(|metric| metric.iter().map(|(name, value)| (labels(&[("database", name)]), *value)));
    let working =
        values.application_working.iter().map(|(name, value)| (labels(&[("database", name)]), *value));
    let single = |value| [(String::new(), value)];
    [
        gauge("timestamp_seconds", "Time at which dqlite status made these checks.", single(now_s)),
        gauge("complete", "Whether all checks could be made.", single(is_complete.into())),
        gauge("problems", "Number of problems that dqlite status has found.", single(problems)),
        gauge("findings", "Number of problems and warnings with these labels.", counts),
        gauge("lock_held", "Whether an instance holds the application lock.", held),
        gauge(
            "application_working",
            "Whether the holders neither keep failing nor ignore the database.",
            working,
        ),
        gauge("standbys", "Number of checked instances that wait for the application lock.", standbys),
        gauge("backup_recent", "Whether all backups are younger than --max-backup-age.", recent),
        gauge(
            "backup_age_seconds",
            "Age of the backup that is furthest behind, at the time of the check.",
            ages,
        ),
    ]
    .concat()
}

/// Formats names and values as `{name="value",...}`.
fn labels(pairs: &[(&str, &str)]) -> String {
    let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let pairs: Vec<_> = pairs.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
    format!("{{{}}}", pairs.join(","))
}

/// Returns the lines of one metric. Each sample has its formatted labels and a value.
fn gauge(name: &str, help: &str, samples: impl IntoIterator<Item = (String, u64)>) -> String {
    let name = format!("dqlite_check_{name}");
    let mut lines = String::new();
    for (labels, value) in samples {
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
