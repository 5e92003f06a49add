//! Tests of the replica with ports that record their calls, and a list of numbers as the state machine.

use super::*;
use crate::config::{APPLY_READ_ATTEMPTS_MAX, APPLY_READ_RETRY_MS};
use crate::db::RequestRefusal;
use crate::node::testing::core_options;
use crate::raft::message::{AppendEntries, Message};
use crate::raft::{
    Configuration, ConfiguredServer, Entry, PeerIdentity, RaftOptions, RaftRefusal, RaftRole, ServerId,
    SnapshotData, Stamp, StoredLog, Term,
};
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::VecDeque;

/// Number of a proposal, read or order, and its result.
type Answer = (u64, Result<(), RequestRefusal>);

/// State machine whose commands and proposals are numbers. Proposal 13 is void.
#[derive(Default)]
struct List {
    values: Vec<u64>,
    is_busy: bool,
    leads: bool,
    is_ready: bool,
    answers: Vec<Answer>,
    fault: Option<String>,
}

impl StateMachine for List {
    type Proposal = u64;
    type ReplyTo = u64;
    type Snapshot = Vec<u64>;

    fn command(proposal: &u64) -> Bytes {
        Bytes::copy_from_slice(&proposal.to_le_bytes())
    }

    fn is_void(&self, proposal: &u64) -> bool {
        *proposal == 13
    }

    fn publish(&mut self, proposal: u64) -> Result<(), ReplicaFault> {
        self.values.push(proposal);
        self.answers.push((proposal, Ok(())));
        Ok(())
    }

    fn void(&mut self, _: &u64) {}

    fn refuse(&mut self, proposal: u64, why: RequestRefusal) {
        self.answers.push((proposal, Err(why)));
    }

    fn apply(&mut self, command: &Bytes) -> Result<bool, ReplicaFault> {
        if !self.is_busy {
            self.values.push(u64::from_le_bytes(command[..].try_into().expect("eight bytes")));
        }
        Ok(!self.is_busy)
    }

    fn answer(&mut self, reply_to: u64, result: Result<(), RaftRefusal>) {
        self.answers.push((reply_to, result.map_err(refused)));
    }

    fn capture(&self) -> Vec<u64> {
        self.values.clone()
    }

    fn restore(&mut self, snapshot: &Vec<u64>) -> Result<bool, ReplicaFault> {
        if !self.is_busy {
            self.values.clone_from(snapshot);
        }
        Ok(!self.is_busy)
    }

    fn begin_leading(&mut self) {
        self.leads = true;
    }

    fn end_leading(&mut self, unfinished: impl Iterator<Item = u64>) {
        self.leads = false;
        self.answers.extend(unfinished.map(|proposal| (proposal, Err(RequestRefusal::LeadershipLost))));
    }

    fn set_ready(&mut self, is_ready: bool, _: Option<Time>) {
        self.is_ready = is_ready;
    }

    fn set_transferring(&mut self, _: bool) {}
    fn set_space_low(&mut self, _: bool) {}

    fn fault(&self) -> Option<String> {
        self.fault.clone()
    }
}

/// Recorded call of a port.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Asked {
    Persist(Seq),
    Append(Vec<u64>, Seq),
    Truncate(Index),
    Resume,
    Send(ServerId, Message),
    SendAgain(ServerId),
    Read(SnapshotPoint),
    Install(SnapshotPoint),
    Store(Index, Vec<u64>),
    /// Entries from the first index to at most the last one.
    Entries(ServerId, Index, Index),
    Other,
}

#[derive(Default)]
struct Recorder {
    asked: Vec<Asked>,
    requests: VecDeque<ReplicaRequest<List>>,
    held: HeldMessages<(ServerId, Message)>,
    left: RefCell<Vec<Message>>,
    /// Whether the connections of waiting messages were removed.
    is_cut: bool,
}

impl Ports<List> for Recorder {
    type Held = (ServerId, Message);
    type Spooled = ();

    fn disk_has_room(&self) -> bool {
        true
    }

    fn persist_vote(&mut self, _: Term, _: Option<ServerId>, seq: Seq) {
        self.asked.push(Asked::Persist(seq));
    }

    fn persist_amnesia(&mut self, _: bool, seq: Seq) {
        self.asked.push(Asked::Persist(seq));
    }

