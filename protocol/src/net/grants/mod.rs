//! Rights of the names in certificates: those that the program of a node has given, and those in its file of
//! rights, which is read again when it has changed.

mod file;
mod review;

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;
use twox_hash::XxHash3_64;

use crate::wire::rights::Rights;
use file::RightsFile;
use review::{History, Review};

pub use file::{read_rights, rights_path};
pub use review::Findings;

/// Rights by name, in lower case.
pub type Listed = BTreeMap<String, Rights>;

/// Inode, size and time of the last change of a file.
type Stamp = Option<(u64, u64, i64, i64)>;

/// Returns a checksum of rights that are sorted by name. Nodes of different releases must agree on it.
pub fn rights_digest<'a>(listed: impl Iterator<Item = (&'a String, &'a Rights)>) -> String {
    let lines: String = listed.map(|(name, rights)| format!("{name}={rights}\n")).collect();
    format!("{:016x}", XxHash3_64::oneshot(lines.as_bytes()))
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
    settled: watch::Sender<Arc<RightsFile>>,
}

#[derive(Debug, Default)]
struct State {
    given: Listed,
    /// Last content of the file that could be used.
    file: Arc<RightsFile>,
    /// Reason why the present content cannot be used.
    problem: Option<String>,
    stamp: Stamp,
    age: Age,
    history: History,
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
        let file = Arc::new(RightsFile::read(&path)?);
        let mut history = History::default();
        history.note_names(file.listed.keys());
        let state = State { file, stamp, history, ..State::default() };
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
        state.history.had_file |= state.stamp.is_some();
        state.stamp = stamp;
        match RightsFile::read(path) {
            Ok(file) => {
                let with_rights = file.listed.keys().filter(|name| !file.revocations.contains_key(*name));
                state.history.note_names(with_rights);
                state.file = Arc::new(file);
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
            self.settled.send_replace(state.file.clone());
        }
        state.age = if state.age == Age::New { Age::SeenOnce } else { Age::Settled };
        state.problem.clone()
    }

    /// Returns why the file cannot be used, as of the last time that it was read.
    pub fn problem(&self) -> Option<String> {
        self.state.lock().problem.clone()
    }

    /// Returns a checksum of the rights that the file gives. Comments and the order of lines do not count.
    pub fn digest(&self) -> String {
        let file = self.state.lock().file.clone();
        rights_digest(file.listed.iter())
    }

    /// Returns a checksum of the rights that the program has given and the file does not override.
    pub fn given_digest(&self, counts_admins: bool) -> String {
        let state = self.state.lock();
        let given = state.given.iter().filter(|(name, _)| !state.file.listed.contains_key(*name));
        let counts = |rights: &Rights| !rights.is_none() && (counts_admins || *rights != Rights::ADMIN);
        rights_digest(given.filter(|(_, rights)| counts(rights)))
    }

    /// Returns the rights that have no effect. `trusted_names` are those in the node's file of certificates.
    pub fn findings(&self, cluster_name: &str, trusted_names: &[String]) -> Findings {
        let Some(path) = &self.path else { return Findings::default() };
        Review { state: &self.state.lock(), path, cluster_name, trusted_names }.findings()
    }

    /// Returns the grant of a certificate with these names. It has the rights `otherwise` if none of them is
    /// known.
    pub fn grant_of<'a>(&self, names: impl Iterator<Item = &'a str>, otherwise: Rights) -> Grant {
        let mut state = self.state.lock();
        let names: Vec<String> = names.map(str::to_lowercase).collect();
        let with_given = names.iter().map(|name| (name.clone(), state.given.get(name).cloned())).collect();
        let source = Source { names: with_given, otherwise, file: self.settled.subscribe() };
        let rights = source.rights_with(&state.file.listed);
        state.history.note_certificate(names, rights.is_none().then(Instant::now));
        Grant { rights, source: Some(source) }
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
    file: watch::Receiver<Arc<RightsFile>>,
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
                let file = source.file.borrow_and_update().clone();
                if source.rights_with(&file.listed) != self.rights {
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
    fn a_revocation_works_as_editors_save_it() {
        let utf16: Vec<u8> = "\u{feff}a = none\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [
            &b"a = none\t# has left"[..],
            b"a=none# note: has left",
            b"b = dump:x\t#why\n\tA\t=\tnone\t",
            b"# M\xfcller\ra = none # f\xfcr immer\r",
            b"\xef\xbb\xbfa = none\r\n\xc2\xa0\r\n",
            &utf16,
        ] {
            let (_directory, path, grants) = with_file("");
            let grants = grants.unwrap();
            grants.give("a", Rights::ADMIN);
            write(&path, content).unwrap();
            assert!(grant(&grants, "a").rights.is_none(), "{}", content.escape_ascii());
            assert_eq!(grants.findings("dqlite", &[]), Findings::default());
        }
    }

    #[test]
    fn a_line_without_effect_is_named_and_the_node_starts() {
        for (line, is_problem, cause) in [
            ("a-* = none", true, "no certificate has"),
            ("* = none", true, "no certificate has"),
            ("a.eu. = none", true, "no certificate has"),
            ("10.0.0.1 = none", true, "no certificate has"),
            ("*.eu = none", true, "does not revoke a.eu"),
            ("node = none", true, "file of certificates"),
            ("alias = none", true, "also has the name a.eu"),
            ("a-* = admin", false, "no certificate has"),
            ("a.eu = read-only:shop", false, "add up"),
            ("b = dump:\"shop\"", false, "name of a database"),
            ("b = dump:shop;", false, "name of a database"),
            ("b = dump:shop\u{a0}", false, "name of a database"),
            ("b = dump:shop,read-only:blog", false, "name of a database"),
        ] {
            let sound = "dqlite = none\nold = none\n*.us = dump:caf\u{e9},a:b";
            let (_directory, _, grants) = with_file(&format!("a.eu = read-write:s*\n{line}\n{sound}"));
            let grants = grants.unwrap();
            let grant = grants.grant_of(["dqlite", "alias", "a.eu"].into_iter(), Rights::default());
            assert!(grant.rights.includes(&"read-write:shop".parse().unwrap()));
            let Findings { problems, warnings } =
                grants.findings("dqlite", &["dqlite".into(), "node".into()]);
            assert_eq!(problems.len() + warnings.len(), 1, "{line}: {problems:?} {warnings:?}");
            let text = if is_problem { problems.concat() } else { warnings.concat() };
            assert!(text.contains("line 2") && text.contains(cause), "{line}: {text}");
        }
    }

    #[test]
    fn a_new_revocation_of_an_unknown_name_and_a_lost_file_are_named() {
        let (_directory, path, grants) = with_file("shop = dump");
        let grants = grants.unwrap();
        write(&path, "shop = none\nsohp = none").unwrap();
        grants.refresh();
        let warnings = grants.findings("dqlite", &[]).warnings;
        assert!(matches!(&warnings[..], [text] if text.contains("line 2 revokes sohp")), "{warnings:?}");
        std::fs::rename(&path, path.with_extension("rights.txt")).unwrap();
        grants.refresh();
        let findings = grants.findings("dqlite", &[]);
        assert!(findings.problems[0].contains("is gone"));
        assert!(findings.warnings[0].contains("cluster.rights.txt is not read"));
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
