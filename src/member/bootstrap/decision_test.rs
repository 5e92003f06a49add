//! Tests of the rules for bootstrapping and joining.

use super::*;

fn waiting(address: &str, plan: &[Server]) -> WaitingServer {
    WaitingServer { nonce: id_of(address), address: address.into(), plan: plan.to_vec() }
}

fn waits(address: &str, plan: &[Server]) -> SurveyReply {
    SurveyReply::Waits(waiting(address, plan))
}

fn runs(servers: &[(u64, &str)], leader: Option<&str>) -> SurveyReply {
    let server =
        |(id, address): &(u64, &str)| Server { id: *id, address: (*address).into(), role: Role::Voter };
    SurveyReply::Runs {
        servers: servers.iter().map(server).collect(),
        leader: leader.map(Into::into),
        identity: None,
    }
}

/// Returns the step of a server that may bootstrap, and has listed all addresses with an answer.
fn step(own: &WaitingServer, answers: &[(&str, SurveyReply)]) -> BootstrapStep {
    step_if(true, own, answers)
}

fn step_if(is_permitted: bool, own: &WaitingServer, answers: &[(&str, SurveyReply)]) -> BootstrapStep {
    let listed: Vec<String> = answers.iter().map(|(address, _)| (*address).into()).collect();
    let answers = listed.iter().cloned().zip(answers.iter().map(|(_, answer)| answer.clone())).collect();
    BootstrapInputs {
        own,
        listed: &listed,
        voters: None,
        servers_min: 1,
        earlier_id: None,
        has_log: false,
        is_permitted,
        answers,
    }
    .decide()
}

