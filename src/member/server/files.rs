//! Reads and writes the two files in which a `dqlite_server` of the C API remembers its own identity and the
//! other servers of its cluster.
//!
//! After a restart, the server needs these files to use the same id and to find its cluster again. They have
//! the format of [C dqlite] (Canonical's original C implementation), so that an application can switch
//! between the two libraries and keep its data directory. Both files are text, with one value on each line,
//! and every line ends with a line feed:
//!
//! ```text
//! server-info     "v1", this server's address, this server's id
//! node-store      "v1", then for each server: address, id, role ("voter", "standby" or "spare")
//! ```
//!
//! Ids are decimal. An empty file counts as missing, because C dqlite creates the files before it has
//! anything to write to them.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use std::path::{Path, PathBuf};

use crate::client::server_list::files::{self, FileError};
use crate::client::{Role, Server};
pub use crate::node::file_table::{NODE_STORE, SERVER_INFO};

const VERSION: &str = "v1";
const MODE: u32 = 0o664;

/// The identity of a server, as stored in `server-info`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerInfo {
    /// The address at which other servers reach the server.
    pub address: String,
    /// The id of the server, which never changes.
    pub id: u64,
}

impl ServerInfo {
    /// Formats the identity as the content of `server-info`.
    pub fn text(&self) -> String {
        format!("{VERSION}\n{}\n{}\n", self.address, self.id)
    }
}

/// Formats `servers` as the content of `node-store`. Omits servers whose address would make the file invalid.
pub fn node_store_text(servers: &[Server]) -> String {
    let mut text = format!("{VERSION}\n");
    for server in servers.iter().filter(|server| is_line(&server.address)) {
        text += &format!("{}\n{}\n{}\n", server.address, server.id, server.role.name());
    }
    text
}

/// Access to `server-info` and `node-store` in one data directory.
#[derive(Debug, Clone)]
pub struct ManagedServerFiles {
    directory: PathBuf,
}

impl ManagedServerFiles {
    /// Returns the accessor for `directory`, without reading anything.
    pub fn new(directory: &Path) -> ManagedServerFiles {
        ManagedServerFiles { directory: directory.to_owned() }
    }

    /// Reads `server-info`. Returns `None` if the file is missing or empty, as before the first start.
    pub fn server_info(&self) -> Result<Option<ServerInfo>, FileError> {
        self.read(SERVER_INFO, parse_server_info)
    }

    /// Reads the last known servers of the cluster from `node-store`. Returns `None` if the file is missing
    /// or empty.
    pub fn node_store(&self) -> Result<Option<Vec<Server>>, FileError> {
        self.read(NODE_STORE, parse_node_store)
    }

    /// Replaces `server-info` with the identity `own`.
    pub fn write_server_info(&self, own: &ServerInfo) -> Result<(), FileError> {
        files::replace(&self.directory.join(SERVER_INFO), &own.text(), MODE)
    }

    /// Replaces `node-store` if its content changes. Omits servers whose address would make the file invalid.
    pub fn write_node_store(&self, servers: &[Server]) -> Result<(), FileError> {
        files::replace(&self.directory.join(NODE_STORE), &node_store_text(servers), MODE)
    }

    fn read<T>(
        &self,
        name: &str,
        parse: fn(&mut Lines<'_>) -> Result<T, &'static str>,
    ) -> Result<Option<T>, FileError> {
        let path = self.directory.join(name);
        let Some(content) = files::read(&path)? else { return Ok(None) };
        let mut lines = Lines { rest: &content, number: 0 };
        let parsed = lines.version().and_then(|()| parse(&mut lines));
        parsed.map(Some).map_err(|problem| FileError::Content { path, line: lines.number, problem })
    }
}

/// Whether `address` can be stored as one line of these files: it must be non-empty and contain no line feed.
pub fn is_line(address: &str) -> bool {
    !address.is_empty() && !address.contains('\n')
}

/// A cursor over the lines of a file, which tracks the line number for error messages.
struct Lines<'a> {
    rest: &'a [u8],
    number: usize,
}

impl<'a> Lines<'a> {
    /// Returns the next line. Fails if there is none, or if it does not end with a line feed.
    fn next(&mut self) -> Result<&'a str, &'static str> {
        self.number += 1;
        let end = self.rest.iter().position(|byte| *byte == b'\n');
        let end = end.ok_or("the line is missing, or the line feed at its end: the file was cut off")?;
        let line = &self.rest[..end];
        self.rest = &self.rest[end + 1..];
        std::str::from_utf8(line).map_err(|_| "the line is not valid UTF-8")
    }

    fn version(&mut self) -> Result<(), &'static str> {
        match self.next()? {
            VERSION => Ok(()),
            _ => Err("expected \"v1\", the only format that is known"),
        }
    }

    fn address(&mut self) -> Result<String, &'static str> {
        match self.next()? {
            "" => Err("expected an address"),
            address => Ok(address.to_owned()),
        }
    }

    fn id(&mut self) -> Result<u64, &'static str> {
        let digits = self.next()?;
        // Check the digits first, because `str::parse` would accept a leading `+`.
        let plain = digits.bytes().all(|byte| byte.is_ascii_digit());
        let id = if plain { digits.parse().ok() } else { None };
        id.ok_or("expected an id, a decimal number below 2^64")
    }

    fn role(&mut self) -> Result<Role, &'static str> {
        let name = self.next()?;
        let role = Role::ALL.into_iter().find(|role| role.name() == name);
        role.ok_or("expected \"voter\", \"standby\" or \"spare\"")
    }
}

fn parse_server_info(lines: &mut Lines<'_>) -> Result<ServerInfo, &'static str> {
    let own = ServerInfo { address: lines.address()?, id: lines.id()? };
    if !lines.rest.is_empty() {
        lines.number += 1;
        return Err("nothing is expected after the id");
    }
    Ok(own)
}

fn parse_node_store(lines: &mut Lines<'_>) -> Result<Vec<Server>, &'static str> {
    let mut servers = Vec::new();
    while !lines.rest.is_empty() {
        let address = lines.address()?;
        let id = lines.id()?;
        let role = lines.role()?;
        servers.push(Server { id, address, role });
    }
    Ok(servers)
}

#[cfg(test)]
#[path = "files_test.rs"]
mod tests;
