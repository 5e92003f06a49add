//! Servers that all have the same list: they found one cluster, and find it again after the loss of a disk.

use crate::support::{PATIENCE, free_address};
use dqlite::internals::member::server::Server;
use dqlite::{Client, Node, NodeBuilder, NodeError, Role, params};
use std::fs;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Time limit of a start that is expected to wait in vain.
const BRIEFLY: Duration = Duration::from_millis(700);

struct Machine {
    directory: TempDir,
    address: String,
}

impl Machine {
    fn new() -> Machine {
        Machine { directory: TempDir::new().unwrap(), address: free_address().to_string() }
    }

    fn builder(&self) -> NodeBuilder {
        let builder = Node::builder(self.directory.path(), &self.address);
        builder.network_latency(Duration::from_millis(50)).join_timeout(PATIENCE)
    }

    fn with(&self, all: &[Machine]) -> NodeBuilder {
        self.builder().cluster(all.iter().map(|machine| &machine.address))
    }

    fn lose_disk(&mut self) {
        self.directory = TempDir::new().unwrap();
    }

    fn has(&self, file: &str) -> bool {
        self.directory.path().join(file).exists()
    }
}

fn machines<const N: usize>() -> [Machine; N] {
    std::array::from_fn(|_| Machine::new())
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

async fn stop_all(nodes: Vec<Node>) {
    for node in nodes {
        node.stop().await.unwrap();
    }
}

async fn refusal(builder: NodeBuilder) -> String {
    builder.start().await.err().expect("the start fails").to_string()
}

/// Returns the refusal of a start that waits, as soon as it has these words. On a busy machine the others may
/// not have answered within the time limit.
async fn waits_because(builder: NodeBuilder, words: &str) {
    let begin = Instant::now();
    loop {
        let text = refusal(builder.clone().join_timeout(BRIEFLY)).await;
        if text.contains(words) {
            return;
        }
        assert!(begin.elapsed() < PATIENCE / 4, "{text}");
    }
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(begin.elapsed() < PATIENCE, "{what}");
        sleep(Duration::from_millis(10)).await;
    }
}

async fn write(node: &Node) {
    node.database("app").execute_batch("CREATE TABLE t (n); INSERT INTO t VALUES (1)").await.unwrap();
}

async fn rows(node: &Node) -> i64 {
    node.database("app").query_as("SELECT count(*) FROM t", params![]).await.unwrap()[0]
}

fn voters(node: &Node) -> usize {
    node.servers().iter().filter(|server| server.role == Role::Voter).count()
}

#[tokio::test]
async fn lists_in_any_order_and_spelling_found_one_cluster_in_which_all_vote_from_the_start() {
    let all = machines::<3>();
    let [a, b, c] = [0, 1, 2].map(|n| all[n].address.clone());
    let mapped = |address: &str| format!("[::ffff:{}", address.replace(':', "]:"));
    let lists = [vec![c.clone(), mapped(&a), b.clone()], vec![a.clone(), c.clone(), c], vec![mapped(&b), a]];
    let nodes = start_all(all.iter().zip(lists).map(|(one, list)| one.builder().cluster(list))).await;
    assert!(nodes.iter().all(|node| voters(node) == 3 && node.servers() == nodes[0].servers()));
    write(&nodes[0]).await;
    assert_eq!((rows(&nodes[1]).await, rows(&nodes[2]).await), (1, 1));
    assert!(all.iter().all(|one| !one.has("founding.yaml") && !one.has("join") && !one.has("past-unknown")));
}

#[tokio::test]
async fn nothing_is_founded_before_the_last_server_answers_and_clients_are_told_so() {
    let all = machines::<3>();
    let first = launch(all[0].with(&all));
    waits_because(all[1].with(&all), &format!("{} does not answer", all[2].address)).await;
    let client = Client::builder([&all[0].address]).timeout(Duration::from_secs(2)).build();
    let error = client.database("app").execute("CREATE TABLE t (n)", params![]).await.unwrap_err();
    assert!(error.to_string().contains("has no cluster yet"), "{error}");
    assert!(!first.is_finished() && !all[1].has("info.yaml"));
    let others = start_all([all[2].with(&all), all[1].with(&all)]).await;
    write(&others[0]).await;
    assert_eq!(rows(&first.await.unwrap().unwrap()).await, 1);
}

