//! Choice of this machine's entry in the list of servers, so that all nodes can have one command line.
//!
//! No name is looked up: in a network of containers, names come and go while the nodes start.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener};

use anyhow::{Result, anyhow};
use dqlite::tooling::data_directory::canonical;

/// Returns the only address of the list that has the name or a numeric address of this machine.
pub fn find(cluster: &[String]) -> Result<String> {
    let host_name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    choose(cluster, host_name.trim(), |host| TcpListener::bind((host, 0)).is_ok())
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
            "no server of --cluster has the name of this machine, {host_name:?}, or one of its numeric \
             addresses. Add it to the list, or give its address with --address"
        )),
        _ => Err(anyhow!("{} are all on this machine: choose one with --address", own.join(" and "))),
    }
}

/// Whether the names are equal, or one is the other with more of its domain.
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
            ("db1:1,10.0.0.1:1,@db", "db", "no server"),
            ("db.east:1,db.west:1", "db", "choose one"),
            ("10.0.0.2:1,10.0.0.2:2", "db", "choose one"),
        ] {
            assert!(render(&chosen(list, host_name).unwrap_err()).contains(cause), "{list}");
        }
    }
}
