//! Detects mistakes in a node's access rights for TLS clients, so that an operator learns of a revocation
//! that does not work.
//!
//! A node gives access rights to the DNS names in client certificates. The operator lists these rights in
//! options such as `--allow`, or in a *rights file* on the node. The file overrides the options, so a line
//! `NAME = none` in the file revokes the rights of that name.
//!
//! A valid file can still fail to do what its author expects. This module reports such findings in the log,
//! in `dqlite status` and in the metrics. The findings never change what a client may do.
//!
//! There are two kinds of finding. A *problem* makes `dqlite status` exit with an error. These are the
//! problems:
//!
//! * A revocation uses a pattern, such as `reports-* = none`. Names are compared literally, so the line
//!   revokes nothing.
//! * A revoked client's certificate has a second DNS name, which still has rights.
//! * A revoked client's certificate is itself listed in the node's file of trusted certificates. Such a
//!   certificate always has all rights.
//! * The rights file has disappeared while the node was running, and its revocations with it.
//! * The node has no rights file, and in the last ten minutes it has refused a validly signed certificate to
//!   which no option gives rights. The operator has probably forgotten to copy the file to this node. If the
//!   refusal is intended, creating an empty file clears the problem.
//!
//! A *warning* only points out a likely mistake. An example is the revocation of a name that never had
//! rights, which suggests a misspelling.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use super::GrantsState;
use super::file::place;
use crate::wire::rights::Rights;

/// Maximum number of problems that are reported at a time, and likewise of warnings.
const FINDINGS_MAX: usize = 8;
/// Maximum number of client certificates that a node remembers.
const CERTIFICATES_MAX: usize = 1024;
/// Number of remembered names from the rights file above which a node adds no more.
const NAMES_MAX: usize = 200_000;
/// Time after its last attempt for which a refused client counts as locked out.
const LOCKED_OUT_PERIOD: Duration = Duration::from_secs(600);

/// Messages for the operator about the access rights of a node.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct RightsFindings {
    /// Revocations that have no effect, and a missing rights file that locks clients out.
    pub problems: Vec<String>,
    /// Likely mistakes.
    ///
    /// Examples are a new revocation of a name that had no rights, a lesser right after a greater right for
    /// the same name, and quotes around a database name.
    pub warnings: Vec<String>,
}

impl RightsFindings {
    fn add_problem(&mut self, text: String) {
        if self.problems.len() < FINDINGS_MAX {
            self.problems.push(text);
        }
    }

    pub(super) fn add_warning(&mut self, text: String) {
        if self.warnings.len() < FINDINGS_MAX {
            self.warnings.push(text);
        }
    }

    /// Checks one `NAME=RIGHTS` for spelling mistakes. `place` says in the message where it was written.
    pub(super) fn check_grant(&mut self, place: &str, name: &str, rights: &Rights) {
        if !is_dns_name(name) {
            let text = format!(
                "{place} has no effect: no certificate has the name {name:?}. Write the whole DNS name of \
                 each client, without * or a final dot"
            );
            if rights.is_none() { self.add_problem(text) } else { self.add_warning(text) }
        }
        if let Some(database) = rights.mistyped_database() {
            self.add_warning(format!(
                "{place} takes all of {database:?} as the name of a database. Put commas between databases \
                 and spaces between rights. If the name is right, write its signs as %XX"
            ));
        }
    }
}

/// Returns whether a certificate can have this name. The name of a wildcard certificate begins with `*.`.
fn is_dns_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let has_valid_bytes = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        has_valid_bytes && !label.is_empty() && label.trim_matches('-') == label
    };
    let is_address = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    !is_address && name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label)
}

/// The names and client certificates that a node has seen since its start.
#[derive(Debug, Default)]
pub(super) struct SeenCertificateNames {
    /// Names that were in the rights file at the start, or that the file has given rights since.
    names: BTreeSet<String>,
    /// The names of each validly signed certificate, with the time of its last handshake if that handshake
    /// was refused.
    certificates: BTreeMap<Vec<String>, Option<Instant>>,
    /// Whether the rights file has existed at some time.
    pub had_file: bool,
}

