//! Clusters of nodes in this process, and their builder.

use super::*;
use dqlite::internals::node::Error;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, Ordering};

/// Roles as clients name them.
pub const VOTER: u64 = 0;
pub const STANDBY: u64 = 1;
pub const SPARE: u64 = 2;

/// Returns a network latency with which a slow machine causes no election: that takes 3 s of silence, times
/// the patience. The successor of a leader that stops is elected at once all the same.
pub fn steady_latency_ms() -> u64 {
    200 * u64::from(patience())
}

/// Changes the settings of a node before each start.
type Setup = fn(&RawNode) -> Result<(), Error>;

/// Settings that all servers of a cluster have.
#[derive(Clone, Default)]
pub struct ClusterBuilder {
    pub(super) latency_ms: Option<u64>,
    pub(super) setups: Vec<Setup>,
    allows_elections: bool,
}

impl ClusterBuilder {
    /// Sets the network latency, and allows elections. The election timeout is 15 times as long.
    pub fn latency_ms(self, latency_ms: u64) -> ClusterBuilder {
        ClusterBuilder { latency_ms: Some(latency_ms), allows_elections: true, ..self }
    }

    /// Shortens the election timeout to 1.5 s, for a test that waits for it. Its leader may then change at
    /// any moment.
    pub fn quick_elections(self) -> ClusterBuilder {
        self.latency_ms(100)
    }

    pub fn with(mut self, setup: Setup) -> ClusterBuilder {
        self.setups.push(setup);
        self
    }

    /// Prepares one server.
    pub fn node(&self, id: u64) -> TestNode {
        let mut node = TestNode::new(id);
        node.settings = self.clone();
        node
    }

    /// Prepares the servers 1, 2, ... and starts none.
    pub fn stopped(self, size: u64) -> Cluster {
        let nodes = (1..=size).map(|id| self.node(id)).collect();
        Cluster { nodes, settings: self, allows_elections: true.into() }
    }

    /// Starts the servers 1, 2, ... with these roles. The first one bootstraps the cluster and is a voter.
    pub fn start(self, roles: &[u64]) -> Cluster {
        let allows_elections = self.allows_elections.into();
        let mut cluster = Cluster { nodes: vec![self.node(1).started()], settings: self, allows_elections };
        (2..).zip(&roles[1..]).for_each(|(id, role)| cluster.join(id, *role));
        cluster
    }
}

/// List of servers. Its own requests go to the database `test.db` of the leader.
///
/// The first server leads until the end of the test, unless that stops a server or allows elections.
pub struct Cluster {
    nodes: Vec<TestNode>,
    pub settings: ClusterBuilder,
    allows_elections: AtomicBool,
}

impl Drop for Cluster {
    /// Names an unwanted election, which would otherwise show as some other failure.
    fn drop(&mut self) {
        if *self.allows_elections.get_mut() || self.iter().any(|node| node.was_stopped) {
            return;
        }
        // A bootstrap node leads in term 1.
        let Some(term) = self.iter().map(TestNode::stored_term).find(|term| *term > 1) else { return };
        let text = format!("the term changed to {term}, and the test has not called `allow_elections`");
        assert!(std::thread::panicking(), "{text}");
        eprintln!("{text}");
    }
}

impl Deref for Cluster {
    type Target = Vec<TestNode>;

    fn deref(&self) -> &Vec<TestNode> {
        &self.nodes
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Vec<TestNode> {
        &mut self.nodes
    }
}

impl Cluster {
    /// Returns a builder with slow elections, and otherwise the default settings of the product.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder { latency_ms: Some(steady_latency_ms()), ..ClusterBuilder::default() }
    }

    /// Returns a builder that also has frequent snapshots, and writers that wait for each other.
    pub fn usual() -> ClusterBuilder {
        let builder = Cluster::builder().with(|raw| raw.set_busy_timeout(60_000 * patience()));
        builder.with(|raw| raw.set_snapshot_params(64, 64, Default::default()))
    }

    pub fn of(voters: usize) -> Cluster {
        Cluster::usual().start(&vec![VOTER; voters])
    }

    pub fn with_latency(voters: usize, latency_ms: u64) -> Cluster {
        Cluster::usual().latency_ms(latency_ms).start(&vec![VOTER; voters])
    }

