//! A cluster of nodes in this process, for tests.

use crate::support::{Client, Failure, PATIENCE, TestNode, free_address};
use dqlite::internals::node::RawNode;
use dqlite::internals::wire::request::{Request, Server};
use dqlite::internals::wire::response::Response;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Roles as clients name them.
pub const VOTER: u64 = 0;
pub const STANDBY: u64 = 1;
pub const SPARE: u64 = 2;
const BUSY_TIMEOUT_MS: u32 = 60_000;

pub struct Member {
    pub id: u64,
    pub address: SocketAddr,
    pub directory: TempDir,
    latency_ms: u64,
    set: fn(u64, &RawNode),
    pub node: Option<TestNode>,
}

impl Member {
    pub fn start(&mut self) {
        let id = self.id;
        let latency_ms = self.latency_ms;
        let set = self.set;
        let settings = |node: &RawNode| {
            node.set_network_latency_ms(latency_ms).unwrap();
            node.set_busy_timeout(BUSY_TIMEOUT_MS).unwrap();
            node.set_snapshot_params(64, 64, Default::default()).unwrap();
            set(id, node);
        };
        self.node = Some(TestNode::start_member(id, self.address, self.directory.path(), settings));
    }

    pub fn stop(&mut self) {
        self.node.take().unwrap().node.stop().unwrap();
    }
}

pub struct Cluster {
    pub members: Vec<Member>,
    latency_ms: u64,
    set: fn(u64, &RawNode),
}

impl Cluster {
    /// One voter, and the others added and promoted one by one.
    pub fn of(size: u64) -> Cluster {
        Cluster::with_latency(size, 20)
    }

    /// Starts a cluster with slower elections: the timeout is 15 times the latency.
    pub fn with_latency(size: u64, latency_ms: u64) -> Cluster {
        let mut cluster = Cluster { members: Vec::new(), latency_ms, set: |_, _| {} };
        for id in 1..=size {
            cluster.join(id);
        }
        cluster
    }

    /// Nodes with these roles, of which the first is a voter; each is given its id for more settings.
    pub fn with_roles(roles: &[u64], set: fn(u64, &RawNode)) -> Cluster {
        let mut cluster = Cluster { members: Vec::new(), latency_ms: 20, set };
        for (id, role) in (1..).zip(roles) {
            cluster.join_as(id, *role);
        }
        cluster
    }

    pub fn join(&mut self, id: u64) {
        self.join_as(id, VOTER);
    }

    /// A voter has to catch up for this, the others have not.
    pub fn join_as(&mut self, id: u64, role: u64) {
        let directory = TempDir::new().unwrap();
        let latency_ms = self.latency_ms;
        let set = self.set;
        let mut member = Member { id, address: free_address(), directory, latency_ms, set, node: None };
        member.start();
        let address = member.address;
        self.members.push(member);
        if id > 1 {
            self.on_leader(|leader| {
                let server = Server { id, address: address.to_string().into() };
                // An earlier attempt may have done a part before its leader was replaced.
                let Response::Servers(servers) = leader.call(Request::Cluster { format: 1 })? else {
                    panic!()
                };
                let present = servers.iter().find(|server| server.id == id).map(|server| server.role);
                if present.is_none() {
                    leader.call(Request::Add(server))?;
                }
                if role == present.unwrap_or(SPARE) {
                    return Ok(());
                }
                leader.call(Request::Assign { id, role: Some(role) }).map(drop)
            });
        }
    }

    /// Address of the leader, as a running member knows it.
    fn leader(&self) -> Option<SocketAddr> {
        self.members.iter().filter(|m| m.node.is_some()).find_map(|member| {
            let mut client = Client::connect(member.address).ok()?;
            match client.call(Request::Leader).ok()? {
                Response::Server { id, address } if id != 0 => {
                    let address = String::from_utf8(address.to_vec()).unwrap().parse().unwrap();
                    let running = self.members.iter().any(|m| m.address == address && m.node.is_some());
                    running.then_some(address)
                }
                _ => None,
            }
        })
    }

    pub fn leader_index(&self) -> usize {
        let begin = Instant::now();
        loop {
            if let Some(leader) = self.leader() {
                return self.members.iter().position(|m| m.address == leader).unwrap();
            }
            assert!(begin.elapsed() < PATIENCE, "no leader");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Tries until the leader has done it. Only for what may be done twice.
    pub fn on_leader<T>(&self, mut request: impl FnMut(&mut Client) -> Result<T, Failure>) -> T {
        let begin = Instant::now();
        loop {
            let outcome = self
                .leader()
                .and_then(|leader| Client::connect(leader).ok())
                .map(|mut client| client.open("test.db").and_then(|()| request(&mut client)));
            match outcome {
                Some(Ok(done)) => return done,
                refused => assert!(begin.elapsed() < PATIENCE, "{:?}", refused.map(|r| r.err())),
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    pub fn exec(&self, sql: &str) {
        self.on_leader(|leader| leader.exec(sql));
    }

    pub fn integer(&self, sql: &str) -> i64 {
        self.on_leader(|leader| leader.query(sql)).first().map_or(-1, |row| match row[0] {
            dqlite::internals::wire::tuple::Value::Integer(n) => n,
            _ => -1,
        })
    }

    /// The database file as each running member has it, once they agree.
    pub fn converge(&self) {
        let begin = Instant::now();
        loop {
            let dumps: Vec<_> = self
                .members
                .iter()
                .filter(|m| m.node.is_some())
                .map(|member| {
                    let mut client = Client::connect(member.address).unwrap();
                    match client.call(Request::Dump { name: "test.db".into() }) {
                        Ok(Response::Files(files)) => Some(files[0].1.clone()),
                        _ => None,
                    }
                })
                .collect();
            if dumps.iter().all(|dump| dump.is_some() && *dump == dumps[0]) {
                return;
            }
            assert!(begin.elapsed() < PATIENCE, "the databases differ");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
