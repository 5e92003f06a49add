//! Each case damages the snapshot of a healthy cluster, and names the findings that must follow.

use std::time::Duration;

use clap::{Args, FromArgMatches};
use dqlite::{Cause, Error, Metadata, Role, Server, ServerView};

use super::findings;
use crate::cluster::blockers::BlockingTransaction;
use crate::cluster::locks::RunLockStatus;
use crate::cluster::readiness::Unready;
use crate::cluster::status::finding::Finding;
use crate::cluster::status::requirements::CheckArguments;
use crate::cluster::status::snapshot::{ClusterSnapshot, NodeTables};
use crate::cluster::survey::{Foreign, NoAnswer, SurveyedCluster, SurveyedMember};
use crate::cluster::tables::{BackupRow, DatabaseRow, DigestRow, ServerRow, StatusRow, Unsigned};

/// The options of `dqlite status`, a change of the snapshot, and the findings as `code@server/database`.
type Case = (&'static str, fn(&mut ClusterSnapshot), &'static str);

fn server(id: u64) -> Server {
    let role = [Role::Voter, Role::Voter, Role::Voter, Role::Standby, Role::Spare][id as usize];
    Server { id, address: format!("s:{id}"), role }
}

/// Returns the voters 0 to 2, of which 0 leads, the stand-by 3 and the spare 4. All have the database `app`.
fn healthy() -> ClusterSnapshot {
    let mut snapshot = ClusterSnapshot::default();
    snapshot.survey.leader = Some(server(0));
    for id in 0..5 {
        let metadata = Metadata { failure_domain: id, weight: 0 };
        let view = ServerView { leader: Some(server(0)), servers: (0..5).map(server).collect(), metadata };
        let answer = Ok((view, Duration::ZERO));
        snapshot.survey.members.push(SurveyedMember { server: server(id), answer, foreign: None });
        let digest = DigestRow { database: "app".into(), first_index: 1, last_index: 9, digest: "a".into() };
        snapshot.nodes.push(NodeTables {
            address: server(id).address,
            status: StatusRow { id: Unsigned(id), extensions: Some(String::new()), ..StatusRow::default() },
            servers: (0..5).map(|id| ServerRow { id: Unsigned(id), ..ServerRow::default() }).collect(),
            databases: Some(vec![DatabaseRow { name: "app".into(), size: 90_000, ..DatabaseRow::default() }]),
            connections: Vec::new(),
            digests: vec![digest],
            backups: Vec::new(),
        });
    }
    snapshot
}

fn view(snapshot: &mut ClusterSnapshot, id: usize) -> &mut ServerView {
    &mut snapshot.survey.members[id].answer.as_mut().unwrap().0
}

fn app(snapshot: &mut ClusterSnapshot, id: usize) -> &mut DatabaseRow {
    &mut snapshot.nodes[id].databases.as_mut().unwrap()[0]
}

fn silence(snapshot: &mut ClusterSnapshot, id: usize, reason: NoAnswer) {
    snapshot.survey.members[id].answer = Err(reason);
    snapshot.nodes.retain(|node| node.status.id.0 != id as u64);
}

fn stop(snapshot: &mut ClusterSnapshot, id: usize) {
    silence(snapshot, id, NoAnswer::Failed("refused".into()));
}

fn load(snapshot: &mut ClusterSnapshot, id: usize) {
    snapshot.nodes[id].status.loading = Some("applying its log".into());
    snapshot.nodes[id].status.loading_size = Some(5_000_000);
}

fn estrange(snapshot: &mut ClusterSnapshot, is_left_out: bool) {
    snapshot.survey.members[1].foreign = Some(Foreign { address: "s:1".into(), cluster: None, is_left_out });
}

