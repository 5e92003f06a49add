//! Defines the record in which a server keeps its [cluster id], and compares the records of two servers.
//!
//! The cluster id is a random number by which servers refuse connections from other clusters. A leader first
//! *proposes* an id. The id is *settled*, which means final, once a majority of the voters has stored it.
//! Only a settled id is a reason to refuse a connection.
//!
//! An operator can force the surviving servers of a cluster that has lost its quorum to continue alone. Such
//! a *recovery* gives the cluster a new id, so that the servers that were left out cannot rejoin. But the
//! survivors do not all learn the new id at once. So the record lists the members that have not been seen
//! with the new id yet, and these members are not refused for having the old id.
//!
//! For example, S1, S2 and S3 have the id X. The operator runs a recovery on S1 that keeps S1 and S2. S1 gets
//! the id Y, and its record lists S2. When S2 connects with X, S1 does not refuse it. When S3 connects with
//! X, S1 refuses it.
//!
//! A record is stored as text in the file `cluster-id`. Servers send the same text in the requests CONNECT,
//! which opens a Raft connection, and IDENTIFY, which asks a node who it is. Readers ignore lines that they
//! do not know.
//!
//! ```text
//! id 0f3c...               32 hexadecimal digits
//! state settled            or proposed
//! term 7                   the Raft term in which a leader or a recovery has created the id
//! former 91ab...           a line for each id that the cluster had before a recovery
//! unheard 2 10.0.0.2:9001  server id and address of each member that has not been seen with this id yet
//! ```
//!
//! [cluster id]: ../../../docs/glossary.md#cluster-id

use std::fmt;

use super::{ClusterId, ClusterMatch, FORMER_IDS_MAX, Lineage, compare};

/// Maximum number of entries in [`IdRecord::unconfirmed_servers`], and maximum size of each address in bytes.
const UNCONFIRMED_SERVERS_MAX: usize = 256;
const ADDRESS_SIZE_MAX: usize = 1024;

/// The id of a cluster, as one of its servers knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdRecord {
    /// The current id, and the ids from before recoveries.
    pub lineage: Lineage,
    /// Whether the cluster has agreed on the id. An id that is only proposed is no reason to refuse a server,
    /// and is not reported to clients.
    pub is_settled: bool,
    /// Raft term of the proposal. If one cluster has had two ids, the id with the higher term is the newer.
    pub term: u64,
    /// Ids and addresses of the servers that have not been seen with this cluster id yet, and so may still
    /// have an earlier id of this cluster.
    pub unconfirmed_servers: Vec<(u64, String)>,
}

/// A server's id and address, and its record if it has one.
pub type ServerWithIdRecord<'a> = ((u64, &'a str), Option<&'a IdRecord>);

/// Checks whether two servers belong to the same cluster.
///
/// Unlike for a client, former ids do not count: a server must not rejoin a cluster whose recovery has left
/// it out. Different ids give [`ClusterMatch::Unknown`] if the newer record lists the server with the older
/// id in [`IdRecord::unconfirmed_servers`]. So does a record that is missing or only proposed.
pub fn between_servers(
    (one, ours): ServerWithIdRecord<'_>,
    (other, theirs): ServerWithIdRecord<'_>,
) -> ClusterMatch {
    let Some((ours, theirs)) = IdRecord::settled(ours).zip(IdRecord::settled(theirs)) else {
        return ClusterMatch::Unknown;
    };
    let is_excused = if ours.is_newer_than(theirs) { ours.awaits(other) } else { theirs.awaits(one) };
    match compare(Some(ours.lineage.id), Some(&theirs.lineage.id.into())) {
        ClusterMatch::Different if is_excused => ClusterMatch::Unknown,
        kinship => kinship,
    }
}

impl IdRecord {
    /// Returns the record for an id that a leader proposes in `term`.
    pub fn proposed(id: ClusterId, term: u64) -> IdRecord {
        IdRecord { lineage: id.into(), is_settled: false, term, unconfirmed_servers: Vec::new() }
    }

    /// Returns `record` if the cluster has agreed on its id, and otherwise `None`.
    pub fn settled(record: Option<&IdRecord>) -> Option<&IdRecord> {
        record.filter(|record| record.is_settled)
    }

    /// Returns the record after a forced recovery in `term`, with the new `id`. The `survivors` are listed in
    /// [`IdRecord::unconfirmed_servers`], because they may keep their directories with the old id, or be
    /// recovered one by one.
    pub fn recovered<'a>(
        &self,
        id: ClusterId,
        term: u64,
        survivors: impl IntoIterator<Item = (u64, &'a str)>,
    ) -> IdRecord {
        let mut record = IdRecord::proposed(id, term.max(self.term.saturating_add(1)));
        record.settle(survivors);
        record.inherit(&self.lineage);
        record
    }