    fn append(&mut self, _: Index, entries: Vec<Entry>, seq: Seq) {
        let commands = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
        let value = |entry: &Entry| u64::from_le_bytes(entry.payload[..].try_into().expect("eight bytes"));
        self.asked.push(Asked::Append(commands.map(value).collect(), seq));
    }

    fn truncate(&mut self, from: Index, _: Seq) {
        self.asked.push(Asked::Truncate(from));
    }

    fn resume_appends(&mut self) {
        self.asked.push(Asked::Resume);
    }

    fn read_entries(&mut self, to: ServerId, first: Index, last: Index) {
        self.asked.push(Asked::Entries(to, first, last));
    }

    fn send(&mut self, to: ServerId, _: &str, message: Message) {
        self.asked.push(Asked::Send(to, message));
    }

    fn prepare(&mut self, to: ServerId, _: String, message: Message) -> (ServerId, Message) {
        (to, message)
    }

    fn held(&self) -> &HeldMessages<(ServerId, Message)> {
        &self.held
    }

    fn send_held(&self, message: (ServerId, Message)) -> Option<(ServerId, Message)> {
        if self.is_cut {
            return Some(message);
        }
        self.left.borrow_mut().push(message.1);
        None
    }

    fn send_again(&mut self, message: (ServerId, Message)) {
        self.asked.push(Asked::SendAgain(message.0));
    }

    fn store_snapshot(&mut self, point: SnapshotPoint, content: Vec<u64>) {
        self.asked.push(Asked::Store(point.index, content));
    }

    fn open_snapshot(&mut self, _: ServerId, _: String, _: Term, _: Index) {
        self.asked.push(Asked::Other);
    }

    fn send_snapshot(&mut self, to: ServerId, _: &str, message: InstallSnapshot) {
        self.asked.push(Asked::Send(to, Message::InstallSnapshot(message)));
    }

    fn read_snapshot(&mut self, point: SnapshotPoint, _: SnapshotData) -> Result<(), ReplicaFault> {
        self.asked.push(Asked::Read(point));
        Ok(())
    }

    fn install_snapshot(&mut self, point: SnapshotPoint, (): ()) {
        self.asked.push(Asked::Install(point));
    }

    fn next_request(&mut self) -> Option<ReplicaRequest<List>> {
        self.requests.pop_front()
    }

    fn observe(&mut self, _: &Replica<List>, _: &Output) {}
}

/// Server 1 of a cluster of voters: its replica and its ports.
struct Scene {
    replica: Replica<List>,
    ports: Recorder,
}

impl Scene {
    fn new(voters: u64) -> Scene {
        let mut scene = Scene::with_log(StoredLog::new(Index(1), vec![bootstrap_entry(voters)]));
        scene.disk_is_done();
        scene.ports.asked.clear();
        scene
    }

    fn with_log(log: StoredLog) -> Scene {
        // Snapshots are taken on demand only, and from the third entry on.
        let options = RaftOptions {
            address: "s1".into(),
            log_memory_bytes: 1 << 20,
            gives_up_commits: false,
            snapshot_threshold: 3,
            snapshot_log_bytes: 1 << 30..=1 << 30,
            snapshot_trailing: 1000,
            ..core_options()
        };
        let start = Start {
            term: Term(1),
            voted_for: None,
            snapshot: None,
            snapshot_bytes: 0,
            log,
            has_amnesia: false,
            has_losses: false,
            has_lease_mark: false,
            recorded_commits: Default::default(),
        };
        let mut scene = Scene {
            replica: Replica::new(Raft::new(options, 1), List::default()),
            ports: Recorder::default(),
        };
        scene.replica.start(&mut scene.ports, Time(0), start, None).expect("a sound disk");
        scene
    }

    fn handle(&mut self, event: ReplicaEvent<List, ()>) {
        self.replica.handle(&mut self.ports, Time(0), event).expect("no fault");
    }

    /// Reports an event like the disk thread. Returns whether the Raft thread is woken for it.
    fn disk_reports(&mut self, event: store::StoreEvent) -> bool {
        let ports = &self.ports;
        let is_woken = ports.held.report(&event, |message| ports.send_held(message));
        if is_woken {
            self.handle(ReplicaEvent::Disk(event));
        }
        is_woken
    }