/// Adds a responding node that is no member, and has this `id` and these other servers in its list.
fn add_outsider(snapshot: &mut ClusterSnapshot, id: u64, others: &[u64]) {
    let mut outside = view(snapshot, 0).clone();
    outside.servers = others.iter().copied().map(server).collect();
    outside.servers.push(Server { id, address: "x:1".into(), role: Role::Voter });
    snapshot.survey.unlisted.push(("x:1".into(), outside));
}

fn use_heap(snapshot: &mut ClusterSnapshot, size: u64) {
    snapshot.nodes[1].status.heap_size = Some(size);
    snapshot.nodes[1].status.heap_limit = Some(1000);
}

fn diagnose(options: &str, damage: impl Fn(&mut ClusterSnapshot)) -> Vec<Finding> {
    let command =
        clap::Command::new("status").no_binary_name(true).arg(clap::Arg::new("table").long("table"));
    let given = CheckArguments::augment_args(command).get_matches_from(options.split_whitespace());
    let mut snapshot = healthy();
    damage(&mut snapshot);
    let mut found = findings(&snapshot);
    CheckArguments::from_arg_matches(&given).unwrap().check(&snapshot, &mut found);
    found
}

fn assert_findings(cases: &[Case]) {
    for (number, (options, damage, expected)) in cases.iter().enumerate() {
        let short = |finding: &Finding| {
            let server = finding.server.as_ref().map(|server| format!("@{server}")).unwrap_or_default();
            let database = finding.database.as_ref().map(|name| format!("/{name}")).unwrap_or_default();
            format!("{}{server}{database}", finding.code.name())
        };
        let found = diagnose(options, damage);
        assert_eq!(found.iter().map(short).collect::<Vec<_>>().join(" "), *expected, "{number}: {found:?}");
    }
}

#[test]
fn each_member_has_at_most_one_finding_and_a_spare_need_not_know_the_cluster() {
    assert_findings(&[
        ("", |_| {}, ""),
        // Nodes of C dqlite have no tables.
        ("", |s| s.nodes.clear(), ""),
        ("", |s| stop(s, 4), "unreachable@s:4"),
        ("", |s| estrange(s, false), "other_cluster@s:1"),
        ("", |s| estrange(s, true), "left_out@s:1"),
        ("", |s| load(s, 3), "loading@s:3"),
        ("", |s| load(s, 4), "spare_loading@s:4"),
        ("", |s| view(s, 3).servers.clear(), "loading@s:3"),
        ("", |s| view(s, 4).servers.clear(), ""),
        ("", |s| view(s, 1).leader = Some(server(1)), "view_differs@s:1"),
        ("", |s| view(s, 1).leader = None, "view_differs@s:1"),
        ("", |s| view(s, 3).leader = None, ""),
        ("", |s| s.unready.push(Unready { address: "s:2".into(), text: "late".into() }), "not_ready@s:2"),
        (
            "",
            |s| {
                view(s, 3).servers.clear();
                s.nodes[3].status.id = Unsigned(7);
            },
            "no_member_list@s:3",
        ),
        (
            "",
            |s| {
                load(s, 2);
                s.nodes[2].status.disk_full = Some(true);
                s.unready.push(Unready { address: "s:2".into(), text: "late".into() });
            },
            "disk_full@s:2",
        ),
        (
            "",
            |s| {
                let same = view(s, 1).clone();
                s.survey.unlisted.push(("alias:1".into(), same));
            },
            "",
        ),
        ("", |s| add_outsider(s, 9, &[]), "not_member@x:1"),
        ("", |s| add_outsider(s, 9, &[0]), "not_member@x:1"),
        ("", |s| add_outsider(s, 2, &[0]), "address_differs@x:1"),
        ("", |s| view(s, 1).metadata.failure_domain = 2, "quorum_in_one_domain"),
        (
            "",
            |s| {
                stop(s, 1);
                s.nodes[2].servers[1].failure_domain = Some(Unsigned(2));
            },
            "unreachable@s:1 quorum_in_one_domain",
        ),
    ]);
}