#[tokio::test]
async fn a_server_without_its_disk_waits_for_the_others_and_takes_its_former_place() {
    let mut all = machines::<3>();
    let nodes = start_all(all.iter().map(|one| one.with(&all))).await;
    write(&nodes[0]).await;
    let id = nodes[0].id();
    let servers = nodes[0].servers();
    // Without a handover, which would change the roles.
    drop(nodes);
    let is_down = |one: &Machine| dqlite::internals::store::Inspection::of(one.directory.path()).is_ok();
    until("the nodes have ended", || all.iter().all(is_down)).await;
    all[0].lose_disk();
    waits_because(all[0].with(&all), "does not answer").await;
    let second = all[1].with(&all).start().await.unwrap();
    waits_because(all[0].with(&all), "the cluster exists, but has no leader").await;
    let nodes = start_all([all[0].with(&all), all[2].with(&all)]).await;
    assert_eq!((nodes[0].id(), rows(&nodes[0]).await), (id, 1));
    until("all vote", || second.servers() == servers).await;
}

#[tokio::test]
async fn servers_with_different_lists_found_nothing_until_the_lists_are_corrected() {
    let all = machines::<3>();
    let waiting = [launch(all[0].with(&all)), launch(all[2].with(&all))];
    waits_because(all[1].with(&all[..2]), "the lists differ").await;
    waits_because(all[1].with(&all).roles(1, 0), "with 1 voters").await;
    // The server has stored a plan that no other one has.
    assert!(all[1].has("founding.yaml") && !waiting.iter().any(JoinHandle::is_finished));
    let second = all[1].with(&all).start().await.unwrap();
    write(&second).await;
    assert_eq!(voters(&second), 3);
}

#[tokio::test]
async fn a_server_that_crashes_during_the_founding_returns_with_its_vote() {
    let all = machines::<3>();
    let nodes = start_all(all.iter().map(|one| one.with(&all))).await;
    let [plan, info] = ["cluster.yaml", "info.yaml"].map(|name| all[0].directory.path().join(name));
    let [plan, info] = [plan, info].map(|path| fs::read_to_string(path).unwrap());
    stop_all(nodes).await;
    // The first had stored its id, the second only the plan, and the third never returns.
    let all = all.map(|Machine { address, .. }| Machine { directory: TempDir::new().unwrap(), address });
    let put = |one: &Machine, name, text: &str| fs::write(one.directory.path().join(name), text).unwrap();
    all[..2].iter().for_each(|one| put(one, "founding.yaml", &plan));
    put(&all[0], "info.yaml", &info);
    let nodes = start_all([all[0].with(&all), all[1].with(&all)]).await;
    write(&nodes[1]).await;
    assert_eq!(rows(&nodes[0]).await, 1);
}

#[tokio::test]
async fn encrypted_servers_found_their_cluster_and_one_without_the_certificate_is_told_why_it_waits() {
    let all = machines::<2>();
    let files = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/node/tls");
    let encrypted =
        |one: &Machine| one.with(&all).tls_files(files.join("cluster.crt"), files.join("cluster.key"));
    let first = launch(encrypted(&all[0]));
    waits_because(all[1].with(&all), "the server encrypts its connections").await;
    let second = encrypted(&all[1]).start().await.unwrap();
    write(&second).await;
    assert_eq!(rows(&first.await.unwrap().unwrap()).await, 1);
}