impl SeenCertificateNames {
    pub fn note_names<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        if self.names.len() < NAMES_MAX {
            self.names.extend(names.cloned());
        }
    }

    pub fn note_certificate(&mut self, names: Vec<String>, refused_at: Option<Instant>) {
        if self.certificates.len() >= CERTIFICATES_MAX && !self.certificates.contains_key(&names) {
            self.certificates.pop_first();
        }
        self.certificates.insert(names, refused_at);
    }
}

/// Everything that is needed to check a node's rights for mistakes.
pub(super) struct Review<'a> {
    pub state: &'a GrantsState,
    pub path: &'a Path,
    /// The DNS name of the cluster's certificate, which client certificates carry too.
    pub cluster_name: &'a str,
    /// The DNS names in the node's own certificate file.
    pub trusted_names: &'a [String],
}

impl Review<'_> {
    pub fn findings(&self) -> RightsFindings {
        let mut findings = self.state.file.findings.clone();
        for (name, rights) in &self.state.given {
            findings.check_grant("an --allow", name, rights);
        }
        self.check_revocations(&mut findings);
        self.check_second_names(&mut findings);
        if self.state.stamp.is_none() {
            self.check_missing_file(&mut findings);
        }
        findings
    }

    fn rights_of(&self, name: &str) -> Option<&Rights> {
        self.state.file.listed.get(name).or(self.state.given.get(name))
    }

    fn has_rights(&self, name: &str) -> bool {
        self.rights_of(name).is_some_and(|rights| !rights.is_none())
    }

    fn check_revocations(&self, findings: &mut RightsFindings) {
        let GrantsState { file, given, history, .. } = self.state;
        for (name, number) in file.revocations.iter().filter(|(name, _)| is_dns_name(name)) {
            let place = place(self.path, *number);
            let spared = name.strip_prefix('*').and_then(|domain| {
                let mut names = file.listed.keys().chain(given.keys());
                names.find(|other| other.ends_with(domain) && self.has_rights(other))
            });
            if let Some(spared) = spared {
                findings.add_problem(format!(
                    "{place} does not revoke {spared}: {name} means only a wildcard certificate. Write a \
                     line for each client instead"
                ));
            } else if name != self.cluster_name && self.trusted_names.contains(name) {
                findings.add_problem(format!(
                    "{place} does not revoke {name}: its certificate is in the file of certificates of this \
                     node, and has all rights until it is removed there"
                ));
            } else if !given.contains_key(name) && !history.names.contains(name) {
                findings.add_warning(format!(
                    "{place} revokes {name}, to which no line and no --allow had given rights: check the \
                     spelling"
                ));
            }
        }
    }

    /// Finds certificates that have a revoked name but keep their rights through another name.
    fn check_second_names(&self, findings: &mut RightsFindings) {
        for names in self.state.history.certificates.keys() {
            let mut own_names = names.iter().filter(|name| *name != self.cluster_name);
            let revoked = own_names.find_map(|name| self.state.file.revocations.get_key_value(name));
            let Some((name, number)) = revoked else { continue };
            if let Some(other) = names.iter().find(|other| self.has_rights(other)) {
                findings.add_problem(format!(
                    "{} does not lock {name} out: its certificate also has the name {other}, which has \
                     rights. Revoke that too, or remove the line",
                    place(self.path, *number)
                ));
            }
        }
    }

    fn check_missing_file(&self, findings: &mut RightsFindings) {
        let path = self.path;
        let shown = path.display();
        let locked_out = self.state.history.certificates.iter().find(|(names, refused_at)| {
            let is_recent = refused_at.is_some_and(|at| at.elapsed() < LOCKED_OUT_PERIOD);
            is_recent && names.iter().all(|name| self.rights_of(name).is_none())
        });
        if let Some((names, _)) = locked_out {
            findings.add_problem(format!(
                "{shown} does not exist, and a signed certificate was refused for lack of rights (names: \
                 {}). Copy the file of rights there, or create an empty one if that client shall stay out",
                names.join(", ")
            ));
        } else if self.state.history.had_file || path.is_symlink() {
            findings.add_problem(format!(
                "{shown} is gone, and with it its rights and revocations. Put it back, or create an empty one"
            ));
        }
        let similar = [
            path.with_file_name("cluster.rights"),
            path.with_extension("crt.rights"),
            path.with_extension("rights.txt"),
        ];
        if let Some(other) = similar.iter().find(|other| other.exists()) {
            findings.add_warning(format!("{} is not read: the file of rights is {shown}", other.display()));
        }
    }
}
