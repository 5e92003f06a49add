//! Encodes and decodes the protocol version, which a client sends as the first 8 bytes of a connection.
//!
//! The server does not reply to these bytes. It uses them to choose the protocol, and closes the connection
//! if it does not know the version:
//!
//! ```text
//! 01 00 00 00 00 00 00 00   the current protocol
//! e5 3f 43 60 d7 4d 10 86   the protocol before dqlite 1.0, which reports the leader without its server id
//! 16 03 .. .. .. .. .. ..   not a version: the peer has started a TLS handshake
//! any other value           the server closes the connection without a response
//! ```
//!
//! The module also recognises when only one side of a connection uses TLS, so that the error can name that
//! cause.

/// Size of the version word in bytes.
pub const SIZE: usize = 8;

/// First byte of a TLS alert, which a server with TLS sends to a client that does not use TLS.
pub const TLS_ALERT: u8 = 0x15;
/// Error message for a client that has received [`TLS_ALERT`].
pub const NEEDS_TLS: &str = "the node encrypts its connections: a certificate of the cluster is needed";

const CURRENT: u64 = 1;
const LEGACY: u64 = 0x8610_4dd7_6043_3fe5;

/// Version of the client protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Version 1.
    Current,
    /// The version before dqlite 1.0, which differs only in the response to LEADER.
    Legacy,
}

impl Protocol {
    /// Decodes a version word. Returns `None` for an unknown version, in which case the connection must be
    /// closed.
    pub fn decode(word: [u8; SIZE]) -> Option<Protocol> {
        match u64::from_le_bytes(word) {
            CURRENT => Some(Protocol::Current),
            LEGACY => Some(Protocol::Legacy),
            _ => None,
        }
    }

    /// Encodes the version word.
    pub fn encode(self) -> [u8; SIZE] {
        match self {
            Protocol::Current => CURRENT.to_le_bytes(),
            Protocol::Legacy => LEGACY.to_le_bytes(),
        }
    }
}

/// Returns whether the first 8 bytes of a connection are the start of a TLS handshake.
pub fn is_tls(word: [u8; SIZE]) -> bool {
    word.starts_with(&[0x16, 3])
}

/// Returns whether `received`, all that an unencrypted connection has received before it was closed, is just
/// the alert of a server that expects TLS.
pub fn is_tls_alert(received: &[u8]) -> bool {
    received.len() < SIZE && received.first() == Some(&TLS_ALERT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_two_known_words_have_their_recorded_bytes() {
        assert_eq!(Protocol::Current.encode(), [1, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Protocol::Legacy.encode(), [0xe5, 0x3f, 0x43, 0x60, 0xd7, 0x4d, 0x10, 0x86]);
        for protocol in [Protocol::Current, Protocol::Legacy] {
            assert_eq!(Protocol::decode(protocol.encode()), Some(protocol));
        }
    }

    #[test]
    fn any_other_word_is_refused() {
        for word in [0, 2, 1 << 32, u64::MAX, LEGACY ^ 1] {
            assert_eq!(Protocol::decode(word.to_le_bytes()), None, "{word:#x}");
        }
    }
}