#[tokio::test]
async fn a_cluster_of_the_old_form_grows_with_a_list_and_shrinks_to_a_server_that_keeps_its_settings() {
    let all = machines::<3>();
    let first = all[0].builder().start().await.unwrap();
    write(&first).await;
    first.stop().await.unwrap();
    let first = all[0].with(&all).start().await.unwrap();
    let second = all[1].with(&all).start().await.unwrap();
    // This one is in no list.
    let third = all[2].with(&all[..2]).start().await.unwrap();
    assert_eq!(rows(&third).await, 1);
    until("all vote", || voters(&first) == 3).await;
    let client = Client::new([&all[0].address]);
    for node in [third, second] {
        client.remove(node.id()).await.unwrap();
        node.stop().await.unwrap();
    }
    first.stop().await.unwrap();
    for usual in [all[0].with(&all), all[0].builder().join([&all[1].address])] {
        let first = usual.start().await.unwrap();
        assert_eq!(rows(&first).await, 1);
        first.stop().await.unwrap();
    }
}

#[tokio::test]
async fn a_server_with_a_cluster_of_its_own_does_not_run_beside_the_listed_one() {
    let all = machines::<2>();
    // A list with nothing but the own address needs no other server.
    let nodes = start_all([all[0].with(&all[..1]), all[1].builder()]).await;
    write(&nodes[0]).await;
    nodes[0].stop().await.unwrap();
    let text = refusal(all[0].with(&all)).await;
    assert!(text.contains(&format!("cannot join that of {}", all[1].address)), "{text}");
    assert_eq!(rows(&all[0].builder().start().await.unwrap()).await, 1);
}

#[tokio::test]
async fn a_server_that_cannot_join_at_its_former_address_is_told_to_use_the_list() {
    let mut all = machines::<2>();
    let first = all[0].builder().without_role_management().start().await.unwrap();
    let second = all[1].builder().join([&all[0].address]).start().await.unwrap();
    write(&first).await;
    second.stop().await.unwrap();
    all[1].lose_disk();
    let text = refusal(all[1].builder().join([&all[0].address])).await;
    assert!(text.contains(&format!("--cluster {},{}", all[0].address, all[1].address)), "{text}");
    let again = all[1].with(&all).start().await.unwrap();
    assert_eq!((again.id(), rows(&again).await), (second.id(), 1));
}

#[tokio::test]
async fn lists_that_cannot_work_are_refused_at_once_and_a_dropped_start_ends() {
    let all = machines::<2>();
    let text = refusal(all[0].with(&all).join([&all[1].address])).await;
    assert!(text.contains("exclude each other"), "{text}");
    let text = refusal(all[0].builder().cluster(["127.0.0.1"])).await;
    assert!(text.contains("the port is missing"), "{text}");
    let start = launch(all[0].with(&all).join_timeout(Duration::MAX));
    until("it listens", || std::net::TcpStream::connect(&all[0].address).is_ok()).await;
    start.abort();
    until("it has ended", || std::net::TcpStream::connect(&all[0].address).is_err()).await;
}

#[tokio::test]
async fn each_connection_of_a_node_executes_its_setup() {
    let machine = Machine::new();
    let node = machine.builder().setup("PRAGMA cache_size = 77").start().await.unwrap();
    let sizes = node.database("app").query_as::<i64>("PRAGMA cache_size", params![]).await.unwrap();
    assert_eq!(sizes, [77]);
}

#[tokio::test]
async fn servers_of_the_c_api_found_their_cluster_and_find_it_again() {
    let mut all = machines::<3>();
    let server = |one: &Machine, all: &[Machine]| {
        let server = Server::new(one.directory.path());
        server.set_address(&one.address);
        server.set_cluster(all.iter().map(|machine| machine.address.clone()).collect());
        server
    };
    let servers = [0, 1, 2].map(|n| server(&all[n], &all));
    std::thread::scope(|scope| servers.iter().for_each(|one| drop(scope.spawn(|| one.start().unwrap()))));
    let client = Client::new(all.iter().map(|one| &one.address));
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
