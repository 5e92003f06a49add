//! Servers that a forced recovery has left out return with their old directories.

use crate::support::*;
use dqlite::internals::raft::{
    Configuration, ConfiguredServer, Entry, EntryKind, RaftRole, Seq, ServerId, Term,
};
use dqlite::internals::store::{AutoRecovery, DataDirectory, IdFile, Store, StoreOptions};
use std::fs;

const ROWS: &str = "SELECT group_concat(v) FROM t";

/// Returns the id in the directory, once the servers have agreed on it.
fn cluster_id(node: &TestNode) -> Option<String> {
    let record = IdFile::read_in(node.directory.path()).ok()??;
    (record.is_settled && record.unconfirmed_servers.is_empty()).then(|| record.lineage.id.to_string())
}

fn wait_for_one_id(cluster: &Cluster) {
    wait_until("one id", || {
        let ids: Vec<_> = cluster.running().map(cluster_id).collect();
        ids.iter().all(|id| id.is_some() && *id == ids[0])
    });
}

/// Returns a stopped cluster of three voters, whose table has the row "old".
fn stopped_cluster() -> Cluster {
    let mut cluster = Cluster::of(3);
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t AS SELECT 'old' AS v");
    cluster.converge();
    wait_for_one_id(&cluster);
    cluster.iter_mut().for_each(TestNode::stop);
    cluster
}

/// Executes SQL that is safe to execute twice on whichever of `nodes` leads.
fn exec_on(nodes: &[TestNode], sql: &str) {
    let is_done = |node: &TestNode| RawClient::open_at(node.address, "test.db")?.exec(sql);
    wait_until("a leader", || nodes.iter().any(|node| is_done(node).is_ok()));
}

/// Recovers the server alone, starts it, and adds the row "new".
fn recover_alone(node: &mut TestNode) {
    node.recover(&[(node.id, node.address)]);
    node.start();
    exec_on(std::slice::from_ref(node), "INSERT INTO t SELECT 'new' EXCEPT SELECT v FROM t");
}

fn add(leader: &TestNode, member: &TestNode, role: u64) {
    let mut client = leader.connect();
    // A leader that has just been elected refuses changes for a moment.
    wait_until("the addition", || client.add(member.id, member.address));
    if role != SPARE {
        client.assign(member.id, role).unwrap();
    }
}

fn with_roles(nodes: &[TestNode], roles: &[RaftRole]) -> Configuration {
    let listed = |(node, role): (&TestNode, &RaftRole)| ConfiguredServer {
        id: ServerId(node.id),
        address: node.address.to_string(),
        role: *role,
    };
    Configuration { servers: nodes.iter().zip(roles).map(listed).collect() }
}

fn has_alarm(node: &TestNode) -> bool {
    !node.open("test.db").query("SELECT 1 FROM dqlite_status WHERE lost_commits <> ''").unwrap().is_empty()
}

#[test]
fn members_whose_logs_are_prefixes_rejoin_without_an_alarm_after_two_recoveries() {
    let mut cluster = stopped_cluster();
    recover_alone(&mut cluster[1]);
    cluster[1].stop();
    recover_alone(&mut cluster[1]);
    // The bootstrap node must not take the recovered cluster for a split brain.
    cluster[0].start();
    add(&cluster[1], &cluster[0], VOTER);
    cluster.transfer(1, 0);
    // A spare rejoins too, at a leader that was not recovered, and keeps the id over a restart.
    cluster[2].start();
    add(&cluster[0], &cluster[2], SPARE);
    wait_for_one_id(&cluster);
    cluster[2].restart();
    cluster.admit(3, cluster[2].address, VOTER);
    cluster.converge();
    for node in [&cluster[0], &cluster[2]] {
        assert!(node.has("removed-1/metadata1") && node.files("dropped-").is_empty());
    }
    cluster[1].stop();
    assert_eq!(cluster.on_leader(|leader| leader.query(ROWS)), [[Cell::Text("old,new".into())]]);
    assert!(!has_alarm(cluster.leader()));
}

#[test]
fn old_voters_with_a_leader_a_higher_term_and_snapshots_of_their_own_rejoin_and_keep_their_writes_aside() {
    let mut cluster = stopped_cluster();
    recover_alone(&mut cluster[0]);
    let recovered_term = cluster[0].open("test.db").integer("SELECT term FROM dqlite_status");
    for node in &mut cluster[1..] {
        for name in ["metadata1", "metadata2"] {
            let mut metadata = fs::read(node.path(name)).unwrap();
            metadata[16..24].copy_from_slice(&5_000_000_u64.to_le_bytes());
            metadata[24..].fill(0);
            fs::write(node.path(name), metadata).unwrap();
        }
        node.start();
    }
    exec_on(&cluster[1..], "CREATE TABLE IF NOT EXISTS stray AS SELECT 0 AS n");
    while cluster[1..].iter().any(|node| node.snapshots().is_empty()) {
        exec_on(&cluster[1..], "UPDATE stray SET n = n + 1");
    }
    // The leader of the old voters rejoins first.
    let first = wait_until("their leader", || (1..3).find(|n| cluster[*n].leader_id() == cluster[*n].id));
    for n in [first, 3 - first] {
        add(&cluster[0], &cluster[n], VOTER);
    }
    cluster.converge();
    assert_eq!(cluster[0].open("test.db").integer("SELECT term FROM dqlite_status"), recovered_term);
    cluster.transfer(0, first);
    assert!(has_alarm(&cluster[first]));
    cluster.iter_mut().for_each(TestNode::stop);
    cluster[1..].iter_mut().for_each(TestNode::start);
    assert_eq!(cluster.on_leader(|leader| leader.query(ROWS)), [[Cell::Text("old,new".into())]]);
    assert_eq!(cluster.integer("SELECT count(*) FROM sqlite_schema"), 1);

    let mut reader = Cluster::builder().node(9);
    let [dropped] = &cluster[first].files("dropped-")[..] else { panic!("not one folder") };
    for file in fs::read_dir(dropped).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), reader.directory.path().join(file.file_name())).unwrap();
    }
    recover_alone(&mut reader);
    assert!(reader.open("test.db").integer("SELECT n FROM stray") > 0);
}

