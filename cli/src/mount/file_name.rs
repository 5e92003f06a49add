//! Spelling of the names in the directory of databases.
//!
//! ```text
//! app            link to a new private name of the database "app"
//! @5f3a@app      private name: the main file of one connection. Its WAL and index end with -wal and -shm
//! a%2Fb          the database "a/b". An escape also spells a leading @, and the - of a final -shm
//! ```

use percent_encoding::percent_decode_str;

const JOURNAL_SUFFIX: &str = "-journal";
const WAL_SUFFIX: &str = "-wal";
const INDEX_SUFFIX: &str = "-shm";

/// One of the files of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Main,
    Wal,
    Index,
}

/// Meaning of a name.
#[derive(Debug, PartialEq, Eq)]
pub struct FileName {
    /// Name of the database in the cluster.
    pub database: String,
    /// Number in a private name.
    pub token: Option<u64>,
    pub part: Part,
}

/// Returns the meaning of a name, or `None` if no file can have it.
pub fn parse(name: &str) -> Option<FileName> {
    let mut token = None;
    let mut rest = name;
    if let Some(private) = name.strip_prefix('@') {
        let (digits, after) = private.split_once('@')?;
        token = Some(u64::from_str_radix(digits, 16).ok()?);
        rest = after;
    }
    let mut part = Part::Main;
    if let Some(stem) = rest.strip_suffix(WAL_SUFFIX) {
        part = Part::Wal;
        rest = stem;
    } else if let Some(stem) = rest.strip_suffix(INDEX_SUFFIX) {
        part = Part::Index;
        rest = stem;
    }
    // Only connections have a WAL and an index, and none has a journal.
    if rest.is_empty() || suffix_start(rest).is_some() || token.is_none() && part != Part::Main {
        return None;
    }
    let database = percent_decode_str(rest).decode_utf8().ok()?.into_owned();
    (!database.contains('\0')).then_some(FileName { database, token, part })
}

/// Returns the name under which a database is listed.
pub fn public(database: &str) -> String {
    let has_escapes = *percent_decode_str(database).collect::<Vec<u8>>() != *database.as_bytes();
    let mut name = if has_escapes { database.replace('%', "%25") } else { database.into() };
    name = name.replace('/', "%2F");
    if let Some(start) = suffix_start(&name) {
        name.replace_range(start..=start, "%2D");
    }
    if name.starts_with('@') {
        name.replace_range(..1, "%40");
    } else if name == "." || name == ".." {
        name.replace_range(..1, "%2E");
    }
    name
}

/// Returns a private name of a database.
pub fn private(database: &str, token: u64) -> String {
    format!("@{token:x}@{}", public(database))
}

fn suffix_start(name: &str) -> Option<usize> {
    [JOURNAL_SUFFIX, WAL_SUFFIX, INDEX_SUFFIX]
        .iter()
        .find_map(|suffix| Some(name.strip_suffix(suffix)?.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_database_has_a_name_that_leads_back_to_it() {
        let plain = ["app", "app.db", "a@b", "100%", "wal", "ä b", "a-wal.db"];
        let odd =
            ["a/b", "/", "@a", "@1@a", "a-wal", "-shm", "a-journal", "a-wal-wal", ".", "..", "%41", "%/"];
        for database in plain {
            assert_eq!(public(database), database);
        }
        for database in plain.into_iter().chain(odd) {
            let meaning = |token, part| Some(FileName { database: database.into(), token, part });
            let name = public(database);
            assert!(!name.contains('/') && name != "." && name != "..", "{name}");
            assert_eq!(parse(&name), meaning(None, Part::Main), "{name}");
            for (suffix, part) in [("", Part::Main), ("-wal", Part::Wal), ("-shm", Part::Index)] {
                assert_eq!(parse(&(private(database, 171) + suffix)), meaning(Some(171), part));
            }
        }
    }

    #[test]
    fn the_companions_of_a_public_name_and_journals_do_not_exist() {
        for name in ["a-wal", "a-shm", "a-journal", "@1@a-journal", "@a", "@x@a", "@1@", "%00", "%FF"] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
