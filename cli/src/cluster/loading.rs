//! Finds out whether a server is loading its data, and how far it is.
//!
//! A server that joins, catches up or starts may need minutes for its data. Until then its list of cluster
//! members is empty or outdated, which `dqlite status` must not report as a fault. Such a server also must
//! not get the leadership.
//!
//! Two status tables show the progress: the server's own `dqlite_status`, and the leader's `dqlite_servers`.
//! The server's own report is preferred, because it covers all phases. But only the leader knows how much log
//! is left to send, and a server that runs C dqlite or release 0.2.0 reports nothing.

use std::fmt;

use dqlite::tooling::readiness::{LoadAmount, LoadPhase};
use dqlite::{Client, Row};
use serde::Serialize;

use crate::cluster::status_tables::{self, FetchedTable};

/// The progress of one server. This is also the value of `loading` in the output of `status --json`.
#[derive(Serialize)]
pub struct ServerLoading {
    phase: String,
    size: u64,
    total: Option<u64>,
    percent: Option<u64>,
}

impl ServerLoading {
    /// Returns the progress of the server at `address`, if it is loading. `statuses` are `dqlite_status`
    /// tables, and `servers` has the leader's `dqlite_servers` table.
    pub fn find(address: &str, statuses: &[FetchedTable], servers: &[FetchedTable]) -> Option<ServerLoading> {
        let status = statuses.iter().find(|table| table.address == address);
        let own =
            status.and_then(|table| ServerLoading::in_row(table.rows.as_ref().ok()?.first()?, "loading"));
        if own.as_ref().is_some_and(|own| own.total.is_some()) {
            return own;
        }
        let mut rows = servers.iter().filter_map(|table| table.rows.as_ref().ok()).flatten();
        let listed = rows.find(|row| row.get::<String>("address").is_ok_and(|listed| listed == address));
        let Some(sent) = listed.and_then(|row| ServerLoading::in_row(row, "transfer")) else { return own };
        let phase =
            if sent.phase == "snapshot" { LoadPhase::ReceivingSnapshot } else { LoadPhase::ReceivingLog };
        Some(ServerLoading { phase: phase.name().into(), ..sent })
    }

    /// Asks the server at `address` for its progress, and also the server at `leader` if that is given.
    pub async fn fetch(client: &Client, address: &str, leader: Option<String>) -> Option<ServerLoading> {
        let statuses = status_tables::collect(client, vec![address.into()], "status").await;
        let servers = status_tables::collect(client, Vec::from_iter(leader), "servers").await;
        ServerLoading::find(address, &statuses, &servers)
    }

    /// Reads the phase from `column`, and the numbers from the columns that have this name as their prefix.
    fn in_row(row: &Row, column: &str) -> Option<ServerLoading> {
        let number = |suffix| row.get::<i64>(&*format!("{column}_{suffix}")).ok().map(i64::cast_unsigned);
        let phase = row.get(column).ok()?;
        let loading = ServerLoading {
            phase,
            size: number("size")?,
            total: number("total"),
            percent: number("percent"),
        };
        loading.amount().is_large().then_some(loading)
    }

    fn amount(&self) -> LoadAmount {
        LoadAmount { done: self.size, total: self.total }
    }
}

impl fmt::Display for ServerLoading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.phase, self.amount())
    }
}
