//! Sets files of a data directory aside in a subdirectory, and records why.
//!
//! A start, a repair or a running node sometimes has to take files out of the Raft log. Some of these files
//! are rubbish, such as a damaged segment whose entries a snapshot contains. Others are the only copy of
//! acknowledged writes, such as the log of another cluster. Months later, an operator who needs disk space
//! cannot tell the two apart by looking at the files.
//!
//! So [`set_aside`] is the only function that creates such a subdirectory. Before any file is moved, the
//! function durably writes the file `reason` into the subdirectory. `dqlite check` reads that file in order
//! to say whether the subdirectory is safe to delete (see [`aside_assessment`](super::aside_assessment)).
//! Nothing but an operator ever deletes such a subdirectory.
//!
//! The subdirectories are called `removed-N`, or [`dropped-INDEX-TERM`](super::dropped_log) for lost commits.
//! A reader must also accept such a subdirectory without the file `reason`.
//!
//! One kind of file stays in the data directory itself. A start renames a damaged end of the log to
//! `corrupt-TIME-NAME`, because C dqlite does that and host applications look for those names.
//!
//! # Format of the file `reason`
//!
//! The file is text, so that an operator can read it without `dqlite check`. Unknown lines are ignored.
//!
//! ```text
//! reason: healed                  the code of the `AsideReason`
//! cluster: 4f1c...                the cluster id of the data directory at that time, if it had one
//! commit: 120 3                   index and term in the file `committed` at that time, if it existed
//! detail: data checksum mismatch  one line for people
//! ```

use super::error::{is_no_space, synced};
use super::fs::{Fs, write_file};
use super::id_file::IdFile;
use super::position_files::CommitPosition;
use crate::raft::{Index, Term};
use std::io;
use std::path::{Path, PathBuf};

/// Prefix of the subdirectories `removed-N`.
pub(super) const REMOVED_PREFIX: &str = "removed-";
/// Prefix that a start adds to the name of a damaged segment in order to remove the segment from the log.
pub(super) const CORRUPT_PREFIX: &str = "corrupt-";
/// Name of the file in a subdirectory that records why the subdirectory exists.
pub(super) const REASON_FILE: &str = "reason";

/// The reason why files were set aside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AsideReason {
    /// The files were damaged or obsolete, and the log has lost no entry with them.
    Unneeded,
    /// A start has given up entries, because a leader could send them again.
    Healed,
    /// `dqlite repair` has given up entries.
    Repaired,
    /// The files are the [log of another cluster](super::foreign_log).
    ForeignLog,
    /// The files have [entries that a leader lacked](super::dropped_log).
    LostCommits,
    /// The files are the log from before the server [rejoined](super::recover_rejoin) a recovered cluster,
    /// and the recovery has kept all writes of that log.
    Rejoined,
}

impl AsideReason {
    const ALL: [AsideReason; 6] = [
        AsideReason::Unneeded,
        AsideReason::Healed,
        AsideReason::Repaired,
        AsideReason::ForeignLog,
        AsideReason::LostCommits,
        AsideReason::Rejoined,
    ];

    /// Returns the word for this reason in the file `reason` and in the output of `dqlite check --json`.
    pub(super) fn code(self) -> &'static str {
        match self {
            AsideReason::Unneeded => "unneeded",
            AsideReason::Healed => "healed",
            AsideReason::Repaired => "repaired",
            AsideReason::ForeignLog => "other_cluster",
            AsideReason::LostCommits => "lost_commits",
            AsideReason::Rejoined => "rejoined",
        }
    }
}

/// The content of the file `reason`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AsideRecord {
    pub(super) reason: AsideReason,
    /// The cluster id of the data directory when the files were set aside.
    pub(super) cluster: Option<String>,
    /// The newest entry that the server then knew to be committed.
    pub(super) commit: Option<(Index, Term)>,
    pub(super) detail: String,
}

impl AsideRecord {
    fn encode(&self) -> String {
        let mut text = format!("reason: {}\n", self.reason.code());
        if let Some(cluster) = &self.cluster {
            text += &format!("cluster: {cluster}\n");
        }
        if let Some((index, term)) = self.commit {
            text += &format!("commit: {index} {term}\n");
        }
        text + &format!("detail: {}\n", self.detail.replace('\n', " "))
    }

