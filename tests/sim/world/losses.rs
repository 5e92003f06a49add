//! Servers that lose data: their disk is emptied, or replaced by an older copy. Together with the servers
//! that never return, they are always a minority of every configuration that any server knows, until the Raft
//! core trusts them again.
//!
//! A disk is replaced by an older copy only if both have the same term and vote. Nothing can be guaranteed
//! about a forgotten vote before a leader has noticed the loss. So until then, such a server receives no
//! messages of elections.

use super::{Disk, Event, World, trace};
use crate::settings::{id_of, node_of};
use dqlite::internals::raft::{
    Configuration, Entry, EntryKind, Index, Message, Raft, ServerId, SnapshotPoint, Term,
};

/// Server that is the only voter at the beginning, unless all begin together.
const BOOTSTRAP_NODE: usize = 0;

/// Number of election timeouts after the start of a server, during which its leader may still notice the
/// loss.
const LOSS_SETTLED_ELECTIONS: u64 = 20;

/// Loss of data.
#[derive(Debug, Clone)]
pub(super) struct Loss {
    /// Content of the disk before this loss, and before earlier losses from which the server has not
    /// recovered.
    before: Vec<Disk>,
    /// Term of the leader that has noticed the loss.
    noticed: Option<Term>,
    /// Whether the server cannot notice the loss by itself.
    hidden: bool,
    /// Number of entries that were committed at the time of the loss.
    committed: u64,
}

impl super::Node {
    /// Whether the server may have forgotten votes or entries on which others rely.
    pub(super) fn lacks_disk(&self) -> bool {
        self.loss.is_some() || self.disk.has_amnesia || self.raft().is_some_and(Raft::has_amnesia)
    }

    /// Whether the server has ever stored an entry. An entry that was lost counts until the leader of this
    /// term has noticed the loss.
    pub(super) fn has_held(&self, leader_term: Term, index: u64, term: Term) -> bool {
        let lost = |loss: &Loss| {
            loss.noticed != Some(leader_term) && loss.before.iter().any(|disk| disk.holds(index, term))
        };
        self.disk.holds(index, term) || self.loss.as_ref().is_some_and(lost)
    }

    /// Whether the disk has a later term than the lost one, or as many entries.
    fn has_more_than(&self, loss: &Loss) -> bool {
        loss.before.iter().all(|lost| (self.disk.term, self.disk.last()) >= (lost.term, lost.last()))
    }

    /// Returns the disk that counts for a commit in this term. After a loss, this is the lost disk until the
    /// leader has noticed the loss.
    pub(super) fn disk_that_counts(&self, raft: Option<&Raft>, leader_term: Term) -> &Disk {
        static NOTHING: std::sync::LazyLock<Disk> = std::sync::LazyLock::new(Disk::default);
        let trusted = raft.is_some_and(|raft| !raft.has_amnesia());
        match &self.loss {
            // No leader has noticed the loss, and the entries that the server acknowledges are on its disk.
            Some(loss) if loss.hidden && trusted && self.has_more_than(loss) => &self.disk,
            Some(loss) if loss.noticed != Some(leader_term) => {
                // Entries that were on an emptied disk when it was lost again were never acknowledged.
                loss.before.iter().max_by_key(|disk| (disk.term, disk.last())).unwrap_or(&NOTHING)
            }
            // A delayed notice of the leader gives a repaired server amnesia again. Acknowledgements that it
            // has sent before are valid: seed 8870 with 3 seconds.
            None if self.had_loss => &self.disk,
            _ if raft.is_some_and(Raft::has_amnesia) => &NOTHING,
            _ => &self.disk,
        }
    }
}

impl World {
    /// Whether the leader may still find out that the server had lost its log, although its entries are
    /// complete again. A message that proves the loss may be on its way.
    pub(super) fn may_learn_of_loss(&self, node: usize) -> bool {
        let server = &self.nodes[node];
        let settled = server.started + LOSS_SETTLED_ELECTIONS * self.settings.election_ms * 1000;
        server.had_loss && self.now < settled
    }