    /// Reports that all recorded disk requests are durable.
    fn disk_is_done(&mut self) {
        let seq = |asked: &Asked| match asked {
            Asked::Persist(seq) | Asked::Append(_, seq) => Some(*seq),
            _ => None,
        };
        if let Some(seq) = self.ports.asked.iter().filter_map(seq).max() {
            self.disk_reports(store::StoreEvent::Persisted { seq });
        }
    }

    /// Delivers entries from server 2, the leader of term 2. They follow the first entry.
    fn receive_entries(&mut self, commands: &[u64], commit: u64) {
        let entry =
            |command| Entry { term: Term(2), kind: EntryKind::Command, payload: List::command(command) };
        let message = Message::AppendEntries(AppendEntries {
            term: Term(2),
            prev_index: Index(1),
            prev_term: Term(1),
            leader_commit: Index(commit),
            entries: commands.iter().map(entry).collect(),
            stamp: Stamp(0),
        });
        self.handle(ReplicaEvent::Received {
            from: PeerIdentity { id: ServerId(2), address: "s2".into() },
            message,
        });
    }

    fn answers(&mut self) -> Vec<Answer> {
        std::mem::take(&mut self.replica.machine_mut().answers)
    }

    fn asked(&mut self) -> Vec<Asked> {
        std::mem::take(&mut self.ports.asked)
    }

    /// Returns the first indexes of the entries that the replica wants to read for itself.
    fn reads(&mut self) -> Vec<u64> {
        let first = |asked| match asked {
            Asked::Entries(ServerId(1), first, Index(6)) => Some(first.0),
            _ => None,
        };
        self.asked().into_iter().filter_map(first).collect()
    }

    fn left(&self) -> usize {
        self.ports.left.take().len()
    }
}

fn bootstrap_entry(voters: u64) -> Entry {
    Entry { term: Term(1), kind: EntryKind::Change, payload: configuration(voters).encode() }
}

fn configuration(voters: u64) -> Configuration {
    let server = |id| ConfiguredServer { id: ServerId(id), address: format!("s{id}"), role: RaftRole::Voter };
    Configuration { servers: (1..=voters).map(server).collect() }
}

fn no_space() -> store::Error {
    store::Error::NoSpace(String::new())
}

#[test]
fn commands_that_wait_together_share_one_disk_request_and_are_answered_in_order() {
    let mut scene = Scene::new(1);
    assert!(scene.replica.machine().leads && scene.replica.machine().is_ready);
    scene.ports.requests.extend([
        ReplicaRequest::Propose(8),
        ReplicaRequest::Propose(13),
        ReplicaRequest::Read(50),
    ]);
    scene.ports.requests.push_back(ReplicaRequest::Propose(9));
    scene.handle(ReplicaEvent::Request(ReplicaRequest::Propose(7)));
    let [Asked::Append(commands, _)] = &scene.ports.asked[..] else { panic!("{:?}", scene.ports.asked) };
    assert_eq!(*commands, [7, 8]);
    assert_eq!(scene.ports.requests.len(), 1, "the proposal after a read is not handled with the others");
    assert_eq!(scene.answers(), [(13, Err(RequestRefusal::NotLeader)), (50, Ok(()))], "nothing is durable");
    scene.disk_is_done();
    assert_eq!(scene.answers(), [(7, Ok(())), (8, Ok(()))]);
    assert_eq!(scene.replica.machine().values, [7, 8]);
}

#[test]
fn the_disk_thread_sends_an_acknowledgement_and_the_replica_learns_of_it_later() {
    let mut scene = Scene::new(2);
    scene.receive_entries(&[5], 1);
    assert_eq!(scene.left(), 0, "nothing is durable");
    assert!(!scene.ports.asked.iter().any(|asked| matches!(asked, Asked::Send(..))));
    let Some(Asked::Append(_, seq)) = scene.asked().pop() else { panic!("no append") };
    assert!(
        !scene.disk_reports(store::StoreEvent::Persisted { seq }),
        "the Raft thread is not woken for that"
    );
    assert_eq!(scene.left(), 1);
    assert_eq!(scene.replica.core().status().persisted_index, Index(1));
    scene.receive_entries(&[5], 2);
    assert_eq!(scene.replica.core().status().persisted_index, Index(2), "before the next event");
    assert_eq!(scene.replica.machine().values, [5]);
}