#[test]
fn a_disagreement_is_described_with_the_lag_that_causes_it() {
    let found = diagnose("", |s| {
        view(s, 2).servers.remove(0);
        view(s, 2).servers[0].role = Role::Spare;
        s.nodes[0].servers[2].lag = Some(7);
    });
    let expected = "s:2 lacks 7 entries, and has another list of nodes: without s:0, s:1 is a spare there.";
    assert_eq!(found[0].text, expected);
}

#[test]
fn a_cluster_without_a_leader_has_a_reason() {
    let first = |damage: fn(&mut ClusterSnapshot, usize)| {
        let found = diagnose("", |s| {
            s.survey.leader = None;
            damage(s, 1);
            damage(s, 0);
        });
        assert!(found[1..].iter().all(|other| other.server.is_some()), "{found:?}");
        format!("{}: {}", found[0].code.name(), found[0].text)
    };
    assert!(first(|_, _| {}).starts_with("no_leader: There is no leader, although enough voters answer"));
    assert!(first(stop).starts_with("no_leader: There is no leader: 1 of 3 voters answer, and 2 are needed"));
    assert!(first(|s, id| s.nodes[id].status.disk_full = Some(true)).contains("few voters have disk space"));
    for lost in [
        first(|s, id| silence(s, id, NoAnswer::WaitsForCluster)),
        first(|s, id| s.nodes[id].status.amnesia = Some(true)),
    ] {
        assert!(lost.starts_with("majority_lost") && lost.contains("damaged (s:0, s:1)"), "{lost}");
    }
    let missing = first(|s, id| {
        s.nodes[id].status.amnesia = Some(true);
        s.nodes[id].status.waits_for = Some("has lost entry 7, which no log has any more".into());
    });
    assert!(missing.starts_with("commits_missing") && missing.contains(" recover`"), "{missing}");
    assert_findings(&[("", |s| silence(s, 1, NoAnswer::WaitsForCluster), "unreachable@s:1")]);
}

#[test]
fn a_second_cluster_is_a_problem() {
    let cluster = || SurveyedCluster {
        leader: None,
        servers: Vec::new(),
        is_chosen: true,
        is_left_out: false,
        description: String::new(),
    };
    let found = diagnose("", |s| s.survey.clusters = vec![cluster(), cluster()]);
    assert_eq!(found[0].code.name(), "several_clusters");
    assert!(found[0].text.contains("follow neither"), "{found:?}");
}

#[test]
fn what_the_tables_report_is_found_with_its_server_and_database() {
    fn damage_file(snapshot: &mut ClusterSnapshot, unreplaced: u64) {
        snapshot.nodes[1].status.last_damage = Some("a segment".into());
        snapshot.nodes[1].status.unreplaced_files = Some(unreplaced);
    }
    fn vary_rights(snapshot: &mut ClusterSnapshot) {
        for node in &mut snapshot.nodes {
            node.status.rights_digest = Some(node.address.clone());
            node.status.allow_digest = Some(node.address.clone());
        }
    }
    let some = || Some("text".to_owned());
    let found = diagnose("", |s| s.nodes.iter_mut().for_each(|node| node.status.rights_problem = some()));
    assert_eq!((found.len(), &found[0].server), (1, &None), "{found:?}");
    assert_findings(&[
        ("", |s| s.nodes[1].status.lost_commits = Some("lost-1".into()), "lost_commits@s:1"),
        ("", |s| damage_file(s, 1), "damaged_file@s:1"),
        ("", |s| damage_file(s, 0), "damaged_file_replaced@s:1"),
        ("", |s| app(s, 1).damaged_page = Some(2), "damaged_memory@s:1/app"),
        ("", |s| s.nodes[1].digests[0].digest = "b".into(), "replicas_differ@s:1/app"),
        ("", |s| s.nodes[1].status.extensions = Some("vec".into()), "extensions_differ"),
        ("", |s| s.nodes[1].status.memory_shortage = Some("text".into()), "memory_short@s:1"),
        ("", |s| use_heap(s, 799), ""),
        ("", |s| use_heap(s, 800), "memory_near_limit@s:1"),
        ("", |s| use_heap(s, 1001), "memory_over_limit@s:1"),
        ("", |s| s.nodes[1].status.memory_evictions = Some(0), ""),
        ("", |s| s.nodes[1].status.memory_evictions = Some(1), "clients_evicted@s:1"),
        ("", |s| app(s, 0).size_limit = Some(200_000), ""),
        ("", |s| app(s, 0).size_limit = Some(100_000), "database_near_limit"),
        ("", |s| s.nodes[1].status.unusable_file = Some("no key".into()), "unusable_file@s:1"),
        ("", vary_rights, "rights_differ"),
        ("", |s| s.nodes[1].status.rights_problem = Some("missing".into()), "rights_problem@s:1"),
        ("", |s| s.nodes[1].status.rights_warning = Some("misspelt".into()), "rights_warning@s:1"),
        ("", |s| s.local_rights = Some(("rights".into(), "a".into())), "rights_not_copied"),
        ("", |s| s.blockers.push(BlockingTransaction::default()), "writes_blocked@/"),
    ]);
}