    /// Returns the configurations in messages that are on their way.
    fn configurations_sent(&self) -> impl Iterator<Item = Configuration> {
        let sent = self.bodies.iter().flatten().filter_map(|event| match event {
            Event::Deliver { message: Message::AppendEntries(append), .. } => Some(append),
            _ => None,
        });
        let waiting =
            self.nodes.iter().flat_map(|node| &node.inbox).filter_map(|(_, message)| match message {
                Message::AppendEntries(append) => Some(append),
                _ => None,
            });
        let changes = sent.chain(waiting).flat_map(|append| &append.entries);
        let changes = changes.filter(|entry| entry.kind == EntryKind::Change);
        changes.map(|entry| Configuration::decode(entry.payload.clone()).unwrap())
    }

    /// Whether every configuration has a majority with intact disks without this server. A configuration
    /// that its leader has already forgotten may still reach another server, and one that waits for read
    /// leases is appended before the leader can learn of the loss: seed 679173884 with 60 seconds.
    fn can_spare(&self, node: usize) -> bool {
        let known = (0..self.nodes.len()).flat_map(|node| self.configurations_of(node));
        let deferred = self.nodes.iter().flat_map(|node| node.granted.deferred.clone());
        let known: Vec<Configuration> = known.chain(self.configurations_sent()).chain(deferred).collect();
        let keeps = |id: ServerId| {
            let other = &self.nodes[node_of(id)];
            node_of(id) != node
                && !other.is_lost()
                && !other.lacks_disk()
                && !self.may_learn_of_loss(node_of(id))
        };
        // A leader that has not noticed the loss yet may make the server a voter.
        let becomes_voter =
            |known: &Configuration| known.contains(id_of(node)) && !known.is_voter(id_of(node));
        let majority = |known: &Configuration| {
            let voters = known.voters().count() + usize::from(becomes_voter(known));
            known.voters().filter(|voter| keeps(voter.id)).count() > voters / 2
        };
        !self.settings.plain[node] && known.iter().all(majority)
    }

    /// Copies a disk, for a later fault that restores the copy.
    pub(super) fn copy_disk(&mut self, node: usize) {
        let mut copy = self.nodes[node].disk.clone();
        copy.queue.clear();
        copy.syncing = 0;
        copy.drops_appends = false;
        if !self.nodes[node].lacks_disk() {
            self.nodes[node].saved = Some(copy);
        }
    }

    /// Crashes a server and empties its disk.
    pub(super) fn wipe(&mut self, node: usize) {
        if !self.can_spare(node) {
            return;
        }
        self.crash(node);
        self.count("disk emptied");
        trace!(self, "the disk of server {} is emptied", node + 1);
        self.lose(node, Disk::new(Vec::new()), false);
    }

    /// Sometimes cuts off the log of the bootstrap node before the configuration that added a second voter.
    /// This is possible only until a snapshot contains that configuration, so other faults would rarely do
    /// it.
    pub(super) fn cut_off_bootstrap_node(&mut self) {
        let disk = &self.nodes[BOOTSTRAP_NODE].disk;
        let has_several_voters = |entry: &Entry| {
            entry.kind == EntryKind::Change
                && Configuration::decode(entry.payload.clone()).unwrap().voters().count() > 1
        };
        let was_alone = |point: &SnapshotPoint| point.configuration.is_sole_voter(id_of(BOOTSTRAP_NODE));
        if !self.settings.together
            && disk.snapshot.as_ref().is_none_or(|(point, _)| was_alone(point))
            && let Some(position) = disk.entries.iter().position(has_several_voters)
            && self.can_spare(BOOTSTRAP_NODE)
            && self.random.permille(300)
        {
            self.cut_off_log(BOOTSTRAP_NODE, position);
        }
    }

