//! Defines the record in which a server keeps its [cluster id], and compares the records of two servers.
//!
//! The cluster id is a random number by which servers refuse connections from other clusters. A leader first
//! *proposes* an id. The id is *settled*, which means final, once a majority of the voters has stored it.
//! Only a settled id is a reason to refuse a connection.
//!
//! An operator can force the surviving servers of a cluster that has lost its quorum to continue alone. Such
//! a *recovery* gives the cluster a new id, so that the servers that were left out cannot disturb it. But the
//! survivors do not all learn the new id at once. So the record lists the members that have not been seen
//! with the new id yet, and these members are not refused for having the old id.
//!
//! For example, S1, S2 and S3 have the id X. The operator runs a recovery on S1 that keeps S1 and S2. S1 gets
//! the id Y, and its record lists S2. When S2 connects with X, S1 does not refuse it. When S3 connects with
//! X, S1 refuses it. If S1 later adds S3 as a member, S3 gives up its log and takes the id Y. The record says
//! how much of the log of X the recovery has kept ([`KeptLog`]), so S3 can tell whether it has further
//! writes.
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
//! kept 91ab... 6 480 500   end of the recovered log of that former id: term 6, from entry 480 to 500
//! unheard 2 10.0.0.2:9001  server id and address of each member that has not been seen with this id yet
//! nonvoter 2               a line for each server that the recovery has listed as a stand-by or a spare
//! ```
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

use std::collections::{BTreeMap, BTreeSet};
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
    /// For each former id, the part of that cluster's log which this cluster continues. Recoveries by
    /// releases up to 0.2.0 do not record that part.
    pub kept_logs: BTreeMap<ClusterId, KeptLog>,
    /// Ids of the servers that the recovery has listed without a vote. If such a server still has an id from
    /// before the recovery, it counts as left out. The server may be an old voter, which together with other
    /// old voters could depose the leader, and the cluster does not need that server for an election.
    pub non_voters: BTreeSet<u64>,
}

/// The end of the log onto which a recovery has forced its configuration. A newer log compares as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeptLog {
    /// Highest term in the log.
    pub term: u64,
    /// Index of the last entry.
    pub last_index: u64,
    /// First index that is known to have the term `term`.
    pub term_start: u64,
}

impl KeptLog {
    /// Whether the kept log accounts for an entry that another server of the former cluster has at `index`
    /// and in `term`.
    ///
    /// For an earlier term than [`KeptLog::term`], the kept log may have another entry at that index. But the
    /// leader of the later term had all entries that were committed before its election, so the other
    /// server's entry was then never acknowledged to a client.
    pub fn covers(&self, index: u64, term: u64) -> bool {
        if term == self.term { index <= self.last_index } else { term < self.term && index < self.term_start }
    }
}

/// A server's id and address, and its record if it has one.
pub type ServerWithIdRecord<'a> = ((u64, &'a str), Option<&'a IdRecord>);

/// Checks whether two servers belong to the same cluster.
///
/// Unlike for a client, former ids do not count: a server that a recovery has left out must give up its log
/// before it takes part again. Different ids give [`ClusterMatch::Unknown`] if the newer record lists the
/// server with the older id in [`IdRecord::unconfirmed_servers`]. So does a record that is missing or only
/// proposed.
pub fn between_servers(
    (one, ours): ServerWithIdRecord<'_>,
    (other, theirs): ServerWithIdRecord<'_>,
) -> ClusterMatch {
    let Some((ours, theirs)) = IdRecord::settled(ours).zip(IdRecord::settled(theirs)) else {
        return ClusterMatch::Unknown;
    };
    let is_excused =
        if ours.is_newer_than(theirs) { ours.excuses(other, theirs) } else { theirs.excuses(one, ours) };
    match compare(Some(ours.lineage.id), Some(&theirs.lineage.id.into())) {
        ClusterMatch::Different if is_excused => ClusterMatch::Unknown,
        cluster_match => cluster_match,
    }
}

impl IdRecord {
    /// Returns the record for an id that a leader proposes in `term`.
    pub fn proposed(id: ClusterId, term: u64) -> IdRecord {
        IdRecord {
            lineage: id.into(),
            is_settled: false,
            term,
            unconfirmed_servers: Vec::new(),
            kept_logs: BTreeMap::new(),
            non_voters: BTreeSet::new(),
        }
    }

