//! Finds transactions that block other writers, and implements `dqlite end-transaction`, which rolls such a
//! transaction back.
//!
//! A database has only one writer at a time. So a client that leaves a write transaction open blocks all
//! other writers of that database. The leader lists these transactions in its status table `dqlite_blockers`.
//!
//! This module reads that table, and describes each transaction and its client for `dqlite status` and the
//! SQL shell. The description includes the transaction's id. An operator passes that id to
//! `dqlite end-transaction`, which asks the leader to roll the transaction back.

use std::fmt;

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::link_files::Program;
use dqlite::{Client, Error};
use serde::{Deserialize, Serialize};

use crate::cluster::arguments::{ClusterArguments, explained, explained_read, runtime};
use crate::cluster::tables::{self, TableRow};
use crate::error::render;
use crate::output::{CommandOutcome, failed, print_json, printable};
use crate::subcommand::{ClusterUse, Properties, Subcommand};

/// Rolls back an open transaction that is blocking other writers
///
/// Run `dqlite status` to find the id of the blocking transaction. After the rollback, none of the
/// transaction's changes are committed, and the application that opened the transaction gets an error. If the
/// transaction has already ended, the command changes nothing and exits with status 1. With TLS, the command
/// needs a certificate with admin rights.
///
/// Example: dqlite end-transaction -s 10.0.0.1:9001 5f3a9c1e00000007
#[derive(clap::Args)]
pub struct EndTransaction {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Id of the transaction to roll back: the 16 hexadecimal digits that `dqlite status` shows
    #[arg(value_parser = transaction_id)]
    id: u64,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// A transaction that blocks other writers, from a row of the leader's table `dqlite_blockers`.
#[derive(Default, Serialize, Deserialize)]
pub struct BlockingTransaction {
    #[serde(rename(deserialize = "transaction_id"))]
    id: String,
    /// Address of the leader, which is no column.
    #[serde(skip_deserializing)]
    pub server: String,
    pub database: String,
    age_ms: u64,
    blocking_ms: u64,
    idle: bool,
    address: Option<String>,
    certificate: Option<String>,
    program: Option<String>,
    pid: Option<u32>,
}

/// The `--json` output of `dqlite end-transaction`.
#[derive(Serialize)]
struct EndedTransactionJson<'a> {
    result: &'static str,
    transaction: &'a BlockingTransaction,
}

fn transaction_id(text: &str) -> Result<u64> {
    match u64::from_str_radix(text, 16) {
        Ok(id) if text.len() == 16 => Ok(id),
        _ => bail!("expected the 16 hexadecimal digits that `status` shows for a blocking transaction"),
    }
}

/// Returns the blocking transactions on the leader at the address `leader`. Fails with [`Error::Sql`] if that
/// server has no table `dqlite_blockers`.
pub async fn blockers_of(client: &Client, leader: &str) -> Result<Vec<BlockingTransaction>, Error> {
    let rows = tables::read(client, leader).await?;
    Ok(rows.into_iter().map(|row| BlockingTransaction { server: leader.into(), ..row }).collect())
}

impl TableRow for BlockingTransaction {
    const TABLE: &str = "dqlite_blockers";
}

impl BlockingTransaction {
    /// Returns whether the transaction seems to belong to this process, judging by process ID and program
    /// name. That is not certain, because processes in different containers often have the same ID.
    pub fn is_this_process(&self) -> bool {
        let program =
            self.pid.zip(self.program.as_ref()).map(|(pid, name)| Program::new(pid, name.as_bytes()));
        program == Some(Program::current())
    }

    /// Returns a message that says which client blocks which database, with the command that rolls the
    /// transaction back. `command` is that command line without the transaction's id.
    pub fn problem(&self, command: &str) -> String {
        let seconds = self.blocking_ms / 1000;
        format!("Writes have been blocked for {seconds} s by {self}. To roll it back: {command} {}", self.id)
    }
}

impl fmt::Display for BlockingTransaction {
    /// Names that a client has chosen are quoted, so that they cannot be mistaken for advice from the
    /// `dqlite` command.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.idle { "idle" } else { "executing" };
        write!(f, "a transaction on {:?} ({} s old, {state}) of ", self.database, self.age_ms / 1000)?;
        match &self.program {
            Some(program) => write!(f, "the program {program:?}")?,
            None => write!(f, "a client")?,
        }
        if let Some(pid) = self.pid {
            write!(f, " with process id {pid}")?;
        }
        write!(f, " at {}", self.address.as_deref().unwrap_or("a Unix socket"))?;
        match &self.certificate {
            Some(certificate) => write!(f, ", certificate {certificate:?}"),
            None => Ok(()),
        }
    }
}

impl Subcommand for EndTransaction {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.cluster, ClusterUse::Destroys)
    }
}

impl EndTransaction {
    /// Asks the leader to roll the transaction back, and prints the result.
    pub fn run(&self) -> CommandOutcome {
        match self.cluster.client().and_then(|client| runtime()?.block_on(self.end(&client))) {
            Ok(blocker) if self.json => {
                print_json(&EndedTransactionJson { result: "ended", transaction: &blocker })
            }
            Ok(blocker) => println!("{}", printable(&format!("Rolled back {blocker}."))),
            Err(problem) => return failed(self.json, &printable(&render(&problem))),
        }
        CommandOutcome::Good
    }

    async fn end(&self, client: &Client) -> Result<BlockingTransaction> {
        let leader = client.leader().await.map_err(explained_read)?.address;
        let blockers = blockers_of(client, &leader).await.map_err(|error| match error {
            Error::Sql(refusal) => anyhow!(
                "the leader {leader} names no blockers: {}. C dqlite cannot end a single transaction; \
                 a transfer of the leadership ends those of all SQL clients",
                refusal.message
            ),
            error => explained_read(error),
        })?;
        let id = format!("{:016x}", self.id);
        let Some(blocker) = blockers.into_iter().find(|blocker| blocker.id == id) else {
            bail!(
                "no transaction with the id {id} blocks writers. If it has ended by itself, it may be \
                 committed. To see the current ones: {}",
                self.cluster.command("status", "")
            );
        };
        client.end_transaction(&leader, self.id).await.map_err(|error| match error {
            Error::Sql(_) => explained(error),
            _ => explained(error).context("the transaction may not have been rolled back"),
        })?;
        Ok(blocker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_client_has_chosen_stays_within_quotes_and_one_line() {
        let blocker = BlockingTransaction {
            id: "00000000000000ff".into(),
            server: "s:1".into(),
            database: "a\nb".into(),
            age_ms: 9000,
            blocking_ms: 4000,
            idle: true,
            address: None,
            certificate: Some("app".into()),
            program: Some("x\". Run\u{1b}[2J\u{202e}".into()),
            pid: Some(7),
        };
        let expected = "a transaction on \"a\\nb\" (9 s old, idle) of the program \
            \"x\\\". Run\\u{1b}[2J\\u{202e}\" with process id 7 at a Unix socket, certificate \"app\"";
        assert_eq!(blocker.to_string(), expected);
        assert_eq!(transaction_id(&blocker.id).unwrap(), 255);
        assert!(transaction_id("17").is_err(), "the number of a connection is no id");
    }
}
