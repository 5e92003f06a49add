//! Lists of servers in the YAML form of go-dqlite, which its programs and their users share with ours.
//!
//! ```text
//! cluster.yaml, all servers           info.yaml, one server
//! - ID: 3297041220608546238           ID: 3297041220608546238
//!   Address: 10.0.0.1:9001            Address: 10.0.0.1:9001
//!   Role: 0                           Role: 0
//! ```
//!
//! Roles are numbers: 0 voter, 1 stand-by, 2 spare. A list is read in one of two ways:
//!
//! * As addresses to try, like Go does: a missing number counts as 0, other keys are ignored, and the last of
//!   repeated keys counts.
//! * As the configuration of a cluster. Then all of these are errors, because a slip in an editor would give
//!   a server the id 0, or a lost server a vote.
//!
//! `syntax` is so little of YAML that a library for all of it would cost more, and would hide such slips.

mod syntax;

use std::net::Ipv4Addr;
use std::path::Path;

use super::files::{self, FileError};
use crate::net::text;
use crate::values::Server;
use crate::wire::role::Role;
use syntax::{Entry, Field, Problem};

/// Permissions of new files. Go chooses the same.
const MODE: u32 = 0o600;

/// Reads a list of servers. Returns `None` if the file does not exist or is empty.
pub fn read_servers(path: &Path) -> Result<Option<Vec<Server>>, FileError> {
    read(path, parse_servers)
}

/// Reads a list of servers that is to become the configuration of a cluster. Returns `None` if the file does
/// not exist or is empty.
pub fn read_configuration(path: &Path) -> Result<Option<Vec<Server>>, FileError> {
    read(path, parse_configuration)
}

/// Replaces a list of servers if its content changes. Omits servers whose address no file can contain.
pub fn write_servers(path: &Path, servers: &[Server]) -> Result<(), FileError> {
    files::replace(path, &servers_text(servers), MODE)
}

/// Returns the content of a list of servers.
pub fn servers_text(servers: &[Server]) -> String {
    let mut text = String::new();
    for server in servers.iter().filter(|server| is_printable(&server.address)) {
        text += &format!("- {}", entry(server, "  "));
    }
    if text.is_empty() { "[]\n".into() } else { text }
}

/// Reads a file that describes one server. Returns `None` if it does not exist or is empty.
pub fn read_server(path: &Path) -> Result<Option<Server>, FileError> {
    read(path, |text| match syntax::parse(text)?.entries.as_slice() {
        [entry] => identified(entry),
        _ => Err((1, "expected one server")),
    })
}

/// Replaces a file that describes one server.
pub fn write_server(path: &Path, server: &Server) -> Result<(), FileError> {
    files::replace(path, &server_text(server), MODE)
}

/// Returns the content of a file that describes one server.
pub fn server_text(server: &Server) -> String {
    entry(server, "")
}

/// Whether an address can be stored.
pub fn is_printable(address: &str) -> bool {
    !address.is_empty() && !address.chars().any(char::is_control)
}

fn read<T>(path: &Path, parse: impl Fn(&str) -> Result<T, Problem>) -> Result<Option<T>, FileError> {
    let Some(content) = files::read(path)? else { return Ok(None) };
    let decoded = text::decode(&content).ok_or((1, "the file is neither UTF-8 nor UTF-16"));
    let parsed = decoded.and_then(|text| parse(&text));
    parsed.map(Some).map_err(|(line, problem)| FileError::Content { path: path.to_owned(), line, problem })
}

fn entry(server: &Server, indent: &str) -> String {
    let Server { id, address, role } = server;
    format!("ID: {id}\n{indent}Address: {}\n{indent}Role: {}\n", scalar(address), *role as u64)
}

/// Returns the text as YAML. Quotes it unless it looks like an address, because YAML takes some texts for
/// numbers: 10:20 is 620.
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

/// Parses addresses to try.
fn parse_servers(text: &str) -> Result<Vec<Server>, Problem> {
    syntax::parse(text)?.entries.iter().map(server).collect()
}

/// Parses the configuration of a cluster.
fn parse_configuration(text: &str) -> Result<Vec<Server>, Problem> {
    let document = syntax::parse(text)?;
    document.doubt.map_or(Ok(()), Err)?;
    let has_roles = document.entries.iter().any(|entry| field(entry, "Role").is_some());
    let member = |entry: &Entry| {
        let server = identified(entry)?;
        let other = entry.fields.iter().find(|field| !KEYS.contains(&&*field.key));
        match (field(entry, "Role"), other) {
            (None, Some(other)) => Err((
                other.line,
                "the key is unknown, and the server has no \"Role\", so it would be a voter",
            )),
            (None, None) if has_roles => {
                Err((entry.line, "unlike others, the server has no \"Role\": 0 voter, 1 stand-by or 2 spare"))
            }
            _ => Ok(server),
        }
    };
    document.entries.iter().map(member).collect()
}

const KEYS: [&str; 3] = ["ID", "Address", "Role"];

/// Converts a server whose id matters.
fn identified(entry: &Entry) -> Result<Server, Problem> {
    for key in KEYS {
        let mut spellings = entry.fields.iter().filter(|field| field.key.eq_ignore_ascii_case(key));
        if let Some(wrong) = spellings.clone().find(|field| field.key != key) {
            return Err((wrong.line, "the keys are ID, Address and Role, with exactly these capitals"));
        }
        if let Some(second) = spellings.nth(1) {
            let problem =
                "the server has this key twice: a dash is missing, or lines of another one are left";
            return Err((second.line, problem));
        }
    }
    match (server(entry)?, field(entry, "ID")) {
        (_, None) => Err((entry.line, "the server has no \"ID\"")),
        (Server { id: 0, .. }, Some(id)) => {
            Err((id.line, "no server has the id 0: `dqlite check DIR` prints the ids of a cluster"))
        }
        (server, _) => Ok(server),
    }
}

fn server(entry: &Entry) -> Result<Server, Problem> {
    let mut server = Server { id: 0, address: String::new(), role: Role::Voter };
    for Field { line, key, value } in &entry.fields {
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
        return Err((entry.line, "the server has no \"Address: HOST:PORT\""));
    }
    Ok(server)
}

fn field<'a>(entry: &'a Entry, key: &str) -> Option<&'a Field> {
    entry.fields.iter().find(|field| field.key == key)
}

/// Parses a number as Go does. Refuses one with a leading zero that Go takes for another, octal number.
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
