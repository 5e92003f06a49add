//! Represents the access rights of a TLS client, and parses and prints their text form.
//!
//! An operator gives rights to a DNS name in a client's certificate, so that several applications can share a
//! cluster without reaching each other's data. There are five levels, and each includes those before it:
//!
//! * `dump` allows copying a database, as a backup does.
//! * `read-only` allows SQL queries.
//! * `read-write` allows SQL that writes.
//! * `write-pages` allows committing raw database pages, for clients that run their own SQLite.
//! * `admin` allows everything, including changes of the cluster's membership.
//!
//! Every level but `admin` can be limited to databases whose names match a pattern. The text form is:
//!
//! ```text
//! rights   "none", or grants with spaces between them
//! grant    RIGHT for all databases, or RIGHT:PATTERN,... for those that match
//! pattern  name of a database, in which * stands for any bytes and %XX for one byte
//! ```
//!
//! For example, `write-pages:shop,shop-* read-only:catalog` lets a client write to `shop` and `shop-eu`, and
//! read `catalog`. If several grants match a database, the highest level applies. [`super::permission`] says
//! which request needs which right.

use std::fmt;
use std::str::FromStr;

use percent_encoding::percent_decode_str;

use super::access::Access;
use crate::config::LIMITS_DATABASE;
use crate::lock_database::locked_database;

/// The words by which a client's error says that a server has accepted its certificate, but has no rights on
/// record for it. The server ends the TLS handshake with an alert then, so there is no failure code.
pub const GIVES_NO_RIGHTS: &str = "gives no rights to the certificate of this side";

/// Text form of the rights of a client that may do nothing, and is refused.
const NONE: &str = "none";

/// A level of access to a database. Each level includes the levels before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// The client may copy the database, as a backup does.
    Dump,
    /// The client may read the database, with SQL or page by page.
    ReadOnly,
    /// The client may write to the database with SQL.
    ReadWrite,
    /// The client may write raw pages, as a client with its own SQLite does.
    WritePages,
    /// The client may do everything. This right is never limited to some databases.
    Admin,
}

impl Right {
    /// All rights, from the lowest to the highest.
    pub const ALL: [Right; 5] =
        [Right::Dump, Right::ReadOnly, Right::ReadWrite, Right::WritePages, Right::Admin];

    /// Returns the name that users write, such as `read-only`.
    pub fn name(self) -> &'static str {
        if self == Right::WritePages { "write-pages" } else { self.in_sql().name() }
    }

    /// Returns the level of access that this right gives to SQL statements.
    pub fn in_sql(self) -> Access {
        match self {
            Right::Dump => Access::Dump,
            Right::ReadOnly => Access::ReadOnly,
            Right::ReadWrite | Right::WritePages => Access::ReadWrite,
            Right::Admin => Access::Admin,
        }
    }
}

impl FromStr for Right {
    type Err = String;

    fn from_str(name: &str) -> Result<Right, String> {
        let found = Right::ALL.into_iter().find(|right| right.name() == name);
        found.ok_or_else(|| "the rights are admin, read-write, read-only or dump, and write-pages".into())
    }
}

/// A pattern for database names, in which `*` stands for any bytes and `%XX` for one byte.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pattern {
    text: String,
    /// The literal bytes before, between and after the stars. The list has at least one element.
    parts: Vec<Vec<u8>>,
}

impl Pattern {
    /// Parses one pattern. The error is a message for the user.
    pub fn parse(text: &str) -> Result<Pattern, String> {
        if text.is_empty() {
            return Err("the name of a database is missing, as in read-only:shop,blog".into());
        }
        // A `=` is probably the start of a second client's rights. `?` and `[` are shell wildcards, which
        // would never match here.
        if let Some(sign) = text.chars().find(|sign| "=?[".contains(*sign) || sign.is_ascii_control()) {
            let code = u32::from(sign);
            return Err(format!("{text:?} has {sign:?}: only * is a wildcard. In a name, write %{code:02X}"));
        }
        let parts = text.split('*').map(unescape).collect::<Option<_>>();
        let parts = parts.ok_or_else(|| format!("in {text:?}, % needs two hexadecimal digits, as in %25"))?;
        Ok(Pattern { text: text.into(), parts })
    }

    /// Returns whether the pattern matches the whole name.
    pub fn matches(&self, name: &[u8]) -> bool {
        let [first, between @ .., last] = &self.parts[..] else { return self.parts[0] == name };
        let rest = name.strip_prefix(&first[..]).and_then(|rest| rest.strip_suffix(&last[..]));
        let Some(mut rest) = rest else { return false };
        for part in between.iter().filter(|part| !part.is_empty()) {
            let Some(at) = rest.windows(part.len()).position(|found| found == part) else { return false };
            rest = &rest[at + part.len()..];
        }
        true
    }
}

