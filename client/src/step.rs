//! SQL text on its way to the server, and what the caller wants back.

use super::sql::{Outline, outline};
use super::value::Value;

/// Rows that a call waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Want {
    /// No rows: they are read and dropped.
    Nothing,
    /// The first frame. The caller reads the others or interrupts the statement.
    FirstFrame,
    Everything,
}

/// One statement, or several that return no rows.
#[derive(Clone, Copy)]
pub(crate) struct Step<'a> {
    pub(crate) sql: &'a str,
    pub(crate) outline: Outline,
    pub(crate) params: &'a [Value],
    pub(crate) want: Want,
    /// Whether the text is a piece of a batch, and so not worth preparing.
    pub(crate) is_piece: bool,
    /// Whether the client has added the statement by itself.
    pub(crate) is_implicit: bool,
}

impl<'a> Step<'a> {
    /// Returns a statement of the program.
    pub(crate) fn new(sql: &'a str, outline: Outline, params: &'a [Value], want: Want) -> Step<'a> {
        Step { sql, outline, params, want, is_piece: false, is_implicit: false }
    }

    /// Returns a piece of a batch.
    pub(crate) fn piece((sql, outline): (&'a str, Outline)) -> Step<'a> {
        Step { is_piece: true, ..Step::new(sql, outline, &[], Want::Nothing) }
    }

    /// Returns a statement that the client adds.
    pub(crate) fn implicit(sql: &'a str, want: Want) -> Step<'a> {
        Step { is_implicit: true, ..Step::new(sql, outline(sql), &[], want) }
    }
}
