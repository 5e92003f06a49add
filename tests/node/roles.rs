//! Role management and handover: the leader gives servers their roles, and a server that is about to stop
//! gives away its own.

use crate::support::*;
use dqlite::internals::node::{Error, ErrorKind};

/// Longer than a handover may take.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(17);

/// Returns the roles as the leader knows them.
fn roles(cluster: &Cluster) -> Vec<u64> {
    cluster.on_leader(RawClient::roles)
}

fn wait_for_roles(cluster: &Cluster, expected: impl Fn(&[u64]) -> bool) {
    wait_until("the roles", || match roles(cluster) {
        found if expected(&found) => Ok(()),
        found => Err(found),
    });
}

fn managed() -> ClusterBuilder {
    Cluster::usual().with(RawNode::enable_role_management)
}

fn count(roles: &[u64], role: u64) -> usize {
    roles.iter().filter(|other| **other == role).count()
}

fn refused(outcome: Result<(), Error>, text: &str) {
    let error = outcome.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Failed);
    assert!(error.message.contains(text), "{}", error.message);
}

#[test]
fn spares_are_promoted_until_the_targets_are_met_and_targets_may_change() {
    let cluster =
        managed().with(|raw| raw.set_target_standbys(1)).start(&[VOTER, SPARE, SPARE, SPARE, SPARE]);
    cluster.allow_elections();
    wait_for_roles(&cluster, |roles| (count(roles, VOTER), count(roles, STANDBY)) == (3, 1));
    cluster.iter().for_each(|node| node.raw().set_target_voters(5).unwrap());
    wait_for_roles(&cluster, |roles| count(roles, VOTER) == 5);
    cluster.iter().for_each(|node| node.raw().set_target_voters(-1).unwrap());
    wait_for_roles(&cluster, |roles| (count(roles, VOTER), count(roles, STANDBY)) == (1, 1));
    cluster.exec("CREATE TABLE t (n INTEGER)");
}

#[test]
fn a_voter_that_is_gone_becomes_a_spare_another_takes_its_place_and_it_can_come_back() {
    let mut cluster = managed().start(&[VOTER, VOTER, VOTER, SPARE]);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    let gone = (cluster.leader_index() + 1) % 3;
    cluster[gone].stop();
    wait_for_roles(&cluster, |roles| roles[gone] == SPARE && count(roles, VOTER) == 3);
    cluster.exec("INSERT INTO t VALUES (1)");
    cluster[gone].start();
    cluster.iter().for_each(|node| node.raw().set_target_voters(4).unwrap());
    wait_for_roles(&cluster, |roles| count(roles, VOTER) == 4);
    cluster.converge();
}

#[test]
fn voters_come_from_different_failure_domains_and_weigh_less() {
    let builder = Cluster::usual().with(|raw| raw.set_failure_domain([1, 1, 2, 2, 3][raw.id() as usize - 1]));
    let cluster = builder.start(&[VOTER, SPARE, SPARE, SPARE, SPARE]);
    for (position, weight) in [(1, 0), (2, 5), (3, 1), (4, 9)] {
        cluster[position].connect().call(Request::Weight { weight }).unwrap();
    }
    assert_eq!(roles(&cluster), [VOTER, SPARE, SPARE, SPARE, SPARE], "nobody asked for role management");
    cluster.iter().for_each(|node| node.raw().enable_role_management().unwrap());
    wait_for_roles(&cluster, |roles| roles == [VOTER, SPARE, SPARE, VOTER, VOTER]);
}

#[test]
fn a_leader_and_then_a_follower_give_their_role_to_the_spare_there_is() {
    let cluster = Cluster::with_roles(&[VOTER, VOTER, VOTER, SPARE]);
    cluster.allow_elections();
    let old = cluster.leader_index();
    cluster[old].raw().handover().unwrap();
    assert_ne!(cluster.leader_index(), old);
    let mut expected = vec![VOTER; 4];
    expected[old] = SPARE;
    assert_eq!(roles(&cluster), expected);

    // Nothing to give up: nothing changes.
    cluster[old].raw().handover().unwrap();
    assert_eq!(roles(&cluster), expected);

    let leader = cluster.leader_index();
    let follower = (0..4).find(|position| ![old, leader].contains(position)).unwrap();
    cluster[follower].raw().handover().unwrap();
    expected.swap(old, follower);
    assert_eq!(roles(&cluster), expected);
    assert_eq!(cluster.leader_index(), leader);
    cluster.exec("CREATE TABLE t (n INTEGER)");
}

