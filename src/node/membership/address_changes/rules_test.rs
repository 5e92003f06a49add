//! Tests of the rules, for server 1 in a cluster of three voters at "a:1", "b:1" and "c:1".

use super::*;
use crate::cluster_id::record::IdRecord;
use crate::node::membership::admissions::Admissions;
use crate::raft::{RaftRole, Term};

const MOVED: AddressVerdict = AddressVerdict::Accept(AdmissionReason::AddressChanged);

fn peer(id: u64, address: &str) -> PeerIdentity {
    PeerIdentity { id: ServerId(id), address: address.into() }
}

fn voters(addresses: &[&str]) -> Configuration {
    let voter = |(id, address): (u64, &&str)| ConfiguredServer {
        id: ServerId(id),
        address: (*address).into(),
        role: RaftRole::Voter,
    };
    Configuration { servers: (1..).zip(addresses).map(voter).collect() }
}

fn node(id: u64, address: &str) -> NodeIdentity {
    let own = peer(id, address);
    let cluster = voters(&["a:1", "b:1", "c:1"]);
    NodeIdentity {
        term: Term(5),
        is_cleared: true,
        leads: false,
        hears_leader: false,
        ..NodeIdentity::at_rest(own, cluster, None)
    }
}

fn leader(id: u64, address: &str) -> NodeIdentity {
    NodeIdentity { leads: true, hears_leader: true, ..node(id, address) }
}

fn held(id: u64, address: &str) -> NodeIdentity {
    NodeIdentity { is_cleared: false, ..node(id, address) }
}

/// Server of another cluster with the same ids, which has got the address of our server 2.
fn foreign(id: u64, address: &str) -> NodeIdentity {
    NodeIdentity { cluster: voters(&["x:1", "b:1", "z:1"]), ..node(id, address) }
}