    /// Crashes a server and removes the last entries from its disk, which keeps at most `kept_max` entries
    /// unless its snapshot needs more. The store notices this at the start, as after damage, and marks the
    /// server with amnesia.
    pub(super) fn cut_off_log(&mut self, node: usize, kept_max: usize) {
        if !self.can_spare(node) {
            return;
        }
        self.crash(node);
        let mut disk = self.nodes[node].disk.clone();
        let snapshot = disk.snapshot.as_ref().map(|(point, _)| point);
        let least = snapshot.map_or(1, |point| (point.index.0 + 1).saturating_sub(disk.first));
        let most = (kept_max as u64).max(least).min(disk.entries.len() as u64);
        disk.entries.truncate(self.random.between(least.min(most), most) as usize);
        // The store can often read the last configuration in a damaged segment; otherwise it does not start.
        let left = newest_configuration(&disk);
        let lost = newest_configuration(&self.nodes[node].disk);
        let voters = |known: &Option<Configuration>| known.iter().flat_map(Configuration::voters).count();
        if voters(&left) == 0 || voters(&left).max(voters(&lost)) < 2 {
            return;
        }
        disk.has_amnesia = true;
        self.count(if voters(&left) == 1 {
            "log lost since there was one voter"
        } else {
            "end of a log lost"
        });
        trace!(self, "server {} has lost its log after index {}", node + 1, disk.last());
        self.lose(node, disk, false);
    }

    /// Crashes a server and replaces its disk by an older copy.
    pub(super) fn roll_back(&mut self, node: usize) {
        let server = &self.nodes[node];
        let Some(saved) = server.saved.clone() else { return };
        if !self.can_spare(node) || server.lacks_disk() {
            return;
        }
        self.crash(node);
        let disk = &self.nodes[node].disk;
        if (saved.term, saved.voted_for) != (disk.term, disk.voted_for) || saved.last() >= disk.last() {
            return;
        }
        // A server whose copy is from the time when it was the only voter would lead at once, without knowing
        // the others.
        if newest_configuration(&saved).is_none_or(|configuration| configuration.is_sole_voter(id_of(node))) {
            return;
        }
        self.count("disk put back to an older state");
        trace!(self, "the disk of server {} is put back to index {}", node + 1, saved.last());
        self.lose(node, saved, true);
    }

    fn lose(&mut self, node: usize, disk: Disk, hidden: bool) {
        let server = &mut self.nodes[node];
        let lost = std::mem::replace(&mut server.disk, disk);
        let mut before = server.loss.take().map_or(Vec::new(), |loss| loss.before);
        before.push(lost);
        server.loss = Some(Loss { before, noticed: None, hidden, committed: self.checker.committed_len() });
        server.saved = None;
        self.checker.forgot_votes(node);
    }

    /// Records that a leader has noticed the loss of a log.
    pub(super) fn noticed_loss(&mut self, leader: usize, id: ServerId, term: Term) {
        self.count("loss of a log noticed");
        let server = &mut self.nodes[node_of(id)];
        match &mut server.loss {
            Some(loss) => loss.noticed = Some(term),
            // A message that proves the loss may arrive after the snapshot that has ended it.
            None if server.had_loss => self.count("loss of a log noticed after its end"),
            None => self.fail(format!("server {} believes that {id} has lost its log", leader + 1)),
        }
    }

    /// Checks that a server whose amnesia ends has all that was committed before its loss. C leaders cannot
    /// ensure that.
    pub(super) fn check_end_of_amnesia(&mut self, node: usize, raft: &Raft) {
        let committed = self.nodes[node].loss.as_ref().map_or(0, |loss| loss.committed);
        if raft.status().last_index.0 < committed && !self.settings.plain.contains(&true) {
            self.fail(format!("the amnesia of server {} ends before it has entry {committed}", node + 1));
        }
    }

    /// Records that the Raft core trusts a server again.
    pub(super) fn regained_past(&mut self, node: usize) {
        let server = &mut self.nodes[node];
        if server.loss.take().is_some() {
            server.had_loss = true;
            self.count("server trusted again after a loss");
        }
    }

