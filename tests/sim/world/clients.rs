//! Clients, and an administrator who changes the configuration.

use super::ports::Proposal;
use super::{Event, World, trace};
use crate::history::{Operation, Outcome};
use crate::settings::{address_of, id_of};
use bytes::Bytes;
use dqlite::internals::node::replica::{self, AdminAction};
use dqlite::internals::raft::{MembershipChange, PeerIdentity, RaftRole};

impl World {
    pub(super) fn client(&mut self, client: usize) {
        if self.recovering {
            return;
        }
        let operation = if self.random.permille(self.settings.appends) {
            self.next_value += 1;
            Operation::Append { value: self.next_value }
        } else {
            Operation::Read
        };
        let node = if self.random.permille(800) {
            self.leader_hint
        } else {
            self.random.between(0, self.nodes.len() as u64 - 1) as usize
        };
        let number = self.history.invoke(self.now, operation);
        self.waits[client] = Some(number);
        let delay = self.random.between(0, 500);
        self.schedule(delay, Event::Ask { client, number, node });
        let timeout_us =
            self.random.between(self.settings.election_ms * 500, self.settings.election_ms * 8000);
        self.schedule(timeout_us, Event::GiveUp { client, number });
    }

    pub(super) fn client_is_free(&mut self, client: usize) {
        self.waits[client] = None;
        let (low, high) = self.settings.think_us;
        let delay = self.random.between(low, high.max(low));
        self.schedule(delay, Event::Client { client });
    }

    pub(super) fn ask(&mut self, client: usize, number: usize, node: usize) {
        let leases = self.nodes[node].replica.as_ref().map(|replica| {
            let leased = replica.lease_until().is_some_and(|until| self.local_time(node) < until);
            (leased, replica.machine().values.len() as u64, replica.machine().void_count)
        });
        let Some((leased, length, void_count)) = leases else { return self.end(number, Outcome::Refused) };
        let space_is_low = self.nodes[node].disk.space_is_low;
        match self.history.operation(number) {
            Operation::Append { .. } if space_is_low => self.end(number, Outcome::Refused),
            Operation::Append { value } => {
                trace!(self, "client {client} asks server {} to append {value} ({number})", node + 1);
                self.nodes[node].granted.recall();
                let command = Bytes::copy_from_slice(&value.to_le_bytes());
                let mut proposals = vec![Proposal { command, number: Some(number), void_count }];
                if self.random.permille(300) {
                    // Commands that do not change the state machine are proposed together with this one.
                    let command = Bytes::from_static(&[0; 16]);
                    let more = self.random.between(1, 4) as usize;
                    proposals.resize(1 + more, Proposal { command, number: None, void_count });
                }
                self.nodes[node].requests.extend(proposals.into_iter().map(replica::ReplicaRequest::Propose));
            }
            Operation::Read => {
                trace!(self, "client {client} asks server {} to read ({number})", node + 1);
                if leased && self.random.permille(500) {
                    trace!(self, "server {} answers by its lease", node + 1);
                    self.count("read by lease at once");
                    return self.end(number, Outcome::Saw(length));
                }
                self.nodes[node].requests.push_back(replica::ReplicaRequest::Read(Some(number)));
            }
        }
    }

    pub(super) fn end(&mut self, number: usize, outcome: Outcome) {
        trace!(self, "operation {number}: {outcome:?}");
        self.history.end(self.now, number, outcome);
        if let Some(client) = self.waits.iter().position(|waits| *waits == Some(number)) {
            self.client_is_free(client);
        }
    }

    pub(super) fn admin(&mut self) {
        let (low, high) = self.settings.admin_us;
        let delay = self.random.between(low, high);
        self.schedule(delay, Event::Admin);
        let node = self.leader_hint;
        if !self.is_running(node) {
            return;
        }
        let Some(raft) = self.nodes[node].raft() else { return };
        let mut configuration = raft.status().configuration.clone();
        let any = self.random.between(0, self.nodes.len() as u64 - 1) as usize;
        let id = id_of(any);
        let change = match configuration.get(id) {
            None => Some(MembershipChange::Add { id, address: address_of(any) }),
            Some(_) if self.random.permille(200) => None,
            Some(_) if self.random.permille(150) => Some(MembershipChange::Remove { id }),
            Some(_) if self.random.permille(150) => {
                // Messages reach a server whatever its address, as after it was admitted there.
                let address = format!("{}-{}", address_of(any), self.random.between(0, 2));
                Some(MembershipChange::ChangeAddresses { servers: vec![PeerIdentity { id, address }] })
            }
            Some(server) => {
                let role = match server.role {
                    RaftRole::Spare => {
                        self.random.one_of(&[RaftRole::Voter, RaftRole::Voter, RaftRole::Standby])
                    }
                    RaftRole::Standby => {
                        self.random.one_of(&[RaftRole::Voter, RaftRole::Voter, RaftRole::Spare])
                    }
                    RaftRole::Voter => self.random.one_of(&[RaftRole::Standby, RaftRole::Spare]),
                };
                Some(MembershipChange::Assign { id, role })
            }
        };
        let shrinks = match &change {
            Some(MembershipChange::Remove { .. }) => true,
            Some(MembershipChange::Assign { role, .. }) => *role != RaftRole::Voter,
            _ => false,
        };
        if shrinks && self.is_short_of_disks() {
            return;
        }
        if shrinks {
            configuration.servers.retain(|server| server.id != id);
            self.nodes[node].granted.deferred.push(configuration);
        }
        trace!(self, "admin asks server {} for {change:?} (transfer to {id} if none)", node + 1);
        let request = match change {
            Some(change) => {
                self.summary.changes += 1;
                AdminAction::Change(change)
            }
            None => {
                self.summary.transfers += 1;
                AdminAction::Transfer(self.random.permille(700).then_some(id))
            }
        };
        self.handle(node, replica::ReplicaEvent::Admin(request, None));
    }
}
