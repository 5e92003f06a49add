//! Safety rules of Raft, checked from outside of the servers (dissertation, figure 3.2).

use crate::disk::Disk;
use dqlite::internals::raft::{
    Configuration, Entry, EntryKind, Index, Message, Raft, ServerId, ServerState, SnapshotPoint, Term,
};
use std::collections::BTreeMap;

/// Result of a check, with the violation as its error.
type Checked = Result<(), String>;

/// Committed entry, and the term of the first server that reported it as committed.
#[derive(Debug, Clone)]
struct Committed {
    entry: Entry,
    term: Term,
}

/// Entry as it was when it was appended for the first time on any server.
#[derive(Debug, Clone)]
struct Appended {
    entry: Entry,
    previous: Option<Term>,
    /// Server that has appended the entry, if it is only one.
    alone: Option<usize>,
}

#[derive(Debug, Clone, Default)]
pub struct Checker {
    leaders: BTreeMap<Term, usize>,
    appended: BTreeMap<(Index, Term), Appended>,
    committed: Vec<Committed>,
    /// Values of the committed commands, in order.
    list: Vec<u64>,
    /// Length of the list after each committed entry.
    lengths: Vec<usize>,
    /// Indexes of the committed configurations.
    changes: Vec<Index>,
    votes: BTreeMap<(usize, Term), ServerId>,
}

impl Checker {
    /// Creates a checker. The entries of `bootstrap`, which bootstrap nodes have from the beginning, count as
    /// committed.
    pub fn new(bootstrap: &[Entry]) -> Checker {
        let mut checker = Checker::default();
        for entry in bootstrap {
            checker.add(entry, entry.term);
        }
        checker
    }

    fn add(&mut self, entry: &Entry, term: Term) {
        self.committed.push(Committed { entry: entry.clone(), term });
        self.list.extend(value_of(entry));
        self.lengths.push(self.list.len());
        if entry.kind == EntryKind::Change {
            self.changes.push(Index(self.committed.len() as u64));
        }
    }

    /// Returns the values of the committed commands, in order.
    pub fn list(&self) -> &[u64] {
        &self.list
    }

    /// Returns the number of committed entries.
    pub fn committed_len(&self) -> u64 {
        self.committed.len() as u64
    }

    /// Returns the size of the committed entries after `from` up to `to`, with headers of 16 bytes.
    pub fn size_between(&self, from: Index, to: Index) -> u64 {
        let committed = &self.committed[from.0 as usize..to.0 as usize];
        committed.iter().map(|committed| committed.entry.payload.len() as u64 + 16).sum()
    }

    /// Forgets the votes of a server that has lost its disk.
    pub fn forgot_votes(&mut self, node: usize) {
        self.votes.retain(|(voter, _), _| *voter != node);
    }

    pub fn highest_term(&self) -> Term {
        self.leaders.keys().next_back().copied().unwrap_or(Term(0))
    }

    /// Checks *election safety*, that a term has at most one leader, and *leader completeness*, that a leader
    /// has all entries that were committed in earlier terms.
    pub fn became_leader(&mut self, node: usize, raft: &Raft) -> Checked {
        let status = raft.status();
        let term = status.term;
        if let Some(other) = self.leaders.insert(term, node)
            && other != node
        {
            return Err(format!(
                "election safety: servers {} and {} lead in term {term}",
                other + 1,
                node + 1
            ));
        }
        for (position, committed) in self.committed.iter().enumerate() {
            let index = Index(position as u64 + 1);
            if committed.term >= term || index < status.first_index || index <= status.snapshot_index {
                continue;
            }
            // Only the term is known of entries that have left memory.
            let whole = raft.entry(index);
            let lacks = raft.term_at(index) != Some(committed.entry.term);
            if lacks || whole.is_some_and(|entry| *entry != committed.entry) {
                return Err(format!(
                    "leader completeness: leader {} of term {term} lacks entry {index}, committed in term {}",
                    node + 1,
                    committed.term
                ));
            }
        }
        Ok(())
    }

