//! Rights of the names in certificates: those that the program of a node has given, and those in its file of
//! rights, which is read again when it has changed.
//!
//! ```text
//! # A name in the file has the rights of all its lines, and none that the program has given it.
//! shop = write-pages:shop
//! reports = none
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use twox_hash::XxHash3_64;

use super::text;
use crate::wire::rights::{Rights, check_name, parse_named};

/// Largest file of rights, which is enough for 100,000 clients.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// Rights by name, in lower case.
pub type Listed = BTreeMap<String, Rights>;

/// Inode, size and time of the last change of a file.
type Stamp = Option<(u64, u64, i64, i64)>;

/// Returns the path of the file of rights that belongs to a certificate: `cluster.rights` for `cluster.crt`.
pub fn rights_path(certificate: &Path) -> PathBuf {
    certificate.with_extension("rights")
}

/// Reads a file of rights. One that does not exist is empty.
pub fn read_rights(path: &Path) -> Result<Listed, String> {
    let about = |cause: &dyn std::fmt::Display| format!("{}: {cause}", path.display());
    // Opening a pipe would wait for a writer.
    match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Listed::new()),
        Ok(found) if !found.is_file() || found.len() > FILE_BYTES_MAX => {
            return Err(about(&"expected a file of at most 8 MiB, with a line NAME=RIGHTS for each client"));
        }
        _ => {}
    }
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| about(&error))?;
    let content = text::decode(&bytes).ok_or_else(|| about(&"this is no text in UTF-8 or UTF-16"))?;
    let mut listed = Listed::new();
    for (number, line) in (1..).zip(content.lines()) {
        let line = line.split(" #").next().unwrap_or_default().trim_ascii();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let wrong = |cause: &str| about(&format!("line {number}: {cause}"));
        let (name, rights) = parse_named(line).map_err(|cause| wrong(&cause))?;
        check_name(&name).map_err(|cause| wrong(&cause))?;
        // Whoever appends NAME=none wants to revoke, and must not be ignored.
        if listed.get(&name).is_some_and(|before| before.greatest().is_some() != rights.greatest().is_some())
        {
            return Err(wrong(&format!("{name} has both rights and none: remove one of its lines")));
        }
        listed.entry(name).or_default().add(&rights);
    }
    Ok(listed)
}

fn stamp(path: &Path) -> Stamp {
    let metadata = std::fs::metadata(path).ok()?;
    // Unlike the time of modification, this one also changes with the mode, and `cp -p` cannot set it.
    Some((metadata.ino(), metadata.size(), metadata.ctime(), metadata.ctime_nsec()))
}

/// Rights of all names.
#[derive(Debug, Default)]
pub struct Grants {
    path: Option<PathBuf>,
    state: Mutex<State>,
    /// Content of the file for open connections.
    settled: watch::Sender<Arc<Listed>>,
}

#[derive(Debug, Default)]
struct State {
    given: Listed,
    /// Last content of the file that could be used.
    listed: Arc<Listed>,
    /// Reason why the present content cannot be used.
    problem: Option<String>,
    stamp: Stamp,
    age: Age,
}

/// Number of calls of [`Grants::settle`] since the file was read.
#[derive(Debug, Default, PartialEq, Eq)]
enum Age {
    New,
    SeenOnce,
    #[default]
    Settled,
}

impl Grants {
    /// Reads the file of rights at this absolute path, and follows its changes.
    pub fn with_file(path: PathBuf) -> Result<Grants, String> {
        let stamp = stamp(&path);
        let state = State { listed: Arc::new(read_rights(&path)?), stamp, ..State::default() };
        Ok(Grants { path: Some(path), state: Mutex::new(state), ..Grants::default() })
    }

    /// Sets the rights of a name for new connections, unless the file has it.
    pub fn give(&self, name: &str, rights: Rights) {
        self.state.lock().given.insert(name.trim().to_lowercase(), rights);
    }

    /// Reads the file if it has changed. If it cannot be used, the old rights stay in force.
    pub fn refresh(&self) {
        let Some(path) = &self.path else { return };
        let mut state = self.state.lock();
        let stamp = stamp(path);
        // A failure may pass without a change of the file, as a lack of descriptors does.
        if stamp == state.stamp && state.problem.is_none() {
            return;
        }
        state.stamp = stamp;
        match read_rights(path) {
            Ok(listed) => {
                state.listed = Arc::new(listed);
                state.problem = None;
                state.age = Age::New;
            }
            Err(problem) => state.problem = Some(problem),
        }
    }

    /// Applies the file to open connections once two calls have found it unchanged, because `cp` empties a
    /// file before it writes. A node calls this periodically. Returns why the file cannot be used.
    pub fn settle(&self) -> Option<String> {
        self.refresh();
        let mut state = self.state.lock();
        if state.age == Age::SeenOnce {
            self.settled.send_replace(state.listed.clone());
        }
        state.age = if state.age == Age::New { Age::SeenOnce } else { Age::Settled };
        state.problem.clone()
    }