#[test]
fn requirements_add_problems_and_leaving_excuses_only_absence() {
    fn free_lock(snapshot: &mut ClusterSnapshot) {
        snapshot.locks.insert("app".into(), Ok(RunLockStatus::default()));
    }
    /// The first node has missed the last reports of "b", and another has only a recent copy to a file.
    fn two_backups(snapshot: &mut ClusterSnapshot, ages_ms: [u64; 2]) {
        let row =
            |location: &str, age_ms| BackupRow { database: "app".into(), location: location.into(), age_ms };
        snapshot.nodes[0].backups = vec![row("b", 600_000)];
        snapshot.nodes[1].backups = vec![row("a", ages_ms[0]), row("b", ages_ms[1])];
        app(snapshot, 2).backup_age_ms = Some(0);
    }
    fn unreadable_lock(snapshot: &mut ClusterSnapshot) {
        snapshot.locks.insert("app".into(), Err(Error::NotCommitted(Cause::Timeout)));
    }
    assert_findings(&[
        ("--require-members=s:0,s:1,s:2,s:3,s:9", |_| {}, "member_missing@s:9 member_unexpected@s:4"),
        ("--require-members=s:0,s:1,s:2,s:3 --leaving=s:4", |s| stop(s, 4), ""),
        ("--leaving=s:4", |s| stop(s, 3), "unreachable@s:3"),
        ("--leaving=s:4", |s| s.nodes[4].status.disk_full = Some(true), "disk_full@s:4"),
        ("", free_lock, ""),
        ("--require-holder=app --require-standby=app", free_lock, "no_holder/app no_standby/app"),
        ("", unreadable_lock, "lock_unreadable"),
        ("--require-holder=app", unreadable_lock, "lock_unreadable check_incomplete/app"),
        ("--require-holder=app", |s| s.survey.leader = None, "no_leader check_incomplete/app"),
        ("--max-backup-age=1m", |_| {}, "no_recent_backup/app"),
        ("--max-backup-age=1m", |s| s.empty_databases = ["app".into()].into(), ""),
        ("--max-backup-age=1m", |s| app(s, 2).backup_age_ms = Some(60_000), ""),
        ("--max-backup-age=1m", |s| app(s, 2).backup_age_ms = Some(60_001), "no_recent_backup/app"),
        ("", |s| two_backups(s, [60_001, 60_001]), ""),
        ("--max-backup-age=1m", |s| two_backups(s, [0, 60_000]), ""),
        ("--max-backup-age=1m", |s| two_backups(s, [60_001, 0]), "backup_late/app"),
        ("--max-backup-age=1m --backup-of=apq", |_| {}, "database_missing/apq"),
        ("--max-backup-age=1m", |s| s.nodes.clear(), "check_incomplete"),
    ]);
}
