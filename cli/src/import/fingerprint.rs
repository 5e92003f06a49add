//! Hashes the rows of a table, so that two tables can be compared without holding their rows in memory.
//!
//! After the `dqlite` command has imported an SQLite file into a cluster with INSERT statements, it verifies
//! that each table in the cluster equals the table in the file. It streams the rows of both tables, and
//! reduces each table to a [`Fingerprint`]: the number of rows and the sum of the row hashes. A sum does not
//! depend on the order of the rows, so neither table needs to be sorted.
//!
//! A fingerprint also has a second hash, which does depend on the order. `dqlite load` needs this hash to
//! resume an interrupted import. If the first run has sent 1000 rows of a table, the second run skips the
//! first 1000 rows of that table in the file. Skipping is correct only if the file still has the same rows in
//! the same order, which the second hash verifies.

use ring::digest::{Context, SHA256};
use rusqlite::types::ValueRef;

/// The number of rows of a table, and two hashes of those rows.
#[derive(Clone, Copy, Default)]
pub struct Fingerprint {
    pub rows: u64,
    /// Sum of the row hashes, which does not depend on the order of the rows.
    pub unordered: u128,
    /// Polynomial hash of the row hashes, which depends on the order of the rows.
    pub ordered: u128,
}

impl Fingerprint {
    /// Adds the next row of the table.
    pub fn add(&mut self, row: &[ValueRef<'_>]) {
        // Each row hash is multiplied by a different power of `STEP`, according to its position. Any large
        // odd number would do.
        const STEP: u128 = 0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645;
        let hash = row_hash(row);
        self.rows += 1;
        self.unordered = self.unordered.wrapping_add(hash);
        self.ordered = self.ordered.wrapping_mul(STEP).wrapping_add(hash);
    }
}

/// Returns the first 128 bits of a SHA-256 hash over the type and the exact bits of each value. So the
/// integer 1, the real 1.0 and the text '1' have different hashes.
pub fn row_hash(row: &[ValueRef<'_>]) -> u128 {
    let mut context = Context::new(&SHA256);
    for value in row {
        let (kind, word, bytes): (u8, u64, &[u8]) = match *value {
            ValueRef::Null => (0, 0, &[]),
            ValueRef::Integer(number) => (1, number as u64, &[]),
            ValueRef::Real(number) => (2, number.to_bits(), &[]),
            ValueRef::Text(bytes) => (3, bytes.len() as u64, bytes),
            ValueRef::Blob(bytes) => (4, bytes.len() as u64, bytes),
        };
        let mut head = [kind; 9];
        head[1..].copy_from_slice(&word.to_le_bytes());
        context.update(&head);
        context.update(bytes);
    }
    u128::from_le_bytes(*context.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}
