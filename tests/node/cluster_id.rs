//! The id of a cluster: where it shows, whom it keeps out, and what a recovery does with it.

use crate::support::*;
use dqlite::internals::cluster_id::Lineage;
use std::fs;

fn lineage(node: &TestNode) -> Option<Lineage> {
    match node.connect().call(Request::Members).unwrap() {
        Response::Members(_, lineage) => lineage,
        _ => None,
    }
}

/// Bootstraps a cluster of the three stopped servers, whose table has one row.
fn found(mut cluster: Cluster, row: &str) -> Cluster {
    cluster.iter_mut().for_each(TestNode::start);
    cluster[0].open("app").exec(&format!("CREATE TABLE t (v); INSERT INTO t VALUES ('{row}')")).unwrap();
    cluster[1..].iter().for_each(|node| cluster.admit(node.id, node.address, VOTER));
    wait_for_one_id(&cluster);
    cluster
}

/// Waits until these servers have the same settled id, and know that of each other.
fn wait_for_one_id(nodes: &[TestNode]) -> Lineage {
    wait_until("one id", || {
        let first = lineage(&nodes[0]);
        let has_it = |node: &TestNode| lineage(node) == first && !node.file("cluster-id").contains("unheard");
        if nodes.iter().all(has_it) { first } else { None }
    })
}

/// Waits until a server says that it refuses the others.
fn wait_for_refusal(node: &TestNode) {
    node.wait_for_event("is refused: it belongs to the cluster");
    assert_eq!(node.leader_id(), 0);
}

#[test]
fn a_server_that_is_alone_keeps_its_id_and_gets_a_new_one_if_that_is_damaged() {
    let mut node = Cluster::builder().node(1).started();
    wait_for_text(&["proposed"], || node.file("cluster-id"));
    assert_eq!(lineage(&node), None);
    let mut client = node.open("app");
    let shown = client.text("SELECT cluster_id FROM dqlite_status");
    client.exec("CREATE TABLE t (v)").unwrap();
    wait_until("the id", || lineage(&node).is_some());
    node.restart();
    assert_eq!(lineage(&node).unwrap().id.to_string(), shown);
    node.stop();
    fs::write(node.path("cluster-id"), "id 12").unwrap();
    let strict = node.create();
    strict.set_auto_recovery(false).unwrap();
    assert_error(strict.start(), "cluster-id is damaged");
    drop(strict);
    node.start();
    assert!(node.has("removed-1/cluster-id"));
    wait_until("another id", || lineage(&node).is_some_and(|new| new.id.to_string() != shown));
}

#[test]
fn a_directory_of_a_former_cluster_with_the_same_servers_is_refused() {
    let mut former = found(Cluster::builder().stopped(3), "former");
    former.iter_mut().for_each(TestNode::stop);
    let mut new = Cluster::builder().stopped(3);
    (0..3).for_each(|n| new[n].address = former[n].address);
    let mut new = found(new, "new");
    new[2].stop();
    new[2] = former[2].copy().at(former[2].address).started();
    wait_for_refusal(&new[2]);
    assert_eq!(new[2].file("cluster-id"), former[2].file("cluster-id"));
}

#[test]
fn survivors_of_a_recovery_share_a_new_id_and_the_server_that_was_left_out_is_refused_until_it_is_added() {
    // The second survivor is recovered by itself, or keeps its directory as it is.
    for recovered in [&[0, 1][..], &[0]] {
        let mut cluster = found(Cluster::builder().stopped(3), "kept");
        let old = wait_for_one_id(&cluster);
        cluster.iter_mut().for_each(TestNode::stop);
        let survivors = [(1, cluster[0].address), (2, cluster[1].address)];
        recovered.iter().for_each(|n| cluster[*n].recover(&survivors));
        cluster[..2].iter_mut().for_each(TestNode::start);
        let new = wait_for_one_id(&cluster[..2]);
        assert!(new.id != old.id && new.former.contains(&old.id), "{new:?} after {old:?}");
        wait_until("a leader", || cluster[1].leader_id() != 0);
        cluster[2].start();
        cluster[0].wait_for_event("is refused: it belongs to the cluster");
        assert_eq!((lineage(&cluster[2]), cluster[2].leader_id()), (Some(old), 0));
        cluster.admit(3, cluster[2].address, STANDBY);
        assert_eq!(wait_for_one_id(&cluster), new);
    }
}

