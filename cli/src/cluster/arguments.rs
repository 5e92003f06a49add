//! Defines the options with which the `dqlite` command connects to a cluster, and explains failed requests to
//! the user.
//!
//! The SQL shell and most subcommands take the same options: `--servers`, `--timeout`, and `--cert` with
//! `--key` for TLS. They include [`ClusterArguments`] in their arguments, and build their client from it.
//!
//! The errors of the client library say what went wrong, but know nothing about the command line. [`explain`]
//! and its variants add advice such as "A higher --timeout gives it more time."
//!
//! The module also parses the server addresses and server ids that subcommands take as arguments.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::builder::TypedValueParser;
use dqlite::tooling::data_directory::canonical;
use dqlite::tooling::failure::WAITS_FOR_CLUSTER;
use dqlite::tooling::result_codes::{AUTH, BUSY};
use dqlite::tooling::rights::{Right, with_needed_right};
use dqlite::tooling::units::{duration, positive_duration};
use dqlite::{Cause, Client, ClientBuilder, Dialer, Error, ReadMode, Role, Server, ServerStore, YamlStore};
use tokio::runtime::{Builder, Runtime};

use crate::cluster::survey::{self, ClusterSurvey, certificate_advice};
use crate::subcommand::ClusterOptions;

/// Timeout for one server's response when all servers are asked. It is short, so that a dead machine does not
/// hold up the report about the other servers.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments that name a cluster. clap does not demand `--servers`, because a file may supply the addresses.
#[derive(clap::Args, Clone)]
pub struct ClusterArguments {
    /// Addresses of the cluster's nodes, as HOST:PORT separated by commas. One reachable node is enough,
    /// because that node reports the addresses of the other nodes. Alternatively, file://PATH reads the
    /// addresses from a cluster.yaml file, which is go-dqlite's format for a list of nodes
    #[arg(short = 's', long, value_name = "ADDRESS,...", value_delimiter = ',')]
    #[arg(value_parser = address_or_file)]
    servers: Vec<String>,
    /// Take the addresses and the certificate from the file ~/.config/dqlite/NAME.env instead of client.env.
    /// Ansible writes that file for an inventory with dqlite_cluster_name
    #[arg(short = 'C', long, value_name = "NAME", value_parser = cluster_name)]
    #[arg(conflicts_with_all = ["servers", "certificate", "key"])]
    cluster_name: Option<String>,
    /// Maximum time to wait for each response from the cluster, including the time to find the leader, for
    /// example 500ms. A number without a unit means seconds
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = positive_duration)]
    timeout: Duration,
    #[command(flatten)]
    pub(super) tls: TlsArguments,
}

/// Files of a cluster that encrypts its connections.
#[derive(clap::Args, Clone)]
pub struct TlsArguments {
    /// PEM file with the TLS certificate to present when connecting. Give this option together with --key if
    /// the cluster uses TLS
    #[arg(short = 'c', long = "cert", value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// PEM file with the private key that belongs to the TLS certificate in --cert
    #[arg(short = 'k', long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
}

/// Argument that lets any node read its own copy.
#[derive(clap::Args)]
pub struct AgeArgument {
    /// Read from the first node listed in -s instead of from the leader, and accept data that is out of date
    /// by at most this time, for example 500ms. A number without a unit means seconds. The value 0 requires
    /// data that is as current as the leader's. The value `any` accepts data of any age, and works even
    /// without a leader. If the first node cannot answer, another node is used. Writes are refused with this
    /// option
    #[arg(long, value_name = "DURATION|any", value_parser = read_mode)]
    max_age: Option<ReadMode>,
}

impl AgeArgument {
    /// Returns the read mode that `--max-age` selects. Without that option, the leader serves the reads.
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
    /// Returns the paths of the certificate and the key, or `None` if TLS is not used.
    pub fn files(&self) -> Option<(&Path, &Path)> {
        self.certificate.as_deref().zip(self.key.as_deref())
    }

    /// Returns a dialer that uses TLS if a certificate was given, and plain TCP otherwise.
    pub fn dialer(&self) -> Result<Dialer> {
        match self.files() {
            Some((certificate, key)) => Ok(Dialer::tls_files(certificate, key)?),
            None => Ok(Dialer::tcp()),
        }
    }
}

/// Parses the name of a cluster, which becomes a part of a file's name.
fn cluster_name(text: &str) -> Result<String> {
    if text.is_empty() || text.contains('/') {
        return Err(anyhow!("expected a name such as staging, and no path"));
    }
    Ok(text.to_owned())
}

impl ClusterOptions for ClusterArguments {
    fn name(&self) -> Option<&str> {
        self.cluster_name.as_deref()
    }

    fn select(&mut self, servers: Vec<String>, tls: Option<(PathBuf, PathBuf)>) {
        *self = ClusterArguments::new(servers, tls, self.timeout);
    }
}