#[test]
fn an_acknowledgement_whose_connection_was_removed_is_sent_on_another_one() {
    let mut scene = Scene::new(2);
    scene.receive_entries(&[5], 1);
    scene.ports.is_cut = true;
    scene.disk_is_done();
    assert!(scene.asked().contains(&Asked::SendAgain(ServerId(2))));
}

#[test]
fn entries_that_a_full_disk_dropped_are_never_acknowledged() {
    let mut scene = Scene::new(2);
    scene.receive_entries(&[5], 1);
    let Some(Asked::Append(_, seq)) = scene.asked().pop() else { panic!("no append") };
    scene.disk_reports(store::StoreEvent::Full { seq, stored: Index(1), error: no_space() });
    assert_eq!(scene.asked()[0], Asked::Resume);
    // A later request, such as a vote, is durable.
    let ports = &scene.ports;
    ports.held.report(&store::StoreEvent::Persisted { seq: seq.next() }, |message| ports.send_held(message));
    assert_eq!(scene.left(), 0);
}

#[test]
fn sessions_are_told_that_a_full_disk_took_nothing() {
    let mut scene = Scene::new(1);
    scene.handle(ReplicaEvent::Request(ReplicaRequest::Propose(7)));
    let Some(Asked::Append(_, seq)) = scene.asked().pop() else { panic!("no append") };
    scene.disk_reports(store::StoreEvent::Full { seq, stored: Index(1), error: no_space() });
    assert_eq!(scene.answers(), [(7, Err(RequestRefusal::DiskFull))]);
}

#[test]
fn a_refusal_reaches_proposals_behind_others_that_wait_to_be_applied() {
    let mut proposals = Proposals::default();
    let mut machine = List::default();
    for number in 1..=3 {
        proposals.gather(number, &mut machine);
        proposals.accept(Token(number), Index(number), Term(1));
    }
    proposals.end(Token(2), Err(RaftRefusal::DiskFull), &mut machine);
    proposals.end(Token(3), Err(RaftRefusal::DiskFull), &mut machine);
    assert_eq!(machine.answers, [(2, Err(RequestRefusal::DiskFull)), (3, Err(RequestRefusal::DiskFull))]);
    // The next proposal gets the index of the refused one.
    let entry = Entry { term: Term(1), kind: EntryKind::Command, payload: List::command(&4) };
    assert_eq!(proposals.take_own(Index(1), &entry), Some(1));
    assert_eq!(proposals.take_own(Index(2), &entry), None);
}

#[test]
fn entries_that_a_session_blocks_are_applied_later_and_not_reported_before() {
    let mut scene = Scene::new(2);
    scene.replica.machine_mut().is_busy = true;
    scene.receive_entries(&[5, 6], 3);
    scene.disk_is_done();
    scene.receive_entries(&[], 3);
    assert_eq!(scene.replica.core().status().applied_index, Index(1));
    assert!(scene.replica.awaits(true).retry);
    scene.replica.machine_mut().is_busy = false;
    scene.handle(ReplicaEvent::Retry);
    assert_eq!(scene.replica.machine().values, [5, 6]);
    assert_eq!(scene.replica.core().status().applied_index, Index(3));
    assert!(!scene.replica.awaits(true).retry);
}

#[test]
fn messages_wait_for_the_disk_and_requests_for_a_transfer_too() {
    let mut scene = Scene::new(1);
    let AcceptedEvents { messages, requests, .. } = scene.replica.awaits(false);
    assert!(!messages && !requests);
    // No other voter exists, so the transfer fails at once, and requests are accepted again.
    scene.handle(ReplicaEvent::Admin(AdminAction::Transfer(None), 70));
    assert_eq!(scene.answers(), [(70, Err(RequestRefusal::LeadershipLost))]);
    assert!(scene.replica.awaits(true).requests);
}