fn plan_of(own: &str, others: &[&str]) -> Vec<Server> {
    let answers: Vec<_> = others.iter().map(|other| (*other, waits(other, &[]))).collect();
    match step(&waiting(own, &[]), &answers) {
        BootstrapStep::Prepare(plan) => plan,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_waits(step: BootstrapStep, words: &str) {
    assert!(matches!(&step, BootstrapStep::Wait(text) if text.contains(words)), "{step:?}");
}

fn joined_id(step: BootstrapStep) -> (u64, bool) {
    match step {
        BootstrapStep::Join(place) => (place.id, place.is_member()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_empty_server_takes_no_id_that_answers_elsewhere_and_learns_the_id_of_its_cluster() {
    use crate::raft::{Configuration, PeerIdentity, ServerId};
    let record = IdRecord { is_settled: true, ..IdRecord::proposed("7".repeat(32).parse().unwrap(), 2) };
    let step_beside = |id| {
        let mut leader = runs(&[(1, "a"), (2, "b"), (3, "c")], Some("b"));
        let SurveyReply::Runs { identity, .. } = &mut leader else { unreachable!() };
        let own = PeerIdentity { id: ServerId(id), address: "b".into() };
        *identity =
            Some(Box::new(NodeIdentity::at_rest(own, Configuration::default(), Some(record.clone()))));
        step(&waiting("a", &[]), &[("b", leader)])
    };
    assert_waits(step_beside(1), "that node runs at b");
    let BootstrapStep::Join(place) = step_beside(2) else { panic!("it does not join") };
    assert_eq!((place.id, place.record), (1, Some(record)));
}

#[test]
fn the_plan_depends_on_neither_order_nor_spelling_nor_on_who_makes_it() {
    let plan = plan_of("a", &["a", "b", "c"]);
    assert_eq!(plan_of("c", &["b", "a"]), plan);
    let spelled =
        [("A", waits("a", &[])), ("B", waits("b", &[])), ("C", waits("c", &[])), ("c", waits("c", &[]))];
    assert_eq!(step(&waiting("b", &[]), &spelled), BootstrapStep::Prepare(plan.clone()));
    // Servers of different releases must compute the same ids: the first is that of "0 3 a\nb\nc".
    assert_eq!(plan[0].id, 0xf051_41a5_1e88_a201);
    let of_four = plan_of("a", &["b", "c", "d"]);
    assert!(of_four.iter().all(|server| plan.iter().all(|other| other.id != server.id)));
    assert_eq!(of_four.iter().filter(|server| server.role == Role::Voter).count(), 3);
}

#[test]
fn a_server_that_does_not_say_that_it_waits_prevents_the_bootstrap() {
    let plan = plan_of("a", &["b", "c"]);
    for own in [waiting("a", &[]), waiting("a", &plan)] {
        let with = |third| step(&own, &[("b", waits("b", &plan)), ("c", third)]);
        assert_waits(with(SurveyReply::None("refused".into())), "c does not answer (refused)");
        assert_waits(with(runs(&[], None)), "c runs and waits to be added");
        assert_waits(with(runs(&[(7, "a"), (8, "b"), (9, "c")], None)), "has no leader");
    }
}

#[test]
fn only_storing_a_plan_needs_a_permission() {
    let plan = plan_of("a", &["b"]);
    assert_waits(step_if(false, &waiting("a", &[]), &[]), "'dqlite init -s a'");
    // The plan of another server may be left from an interrupted command, or come from an older release.
    assert_waits(step_if(false, &waiting("a", &[]), &[("b", waits("b", &plan))]), "'dqlite init -s a,b'");
    let prepared = |answers: &[_]| step_if(false, &waiting("a", &plan), answers);
    assert!(matches!(prepared(&[("b", waits("b", &plan))]), BootstrapStep::Bootstrap(_)));
    assert_waits(prepared(&[("b", waits("b", &plan)), ("c", waits("c", &[]))]), "dqlite init -s a,b,c");
    let running = [("b", runs(&[(7, "a"), (8, "b")], Some("b")))];
    assert_eq!(joined_id(step_if(false, &waiting("a", &[]), &running)), (7, true));
}

#[test]
fn no_node_starts_before_all_have_stored_the_same_plan() {
    let plan = plan_of("a", &["b", "c"]);
    let with =
        |third: &[Server]| step(&waiting("a", &plan), &[("b", waits("b", &plan)), ("c", waits("c", third))]);
    assert_waits(with(&[]), "c does not reach all");
    assert_waits(with(&plan_of("c", &["a"])), "the lists differ: c would found a,c with 2 voters");
    assert_eq!(
        with(&plan),
        BootstrapStep::Bootstrap(ClusterPlacement { id: plan[0].id, servers: plan.clone(), record: None })
    );
}

#[test]
fn only_a_server_that_has_kept_its_plan_is_an_initial_member_of_a_running_cluster() {
    let plan = plan_of("a", &["b", "c"]);
    let running = |leader: Option<&str>| SurveyReply::Runs {
        servers: plan.clone(),
        leader: leader.map(Into::into),
        identity: None,
    };
    let answers = |leader| [("b", running(leader)), ("c", SurveyReply::None("refused".into()))];
    assert!(matches!(step(&waiting("a", &plan), &answers(None)), BootstrapStep::Bootstrap(_)));
    assert_waits(step(&waiting("a", &[]), &answers(None)), "has no leader");
    assert_eq!(joined_id(step(&waiting("a", &[]), &answers(Some("b")))), (plan[0].id, true));
    let other = [("b", runs(&[(7, "a"), (8, "b")], Some("b")))];
    assert_eq!(joined_id(step(&waiting("a", &plan), &other)), (7, true));
}

#[test]
fn the_leader_says_which_id_the_address_has() {
    let own = waiting("a", &[]);
    let old = runs(&[(5, "a"), (8, "b"), (9, "c")], Some("c"));
    let with = |leader: &[(u64, &str)]| step(&own, &[("b", old.clone()), ("c", runs(leader, Some("c")))]);
    assert_eq!(joined_id(with(&[(7, "a"), (8, "b"), (9, "c")])), (7, true));
    assert!(!joined_id(with(&[(8, "b"), (9, "c")])).1);
}

#[test]
fn a_server_does_not_join_a_bootstrap_node_that_has_lost_its_cluster() {
    let [_, bootstrap_id] = BOOTSTRAP_IDS;
    let alone = runs(&[(bootstrap_id, "b")], Some("b"));
    let real = [(bootstrap_id, "b"), (7, "a"), (9, "c")];
    let with = |leader| step(&waiting("a", &[]), &[("b", alone.clone()), ("c", runs(&real, leader))]);
    assert_waits(with(None), "b and c belong to two clusters");
    assert_eq!(joined_id(with(Some("c"))), (7, true));
}

#[test]
fn a_server_does_not_take_the_place_of_one_that_runs() {
    let cluster = runs(&[(7, "a"), (8, "b")], Some("b"));
    assert_waits(step(&waiting("a", &[]), &[("a", cluster.clone()), ("b", cluster)]), "another node answers");
    let double = SurveyReply::Waits(WaitingServer { nonce: 1, ..waiting("a", &[]) });
    assert_waits(step(&waiting("a", &[]), &[("b", double)]), "another node answers");
}

#[test]
fn a_server_that_the_cluster_knows_by_another_spelling_does_not_join_beside_its_former_self() {
    let own = waiting("localhost:1", &[]);
    let cluster = runs(&[(7, "127.0.0.1:1"), (8, "b")], Some("b"));
    let step = step(&own, &[("127.0.0.1:1", SurveyReply::Waits(own.clone())), ("b", cluster)]);
    assert_waits(step, "start it with the address 127.0.0.1:1");
}