    /// Checks that the term and vote in a message are durable.
    pub fn sent<S>(&mut self, node: usize, to: ServerId, message: &Message, disk: &Disk<S>) -> Checked {
        let (pre_vote, vote) = match message {
            Message::RequestVote(request) => (request.pre_vote, None),
            Message::RequestVoteResult(result) => {
                (result.pre_vote == Some(true), result.granted.then_some(to))
            }
            _ => (false, None),
        };
        if pre_vote {
            return Ok(());
        }
        let term = message.term();
        // A message may be delayed by the disk, or be one of an earlier term that a C server sends late. But
        // only the leader of a term sends entries in it.
        if matches!(message, Message::AppendEntries(_)) && self.leaders.get(&term) != Some(&node) {
            return Err(format!("server {} sends entries in term {term}, which it did not lead", node + 1));
        }
        if disk.term < term || (disk.term == term && vote.is_some() && disk.voted_for != vote) {
            return Err(format!(
                "server {} speaks of a term or vote that is not durable: {message:?}",
                node + 1
            ));
        }
        match vote {
            Some(candidate) => self.voted(node, term, candidate),
            None => Ok(()),
        }
    }

    /// Checks that entries are on disk when a server wants to read them back.
    pub fn evicted(&self, node: usize, raft: &Raft, (first, last): (Index, Index), disk: &Disk) -> Checked {
        for index in (first.0..=last.0).map(Index) {
            let term = raft.term_at(index);
            if index.0 < disk.first && disk.holds(index.0, Term(0)) {
                // A snapshot has removed the entry from the log, and the server does not know this yet.
                continue;
            }
            if term.is_none() || disk.entry(index.0).map(|entry| entry.term) != term {
                return Err(format!("server {} has entry {index} neither in memory nor on disk", node + 1));
            }
        }
        Ok(())
    }

    /// Checks that a server votes only once in each term, also after restarts.
    fn voted(&mut self, node: usize, term: Term, candidate: ServerId) -> Checked {
        match self.votes.insert((node, term), candidate) {
            Some(other) if other != candidate => {
                Err(format!("server {} voted for {other} and for {candidate} in term {term}", node + 1))
            }
            _ => Ok(()),
        }
    }

