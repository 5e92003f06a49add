//! Compares the database checksums of several servers, to find a server whose data differs from the rest.
//!
//! Raft guarantees equal logs, but a bug or faulty memory can still make the databases differ. So each server
//! keeps a *[digest]* of each database, a checksum of its content. Servers apply the log at different speeds,
//! so their current digests cannot be compared directly. Instead, each server reports its recent digests
//! together with the range of log indexes for which each was valid (the table `dqlite_digests`).
//! [`compare_all`] compares the digests at the indexes that at least two servers have reported. If they
//! differ, the servers outside the majority are considered wrong.
//!
//! For example, three servers report these digests for one database:
//!
//! | server | indexes 100 to 120 | later indexes |
//! |---|---|---|
//! | S1 | `aa` | `bb` from 121 to 130 |
//! | S2 | `aa` | `bb` from 121 to 125 |
//! | S3 | `cc` | not applied yet |
//!
//! Index 130 is skipped, because only S1 has reached it. At index 125, S1 and S2 agree. At index 120, S3
//! differs from the other two servers, so S3 is reported.
//!
//! The command `dqlite status` and the [periodic check](super::divergence) on each node both use this module.
//!
//! [digest]: ../../../docs/internals/glossary.md#digest

use std::collections::{BTreeMap, BTreeSet};

/// Advice for the operator about a server whose data differs from that of a majority.
const REPLACE: &str = "Remove this node, stop it, rename its directory, and let it join with a new one: it \
                       then gets the right data";

/// A digest that a database had on one server, with the range of log indexes for which the digest was valid.
pub struct ReportedDigest {
    /// First index of the range.
    pub first_index: u64,
    /// Last index of the range, inclusive.
    pub last_index: u64,
    /// Digest in hexadecimal.
    pub digest: String,
}

/// Result of [`compare_all`].
#[derive(Default)]
pub struct Comparison {
    /// For each server address, whether the server has the same data as the other servers. Servers that could
    /// not be compared are absent, for example those that run C dqlite.
    pub is_same: BTreeMap<String, bool>,
    /// The databases in which the servers differ.
    pub differences: Vec<ReplicaDifference>,
}

/// A database whose content is not the same on all servers.
#[derive(Debug)]
pub struct ReplicaDifference {
    /// Name of the database.
    pub database: String,
    /// Addresses of the servers whose digest is not that of a majority.
    pub servers: Vec<String>,
    /// Description and advice for the operator.
    pub text: String,
}

/// Reported digests, by database name and then by server address.
pub type ReportedDigests<'a> = BTreeMap<String, BTreeMap<&'a str, Vec<ReportedDigest>>>;

/// Returns the address and the digest of each server that has reported a digest for `index`.
fn digests_at<'a>(servers: &'a BTreeMap<&str, Vec<ReportedDigest>>, index: u64) -> Vec<(&'a str, &'a str)> {
    let mut digests = Vec::new();
    for (address, periods) in servers {
        let known = periods.iter().find(|known| (known.first_index..=known.last_index).contains(&index));
        digests.extend(known.map(|known| (*address, known.digest.as_str())));
    }
    digests
}

/// Compares the digests of each database at every index that ends a reported range and is known to at least
/// two servers. If the servers differ at several indexes, reports the index that the most servers know, and
/// among these the newest.
pub fn compare_all(databases: &ReportedDigests) -> Comparison {
    let mut comparison = Comparison::default();
    for (database, servers) in databases {
        let mut difference = (0, Vec::new());
        let ends: BTreeSet<u64> = servers.values().flatten().map(|period| period.last_index).collect();
        for index in ends.into_iter().rev() {
            let digests = digests_at(servers, index);
            if digests.len() < 2 {
                continue;
            }
            for (address, _) in &digests {
                comparison.is_same.entry((*address).to_owned()).or_insert(true);
            }
            if digests.len() > difference.1.len() && digests.iter().any(|(_, digest)| *digest != digests[0].1)
            {
                difference = (index, digests);
            }
        }
        if let (index, digests @ [_, ..]) = (difference.0, &difference.1[..]) {
            comparison.note_difference(database, index, digests);
        }
    }
    comparison
}

impl Comparison {
    /// Records that the servers have different `digests` at `index`. Each server whose digest is not shared
    /// by a majority of these servers is marked as wrong.
    fn note_difference(&mut self, database: &str, index: u64, digests: &[(&str, &str)]) {
        let is_majority =
            |digest: &str| 2 * digests.iter().filter(|(_, other)| *other == digest).count() > digests.len();
        let wrong: Vec<&str> =
            digests.iter().filter(|(_, digest)| !is_majority(digest)).map(|(address, _)| *address).collect();
        for address in &wrong {
            self.is_same.insert((*address).to_owned(), false);
        }
        let text = if wrong.len() < digests.len() {
            let others = digests.len() - wrong.len();
            format!(
                "{} has other data in {database} than {others} other nodes, at log entry {index}. \
                 {REPLACE}.",
                wrong.join(" and ")
            )
        } else {
            format!(
                "{} have different data in {database} at log entry {index}, and no majority agrees. Find out \
                 which of them is right, and replace the others. Keep their directories.",
                wrong.join(" and ")
            )
        };
        let servers = wrong.into_iter().map(String::from).collect();
        self.differences.push(ReplicaDifference { database: database.into(), servers, text });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// First index, last index and digest.
    type Known = (u64, u64, &'static str);

    fn compared(servers: &[(&'static str, &[Known])]) -> Comparison {
        let periods = |known: &[Known]| {
            let period = |(first_index, last_index, digest): &Known| ReportedDigest {
                first_index: *first_index,
                last_index: *last_index,
                digest: (*digest).to_owned(),
            };
            known.iter().map(period).collect()
        };
        let servers = servers.iter().map(|(address, known)| (*address, periods(known))).collect();
        compare_all(&BTreeMap::from([("app".to_owned(), servers)]))
    }

    #[test]
    fn servers_are_compared_at_the_entries_that_both_know() {
        // The second server is behind, the third has just got a snapshot, the fourth is far behind.
        let found = compared(&[
            ("s1", &[(90, 4095, "a"), (5000, 9000, "b")]),
            ("s2", &[(90, 4100, "a")]),
            ("s3", &[(6000, 9005, "b")]),
            ("s4", &[(3, 50, "c")]),
        ]);
        assert!(found.differences.is_empty(), "{:?}", found.differences);
        let same: Vec<_> = found.is_same.iter().map(|(address, is_same)| (&**address, *is_same)).collect();
        assert_eq!(same, [("s1", true), ("s2", true), ("s3", true)]);
    }

    #[test]
    fn the_server_that_differs_from_a_majority_is_named_with_the_entry() {
        let found = compared(&[
            ("s1", &[(7, 90, "a"), (95, 95, "b")]),
            ("s2", &[(7, 92, "x"), (95, 95, "y")]),
            ("s3", &[(7, 91, "a")]),
        ]);
        assert!(
            found.differences[0]
                .text
                .starts_with("s2 has other data in app than 2 other nodes, at log entry 90."),
            "{:?}",
            found.differences
        );
        assert_eq!(found.differences.len(), 1);
        assert_eq!(found.is_same.values().copied().collect::<Vec<_>>(), [true, false, true]);
    }

    #[test]
    fn two_servers_that_differ_may_both_be_wrong() {
        let found = compared(&[("s1", &[(7, 90, "a")]), ("s2", &[(9, 91, "b")])]);
        assert!(
            found.differences[0].text.starts_with("s1 and s2 have different data in app at log entry 90")
        );
        assert!(found.is_same.values().all(|is_same| !is_same));
    }
}
