//! Kinds of statements, and the comparison of the keywords that tell them.

/// Kind of a statement, as far as it matters for the state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Kind {
    /// SELECT, VALUES, EXPLAIN, or a PRAGMA that changes nothing.
    #[default]
    Read,
    /// INSERT, REPLACE, UPDATE or DELETE.
    Change,
    /// PRAGMA that changes a setting of the connection.
    Setting,
    Begin,
    Commit,
    Rollback,
    Savepoint,
    Release,
    /// CREATE of a temporary table, view or trigger.
    CreateTemporary,
    Attach,
    Detach,
    Drop,
    Vacuum,
    Other,
}

pub(super) fn is_one_of(word: &[u8], keywords: &[&str]) -> bool {
    keywords.iter().any(|keyword| word.eq_ignore_ascii_case(keyword.as_bytes()))
}
