//! Lists of servers that operators write for a recovery, and their checks. With an invalid list, the cluster
//! would never elect a leader.
//!
//! The whole list is checked before anything is written. It needs a voter, and unique addresses and ids other
//! than 0. A new address must not mean all interfaces, and must be `HOST:PORT` or `@NAME` unless no old one
//! has that form.

use anyhow::{Context, Result, bail};
use dqlite::tooling::data_directory::{Configuration, Role, Server, ServerId, canonical, is_wildcard};

/// Parses `ID@ADDRESS` or `ID@ADDRESS:ROLE`.
pub fn parse(text: &str) -> Result<Server> {
    let wrong = "it does not have the form ID@ADDRESS or ID@ADDRESS:ROLE";
    let (id, rest) = text.split_once('@').context(wrong)?;
    let id = id.parse().ok().filter(|id| *id != 0);
    let id =
        id.with_context(|| format!("{wrong}: the id is a decimal number above 0, as check prints it"))?;
    let (address, role) = match rest.rsplit_once(':') {
        Some((address, "voter")) => (address, Role::Voter),
        Some((address, "stand-by" | "standby")) => (address, Role::Standby),
        Some((address, "spare")) => (address, Role::Spare),
        // Neither a port nor the end of an IPv6 address in brackets.
        Some((_, end)) if end.starts_with(|c: char| c.is_ascii_alphabetic()) && !end.ends_with(']') => {
            bail!("{end} is not voter, stand-by or spare");
        }
        _ => (rest, Role::Voter),
    };
    if address.is_empty() || address.contains(|c: char| c.is_whitespace() || c.is_control()) {
        bail!(wrong);
    }
    Ok(Server { id: ServerId(id), address: address.to_owned(), role })
}

/// Returns the configuration with these servers, unless two are the same or none votes.
pub fn configuration(servers: Vec<Server>) -> Result<Configuration> {
    let spelling = |server: &Server| canonical(&server.address).unwrap_or_else(|_| server.address.clone());
    let mut configuration = Configuration::default();
    for server in servers {
        if configuration.contains(server.id) {
            bail!("two servers have the id {}", server.id);
        }
        if configuration.servers.iter().any(|other| spelling(other) == spelling(&server)) {
            bail!("two servers have the address {}", server.address);
        }
        configuration.servers.push(server);
    }
    if configuration.voters().next().is_none() {
        bail!("at least one server must be a voter, because only a voter can be the leader");
    }
    Ok(configuration)
}

/// Checks the addresses that the `old` configuration does not have.
///
/// A program with a connect function may give any meaning to an address. Its directory shows that by old
/// addresses that are not HOST:PORT, and then only blanks and wildcards are refused.
pub fn check_addresses(new: &Configuration, old: Option<&Configuration>) -> Result<()> {
    let old = old.map_or(&[][..], |old| &old.servers);
    let has_own_form = !old.is_empty() && old.iter().all(|server| canonical(&server.address).is_err());
    for Server { id, address, .. } in &new.servers {
        let cause = match canonical(address) {
            _ if old.iter().any(|server| server.address == *address) => continue,
            _ if is_wildcard(address) => {
                "it means all interfaces, so no other machine reaches the server there"
            }
            Err(cause) if !has_own_form || address.contains(char::is_whitespace) => cause,
            _ => continue,
        };
        bail!("server {id} has the address {address:?}: {cause}. Expected HOST:PORT, as in 10.0.0.1:9001");
    }
    Ok(())
}

/// Converts a configuration to the servers of the files beside the log.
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
        assert!(render(&list(&["1@DB:1", "2@db:1"]).unwrap_err()).contains("two servers have the address"));
    }
}
