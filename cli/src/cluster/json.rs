//! Servers in the output for scripts.

use dqlite::{Role, Server, ServerView};
use serde::Serialize;

use crate::cluster::arguments::role_name;

/// Server of a list.
#[derive(Serialize)]
pub struct ServerJson<'a> {
    id: u64,
    /// Id as a string, for readers that round numbers to 53 bits.
    id_text: String,
    address: &'a str,
    role: &'static str,
}

impl<'a> ServerJson<'a> {
    /// Returns the server with this id, address and role.
    pub fn new(id: u64, address: &'a str, role: Role) -> ServerJson<'a> {
        ServerJson { id, id_text: id.to_string(), address, role: role_name(role) }
    }
}

/// Server and what it knows, or why it does not answer.
#[derive(Serialize)]
pub struct MemberJson<'a> {
    #[serde(flatten)]
    server: ServerJson<'a>,
    error: Option<&'a str>,
    leader: Option<&'a str>,
    servers: Option<Vec<ServerJson<'a>>>,
    failure_domain: Option<u64>,
    weight: Option<u64>,
}

fn server_json(server: &Server) -> ServerJson<'_> {
    ServerJson::new(server.id, &server.address, server.role)
}

/// Converts the servers of a cluster.
pub fn list_json(servers: &[Server]) -> Vec<ServerJson<'_>> {
    servers.iter().map(server_json).collect()
}

/// Converts a server and what it knows.
pub fn member_json<'a>(server: &'a Server, view: Result<&'a ServerView, &'a str>) -> MemberJson<'a> {
    let known = view.ok();
    MemberJson {
        server: server_json(server),
        error: view.err(),
        leader: known.and_then(|view| view.leader.as_ref()).map(|leader| &*leader.address),
        servers: known.map(|view| list_json(&view.servers)),
        failure_domain: known.map(|view| view.metadata.failure_domain),
        weight: known.map(|view| view.metadata.weight),
    }
}