/// A server of go-dqlite promotes others when it joins, and so does a leader that hands over.
#[test]
fn programs_that_promote_servers_at_the_same_time_all_succeed() {
    // A change waits 4 s at most, in which a slow machine may not let two spares catch up.
    let cluster = Cluster::with_roles(&[VOTER, STANDBY, STANDBY]);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    cluster.converge();
    let mut clients = [2, 3, 2].map(|id| (id, cluster[0].connect()));
    for (_, client) in &mut clients {
        assert_eq!(client.roles().unwrap(), [VOTER, STANDBY, STANDBY]);
    }
    for (id, client) in &mut clients {
        client.send(Request::Assign { id: *id, role: Some(VOTER) }).unwrap();
    }
    for (id, client) in &mut clients {
        let answer = client.receive();
        assert!(matches!(answer, Ok(Response::Empty)), "the promotion of node {id}: {answer:?}");
    }
    assert_eq!(roles(&cluster), [VOTER; 3]);
}

#[test]
fn the_only_voter_promotes_its_successor_first() {
    let mut cluster = Cluster::with_roles(&[VOTER, SPARE]);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    cluster[0].raw().handover().unwrap();
    cluster[0].stop();
    assert_eq!(cluster.leader_index(), 1);
    assert_eq!(roles(&cluster), [SPARE, VOTER]);
    cluster.exec("INSERT INTO t VALUES (1)");
}

#[test]
fn a_stand_by_gives_its_role_to_a_spare() {
    let cluster = Cluster::with_roles(&[VOTER, STANDBY, SPARE]);
    // It learns of its role from the log.
    wait_until("its role", || cluster[1].connect().roles().unwrap() == [VOTER, STANDBY, SPARE]);
    cluster[1].raw().handover().unwrap();
    assert_eq!(roles(&cluster), [VOTER, SPARE, STANDBY]);
    // Nobody is left who has less.
    cluster[1].raw().stop().unwrap();
    wait_until("its role", || cluster[2].connect().roles().unwrap() == [VOTER, SPARE, STANDBY]);
    refused(cluster[2].raw().handover(), "no other node is online and has a lower role");
    assert_eq!(roles(&cluster), [VOTER, SPARE, STANDBY]);
}

#[test]
fn a_leader_without_a_successor_for_its_role_gives_up_leadership_and_says_what_it_keeps() {
    let cluster = Cluster::of(3);
    cluster.allow_elections();
    let old = cluster.leader_index();
    refused(cluster[old].raw().handover(), "leadership was given up, but this node keeps its role");
    assert_ne!(cluster.leader_index(), old);
    assert_eq!(roles(&cluster), [VOTER, VOTER, VOTER]);
    let follower = (0..3).find(|position| ![old, cluster.leader_index()].contains(position)).unwrap();
    refused(cluster[follower].raw().handover(), "no other node is online and has a lower role");
    assert_eq!(roles(&cluster), [VOTER, VOTER, VOTER]);
}

#[test]
fn a_handover_says_why_it_fails_on_a_node_that_is_alone_or_not_running_or_in_no_cluster() {
    let mut alone = TestNode::new(1);
    assert_eq!(alone.create().handover().unwrap_err().kind, ErrorKind::Misuse);
    alone.start();
    refused(alone.raw().handover(), "it is the only node of its cluster");
    alone.open("test.db").exec("CREATE TABLE t (n INTEGER)").unwrap();
    alone.raw().stop().unwrap();
    assert_eq!(alone.raw().handover().unwrap_err().kind, ErrorKind::Misuse);

    let not_added = TestNode::new(7).started();
    refused(not_added.raw().handover(), "not in the configuration of its cluster");
}

#[test]
fn a_handover_that_nobody_answers_fails_in_time() {
    let mut cluster = Cluster::of(3);
    let leader = cluster.leader_index();
    cluster.stop_all_but(leader);
    let begin = Instant::now();
    // It may have stepped down before.
    assert!(cluster[leader].raw().handover().is_err());
    // And it has stepped down now, if it had not.
    refused(cluster[leader].raw().handover(), "");
    assert!(begin.elapsed() < 2 * HANDOVER_TIMEOUT);
}

#[test]
fn a_stop_ends_a_handover_and_of_two_handovers_one_is_refused() {
    let mut cluster = Cluster::of(3);
    // A follower is left, because a leader that is stepping down may refuse the handover at once. The other
    // follower stops first, so that it cannot elect this one.
    let leader = cluster.leader_index();
    let here = (leader + 1) % 3;
    cluster[(leader + 2) % 3].stop();
    cluster[leader].stop();
    // From then on a handover waits for a leader that does not come.
    wait_until("no leader", || cluster[here].leader_id() == 0);
    let left = cluster[here].raw();
    std::thread::scope(|scope| {
        let handovers = [scope.spawn(|| left.handover()), scope.spawn(|| left.handover())];
        wait_until("one is refused", || handovers.iter().any(|handover| handover.is_finished()));
        left.stop().unwrap();
        let texts = handovers.map(|handover| handover.join().unwrap().unwrap_err().message);
        assert!(texts.iter().any(|text| text.contains("already running")), "{texts:?}");
        assert!(texts.iter().any(|text| text.contains("stopped meanwhile")), "{texts:?}");
    });
    assert_eq!(left.handover().unwrap_err().kind, ErrorKind::Misuse);
}

