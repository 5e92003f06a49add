//! Decodes the text files that operators write for a node, such as server lists, certificates, keys and
//! access rights.
//!
//! Editors and shells on Windows save such files with a byte order mark, in UTF-16, or with CRLF line ends. A
//! parser that expects plain UTF-8 would refuse a file that looks correct to its author. This module converts
//! all these forms to UTF-8 with line feeds.

/// Returns the text of a file, with line feeds as line ends. Removes byte order marks everywhere, because
/// concatenated files also have them in the middle. Returns `None` if the bytes are neither UTF-8 nor UTF-16.
pub fn decode(bytes: &[u8]) -> Option<String> {
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..0x80, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..0x80, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec()).ok()?,
    };
    Some(text.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n"))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let units = bytes.chunks(2).map(|pair| pair.try_into().ok().map(unit));
    String::from_utf16(&units.collect::<Option<Vec<_>>>()?).ok()
}
