//! Converts names that clients have chosen, such as database names, to valid UTF-8 without making different
//! names equal.
//!
//! A database name may be any sequence of bytes, but Prometheus and other readers of a node's status accept
//! only UTF-8. `String::from_utf8_lossy` would turn all invalid bytes into the same character, so two
//! databases could end up with the same name and the same metric labels. [`distinct`] instead writes each
//! invalid byte as the replacement character U+FFFD followed by the byte's value in hexadecimal. If a name
//! already contains U+FFFD, the bytes of that character are escaped in the same way.

use std::char::REPLACEMENT_CHARACTER;

/// Converts `name` to UTF-8 so that different names stay different.
///
/// Each byte that is not valid UTF-8, or belongs to a character for which `is_kept` is false, becomes U+FFFD
/// followed by two hexadecimal digits. The bytes of a U+FFFD in `name` are escaped in the same way.
pub fn distinct(name: &[u8], is_kept: impl Fn(char) -> bool) -> String {
    let escaped = |byte: &u8| format!("{REPLACEMENT_CHARACTER}{byte:02x}");
    let mut text = String::new();
    for chunk in name.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character != REPLACEMENT_CHARACTER && is_kept(character) {
                true => text.push(character),
                false => text.extend(character.encode_utf8(&mut [0; 4]).as_bytes().iter().map(escaped)),
            }
        }
        text.extend(chunk.invalid().iter().map(escaped));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::distinct;

    #[test]
    fn ordinary_names_stay_and_all_others_differ() {
        let shown = |name: &[u8]| distinct(name, |character| !character.is_control());
        assert_eq!(shown("Köln \\xff".as_bytes()), "Köln \\xff");
        assert_eq!(shown(b"a\xff\x1b"), "a\u{fffd}ff\u{fffd}1b");
        assert_ne!(shown(b"a\xff"), shown("a\u{fffd}ff".as_bytes()));
    }
}
