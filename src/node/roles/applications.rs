//! Finds the servers on the machine of the applications, so that the leadership can follow the applications.
//!
//! A commit saves a round trip if the leader runs on the application's machine. A weight can keep the leader
//! on one machine, but an application under `dqlite run` moves to another machine when it fails over.
//!
//! The holder of an application lock keeps a connection to the leader, on which it renews the lock. The
//! leader compares the IP address of that connection with the addresses of the servers. Among voters of equal
//! weight, [`super::rules`] then prefers one on the machine that holds *more than half* of the locks.
//!
//! # Why the leadership does not wander
//!
//! At most one machine has more than half of the locks, and a leader on that machine stays. A holder whose
//! address belongs to no server still counts in the total, because it may be on the leader's own machine.
//!
//! For example, the machines of S1 and S2 each run an application in a container. S1 sees its local holder at
//! the container's address, and the other holder at the address of S2. S2 would see the reverse. If unknown
//! addresses were ignored, each would pass the leadership to the other. As it is, one lock of two moves
//! nothing.
//!
//! A new leader sees a holder only from its next renewal on, and applications may come and go. So the waits
//! of [`super::history`] also apply to the time for which a machine has had most of the locks.

use crate::net::advertised::look_up;
use crate::raft::{ConfiguredServer, ServerId};
use std::net::{IpAddr, SocketAddr};

/// Returns the `servers` on the machine that has more than half of the `holders`, unless the leader `own` is
/// on that machine too. Each holder is given by the address of its connection.
pub async fn servers_beside(
    holders: &[String],
    servers: &[ConfiguredServer],
    own: ServerId,
) -> Vec<ServerId> {
    let mut beside = Vec::new();
    let Some(machine) = machine_of_most(holders) else { return beside };
    for server in servers {
        if look_up(&server.address).await.iter().any(|found| found.ip().to_canonical() == machine) {
            beside.push(server.id);
        }
    }
    if beside.contains(&own) { Vec::new() } else { beside }
}

/// Returns the IP address of more than half of the `holders`, unless it is a loopback address.
fn machine_of_most(holders: &[String]) -> Option<IpAddr> {
    let machine = |address: &String| Some(address.parse::<SocketAddr>().ok()?.ip().to_canonical());
    let mut machines: Vec<_> = holders.iter().map(machine).collect();
    // A value that fills more than half of a sorted list is also in its middle.
    machines.sort_unstable();
    let middle = (*machines.get(machines.len() / 2)?)?;
    let count = machines.iter().filter(|machine| **machine == Some(middle)).count();
    (2 * count > machines.len() && !middle.is_loopback()).then_some(middle)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::RaftRole;

    #[tokio::test]
    async fn only_a_machine_with_most_of_the_locks_and_without_the_leader_attracts_the_leadership() {
        let addresses = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1", "10.0.0.1:2", "127.0.0.1:1"];
        let server = |(id, address): (u64, &str)| ConfiguredServer {
            id: ServerId(id),
            address: address.into(),
            role: RaftRole::Voter,
        };
        let servers: Vec<_> = (1..).zip(addresses).map(server).collect();
        for (holders, expected) in [
            (&["10.0.0.2:7"][..], Some(2)),
            (&["[::ffff:10.0.0.2]:7"], Some(2)),
            (&["10.0.0.3:7", "10.0.0.1:7", "10.0.0.3:8"], Some(3)),
            (&[], None),
            (&["10.0.0.1:7"], None),
            (&["127.0.0.1:7"], None),
            (&["10.0.0.9:7"], None),
            (&["10.0.0.2:7", "10.0.0.3:7"], None),
            (&["10.0.0.2:7", "172.17.0.2:7"], None),
            (&["10.0.0.2:7", ""], None),
        ] {
            let holders: Vec<_> = holders.iter().map(ToString::to_string).collect();
            let beside = servers_beside(&holders, &servers, ServerId(1)).await;
            assert_eq!(beside, expected.map(ServerId).as_slice(), "{holders:?}");
        }
    }
}
