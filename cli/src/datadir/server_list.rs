//! Parses and validates the list of servers that an operator passes to `dqlite recover`.
//!
//! `dqlite recover` forces the list into a Raft log as the new configuration, after a cluster has lost its
//! quorum. With an invalid list, the recovered cluster could never elect a leader. So the whole list is
//! checked before anything is written:
//!
//! * At least one server is a voter.
//! * No two servers have the same id or the same address, and no id is 0.
//! * Each address that the old configuration did not have is in a form that other servers can connect to. For
//!   example, [`check_addresses`] rejects `10.0.0.2`, which lacks a port, and the wildcard `0.0.0.0:9001`.

use anyhow::{Context, Result, bail};
use dqlite::tooling::data_directory::{
    Configuration, ConfiguredServer, RaftRole, ServerId, canonical, is_wildcard,
};

/// Parses a value of `--server`: `ID@ADDRESS` or `ID@ADDRESS:ROLE`. The default role is voter.
pub fn parse(text: &str) -> Result<ConfiguredServer> {
    let wrong = "it does not have the form ID@ADDRESS or ID@ADDRESS:ROLE";
    let (id, rest) = text.split_once('@').context(wrong)?;
    let id = id.parse().ok().filter(|id| *id != 0);
    let id =
        id.with_context(|| format!("{wrong}: the id is a decimal number above 0, as check prints it"))?;
    let (address, role) = match rest.rsplit_once(':') {
        Some((address, "voter")) => (address, RaftRole::Voter),
        Some((address, "stand-by" | "standby")) => (address, RaftRole::Standby),
        Some((address, "spare")) => (address, RaftRole::Spare),
        // The text after the last colon is neither a port nor the end of a bracketed IPv6 address, so it must
        // be a misspelled role.
        Some((_, end)) if end.starts_with(|c: char| c.is_ascii_alphabetic()) && !end.ends_with(']') => {
            bail!("{end} is not voter, stand-by or spare");
        }
        _ => (rest, RaftRole::Voter),
    };
    if address.is_empty() || address.contains(|c: char| c.is_whitespace() || c.is_control()) {
        bail!(wrong);
    }
    Ok(ConfiguredServer { id: ServerId(id), address: address.to_owned(), role })
}

/// Builds a configuration from `servers`. Fails if two servers have the same id or the same address (in any
/// spelling), or if no server is a voter.
pub fn configuration(servers: Vec<ConfiguredServer>) -> Result<Configuration> {
    let spelling =
        |server: &ConfiguredServer| canonical(&server.address).unwrap_or_else(|_| server.address.clone());
    let mut configuration = Configuration::default();
    for server in servers {
        if configuration.contains(server.id) {
            bail!("two nodes have the id {}", server.id);
        }
        if configuration.servers.iter().any(|other| spelling(other) == spelling(&server)) {
            bail!("two nodes have the address {}", server.address);
        }
        configuration.servers.push(server);
    }
    if configuration.voters().next().is_none() {
        bail!("at least one node must be a voter, because only a voter can be the leader");
    }
    Ok(configuration)
}

/// Validates each address in `new` that does not already occur in the `old` configuration. Such an address
/// must have the form `HOST:PORT`, or `@NAME` for an abstract Unix socket. It must not be a wildcard such as
/// `0.0.0.0:9001`, at which other machines cannot reach a server.
///
/// An application that supplies its own connect function may give any meaning to an address. Such an
/// application is recognised by an `old` configuration in which no address has the form `HOST:PORT` or
/// `@NAME`. In that case, only wildcards and addresses with whitespace are rejected.
pub fn check_addresses(new: &Configuration, old: Option<&Configuration>) -> Result<()> {
    let old = old.map_or(&[][..], |old| &old.servers);
    let has_own_form = !old.is_empty() && old.iter().all(|server| canonical(&server.address).is_err());
    for ConfiguredServer { id, address, .. } in &new.servers {
        let cause = match canonical(address) {
            _ if old.iter().any(|server| server.address == *address) => continue,
            _ if is_wildcard(address) => {
                "it means all interfaces, so no other machine reaches the node there"
            }
            Err(cause) if !has_own_form || address.contains(char::is_whitespace) => cause,
            _ => continue,
        };
        bail!("node {id} has the address {address:?}: {cause}. Expected HOST:PORT, as in 10.0.0.1:9001");
    }
    Ok(())
}

/// Converts a Raft configuration to the type in which the server lists (`cluster.yaml` and `node-store`) are
/// read and written.
pub fn listed(configuration: &Configuration) -> Vec<dqlite::Server> {
    configuration.servers.iter().cloned().map(dqlite::Server::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::render;

    fn list(servers: &[&str]) -> Result<Configuration> {
        configuration(servers.iter().map(|server| parse(server).unwrap()).collect())
    }

    #[test]
    fn a_new_address_must_be_one_unless_the_program_has_a_form_of_its_own() {
        let check = |new, old| check_addresses(&list(&[new]).unwrap(), Some(&list(&[old]).unwrap()));
        for (new, cause) in
            [("1@10.0.0.2", "port"), ("1@10.0.0.999:1", "host"), ("1@0.0.0.0:1", "interfaces")]
        {
            assert!(render(&check(new, "1@10.0.0.1:1").unwrap_err()).contains(cause), "{new}");
            check(new, new).unwrap();
        }
        check("1@/run/b.socket", "1@/run/a.socket").unwrap();
        assert!(render(&list(&["1@DB:1", "2@db:1"]).unwrap_err()).contains("two nodes have the address"));
    }
}