    /// Reads the record of the subdirectory `folder`. Returns `None` if the record is missing or damaged, or
    /// has a reason that this release does not know.
    pub(super) fn read(fs: &dyn Fs, folder: &Path) -> Option<AsideRecord> {
        let text = String::from_utf8(fs.read(&folder.join(REASON_FILE)).ok()?).ok()?;
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        let code = field("reason")?;
        let mut commit = None;
        if let Some(position) = field("commit") {
            let (index, term) = position.split_once(' ')?;
            commit = Some((Index(index.parse().ok()?), Term(term.parse().ok()?)));
        }
        Some(AsideRecord {
            reason: AsideReason::ALL.into_iter().find(|reason| reason.code() == code)?,
            cluster: field("cluster").map(String::from),
            commit,
            // The detail is the last line, so a record that was cut short is not accepted.
            detail: field("detail")?.into(),
        })
    }
}

/// Returns the cluster id in `dir` as text, or `None` if the file with the id is missing or damaged.
pub(super) fn cluster_id_in(dir: &Path) -> Option<String> {
    Some(IdFile::read_in(dir).ok()??.lineage.id.to_string())
}

/// A subdirectory whose reason is recorded, and which can now take files of the data directory.
pub(super) struct AsideFolder<'a> {
    fs: &'a dyn Fs,
    dir: &'a Path,
    /// Path of the subdirectory.
    pub(super) path: PathBuf,
}

/// Durably creates a subdirectory of the data directory `dir`, and records `reason` and `detail` in it.
///
/// The subdirectory is `removed-N` with the lowest unused N, unless the caller chooses a `path`. A chosen
/// subdirectory may exist already, so that the caller can retry after a failure or a crash.
///
/// A full disk must not stop a repair that would free space. So if the disk has no room for the record, the
/// subdirectory stays without a record. `dqlite check` never calls such a subdirectory safe to delete.
pub(super) fn set_aside<'a>(
    fs: &'a dyn Fs,
    dir: &'a Path,
    path: Option<&Path>,
    reason: AsideReason,
    detail: &str,
) -> io::Result<AsideFolder<'a>> {
    let path = match path {
        Some(path) => unless_it_exists(fs.create_dir(path)).map(|()| path.to_owned())?,
        None => create_numbered(fs, dir)?,
    };
    // Otherwise a crash could lose the subdirectory together with the files that were moved into it.
    synced(fs.sync_dir(dir))?;
    let commit = CommitPosition::read(fs, dir).map(|commit| (commit.index, commit.term));
    let record = AsideRecord { reason, cluster: cluster_id_in(dir), commit, detail: detail.into() };
    match write_file(fs, &path, REASON_FILE, record.encode().as_bytes()) {
        Err(error) if is_no_space(&error) => {
            tracing::warn!(path = %path.display(), "no space to record why files are set aside");
        }
        written => written?,
    }
    Ok(AsideFolder { fs, dir, path })
}

fn create_numbered(fs: &dyn Fs, dir: &Path) -> io::Result<PathBuf> {
    for number in 1_u64.. {
        let folder = dir.join(format!("{REMOVED_PREFIX}{number}"));
        match fs.create_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => return created.map(|()| folder),
        }
    }
    unreachable!("the numbers do not end")
}

fn unless_it_exists(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}

impl AsideFolder<'_> {
    /// Moves the file `name` out of the data directory. The caller must then sync the data directory.
    pub(super) fn move_file(&self, name: &str) -> io::Result<()> {
        self.fs.rename(&self.dir.join(name), &self.path.join(name))?;
        self.fs.sync_dir(&self.path)
    }

    /// Durably stores `content` as the file `name`, for a file that the caller is about to replace.
    pub(super) fn write_file(&self, name: &str, content: &[u8]) -> io::Result<()> {
        write_file(self.fs, &self.path, name, content)
    }

    /// Durably adds the immutable files `names`, which also stay in the data directory. Skips the files that
    /// the subdirectory has already.
    pub(super) fn link_files(&self, names: impl Iterator<Item = String>) -> io::Result<()> {
        for name in names {
            unless_it_exists(self.fs.link(&self.dir.join(&name), &self.path.join(&name)))?;
        }
        synced(self.fs.sync_dir(&self.path))
    }
}
