//! End of a page client's transaction at the request of an operator.

use super::*;
use crate::blockers::{end_transaction, find_blocker};

#[test]
fn an_ended_transaction_commits_on_no_connection_and_no_leader_although_nobody_has_written() {
    let cluster = Cluster::with_latency(2, 1000);
    cluster.exec("CREATE TABLE t (x)");
    let leader = &cluster[0];
    let before = leader.connect().dump(NAME).unwrap();
    let mut holder = leader.connect();
    let base = holder.lock(Version::NONE, LONG_WAIT_US).unwrap().version;
    let commit = holder.transaction_on(base, "INSERT INTO t VALUES (1)").unwrap();
    end_transaction(leader, find_blocker(leader).1).unwrap();
    assert_eq!(holder.file(base).unwrap(), before, "the transaction can read on");
    assert_eq!(holder.commit(&commit), refusal(failure::ENDED_BY_OPERATOR));
    assert_eq!(holder.commit(&commit), refusal(failure::VERSION_OLD));
    cluster.transfer(0, 1);
    assert_eq!(cluster[1].connect().commit(&commit), refusal(failure::VERSION_OLD));
    assert_eq!(cluster[1].connect().dump(NAME).unwrap(), before);
    cluster[1].connect().write("INSERT INTO t VALUES (2)").unwrap();
}

#[test]
fn the_first_transaction_of_a_database_can_be_ended() {
    let node = lone_node();
    let mut holder = node.connect();
    let base = holder.lock(Version::NONE, LONG_WAIT_US).unwrap().version;
    let commit = holder.transaction_on(base, "CREATE TABLE t (x)").unwrap();
    end_transaction(&node, find_blocker(&node).1).unwrap();
    assert_eq!(node.connect().commit(&commit), refusal(failure::VERSION_OLD));
    node.open(NAME).exec("CREATE TABLE t (y)").unwrap();
    holder.write("INSERT INTO t (y) VALUES (1)").unwrap();
}