    pub fn with_roles(roles: &[u64]) -> Cluster {
        Cluster::usual().start(roles)
    }

    /// Lets the term change, for a test that moves the leadership with its own requests.
    pub fn allow_elections(&self) {
        self.allows_elections.store(true, Ordering::Relaxed);
    }

    /// Starts another server and adds it. Only a voter has to catch up for this.
    pub fn join(&mut self, id: u64, role: u64) {
        let node = self.settings.node(id).started();
        let address = node.address;
        self.push(node);
        self.admit(id, address, role);
    }

    /// Adds a running server to the configuration.
    pub fn admit(&self, id: u64, address: std::net::SocketAddr, role: u64) {
        self.on_leader(|leader| {
            // An earlier attempt may have done a part before its leader was replaced.
            let present = leader.servers()?.iter().find(|server| server.id == id).map(|server| server.role);
            if present.is_none() {
                leader.add(id, address)?;
            }
            if role == present.unwrap_or(SPARE) { Ok(()) } else { leader.assign(id, role) }
        });
    }

    pub fn running(&self) -> impl Iterator<Item = &TestNode> {
        self.iter().filter(|node| node.is_running())
    }

    pub fn addresses(&self) -> Vec<String> {
        self.iter().map(|node| node.address.to_string()).collect()
    }

    /// Prepares a client of the Rust API that names all servers.
    pub fn client(&self) -> dqlite::ClientBuilder {
        client_for(self.addresses())
    }

    /// Waits until a running server names a running leader, and returns the position of that.
    pub fn leader_index(&self) -> usize {
        let named_by = |node: &TestNode| {
            let (_, address) = RawClient::connect(node.address).ok()?.leader().ok()?;
            self.iter().position(|leader| leader.is_running() && leader.address.to_string() == address)
        };
        wait_until("a leader", || self.running().find_map(named_by))
    }

    pub fn leader(&self) -> &TestNode {
        &self[self.leader_index()]
    }

    /// Stops the leader, and returns its position.
    pub fn stop_leader(&mut self) -> usize {
        let leader = self.leader_index();
        self[leader].stop();
        leader
    }

    pub fn stop_all_but(&mut self, survivor: usize) {
        (0..self.len()).filter(|other| *other != survivor).for_each(|other| self[other].stop());
    }

    /// Transfers the leadership from the server at one position to that at another.
    pub fn transfer(&self, from: usize, to: usize) {
        self.allow_elections();
        let answer = self[from].connect().call(Request::Transfer { id: self[to].id });
        assert!(matches!(answer, Ok(Response::Empty)), "{answer:?}");
    }

    /// Retries a request until a leader has done it. It must be safe to do twice.
    #[track_caller]
    pub fn on_leader<T>(&self, mut request: impl FnMut(&mut RawClient) -> Result<T, Failure>) -> T {
        wait_until("the leader", || request(&mut RawClient::open_at(self.leader().address, "test.db")?))
    }

    /// Executes SQL once. Tries again only after a refusal which says that nothing was executed.
    #[track_caller]
    pub fn exec(&self, sql: &str) {
        let outcome = self.on_leader(|leader| match leader.exec(sql) {
            Err(refusal) if [CODE_NOT_LEADER, result_code::BUSY].contains(&refusal.code) => Err(refusal),
            outcome => Ok(outcome),
        });
        assert!(outcome.is_ok(), "{sql}: {outcome:?}");
    }

    /// Executes SQL that is safe to execute twice, while the leader may change.
    #[track_caller]
    pub fn exec_repeatable(&self, sql: &str) {
        self.on_leader(|leader| leader.exec(sql));
    }

    /// Returns the integer in the first row, or -1 if there is none.
    pub fn integer(&self, sql: &str) -> i64 {
        match self.on_leader(|leader| leader.query(sql)).concat()[..] {
            [Cell::Integer(number), ..] => number,
            _ => -1,
        }
    }

    /// Waits until all running servers have the same database file.
    pub fn converge(&self) {
        wait_until("equal databases", || {
            let dumps: Vec<_> = self.running().map(|node| node.connect().dump("test.db")).collect();
            dumps.iter().all(|dump| dump.is_ok() && *dump == dumps[0])
        });
    }
}
