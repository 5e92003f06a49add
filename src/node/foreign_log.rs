//! Handles a server that starts with another cluster's Raft log in its data directory.
//!
//! A log counts as a [`ForeignLog`] if none of its Raft configurations contains this server's id. That
//! happens, for example, if the directory was first used with another id. The server then ignores the log,
//! and waits for a cluster to add it as a new member. The server must not append a leader's entries to the
//! old files, because that would merge two unrelated logs. But it must not move the files at once either: the
//! id may be a typing error, and the log may be the only copy of the data.
//!
//! So the task in this module intercepts all connections from other servers before they reach the Raft
//! thread. It asks each connecting server for its configuration. Once a configuration contains this server,
//! with its id and its address, a cluster has really added this server. The task then moves the old log into
//! a subdirectory, and from then on forwards all connections to the Raft thread.

use super::membership::probe::Probe;
use super::raft_thread::inbound::Inbound;
use super::shared::NodeHandles;
use crate::store::ForeignLog;
use tokio::sync::mpsc::{Receiver, Sender};

/// Drops incoming server connections (`incoming`) until one comes from a cluster that has added this server.
/// Then sets `log` aside, calls `on_empty`, and forwards that connection and all later ones to `raft`.
///
/// If the log cannot be set aside, the node halts.
pub async fn await_cluster(
    shared: NodeHandles,
    log: ForeignLog,
    mut incoming: Receiver<Inbound>,
    raft: Sender<Inbound>,
    on_empty: impl FnOnce(),
) {
    let NodeHandles { membership, connect, records, fence, .. } = shared;
    let own = membership.own();
    let first = loop {
        let Some(connection) = incoming.recv().await else { return };
        let servers = async { Probe::open(&connect, &connection.peer.address).await?.servers().await };
        if servers.await.is_ok_and(|list| list.get(own.id).is_some_and(|it| it.address == own.address)) {
            break connection;
        }
    };
    match tokio::task::spawn_blocking(move || log.set_aside()).await.unwrap_or_else(|e| Err(e.into())) {
        Ok(folder) => records.journal.alert(format!(
            "a cluster has added this node, so the data of its previous cluster, which did not list this \
             node as a member, is kept in {}",
            folder.display()
        )),
        Err(error) => return fence.raise(format!("cannot move the log of another cluster aside: {error}")),
    }
    on_empty();
    let mut next = Some(first);
    while let Some(connection) = next {
        // Sending fails only while the node stops.
        let _ = raft.send(connection).await;
        next = incoming.recv().await;
    }
}