    /// Returns `record` if the cluster has agreed on its id, and otherwise `None`.
    pub fn settled(record: Option<&IdRecord>) -> Option<&IdRecord> {
        record.filter(|record| record.is_settled)
    }

    /// Returns the record after a forced recovery in `term`, with the new `id`. The `survivors` are listed in
    /// [`IdRecord::unconfirmed_servers`], because they may keep their directories with the old id, or be
    /// recovered one by one. `kept` is the end of the recovered log.
    pub fn recovered<'a>(
        &self,
        id: ClusterId,
        term: u64,
        kept: KeptLog,
        survivors: impl IntoIterator<Item = (u64, &'a str)>,
    ) -> IdRecord {
        let mut record = IdRecord::proposed(id, term.max(self.term.saturating_add(1)));
        record.settle(survivors);
        record.inherit(self);
        // This server may have stopped before it had received all that an earlier recovery has kept. The
        // new cluster then has only the shorter part of that earlier log.
        for earlier in record.kept_logs.values_mut() {
            *earlier = kept.min(*earlier);
        }
        record.note_kept_log(self.lineage.id, kept);
        record
    }

    /// Marks the id as agreed. `unheard` lists the servers that have not been seen with the id.
    pub fn settle<'a>(&mut self, unheard: impl IntoIterator<Item = (u64, &'a str)>) {
        self.is_settled = true;
        for server in unheard {
            self.add_unconfirmed_server(server);
        }
    }

    /// Records which of the [`IdRecord::unconfirmed_servers`] a recovery has listed without a vote.
    pub fn note_non_voters(&mut self, is_voter: impl Fn(u64) -> bool) {
        self.non_voters =
            self.unconfirmed_servers.iter().map(|(id, _)| *id).filter(|id| !is_voter(*id)).collect();
    }

    fn add_unconfirmed_server(&mut self, (id, address): (u64, &str)) {
        let fits_in_line = address.len() <= ADDRESS_SIZE_MAX && !address.contains(['\n', '\0']);
        if fits_in_line && self.unconfirmed_servers.len() < UNCONFIRMED_SERVERS_MAX {
            self.unconfirmed_servers.push((id, address.into()));
        }
    }

    /// Adds the current and former ids of `earlier` to this record's former ids, each with its kept log.
    pub fn inherit(&mut self, earlier: &IdRecord) {
        for old in [&earlier.lineage.id].into_iter().chain(&earlier.lineage.former) {
            self.add_former_id(*old);
        }
        for (old, kept) in &earlier.kept_logs {
            self.note_kept_log(*old, *kept);
        }
    }

    fn add_former_id(&mut self, old: ClusterId) {
        let Lineage { id, former } = &mut self.lineage;
        if old != *id && !former.contains(&old) && former.len() < FORMER_IDS_MAX {
            former.push(old);
        }
    }

    /// Records how much of the log of the former id `old` was kept. If several survivors were recovered one
    /// by one, the newest of their logs counts, because that log normally wins the election.
    fn note_kept_log(&mut self, old: ClusterId, kept: KeptLog) {
        if self.lineage.former.contains(&old) {
            let known = self.kept_logs.entry(old).or_insert(kept);
            *known = kept.max(*known);
        }
    }

    /// Whether this record belongs to a cluster that a recovery has made from the cluster of `other`. Both
    /// ids must be settled.
    pub fn is_recovered_from(&self, other: &IdRecord) -> bool {
        self.is_settled
            && other.is_settled
            && self.lineage.former.contains(&other.lineage.id)
            && self.is_newer_than(other)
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

    /// Whether `server` may take part although it has the `older` record.
    fn excuses(&self, server: (u64, &str), older: &IdRecord) -> bool {
        let is_left_out =
            self.non_voters.contains(&server.0) && self.kept_logs.contains_key(&older.lineage.id);
        !is_left_out && self.unconfirmed_servers.iter().any(|(id, address)| (*id, address.as_str()) == server)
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
            record.add_former_id(former.parse().ok()?);
        }
        for line in values("kept") {
            let mut words = line.split(' ');
            let old = words.next()?.parse().ok()?;
            let mut number = || words.next()?.parse().ok();
            let kept = KeptLog { term: number()?, term_start: number()?, last_index: number()? };
            record.note_kept_log(old, kept);
        }
        for server in values("nonvoter").take(UNCONFIRMED_SERVERS_MAX) {
            record.non_voters.insert(server.parse().ok()?);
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
        for (id, KeptLog { term, term_start, last_index }) in &self.kept_logs {
            writeln!(out, "kept {id} {term} {term_start} {last_index}")?;
        }
        self.non_voters.iter().try_for_each(|id| writeln!(out, "nonvoter {id}"))?;
        self.unconfirmed_servers.iter().try_for_each(|(id, address)| writeln!(out, "unheard {id} {address}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEPT: KeptLog = KeptLog { term: 6, term_start: 480, last_index: 500 };

    fn id(number: u128) -> ClusterId {
        ClusterId::new(number).unwrap()
    }

    fn settled(number: u128, term: u64) -> IdRecord {
        IdRecord { is_settled: true, ..IdRecord::proposed(id(number), term) }
    }

    #[test]
    fn servers_with_two_settled_ids_differ_unless_the_newer_id_awaits_the_other_server() {
        let recovered = settled(1, 5).recovered(id(2), 9, KEPT, [(2, "b")]);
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
    fn a_listed_server_without_a_vote_is_excused_only_if_it_was_recovered_too() {
        let mut recovered = settled(1, 5).recovered(id(3), 9, KEPT, [(2, "b")]);
        recovered.note_non_voters(|_| false);
        let separately = settled(1, 5).recovered(id(2), 9, KEPT, [(1, "a")]);
        let with = |record| between_servers(((1, "a"), Some(&recovered)), ((2, "b"), Some(&record)));
        assert_eq!((with(settled(1, 5)), with(separately)), (ClusterMatch::Different, ClusterMatch::Unknown));
        assert_eq!(IdRecord::parse(recovered.to_string().as_bytes()), Some(recovered));
    }

    #[test]
    fn the_text_has_everything_and_may_get_further_lines() {
        let record = settled(1, 5).recovered(id(2), 3, KEPT, [(2, "a b:1"), (3, "two\nlines")]);
        let former = format!("former {0}\nkept {0} 6 480 500", id(1));
        let text = format!("id {}\nstate settled\nterm 6\n{former}\nunheard 2 a b:1\n", id(2));
        assert_eq!(record.to_string(), text);
        assert_eq!(IdRecord::parse(format!("later line\n{text}").as_bytes()), Some(record));
        for damaged in ["", &text[..40], &text.replace("term 6", "term x"), &text.replace("id 0", "id ")] {
            assert_eq!(IdRecord::parse(damaged.as_bytes()), None, "{damaged}");
        }
    }

    #[test]
    fn the_newest_former_ids_are_kept() {
        let last = (2..40).fold(settled(1, 1), |record, number| record.recovered(id(number), 0, KEPT, []));
        assert_eq!(last.lineage.former, (23..39).rev().map(id).collect::<Vec<_>>());
        assert_eq!(last.kept_logs.len(), FORMER_IDS_MAX);
    }

    #[test]
    fn a_kept_log_covers_its_prefixes_and_no_entry_that_another_leader_has_added() {
        let covered = [(1, 1), (479, 5), (480, 6), (500, 6)];
        assert_eq!(covered.map(|(index, term)| KEPT.covers(index, term)), [true; 4]);
        let further = [(501, 6), (490, 7), (480, 5), (3, 7)];
        assert_eq!(further.map(|(index, term)| KEPT.covers(index, term)), [false; 4]);
    }

    #[test]
    fn a_later_recovery_can_only_shorten_a_kept_log_and_the_newest_survivor_extends_it() {
        let short = KeptLog { last_index: 490, ..KEPT };
        let first = settled(1, 5).recovered(id(2), 9, KEPT, []);
        let mut second = first.recovered(id(3), 9, short, []);
        assert_eq!(second.kept_logs[&id(1)], short);
        second.inherit(&first);
        assert_eq!(second.kept_logs[&id(1)], KEPT);
        assert!(second.is_recovered_from(&settled(1, 5)) && !first.is_recovered_from(&second));
    }
}