    /// Marks the id as agreed. `unheard` lists the servers that have not been seen with the id.
    pub fn settle<'a>(&mut self, unheard: impl IntoIterator<Item = (u64, &'a str)>) {
        self.is_settled = true;
        for server in unheard {
            self.add_unconfirmed_server(server);
        }
    }

    fn add_unconfirmed_server(&mut self, (id, address): (u64, &str)) {
        let fits_in_line = address.len() <= ADDRESS_SIZE_MAX && !address.contains(['\n', '\0']);
        if fits_in_line && self.unconfirmed_servers.len() < UNCONFIRMED_SERVERS_MAX {
            self.unconfirmed_servers.push((id, address.into()));
        }
    }

    /// Adds the current and former ids of `earlier` to this record's former ids.
    pub fn inherit(&mut self, earlier: &Lineage) {
        let Lineage { id, former } = &mut self.lineage;
        for old in [&earlier.id].into_iter().chain(&earlier.former) {
            if old != id && !former.contains(old) && former.len() < FORMER_IDS_MAX {
                former.push(*old);
            }
        }
    }

    /// Returns a key that sorts the ids of one cluster from old to new. The id breaks ties, because
    /// directories that are recovered one by one get different ids in the same term.
    pub fn ordering_key(&self) -> (u64, ClusterId) {
        (self.term, self.lineage.id)
    }

    /// Returns whether this record supersedes `other`, which must be a record of the same cluster.
    pub fn is_newer_than(&self, other: &IdRecord) -> bool {
        self.ordering_key() > other.ordering_key()
    }

    fn awaits(&self, server: (u64, &str)) -> bool {
        self.unconfirmed_servers.iter().any(|(id, address)| (*id, address.as_str()) == server)
    }

    /// Parses the text form of a record. Returns `None` if the text is malformed.
    pub fn parse(text: &[u8]) -> Option<IdRecord> {
        let lines = std::str::from_utf8(text).ok()?.split('\n').filter_map(|line| line.split_once(' '));
        let values = |name| lines.clone().filter(move |(key, _)| *key == name).map(|(_, value)| value);
        let id = values("id").next()?.parse().ok()?;
        let mut record = IdRecord::proposed(id, values("term").next()?.parse().ok()?);
        record.is_settled = match values("state").next()? {
            "settled" => true,
            "proposed" => false,
            _ => return None,
        };
        for former in values("former") {
            record.inherit(&former.parse::<ClusterId>().ok()?.into());
        }
        for server in values("unheard") {
            let (id, address) = server.split_once(' ')?;
            record.add_unconfirmed_server((id.parse().ok()?, address));
        }
        Some(record)
    }

    /// Returns the value of the line `state`: "settled" or "proposed".
    pub fn state(&self) -> &'static str {
        if self.is_settled { "settled" } else { "proposed" }
    }
}

impl fmt::Display for IdRecord {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "id {}\nstate {}\nterm {}", self.lineage.id, self.state(), self.term)?;
        self.lineage.former.iter().try_for_each(|id| writeln!(out, "former {id}"))?;
        self.unconfirmed_servers.iter().try_for_each(|(id, address)| writeln!(out, "unheard {id} {address}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u128) -> ClusterId {
        ClusterId::new(number).unwrap()
    }

    fn settled(number: u128, term: u64) -> IdRecord {
        IdRecord { is_settled: true, ..IdRecord::proposed(id(number), term) }
    }

    #[test]
    fn servers_with_two_settled_ids_differ_unless_the_newer_id_awaits_the_other_server() {
        let recovered = settled(1, 5).recovered(id(2), 9, [(2, "b")]);
        for (server, record, expected) in [
            ((3, "c"), Some(settled(2, 9)), ClusterMatch::Same),
            ((2, "b"), Some(settled(1, 5)), ClusterMatch::Unknown),
            ((3, "c"), Some(settled(1, 5)), ClusterMatch::Different),
            ((2, "elsewhere"), Some(settled(1, 5)), ClusterMatch::Different),
            ((2, "b"), Some(settled(7, 10)), ClusterMatch::Different),
            ((3, "c"), Some(IdRecord::proposed(id(7), 5)), ClusterMatch::Unknown),
            ((3, "c"), None, ClusterMatch::Unknown),
        ] {
            let one = ((1, "a"), Some(&recovered));
            let other = (server, record.as_ref());
            assert_eq!(between_servers(one, other), expected, "{other:?}");
            assert_eq!(between_servers(other, one), expected, "{other:?}");
        }
    }

    #[test]
    fn the_text_has_everything_and_may_get_further_lines() {
        let record = settled(1, 5).recovered(id(2), 3, [(2, "a b:1"), (3, "two\nlines")]);
        let text = format!("id {}\nstate settled\nterm 6\nformer {}\nunheard 2 a b:1\n", id(2), id(1));
        assert_eq!(record.to_string(), text);
        assert_eq!(IdRecord::parse(format!("later line\n{text}").as_bytes()), Some(record));
        for damaged in ["", &text[..40], &text.replace("term 6", "term x"), &text.replace("id 0", "id ")] {
            assert_eq!(IdRecord::parse(damaged.as_bytes()), None, "{damaged}");
        }
    }

    #[test]
    fn the_newest_former_ids_are_kept() {
        let last = (2..40).fold(settled(1, 1), |record, number| record.recovered(id(number), 0, []));
        assert_eq!(last.lineage.former, (23..39).rev().map(id).collect::<Vec<_>>());
    }
}