#[test]
fn a_snapshot_is_in_memory_then_on_disk_then_in_the_state_machine() {
    let mut scene = Scene::new(2);
    let point = SnapshotPoint {
        index: Index(9),
        term: Term(2),
        configuration: configuration(2),
        configuration_index: Index(1),
    };
    let message = Message::InstallSnapshot(InstallSnapshot {
        term: Term(2),
        last_index: point.index,
        last_term: point.term,
        configuration_index: point.configuration_index,
        configuration: point.configuration.clone(),
        data: SnapshotData::new(Bytes::new()),
    });
    scene.handle(ReplicaEvent::Received {
        from: PeerIdentity { id: ServerId(2), address: "s2".into() },
        message,
    });
    scene.disk_is_done();
    assert!(scene.asked().contains(&Asked::Read(point.clone())));
    let content = ();
    let snapshot = Ok(vec![1, 2]);
    scene.handle(ReplicaEvent::SnapshotRead(SnapshotRead { point: point.clone(), content, snapshot }));
    assert_eq!(scene.asked(), [Asked::Install(point.clone())]);
    assert!(scene.replica.machine().values.is_empty(), "the snapshot is stored on disk first");
    scene.replica.machine_mut().is_busy = true;
    scene.disk_reports(store::StoreEvent::SnapshotInstalled { index: point.index });
    assert!(scene.replica.is_installing() && scene.replica.awaits(true).retry);
    scene.replica.machine_mut().is_busy = false;
    scene.handle(ReplicaEvent::Retry);
    assert_eq!(scene.replica.machine().values, [1, 2]);
    assert_eq!(scene.replica.core().status().applied_index, point.index);
}

#[test]
fn a_snapshot_on_demand_contains_what_the_disk_has_just_committed() {
    let mut scene = Scene::new(1);
    for value in [5, 6] {
        scene.handle(ReplicaEvent::Request(ReplicaRequest::Propose(value)));
        scene.disk_is_done();
    }
    scene.handle(ReplicaEvent::Request(ReplicaRequest::Propose(7)));
    let Some(Asked::Append(_, seq)) = scene.asked().pop() else { panic!("no append") };
    // The disk thread has recorded that the entries are durable, but its report comes after the next event.
    assert!(scene.ports.held.report(&store::StoreEvent::Persisted { seq }, Some));
    scene.handle(ReplicaEvent::SnapshotDamaged);
    assert_eq!(scene.asked(), [Asked::Store(Index(4), vec![5, 6, 7])]);
}

#[test]
fn sessions_that_wait_when_leadership_ends_are_told_that_the_outcome_is_unknown() {
    let mut scene = Scene::new(1);
    scene.handle(ReplicaEvent::Request(ReplicaRequest::Propose(7)));
    scene.replica.end();
    assert_eq!(scene.answers(), [(7, Err(RequestRefusal::LeadershipLost))]);
}

#[test]
fn a_server_that_does_not_lead_refuses_proposals_and_keeps_none() {
    let mut scene = Scene::new(2);
    scene.handle(ReplicaEvent::Request(ReplicaRequest::Propose(7)));
    assert_eq!(scene.answers(), [(7, Err(RequestRefusal::NotLeader))]);
    scene.handle(ReplicaEvent::Request(ReplicaRequest::Propose(8)));
    assert_eq!(scene.answers(), [(8, Err(RequestRefusal::NotLeader))]);
}

#[test]
fn nothing_happens_after_a_fault() {
    let mut scene = Scene::new(1);
    scene.replica.machine_mut().fault = Some("broken".into());
    let fault = Err(ReplicaFault("broken".into()));
    let mut handle = |event| scene.replica.handle(&mut scene.ports, Time(0), event);
    assert_eq!(handle(ReplicaEvent::Deadline), fault);
    assert_eq!(handle(ReplicaEvent::Request(ReplicaRequest::Propose(7))), fault);
    assert_eq!(scene.asked().len(), 0);
}

/// Starts the only server of a cluster with the commands 2 to 6, of which only the last one is in memory.
/// Returns the entries as well.
fn start_with_long_log() -> (Scene, Vec<Entry>) {
    let command = |n: u64| Entry { term: Term(1), kind: EntryKind::Command, payload: List::command(&n) };
    let entries: Vec<Entry> = std::iter::once(bootstrap_entry(1)).chain((2..=6).map(command)).collect();
    let mut log = StoredLog::new(Index(1), entries.clone());
    log.evict(entries[5].size_in_memory());
    (Scene::with_log(log), entries)
}

fn own_entries(entries: &[Entry]) -> ReplicaEvent<List, ()> {
    ReplicaEvent::EntriesRead { to: ServerId(1), entries: entries.to_vec() }
}

