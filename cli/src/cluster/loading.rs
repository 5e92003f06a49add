//! Finds out whether a server is loading its data, and how far it is.
//!
//! A server that joins, catches up or starts may need minutes for its data. Until then its list of cluster
//! members is empty or outdated, which `dqlite status` must not report as a fault. Such a server also must
//! not get the leadership.
//!
//! Two status tables show the progress: the server's own `dqlite_status`, and the leader's `dqlite_servers`.
//! The server's own report is preferred, because it covers all phases. But only the leader knows how much log
//! is left to send, and a server that runs C dqlite reports nothing.

use std::fmt;

use dqlite::Client;
use dqlite::tooling::readiness::{LoadAmount, LoadPhase};
use serde::Serialize;

use crate::cluster::tables::{self, ServerRow, StatusRow};

/// The progress of one server. This is also the value of `loading` in the output of `status --json`.
#[derive(Serialize)]
pub struct ServerLoading {
    phase: String,
    size: u64,
    total: Option<u64>,
    percent: Option<u64>,
}

impl ServerLoading {
    /// Returns the progress of a server, if it is loading. `status` is what the server says about itself, and
    /// `listed` is what the leader says about it.
    pub fn of(status: Option<&StatusRow>, listed: Option<&ServerRow>) -> Option<ServerLoading> {
        let own = status
            .and_then(|row| ServerLoading::new(row.loading.as_ref()?, row.loading_size?, row.loading_total));
        if own.as_ref().is_some_and(|own| own.total.is_some()) {
            return own;
        }
        let sent = listed.and_then(|row| {
            let is_snapshot = row.transfer.as_ref()? == "snapshot";
            let phase = if is_snapshot { LoadPhase::ReceivingSnapshot } else { LoadPhase::ReceivingLog };
            ServerLoading::new(phase.name(), row.transfer_size?, row.transfer_total)
        });
        sent.or(own)
    }

    /// Asks the server at `address` for its progress, and also the server at `leader` if that is given.
    pub async fn fetch(client: &Client, address: &str, leader: Option<String>) -> Option<ServerLoading> {
        let status = StatusRow::read(client, address).await.ok();
        let servers: Vec<ServerRow> = match leader {
            Some(leader) => tables::read(client, &leader).await.unwrap_or_default(),
            None => Vec::new(),
        };
        ServerLoading::of(status.as_ref(), servers.iter().find(|row| row.address == address))
    }

    /// Returns `None` if the phase has too little data to be worth reporting.
    fn new(phase: &str, size: u64, total: Option<u64>) -> Option<ServerLoading> {
        let amount = LoadAmount { done: size, total };
        amount.is_large().then(|| ServerLoading {
            phase: phase.into(),
            size,
            total,
            percent: amount.percent(),
        })
    }
}

impl fmt::Display for ServerLoading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.phase, LoadAmount { done: self.size, total: self.total })
    }
}
