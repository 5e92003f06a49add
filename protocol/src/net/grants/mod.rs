//! Determines the access rights of a TLS client from the DNS names in its certificate.
//!
//! A certificate carries only names. A node maps each name to rights, such as read-only access to one
//! database, from two sources:
//!
//! * the *given* rights, which the program that runs the node sets, for example with `dqlite serve --allow`;
//! * the *rights file* beside the node's certificate, which is read again whenever it changes. If a name is
//!   in the file, its given rights are ignored, so the file can revoke them.
//!
//! A connection's rights are fixed at its TLS handshake, and are the sum of the rights of all names in the
//! certificate. If the file later gives that certificate other rights, the node closes the connection, so
//! that a revocation also reaches clients that are already connected.
//!
//! A change of the file applies to new connections at once. It applies to open connections only after the
//! file has stayed the same for two periodic checks. Otherwise a `cp` onto the file, which first empties the
//! file, could disconnect all clients.
//!
//! `file` parses the rights file, and `review` reports likely mistakes in it.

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

use super::tls::TrustWatch;
use crate::wire::rights::Rights;
use file::RightsFile;
use review::{Review, SeenCertificateNames};

pub use file::{read_rights, rights_path};
pub use review::RightsFindings;

/// Rights by DNS name. The names are in lower case.
pub type RightsByName = BTreeMap<String, Rights>;

/// Inode, size and ctime of a file, by which a change is detected. `None` if the file is missing.
type RightsFileFingerprint = Option<(u64, u64, i64, i64)>;

/// Returns a checksum of a list of rights, which must be sorted by name. `dqlite status` compares these
/// checksums across nodes, so all releases must compute the same value.
pub fn rights_digest<'a>(listed: impl Iterator<Item = (&'a String, &'a Rights)>) -> String {
    let lines: String = listed.map(|(name, rights)| format!("{name}={rights}\n")).collect();
    format!("{:016x}", XxHash3_64::oneshot(lines.as_bytes()))
}

fn fingerprint(path: &Path) -> RightsFileFingerprint {
    let metadata = std::fs::metadata(path).ok()?;
    // Unlike the mtime, the ctime also changes with the file's mode, and `cp -p` cannot set it.
    Some((metadata.ino(), metadata.size(), metadata.ctime(), metadata.ctime_nsec()))
}

/// The rights that a node grants to each name.
#[derive(Debug, Default)]
pub struct Grants {
    path: Option<PathBuf>,
    state: Mutex<GrantsState>,
    /// Publishes the file's content to the open connections, once the content has stopped changing.
    settled: watch::Sender<Arc<RightsFile>>,
}

#[derive(Debug, Default)]
struct GrantsState {
    given: RightsByName,
    /// The last content of the file that was valid.
    file: Arc<RightsFile>,
    /// Reason why the current content of the file cannot be used.
    problem: Option<String>,
    stamp: RightsFileFingerprint,
    age: Age,
    history: SeenCertificateNames,
}

/// Number of calls of [`Grants::apply_to_open_connections`] since the file was last read: none, one, or more.
#[derive(Debug, Default, PartialEq, Eq)]
enum Age {
    New,
    SeenOnce,
    #[default]
    Settled,
}

impl Grants {
    /// Reads the rights file at the absolute `path`. Later changes of the file are picked up by
    /// [`Grants::refresh`].
    pub fn with_file(path: PathBuf) -> Result<Grants, String> {
        let stamp = fingerprint(&path);
        let file = Arc::new(RightsFile::read(&path)?);
        let mut history = SeenCertificateNames::default();
        history.note_names(file.listed.keys());
        let state = GrantsState { file, stamp, history, ..GrantsState::default() };
        Ok(Grants { path: Some(path), state: Mutex::new(state), ..Grants::default() })
    }

    /// Sets the given rights of a name. They apply to new connections, unless the rights file has the name.
    pub fn give(&self, name: &str, rights: Rights) {
        self.state.lock().given.insert(name.trim().to_lowercase(), rights);
    }

    /// Reads the rights file again if it has changed. If the file cannot be used, the old rights stay in
    /// force.
    pub fn refresh(&self) {
        let Some(path) = &self.path else { return };
        let mut state = self.state.lock();
        let stamp = fingerprint(path);
        // After a failure, retry even if the file is unchanged: the cause may be temporary, such as a lack of
        // descriptors.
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

    /// Applies the rights file to open connections once two consecutive calls have found it unchanged. The
    /// delay is needed because `cp` empties a file before it writes. A node calls this periodically. Returns
    /// the reason if the file cannot be used.
    pub fn apply_to_open_connections(&self) -> Option<String> {
        self.refresh();
        let mut state = self.state.lock();
        if state.age == Age::SeenOnce {
            self.settled.send_replace(state.file.clone());
        }
        state.age = if state.age == Age::New { Age::SeenOnce } else { Age::Settled };
        state.problem.clone()
    }

    /// Returns why the rights file could not be used when it was last read.
    pub fn problem(&self) -> Option<String> {
        self.state.lock().problem.clone()
    }

    /// Returns a checksum of the rights in the file. Comments and the order of lines do not affect it.
    pub fn digest(&self) -> String {
        let file = self.state.lock().file.clone();
        rights_digest(file.listed.iter())
    }

    /// Returns a checksum of the given rights that the file does not override. Names with the right `admin`
    /// are included only if `counts_admins` is set.
    pub fn given_digest(&self, counts_admins: bool) -> String {
        let state = self.state.lock();
        let given = state.given.iter().filter(|(name, _)| !state.file.listed.contains_key(*name));
        let counts = |rights: &Rights| !rights.is_none() && (counts_admins || *rights != Rights::ADMIN);
        rights_digest(given.filter(|(_, rights)| counts(rights)))
    }

    /// Returns messages about rights and revocations that do not have the intended effect. `cluster_name` is
    /// the first DNS name of the node's own certificate, and `trusted_names` are all names in the node's
    /// certificate file.
    pub fn findings(&self, cluster_name: &str, trusted_names: &[String]) -> RightsFindings {
        let Some(path) = &self.path else { return RightsFindings::default() };
        Review { state: &self.state.lock(), path, cluster_name, trusted_names }.findings()
    }

    /// Returns the rights for a new connection whose certificate has these DNS names. If none of the names is
    /// known, the connection gets the rights `otherwise`.
    pub fn grant_of<'a>(&self, names: impl Iterator<Item = &'a str>, otherwise: Rights) -> ConnectionGrant {
        let mut state = self.state.lock();
        let names: Vec<String> = names.map(str::to_lowercase).collect();
        let with_given = names.iter().map(|name| (name.clone(), state.given.get(name).cloned())).collect();
        let source = GrantInputs { names: with_given, otherwise, file: self.settled.subscribe() };
        let rights = source.rights_with(&state.file.listed);
        state.history.note_certificate(names, rights.is_none().then(Instant::now));
        ConnectionGrant { rights, source: Some(source), certificate: None }
    }
}

