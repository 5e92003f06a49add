//! Computes the [digest] of a database, a 64-bit checksum of its entire content.
//!
//! Nodes compare digests to detect replicas that have diverged. Clients that cache database pages use the
//! digest, together with a Raft log index, to name the exact state that they hold.
//!
//! ```text
//! digest = sum of hash(page) * (2 * page number + 1) over all pages, modulo 2^64
//! hash   = XXH3, 64 bits
//! ```
//!
//! Because the digest is a sum, a commit can update it without reading the whole database: for each changed
//! page, it subtracts the page's old contribution and adds the new one. The factor `2 * page number + 1`
//! makes the digest depend on the position of each page.
//!
//! [digest]: ../../docs/internals/glossary.md#digest

use twox_hash::XxHash3_64;

use crate::config::PAGE_SIZE;

/// Returns the XXH3 hash of a page.
#[inline]
pub fn hash(page: &[u8; PAGE_SIZE]) -> u64 {
    XxHash3_64::oneshot(page)
}

/// Returns the term that a page with this `hash` contributes to the digest. `position` counts from 0, and so
/// is the page number minus 1.
#[inline]
pub fn part(position: usize, hash: u64) -> u64 {
    hash.wrapping_mul(2 * position as u64 + 3)
}

/// Returns the term that page `number` (counted from 1) contributes to the digest of its database.
pub fn digest_part(number: u32, page: &[u8; PAGE_SIZE]) -> u64 {
    part(number as usize - 1, hash(page))
}
