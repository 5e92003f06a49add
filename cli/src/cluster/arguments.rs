//! Servers of a cluster: how the commands and the shell reach them, and what they say when that fails.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::builder::TypedValueParser;
use dqlite::tooling::data_directory::canonical;
use dqlite::tooling::result_codes::AUTH;
use dqlite::tooling::rights::Right;
use dqlite::tooling::units::{duration, positive_duration};
use dqlite::{Cause, Client, ClientBuilder, Dialer, Error, ReadMode, Role, Server, ServerStore, YamlStore};
use tokio::runtime::{Builder, Runtime};

use crate::cluster::survey::{self, CERTIFICATE_ADVICE, Survey};
use crate::foreign_messages;

/// Time limit for the answer of a single server, so that a machine that is gone does not delay the others.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments that name a cluster.
#[derive(clap::Args)]
pub struct ClusterArguments {
    /// Servers of the cluster, with commas between them, or file://PATH of a cluster.yaml. One that can be
    /// reached is enough: it names the others
    #[arg(
        short = 's',
        long = "servers",
        value_name = "ADDRESS,...",
        value_delimiter = ',',
        required = true,
        value_parser = address_or_file
    )]
    servers: Vec<String>,
    /// Time limit for each answer of the cluster, with the search for the leader: seconds, or as in 500ms
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = positive_duration)]
    timeout: Duration,
    #[command(flatten)]
    pub(super) tls: TlsArguments,
}

/// Files of a cluster that encrypts its connections.
#[derive(clap::Args)]
pub struct TlsArguments {
    /// Certificate of a cluster that encrypts its connections, as a PEM file
    #[arg(short = 'c', long = "cert", value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// Private key of the certificate, as a PEM file
    #[arg(short = 'k', long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
}

/// Argument that lets any node read its own copy.
#[derive(clap::Args)]
pub struct AgeArgument {
    /// Read the copy of the first server of -s instead of the leader's, if it is at most this old: seconds,
    /// or as in 500ms. 0 is as new as the leader's. `any` also works without a leader. If that server cannot
    /// answer, another one does. Nothing can be written
    #[arg(long, value_name = "DURATION|any", value_parser = read_mode)]
    max_age: Option<ReadMode>,
}

impl AgeArgument {
    /// Returns where and how to read.
    pub fn mode(&self) -> ReadMode {
        self.max_age.unwrap_or_default()
    }
}

fn read_mode(text: &str) -> Result<ReadMode> {
    match text.trim() {
        "any" => Ok(ReadMode::AnyAge),
        age => duration(age).map(ReadMode::MaxAge).map_err(|problem| anyhow!("{problem}; or any")),
    }
}

impl TlsArguments {
    /// Returns certificate and key.
    pub fn files(&self) -> Option<(&Path, &Path)> {
        self.certificate.as_deref().zip(self.key.as_deref())
    }

    /// Returns the method of connecting to the servers.
    pub fn dialer(&self) -> Result<Dialer> {
        match self.files() {
            Some((certificate, key)) => Ok(Dialer::tls_files(certificate, key)?),
            None => Ok(Dialer::tcp()),
        }
    }
}

impl ClusterArguments {
    /// Returns the arguments for servers, certificate and key that come from elsewhere.
    pub fn new(servers: Vec<String>, tls: Option<(PathBuf, PathBuf)>, timeout: Duration) -> ClusterArguments {
        let (certificate, key) = tls.unzip();
        ClusterArguments { servers, timeout, tls: TlsArguments { certificate, key } }
    }

    /// Returns a client of the cluster. Connects later.
    pub fn client(&self) -> Result<Client> {
        Ok(self.builder()?.build())
    }

    /// Returns the settings of a client.
    pub fn builder(&self) -> Result<ClientBuilder> {
        Ok(Client::builder(self.addresses()?).dialer(self.tls.dialer()?).timeout(self.timeout()))
    }

    /// Returns the addresses and files as they were given.
    pub fn servers(&self) -> &[String] {
        &self.servers
    }

    /// Returns certificate and key.
    pub fn tls_files(&self) -> Option<(&Path, &Path)> {
        self.tls.files()
    }

