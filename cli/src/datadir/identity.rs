//! Reads and checks the files in a data directory that say which server the directory belongs to.
//!
//! Besides the Raft log, a data directory usually has an *identity file* with the server's id and address,
//! and a *server list* with the last known members of the cluster. A node can refuse to start because one of
//! these files is damaged, even though its log is intact. So `dqlite check` and `dqlite repair` use this
//! module to report such damage, and to print shell commands that rewrite the files. `dqlite recover` uses it
//! to match directories to servers.
//!
//! The files come in two formats ([`IdentityFormat`]):
//!
//! | identity file | server list | written by |
//! |---|---|---|
//! | `info.yaml` | `cluster.yaml` | `dqlite serve`, the Rust API, and go-dqlite (Canonical's Go library) |
//! | `server-info` | `node-store` | `dqlite_server` in the C API |
//!
//! A directory may have neither format. An application that calls `dqlite_node_create` in the C API passes
//! the id and the address at every start, and needs no such files.

use std::path::Path;

use dqlite::Server;
use dqlite::tooling::data_directory::identity::{IdentityFormat, RECOVERED, has_log};
use dqlite::tooling::data_directory::{Configuration, FileError, IdFile, IdRecord, ServerId};
use dqlite::tooling::starting::{CLONE_MARK, OTHER_CLUSTER_MARK, read_mark};

use super::advice::{canonical_path, print_command, write_command};
use super::server_list::listed;
use crate::output::printable;

/// The content of the identity files, server lists and marker files of one data directory.
#[derive(Default)]
pub struct DirectoryIdentity {
    /// The formats for which the directory has an identity file or a server list.
    pub forms: Vec<IdentityFormat>,
    /// The server to which the directory belongs, and the format of the identity file that names this server.
    pub own: Option<(IdentityFormat, Server)>,
    /// The servers in the directory's server lists: the last known members of the cluster.
    pub known: Vec<Server>,
    /// The identity files and server lists that are damaged or missing.
    pub faults: Vec<IdentityFault>,
    /// The explanation in the file [`OTHER_CLUSTER_MARK`], if that file exists.
    pub split_brain: Option<String>,
    /// The explanation in the file [`CLONE_MARK`], if that file exists.
    copied: Option<String>,
    /// The error message if one of these two files exists but cannot be read.
    unreadable_mark: Option<String>,
    /// The stored cluster id (the random number that identifies a cluster), with the cluster's former ids.
    pub record: Option<IdRecord>,
}

/// An identity file or a server list that is damaged or missing.
pub struct IdentityFault {
    form: IdentityFormat,
    is_list: bool,
    /// A description for the operator, which includes the name of the file.
    pub text: String,
    /// Whether an application that uses the file would refuse to start.
    pub stops_start: bool,
}

impl DirectoryIdentity {
    /// Reads the files in `directory`. This never fails: problems with the identity files and server lists
    /// are recorded in `faults`.
    pub fn of(directory: &Path) -> DirectoryIdentity {
        let mut identity = DirectoryIdentity::default();
        match read_mark(directory, OTHER_CLUSTER_MARK) {
            Ok(text) => identity.split_brain = text.map(|text| text.trim().into()),
            Err(problem) => identity.unreadable_mark = Some(problem),
        }
        match read_mark(directory, CLONE_MARK) {
            // Skip the first line of the file, which holds the address of the original server.
            Ok(Some(text)) => {
                identity.copied = Some(text.split_once('\n').map_or("a copy", |(_, why)| why).trim().into());
            }
            Ok(None) => {}
            Err(problem) => identity.unreadable_mark = Some(problem),
        }
        // Ignore errors here, because `data_directory::inspect` reports a damaged cluster id file.
        identity.record = IdFile::read_in(directory).ok().flatten();
        let has_log = has_log(directory);
        let is_recovered = directory.join(RECOVERED).exists();
        for form in IdentityFormat::ALL {
            let own = form.read_identity(directory);
            let list = form.read_list(directory);
            // Empty files usually mean that this format is not in use. C dqlite creates `server-info` and
            // `node-store` empty and fills them later, and a single empty YAML file may belong to the host
            // application. But if both YAML files are empty and there is a log, the files have lost their
            // content.
            let exists = |name| directory.join(name).exists();
            let has_both = exists(form.identity_file()) && exists(form.list_file());
            let is_emptied = form == IdentityFormat::Yaml && has_log && has_both;
            if matches!((&own, &list), (Ok(None), Ok(None))) && !is_emptied {
                continue;
            }
            identity.forms.push(form);
            let own_file = form.identity_file();
            let list_file = form.list_file();
            let mut fault = |is_list, text, stops_start| {
                identity.faults.push(IdentityFault { form, is_list, text, stops_start });
            };
            let is_content = |error: &FileError| matches!(error, FileError::Content { .. });
            match &own {
                Err(error) => fault(false, error.to_string(), is_content(error)),
                // A server list without an identity file is no damage if there is no log, because the list
                // may belong to a client. Nor is it damage after a recovery, because the next start takes the
                // identity from `recovered.yaml`.
                Ok(None) => fault(false, format!("{own_file} is missing or empty"), has_log && !is_recovered),
                Ok(Some(_)) => {}
            }
            match &list {
                Err(error) if form == IdentityFormat::Yaml && has_log && is_content(error) => {
                    fault(
                        true,
                        format!("{error}. dqlite serve writes the file again, go-dqlite refuses it"),
                        false,
                    );
                }
                Err(error) => fault(true, error.to_string(), is_content(error) && !matches!(own, Ok(None))),
                Ok(None) if form == IdentityFormat::Yaml => {
                    fault(true, format!("there is no {list_file}, which go-dqlite needs"), false);
                }
                Ok(_) => {}
            }
            identity.own = identity.own.or(own.ok().flatten().map(|own| (form, own)));
            identity.known.extend(list.ok().flatten().unwrap_or_default());
        }
        identity
    }

