//! Turns a running server that a forced recovery has left out into an empty member of the recovered cluster.
//!
//! [`membership::rejoin`](crate::node::membership::rejoin) decides when a server rejoins, and explains why
//! that is safe. The server may have applied entries that the recovered cluster lacks, and Raft cannot undo
//! applied entries. The host application does not restart its node either. So the Raft thread starts again by
//! itself:
//!
//! 1. It leaves the old cluster: it ends its leadership, drops all connections, and discards its Raft core.
//! 2. It has the store set the old log aside and write the new cluster id.
//! 3. It starts a new Raft core with an empty log, and empties the databases.
//! 4. Only then does it publish the new id, and read the messages of other servers again.
//!
//! The Raft thread waits for the disk and for open transactions in steps 2 and 3. That delays nothing,
//! because the server belongs to no cluster meanwhile.

use super::bulk_load::BulkLoadWatch;
use super::downgrade::DowngradeWatch;
use super::driver::Driver;
use super::inbound::{InboundEvent, Receivers};
use super::ports::request;
use crate::config::APPLY_RETRY_MS;
use crate::db::Snapshot;
use crate::node::membership::rejoin::RecoveredLeader;
use crate::node::replica::{Ports, Replica, ReplicaEvent, ReplicaFault, StateMachine};
use crate::raft::{Configuration, Index, Output, Start, StoredLog, Term};
use crate::store::{GiveUpRequest, StoreEvent};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Result of [`Driver::rejoin_if_decided`].
pub(super) enum Rejoining {
    /// The server stays in its cluster, and the event must be handled as usual.
    NotDecided,
    /// The server has rejoined.
    Done,
    /// The node was told to stop before the server had rejoined.
    Stopped,
}

impl Driver {
    /// Rejoins a recovered cluster, if `event` reports that decision.
    pub(super) async fn rejoin_if_decided(
        &mut self,
        event: &InboundEvent,
    ) -> Result<Rejoining, ReplicaFault> {
        let leader = match event {
            InboundEvent::Admissions => self.ports.membership.admissions.decisions().rejoins.clone(),
            _ => None,
        };
        match leader {
            Some(leader) => Box::pin(self.rejoin(leader)).await,
            None => Ok(Rejoining::NotDecided),
        }
    }

    async fn rejoin(&mut self, leader: RecoveredLeader) -> Result<Rejoining, ReplicaFault> {
        let status = self.replica.core().status();
        let old_term = status.term;
        let end = (status.last_index, status.last_term);
        let lost_writes = leader.lacks_writes_of(self.replica.core()).then_some(end);
        self.leave_old_cluster();

        let (done, stored) = oneshot::channel();
        let reply = Box::new(move |result| {
            let _ = done.send(result);
        });
        let record = leader.record.clone();
        self.ports.store.give_up_log(GiveUpRequest {
            old_term,
            lost_writes,
            term: leader.term,
            record,
            reply,
        });
        let stored = tokio::select! {
            _ = &mut self.sources.stop => return Ok(Rejoining::Stopped),
            stored = stored => stored,
        };
        let space = self.drop_old_events()?;
        let failed = |why: String| ReplicaFault(format!("cannot rejoin the recovered cluster: {why}"));
        let stored = stored.map_err(|_| failed("writing to the data directory failed".into()))?;
        let folder = stored.map_err(|error| failed(error.to_string()))?;

        self.start_empty(leader.term)?;
        let mut databases = self.replica.machine().restarted();
        databases.set_index(Index(0));
        while !databases.restore(&Snapshot { databases: Vec::new() })? {
            tokio::select! {
                _ = &mut self.sources.stop => return Ok(Rejoining::Stopped),
                // A session may need the refusal of its request before it ends its transaction.
                Some(asked) = self.ports.requests.next() => {
                    self.handle(ReplicaEvent::Request(request(asked)))?;
                }
                () = tokio::time::sleep(Duration::from_millis(APPLY_RETRY_MS)) => {}
            }
        }

        if let Some(event) = space {
            self.ports.watcher.observe_store(&event);
            self.handle(ReplicaEvent::Disk(event))?;
        }
        let kept = folder.map(|folder| format!(". Its old log is kept in {}", folder.display()));
        self.ports.watcher.alert(format!(
            "this node rejoins its cluster, which has the id {} after a recovery, because node {} at {} \
             has added it{}",
            leader.record.lineage.id,
            leader.server.id,
            leader.server.address.escape_debug(),
            kept.unwrap_or_default()
        ));
        if let Some((index, term)) = lost_writes {
            let contradiction = Output::CommitsContradicted { leader: leader.server.id, index, term };
            self.ports.watcher.observe(self.replica.core(), &contradiction);
        }
        self.ports.peers.introduce(self.ports.membership.own(), Some(&leader.record));
        self.ports.membership.admissions.decide(|decisions| {
            decisions.record = Some(leader.record);
            decisions.rejoins = None;
            decisions.left_out = None;
            decisions.has_started_as_last_voter = false;
            decisions.admitted.clear();
        });
        self.sources.receivers.follow_admissions();
        Ok(Rejoining::Done)
    }

    /// Stops leading or following in the old cluster, and replaces the Raft core by one that is not
    /// started. Messages that have arrived and were not handled yet are dropped.
    fn leave_old_cluster(&mut self) {
        self.replica.end();
        self.replica = Replica::new(self.unstarted_core.clone(), self.replica.machine().restarted());
        self.publisher.forget_log();
        self.downgrade = DowngradeWatch::default();
        self.bulk_load = BulkLoadWatch::default();
        self.sources.receivers = Receivers::new(self.ports.membership.clone());
        self.ports.membership.set_leader(None);
        let no_servers = Output::ConfigurationChanged { configuration: Configuration::default() };
        self.ports.observe(&self.replica, &no_servers);
    }

    /// Drops the results of the old Raft core's requests, once the store has completed those requests.
    /// Returns the latest news about the disk space, which still holds. Fails if the disk has failed.
    fn drop_old_events(&mut self) -> Result<Option<StoreEvent>, ReplicaFault> {
        (self.ports.reads, self.sources.reads) = mpsc::unbounded_channel();
        self.ports.held.reset();
        let mut space = None;
        while let Ok(event) = self.sources.store.try_recv() {
            match event {
                StoreEvent::SpaceLow { .. } | StoreEvent::SpaceBack => space = Some(event),
                StoreEvent::Failed { error, .. } => {
                    return Err(ReplicaFault(format!("writing the log failed: {error}")));
                }
                _ => {}
            }
        }
        Ok(space)
    }

    /// Starts the new Raft core with what the store has left on the disk.
    fn start_empty(&mut self, term: Term) -> Result<(), ReplicaFault> {
        let start = Start {
            term,
            voted_for: None,
            snapshot: None,
            snapshot_bytes: 0,
            log: StoredLog::new(Index(1), Vec::new()),
            has_amnesia: true,
            has_losses: false,
            has_lease_mark: false,
            recorded_commits: Default::default(),
        };
        let now = self.now();
        self.replica.start(&mut self.ports, now, start, None)
    }
}