/// The rights of one connection, and the means to notice when they become outdated.
#[derive(Debug, Clone)]
pub struct ConnectionGrant {
    /// The rights at the time of the handshake. They stay the same for as long as the connection lasts.
    pub rights: Rights,
    source: Option<GrantInputs>,
    certificate: Option<TrustWatch>,
}

#[derive(Debug, Clone)]
struct GrantInputs {
    /// The names in the certificate, each with the given rights that it had at the handshake.
    names: Vec<(String, Option<Rights>)>,
    otherwise: Rights,
    file: watch::Receiver<Arc<RightsFile>>,
}

impl GrantInputs {
    fn rights_with(&self, listed: &RightsByName) -> Rights {
        let mut sum: Option<Rights> = None;
        for (name, given) in &self.names {
            if let Some(rights) = listed.get(name).or(given.as_ref()) {
                sum.get_or_insert_default().add(rights);
            }
        }
        sum.unwrap_or_else(|| self.otherwise.clone())
    }
}

impl ConnectionGrant {
    /// Full rights that no change of the rights file affects, as for the cluster's own certificate.
    pub const ADMIN: ConnectionGrant = ConnectionGrant::fixed(Rights::ADMIN);

    /// Returns a grant that never becomes outdated.
    pub const fn fixed(rights: Rights) -> ConnectionGrant {
        ConnectionGrant { rights, source: None, certificate: None }
    }

    /// Makes the grant end with the node's trust in the peer's `certificate`.
    pub fn while_trusted(self, certificate: TrustWatch) -> ConnectionGrant {
        ConnectionGrant { certificate: Some(certificate), ..self }
    }

    /// Completes when the rights file gives this connection's certificate other rights, or when the node no
    /// longer trusts that certificate. The caller must then close the connection.
    pub async fn outdated(self) {
        let ConnectionGrant { rights, source, certificate } = self;
        let changed = async {
            let mut source = source?;
            loop {
                source.file.changed().await.ok()?;
                let file = source.file.borrow_and_update().clone();
                if source.rights_with(&file.listed) != rights {
                    return Some(());
                }
            }
        };
        let withdrawn = async {
            certificate?.withdrawn(&rights).await;
            Some(())
        };
        tokio::select! {
            Some(()) = changed => {}
            Some(()) = withdrawn => {}
            else => std::future::pending().await,
        }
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

    fn grant(grants: &Grants, name: &str) -> ConnectionGrant {
        grants.refresh();
        grants.grant_of(["dqlite", name].into_iter(), Rights::default())
    }

    fn is_outdated(grant: ConnectionGrant) -> bool {
        std::pin::pin!(grant.outdated()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn the_lines_of_a_name_add_up_and_replace_what_the_program_has_given() {
        let (_directory, _, grants) = with_file("# all\r\nA = dump:x # why\r\n\r\na=read-only:y#z\nb=none");
        let grants = grants.unwrap();
        for name in ["a", "b", "c"] {
            grants.give(name, Access::Admin.into());
        }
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
        assert!(grants.apply_to_open_connections().unwrap().contains("line 2"));
        assert_eq!(grant(&grants, "a").rights, Access::Dump.into());
        std::fs::remove_file(&path).unwrap();
        assert_eq!(grants.apply_to_open_connections(), None);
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
            assert_eq!(grants.findings("dqlite", &[]), RightsFindings::default());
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
            let RightsFindings { problems, warnings } =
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
    fn only_a_permanent_change_of_its_own_rights_ends_a_connection() {
        let (_directory, path, grants) = with_file("a=dump\nb=dump");
        let grants = grants.unwrap();
        grants.give("c", Access::Dump.into());
        let [during_copy, same, changed, given] = ["a", "a", "b", "c"].map(|name| grant(&grants, name));
        write(&path, "").unwrap();
        grants.apply_to_open_connections();
        assert!(!is_outdated(during_copy));
        write(&path, "a=dump\nb=dump:x").unwrap();
        grants.give("c", Access::Admin.into());
        grants.apply_to_open_connections();
        grants.apply_to_open_connections();
        assert_eq!([same, changed, given].map(is_outdated), [false, true, false]);
    }
}
