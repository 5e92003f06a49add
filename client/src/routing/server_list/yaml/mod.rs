//! Reads and writes lists of servers in the YAML format of go-dqlite, Canonical's Go client.
//!
//! Applications that use go-dqlite keep their servers in `cluster.yaml` and their own identity in
//! `info.yaml`. This library uses the same files, so that applications, tools and operators can switch
//! between the two implementations.
//!
//! ```text
//! cluster.yaml, all servers           info.yaml, one server
//! - ID: 3297041220608546238           ID: 3297041220608546238
//!   Address: 10.0.0.1:9001            Address: 10.0.0.1:9001
//!   Role: 0                           Role: 0
//! ```
//!
//! The role is a number: 0 is a voter, 1 a stand-by (replicates without voting), and 2 a spare (does
//! neither). A list is read in one of two ways, depending on its purpose:
//!
//! * [`read_servers`] reads addresses to try, and is as lenient as go-dqlite. A missing id or role counts as
//!   0, unknown keys are ignored, and the last of repeated keys wins.
//! * [`read_configuration`] reads a list that an operator has edited to become the Raft configuration of a
//!   cluster. Here leniency would be dangerous: a typing error could give a server the id 0, or the role 0
//!   and thus a vote. So this function rejects likely typing errors, such as a missing id or a repeated key.
//!
//! The submodule `syntax` parses the small subset of YAML that these files need. A full YAML library would be
//! a larger dependency, and would hide such typing errors.

mod syntax;

use std::net::Ipv4Addr;
use std::path::Path;

use super::files::{self, FileError};
use crate::net::text;
use crate::values::Server;
use crate::wire::role::Role;
use syntax::{YamlEntry, YamlField, YamlProblem};

/// Permissions of new files, the same as in go-dqlite.
const MODE: u32 = 0o600;

/// Reads a list of servers leniently, as addresses to try. Returns `None` if the file does not exist or is
/// empty.
pub fn read_servers(path: &Path) -> Result<Option<Vec<Server>>, FileError> {
    read(path, parse_servers)
}

/// Reads a list of servers that is to become the configuration of a cluster, and refuses anything that looks
/// like a typing error. Returns `None` if the file does not exist or is empty.
///
/// If no server has a role, all servers are voters. A missing role is an error in two cases: if other servers
/// in the list have a role, or if the entry has an unknown key, which may be a misspelled `Role`.
pub fn read_configuration(path: &Path) -> Result<Option<Vec<Server>>, FileError> {
    read(path, parse_configuration)
}

/// Writes a list of servers to a file, unless the file already has that content. Omits servers whose address
/// is not [printable](is_printable).
pub fn write_servers(path: &Path, servers: &[Server]) -> Result<(), FileError> {
    files::replace(path, &servers_text(servers), MODE)
}

/// Formats a list of servers as the content of a `cluster.yaml`.
pub fn servers_text(servers: &[Server]) -> String {
    let mut text = String::new();
    for server in servers.iter().filter(|server| is_printable(&server.address)) {
        text += &format!("- {}", entry(server, "  "));
    }
    if text.is_empty() { "[]\n".into() } else { text }
}

/// Reads a file that describes one server, such as `info.yaml`. Returns `None` if the file does not exist or
/// is empty.
pub fn read_server(path: &Path) -> Result<Option<Server>, FileError> {
    read(path, |text| match syntax::parse(text)?.entries.as_slice() {
        [entry] => identified(entry),
        _ => Err((1, "expected one node")),
    })
}

/// Writes a file that describes one server, such as `info.yaml`.
pub fn write_server(path: &Path, server: &Server) -> Result<(), FileError> {
    files::replace(path, &server_text(server), MODE)
}

/// Formats one server as the content of an `info.yaml`.
pub fn server_text(server: &Server) -> String {
    entry(server, "")
}

/// Returns whether an address can be stored in a file: it must not be empty or contain control characters.
pub fn is_printable(address: &str) -> bool {
    !address.is_empty() && !address.chars().any(char::is_control)
}

fn read<T>(path: &Path, parse: impl Fn(&str) -> Result<T, YamlProblem>) -> Result<Option<T>, FileError> {
    let Some(content) = files::read(path)? else { return Ok(None) };
    let decoded = text::decode(&content).ok_or((1, "the file is neither UTF-8 nor UTF-16"));
    let parsed = decoded.and_then(|text| parse(&text));
    parsed.map(Some).map_err(|(line, problem)| FileError::Content { path: path.to_owned(), line, problem })
}

fn entry(server: &Server, indent: &str) -> String {
    let Server { id, address, role } = server;
    format!("ID: {id}\n{indent}Address: {}\n{indent}Role: {}\n", scalar(address), *role as u64)
}

