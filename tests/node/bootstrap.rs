//! Servers that all have the same list of addresses bootstrap one cluster together, and find that cluster
//! again after the loss of a disk. See `src/member/bootstrap/`.

use crate::support::*;
use dqlite::tooling::starting::create_cluster;
use dqlite::{Node, NodeBuilder, NodeError, Role, params};
use std::fs;
use tokio::task::JoinHandle;

/// Time limit of a start that is expected to wait in vain.
const BRIEFLY: Duration = Duration::from_millis(700);

fn servers(count: u64) -> Cluster {
    Cluster::builder().stopped(count)
}

fn launch(builder: NodeBuilder) -> JoinHandle<Result<Node, NodeError>> {
    tokio::spawn(builder.start())
}

/// Starts nodes at the same moment.
async fn start_all(builders: impl IntoIterator<Item = NodeBuilder>) -> Vec<Node> {
    let mut nodes = Vec::new();
    for start in builders.into_iter().map(launch).collect::<Vec<_>>() {
        nodes.push(start.await.unwrap().unwrap());
    }
    nodes
}

/// Checks why a start waits in vain.
async fn waits_because(builder: NodeBuilder, words: &str) {
    assert_error(builder.join_timeout(BRIEFLY).start().await, words);
}

fn listens(server: &TestNode) -> bool {
    std::net::TcpStream::connect(server.address).is_ok()
}

async fn write(node: &Node) {
    database_of(node, "app").execute_batch("CREATE TABLE t (n); INSERT INTO t VALUES (1)").await.unwrap();
}

async fn rows(node: &Node) -> i64 {
    database_of(node, "app").query_as("SELECT count(*) FROM t", params![]).await.unwrap()[0]
}

