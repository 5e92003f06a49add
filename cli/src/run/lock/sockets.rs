//! Recognises an application that uses the cluster as a SQL client.
//!
//! `dqlite run --lock` must know whether its application has opened the locked database. Our own libraries
//! report that, but a driver such as go-dqlite does not. Such a client is connected to the leader, and so is
//! `dqlite run` itself. This module therefore looks in `/proc` for a TCP connection of the application that
//! has the same peer as a connection of this process.

use std::collections::HashSet;
use std::fs;
use std::path::PathBuf;

/// Returns whether one of `descriptors`, which are paths in `/proc`, is a connection to the cluster.
pub fn has_cluster_connection(descriptors: &[PathBuf]) -> bool {
    let own = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten().map(|entry| entry.path());
    let own = socket_inodes(&Vec::from_iter(own));
    let others = socket_inodes(descriptors);
    if others.is_subset(&own) {
        return false;
    }
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"]
        .map(|path| fs::read_to_string(path).unwrap_or_default());
    let connections: Vec<_> = tables.iter().flat_map(|table| table.lines().filter_map(connection)).collect();
    let (ours, rest): (Vec<_>, Vec<_>) = connections.into_iter().partition(|(inode, _)| own.contains(inode));
    rest.iter().any(|(inode, peer)| others.contains(inode) && ours.iter().any(|(_, node)| node == peer))
}

fn socket_inodes(descriptors: &[PathBuf]) -> HashSet<u64> {
    let inode = |descriptor| {
        let target = fs::read_link(descriptor).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    descriptors.iter().filter_map(inode).collect()
}

/// Returns the inode number and the peer's address from a line of the kernel's table of TCP sockets, if the
/// socket is connected.
fn connection(line: &str) -> Option<(u64, &str)> {
    const ESTABLISHED: &str = "01";
    /// Java connects to an IPv4 address through an IPv6 socket.
    const MAPPED_PREFIX: &str = "0000000000000000FFFF0000";

    let fields: Vec<_> = line.split_whitespace().collect();
    let [_, _, peer, ESTABLISHED, _, _, _, _, _, inode, ..] = fields[..] else { return None };
    Some((inode.parse().ok()?, peer.strip_prefix(MAPPED_PREFIX).unwrap_or(peer)))
}
