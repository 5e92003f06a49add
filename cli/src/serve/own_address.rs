//! Finds the address of this machine in the list of servers that `dqlite serve --cluster` is given.
//!
//! A node must know its own address. Deriving that address from the list lets all machines use the same
//! command line, without an individual `--address`.
//!
//! An entry with an IP address belongs to this machine if a socket can be bound to that IP address. An entry
//! with a name belongs to this machine if the name equals the machine's host name, or if one of the two is
//! the other with a domain appended. For example, the machine `db2` chooses the second entry of
//! `db1.example.com:9001,db2.example.com:9001`. If no entry or more than one entry matches, the start fails.
//!
//! Names are compared as text, and are not resolved through DNS. In a container network, DNS names appear and
//! disappear while the nodes are starting, so a lookup would be unreliable.

use std::net::{IpAddr, SocketAddr, TcpListener};

use anyhow::{Result, anyhow};
use dqlite::tooling::data_directory::canonical;
use rustix::system::uname;

/// Returns the entry of `cluster` that has the host name or an IP address of this machine. Fails unless there
/// is exactly one such entry.
pub fn find(cluster: &[String]) -> Result<String> {
    choose(cluster, &uname().nodename().to_string_lossy(), |host| TcpListener::bind((host, 0)).is_ok())
}

fn choose(cluster: &[String], host_name: &str, is_local: impl Fn(IpAddr) -> bool) -> Result<String> {
    let is_own = |address: &&String| match address.parse::<SocketAddr>() {
        Ok(numeric) => is_local(numeric.ip()),
        Err(_) => address.rsplit_once(':').is_some_and(|(name, _)| is_same_host(name, host_name)),
    };
    let mut own: Vec<&str> = cluster.iter().filter(is_own).map(String::as_str).collect();
    own.dedup_by_key(|address| canonical(address).unwrap_or_else(|_| (*address).to_owned()));
    match own[..] {
        [address] => Ok(address.to_owned()),
        [] => Err(anyhow!(
            "no node of --cluster has the name of this machine, {host_name:?}, or one of its numeric \
             addresses. Add it to the list, or give its address with --address"
        )),
        _ => Err(anyhow!("{} are all on this machine: choose one with --address", own.join(" and "))),
    }
}

/// Returns whether two host names are equal, or one is the other with more domain labels appended, as with
/// `db2` and `db2.example.com`. Case is ignored.
fn is_same_host(one: &str, other: &str) -> bool {
    let mut labels = one.trim_end_matches('.').split('.').zip(other.split('.'));
    labels.all(|(one, other)| one.eq_ignore_ascii_case(other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::render;

    #[test]
    fn the_own_entry_has_the_name_or_an_address_of_the_machine_and_is_the_only_such() {
        let chosen = |list: &str, host_name| {
            let list: Vec<String> = list.split(',').map(str::to_owned).collect();
            choose(&list, host_name, |host| host.to_string() == "10.0.0.2")
        };
        for (list, host_name, expected) in [
            ("10.0.0.1:1,10.0.0.2:1,10.0.0.2:1", "db", "10.0.0.2:1"),
            ("db1:1,db10:1", "db1", "db1:1"),
            ("db1.example.:1,DB2.example.:1", "db2", "DB2.example.:1"),
            ("db1:1,db2:1", "db2.example", "db2:1"),
            ("db.east:1,db.west:1", "db.west.example", "db.west:1"),
        ] {
            assert_eq!(chosen(list, host_name).unwrap(), expected);
        }
        for (list, host_name, cause) in [
            ("db1:1,10.0.0.1:1,@db", "db", "no node"),
            ("db.east:1,db.west:1", "db", "choose one"),
            ("10.0.0.2:1,10.0.0.2:2", "db", "choose one"),
        ] {
            assert!(render(&chosen(list, host_name).unwrap_err()).contains(cause), "{list}");
        }
    }
}
