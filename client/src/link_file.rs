//! Recognises, parses and formats [link files].
//!
//! A link file is a small text file that stands in place of an SQLite database file, and names a database in
//! a dqlite cluster. When an application with our SQLite extension opens that path, it works on the
//! replicated database, so the application needs no change of its configuration. The file has one line with
//! an SQLite URI:
//!
//! ```text
//! file:app?vfs=dqlite&servers=10.0.0.1:9001,10.0.0.2:9001
//! ```
//!
//! People edit these files, so the parser also accepts comments after `#`, empty lines, quotes around the
//! URI, and UTF-16.
//!
//! An SQLite without the extension refuses a link file as "not a database". So an application that lacks the
//! extension fails visibly, instead of writing to an unreplicated local database.
//!
//! # Removed and copied link files
//!
//! Applications remove, truncate, rename and copy what they believe to be their database file. Removing a
//! link file would disconnect the application from the cluster. A copy of a link file looks like a backup,
//! but still leads to the original database. So the command `dqlite link`, which writes link files, adds two
//! safeguards:
//!
//! * It writes the URI a second time, into a hidden file in the same directory. A removed link file is
//!   restored from this hidden file.
//! * It stores the link file's own path in the URI ([`ORIGINAL`]). A copy still contains the path of the
//!   original, so the extension can recognise the copy, and refuse its writes.
//!
//! # Dependencies
//!
//! The `LD_PRELOAD` library of the command `dqlite run` compiles this source file too, so the file must not
//! use anything else from this crate.
//!
//! [link files]: ../../docs/internals/glossary.md#link-file

#[path = "link_units.rs"]
mod units;

use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Name of the VFS, as in `vfs=dqlite`.
pub const VFS_NAME: &str = "dqlite";
/// Parameter with the id of the cluster that responded when the link file was written.
pub const CLUSTER_PARAMETER: &str = "_cluster";
/// Maximum size of a link file in bytes. This leaves room for a few hundred servers and for two paths of
/// maximum length.
pub const LINK_BYTES_MAX: usize = 32 * 1024;
/// Number of bytes at the start of a file that decide whether it is a link file. Comments may precede the
/// URI.
pub const START_BYTES: usize = 4096;
/// Parameter with the path at which the link file was written. A link file at another path is a copy.
///
/// This name and [`DIRECTORY`] begin with `_`, because a connection ignores unknown parameters of that form.
pub const ORIGINAL: &str = "_original";
/// Parameter in the hidden record of a link file, with the inode number of its directory.
///
/// After the whole directory is moved or mounted elsewhere, the link file is no longer at the path in
/// [`ORIGINAL`], and would look like a copy. The unchanged inode number shows that it is still the original.
pub const DIRECTORY: &str = "_directory";
/// Parameter beside [`DIRECTORY`], with the creation time of that directory in seconds, if the file system
/// has one. The roots of different volumes usually have the same inode number.
pub const CREATED: &str = "_created";
/// Parameter that says what happens when an application opens a copy of the link file: `warn` or `refuse`.
/// Without the parameter, a copy is read-only.
pub const COPIES: &str = "copies";

const SCHEME: &str = "file:";
const BYTE_ORDER_MARK: &str = "\u{feff}";
const DATABASE_START: &[u8] = b"SQLite format 3\0";
/// The characters that are escaped in a parameter. Paths and lists of addresses stay readable.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'/')
    .remove(b':')
    .remove(b',')
    .remove(b'@')
    .remove(b'[')
    .remove(b']');
/// The characters that are escaped in the name of a database. Two slashes at its start would introduce a
/// host.
const ESCAPED_IN_NAME: &AsciiSet = &ESCAPED.add(b'/');