#[test]
fn committed_entries_that_are_not_in_memory_are_read_in_pieces_and_applied_in_order() {
    let (mut scene, entries) = start_with_long_log();
    assert_eq!(scene.reads(), [1]);
    assert!(scene.replica.machine().leads && !scene.replica.machine().is_ready);
    scene.handle(own_entries(&entries[..3]));
    assert_eq!(scene.reads(), [4], "the next piece is read while this one is applied");
    assert_eq!(scene.replica.machine().values, [2, 3]);
    scene.replica.machine_mut().is_busy = true;
    scene.handle(own_entries(&entries[3..4]));
    assert_eq!(scene.reads(), [5]);
    scene.handle(own_entries(&entries[4..5]));
    scene.handle(ReplicaEvent::Retry);
    assert_eq!(scene.replica.machine().values, [2, 3], "a session blocks the databases");
    assert_eq!(scene.reads(), [0; 0], "one piece waits already");
    scene.replica.machine_mut().is_busy = false;
    scene.handle(ReplicaEvent::Retry);
    assert_eq!(scene.replica.machine().values, [2, 3, 4, 5, 6]);
    assert!(scene.replica.machine().is_ready);
    assert_eq!(scene.reads(), [0; 0]);
}

#[test]
fn a_read_that_fails_or_returns_other_entries_is_retried_until_the_node_gives_up() {
    let (mut scene, entries) = start_with_long_log();
    let other = Entry { term: Term(9), ..entries[0].clone() };
    for (attempt, wrong) in (1..).zip([vec![], vec![other], vec![]]) {
        assert_eq!(scene.reads(), [1]);
        scene.handle(own_entries(&wrong));
        assert!(scene.replica.awaits(true).retry);
        assert_eq!(scene.reads(), [0; 0], "too early");
        let later = Time(attempt * APPLY_READ_RETRY_MS);
        scene.replica.handle(&mut scene.ports, later, ReplicaEvent::Retry).expect("no fault");
        assert!(!scene.replica.awaits(true).retry);
    }
    let mut now = Time(3 * APPLY_READ_RETRY_MS);
    for _ in 3..APPLY_READ_ATTEMPTS_MAX {
        scene.replica.handle(&mut scene.ports, now, own_entries(&[])).expect("no fault");
        now = Time(now.0 + APPLY_READ_RETRY_MS);
        scene.replica.handle(&mut scene.ports, now, ReplicaEvent::Retry).expect("no fault");
    }
    let ReplicaFault(fault) = scene.replica.handle(&mut scene.ports, now, own_entries(&[])).unwrap_err();
    assert_eq!(fault, "committed entry 1 cannot be read from the disk");
    assert_eq!(scene.replica.machine().values, [0; 0]);
}

/// Seed 1087 of the simulator with databases showed this.
#[test]
fn a_failed_read_is_not_retried_after_a_snapshot_has_replaced_its_entries() {
    let (mut scene, _) = start_with_long_log();
    scene.handle(own_entries(&[]));
    assert!(scene.replica.awaits(true).retry);
    assert_eq!(scene.replica.restore(Index(6), &vec![2, 3, 4, 5, 6]), Ok(true));
    assert!(!scene.replica.awaits(true).retry);
}

#[test]
fn a_follower_whose_databases_are_blocked_keeps_only_a_part_of_its_log_in_memory() {
    let mut scene = Scene::new(3);
    scene.replica.machine_mut().is_busy = true;
    let commands: Vec<u64> = (100..40_000).collect();
    scene.receive_entries(&commands, 1 + commands.len() as u64);
    scene.disk_is_done();
    assert!(scene.replica.core().entry(Index(2)).is_some());
    scene.receive_entries(&[], 1);
    assert!(scene.replica.core().entry(Index(2)).is_none());
    let read = Asked::Entries(ServerId(1), Index(2), scene.replica.committed());
    assert!(scene.asked().contains(&read), "the entries come back from the disk");
}

#[test]
fn a_leader_keeps_more_of_its_log_in_memory_while_a_client_follows_it() {
    for is_followed in [false, true] {
        let mut scene = Scene::new(1);
        if is_followed {
            scene.handle(ReplicaEvent::LogFollowed { after: Index(1) });
        }
        (100..3000).for_each(|number| scene.handle(ReplicaEvent::Request(ReplicaRequest::Propose(number))));
        scene.disk_is_done();
        assert_eq!(scene.replica.core().entry(Index(5)).is_some(), is_followed);
    }
}