    /// Returns the time limit for each answer of the cluster.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns a client that waits only briefly for each server.
    pub fn hasty(&self, client: &Client) -> Client {
        client.with_timeout(self.timeout().min(ANSWER_TIMEOUT))
    }

    /// Asks every server what it knows.
    pub async fn survey(&self, client: &Client) -> Result<Survey> {
        survey::survey(&self.hasty(client), self.addresses()?).await
    }

    /// Returns the addresses that the arguments name.
    fn addresses(&self) -> Result<Vec<String>> {
        let mut addresses = Vec::new();
        for server in &self.servers {
            match server.strip_prefix("file://") {
                // Only read: the file belongs to the program that wrote it.
                Some(path) => addresses.extend(read_addresses(Path::new(path))?),
                None => addresses.push(server.clone()),
            }
        }
        Ok(addresses)
    }

    /// Returns another command for the same cluster, which the user can copy.
    pub fn command(&self, name: &str, arguments: &str) -> String {
        let mut text = format!("{} {name} -s {}", crate::output::program_name(), self.servers.join(","));
        if let Some((certificate, key)) = self.tls.files() {
            text += &format!(" -c {} -k {}", certificate.display(), key.display());
        }
        if arguments.is_empty() { text } else { format!("{text} {arguments}") }
    }
}

/// Reads the addresses of a `cluster.yaml`. Reports those that are none, and fails if no other is left.
fn read_addresses(path: &Path) -> Result<Vec<String>> {
    let shown = path.display();
    path.metadata().with_context(|| shown.to_string())?;
    let mut addresses = Vec::new();
    for Server { address, .. } in YamlStore::new(path).load()? {
        match canonical(&address) {
            // A node of the C API may have a numeric address without a port.
            Err(cause) if address.parse::<IpAddr>().is_err() => {
                eprintln!("dqlite: {shown}: the address {address:?} is not used: {cause}");
            }
            _ => addresses.push(address),
        }
    }
    if addresses.is_empty() { Err(anyhow!("{shown} has no servers")) } else { Ok(addresses) }
}

/// Parses the address of a server. Without a port, the library would take 8080, which nobody expects.
pub fn address(text: &str) -> Result<String> {
    let text = text.trim();
    let (host, port) = text.rsplit_once(':').unwrap_or_default();
    if (!host.is_empty() && port.parse::<u16>().is_ok()) || text.starts_with('@') {
        Ok(text.to_owned())
    } else {
        Err(anyhow!("expected HOST:PORT, as in 10.0.0.1:9001"))
    }
}

/// Parses the address of a server, or file://PATH.
pub fn address_or_file(text: &str) -> Result<String> {
    if text.starts_with("file://") { Ok(text.to_owned()) } else { address(text) }
}

/// Returns the parser of a number that must not be zero.
pub fn positive() -> impl TypedValueParser<Value = u64> {
    clap::value_parser!(u64).range(1..)
}

/// Returns the runtime for calls of the client. It lasts as long as the process.
pub fn runtime() -> Result<&'static Runtime> {
    // A thread of its own notices connections that are closed while the shell waits for input.
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.context("cannot start a thread")?;
    Ok(Box::leak(Box::new(runtime)))
}

/// Returns the text of an error, with what to do next if the error does not say it.
pub fn explain(error: &Error) -> String {
    match (error, advice(error)) {
        (Error::Sql(refusal), _) => refusal.message.clone(),
        (Error::NotCommitted(cause), _) if cause.is_certificate() => explain_read(error),
        (_, Some(advice)) => format!("{error}. {advice}"),
        _ => error.to_string(),
    }
}

/// Returns the same for a command that changes nothing in the cluster, and so need not say that.
pub fn explain_read(error: &Error) -> String {
    match (error, advice(error)) {
        (Error::NotCommitted(cause), Some(advice)) => format!("{cause}. {advice}"),
        (Error::NotCommitted(cause), None) => cause.to_string(),
        _ => explain(error),
    }
}

/// Error of the client, whose message is that of [`explain`] or [`explain_read`].
#[derive(Debug, thiserror::Error)]
enum Explained {
    #[error("{}", explain(.0))]
    Write(Error),
    #[error("{}", explain_read(.0))]
    Read(Error),
}

