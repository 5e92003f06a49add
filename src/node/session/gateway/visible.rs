//! Tables about the node, as a client sees them whose rights are all limited to databases.

use std::sync::Arc;

use super::Session;
use crate::sqlite::{Cell, Rows, Table};
use crate::wire::permission::{Need, TablePart, part_of};
use crate::wire::rights::{Right, Rights};

impl Session {
    /// Returns the part of a table that the client may see, or `None` if that is all of it.
    pub(super) fn visible_part(&self, table: &Arc<Table>) -> Option<Arc<Table>> {
        let rights = &self.client.rights;
        if rights.everywhere().is_some() {
            return None;
        }
        let columns: Vec<_> = table.columns().collect();
        let part = match part_of(table.name()) {
            TablePart::All => return None,
            TablePart::Nothing => table.refusing(&Need::Everywhere(Right::Dump).refusal()),
            TablePart::Columns(shown) => table.filtered(move |rows| {
                for (cell, column) in rows.iter_mut().flat_map(|row| row.iter_mut().zip(&columns)) {
                    if !shown.contains(column) {
                        *cell = Cell::Null;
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

/// Keeps the rows that have a database of the client at this position.
fn keep_own(rows: &mut Rows, position: Option<usize>, rights: &Rights) {
    rows.retain(|row| match position.and_then(|position| row.get(position)) {
        Some(Cell::Text(database)) => rights.on(database).is_some(),
        _ => false,
    });
}