#[test]
fn old_voters_that_have_only_elected_a_leader_raise_no_alarm() {
    let mut cluster = stopped_cluster();
    recover_alone(&mut cluster[0]);
    cluster[1..].iter_mut().for_each(TestNode::start);
    exec_on(&cluster[1..], "DELETE FROM t WHERE 0");
    for node in &cluster[1..] {
        add(&cluster[0], node, STANDBY);
    }
    wait_for_one_id(&cluster);
    cluster.converge();
    assert!(cluster.iter().all(|node| node.files("dropped-").is_empty()));
}

#[test]
fn old_voters_that_the_recovery_lists_without_a_vote_rejoin_and_do_not_depose_the_leader() {
    let mut cluster = stopped_cluster();
    let configuration = with_roles(&cluster, &[RaftRole::Voter, RaftRole::Standby, RaftRole::Spare]);
    cluster[0].create().recover(&configuration).unwrap();
    cluster[1..].iter_mut().for_each(TestNode::start);
    exec_on(&cluster[1..], "UPDATE t SET v = 'stray'");
    cluster[0].start();
    wait_for_one_id(&cluster);
    cluster.admit(3, cluster[2].address, STANDBY);
    cluster.converge();
    assert_eq!(cluster[0].open("test.db").text(ROWS), "old");
    assert!(cluster[1..].iter().all(|node| node.files("dropped-").len() == 1));
}

#[test]
fn a_copy_that_adds_a_server_of_its_original_is_refused() {
    let mut cluster = stopped_cluster();
    let own =
        ConfiguredServer { id: ServerId(1), address: cluster[0].address.to_string(), role: RaftRole::Voter };
    let mut directory = DataDirectory::open(cluster[0].directory.path()).unwrap().lock().unwrap();
    directory.recover_copy(&Configuration { servers: vec![own] }, AutoRecovery::On).unwrap();
    drop(directory);
    let original = cluster_id(&cluster[1]);
    cluster[..2].iter_mut().for_each(TestNode::start);
    cluster.admit(2, cluster[1].address, STANDBY);
    cluster[1].wait_for_event("is refused: it belongs to the cluster");
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(cluster_id(&cluster[1]), original);
    assert!(cluster[1].files("removed-").is_empty());
}

#[test]
fn a_repeated_recovery_does_not_make_an_outdated_log_win() {
    let mut cluster = stopped_cluster();
    cluster[..2].iter_mut().for_each(TestNode::start);
    cluster.exec_repeatable("UPDATE t SET v = 'newest'");
    cluster[..2].iter_mut().for_each(TestNode::stop);
    let voters: Vec<_> = cluster.iter().map(|node| (node.id, node.address)).collect();
    // The outdated server even leads alone for a moment.
    cluster[2].recover(&voters[2..]);
    cluster[2].start();
    wait_until("it leads", || cluster[2].leader_id() == 3);
    cluster[2].stop();
    cluster[2].recover(&voters[1..]);
    cluster.iter().for_each(|node| node.recover(&voters));
    cluster.iter_mut().rev().for_each(TestNode::start);
    assert_eq!(cluster.on_leader(|leader| leader.query(ROWS)), [[Cell::Text("newest".into())]]);
    wait_for_one_id(&cluster);
    cluster.converge();
}

/// Appends the entry that cowsql's recovery writes on a server that has never received an entry.
fn recover_as_cowsql(spare: &TestNode, configuration: &Configuration) {
    let mut directory = DataDirectory::open(spare.directory.path()).unwrap().lock().unwrap();
    let loaded = directory.load(AutoRecovery::Off).unwrap();
    let store = Store::start(directory, &loaded, StoreOptions::default(), Box::new(drop)).unwrap();
    let entry = Entry { term: Term(0), kind: EntryKind::Change, payload: configuration.encode() };
    store.append(loaded.next_index(), vec![entry], Seq(1));
    store.stop().unwrap();
}

#[test]
fn a_spare_whose_empty_log_was_recovered_catches_up_without_an_alarm() {
    for (by_cowsql, by_us) in [(1, 0), (2, 0), (1, 1), (1, 2), (0, 1), (0, 2)] {
        println!("recovered {by_cowsql} times by cowsql, and then {by_us} times by us");
        let mut cluster = Cluster::with_roles(&[VOTER]);
        cluster.exec("CREATE TABLE t AS SELECT 'old' AS v");
        cluster.join(2, SPARE);
        cluster.iter_mut().for_each(TestNode::stop);
        let configuration = with_roles(&cluster, &[RaftRole::Voter, RaftRole::Spare]);
        cluster[0].create().recover(&configuration).unwrap();
        (0..by_cowsql).for_each(|_| recover_as_cowsql(&cluster[1], &configuration));
        (0..by_us).for_each(|_| cluster[1].create().recover(&configuration).unwrap());
        cluster.iter_mut().for_each(TestNode::start);
        cluster.admit(2, cluster[1].address, STANDBY);
        cluster.converge();
        cluster[1].restart();
        cluster.exec_repeatable("UPDATE t SET v = 'new'");
        cluster.converge();
        assert!(cluster[1].files("dropped-").is_empty());
    }
}