impl ClusterArguments {
    /// Builds the arguments for a subcommand that gets these values from other options. `tls` has the paths
    /// of the certificate and the key.
    pub fn new(servers: Vec<String>, tls: Option<(PathBuf, PathBuf)>, timeout: Duration) -> ClusterArguments {
        let (certificate, key) = tls.unzip();
        ClusterArguments { servers, cluster_name: None, timeout, tls: TlsArguments { certificate, key } }
    }

    /// Returns a client for the cluster. The client connects at its first request.
    pub fn client(&self) -> Result<Client> {
        Ok(self.builder()?.build())
    }

    /// Returns a client builder with the addresses, the TLS files and the timeout applied.
    pub fn builder(&self) -> Result<ClientBuilder> {
        Ok(Client::builder(self.addresses()?).dialer(self.tls.dialer()?).timeout(self.timeout()))
    }

    /// Returns the values of `--servers` as they were given, without expanding `file://` entries.
    pub fn servers(&self) -> &[String] {
        &self.servers
    }

    /// Returns the paths of the certificate and the key, or `None` if TLS is not used.
    pub fn tls_files(&self) -> Option<(&Path, &Path)> {
        self.tls.files()
    }

    /// Returns the value of `--timeout`, which applies to each request.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns a copy of `client` whose timeout is at most [`ANSWER_TIMEOUT`].
    pub fn with_short_timeout(&self, client: &Client) -> Client {
        client.with_timeout(self.timeout().min(ANSWER_TIMEOUT))
    }

    /// Asks every server for its view of the cluster, with a short timeout for each.
    pub async fn survey(&self, client: &Client) -> Result<ClusterSurvey> {
        survey::survey(&self.with_short_timeout(client), self.addresses()?).await
    }

    /// Returns the addresses of `--servers`, with each `file://` entry replaced by the addresses in that
    /// file.
    pub(super) fn addresses(&self) -> Result<Vec<String>> {
        let mut addresses = Vec::new();
        for server in &self.servers {
            match server.strip_prefix("file://") {
                // The file is only read and never updated, because it belongs to the application that wrote
                // it.
                Some(path) => addresses.extend(read_addresses(Path::new(path))?),
                None => addresses.push(server.clone()),
            }
        }
        Ok(addresses)
    }

    /// Returns a command line for the subcommand `name` with the same `--servers` and TLS options. Messages
    /// use it to suggest a next step that the user can copy.
    pub fn command(&self, name: &str, arguments: &str) -> String {
        let mut text = format!("{} {name} -s {}", crate::output::program_name(), self.servers.join(","));
        if let Some((certificate, key)) = self.tls.files() {
            text += &format!(" -c {} -k {}", certificate.display(), key.display());
        }
        if arguments.is_empty() { text } else { format!("{text} {arguments}") }
    }
}

/// Reads the addresses in a `cluster.yaml`. Skips invalid addresses with a warning, and fails if no address
/// remains.
fn read_addresses(path: &Path) -> Result<Vec<String>> {
    let shown = path.display();
    path.metadata().with_context(|| shown.to_string())?;
    let mut addresses = Vec::new();
    for Server { address, .. } in YamlStore::new(path).load()? {
        match canonical(&address) {
            // An IP address without a port is accepted, because a node that was created through the C API may
            // have one.
            Err(cause) if address.parse::<IpAddr>().is_err() => {
                eprintln!("dqlite: {shown}: the address {address:?} is not used: {cause}");
            }
            _ => addresses.push(address),
        }
    }
    if addresses.is_empty() { Err(anyhow!("{shown} has no nodes")) } else { Ok(addresses) }
}

/// Parses the address of a server: `HOST:PORT`, or `@NAME` for an abstract Unix socket. The port is required,
/// because the library's default of 8080 would surprise users.
pub fn address(text: &str) -> Result<String> {
    let text = text.trim();
    let (host, port) = text.rsplit_once(':').unwrap_or_default();
    if (!host.is_empty() && port.parse::<u16>().is_ok()) || text.starts_with('@') {
        Ok(text.to_owned())
    } else {
        Err(anyhow!("expected HOST:PORT, as in 10.0.0.1:9001"))
    }
}

/// Parses the address of a server, or `file://PATH`.
pub fn address_or_file(text: &str) -> Result<String> {
    if text.starts_with("file://") { Ok(text.to_owned()) } else { address(text) }
}

/// Returns a clap parser for integers of at least 1.
pub fn positive() -> impl TypedValueParser<Value = u64> {
    clap::value_parser!(u64).range(1..)
}

/// Creates a tokio runtime for the client. The runtime is leaked, so that it lasts as long as the process.
pub fn runtime() -> Result<&'static Runtime> {
    // The worker thread notices connections that are closed while the shell's main thread waits for input.
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.context("cannot start a thread")?;
    Ok(Box::leak(Box::new(runtime)))
}

/// Returns the message for an error of the client, with advice on what to do next where the error itself
/// gives none.
pub fn explain(error: &Error) -> String {
    match (error, advice(error)) {
        (Error::Sql(refusal), _) => refusal.message.clone(),
        (Error::NotCommitted(cause), _) if cause.is_certificate() => explain_read(error),
        (_, Some(advice)) => format!("{error}. {advice}"),
        _ => error.to_string(),
    }
}