    /// Checks that an entry is durable on a server if the newest leader regards it as stored there
    /// (`matchIndex` in figure 3.1 of the dissertation). Only a later leader may have had it removed.
    pub fn matched(&self, leader: &Raft, id: ServerId, holds: impl Fn(u64, Term) -> bool) -> Checked {
        let status = leader.status();
        if !self.leaders.contains_key(&status.term) || status.term < self.highest_term() {
            return Ok(());
        }
        let index = leader.match_index(id);
        match leader.term_at(index) {
            Some(term)
                if status.state == ServerState::Leader && index > Index(0) && !holds(index.0, term) =>
            {
                Err(format!("the leader believes that server {id} has entry {index} of term {term}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks *log matching*: two entries with the same index and term are equal, and so are all entries
    /// before them.
    pub fn appended(
        &mut self,
        node: usize,
        first: Index,
        entries: &[Entry],
        before: Option<Term>,
    ) -> Checked {
        let mut previous = before;
        for (index, entry) in (first.0..).map(Index).zip(entries) {
            let known = self.appended.entry((index, entry.term)).or_insert_with(|| Appended {
                entry: entry.clone(),
                previous,
                alone: Some(node),
            });
            if known.alone == Some(node) {
                // A server that is the only one of its cluster keeps its term when it restarts, and may have
                // lost entries. No other server can have seen them.
                *known = Appended { entry: entry.clone(), previous, alone: Some(node) };
            } else {
                known.alone = None;
            }
            let differs = known.entry != *entry
                || (known.previous.is_some() && previous.is_some() && known.previous != previous);
            if differs {
                return Err(format!(
                    "log matching: server {} appended another entry {index} of term {}",
                    node + 1,
                    entry.term
                ));
            }
            known.previous = known.previous.or(previous);
            previous = Some(entry.term);
        }
        Ok(())
    }

    /// Checks a change of the configuration: no other change is uncommitted, and the leader has committed an
    /// entry of its term, unless it is the only voter.
    pub fn changed(&self, raft: &Raft, first: Index, configuration: &Configuration) -> Checked {
        let status = raft.status();
        let committed = raft.term_at(status.commit_index).is_none_or(|term| term == status.term);
        if !committed && configuration.voters().count() > 1 {
            return Err(format!(
                "a change was made at {first} before term {} committed anything",
                status.term
            ));
        }
        let older = (status.commit_index.0 + 1..first.0).map(Index);
        for index in older {
            if raft.entry(index).is_some_and(|entry| entry.kind == EntryKind::Change) {
                return Err(format!("a change was made at {first} while the one at {index} is uncommitted"));
            }
        }
        Ok(())
    }

    /// Checks *state machine safety*: all servers commit the same entries, and entries that a leader commits
    /// are durable on a quorum.
    pub fn committed<S: Clone + Default>(
        &mut self,
        node: usize,
        raft: &Raft,
        disk: &Disk<S>,
        (from, up_to): (Index, Index),
        leads: Option<(&Configuration, &[&Disk<S>])>,
    ) -> Checked {
        let term = raft.status().term;
        for index in (from.0..=up_to.0).map(Index) {
            let Some(entry) = disk.entry_of(raft, index) else {
                return Err(format!("server {} committed {index} and does not have it", node + 1));
            };
            match self.committed.get(index.0 as usize - 1) {
                Some(known) if known.entry == *entry => {}
                Some(known) => {
                    return Err(format!(
                        "state machine safety: server {} committed at {index}: {entry:?}, not {:?}",
                        node + 1,
                        known.entry
                    ));
                }
                None if self.committed.len() as u64 + 1 == index.0 => {
                    self.add(entry, term);
                }
                None => return Err(format!("server {} skipped entries before {index}", node + 1)),
            }
        }
        match leads {
            Some((configuration, disks)) => durable_on_a_quorum(raft, configuration, up_to, disks),
            None => Ok(()),
        }
    }

    /// Checks that a snapshot contains exactly the entries that were committed at its index, and the
    /// configuration at that index.
    pub fn captured(&self, node: usize, point: &SnapshotPoint, list: &[u64]) -> Checked {
        let older = self.changes.partition_point(|index| *index <= point.index);
        let change = older.checked_sub(1).map(|last| self.changes[last].0 as usize - 1);
        let change = change.map(|position| &self.committed[position].entry.payload);
        if change != Some(&point.configuration.encode()) {
            return Err(format!("server {}: snapshot {} has another configuration", node + 1, point.index));
        }
        if self.list[..self.lengths[point.index.0 as usize - 1]] != *list {
            return Err(format!("server {}: snapshot {} was captured elsewhere", node + 1, point.index));
        }
        Ok(())
    }

    /// Checks that an installed snapshot contains only committed values.
    pub fn installed(&self, node: usize, list: &[u64]) -> Checked {
        if self.list.starts_with(list) {
            return Ok(());
        }
        Err(format!("server {} installed a snapshot of something else", node + 1))
    }
}

/// Checks that the last entry that a leader commits is of its own term (dissertation, section 3.6.2) and
/// durable on a quorum.
fn durable_on_a_quorum<S: Clone + Default>(
    raft: &Raft,
    configuration: &Configuration,
    index: Index,
    disks: &[&Disk<S>],
) -> Checked {
    let Some(term) = raft.term_at(index) else {
        return Err(format!("entry {index} is committed and was dropped"));
    };
    if term != raft.status().term && configuration.voters().count() > 1 {
        return Err(format!("entry {index} of term {term} was committed by counting"));
    }
    let holders = configuration
        .voters()
        .filter(|voter| disks.get(voter.id.0 as usize - 1).is_some_and(|disk| disk.holds(index.0, term)));
    let holders = holders.count();
    if holders < configuration.quorum() {
        return Err(format!("entry {index} was committed when {holders} voters had it on disk"));
    }
    Ok(())
}

/// Returns the value that an entry appends to the list, if any.
fn value_of(entry: &Entry) -> Option<u64> {
    (entry.kind == EntryKind::Command).then(|| value_of_command(&entry.payload)).flatten()
}

/// Returns the value that a command appends to the list, if any.
pub fn value_of_command(command: impl AsRef<[u8]>) -> Option<u64> {
    <[u8; 8]>::try_from(command.as_ref()).ok().map(u64::from_le_bytes)
}
