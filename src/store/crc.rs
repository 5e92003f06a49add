//! Computes the checksum that protects the log files and the snapshot metadata in a data directory.
//!
//! The files must be readable by [C dqlite] (Canonical's original C implementation), which does not use the
//! common CRC-32 of zlib. C dqlite's CRC-32 has the polynomial 0x04C11DB7, processes the most significant bit
//! first, and starts at 0. The CRC of POSIX `cksum` is the same, except that `cksum` inverts all bits of the
//! result. So this module computes the `cksum` CRC with the crate `crc-fast`, and inverts the result back.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use crc_fast::{CrcAlgorithm, CrcParams, checksum, checksum_with_params};
use std::sync::LazyLock;

/// Returns the checksum of `bytes`.
///
/// `crc-fast` uses carry-less multiplication. On x86-64, it processes 4 KiB at 8.4 GB/s, where a slicing-by-8
/// table reaches 1.4 GB/s. The table is faster for tiny inputs: it needs 13 ns for 24 bytes, and `crc-fast`
/// needs 32 ns.
pub(super) fn crc(bytes: &[u8]) -> u32 {
    if cfg!(any(optimised, not(debug_assertions))) { by_name(bytes) } else { by_parameters(bytes) }
}

/// Computes the checksum in release builds, and in the optimised debug build of `make check`. The named
/// algorithm is inlined and so compiled with this crate's optimisation level, which makes it 40 times slower
/// without optimisation.
fn by_name(bytes: &[u8]) -> u32 {
    !(checksum(CrcAlgorithm::Crc32Cksum, bytes) as u32)
}

/// Computes the checksum in other debug builds. This path runs code that is compiled inside `crc-fast`, which
/// is optimised even for tests. The drawback is that `crc-fast` never frees its table of keys.
fn by_parameters(bytes: &[u8]) -> u32 {
    static PARAMETERS: LazyLock<CrcParams> =
        LazyLock::new(|| CrcParams::new("dqlite", 32, 0x04C1_1DB7, 0, false, 0, 0x89A1_897F));
    checksum_with_params(*PARAMETERS, bytes) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computes the checksum by its definition, bit by bit.
    fn by_definition(bytes: &[u8]) -> u32 {
        bytes.iter().fold(0u32, |mut crc, byte| {
            crc ^= u32::from(*byte) << 24;
            for _ in 0..8 {
                crc = if crc & 0x8000_0000 != 0 { crc << 1 ^ 0x04C1_1DB7 } else { crc << 1 };
            }
            crc
        })
    }

    #[test]
    fn the_check_value_is_that_of_the_c_library() {
        assert_eq!(crc(b"123456789"), 0x89A1_897F);
    }

    #[test]
    fn a_run_of_zeros_has_the_checksum_zero() {
        assert_eq!(crc(&[0; 4096]), 0);
        assert_eq!(crc(&[]), 0);
    }

    #[test]
    fn every_length_agrees_with_the_definition() {
        let bytes: Vec<u8> = (0..1500u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        for len in (0..300).chain([511, 512, 513, 1024, 1499, 1500]) {
            let expected = by_definition(&bytes[..len]);
            assert_eq!(by_name(&bytes[..len]), expected, "{len} bytes");
            assert_eq!(by_parameters(&bytes[..len]), expected, "{len} bytes");
        }
    }
}