#[test]
fn a_handover_ends_role_management_until_the_host_asks_for_it_again() {
    let mut cluster = managed().start(&[VOTER]);
    refused(cluster[0].raw().handover(), "it is the only node of its cluster");
    cluster.join(2, SPARE);
    // More than two rounds.
    std::thread::sleep(Duration::from_millis(2500));
    assert_eq!(roles(&cluster), [VOTER, SPARE]);
    cluster[0].raw().enable_role_management().unwrap();
    wait_for_roles(&cluster, |roles| roles == [VOTER, VOTER]);
}

fn set_weight(node: &TestNode, weight: u64) {
    node.connect().call(Request::Weight { weight }).unwrap();
}

#[test]
fn votes_leave_a_failure_domain_that_has_joined_first() {
    let builder = Cluster::usual().with(|raw| raw.set_failure_domain([1, 1, 1, 2, 3][raw.id() as usize - 1]));
    let cluster =
        builder.with(|raw| raw.set_target_standbys(2)).start(&[VOTER, VOTER, VOTER, STANDBY, STANDBY]);
    cluster.iter().for_each(|node| node.raw().enable_role_management().unwrap());
    wait_for_roles(&cluster, |roles| roles == [VOTER, STANDBY, STANDBY, VOTER, VOTER]);
}

#[test]
fn a_leader_that_stops_hands_over_to_the_lightest_voter() {
    for light in [1, 2] {
        let cluster = managed().start(&[VOTER; 3]);
        cluster.allow_elections();
        cluster.exec("CREATE TABLE t (n INTEGER)");
        cluster.converge();
        set_weight(&cluster[3 - light], 100);
        wait_until("its readiness", || cluster[light].raw().observe().unwrap().why_not_ready().is_none());
        refused(cluster[0].raw().handover(), "leadership was given up");
        assert_eq!(cluster.leader_index(), light);
    }
}

/// The transactions of the writers overlap, so that there is no moment without one unless the leader makes
/// it.
#[test]
fn the_leadership_moves_to_a_lighter_voter_between_the_transactions_of_steady_writers() {
    let cluster = managed().start(&[VOTER; 3]);
    cluster.allow_elections();
    let write_until_refused = |mut client: RawClient| {
        let mut commits = 0;
        wait_until("the transfer", || {
            if client.exec("BEGIN").is_err() {
                return true;
            }
            client.exec("INSERT INTO t VALUES (1)").unwrap();
            std::thread::sleep(Duration::from_millis(100));
            client.exec("COMMIT").unwrap();
            commits += 1;
            false
        });
        commits
    };
    let names = ["a.db", "b.db", "c.db"];
    let commits = std::thread::scope(|scope| {
        let writers = names.map(|name| {
            let mut client = cluster[0].open(name);
            client.exec("CREATE TABLE t (n INTEGER)").unwrap();
            scope.spawn(move || write_until_refused(client))
        });
        set_weight(&cluster[1], 5);
        set_weight(&cluster[0], 9);
        writers.map(|writer| writer.join().unwrap())
    });
    assert_eq!(cluster.leader_index(), 2);
    assert_eq!(names.map(|name| cluster[2].open(name).integer("SELECT count(*) FROM t")), commits);
}

#[test]
fn a_transfer_and_a_drain_are_not_undone_although_the_old_leader_restarts() {
    let mut cluster = managed().with(|raw| raw.set_target_standbys(1)).start(&[VOTER, VOTER, VOTER, STANDBY]);
    cluster.allow_elections();
    // This is what `dqlite drain` sends to a stand-by.
    set_weight(&cluster[3], u64::MAX);
    set_weight(&cluster[3], 0);
    cluster.transfer(0, 1);
    set_weight(&cluster[1], 9);
    wait_until("another node knows of both", || {
        let known = cluster[2].connect().call(Request::Roles { history: Default::default() });
        // The report has 16 bytes, and each of the three events has 40.
        matches!(known, Ok(Response::Files(files)) if files[0].1.len() == 16 + 3 * 40)
    });
    cluster[3].restart();
    cluster[0].restart();
    // Longer than a voter must be ready before it gets the leadership.
    std::thread::sleep(Duration::from_secs(14));
    assert_eq!(cluster.leader_index(), 1);
}
