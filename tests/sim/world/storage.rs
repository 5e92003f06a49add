//! Disks of the servers and the threads that use them: syncs, reports to the Raft thread, and snapshots.

use super::{Event, World, trace};
use crate::disk::{DiskRequest, no_space};
use crate::settings::{address_of, node_of};
use dqlite::internals::node::replica::{self, SnapshotOpened, SnapshotRead};
use dqlite::internals::raft::{Index, Raft, Seq, ServerId, ServerState, SnapshotData, SnapshotPoint, Term};
use dqlite::internals::store;
use std::cell::RefCell;

impl World {
    /// Whether the queue of the disk accepts more entries.
    pub(super) fn disk_has_room(&self, node: usize) -> bool {
        self.nodes[node].disk.queue.len() < self.settings.disk_room
    }

    /// Whether the disk has no space for entries and snapshots.
    pub(super) fn is_full(&self, node: usize) -> bool {
        self.nodes[node].full_until > self.now
    }

    /// Starts to write everything that is queued for the disk, unless a sync is in progress.
    pub(super) fn start_sync(&mut self, node: usize) {
        let disk = &mut self.nodes[node].disk;
        if disk.syncing > 0 || disk.queue.is_empty() {
            return;
        }
        disk.syncing = disk.queue.len();
        let (low, high) = self.settings.sync_us;
        let mut delay = self.random.between(low, high);
        if self.random.permille(5) {
            delay *= 20;
        }
        delay = self.nodes[node].slow_sync_us.unwrap_or(delay);
        delay = delay.max(self.nodes[node].stuck_until.saturating_sub(self.now));
        let life = self.nodes[node].life;
        self.schedule(delay, Event::Synced { node, life });
    }

    /// Ends a sync, and reports its results like the disk thread.
    pub(super) fn synced(&mut self, node: usize) {
        let full = self.is_full(node);
        let capacity = self.disk_entries(node).max(self.uncommitted_on_other_leaders(node));
        let full_of_log = self.nodes[node].disk.entries.len() >= capacity;
        for event in self.nodes[node].disk.finish_sync(full, full_of_log, &mut self.random) {
            match &event {
                store::StoreEvent::Full { seq, stored, .. } => {
                    let leads = self.nodes[node].state == ServerState::Leader;
                    self.count(if leads { "full disk of a leader" } else { "full disk of a follower" });
                    trace!(self, "no space for request {seq} of server {}, stored {stored}", node + 1);
                }
                store::StoreEvent::Persisted { .. } => self.may_have_caught_up(node),
                store::StoreEvent::SnapshotInstallFailed { .. } => self.count("snapshot not installed"),
                store::StoreEvent::SnapshotInstalled { .. } => self.summary.installations += 1,
                _ => {}
            }
            self.report(node, event);
        }
        self.check_space(node);
        if full_of_log {
            // The store retries this while there is no space.
            self.report(node, store::StoreEvent::SnapshotUrgent);
        }
        self.start_sync(node);
    }

    /// Returns the number of log entries that fill the disk of a server. A C server never removes its log for
    /// lack of space, so its disk is large enough.
    fn disk_entries(&self, node: usize) -> usize {
        if self.settings.plain[node] { usize::MAX } else { self.settings.disk_entries }
    }

    /// Returns the largest number of uncommitted entries that another leader has stored. A disk takes all
    /// that was queued in time, even beyond its size. The others must then hold as much, because no snapshot
    /// can make room for these entries: only an operator could.
    fn uncommitted_on_other_leaders(&self, node: usize) -> usize {
        let leads = |other: &usize| *other != node && self.nodes[*other].state == ServerState::Leader;
        let leaders = (0..self.nodes.len()).filter(leads).filter_map(|other| self.nodes[other].raft());
        let counts =
            leaders.map(Raft::status).map(|it| it.persisted_index.0.saturating_sub(it.commit_index.0));
        counts.max().unwrap_or(0) as usize
    }

    /// Reports the beginning and the end of a lack of space that is caused by the log itself. As in the
    /// store, the log before the snapshot is then removed.
    fn check_space(&mut self, node: usize) {
        let half = self.disk_entries(node) / 2;
        let disk = &mut self.nodes[node].disk;
        if disk.entries.len() >= half {
            disk.free_space();
        }
        let is_low = disk.entries.len() >= half;
        match (std::mem::replace(&mut disk.space_is_low, is_low), is_low) {
            (false, true) => {
                self.count("disk filled by the log");
                self.report(node, store::StoreEvent::SpaceLow { error: no_space() });
            }
            (true, false) => self.report(node, store::StoreEvent::SpaceBack),
            _ => {}
        }
    }