/// Decodes `%XX` escapes. Returns `None` if a percent sign begins no escape.
fn unescape(text: &str) -> Option<Vec<u8>> {
    let plain: Vec<u8> = percent_decode_str(text).collect();
    // Each escape shortens the text by two bytes, whereas a stray percent sign stays as it is.
    (plain.len() + 2 * text.matches('%').count() == text.len()).then_some(plain)
}

/// The access rights of a client, which may be limited to some databases.
///
/// Rights are parsed from a text that names a right: `dump`, `read-only`, `read-write`, `write-pages` or
/// `admin`. A colon and a list of names after the right limit it to those databases. In a name, `*` stands
/// for any text, and `%20` for a space. Spaces separate several rights, as in
/// `write-pages:shop,shop-* read-only:catalog`. The default is `none`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rights {
    /// The right for all databases, which also covers the information about the node.
    everywhere: Option<Right>,
    /// Higher rights for some databases. The list is sorted, so that equal grants compare equal in whichever
    /// order they were written.
    limited: Vec<(Right, Pattern)>,
}

impl Rights {
    /// All rights. Without TLS, every client has these.
    #[doc(hidden)]
    pub const ADMIN: Rights = Rights { everywhere: Some(Right::Admin), limited: Vec::new() };

    /// Returns the client's right for a database. A database that holds a lock of `dqlite run --lock` has the
    /// rights of the database that it locks. Only `admin` may write to the database with the size limits.
    #[doc(hidden)]
    pub fn on(&self, database: &[u8]) -> Option<Right> {
        let database = locked_database(database).unwrap_or(database);
        let greatest = self.limited.iter().rev().find(|(_, pattern)| pattern.matches(database));
        let right = greatest.map(|(right, _)| *right).max(self.everywhere)?;
        let is_protected = right != Right::Admin && database == LIMITS_DATABASE.as_bytes();
        Some(if is_protected { right.min(Right::ReadOnly) } else { right })
    }

    /// Returns the right that the client has for all databases, if any.
    #[doc(hidden)]
    pub fn everywhere(&self) -> Option<Right> {
        self.everywhere
    }

    /// Returns the highest right that the client has for any database, or `None` if the client has no rights.
    #[doc(hidden)]
    pub fn greatest(&self) -> Option<Right> {
        self.limited.last().map(|(right, _)| *right).max(self.everywhere)
    }

    /// Returns whether the client has no rights at all.
    pub(crate) fn is_none(&self) -> bool {
        self.greatest().is_none()
    }

    /// Returns whether these rights allow everything that `other` allows. The test is approximate, and meant
    /// only for hints: it treats an escaped star (`%2A`) like a wildcard.
    pub(crate) fn includes(&self, other: &Rights) -> bool {
        let has = |(right, pattern): &(Right, Pattern)| self.on(&pattern.parts.join(&b'*')) >= Some(*right);
        self.everywhere >= other.everywhere && other.limited.iter().all(has)
    }

    /// Returns a pattern that is probably a typing mistake, because it contains quotes, a separator or the
    /// name of a right.
    pub(crate) fn mistyped_database(&self) -> Option<&str> {
        let is_stray = |sign: char| sign.is_whitespace() || "\"';\u{200b}\u{201c}\u{201d}".contains(sign);
        let has_right =
            |text: &str| text.split_once(':').is_some_and(|(word, _)| word.parse::<Right>().is_ok());
        let mut texts = self.limited.iter().map(|(_, pattern)| &*pattern.text);
        texts.find(|text| text.contains(is_stray) || has_right(text))
    }

    /// Adds the rights in `other` to these rights.
    #[doc(hidden)]
    pub fn add(&mut self, other: &Rights) {
        self.everywhere = self.everywhere.max(other.everywhere);
        self.limited.extend_from_slice(&other.limited);
        self.limited.retain(|(right, _)| Some(*right) > self.everywhere);
        self.limited.sort();
        self.limited.dedup();
    }
}

impl From<Access> for Rights {
    fn from(access: Access) -> Rights {
        let everywhere = Right::ALL.into_iter().find(|right| right.in_sql() == access);
        Rights { everywhere, limited: Vec::new() }
    }
}

impl FromStr for Rights {
    type Err = String;

    fn from_str(text: &str) -> Result<Rights, String> {
        let mut rights = Rights::default();
        if text.trim_ascii() == NONE {
            return Ok(rights);
        }
        for grant in text.trim_ascii().split([' ', '\t']).filter(|grant| !grant.is_empty()) {
            rights.add(&parse_grant(grant)?);
        }
        match rights.greatest() {
            Some(_) => Ok(rights),
            None => Err("the rights are missing, as in reports=read-only".into()),
        }
    }
}

