//! Implements `dqlite backup --retire`, which tells the cluster that a continuous backup has ended for good.
//!
//! The cluster remembers every continuous backup, and cannot tell one that has died from one that is no
//! longer wanted. So both count as late until an operator retires them. The command makes each node forget
//! the reports that it has only in its memory, and then deletes the saved ones with ordinary SQL, which works
//! under any leader. `src/node/report/backups.rs` describes both. The backup's files are not touched.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use dqlite::tooling::backups::BACKUPS_DATABASE;
use dqlite::{Client, Error, params};
use serde::Serialize;

use crate::cluster::arguments::{ClusterArguments, explain_read, explained, explained_read};
use crate::cluster::tables::{self, BackupRow, ask_each};
use crate::foreign_messages::is_missing_table;
use crate::output::{print_json, print_warning, printable, shell_quote};

/// The output of `dqlite backup --retire --json`.
#[derive(Serialize)]
struct RetireOutput<'a> {
    result: &'static str,
    location: &'a str,
}

/// Retires the backup at `location`, and prints the result.
pub async fn run(cluster: &ClusterArguments, client: &Client, location: &str, json: bool) -> Result<()> {
    let servers = client.servers().await.map_err(explained_read)?;
    let addresses = Vec::from_iter(servers.into_iter().map(|server| server.address));
    let read = |client: Client, address: String| async move {
        match tables::read::<BackupRow>(&client, &address).await {
            // C dqlite and release 0.4.0 lack the table, and know no locations.
            Err(Error::Sql(_)) => Vec::new(),
            Err(error) => {
                print_warning(&format!(
                    "{address} was not asked, and may keep the backup until it restarts: {}",
                    explain_read(&error)
                ));
                Vec::new()
            }
            Ok(rows) => rows,
        }
    };
    let tables = ask_each(&cluster.with_short_timeout(client), &addresses, read).await;
    let known: BTreeSet<_> = tables.iter().flatten().map(|row| &*row.location).collect();
    if !known.contains(location) {
        let known = Vec::from_iter(known.into_iter().map(|known| printable(&shell_quote(known))));
        let others = if known.is_empty() { "none".into() } else { known.join(", ") };
        bail!("the cluster remembers no backup in {location}. It remembers: {others}");
    }
    for (address, rows) in addresses.iter().zip(&tables) {
        if rows.iter().any(|row| row.location == location) {
            client.retire_backup_at(address, location).await.map_err(explained)?;
        }
    }
    let saved = client.database(BACKUPS_DATABASE);
    match saved.execute("DELETE FROM backups WHERE location = ?", params![location]).await {
        Err(Error::Sql(refusal)) if is_missing_table(&refusal.message) => {}
        deleted => drop(deleted.map_err(explained)?),
    }
    if json {
        print_json(&RetireOutput { result: "done", location });
    } else {
        println!("The backup in {location} is retired, until it runs again. Its files are unchanged");
    }
    Ok(())
}