/// Like [`explain`], but for a subcommand that only reads. Leaves out the statement that nothing was
/// committed, which would be confusing there.
pub fn explain_read(error: &Error) -> String {
    match (error, advice(error)) {
        (Error::NotCommitted(cause), Some(advice)) => format!("{cause}. {advice}"),
        (Error::NotCommitted(cause), None) => cause.to_string(),
        _ => explain(error),
    }
}

/// An error of the client that is displayed with [`explain`] or [`explain_read`].
#[derive(Debug, thiserror::Error)]
enum Explained {
    #[error("{}", explain(.0))]
    Write(Error),
    #[error("{}", explain_read(.0))]
    Read(Error),
}

/// Wraps an error of the client so that its message is that of [`explain`].
pub fn explained(error: Error) -> anyhow::Error {
    Explained::Write(error).into()
}

/// Wraps an error of the client so that its message is that of [`explain_read`].
pub fn explained_read(error: Error) -> anyhow::Error {
    Explained::Read(error).into()
}

/// If `error` is a refusal for lack of rights, makes its message name `right`, which the whole subcommand
/// needs.
///
/// A node names only the right for the request that it has refused. A subcommand that writes usually reads
/// first, so the user would be told to get `read-only`, and would then be refused again.
///
/// The refusal must come from [`explained`] or [`explained_read`], and may have contexts. Any other error is
/// returned unchanged.
pub fn needing(right: Right, mut error: anyhow::Error) -> anyhow::Error {
    if let Some(Explained::Write(cause) | Explained::Read(cause)) = error.downcast_mut() {
        name_needed_right(cause, right);
    }
    error
}

/// Like [`needing`], but for an error of the client that has not been wrapped.
pub fn name_needed_right(error: &mut Error, right: Right) {
    if let Error::Sql(refusal) | Error::NotCommitted(Cause::Refused(refusal)) = error
        && refusal.code == AUTH
    {
        refusal.message = with_needed_right(&refusal.message, right);
    }
}

fn advice(error: &Error) -> Option<&'static str> {
    match error {
        Error::NotCommitted(cause) if cause.is_certificate() => certificate_advice(&cause.to_string()),
        Error::NotCommitted(Cause::NoLeader(text)) if text.contains(WAITS_FOR_CLUSTER.text) => {
            Some("A node with an empty data directory waits for its cluster. `status` says what is missing.")
        }
        Error::NotCommitted(Cause::NoLeader(_)) => {
            Some("Check the addresses, and that more than half of the voters run.")
        }
        Error::NotCommitted(Cause::Timeout) | Error::Unknown(Cause::Timeout) => {
            Some("A higher --timeout gives it more time.")
        }
        Error::NotCommitted(Cause::Locked) | Error::Unknown(Cause::Locked) => {
            Some("`status` names the transaction that blocks. A higher --timeout waits longer.")
        }
        Error::NotCommitted(Cause::Refused(refusal)) if refusal.code & 0xff == BUSY => {
            Some("Another client is writing: try again when its transaction has ended.")
        }
        _ => None,
    }
}

/// Returns the name of a role as the `dqlite` command and go-dqlite print it, such as "stand-by".
pub fn role_name(role: Role) -> &'static str {
    dqlite::tooling::data_directory::RaftRole::from(role).name()
}

/// Returns the server that `wanted` names by its address or its id. The id may be decimal or hexadecimal,
/// because the SQL shell prints ids in hexadecimal, as go-dqlite does. Fails if the number is ambiguous.
pub fn find<'a>(servers: &'a [Server], wanted: &str) -> Result<&'a Server> {
    let by = |name: fn(&Server) -> String| servers.iter().find(|server| name(server) == wanted);
    if let Some(found) = by(|server| server.address.clone()) {
        return Ok(found);
    }
    let hexadecimal = by(|server| format!("{:x}", server.id));
    match (by(|server| server.id.to_string()), hexadecimal) {
        (Some(found), None) => Ok(found),
        (Some(found), Some(other)) if found.id == other.id => Ok(found),
        // Accept a hexadecimal id only if it has a letter. Digits alone may be meant as a decimal id, for
        // example that of a server that has left the cluster.
        (None, Some(found)) if wanted.contains(char::is_alphabetic) => Ok(found),
        (_, Some(other)) => Err(anyhow!(
            "{wanted} may also mean {}, because the SQL shell prints node ids in hexadecimal. Use the \
             address of the node instead of its id",
            other.address
        )),
        (None, None) => {
            let known = servers.iter().map(|server| format!("{}@{}", server.id, server.address));
            let known = known.collect::<Vec<_>>().join(", ");
            Err(anyhow!("no node has the id or address {wanted}. The cluster has {known}"))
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
        assert!(find(&servers[1..], "10").is_err(), "node 10 has left");
        assert_eq!(found("host-10:1"), Ok(10));
        assert_eq!([found("a"), found("16"), found("1a")], [Ok(10), Ok(16), Ok(26)]);
        assert!(found("11").unwrap_err().contains("no node has the id or address 11"));
    }
}
