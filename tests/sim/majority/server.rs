//! One simulated server: its disk, and its Raft core while a process runs.

use crate::disk::Disk;
use dqlite::internals::raft::{Entry, Index, Message, Raft, Seq, ServerState, Term};

/// Disk whose snapshots contain all entries up to their index.
pub type LogDisk = Disk<Vec<Entry>>;

#[derive(Default)]
pub struct MajorityServer {
    /// `None` while the server is down.
    pub raft: Option<Raft>,
    pub disk: LogDisk,
    /// Earlier state of the disk, whose log a fault may restore.
    pub backup: Option<LogDisk>,
    /// Entries that the process has applied, from index 1 on.
    pub applied: Vec<Entry>,
    /// Newest disk request of the process that is durable.
    pub durable: Seq,
    /// Messages that wait for a disk request, each with its receiver.
    pub held: Vec<(Seq, usize, Message)>,
    /// Whether the latest change of the role that was carried out has made the process a leader.
    pub was_leader: bool,
    /// Whether the process has warned of lost commits.
    pub has_alarm: bool,
    /// Highest term in which the server has campaigned.
    pub campaigned: Term,
    /// Time at which the server starts, if it is down.
    pub restarts_at: u64,
}

impl MajorityServer {
    pub fn leads(&self) -> bool {
        self.raft.as_ref().is_some_and(|raft| raft.status().state == ServerState::Leader)
    }

    /// Returns the index and the term of the commit that the server knows to have lost.
    pub fn lost_commit(&self) -> Option<(usize, Term)> {
        let (index, term) = self.disk.recorded_commits.lost_commit.filter(|_| self.disk.has_amnesia)?;
        Some((index.0 as usize, term))
    }

    /// Returns all entries on the disk from index 1 on, including those in the snapshot.
    pub fn stored_log(&self) -> Vec<Entry> {
        let mut log = self.disk.snapshot.as_ref().map_or(Vec::new(), |(_, entries)| entries.clone());
        let in_snapshot = (log.len() as u64 + 1 - self.disk.first) as usize;
        log.extend(self.disk.entries.iter().skip(in_snapshot).cloned());
        log
    }

    /// Whether the server has `entry` at `index`, in the memory of its process or else on its disk.
    pub fn has(&self, index: usize, entry: &Entry) -> bool {
        if let Some(raft) = &self.raft {
            return self.applied.get(index - 1).or(raft.entry(Index(index as u64))) == Some(entry);
        }
        let in_snapshot = self.disk.snapshot.as_ref().and_then(|(_, entries)| entries.get(index - 1));
        in_snapshot.or(self.disk.entry(index as u64)) == Some(entry)
    }
}