    /// Ends a loss that only a leader could have noticed, if the disk has all entries again.
    pub(super) fn may_have_caught_up(&mut self, node: usize) {
        let committed = self.checker.committed_len();
        let server = &self.nodes[node];
        let (Some(Loss { before, hidden: true, .. }), Some(raft)) = (&server.loss, server.raft()) else {
            return;
        };
        let lost = before.last().expect("a loss is of a disk");
        let same = server.disk.holds(lost.last(), lost.last_term());
        let newer = server.disk.term > lost.term && raft.status().commit_index >= Index(committed);
        if !raft.has_amnesia() && (same || newer) {
            self.count("older disk that caught up before it was noticed");
            self.nodes[node].loss = None;
            self.nodes[node].had_loss = true;
        }
    }

    /// Whether a message was sent to an earlier process, by a server that relies on connections.
    pub(super) fn is_of_another_process(&self, from: usize, to: usize, sent: u64) -> bool {
        self.settings.plain[from] && self.nodes[to].lacks_disk() && sent < self.nodes[to].started
    }

    /// Whether a message of an election must be dropped, because a server has a loss that no leader has
    /// noticed.
    pub(super) fn holds_back_vote(&self, from: usize, to: usize, message: &Message) -> bool {
        let hidden = |node: usize| {
            let server = &self.nodes[node];
            server.loss.as_ref().is_some_and(|loss| loss.hidden)
                && server.raft().is_some_and(|raft| !raft.has_amnesia())
        };
        let elects = match message {
            Message::RequestVote(request) => request.asks_log_end.is_none(),
            Message::RequestVoteResult(result) => !result.log_lost && result.log_end.is_none(),
            Message::TimeoutNow(_) => true,
            _ => false,
        };
        elects && (hidden(from) || hidden(to))
    }

    /// Completes a message of a C server, which always sends all entries to the end of its log. Only servers
    /// with amnesia rely on this. If the sender has dropped some of the entries, the message is sent as it is
    /// if it will be refused, and otherwise not at all.
    pub(super) fn as_whole(&self, from: usize, to: usize, message: Message) -> Option<Message> {
        let sender = self.nodes[from].raft();
        let receiver = self.nodes[to].raft();
        let relies = receiver.is_none_or(Raft::has_amnesia);
        let Message::AppendEntries(mut append) = message else { return Some(message) };
        let raft = match sender {
            Some(raft) if relies => raft,
            _ => return Some(Message::AppendEntries(append)),
        };
        let end = append.prev_index.0 + append.entries.len() as u64;
        let entry = |index| raft.entry(Index(index)).or_else(|| self.nodes[from].disk.entry(index)).cloned();
        let missing: Option<Vec<Entry>> = (end + 1..=raft.status().last_index.0).map(entry).collect();
        let is_refused = receiver.is_some_and(|raft| raft.status().last_index < append.prev_index);
        append.entries.extend(missing.or(is_refused.then(Vec::new))?);
        Some(Message::AppendEntries(append))
    }

    /// Whether a voter has lost its disk. No other voter may be taken away then.
    pub(super) fn is_short_of_disks(&self) -> bool {
        let lacks = |node: &usize| self.nodes[*node].lacks_disk();
        let votes = |node: usize| self.configurations_of(node).any(|known| known.is_voter(id_of(node)));
        (0..self.nodes.len()).filter(lacks).any(votes) || self.nodes.iter().any(|node| node.loss.is_some())
    }
}

/// Returns the newest configuration on a disk.
fn newest_configuration(disk: &Disk) -> Option<Configuration> {
    let change = disk.entries.iter().rev().find(|entry| entry.kind == EntryKind::Change);
    let change = change.map(|entry| Configuration::decode(entry.payload.clone()).unwrap());
    change.or(disk.snapshot.as_ref().map(|(point, _)| point.configuration.clone()))
}