fn in_round<T>(
    own: &NodeIdentity,
    answers: Vec<(&str, ProbeResult)>,
    work: impl FnOnce(Round<'_>) -> T,
) -> T {
    let answers = answers.into_iter().map(|(address, answer)| (address.to_owned(), answer)).collect();
    work(Round {
        node: own,
        configuration: &own.cluster,
        decisions: &Decisions::default(),
        answers: &answers,
    })
}

/// Returns the verdict about server 2 at "new:1", by the answers there, at its old address and of server 3.
fn judge(own: &NodeIdentity, new: ProbeResult, old: ProbeResult, third: ProbeResult) -> AddressVerdict {
    let admissions = Admissions::default();
    admissions.claim(peer(2, "new:1"), true, true);
    let answers = vec![("new:1", new), ("b:1", old), ("c:1", third)];
    in_round(own, answers, |round| round.judge(&admissions.claims()[0]))
}

#[test]
fn a_server_moves_only_if_it_is_not_at_its_old_address() {
    let new = ProbeResult::Node(node(2, "new:1"));
    let third = ProbeResult::Node(node(3, "c:1"));
    for (old, expected) in [
        (ProbeResult::Vacant, MOVED),
        (ProbeResult::Silent, MOVED),
        (ProbeResult::Node(node(3, "b:1")), MOVED),
        (ProbeResult::Node(foreign(2, "b:1")), MOVED),
        (ProbeResult::Anonymous(foreign(2, "b:1").cluster), MOVED),
        (ProbeResult::Node(node(2, "b:1")), AddressVerdict::Cloned("b:1".into())),
        (ProbeResult::Node(node(2, "new:1")), AddressVerdict::Accept(AdmissionReason::Alias)),
        (ProbeResult::Stalled, AddressVerdict::Occupied),
        (ProbeResult::Anonymous(node(2, "b:1").cluster), AddressVerdict::Occupied),
    ] {
        assert_eq!(judge(&leader(1, "a:1"), new.clone(), old.clone(), third.clone()), expected, "{old:?}");
    }
}

#[test]
fn only_a_cleared_server_of_this_cluster_moves_and_a_server_of_c_is_not_checked() {
    let unverified = AddressVerdict::Accept(AdmissionReason::Unverified);
    for (new, expected) in [
        (ProbeResult::Node(foreign(2, "new:1")), AddressVerdict::Foreign),
        (ProbeResult::Node(held(2, "new:1")), AddressVerdict::Pending),
        (ProbeResult::Node(node(3, "new:1")), AddressVerdict::Pending),
        (ProbeResult::Stalled, AddressVerdict::Pending),
        (ProbeResult::Anonymous(node(2, "new:1").cluster), unverified),
    ] {
        assert_eq!(
            judge(&node(1, "a:1"), new.clone(), ProbeResult::Vacant, ProbeResult::Vacant),
            expected,
            "{new:?}"
        );
    }
}

#[test]
fn a_follower_leaves_the_decision_to_its_leader() {
    let follower = NodeIdentity { hears_leader: true, ..node(1, "a:1") };
    let verdict = |new| judge(&follower, ProbeResult::Node(new), ProbeResult::Vacant, ProbeResult::Vacant);
    assert_eq!(verdict(node(2, "new:1")), AddressVerdict::Pending);
    assert_eq!(verdict(leader(2, "new:1")), MOVED);
    assert_eq!(verdict(NodeIdentity { term: Term(4), ..leader(2, "new:1") }), AddressVerdict::Pending);
}

#[test]
fn a_minority_that_is_cut_off_gets_no_majority_from_a_copy() {
    for own in [node(1, "a:1"), leader(1, "a:1")] {
        let verdict = |third| judge(&own, ProbeResult::Node(node(2, "new:1")), ProbeResult::Silent, third);
        assert_eq!(verdict(ProbeResult::Silent), AddressVerdict::MajorityMissing);
        assert_eq!(verdict(ProbeResult::Vacant), MOVED);
    }
    let found = [("new:1", node(2, "new:1")), ("new:2", node(3, "new:2"))]
        .map(|(at, one)| (at, ProbeResult::Node(one)));
    let silent = ["a:1", "b:1", "c:1"].map(|address| (address, ProbeResult::Silent));
    assert!(!in_round(&node(1, "new:0"), [&found[..], &silent].concat(), |round| round.may_hide_majority()));
    assert!(in_round(&node(1, "new:0"), [&found[..1], &silent].concat(), |round| round.may_hide_majority()));
}

#[test]
fn a_node_at_a_new_address_yields_to_its_original_and_to_no_other_node() {
    let check =
        |own: NodeIdentity, old| in_round(&own, vec![("a:1", old)], |round| round.check_self("a:1", &[]));
    let original = SelfCheck::Original("a:1".into());
    let doubt = SelfCheck::Doubt("a:1".into());
    assert_eq!(check(held(1, "new:1"), ProbeResult::Node(node(1, "a:1"))), original);
    assert_eq!(check(held(1, "new:1"), ProbeResult::Stalled), doubt);
    assert_eq!(check(held(1, "new:1"), ProbeResult::Node(held(1, "a:1"))), doubt);
    assert_eq!(check(held(1, "new:1"), ProbeResult::Node(held(1, "new:1"))), SelfCheck::Reached);
    assert_eq!(check(held(1, "new:1"), ProbeResult::Node(node(2, "a:1"))), SelfCheck::Alone);
    let bootstrap_node = NodeIdentity { cluster: voters(&["a:1"]), ..leader(1, "a:1") };
    assert_eq!(check(held(1, "new:1"), ProbeResult::Node(bootstrap_node)), SelfCheck::Alone);
    // It may have acknowledged entries that the other one lacks.
    assert_eq!(check(node(1, "new:1"), ProbeResult::Node(node(1, "a:1"))), doubt);
    assert_eq!(check(node(1, "new:1"), ProbeResult::Node(leader(1, "a:1"))), original);
}

#[test]
fn a_node_does_not_move_into_a_running_cluster_of_which_its_list_names_no_running_server() {
    let check = |list: &[&str], others: &[NodeIdentity]| {
        let answers =
            others.iter().map(|other| (other.own.address.as_str(), ProbeResult::Node(other.clone())));
        let answers = answers.chain([("a:1", ProbeResult::Vacant)]).collect();
        let list: Vec<String> = list.iter().map(|address| (*address).into()).collect();
        in_round(&held(1, "new:1"), answers, |round| round.check_self("a:1", &list))
    };
    let outside = SelfCheck::Outside("b:1".into());
    let staging = ["new:1", "new:2", "new:3"];
    assert_eq!(check(&staging, &[node(2, "b:1"), held(3, "new:3")]), outside);
    assert_eq!(check(&staging, &[leader(2, "b:1"), node(3, "new:3")]), outside);
    assert_eq!(check(&["new:1"], &[node(2, "b:1")]), outside);
    assert_eq!(check(&staging, &[held(2, "new:2"), held(3, "new:3")]), SelfCheck::Alone);
    assert_eq!(check(&["new:1", "c:1"], &[leader(2, "b:1"), node(3, "c:1")]), SelfCheck::Alone);
    assert_eq!(check(&[], &[leader(2, "b:1")]), SelfCheck::Alone);
}

#[test]
fn a_cluster_that_was_seen_outside_the_list_still_runs_while_it_is_silent() {
    let own = held(1, "new:1");
    let decisions = Decisions { seen_outside_at: Some("b:1".into()), ..Decisions::default() };
    let check = |seen: ProbeResult, listed: NodeIdentity| {
        let answers = [("a:1", ProbeResult::Vacant), ("b:1", seen), ("new:3", ProbeResult::Node(listed))];
        let answers = answers.into_iter().map(|(address, answer)| (address.to_owned(), answer)).collect();
        let round =
            Round { node: &own, configuration: &own.cluster, decisions: &decisions, answers: &answers };
        round.check_self("a:1", &["new:1".into(), "new:3".into()])
    };
    let outside = SelfCheck::Outside("b:1".into());
    assert_eq!(check(ProbeResult::Silent, held(3, "new:3")), outside);
    assert_eq!(check(ProbeResult::Stalled, held(3, "new:3")), outside);
    assert_eq!(check(ProbeResult::Vacant, held(3, "new:3")), SelfCheck::Alone);
    // All servers move, and the last of them has found the old machines switched off.
    assert_eq!(check(ProbeResult::Silent, node(3, "new:3")), SelfCheck::Alone);
}

#[test]
fn ids_of_clusters_decide_whatever_the_lists_say() {
    let of = |digit: &str, node: NodeIdentity| {
        let record = IdRecord::proposed(digit.repeat(32).parse().unwrap(), 2);
        NodeIdentity { record: Some(IdRecord { is_settled: true, ..record }), ..node }
    };
    let verdict = |new| {
        judge(&of("1", leader(1, "a:1")), ProbeResult::Node(new), ProbeResult::Vacant, ProbeResult::Vacant)
    };
    assert_eq!(verdict(of("2", node(2, "new:1"))), AddressVerdict::Foreign);
    assert_eq!(verdict(of("1", foreign(2, "new:1"))), MOVED);
}

#[test]
fn a_server_outside_the_configuration_is_read_only_if_it_may_lead_a_later_one() {
    const RECOVERED: u64 = FORCED_TERM_STEP + 5;
    let record =
        |term| IdRecord { is_settled: true, ..IdRecord::proposed("1".repeat(32).parse().unwrap(), term) };
    let accepted = AddressVerdict::Accept(AdmissionReason::Unverified);
    for (id_term, hears_leader, their_term, has_id, expected) in [
        (RECOVERED, false, 6, false, AddressVerdict::LeftOut),
        (RECOVERED, true, RECOVERED, false, AddressVerdict::LeftOut),
        (RECOVERED, false, RECOVERED, false, accepted.clone()),
        (2, true, 6, true, AddressVerdict::LeftOut),
        (2, true, RECOVERED + 1, true, accepted),
    ] {
        let own = NodeIdentity {
            term: Term(RECOVERED),
            hears_leader,
            record: Some(record(id_term)),
            ..node(1, "a:1")
        };
        let theirs = has_id.then(|| record(id_term));
        let stranger = NodeIdentity { term: Term(their_term), record: theirs, ..node(4, "d:1") };
        let claim = AddressClaim { server: stranger.own.clone(), has_connection: true };
        let verdict = in_round(&own, vec![("d:1", ProbeResult::Node(stranger))], |round| round.judge(&claim));
        assert_eq!(verdict, expected, "{id_term} {hears_leader} {their_term} {has_id}");
    }
}

#[test]
fn a_new_name_of_a_machine_is_recorded_if_all_servers_can_use_it() {
    let unrecorded = |name: &str, is_reached: bool| {
        let own = leader(1, "a:1");
        let mut decisions = Decisions::default();
        decisions.accept(peer(2, name), AdmissionReason::Alias, &own.cluster);
        let answer = if is_reached { ProbeResult::Node(node(2, name)) } else { ProbeResult::Silent };
        let answers = [(name.to_owned(), answer)].into();
        Round { node: &own, configuration: &own.cluster, decisions: &decisions, answers: &answers }
            .unrecorded(&[])
    };
    assert_eq!(unrecorded("b.example:1", true), [peer(2, "b.example:1")]);
    for (name, is_reached) in [("b.example:1", false), ("0.0.0.0:1", true), ("localhost:1", true)] {
        assert_eq!(unrecorded(name, is_reached), [], "{name}");
    }
}

#[test]
fn a_change_has_only_moves_to_addresses_that_become_free() {
    let feasible = |moves: &[PeerIdentity]| {
        in_round(&node(1, "a:1"), Vec::new(), |round| round.feasible(moves.to_vec()))
    };
    let swap = [peer(1, "b:1"), peer(2, "a:1")];
    assert_eq!(feasible(&swap), swap);
    assert_eq!(feasible(&[peer(1, "b:1"), peer(2, "c:1")]), []);
    assert_eq!(feasible(&[peer(1, "new:1"), peer(2, "c:1")]), [peer(1, "new:1")]);
    // Server 3 is lost, and server 2 answers at its address.
    let rotation = [peer(1, "b:1"), peer(2, "c:1")];
    let answers = vec![("c:1", ProbeResult::Node(node(2, "c:1")))];
    let recorded = in_round(&leader(1, "b:1"), answers, |round| round.feasible(rotation.to_vec()));
    assert_eq!(recorded, [peer(1, "b:1"), peer(2, "c:1"), peer(3, "a:1")]);
}

#[test]
fn each_id_is_admitted_at_one_address_until_the_configuration_changes() {
    let mut decisions = Decisions::default();
    let mut cluster = node(1, "a:1").cluster;
    let admitted = |decisions: &Decisions, cluster: &Configuration| {
        ["b:1", "new:1", "new:2"].map(|address| decisions.admit(&peer(2, address), cluster, true))
    };
    assert_eq!(admitted(&decisions, &cluster), [true, false, false]);
    decisions.accept(peer(2, "new:1"), AdmissionReason::AddressChanged, &cluster);
    assert_eq!(admitted(&decisions, &cluster), [false, true, false]);
    cluster.servers[1].address = "new:2".into();
    decisions.follow(&cluster);
    assert_eq!(admitted(&decisions, &cluster), [false, false, true]);
    decisions.barred = vec![peer(2, "new:2")];
    assert_eq!(admitted(&decisions, &cluster), [false; 3]);
}
