//! Defines a *finding*: one thing that `dqlite status` has found to be wrong with a cluster.
//!
//! A finding has a sentence for people, whose wording may change, and a [`FindingCode`] for scripts and alert
//! rules, which does not change. `docs/reference/status.md` lists the codes.

/// The effect of a finding on the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// Makes the exit code 1, and so stops a rolling restart that waits for a healthy cluster.
    Problem,
    /// Does not change the exit code.
    Warning,
}

impl Severity {
    /// Returns the word in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Problem => "problem",
            Severity::Warning => "warning",
        }
    }
}

macro_rules! finding_codes {
    ($($code:ident = $name:literal, $severity:ident;)*) => {
        /// The kind of a finding.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum FindingCode { $($code,)* }

        impl FindingCode {
            #[cfg(test)]
            const ALL: &[FindingCode] = &[$(FindingCode::$code,)*];

            /// Returns the word in JSON and in metrics.
            pub fn name(self) -> &'static str {
                match self { $(FindingCode::$code => $name,)* }
            }

            /// Returns the severity that all findings of this kind have.
            pub fn severity(self) -> Severity {
                match self { $(FindingCode::$code => Severity::$severity,)* }
            }
        }
    };
}

finding_codes! {
    SeveralClusters = "several_clusters", Problem;
    NoLeader = "no_leader", Problem;
    MajorityLost = "majority_lost", Problem;
    CommitsMissing = "commits_missing", Problem;
    Unreachable = "unreachable", Problem;
    OtherCluster = "other_cluster", Problem;
    LeftOut = "left_out", Problem;
    DiskFull = "disk_full", Problem;
    Loading = "loading", Problem;
    SpareLoading = "spare_loading", Warning;
    NoMemberList = "no_member_list", Problem;
    ViewDiffers = "view_differs", Problem;
    NotReady = "not_ready", Problem;
    AddressDiffers = "address_differs", Problem;
    NotMember = "not_member", Problem;
    QuorumInOneDomain = "quorum_in_one_domain", Warning;
    LostCommits = "lost_commits", Problem;
    DamagedFile = "damaged_file", Problem;
    DamagedFileReplaced = "damaged_file_replaced", Warning;
    DamagedMemory = "damaged_memory", Problem;
    ReplicasDiffer = "replicas_differ", Problem;
    ExtensionsDiffer = "extensions_differ", Warning;
    MemoryShort = "memory_short", Problem;
    MemoryShortExcused = "memory_short_excused", Warning;
    MemoryOverLimit = "memory_over_limit", Problem;
    MemoryNearLimit = "memory_near_limit", Warning;
    ClientsEvicted = "clients_evicted", Warning;
    DatabaseNearLimit = "database_near_limit", Warning;
    UnusableFile = "unusable_file", Problem;
    RightsDiffer = "rights_differ", Problem;
    RightsProblem = "rights_problem", Problem;
    RightsWarning = "rights_warning", Warning;
    RightsNotCopied = "rights_not_copied", Warning;
    WritesBlocked = "writes_blocked", Problem;
    LockUnreadable = "lock_unreadable", Warning;
    MemberMissing = "member_missing", Problem;
    MemberUnexpected = "member_unexpected", Problem;
    NoHolder = "no_holder", Problem;
    HolderFailing = "holder_failing", Problem;
    DatabaseUnopened = "database_unopened", Problem;
    NoStandby = "no_standby", Problem;
    NoRecentBackup = "no_recent_backup", Problem;
    BackupLate = "backup_late", Problem;
    DatabaseMissing = "database_missing", Problem;
    CheckIncomplete = "check_incomplete", Problem;
}

/// One thing that is wrong with a cluster.
#[derive(Debug)]
pub struct Finding {
    pub code: FindingCode,
    /// Address of the server, if the finding is about a single one.
    pub server: Option<String>,
    /// Name of the database, if the finding is about a single one.
    pub database: Option<String>,
    /// Complete sentences, which usually also say what to do.
    pub text: String,
}

impl Finding {
    /// Creates a finding about the cluster as a whole.
    pub fn new(code: FindingCode, text: impl Into<String>) -> Finding {
        Finding { code, server: None, database: None, text: text.into() }
    }

    /// Names the server that the finding is about.
    pub fn at(self, address: &str) -> Finding {
        Finding { server: Some(address.into()), ..self }
    }

    /// Names the server if `addresses` has exactly one.
    pub fn at_only(self, addresses: &[impl AsRef<str>]) -> Finding {
        if let [address] = addresses { self.at(address.as_ref()) } else { self }
    }

    /// Names the database that the finding is about.
    pub fn in_database(self, name: &str) -> Finding {
        Finding { database: Some(name.into()), ..self }
    }
}

/// Returns the texts of the findings that have `severity`.
pub fn texts(findings: &[Finding], severity: Severity) -> Vec<&str> {
    let selected = findings.iter().filter(|finding| finding.code.severity() == severity);
    selected.map(|finding| &*finding.text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_exactly_the_codes_with_their_severities() {
        let page = include_str!("../../../../docs/reference/status.md");
        let table = page.split("| code | severity | meaning |\n|---|---|---|\n").nth(1).unwrap();
        let rows = table.lines().take_while(|row| !row.is_empty());
        let documented: Vec<_> = rows.map(|row| row.split('|').take(3).collect::<String>()).collect();
        let row = |code: &FindingCode| format!(" `{}`  {} ", code.name(), code.severity().name());
        assert_eq!(documented, FindingCode::ALL.iter().map(row).collect::<Vec<_>>());
    }
}
