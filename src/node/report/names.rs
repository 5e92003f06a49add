//! Names that clients have chosen, as texts for readers that accept only UTF-8.

use std::char::REPLACEMENT_CHARACTER;

/// Converts a name so that different names stay different. Each byte that is not UTF-8, or belongs to a
/// character that is not kept, becomes U+FFFD and two hexadecimal digits. So do the bytes of U+FFFD itself.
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
