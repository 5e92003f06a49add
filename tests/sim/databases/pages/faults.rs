//! Faults that endanger read leases. A holder that hears from its leader returns its lease at once, so most
//! of them also cut the clients off.

use crate::databases::reference::NAMES;
use crate::databases::{Event, World, WriteOutcome, trace};
use crate::settings::{address_of, id_of};
use dqlite::internals::db::{ClientState, DatabaseConnection};
use dqlite::internals::node::raft_thread::applier::ReplyTo;
use dqlite::internals::node::replica::{self, AdminAction};
use dqlite::internals::raft::MembershipChange;
use dqlite::internals::wire::tuple::WireParams;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Number of a server that does not exist. It is added as a spare, to which nothing is sent.
const SPARE: usize = 99;

impl World {
    /// Causes a fault for page clients.
    pub(in crate::databases) fn fault_for_pages(&mut self, leader: usize) {
        let kind = self.random.between(0, 5);
        if kind < 4 {
            self.stall_page_clients();
        }
        if self.servers[leader].paused_until > self.now {
            return;
        }
        match kind {
            0 => {
                self.crash(leader);
                self.schedule(500, Event::Restart { node: leader });
            }
            1 => self.admin_request(leader, AdminAction::Transfer(None)),
            2 => self.change_configuration(leader),
            3 => self.write_on(leader, 0),
            _ => self.prepare_step_down(leader),
        }
    }

    /// Lets nothing pass between some page clients and the servers, for about a lease.
    fn stall_page_clients(&mut self) {
        self.count("page clients cut off");
        let lease_us = self.settings.options(0).lease_ms() * 1000;
        for process in &self.pages.processes {
            if self.random.permille(800) {
                process.route.stalled_until.set(self.now + self.random.between(lease_us / 2, 2 * lease_us));
            }
        }
    }

    /// Ends the faults of the network of the page clients.
    pub(in crate::databases) fn recover_page_clients(&mut self) {
        self.pages.processes.iter().for_each(|process| process.route.late_us.set(0));
    }

    fn admin_request(&mut self, node: usize, kind: AdminAction) {
        trace!(self, "server {} is asked for {kind:?}", node + 1);
        self.handle(node, replica::ReplicaEvent::Admin(kind, ReplyTo::Admin(oneshot::channel().0)));
    }

    fn change_configuration(&mut self, leader: usize) {
        let Some(running) = &self.servers[leader].running else { return };
        let change = match running.replica().core().status().configuration.get(id_of(SPARE)) {
            Some(spare) => MembershipChange::Remove { id: spare.id },
            None => MembershipChange::Add { id: id_of(SPARE), address: address_of(SPARE) },
        };
        self.count("change of the configuration");
        self.admin_request(leader, AdminAction::Change(change));
    }

    /// Cuts a follower off from its leader until it campaigns. When it gets through again, the leader steps
    /// down, because its disk has no space for a write to the other database.
    fn prepare_step_down(&mut self, leader: usize) {
        let other = (leader + 1) % self.servers.len();
        let sim = self.sim();
        let window_us = self.settings.options(leader).vote_window_ms() * 1000;
        let length = self.random.between(window_us, 3 * window_us);
        trace!(self, "server {} gets nothing from {} for {length} us", other + 1, leader + 1);
        self.blocked[leader][other] = self.blocked[leader][other].max(self.now + length);
        self.schedule(100, Event::ConnectionLost { node: other, leader });
        let step_down = move |world: &mut World| {
            world.stall_page_clients();
            let until = world.now + 500 + world.settings.take_us.1;
            world.servers[leader].full_until = until + world.settings.sync_us.1;
            // The entry reaches no other server, whose longer log would decide the election.
            world.blocked[leader].iter_mut().for_each(|blocked| *blocked = until.max(*blocked));
            world.write_on(leader, 1);
        };
        self.spawn(async move {
            sim.sleep(length).await;
            if !sim.with(|world| world.recovering).await {
                sim.tell(step_down);
            }
        });
    }

    /// Lets a new leader write at once to the databases on which a client still has a lease.
    pub(in crate::databases) fn write_under_read_lease(&mut self, node: usize) {
        for database in 0..NAMES.len() {
            if self.is_leased(database) {
                self.count("leader under a read lease");
                self.write_on(node, database);
            }
        }
    }

    /// Lets the leaders write to a database whose lock a client believes to have.
    pub(super) fn compete_for_lock(&mut self, database: usize) {
        for node in self.leaders() {
            if self.servers[node].paused_until <= self.now {
                self.write_on(node, database);
            }
        }
    }

    /// Crashes the leader, which has just granted an idle lock.
    pub(super) fn crash_under_idle_lock(&mut self) {
        if let Some(&leader) = self.leaders().last() {
            self.count("crash under an idle lock");
            self.crash(leader);
        }
    }

    /// Inserts a value with SQL, for a client that does not wait for the answer.
    fn write_on(&mut self, node: usize, database: usize) {
        let value = self.number();
        let sql = self.insert_sql(value);
        self.write_outcomes[database].insert(value, WriteOutcome::Unknown);
        self.spawn_on(node, |resources| async move {
            let name = NAMES[database].into();
            let watch = Arc::new(|| ClientState::Waiting);
            if resources.leadership.is_leading() {
                let mut connection = DatabaseConnection::open(&resources, &name, watch).expect("it opens");
                let _ = connection.exec_sql(sql.into(), WireParams::none()).await;
            }
        });
    }
}
