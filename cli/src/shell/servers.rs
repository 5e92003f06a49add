//! Implements the SQL shell's commands for inspecting and changing the cluster's membership, such as
//! `.cluster`, `.leader` and `.remove`.
//!
//! Several of these commands come from the shell of go-dqlite (Canonical's Go library). They keep its output
//! format, because existing scripts parse that output. The commands send requests to the running cluster. The
//! exception is `.reconfigure`, which forces a new membership into the data directory of a stopped node.

use std::io::Write;
use std::path::Path;

use anyhow::{Context, anyhow};
use dqlite::tooling::data_directory::is_wildcard;
use dqlite::{Role, Server};

use super::output::OutputMode;
use super::statements::Shell;
use crate::cluster::arguments::{find, role_name};
use crate::datadir::recover::reconfigure;
use crate::failure::SqlWorkError;
use crate::output::json_text;

impl Shell {
    /// Executes `words` if they are one of the dot commands for managing servers. Returns false for any other
    /// command, and for wrong numbers of arguments.
    pub async fn server_command(&mut self, words: &[&str]) -> Result<bool, SqlWorkError> {
        match *words {
            [".cluster"] => self.cluster().await?,
            [".leader"] => {
                let leader = self.client.leader().await?;
                writeln!(self.out, "{}", leader.address)?;
            }
            [".describe", address] => self.describe(address).await?,
            [".weight", address, weight] => {
                let weight = weight.parse().map_err(|_| anyhow!("{weight} is not a positive number"))?;
                self.client.set_weight(address, weight).await?;
            }
            [".add", id, address] => {
                let id = id.parse().map_err(|_| anyhow!("{id} is not the id of a node, a number"))?;
                if is_wildcard(address) {
                    let remedy = "give the address at which the other nodes reach it";
                    return Err(anyhow!("{address} means all interfaces of a machine: {remedy}").into());
                }
                self.client.add(id, address).await?;
            }
            [".assign", server, role] => {
                let wanted = Role::ALL.into_iter().find(|known| role_name(*known) == role);
                let wanted = wanted.with_context(|| format!("{role} is not voter, stand-by or spare"))?;
                self.client.assign(self.id_of(server).await?, wanted).await?;
            }
            [".transfer"] => self.client.transfer(None).await?,
            [".transfer", server] => self.client.transfer(Some(self.id_of(server).await?)).await?,
            [".remove", server] => self.client.remove(self.id_of(server).await?).await?,
            [".reconfigure", directory, list] => {
                reconfigure(Path::new(directory), Path::new(list))?;
                writeln!(self.out, "OK")?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the id of the cluster member that `server` names, either by id or by address.
    async fn id_of(&self, server: &str) -> Result<u64, SqlWorkError> {
        Ok(find(&self.client.servers().await?, server)?.id)
    }

    async fn cluster(&mut self) -> Result<(), SqlWorkError> {
        let servers = self.client.servers().await?;
        let text = if self.format.mode == OutputMode::Json { as_json(&servers) } else { as_lines(&servers) };
        Ok(self.out.write_all(text.as_bytes())?)
    }

    async fn describe(&mut self, address: &str) -> Result<(), SqlWorkError> {
        let found = self.client.describe(address).await?;
        let domain = found.failure_domain;
        let weight = found.weight;
        if self.format.mode == OutputMode::Json {
            writeln!(self.out, "{{\n\t\"FailureDomain\": {domain},\n\t\"Weight\": {weight}\n}}")?;
        } else {
            writeln!(self.out, "{address}|{domain}|{weight}")?;
        }
        Ok(())
    }
}

/// Formats each server as a line `ID|ADDRESS|ROLE` with a hexadecimal id, as go-dqlite's shell does.
fn as_lines(servers: &[Server]) -> String {
    let line = |server: &Server| format!("{:x}|{}|{}\n", server.id, server.address, role_name(server.role));
    servers.iter().map(line).collect()
}

fn as_json(servers: &[Server]) -> String {
    let object = |server: &Server| {
        let address = json_text(&server.address);
        let id = server.id;
        let role = server.role as u64;
        format!("\t{{\n\t\t\"ID\": {id},\n\t\t\"Address\": {address},\n\t\t\"Role\": {role}\n\t}}")
    };
    format!("[\n{}\n]\n", servers.iter().map(object).collect::<Vec<_>>().join(",\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_printed_as_by_go_dqlite() {
        let servers = [Server { id: 31, address: "a:1".into(), role: dqlite::Role::Standby }];
        assert_eq!(as_lines(&servers), "1f|a:1|stand-by\n");
        let json = "[\n\t{\n\t\t\"ID\": 31,\n\t\t\"Address\": \"a:1\",\n\t\t\"Role\": 1\n\t}\n]\n";
        assert_eq!(as_json(&servers), json);
    }
}