    /// Returns the server to which the directory belongs, if an identity file names it.
    pub fn server(&self) -> Option<&Server> {
        self.own.as_ref().map(|(_, own)| own)
    }

    /// Returns the explanation in [`OTHER_CLUSTER_MARK`] or [`CLONE_MARK`]. Either file keeps the node from
    /// starting.
    fn mark(&self) -> Option<&str> {
        self.split_brain.as_deref().or(self.copied.as_deref()).or(self.unreadable_mark.as_deref())
    }

    /// Returns the reason why these files would keep a node from starting, if there is one. Damage to the log
    /// is not considered.
    pub fn refusal(&self) -> Option<&str> {
        self.faults.iter().find(|fault| fault.stops_start).map(|fault| &*fault.text).or(self.mark())
    }

    /// Returns whether the directory has a valid identity file, but its server list is damaged or missing.
    pub fn lacks_list(&self) -> bool {
        self.own.is_some() && self.faults.iter().any(|fault| fault.is_list)
    }

    /// Returns the sorted addresses of the cluster's other servers, taken from the Raft `configuration` and
    /// from the server list. If no identity file names this server and the configuration has only one server,
    /// that server is taken to be this one.
    pub fn others(&self, configuration: Option<&Configuration>) -> Vec<String> {
        let configured = configuration.map(listed).unwrap_or_default();
        if self.own.is_none() && configured.len() == 1 {
            return Vec::new();
        }
        let mut others: Vec<String> =
            configured.iter().chain(&self.known).map(|server| server.address.clone()).collect();
        others.retain(|address| self.server().is_none_or(|own| own.address != *address));
        others.sort();
        others.dedup();
        others
    }

    /// Returns a message if the id in the identity file is missing from the log's `configuration`, or has
    /// another address there.
    pub fn mismatch(&self, configuration: &Configuration) -> Option<String> {
        let (form, own) = self.own.as_ref()?;
        let file = form.identity_file();
        let Server { id, address, .. } = own;
        match configuration.get(ServerId(*id)) {
            Some(server) if server.address == *address => None,
            Some(server) => {
                Some(format!("{file} has the address {address}, but the log has {}", server.address))
            }
            None => Some(format!(
                "{file} has the id {id}, which is not among the nodes of the log: the node was removed, \
                 has not joined yet, or the file is wrong"
            )),
        }
    }

    /// Prints each problem with these files, followed by shell commands that rewrite the damaged file. Only
    /// the operator knows which server the directory belongs to, so for an identity file there is one command
    /// for each possible server.
    pub fn print_faults(&self, directory: &Path, configuration: Option<&Configuration>) {
        if let Some(claim) = self.mark() {
            println!("A start would refuse: {}.", printable(claim));
        }
        let servers = configuration.map_or_else(|| self.known.clone(), listed);
        for IdentityFault { form, is_list, text, stops_start } in &self.faults {
            let heading = if *stops_start { "DAMAGED. A start would refuse" } else { "Note" };
            println!("{heading}: {}", printable(text));
            if *is_list && !servers.is_empty() {
                println!("  Write the file again:");
                print_command(&write_command(
                    &canonical_path(directory).join(form.list_file()),
                    &form.list_text(&servers),
                ));
            }
            for Server { id, address, .. } in servers.iter().filter(|server| !is_list && server.id != 0) {
                println!("  If this is the directory of the node at {}:", printable(address));
                let file = canonical_path(directory).join(form.identity_file());
                print_command(&write_command(&file, &form.identity_text(*id, address)));
            }
        }
    }
}
