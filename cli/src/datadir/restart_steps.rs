//! Prints the steps that an operator must take after `dqlite recover` to restart the cluster.
//!
//! `dqlite recover` revives a cluster that has lost its quorum. It writes a new Raft configuration into only
//! one of the surviving data directories, the *recovered directory*. Every other server of the new cluster
//! must start from a copy of that directory, but with its own id and address. For each such server, this
//! module builds a shell command that does the following:
//!
//! 1. It renames the server's old directory to `<directory>.before-recovery`.
//! 2. It copies the recovered directory to the path of the old directory.
//! 3. It copies server-specific files, such as the TLS key, from the renamed directory into the copy.
//! 4. It writes the server's id and address into the copy, if the copy has a file for them, such as
//!    `info.yaml`.
//!
//! If the server has no old directory, steps 1 and 3 are left out, and the copy gets a new path beside the
//! recovered directory. The commands are only printed, and the operator runs them.

use std::path::Path;

use dqlite::tooling::data_directory::identity::IdentityFormat;
use dqlite::tooling::data_directory::{Configuration, ConfiguredServer};
use serde::Serialize;

use super::advice::{canonical_path, print_command, shell_quote_path, unused_sibling, write_command};
use crate::output::printable;

/// Files in a data directory that a node needs at startup and that may differ between servers. Each server
/// keeps its own version of these files.
const OWN_FILES: [&str; 4] = ["cluster.crt", "cluster.key", "cluster.rights", "failure-domain"];

/// The data directory with which one server of the recovered cluster will start.
#[derive(Serialize)]
pub struct ServerDirectory {
    id: u64,
    id_text: String,
    address: String,
    directory: String,
    /// The shell command that creates `directory`. `None` for the server that uses the recovered directory
    /// itself.
    command: Option<String>,
}

impl ServerDirectory {
    /// Determines the directory for `server`, and the command that creates it. `kept` is the recovered
    /// directory, and `forms` are the formats of the identity files in `kept`. `old` is the server's previous
    /// directory, if it is known.
    pub fn of(
        server: &ConfiguredServer,
        kept: &Path,
        forms: &[IdentityFormat],
        old: Option<&Path>,
    ) -> ServerDirectory {
        let id = server.id.0;
        let kept = canonical_path(kept);
        let directory = old.map_or_else(|| unused_sibling(&kept, &format!("server-{id}")), canonical_path);
        let mut commands = Vec::new();
        if directory != kept {
            let target = shell_quote_path(&directory);
            let aside = unused_sibling(&directory, "before-recovery");
            commands.extend(old.map(|_| format!("mv -T {target} {}", shell_quote_path(&aside))));
            commands.push(format!("cp -aT {} {target}", shell_quote_path(&kept)));
            for name in OWN_FILES.iter().filter(|name| directory.join(name).exists()) {
                commands.push(format!("cp -a {} {target}", shell_quote_path(&aside.join(name))));
            }
            for form in forms {
                let text = form.identity_text(id, &server.address);
                commands.push(write_command(&directory.join(form.identity_file()), &text));
            }
        }
        ServerDirectory {
            id,
            id_text: id.to_string(),
            address: server.address.clone(),
            directory: directory.display().to_string(),
            command: Some(commands.join(" && ")).filter(|command| !command.is_empty()),
        }
    }
}

/// Prints the numbered steps for the operator. `has_identity` says whether the directories store the id of
/// their server. If they do not, the operator must pass the id at the start.
pub fn print(places: &[ServerDirectory], configuration: &Configuration, has_identity: bool) {
    println!("Now:");
    println!("  1. Give each node its directory, before any of them starts.");
    for ServerDirectory { id, address, directory, command, .. } in places {
        let address = printable(address);
        let directory = printable(directory);
        match command {
            None => println!("     Node {id} at {address} has {directory}, which is ready."),
            Some(command) => {
                println!("     Node {id} at {address} gets a copy as {directory}:");
                print_command(command);
            }
        }
    }
    println!("  2. If a node expects its directory elsewhere or on another machine: rename the one that");
    println!("     is there, and put this one in its place. Bring back files of your own from the old one.");
    let what = if has_identity { "the address" } else { "the id and the address" };
    let voters = configuration.voters().count();
    if places.len() == 1 {
        println!("  3. Start the node with {what} above.");
    } else {
        println!("  3. Start the nodes together, each with {what} above.");
        println!("     There is a leader when {} of the {voters} voters run.", voters / 2 + 1);
    }
    let addresses: Vec<String> = places.iter().map(|place| printable(&place.address)).collect();
    println!("  4. To bring another node back: rename its directory, and let it join with a new one;");
    println!("     dqlite serve needs --join {} (or these in --cluster)", addresses.join(","));
    println!(
        "     Except after --copy, it may instead start with its old directory if 'dqlite add' follows."
    );
    println!("     It then raises an alarm if its old log has writes that the recovery has dropped.");
    println!("Keep the renamed directories until you have checked the data. Nodes that run with them can");
    println!("form a second cluster, unless they notice the recovery or are added.");
}