fn parse_grant(text: &str) -> Result<Rights, String> {
    let Some((right, patterns)) = text.split_once(':') else {
        return Ok(Rights { everywhere: Some(text.parse()?), limited: Vec::new() });
    };
    let right = right.parse()?;
    if right == Right::Admin {
        return Err("admin is for the whole cluster. The greatest right to a database is write-pages".into());
    }
    let limited = patterns.split(',').map(|pattern| Ok((right, Pattern::parse(pattern)?)));
    Ok(Rights { everywhere: None, limited: limited.collect::<Result<_, String>>()? })
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut grants: Vec<String> = self.everywhere.iter().map(|right| right.name().into()).collect();
        for same in self.limited.chunk_by(|one, other| one.0 == other.0) {
            let patterns: Vec<&str> = same.iter().map(|(_, pattern)| &*pattern.text).collect();
            grants.push(format!("{}:{}", same[0].0.name(), patterns.join(",")));
        }
        if grants.is_empty() { f.write_str(NONE) } else { f.write_str(&grants.join(" ")) }
    }
}

/// Parses `NAME=RIGHTS`, as in `reports = read-only`. Returns the certificate's name in lower case, and its
/// rights.
pub fn parse_named(text: &str) -> Result<(String, Rights), String> {
    let (name, rights) = text.split_once('=').ok_or("expected NAME=RIGHTS")?;
    Ok((name.trim_ascii().to_ascii_lowercase(), rights.parse()?))
}

/// Fails if `name` is empty, or has characters that no DNS name in a certificate can have.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_in_dns_names = |byte: u8| byte.is_ascii_alphanumeric() || b"-._*".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_in_dns_names) {
        return Err(format!("{name:?} is no DNS name, so no certificate has it: expected NAME=RIGHTS"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rights(text: &str) -> Rights {
        text.parse().unwrap()
    }

    #[test]
    fn a_pattern_matches_whole_names() {
        for (pattern, matching, others) in [
            ("shop", &["shop"][..], &["Shop", "shop2", "myshop", "sho", "", "shop*"][..]),
            ("shop-*", &["shop-", "shop-a/b"], &["shop", "a-shop-b"]),
            ("*.db", &[".db", "a.db.db"], &["a.db2", "adb"]),
            ("ab*ba", &["abba", "ab-ba"], &["aba"]),
            ("a*b**c*d", &["abcd", "a-c-b-c-d"], &["acbd", "abc"]),
            ("a%20b%2A%25", &["a b*%"], &["a bx%", "a%20b%2A%25"]),
        ] {
            let rights = rights(&format!("dump:{pattern}"));
            assert!(matching.iter().all(|name| rights.on(name.as_bytes()).is_some()), "{pattern}");
            assert!(others.iter().all(|name| rights.on(name.as_bytes()).is_none()), "{pattern}");
        }
    }

    #[test]
    fn the_greatest_grant_that_matches_counts() {
        let mixed = rights(" write-pages:shop  read-only:s*,catalog\tdump ");
        let found = ["shop", "stock", "other"].map(|name| mixed.on(name.as_bytes()).unwrap());
        assert_eq!(found, [Right::WritePages, Right::ReadOnly, Right::Dump]);
        assert_eq!(mixed.to_string(), "dump read-only:catalog,s* write-pages:shop");
        assert_eq!(rights(&mixed.to_string()), mixed);
        assert_eq!(rights("none").greatest(), None);
        assert!(Access::ALL.into_iter().all(|access| rights(access.name()) == access.into()));
    }

    #[test]
    fn spaces_around_the_sign_belong_to_no_name() {
        assert_eq!(parse_named(" Reports = read-only "), Ok(("reports".into(), Access::ReadOnly.into())));
    }

    #[test]
    fn a_mistake_never_gives_rights() {
        for (text, cause) in [
            ("a", "NAME=RIGHTS"),
            ("=dump", "no DNS name"),
            ("a b=dump", "no DNS name"),
            ("a,b=dump", "no DNS name"),
            ("a=", "missing"),
            ("a=all", "the rights are"),
            ("a=dump none", "the rights are"),
            ("a=dump :shop", "the rights are"),
            ("a=dump: shop", "database is missing"),
            ("a=dump:shop, admin", "database is missing"),
            ("a=dump:shop,b=dump", "%3D"),
            ("a=dump:shop?", "only *"),
            ("a=dump:100%", "hexadecimal"),
            ("a=dump:%25%2x", "hexadecimal"),
            ("a=admin:shop", "whole cluster"),
        ] {
            let error = parse_named(text).and_then(|(name, _)| check_name(&name)).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