fn voters(node: &Node) -> usize {
    node.servers().iter().filter(|server| server.role == Role::Voter).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn lists_in_any_order_and_spelling_bootstrap_one_cluster_in_which_all_vote_from_the_start() {
    let all = servers(3);
    let [a, b, c] = [0, 1, 2].map(|n| all[n].address.to_string());
    let mapped = |address: &str| format!("[::ffff:{}", address.replace(':', "]:"));
    let lists = [vec![c.clone(), mapped(&a), b.clone()], vec![a.clone(), c.clone(), c], vec![mapped(&b), a]];
    let nodes = start_all(all.iter().zip(lists).map(|(one, list)| one.builder().cluster(list))).await;
    assert!(nodes.iter().all(|node| voters(node) == 3 && node.servers() == nodes[0].servers()));
    write(&nodes[0]).await;
    assert_eq!((rows(&nodes[1]).await, rows(&nodes[2]).await), (1, 1));
    assert!(all.iter().all(|one| !one.has("founding.yaml") && !one.has("join") && !one.has("past-unknown")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nothing_is_bootstrapped_before_the_last_server_answers_and_clients_are_told_so() {
    let all = servers(3);
    let first = launch(all[0].listing(&all));
    wait_until("the first one listens", || listens(&all[0]));
    waits_because(all[1].listing(&all), &format!("{} does not answer", all[2].address)).await;
    let client = all[0].client().timeout(Duration::from_secs(2)).build();
    assert_error(client.database("app").execute("CREATE TABLE t (n)", params![]).await, "has no cluster yet");
    assert!(!first.is_finished() && !all[1].has("info.yaml"));
    let others = start_all([all[2].listing(&all), all[1].listing(&all)]).await;
    write(&others[0]).await;
    assert_eq!(rows(&first.await.unwrap().unwrap()).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_server_without_its_disk_waits_for_the_others_and_takes_its_former_place() {
    let mut all = servers(3);
    let nodes = start_all(all.iter().map(|one| one.listing(&all))).await;
    write(&nodes[0]).await;
    let id = nodes[0].id();
    let servers = nodes[0].servers();
    // Without a handover, which would change the roles.
    drop(nodes);
    let is_down =
        |one: &TestNode| dqlite::internals::store::DirectoryInspection::of(one.directory.path()).is_ok();
    wait_until("the nodes have ended", || all.iter().all(is_down));
    all[0].lose_disk();
    waits_because(all[0].listing(&all), "does not answer").await;
    let second = all[1].listing(&all).start().await.unwrap();
    waits_because(all[0].listing(&all), "the cluster exists, but has no leader").await;
    let nodes = start_all([all[0].listing(&all), all[2].listing(&all)]).await;
    assert_eq!((nodes[0].id(), rows(&nodes[0]).await), (id, 1));
    wait_until("all vote", || second.servers() == servers);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn servers_with_different_lists_bootstrap_nothing_until_the_lists_are_corrected() {
    let all = servers(3);
    let waiting = [launch(all[0].listing(&all)), launch(all[2].listing(&all))];
    // The others make their plan when all three answer.
    let differing = launch(all[1].listing(&all[..2]));
    wait_until("their plan", || all[0].has("founding.yaml") && all[2].has("founding.yaml"));
    differing.abort();
    wait_until("its address is free", || std::net::TcpListener::bind(all[1].address));
    waits_because(all[1].listing(&all[..2]), "the lists differ").await;
    waits_because(all[1].listing(&all).roles(1, 0), "with 1 voters").await;
    // The server has stored a plan that no other one has.
    assert!(all[1].has("founding.yaml") && !waiting.iter().any(JoinHandle::is_finished));
    let second = all[1].listing(&all).start().await.unwrap();
    write(&second).await;
    assert_eq!(voters(&second), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_server_that_crashes_during_the_bootstrap_returns_with_its_vote() {
    let mut all = servers(3);
    let nodes = start_all(all.iter().map(|one| one.listing(&all))).await;
    let [plan, info] = ["cluster.yaml", "info.yaml"].map(|name| all[0].file(name));
    for node in nodes {
        node.stop().await.unwrap();
    }
    // The first had stored its id, the second only the plan, and the third never returns.
    all.iter_mut().for_each(TestNode::lose_disk);
    all[..2].iter().for_each(|one| fs::write(one.path("founding.yaml"), &plan).unwrap());
    fs::write(all[0].path("info.yaml"), info).unwrap();
    let nodes = start_all([all[0].listing(&all), all[1].listing(&all)]).await;
    write(&nodes[1]).await;
    assert_eq!(rows(&nodes[0]).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn encrypted_servers_bootstrap_their_cluster_and_one_without_the_certificate_is_told_why_it_waits() {
    let all = servers(2);

    let encrypted =
        |one: &TestNode| one.listing(&all).tls_files(tls_file("cluster.crt"), tls_file("cluster.key"));
    let first = launch(encrypted(&all[0]));
    wait_until("the first one listens", || listens(&all[0]));
    waits_because(all[1].listing(&all), "the node encrypts its connections").await;
    let second = encrypted(&all[1]).start().await.unwrap();
    write(&second).await;
    assert_eq!(rows(&first.await.unwrap().unwrap()).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_cluster_of_the_old_form_grows_with_a_list_and_shrinks_to_a_server_that_keeps_its_settings() {
    let all = servers(3);
    let first = all[0].builder().start().await.unwrap();
    write(&first).await;
    first.stop().await.unwrap();
    let first = all[0].listing(&all).start().await.unwrap();
    let second = all[1].listing(&all).start().await.unwrap();
    // This one is in no list.
    let third = all[2].listing(&all[..2]).start().await.unwrap();
    assert_eq!(rows(&third).await, 1);
    wait_until("all vote", || voters(&first) == 3);
    let client = all[0].client().build();
    for node in [third, second] {
        client.remove(node.id()).await.unwrap();
        node.stop().await.unwrap();
    }
    first.stop().await.unwrap();
    for usual in [all[0].listing(&all), all[0].builder().join([all[1].address])] {
        let first = usual.start().await.unwrap();
        assert_eq!(rows(&first).await, 1);
        first.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_server_with_a_cluster_of_its_own_does_not_run_beside_the_listed_one() {
    let all = servers(2);
    // A list with nothing but the own address needs no other server.
    let nodes = start_all([all[0].listing(&all[..1]), all[1].builder()]).await;
    write(&nodes[0]).await;
    nodes[0].stop().await.unwrap();
    assert_error(all[0].listing(&all).start().await, &format!("cannot join that of {}", all[1].address));
    assert_eq!(rows(&all[0].builder().start().await.unwrap()).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_server_that_cannot_join_at_its_former_address_is_told_to_use_the_list() {
    let mut all = servers(2);
    let first = all[0].builder().without_role_management().start().await.unwrap();
    let second = all[1].builder().join([all[0].address]).start().await.unwrap();
    write(&first).await;
    second.stop().await.unwrap();
    all[1].lose_disk();
    assert_error(
        all[1].builder().join([all[0].address]).start().await,
        &format!("--cluster {},{}", all[0].address, all[1].address),
    );
    let again = all[1].listing(&all).start().await.unwrap();
    assert_eq!((again.id(), rows(&again).await), (second.id(), 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn lists_that_cannot_work_are_refused_at_once_and_a_dropped_start_ends() {
    let all = servers(2);
    assert_error(all[0].listing(&all).join([all[1].address]).start().await, "exclude each other");
    assert_error(all[0].builder().cluster(["127.0.0.1"]).start().await, "the port is missing");
    let start = launch(all[0].listing(&all).join_timeout(Duration::MAX));
    wait_until("it listens", || listens(&all[0]));
    start.abort();
    wait_until("it has ended", || !listens(&all[0]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn each_connection_of_a_node_executes_its_setup() {
    let all = servers(1);
    let node = all[0].builder().setup("PRAGMA cache_size = 77").start().await.unwrap();
    let sizes = database_of(&node, "app").query_as::<i64>("PRAGMA cache_size", params![]).await.unwrap();
    assert_eq!(sizes, [77]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn servers_of_the_c_api_bootstrap_their_cluster_and_find_it_again() {
    let mut all = servers(3);
    let server = |one: &TestNode, all: &Cluster| {
        let server = one.c_server();
        server.set_cluster(all.addresses());
        server
    };
    let servers = [0, 1, 2].map(|n| server(&all[n], &all));
    std::thread::scope(|scope| servers.iter().for_each(|one| drop(scope.spawn(|| one.start().unwrap()))));
    let client = all.client().build();
    client.database("app").execute("CREATE TABLE t (n)", params![]).await.unwrap();
    let before = client.servers().await.unwrap();
    assert!(before.len() == 3 && before.iter().all(|one| one.role == Role::Voter), "{before:?}");
    servers[0].stop().unwrap();
    all[0].lose_disk();
    let again = server(&all[0], &all);
    again.start().unwrap();
    assert_eq!((again.id(), client.servers().await.unwrap()), (servers[0].id(), before));
    client.database("app").execute("INSERT INTO t VALUES (1)", params![]).await.unwrap();
}

/// Returns the builder of a node whose address is no loopback address. Its connect function leads the name
/// `dbN:1` to the Nth server of `all`.
fn named(all: &Cluster, number: usize) -> NodeBuilder {
    let sockets: Vec<_> = all.iter().map(|one| one.address).collect();
    let connect = move |name: &str| {
        let number: usize = name[2..3].parse().unwrap();
        Ok(std::net::TcpStream::connect(sockets[number])?.into())
    };
    let builder = Node::builder(all[number].directory.path(), format!("db{number}:1"));
    builder.listen_on(all[number].address).connect_with(connect).join_timeout(max_wait())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_on_a_network_bootstraps_alone_only_if_its_program_asks_for_that() {
    let all = servers(1);
    for builder in [named(&all, 0), named(&all, 0).join(["db0:1"]), named(&all, 0).cluster(["db0:1"])] {
        waits_because(builder, "run 'dqlite init -s db0:1'").await;
    }
    let node = named(&all, 0).auto_bootstrap(true).start().await.unwrap();
    write(&node).await;
    node.stop().await.unwrap();
    let node = named(&all, 0).start().await.unwrap();
    assert_eq!(rows(&node).await, 1);
    node.stop().await.unwrap();
    // The files with the identity alone are no cluster.
    for file in fs::read_dir(all[0].directory.path()).unwrap().map(|file| file.unwrap().path()) {
        if file.extension().is_none_or(|extension| extension != "yaml") {
            fs::remove_file(file).unwrap();
        }
    }
    waits_because(named(&all, 0), "dqlite init").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn listed_nodes_on_a_network_bootstrap_only_if_each_has_the_permission() {
    let all = servers(2);
    let listed = |number| named(&all, number).cluster(["db0:1", "db1:1"]);
    let first = launch(listed(0).auto_bootstrap(true));
    let second = launch(listed(1));
    // This is also the state after `dqlite init` was interrupted between the two nodes.
    wait_until("the plan of the first", || all[0].has("founding.yaml"));
    tokio::time::sleep(BRIEFLY).await;
    assert!(!first.is_finished() && !all[1].has("founding.yaml"));
    let outcome = create_cluster(&all.addresses(), None, max_wait(), |_| {}).await.unwrap();
    assert!(outcome.is_created && outcome.servers.len() == 2, "{outcome:?}");
    let nodes = [first.await.unwrap().unwrap(), second.await.unwrap().unwrap()];
    write(&nodes[0]).await;
    assert_eq!(rows(&nodes[1]).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn servers_of_the_c_api_that_join_with_a_list_get_a_copy() {
    let all = servers(3);
    let servers = [0, 1, 2].map(|n| all[n].c_server());
    for server in &servers {
        server.set_cluster(vec![all[0].address.to_string()]);
        server.start().unwrap();
    }
    let client = all.client().build();
    let deadline = std::time::Instant::now() + max_wait();
    while client.servers().await.unwrap().iter().any(|server| server.role != Role::Voter) {
        assert!(std::time::Instant::now() < deadline, "the nodes that have joined remain spares");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