    /// Returns why the file cannot be used, as of the last time that it was read.
    pub fn problem(&self) -> Option<String> {
        self.state.lock().problem.clone()
    }

    /// Returns a checksum of the rights that the file gives. Comments and the order of lines do not count.
    pub fn digest(&self) -> u64 {
        let listed = self.state.lock().listed.clone();
        let lines: String = listed.iter().map(|(name, rights)| format!("{name}={rights}\n")).collect();
        XxHash3_64::oneshot(lines.as_bytes())
    }

    /// Returns the grant of a certificate with these names. It has the rights `otherwise` if none of them is
    /// known.
    pub fn grant_of<'a>(&self, names: impl Iterator<Item = &'a str>, otherwise: Rights) -> Grant {
        let state = self.state.lock();
        let with_given = |name: String| (name.clone(), state.given.get(&name).cloned());
        let names = names.map(str::to_lowercase).map(with_given).collect();
        let source = Source { names, otherwise, file: self.settled.subscribe() };
        Grant { rights: source.rights_with(&state.listed), source: Some(source) }
    }
}

/// Rights of one connection.
#[derive(Debug)]
pub struct Grant {
    /// Rights at the handshake, which last as long as the connection.
    pub rights: Rights,
    source: Option<Source>,
}

#[derive(Debug)]
struct Source {
    /// Names in the certificate, with the rights that the program had given them at the handshake.
    names: Vec<(String, Option<Rights>)>,
    otherwise: Rights,
    file: watch::Receiver<Arc<Listed>>,
}

impl Source {
    fn rights_with(&self, listed: &Listed) -> Rights {
        let mut sum: Option<Rights> = None;
        for (name, given) in &self.names {
            if let Some(rights) = listed.get(name).or(given.as_ref()) {
                sum.get_or_insert_default().add(rights);
            }
        }
        sum.unwrap_or_else(|| self.otherwise.clone())
    }
}

impl Grant {
    /// Grant of the certificate of the cluster, which no file changes.
    pub const ADMIN: Grant = Grant { rights: Rights::ADMIN, source: None };

    /// Waits until the file gives the certificate other rights. The connection must then be closed.
    pub async fn outdated(self) {
        if let Some(mut source) = self.source {
            while source.file.changed().await.is_ok() {
                let listed = source.file.borrow_and_update().clone();
                if source.rights_with(&listed) != self.rights {
                    return;
                }
            }
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::access::Access;
    use std::fs::write;
    use std::task::{Context, Waker};

    fn with_file(content: &str) -> (tempfile::TempDir, PathBuf, Result<Grants, String>) {
        let directory = tempfile::tempdir().unwrap();
        let path = rights_path(&directory.path().join("cluster.crt"));
        write(&path, content).unwrap();
        let grants = Grants::with_file(path.clone());
        (directory, path, grants)
    }

    fn grant(grants: &Grants, name: &str) -> Grant {
        grants.refresh();
        grants.grant_of(["dqlite", name].into_iter(), Rights::default())
    }

    fn is_outdated(grant: Grant) -> bool {
        std::pin::pin!(grant.outdated()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn the_lines_of_a_name_add_up_and_replace_what_the_program_has_given() {
        let (_directory, _, grants) = with_file("# all\r\nA = dump:x # why\r\n\r\na=read-only:y#z\nb=none");
        let grants = grants.unwrap();
        ["a", "b", "c"].into_iter().for_each(|name| grants.give(name, Access::Admin.into()));
        let found = ["a", "b", "C", "d"].map(|name| grant(&grants, name).rights.to_string());
        assert_eq!(found, ["dump:x read-only:y#z", "none", "admin", "none"]);
    }

    #[test]
    fn a_wrong_file_is_refused_at_the_start_and_changes_nothing_later() {
        let error = with_file("a=dump\na=none\n").2.unwrap_err();
        assert!(error.contains("cluster.rights: line 2: a has both rights and none"), "{error}");
        let (_directory, path, grants) = with_file("a=dump");
        let grants = grants.unwrap();
        write(&path, "a=admin\nb").unwrap();
        assert!(grants.settle().unwrap().contains("line 2"));
        assert_eq!(grant(&grants, "a").rights, Access::Dump.into());
        std::fs::remove_file(&path).unwrap();
        assert_eq!(grants.settle(), None);
        assert_eq!(grant(&grants, "a").rights, Rights::default());
    }

    #[test]
    fn only_a_lasting_change_of_its_own_rights_ends_a_connection() {
        let (_directory, path, grants) = with_file("a=dump\nb=dump");
        let grants = grants.unwrap();
        grants.give("c", Access::Dump.into());
        let [during_copy, same, changed, given] = ["a", "a", "b", "c"].map(|name| grant(&grants, name));
        write(&path, "").unwrap();
        grants.settle();
        assert!(!is_outdated(during_copy));
        write(&path, "a=dump\nb=dump:x").unwrap();
        grants.give("c", Access::Admin.into());
        grants.settle();
        grants.settle();
        assert_eq!([same, changed, given].map(is_outdated), [false, true, false]);
    }
}