/// Returns whether a file that starts with these bytes is meant as a link file. It may still be invalid. No
/// SQLite database starts like a link file.
///
/// Plain SQLite never takes a link file for an empty database, because it treats only files of 0 or 1 bytes
/// as empty.
pub fn is_link(start: &[u8]) -> bool {
    if start.starts_with(DATABASE_START) {
        return false;
    }
    let text = text_of(start);
    // After a comment or a quote, `file:` alone is weak evidence, so also require `vfs=dqlite`. A false match
    // is dangerous, because `dqlite link` overwrites whatever counts as a link file.
    let has_uri = |(_, line): (usize, &str)| {
        let line = line.to_ascii_lowercase();
        line.starts_with(SCHEME) && line.contains("vfs=dqlite")
    };
    text.trim_ascii_start().starts_with(SCHEME) || lines_of(&text).next().is_some_and(has_uri)
}

/// Decodes UTF-8 or UTF-16, and normalises the line endings. Trailing zero bytes are ignored, because a VFS
/// pads a short read with zeros.
fn text_of(content: &[u8]) -> String {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let units = content.chunks(2).map(|pair| unit([pair[0], pair.get(1).copied().unwrap_or(0)]));
        String::from_utf16_lossy(&units.collect::<Vec<_>>())
    };
    let text = match content {
        [0xff, 0xfe, ..] | [1..0x80, 0, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..0x80, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8_lossy(content).into_owned(),
    };
    text.trim_start_matches(BYTE_ORDER_MARK).trim_end_matches('\0').replace("\r\n", "\n").replace('\r', "\n")
}

/// Returns the non-empty lines with their line numbers, stripped of comments and enclosing quotes.
fn lines_of(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().map(|line| {
        let line = line.split('#').next().unwrap_or(line).trim();
        let unquoted = |quote| line.strip_prefix(quote)?.strip_suffix(quote);
        unquoted('"').or(unquoted('\'')).unwrap_or(line)
    });
    (1..).zip(lines).filter(|(_, line)| !line.is_empty())
}

/// Returns whether a database name begins or ends with whitespace or a quote, which is rarely intended.
pub fn has_stray_edge(name: &str) -> bool {
    let is_stray = |sign: char| sign.is_whitespace() || "\"'\u{200b}\u{feff}\u{201c}\u{201d}".contains(sign);
    name.trim_matches(is_stray) != name
}

/// Probable typing error in a link file that is nevertheless valid. The link file keeps its literal meaning,
/// because data may already be stored under the mistyped name.
#[derive(Debug)]
pub struct Typo {
    /// Message with the line number, the cause and the remedy.
    pub text: String,
    /// Whether the link file must not be used to create its database.
    pub forbids_creation: bool,
}

impl Typo {
    /// Looks for a typing error in the content of a link file.
    ///
    /// This examines the text before its `%XX` escapes are decoded. `dqlite link` escapes unusual characters,
    /// so a file that it has written is never reported.
    pub fn find(content: &[u8]) -> Option<Typo> {
        let text = text_of(content);
        let (number, line) = lines_of(&text).next()?;
        let (name, query) = line.strip_prefix(SCHEME)?.split_once('?')?;
        let is_ours = |pair: &&str| [ORIGINAL, CLUSTER_PARAMETER].iter().any(|name| pair.starts_with(name));
        let forbids_creation = has_stray_edge(name);
        let cause = if forbids_creation {
            format!(
                "the name {name:?} begins or ends with a blank or a quote, so this link creates no database. \
                 Remove that sign, or write it as %XX if it is meant"
            )
        } else if name.starts_with('/') || name.starts_with("./") || name.ends_with('/') {
            format!(
                "{name:?} is the name of a database and no path, so it is another one than without slashes. \
                 Write a slash as %2F if it is meant"
            )
        } else {
            let joined = query.split('&').filter(is_ours).find(|pair| pair.matches('=').count() > 1)?;
            format!("{joined:?} counts as one parameter: put & between two")
        };
        Some(Typo { text: format!("line {number}: {cause}"), forbids_creation })
    }
}