    /// Ends the writing of a snapshot. While space is low, the store asks for the next one.
    fn snapshot_ended(&mut self, node: usize, event: store::StoreEvent) {
        self.report(node, event);
        self.check_space(node);
        if self.nodes[node].disk.space_is_low {
            self.report(node, store::StoreEvent::SnapshotUrgent);
        }
    }

    /// Reports an event like a thread of the store. Sends the messages that have waited for it. The Raft
    /// thread is woken only if necessary, and sometimes late.
    fn report(&mut self, node: usize, event: store::StoreEvent) {
        let left = RefCell::default();
        let server = &self.nodes[node];
        let is_new = server.held.report(&event, |letter| server.send_held(&left, letter));
        for (to, message) in left.into_inner() {
            self.send(node, to, message);
        }
        if !is_new {
            return;
        }
        self.nodes[node].reports.push_back(event);
        if self.nodes[node].reports.len() > 1 || self.random.permille(50) {
            let delay = self.random.between(0, 3000);
            let life = self.nodes[node].life;
            return self.schedule(delay, Event::Reported { node, life });
        }
        self.reported(node);
    }

    /// Passes the next report of the store to the Raft thread.
    pub(super) fn reported(&mut self, node: usize) {
        if let Some(event) = self.nodes[node].reports.pop_front() {
            if matches!(event, store::StoreEvent::SpaceLow { .. } | store::StoreEvent::SnapshotUrgent) {
                // The next snapshot is taken whatever it costs.
                self.nodes[node].captured = Index(0);
            }
            let disk = &mut self.nodes[node].disk;
            match event {
                store::StoreEvent::SpaceLow { .. } => {
                    disk.fits_through = disk.queue.iter().rev().find_map(DiskRequest::seq).or(Some(Seq(0)));
                }
                store::StoreEvent::SpaceBack => disk.fits_through = None,
                _ => {}
            }
            self.handle(node, replica::ReplicaEvent::Disk(event));
        }
    }

    /// Ends the writing of a snapshot, which may fail.
    pub(super) fn snapshot_written(&mut self, node: usize, point: SnapshotPoint, list: Vec<u64>) {
        let index = point.index;
        if self.is_full(node) || self.random.permille(20) {
            self.count("snapshot not written");
            return self.snapshot_ended(node, store::StoreEvent::SnapshotFailed { index, error: no_space() });
        }
        let size_bytes = 8 * list.len() as u64;
        let needed_behind = self.nodes[node].raft().and_then(Raft::log_needed_after);
        let trailing = self.settings.trailing;
        if self.nodes[node].raft().is_some_and(Raft::snapshot_replaces_log) {
            self.count("snapshot in place of the log");
            self.nodes[node].disk.store_snapshot_in_place_of_log(point, list);
        } else {
            self.nodes[node].disk.store_snapshot(point, list, trailing, needed_behind);
        }
        self.nodes[node].disk.snapshot_bytes = size_bytes;
        let event = store::StoreEvent::SnapshotStored { index, size_bytes, log_bytes_due: size_bytes };
        self.snapshot_ended(node, event);
    }

    /// Ends the reading of a snapshot of the leader, which may be damaged.
    pub(super) fn snapshot_read(&mut self, node: usize, point: SnapshotPoint, content: Vec<u64>) {
        let verdict = self.checker.installed(node, &content);
        self.judge(verdict);
        let is_bad = !self.recovering && self.random.permille(50);
        let snapshot = if is_bad { Err("a bad sector".into()) } else { Ok(content.clone()) };
        self.handle(node, replica::ReplicaEvent::SnapshotRead(SnapshotRead { point, content, snapshot }));
    }

    /// Opens a snapshot that is to be sent to another server. Newer ones may have replaced it.
    pub(super) fn snapshot_opened(&mut self, node: usize, to: ServerId, term: Term, index: Index) {
        let is_bad = !self.recovering && self.random.permille(50);
        let stored = self.nodes[node].disk.snapshot.clone();
        let stored = stored.filter(|(point, _)| point.index == index && !is_bad);
        let bytes = |list: Vec<u64>| list.into_iter().flat_map(u64::to_le_bytes).collect::<bytes::Bytes>();
        let found = stored.map(|(point, list)| (point, SnapshotData::new(bytes(list))));
        if found.is_none() {
            // A snapshot that a server needs is taken whatever it costs.
            self.count("snapshot for another server not found");
            self.nodes[node].captured = Index(0);
        }
        let found = found.ok_or_else(|| "there is none, or a newer one".to_owned());
        let address = address_of(node_of(to));
        self.handle(
            node,
            replica::ReplicaEvent::SnapshotOpened(SnapshotOpened { to, address, term, index, found }),
        );
    }
}
