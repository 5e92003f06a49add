//! Defines how servers appear in the `--json` output of subcommands such as `dqlite status`, `describe` and
//! `add`.
//!
//! [`ServerJson`] is an entry in a list of servers, with id, address and role. Some subcommands also contact
//! each server directly. [`MemberJson`] extends the entry with the server's response, such as which leader
//! the server knows, or with the reason why the server did not respond. Scripts parse this output, so the
//! field names must not change.

use dqlite::{Role, Server, ServerView};
use serde::Serialize;

use crate::cluster::arguments::role_name;

/// An entry in a list of servers.
#[derive(Serialize)]
pub struct ServerJson<'a> {
    id: u64,
    /// The id as a string, for JSON parsers that round numbers to 53 bits.
    id_text: String,
    address: &'a str,
    role: &'static str,
}

impl<'a> ServerJson<'a> {
    /// Creates the entry for a server.
    pub fn new(id: u64, address: &'a str, role: Role) -> ServerJson<'a> {
        ServerJson { id, id_text: id.to_string(), address, role: role_name(role) }
    }
}

/// A server together with its own view of the cluster. If the server has not responded, `error` has the
/// reason, and the fields after it are null.
#[derive(Serialize)]
pub struct MemberJson<'a> {
    #[serde(flatten)]
    server: ServerJson<'a>,
    error: Option<String>,
    leader: Option<&'a str>,
    servers: Option<Vec<ServerJson<'a>>>,
    failure_domain: Option<u64>,
    weight: Option<u64>,
}

fn server_json(server: &Server) -> ServerJson<'_> {
    ServerJson::new(server.id, &server.address, server.role)
}

/// Converts a list of servers for JSON output.
pub fn list_json(servers: &[Server]) -> Vec<ServerJson<'_>> {
    servers.iter().map(server_json).collect()
}

/// Converts a server for JSON output. `view` is the server's response, or the reason why there was none.
pub fn member_json<'a>(server: &'a Server, view: Result<&'a ServerView, String>) -> MemberJson<'a> {
    let known = view.as_ref().ok().copied();
    MemberJson {
        server: server_json(server),
        error: view.err(),
        leader: known.and_then(|view| view.leader.as_ref()).map(|leader| &*leader.address),
        servers: known.map(|view| list_json(&view.servers)),
        failure_domain: known.map(|view| view.metadata.failure_domain),
        weight: known.map(|view| view.metadata.weight),
    }
}