/// Returns the path of the record, the hidden backup copy of a link file. For `app.db` it is
/// `.app.db.dqlite`, which `rm app.db*` does not match.
pub fn record_path(link: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(link.file_name().unwrap_or_default());
    name.push(".dqlite");
    link.with_file_name(name)
}

/// Returns whether a file name is a URI with `vfs=dqlite`. An SQLite that has URIs turned off passes such a
/// name to the VFS as an ordinary path.
pub fn is_uri(name: &[u8]) -> bool {
    let query =
        name.strip_prefix(SCHEME.as_bytes()).and_then(|rest| rest.splitn(2, |&byte| byte == b'?').nth(1));
    query.is_some_and(|query| {
        query.split(|&byte| byte == b'&').any(|pair| pair.strip_prefix(b"vfs=") == Some(VFS_NAME.as_bytes()))
    })
}

/// Returns the URI in a file name: either the whole name, or its last path component. The latter is the form
/// of the path that SQLite reports for a URI.
pub fn uri_in(name: &[u8]) -> Option<&[u8]> {
    let last_part = name.rsplit(|&byte| byte == b'/').next().unwrap_or(name);
    [name, last_part].into_iter().find(|text| is_uri(text))
}

/// Parsed URI of a database, with its `%XX` escapes decoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uri {
    /// Name of the database in its cluster.
    pub name: String,
    /// Names and values of the query parameters, in their original order.
    pub parameters: Vec<(String, String)>,
}

impl Uri {
    /// Parses the content of a link file. The error message names the offending line.
    pub fn from_link(content: &[u8]) -> Result<Uri, String> {
        if content.len() > LINK_BYTES_MAX {
            return Err(format!("a link file has at most {LINK_BYTES_MAX} bytes"));
        }
        let text = text_of(content);
        let mut lines = lines_of(&text);
        let (number, line) = lines.next().unwrap_or((1, ""));
        if let Some((number, _)) = lines.next() {
            return Err(format!("line {number}: a link file has one line, apart from comments after #"));
        }
        Uri::from_line(line).map_err(|cause| format!("line {number}: {cause}"))
    }

    fn from_line(line: &str) -> Result<Uri, String> {
        if line.contains(char::REPLACEMENT_CHARACTER) {
            return Err("a link file must be UTF-8 or UTF-16".into());
        }
        if line.contains(char::is_control) {
            return Err("a link file has one line, without control characters".into());
        }
        let mut uri = Uri::parse(line)?;
        for (name, value) in &mut uri.parameters {
            if let Some(documented) = units::respelled(name, value) {
                *value = documented;
            }
        }
        match uri.parameter("vfs") {
            Some(VFS_NAME) => Ok(uri),
            _ => Err(format!("the URI in a link file needs vfs={VFS_NAME}")),
        }
    }

    /// Parses a URI by the rules of SQLite.
    pub fn parse(text: &str) -> Result<Uri, String> {
        let rest = text.strip_prefix(SCHEME).ok_or("a URI begins with file:")?;
        let rest = rest.split('#').next().unwrap_or(rest);
        let (mut path, query) = rest.split_once('?').unwrap_or((rest, ""));
        if let Some(after) = path.strip_prefix("//") {
            let (host, absolute) = after.split_at(after.find('/').unwrap_or(after.len()));
            if !matches!(host, "" | "localhost") {
                return Err(
                    "addresses belong into the parameters: file:NAME?vfs=dqlite&servers=HOST:PORT".into()
                );
            }
            path = absolute;
        }
        let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let parameters = pairs
            .filter(|(name, _)| !name.is_empty())
            .map(|(name, value)| Ok((decode(name)?, decode(value)?)))
            .collect::<Result<_, String>>()?;
        Ok(Uri { name: decode(path)?, parameters })
    }