/// Returns an error with the message of [`explain`].
pub fn explained(error: Error) -> anyhow::Error {
    Explained::Write(error).into()
}

/// Returns an error with the message of [`explain_read`].
pub fn explained_read(error: Error) -> anyhow::Error {
    Explained::Read(error).into()
}

/// Makes a refusal name the right that the whole command needs. A node knows only the request that it has
/// refused, and a command that writes begins by reading. The refusal must come from [`explained`] or
/// [`explained_read`], and may have contexts. Any other error is returned unchanged.
pub fn needing(right: Right, mut error: anyhow::Error) -> anyhow::Error {
    if let Some(Explained::Write(cause) | Explained::Read(cause)) = error.downcast_mut() {
        name_needed_right(cause, right);
    }
    error
}

/// Does the same as [`needing`] for a plain error of the client.
pub fn name_needed_right(error: &mut Error, right: Right) {
    if let Error::Sql(refusal) | Error::NotCommitted(Cause::Refused(refusal)) = error
        && refusal.code == AUTH
    {
        refusal.message = foreign_messages::with_needed_right(&refusal.message, right);
    }
}

fn advice(error: &Error) -> Option<&'static str> {
    match error {
        Error::NotCommitted(cause) if cause.is_certificate() => Some(CERTIFICATE_ADVICE),
        Error::NotCommitted(Cause::NoLeader(_)) => {
            Some("Check the addresses, and that more than half of the voters run.")
        }
        Error::NotCommitted(Cause::Timeout) | Error::Unknown(Cause::Timeout) => {
            Some("A higher --timeout gives it more time.")
        }
        Error::NotCommitted(Cause::Locked) | Error::Unknown(Cause::Locked) => {
            Some("`status` names the transaction that blocks. A higher --timeout waits longer.")
        }
        Error::NotCommitted(Cause::Refused(refusal)) if refusal.code & 0xff == 5 => {
            Some("Another client is writing: try again when its transaction has ended.")
        }
        _ => None,
    }
}

/// Returns the name of a role, as the commands and go-dqlite write it.
pub fn role_name(role: Role) -> &'static str {
    dqlite::tooling::data_directory::Role::from(role).name()
}

/// Returns the server with this address or id. The shell prints ids as hexadecimal numbers, as go-dqlite
/// does, which are accepted too.
pub fn find<'a>(servers: &'a [Server], wanted: &str) -> Result<&'a Server> {
    let by = |name: fn(&Server) -> String| servers.iter().find(|server| name(server) == wanted);
    if let Some(found) = by(|server| server.address.clone()) {
        return Ok(found);
    }
    let hexadecimal = by(|server| format!("{:x}", server.id));
    match (by(|server| server.id.to_string()), hexadecimal) {
        (Some(found), None) => Ok(found),
        (Some(found), Some(other)) if found.id == other.id => Ok(found),
        // Without a letter it may be meant as a decimal id, for instance that of a server that has left.
        (None, Some(found)) if wanted.contains(char::is_alphabetic) => Ok(found),
        (_, Some(other)) => Err(anyhow!(
            "{wanted} may also mean {}, whose id the shell prints as a hexadecimal number. Use the address",
            other.address
        )),
        (None, None) => {
            let known = servers.iter().map(|server| format!("{}@{}", server.id, server.address));
            let known = known.collect::<Vec<_>>().join(", ");
            Err(anyhow!("no server has the id or address {wanted}. The cluster has {known}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::render;

    #[test]
    fn an_id_that_can_mean_another_server_is_refused() {
        let server = |id| Server { id, address: format!("host-{id}:1"), role: Role::Voter };
        let servers = [10, 16, 26].map(server);
        let found = |wanted| find(&servers, wanted).map(|server| server.id).map_err(|error| render(&error));
        let refusal = found("10").unwrap_err();
        assert!(refusal.contains("host-16:1"), "{refusal}");
        assert!(find(&servers[1..], "10").is_err(), "server 10 has left");
        assert_eq!(found("host-10:1"), Ok(10));
        assert_eq!([found("a"), found("16"), found("1a")], [Ok(10), Ok(16), Ok(26)]);
        assert!(found("11").unwrap_err().contains("no server has the id or address 11"));
    }
}
