//! Validates and resolves advertised addresses: the `HOST:PORT` strings at which other servers and clients
//! reach a node.
//!
//! An advertised address may contain a host name, but a socket can be bound only to a numeric address
//! ([`super::addr`]). A host name may also have several spellings, or stand for several servers. A starting
//! server handles its addresses with these functions:
//!
//! * [`resolve`] looks up the server's own host name, and picks an IP address that belongs to this machine,
//!   so that the server can listen on that address.
//! * [`look_up_servers`] expands a host name that has several IP addresses into a list of servers.
//! * [`canonical`] checks and normalizes an address, so that two spellings compare equal.
//! * [`is_wildcard`] recognizes addresses such as `0.0.0.0:9001`. A server can listen on such an address but
//!   must not advertise it, because a machine that connects to `0.0.0.0` reaches itself.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::addr::BindAddress;
use super::connect::Connect;
use super::listen::BoundSocket;
use super::resolver::{self, LOOKUP_TIMEOUT};

/// Maximum number of servers that one host name may stand for.
const SERVERS_OF_NAME_MAX: usize = 64;

/// Whether `address` means "all interfaces", as `0.0.0.0:9001`, `[::]:9001` and Go's `:9001` do.
pub fn is_wildcard(address: &str) -> bool {
    match (address.parse(), address.rsplit_once(':')) {
        (Ok(BindAddress::Tcp(address)), _) => address.ip().to_canonical().is_unspecified(),
        // The system's resolver also reads "0" and "00.0" as 0.0.0.0.
        (Err(_), Some((host, _))) => host == "*" || host.chars().all(|c| "0.".contains(c)),
        _ => false,
    }
}

/// Returns the canonical spelling of `address`, so that equal addresses compare equal as strings. Does not
/// look up names.
///
/// # Errors
/// Returns a description of the problem if the address is neither `HOST:PORT` nor `@NAME`.
pub fn canonical(address: &str) -> Result<String, &'static str> {
    let parsed = address.parse::<BindAddress>();
    if let Ok(BindAddress::Abstract(_)) = parsed {
        return Ok(address.to_owned());
    }
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port),
        _ => return Err("the port is missing"),
    };
    if host.contains(':') && !host.starts_with('[') {
        return Err("it has too many colons: an IPv6 address needs brackets and then the port");
    }
    let port = port.parse::<u16>().ok().filter(|number| *number > 0 && !port.starts_with('+'));
    let port = port.ok_or("the port is not a number from 1 to 65535")?;
    match (parsed, address.parse::<SocketAddr>()) {
        (Ok(parsed), _) => Ok(parsed.to_string()),
        // An IPv6 address with a numeric scope id.
        (_, Ok(parsed)) => Ok(parsed.to_string()),
        _ if is_name(host) => Ok(format!("{}:{port}", host.to_ascii_lowercase())),
        _ => Err("the host is neither a name nor a numeric address"),
    }
}

/// Whether `host` is a syntactically valid host name. A string of only digits and dots is rejected as a
/// mistyped numeric address.
fn is_name(host: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    host.strip_suffix('.').unwrap_or(host).split('.').all(is_label)
        && !host.chars().all(|c| c.is_ascii_digit() || c == '.')
}

/// Returns the numeric address on which to listen for `address`. Looks up a host name, which may block.
///
/// # Errors
/// Fails if the name is unknown, or if none of its addresses belongs to this machine.
pub fn resolve(address: &str) -> Result<String, String> {
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    // Pass an address without a port through unchanged. Binding it will fail with a precise error message.
    if !has_port || address.parse::<BindAddress>().is_ok() {
        return Ok(address.to_owned());
    }
    let found = resolver::look_up_blocking(address, LOOKUP_TIMEOUT).map_err(|error| error.to_string())?;
    let Some(chosen) = choose(&found, is_local) else {
        let listed: Vec<String> = found.iter().map(|found| found.ip().to_string()).collect();
        return Err(format!("{address} is {}, which this machine does not have", listed.join(" and ")));
    };
    let is_localhost = address.to_ascii_lowercase().split(['.', ':', '-']).any(|label| label == "localhost");
    if chosen.ip().is_loopback() && !is_localhost {
        tracing::warn!(
            "{address} is {chosen} on this machine, so other machines cannot reach the node: correct the \
             name in /etc/hosts, or set the address to listen on"
        );
    }
    Ok(SocketAddr::new(chosen.ip(), chosen.port()).to_string())
}

/// Whether this machine can listen on `address`. Looks up a host name, which may block.
pub fn is_own(address: &str) -> bool {
    match address.parse() {
        Ok(BindAddress::Tcp(address)) => is_local(address.ip()),
        Ok(BindAddress::Abstract(_) | BindAddress::Autobind) => true,
        Err(_) => resolve(address).is_ok(),
    }
}