    /// Returns the value of the first parameter with this name.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.pairs().find(|(other, _)| *other == name).map(|(_, value)| value)
    }

    /// Sets the value of a parameter, and adds the parameter if it is missing.
    pub fn set(&mut self, name: &str, value: &str) {
        match self.parameters.iter_mut().find(|(other, _)| other == name) {
            Some((_, old)) => *old = value.into(),
            None => self.parameters.push((name.into(), value.into())),
        }
    }

    /// Returns the names and values of the parameters.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.parameters.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

impl fmt::Display for Uri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}", utf8_percent_encode(&self.name, ESCAPED_IN_NAME))?;
        for (position, (name, value)) in self.pairs().enumerate() {
            let separator = if position == 0 { '?' } else { '&' };
            let [name, value] = [name, value].map(|text| utf8_percent_encode(text, ESCAPED));
            write!(f, "{separator}{name}={value}")?;
        }
        Ok(())
    }
}

/// Decodes `%XX` escapes. As in SQLite, a percent sign that is not followed by two hexadecimal digits stands
/// for itself.
fn decode(text: &str) -> Result<String, String> {
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) if !decoded.contains('\0') => Ok(decoded.into_owned()),
        _ => Err(format!("{text} is not UTF-8, or contains %00")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str = "file:app?vfs=dqlite&servers=a:1,[::1]:2";

    #[test]
    fn a_link_file_may_be_saved_by_any_editor() {
        for (before, after) in [("", ""), ("", "\n"), ("\u{feff}", "\r\n"), ("\n ", " \n\n")] {
            let content = format!("{before}{LINE}{after}");
            assert!(is_link(content.as_bytes()));
            assert_eq!(Uri::from_link(content.as_bytes()).unwrap().to_string(), LINE);
        }
        assert!(!is_link(b"SQLite format 3\0") && !is_link(b""));
    }

    #[test]
    fn other_text_with_a_comment_is_no_link() {
        assert!(!is_link(b"# settings\nfile: app.db\n"));
        assert!(!is_link(format!("#!/bin/sh\nsqlite3 '{LINE}'").as_bytes()));
    }

    #[test]
    fn a_wrong_link_file_is_refused() {
        let two_lines = format!("{LINE}\n{LINE}");
        let long = format!("{LINE}{}", ",a:1".repeat(LINK_BYTES_MAX));
        for content in
            [&two_lines, &long, "file:app?servers=a:1", "file://a:1/app?vfs=dqlite", "file:%00?vfs=dqlite"]
        {
            assert!(Uri::from_link(content.as_bytes()).is_err(), "{content}");
        }
    }

    #[test]
    fn a_link_file_escapes_all_but_the_signs_of_paths_and_addresses() {
        let text = "aZ0-._~/:,@[] !\"#$%&'()*+;<=>?\\^`{|}ä";
        let escaped = "%20%21%22%23%24%25%26%27%28%29%2A%2B%3B%3C%3D%3E%3F%5C%5E%60%7B%7C%7D%C3%A4";
        let uri = Uri { name: text.into(), parameters: vec![("key".into(), text.into())] };
        assert_eq!(uri.to_string(), format!("file:aZ0-._~%2F:,@[]{escaped}?key=aZ0-._~/:,@[]{escaped}"));
    }

    #[test]
    fn any_text_survives_a_link_file() {
        for text in ["//a b", "a?b#c&d=e", "100%", "%41", "ä\n"] {
            let parameters = vec![("vfs".into(), "dqlite".into()), ("cert".into(), text.into())];
            let uri = Uri { name: text.into(), parameters };
            assert_eq!(Uri::from_link(uri.to_string().as_bytes()).as_ref(), Ok(&uri));
            assert!(Typo::find(uri.to_string().as_bytes()).is_none());
            assert!(is_uri(uri.to_string().as_bytes()));
        }
        assert_eq!(Uri::parse("file:///a%2%41#b").unwrap().name, "/a%2A");
        assert!(!is_uri(b"file:app?vfs=dqlite2") && !is_uri(b"app?vfs=dqlite"));
    }
}
