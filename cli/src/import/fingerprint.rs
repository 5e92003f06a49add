//! Hashes of rows, by which two tables are compared without holding their rows in memory.

use ring::digest::{Context, SHA256};
use rusqlite::types::ValueRef;

/// Summary of the rows of a table.
#[derive(Clone, Copy, Default)]
pub struct Fingerprint {
    pub rows: u64,
    /// Hash that does not depend on the order of the rows.
    pub unordered: u128,
    /// Hash that does.
    pub ordered: u128,
}

impl Fingerprint {
    /// Adds the next row.
    pub fn add(&mut self, row: &[ValueRef<'_>]) {
        // Any large odd number gives each position another factor.
        const STEP: u128 = 0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645;
        let hash = row_hash(row);
        self.rows += 1;
        self.unordered = self.unordered.wrapping_add(hash);
        self.ordered = self.ordered.wrapping_mul(STEP).wrapping_add(hash);
    }
}

/// Returns a hash of the types and of all bits of some values.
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
