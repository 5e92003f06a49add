//! Members that return with their directories at other addresses, and copies of directories.

use crate::addresses::copy_of;
use crate::support::{PATIENCE, free_address};
use dqlite::internals::member::server::Server;
use dqlite::{Client, Node, NodeBuilder, Role, params};
use std::fs;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::time::sleep;

type Settings = fn(NodeBuilder) -> NodeBuilder;

/// Machines of a cluster, all with the same list of addresses.
struct Site {
    directories: Vec<TempDir>,
    addresses: Vec<String>,
    nodes: Vec<Option<Node>>,
    settings: Settings,
    rows: i64,
}

fn address() -> String {
    free_address().to_string()
}

fn builder(directory: &TempDir, address: &str) -> NodeBuilder {
    Node::builder(directory.path(), address)
        .network_latency(Duration::from_millis(100))
        .join_timeout(PATIENCE)
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let begin = Instant::now();
    while !holds().await {
        assert!(begin.elapsed() < PATIENCE, "{what}");
        sleep(Duration::from_millis(20)).await;
    }
}

fn file(directory: &TempDir, name: &str) -> String {
    fs::read_to_string(directory.path().join(name)).unwrap_or_default()
}

impl Site {
    async fn of(size: usize, settings: Settings) -> Site {
        let directories = (0..size).map(|_| TempDir::new().unwrap()).collect();
        let addresses = (0..size).map(|_| address()).collect();
        let nodes = (0..size).map(|_| None).collect();
        let mut site = Site { directories, addresses, nodes, settings, rows: 0 };
        site.start_all().await;
        site.node(0)
            .database("app")
            .execute_batch("CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY)")
            .await
            .unwrap();
        site.is_whole().await;
        site
    }

    fn node(&self, number: usize) -> &Node {
        self.nodes[number].as_ref().unwrap()
    }

    /// Starts all nodes that do not run, at the same moment.
    async fn start_all(&mut self) {
        let start = |number: usize| {
            let builder = builder(&self.directories[number], &self.addresses[number]);
            (number, tokio::spawn((self.settings)(builder.cluster(&self.addresses)).start()))
        };
        let starts: Vec<_> = (0..self.nodes.len()).filter(|n| self.nodes[*n].is_none()).map(start).collect();
        for (number, start) in starts {
            self.nodes[number] = Some(start.await.unwrap().unwrap());
        }
    }

    /// Restarts nodes at new addresses.
    async fn relocate(&mut self, moves: &[(usize, String)]) {
        for (number, address) in moves {
            self.nodes[*number].take().unwrap().stop().await.unwrap();
            self.addresses[*number].clone_from(address);
        }
        self.start_all().await;
    }

    /// Waits until every node has the current addresses, also in its files, and has read a new row.
    async fn is_whole(&mut self) {
        for (number, directory) in self.directories.iter().enumerate() {
            let is_current = |server: &dqlite::Server| {
                self.nodes
                    .iter()
                    .flatten()
                    .any(|node| (node.id(), node.address()) == (server.id, &server.address))
            };
            until("the addresses", async || self.node(number).servers().iter().all(is_current)).await;
            assert_eq!(self.node(number).servers().len(), self.nodes.len());
            assert!(file(directory, "info.yaml").contains(&self.addresses[number]));
            let is_stored = |address: &String| file(directory, "cluster.yaml").contains(address);
            until("the addresses in the file", async || self.addresses.iter().all(is_stored)).await;
        }
        self.rows += 1;
        let insert = "INSERT OR REPLACE INTO t VALUES (?)";
        self.node(0).database("app").execute(insert, params![self.rows]).await.unwrap();
        for node in self.nodes.iter().flatten() {
            let rows: Vec<i64> =
                node.database("app").query_as("SELECT count(*) FROM t", params![]).await.unwrap();
            assert_eq!(rows, [self.rows]);
        }
    }
}

#[tokio::test]
async fn encrypted_servers_swap_their_addresses_and_move_all_at_once() {
    let tls =
        |builder: NodeBuilder| builder.tls_files("tests/node/tls/cluster.crt", "tests/node/tls/cluster.key");
    let mut site = Site::of(3, tls).await;
    let [a, b] = [0, 1].map(|number| site.addresses[number].clone());
    for moves in [vec![(0, b), (1, a)], (0..3).map(|number| (number, address())).collect()] {
        site.relocate(&moves).await;
        site.is_whole().await;
    }
}

#[tokio::test]
async fn a_spare_and_the_only_voter_move() {
    let mut site = Site::of(1, NodeBuilder::without_role_management).await;
    site.directories.push(TempDir::new().unwrap());
    site.addresses.push(address());
    site.nodes.push(None);
    site.start_all().await;
    assert_eq!(site.node(1).servers()[1].role, Role::Spare);
    for number in [1, 0] {
        site.relocate(&[(number, address())]).await;
        let client = Client::builder(&site.addresses).build();
        let has_it = |server: &dqlite::Server| server.address == site.addresses[number];
        until("the new address", async || client.servers().await.is_ok_and(|all| all.iter().any(has_it)))
            .await;
        let is_stored = || file(&site.directories[number], "cluster.yaml").contains(&site.addresses[number]);
        until("the stored list", async || is_stored()).await;
    }
}

#[tokio::test]
async fn a_copy_is_refused_beside_its_original_and_also_while_that_is_down() {
    for size in [1, 3] {
        let mut site = Site::of(size, |builder| builder).await;
        let copy = copy_of(site.directories[0].path());
        let elsewhere = address();
        let refusal = async || builder(&copy, &elsewhere).start().await.err().unwrap().to_string();
        assert!(refusal().await.starts_with("a copy: "));
        site.nodes[0].take().unwrap().stop().await.unwrap();
        assert!(refusal().await.contains(&site.addresses[0]));
        // The advice works.
        fs::remove_file(copy.path().join("copied")).unwrap();
        site.directories[0] = copy;
        site.addresses[0] = elsewhere;
        site.start_all().await;
        let leader = || site.node(0).leader();
        until("a leader", async || leader().is_some()).await;
    }
}

#[tokio::test]
async fn servers_of_the_c_api_move_if_their_list_says_so() {
    let directories = [(); 3].map(|()| TempDir::new().unwrap());
    for round in 1..=2 {
        let addresses = [(); 3].map(|()| address());
        let starts = [0, 1, 2].map(|number| {
            let server = Server::new(directories[number].path());
            server.set_address(&addresses[number]);
            server.set_cluster(addresses.to_vec());
            tokio::task::spawn_blocking(move || {
                // On a busy machine, the others may need longer than the time limit of a start.
                let begin = Instant::now();
                while let Err(error) = server.start() {
                    assert!(begin.elapsed() < PATIENCE, "{error}");
                }
                server
            })
        });
        let mut servers = Vec::new();
        for start in starts {
            servers.push(start.await.unwrap());
        }
        let database = Client::builder(&addresses).build().database("app");
        let insert = format!("CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY); REPLACE INTO t VALUES ({round})");
        database.execute_batch(&insert).await.unwrap();
        assert_eq!(database.query_as::<i64>("SELECT count(*) FROM t", params![]).await.unwrap(), [round]);
        for (directory, own) in directories.iter().zip(&addresses) {
            assert!(file(directory, "server-info").contains(own));
            until("the list", async || {
                addresses.iter().all(|one| file(directory, "node-store").contains(one))
            })
            .await;
        }
        tokio::task::spawn_blocking(move || drop(servers)).await.unwrap();
    }
}