/// Formats text as a YAML scalar. The text is quoted unless it looks like an ordinary address, because YAML
/// reads some unquoted text as a number: `10:20` is 620 in base 60.
fn scalar(text: &str) -> String {
    let host = text.rsplit_once(':').map_or("", |(host, _)| host);
    let is_name = host.starts_with(|first: char| first.is_ascii_alphabetic())
        && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    let has_port = text.rsplit(':').next().is_some_and(|port| port.bytes().all(|c| c.is_ascii_digit()));
    if has_port && !text.ends_with(':') && (is_name || host.parse::<Ipv4Addr>().is_ok()) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "''"))
}

/// Parses a list leniently, as addresses to try.
fn parse_servers(text: &str) -> Result<Vec<Server>, YamlProblem> {
    syntax::parse(text)?.entries.iter().map(server).collect()
}

/// Parses a list strictly, as the configuration of a cluster.
fn parse_configuration(text: &str) -> Result<Vec<Server>, YamlProblem> {
    let document = syntax::parse(text)?;
    if let Some(problem) = document.doubt {
        return Err(problem);
    }
    let has_roles = document.entries.iter().any(|entry| field(entry, "Role").is_some());
    let member = |entry: &YamlEntry| {
        let server = identified(entry)?;
        let other = entry.fields.iter().find(|field| !KEYS.contains(&&*field.key));
        match (field(entry, "Role"), other) {
            (None, Some(other)) => {
                Err((other.line, "the key is unknown, and the node has no \"Role\", so it would be a voter"))
            }
            (None, None) if has_roles => {
                Err((entry.line, "unlike others, the node has no \"Role\": 0 voter, 1 stand-by or 2 spare"))
            }
            _ => Ok(server),
        }
    };
    document.entries.iter().map(member).collect()
}

const KEYS: [&str; 3] = ["ID", "Address", "Role"];

/// Converts an entry whose id must be right. Refuses misspelled or repeated keys, and an id that is missing
/// or 0.
fn identified(entry: &YamlEntry) -> Result<Server, YamlProblem> {
    for key in KEYS {
        let mut spellings = entry.fields.iter().filter(|field| field.key.eq_ignore_ascii_case(key));
        if let Some(wrong) = spellings.clone().find(|field| field.key != key) {
            return Err((wrong.line, "the keys are ID, Address and Role, with exactly these capitals"));
        }
        if let Some(second) = spellings.nth(1) {
            let problem = "the node has this key twice: a dash is missing, or lines of another one are left";
            return Err((second.line, problem));
        }
    }
    match (server(entry)?, field(entry, "ID")) {
        (_, None) => Err((entry.line, "the node has no \"ID\"")),
        (Server { id: 0, .. }, Some(id)) => {
            Err((id.line, "no node has the id 0: `dqlite check DIR` prints the ids of a cluster"))
        }
        (server, _) => Ok(server),
    }
}

fn server(entry: &YamlEntry) -> Result<Server, YamlProblem> {
    let mut server = Server { id: 0, address: String::new(), role: Role::Voter };
    for YamlField { line, key, value } in &entry.fields {
        match &**key {
            "ID" => {
                let problem =
                    "expected an id, a decimal number below 2^64; a hexadecimal one needs 0x in front";
                server.id = number(value).ok_or((*line, problem))?;
            }
            "Address" if value.chars().any(char::is_control) => {
                return Err((*line, "the address has a control character"));
            }
            "Address" => server.address.clone_from(value),
            "Role" => {
                let role = number(value).and_then(Role::from_u64);
                server.role = role.ok_or((*line, "expected a role: 0 voter, 1 stand-by or 2 spare"))?;
            }
            _ => {}
        }
    }
    if server.address.is_empty() {
        return Err((entry.line, "the node has no \"Address: HOST:PORT\""));
    }
    Ok(server)
}

fn field<'a>(entry: &'a YamlEntry, key: &str) -> Option<&'a YamlField> {
    entry.fields.iter().find(|field| field.key == key)
}

/// Parses a number as go-dqlite does. Refuses a number with a leading zero if go-dqlite, which reads it as
/// octal, would get a different value.
fn number(text: &str) -> Option<u64> {
    let text = text.strip_prefix('+').unwrap_or(text).replace('_', "");
    let (digits, radix) = match text.strip_prefix("0x").or(text.strip_prefix("0X")) {
        Some(digits) => (digits, 16),
        None => (&*text, 10),
    };
    let number = u64::from_str_radix(digits, radix).ok()?;
    let is_octal = radix == 10 && number >= 8 && digits.starts_with('0');
    (!is_octal && !digits.starts_with('+')).then_some(number)
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;