/// Resolves `name`, given as `HOST:PORT`. Returns an empty list if the name is unknown or the lookup times
/// out.
pub async fn look_up(name: &str) -> Vec<SocketAddr> {
    resolver::look_up(name, LOOKUP_TIMEOUT).await.unwrap_or_default()
}

/// Starts looking up all host names in `addresses`, without waiting. The lookups then run concurrently, so a
/// slow name server delays a series of [`look_up_servers`] calls only once.
pub async fn begin_lookups(connect: &Connect, addresses: &[String]) {
    for name in addresses.iter().filter(|address| connect.looks_up(address)) {
        let _ = resolver::look_up(name, Duration::ZERO).await;
    }
}

/// Returns the addresses of the servers that `address` stands for. If `address` is a host name with several
/// IP addresses, these are returned. Otherwise the result is `address` itself.
///
/// One machine may have both an IPv4 and an IPv6 address, and must not count as two servers. So IPv6
/// addresses are used only if the name has no IPv4 address.
pub async fn look_up_servers(connect: &Connect, address: &str) -> Vec<String> {
    let mut found = if connect.looks_up(address) { look_up(address).await } else { Vec::new() };
    let has_ipv4 = found.iter().any(SocketAddr::is_ipv4);
    found.retain(|found| found.is_ipv4() == has_ipv4);
    found.sort_unstable();
    found.dedup();
    match found.len() {
        0 | 1 => vec![address.to_owned()],
        _ => found.iter().take(SERVERS_OF_NAME_MAX).map(SocketAddr::to_string).collect(),
    }
}

/// Chooses the address to listen on from those of a host name. It must belong to this machine. Prefers an
/// address that is not a loopback address, and then IPv4 over IPv6, as Go does.
fn choose(found: &[SocketAddr], is_local: impl Fn(IpAddr) -> bool) -> Option<SocketAddr> {
    let usable = found.iter().filter(|found| !found.ip().is_unspecified() && is_local(found.ip()));
    usable.min_by_key(|found| (found.ip().is_loopback(), found.is_ipv6())).copied()
}

/// Whether `host` is an address of this machine, which is tested by binding a socket to it.
fn is_local(host: IpAddr) -> bool {
    BoundSocket::bind(&BindAddress::Tcp(SocketAddr::new(host, 0))).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_all_interfaces_is_a_wildcard() {
        for address in [
            "0.0.0.0:1",
            "0.0.0.0",
            "0.0:1",
            "0:1",
            "[::]:1",
            "::",
            "[0::0]:1",
            "[::ffff:0.0.0.0]:1",
            ":1",
            "*:1",
        ] {
            assert!(is_wildcard(address), "{address}");
        }
        for address in ["10.0.0.0:1", "[::1]:1", "localhost:1", "@0", "0", "1"] {
            assert!(!is_wildcard(address), "{address}");
        }
    }

    #[test]
    fn equal_addresses_have_one_spelling_and_mistakes_have_none() {
        for (address, expected) in [
            ("DB-1.Example.:9001", "db-1.example.:9001"),
            ("db_1:09001", "db_1:9001"),
            ("[0:0::1]:1", "[::1]:1"),
            ("127.1:1", "127.0.0.1:1"),
            ("@Name", "@Name"),
        ] {
            assert_eq!(canonical(address).as_deref(), Ok(expected));
        }
        for (address, cause) in [
            ("10.0.0.1", "port is missing"),
            ("[::1]", "port is missing"),
            ("fe80::1:9001", "brackets"),
            ("a:0", "port is not"),
            ("a:65536", "port is not"),
            ("a:1,", "port is not"),
            ("10.0.0.256:1", "host"),
            ("10..0.1:1", "host"),
            ("<IP>:1", "host"),
            ("http://a:1", "colons"),
            ("a b:1", "host"),
        ] {
            assert!(canonical(address).unwrap_err().contains(cause), "{address}");
        }
    }

    #[test]
    fn a_name_listens_on_one_of_its_own_addresses() {
        let chosen = |found: &[&str]| {
            let found: Vec<SocketAddr> = found.iter().map(|text| text.parse().unwrap()).collect();
            choose(&found, |host| host.to_string() != "10.0.0.9").map(|chosen| chosen.to_string())
        };
        assert_eq!(chosen(&["[::1]:1", "127.0.0.1:1"]).unwrap(), "127.0.0.1:1");
        assert_eq!(chosen(&["127.0.1.1:1", "10.0.0.9:1", "10.0.0.1:1"]).unwrap(), "10.0.0.1:1");
        assert_eq!(chosen(&["127.0.1.1:1", "[fd00::1]:1"]).unwrap(), "[fd00::1]:1");
        assert_eq!(chosen(&["10.0.0.9:1", "0.0.0.0:1"]), None);
        assert_eq!(resolve("localhost:9001").unwrap(), "127.0.0.1:9001");
        assert_eq!(resolve("0.0.0.0:9001").unwrap(), "0.0.0.0:9001");
    }
}