#[test]
fn a_server_that_is_alone_goes_on_at_the_address_of_a_server_of_another_cluster() {
    let mut cluster = found(Cluster::builder().stopped(3), "theirs");
    let mut lone = Cluster::builder().node(1).started();
    lone.open("app").exec("CREATE TABLE t (v); INSERT INTO t VALUES ('own')").unwrap();
    wait_until("its id", || lineage(&lone).is_some());
    lone.stop();
    // The other cluster has another id at the first address, and the same one at the second.
    for n in [2, 0] {
        cluster[n].stop();
        lone.address = cluster[n].address;
        lone.start();
        lone.wait_for_event("is refused: it belongs to the cluster");
        assert_eq!(lone.open("app").text("SELECT v FROM t"), "own");
        lone.stop();
    }
}

#[test]
fn servers_without_an_id_that_a_recovery_has_left_out_do_not_replace_its_writes() {
    let mut cluster = found(Cluster::builder().stopped(3), "old");
    cluster.iter_mut().for_each(TestNode::stop);
    cluster.iter().for_each(|node| fs::remove_file(node.path("cluster-id")).unwrap());
    cluster[0].recover(&[(1, cluster[0].address)]);
    cluster[0].start();
    wait_until("it leads", || cluster[0].leader_id() == 1);
    cluster[0].open("app").exec("UPDATE t SET v = 'new'").unwrap();
    cluster[1].start();
    cluster[0].wait_for_event("is ignored");
    cluster[2].start();
    wait_until("their own id", || lineage(&cluster[1]).is_some());
    assert_ne!(lineage(&cluster[1]), lineage(&cluster[0]));
    assert_eq!(cluster[0].open("app").text("SELECT v FROM t"), "new");
}

/// Returns a stopped server 2 whose directory has the cluster that it was under the id 1, as in LXD's tests.
fn once_alone() -> TestNode {
    let mut node = Cluster::builder().node(1).started();
    node.open("app").exec("CREATE TABLE t (v); INSERT INTO t VALUES ('alone'); CREATE TABLE u (v)").unwrap();
    wait_until("the id", || lineage(&node).is_some());
    node.stop();
    node.id = 2;
    node
}

#[test]
fn a_server_that_was_never_a_member_of_its_log_sets_it_aside_when_a_cluster_adds_it() {
    let cluster = found(Cluster::builder().stopped(1), "cluster");
    let mut node = once_alone();
    node.start();
    cluster.admit(node.id, node.address, VOTER);
    node.wait_for_event("removed-1");
    wait_until("the id of the cluster", || lineage(&node) == lineage(&cluster[0]));
    node.stop();
    node.recover(&[(2, node.address)]);
    node.start();
    wait_until("it leads", || node.leader_id() == 2);
    let content = "SELECT group_concat(v) || (SELECT count(*) FROM sqlite_schema) FROM t";
    assert_eq!(node.open("app").text(content), "cluster1");
    let mut former = Cluster::builder().node(1);
    for file in fs::read_dir(node.path("removed-1")).unwrap().map(Result::unwrap) {
        fs::rename(file.path(), former.directory.path().join(file.file_name())).unwrap();
    }
    former.start();
    assert_eq!(former.open("app").text(content), "alone2");
}

#[test]
fn a_start_with_a_wrong_id_costs_no_data_even_if_another_cluster_connects() {
    let cluster = found(Cluster::builder().stopped(1), "cluster");
    let mut node = once_alone();
    let id = node.file("cluster-id");
    node.start_with(|raw| raw.set_scrub_period(Duration::from_millis(20)));
    assert!(node.raw().warnings()[0].text.contains("a cluster without it"));
    let mut visitor = node.connect();
    assert!(visitor.call(Request::Connect(server_at(1, cluster[0].address))).is_err());
    node.stop();
    node.id = 1;
    node.start();
    assert_eq!((node.open("app").text("SELECT v FROM t"), node.file("cluster-id")), ("alone".into(), id));
}
