//! Servers that return with their data directories at other addresses, and clones of directories. See
//! `src/node/membership/address_changes/`.

use crate::support::*;
use dqlite::{Node, NodeBuilder, Role, params};
use std::convert::identity;

type Settings = fn(NodeBuilder) -> NodeBuilder;

/// Nodes of the Rust API that all have the same list of addresses.
struct Listed {
    nodes: Vec<Option<Node>>,
    servers: Cluster,
    settings: Settings,
    rows: i64,
}

impl Listed {
    async fn of(size: u64, settings: Settings) -> Listed {
        let servers = Cluster::builder().stopped(size);
        let mut listed = Listed { nodes: Vec::new(), servers, settings, rows: 0 };
        listed.start_all().await;
        let db = database_of(listed.node(0), "app");
        db.execute_batch("CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY)").await.unwrap();
        listed.is_whole().await;
        listed
    }

    fn node(&self, number: usize) -> &Node {
        self.nodes[number].as_ref().unwrap()
    }

    /// Starts all nodes that do not run, at the same moment.
    async fn start_all(&mut self) {
        self.nodes.resize_with(self.servers.len(), || None);
        let start =
            |n: usize| (n, tokio::spawn((self.settings)(self.servers[n].listing(&self.servers)).start()));
        let starts: Vec<_> = (0..self.nodes.len()).filter(|n| self.nodes[*n].is_none()).map(start).collect();
        for (number, start) in starts {
            self.nodes[number] = Some(start.await.unwrap().unwrap());
        }
    }

    /// Restarts nodes at new addresses.
    async fn relocate(&mut self, moves: &[(usize, std::net::SocketAddr)]) {
        for (number, address) in moves {
            self.nodes[*number].take().unwrap().stop().await.unwrap();
            self.servers[*number].address = *address;
        }
        self.start_all().await;
    }

    /// Waits until every node has the current addresses, also in its files, and has read a new row.
    async fn is_whole(&mut self) {
        let nodes = || self.nodes.iter().flatten();
        let is_current = |server: &dqlite::Server| {
            nodes().any(|node| (node.id(), node.address()) == (server.id, &server.address))
        };
        for (node, server) in nodes().zip(self.servers.iter()) {
            wait_until("the addresses", || node.servers().iter().all(is_current));
            assert_eq!(node.servers().len(), self.nodes.len());
            assert!(server.file("info.yaml").contains(&server.address.to_string()));
            wait_for_list(server, "cluster.yaml", &self.servers);
        }
        self.rows += 1;
        database_of(self.node(0), "app")
            .execute("REPLACE INTO t VALUES (?)", params![self.rows])
            .await
            .unwrap();
        for db in nodes().map(|node| database_of(node, "app")) {
            assert_eq!(db.query_as::<i64>("SELECT count(*) FROM t", params![]).await.unwrap(), [self.rows]);
        }
    }
}

/// Waits until a file of a server has the addresses of these servers.
fn wait_for_list(server: &TestNode, name: &str, listed: &[TestNode]) {
    wait_until(name, || listed.iter().all(|one| server.file(name).contains(&one.address.to_string())));
}

#[tokio::test]
async fn encrypted_servers_swap_their_addresses_and_move_all_at_once() {
    let tls = |builder: NodeBuilder| builder.tls_files(tls_file("cluster.crt"), tls_file("cluster.key"));
    let mut listed = Listed::of(3, tls).await;
    let swap = vec![(0, listed.servers[1].address), (1, listed.servers[0].address)];
    for moves in [swap, (0..3).map(|number| (number, free_address())).collect()] {
        listed.relocate(&moves).await;
        listed.is_whole().await;
    }
}

#[tokio::test]
async fn a_spare_and_the_only_voter_move() {
    let mut listed = Listed::of(1, NodeBuilder::without_role_management).await;
    let spare = listed.servers.settings.node(2);
    listed.servers.push(spare);
    listed.start_all().await;
    assert_eq!(listed.node(1).servers()[1].role, Role::Spare);
    for number in [1, 0] {
        let address = free_address();
        listed.relocate(&[(number, address)]).await;
        wait_for_text(&[&address.to_string()], || format!("{:?}", listed.servers[0].connect().servers()));
        wait_for_list(&listed.servers[number], "cluster.yaml", &listed.servers[number..=number]);
    }
}

#[tokio::test]
async fn a_copy_is_refused_beside_its_original_and_also_while_that_is_down() {
    for size in [1, 3] {
        let mut listed = Listed::of(size, identity).await;
        let copy = listed.servers[0].copy();
        assert!(copy.builder().start().await.err().unwrap().to_string().starts_with("a copy: "));
        listed.nodes[0].take().unwrap().stop().await.unwrap();
        assert_error(copy.builder().start().await, &listed.servers[0].address.to_string());
        // The advice works.
        std::fs::remove_file(copy.path("copied")).unwrap();
        listed.servers[0] = copy;
        listed.start_all().await;
        wait_until("a leader", || listed.node(0).leader());
    }
}

#[tokio::test]
async fn a_copy_that_has_seen_its_cluster_stays_out_after_a_restart_while_that_cluster_is_cut_off() {
    let mut listed = Listed::of(3, identity).await;
    listed.nodes[2].take().unwrap().stop().await.unwrap();
    let copy = listed.servers[2].copy();
    let list = [copy.address, free_address(), free_address()];
    assert_error(copy.builder().cluster(list).start().await, "takes no part");

    // A listener that never answers looks like a node behind a network cut.
    let mut cut_off = Vec::new();
    for number in 0..2 {
        listed.nodes[number].take().unwrap().stop().await.unwrap();
        cut_off.push(std::net::TcpListener::bind(listed.servers[number].address).unwrap());
    }
    let node = copy.builder().cluster(list).start().await.unwrap();
    copy.wait_for_event("takes no part");

    // Refused connections prove that the cluster has stopped.
    drop(cut_off);
    wait_until("the end of the wait", || !copy.has("cluster-seen-at"));
    node.stop().await.unwrap();
}

#[test]
fn servers_of_the_c_api_move_if_their_list_says_so() {
    let mut all = Cluster::builder().stopped(3);
    for round in 1..=2 {
        all.iter_mut().for_each(|one| one.address = free_address());
        let servers: Vec<_> = all.iter().map(TestNode::c_server).collect();
        std::thread::scope(|scope| {
            for server in &servers {
                server.set_cluster(all.addresses());
                server.set_join_timeout(max_wait());
                scope.spawn(|| server.start().unwrap());
            }
        });
        let db = dqlite::blocking::Database::new(all.client().build().database("app")).unwrap();
        let insert = format!("CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY); REPLACE INTO t VALUES ({round})");
        db.execute_batch(&insert).unwrap();
        assert_eq!(db.query_as::<i64>("SELECT count(*) FROM t", params![]).unwrap(), [round]);
        for one in all.iter() {
            assert!(one.file("server-info").contains(&one.address.to_string()));
            wait_for_list(one, "node-store", &all);
        }
    }
}
