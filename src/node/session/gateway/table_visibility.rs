//! Filters a node's status tables for a client that has access only to particular databases.
//!
//! Status tables such as `dqlite_databases` and `dqlite_connections` describe the whole node, including the
//! names and activity of all databases. A client whose TLS certificate grants access to only some databases
//! must not learn about the other databases. Depending on the table, such a client sees everything, only the
//! columns that reveal nothing about other databases, only the rows about its own databases, or an error.
//! [`part_of`] says which rule applies to each table, and this file builds the filtered table.
//!
//! A client whose certificate covers all databases, even if only for reading, sees the tables unfiltered.

use std::sync::Arc;

use super::GatewaySession;
use crate::sqlite::{TableCell, TableRows, VirtualTable};
use crate::wire::permission::{RequiredRight, TablePart, part_of};
use crate::wire::rights::{Right, Rights};

impl GatewaySession {
    /// Returns a filtered version of `table` for this client, or `None` if the client may see the whole
    /// table.
    pub(super) fn visible_part(&self, table: &Arc<VirtualTable>) -> Option<Arc<VirtualTable>> {
        let rights = &self.client.grant.rights;
        if rights.everywhere().is_some() {
            return None;
        }
        let columns: Vec<_> = table.columns().collect();
        let part = match part_of(table.name()) {
            TablePart::All => return None,
            TablePart::Nothing => table.refusing(&RequiredRight::Everywhere(Right::Dump).refusal()),
            TablePart::Columns(shown) => table.filtered(move |rows| {
                for (cell, column) in rows.iter_mut().flat_map(|row| row.iter_mut().zip(&columns)) {
                    if !shown.contains(column) {
                        *cell = TableCell::Null;
                    }
                }
            }),
            TablePart::RowsBy(column) => {
                let position = columns.iter().position(|name| *name == column);
                let rights = rights.clone();
                table.filtered(move |rows| keep_own(rows, position, &rights))
            }
        };
        Some(Arc::new(part))
    }
}

/// Keeps only the rows whose column at `position` names a database on which the client has a right.
fn keep_own(rows: &mut TableRows, position: Option<usize>, rights: &Rights) {
    rows.retain(|row| match position.and_then(|position| row.get(position)) {
        Some(TableCell::Text(database)) => rights.on(database).is_some(),
        _ => false,
    });
}
