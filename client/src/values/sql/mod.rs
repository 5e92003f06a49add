//! Splits SQL text into statements and classifies them, without parsing them fully.
//!
//! The client has no SQLite of its own, but it must know what a statement does before it sends the statement.
//! If a request fails, the client needs to know whether the request could have committed something, because
//! such a request must not be retried blindly. It also needs to know whether a statement opens a transaction
//! or changes the state of its connection. In addition, the interactive shell of the `dqlite` command needs
//! to find the end of a statement in the typed input.
//!
//! [`outline`] answers these questions with a summary, the [`SqlOutline`]. It splits the text into tokens by
//! SQLite's rules, and looks at a few keywords. For text that SQLite would reject, the summary can be
//! arbitrary, which is harmless because the server refuses that text.
//!
//! The submodule `kind` lists the kinds of statements, and `pragma` classifies PRAGMA statements.

mod kind;
mod pragma;

use crate::sql_tokens::{SqlToken, is_one_of, next_token};
pub(crate) use kind::SqlKind;
pub(crate) use pragma::ParsedPragma;

/// Says whether a statement controls transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Control {
    /// The statement neither begins nor ends a transaction or a savepoint.
    #[default]
    None,
    /// The statement creates, releases or rolls back to a savepoint. Outside a transaction, SAVEPOINT begins
    /// one.
    Savepoint,
    /// The statement begins or ends a transaction: BEGIN, COMMIT or ROLLBACK.
    Boundary,
}

/// Summary of what SQL text does. Unless stated otherwise, a flag is set if any statement of the text has the
/// property.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SqlOutline {
    /// Number of statements.
    pub statements: usize,
    /// Whether all statements only read.
    pub only_reads: bool,
    /// Whether and how the text controls transactions.
    pub control: Control,
    /// Whether a statement has a RETURNING clause.
    pub returning: bool,
    /// Whether a statement can return rows.
    pub yields_rows: bool,
    /// Whether a statement changes the state of the connection: a setting, an attached database or a
    /// temporary table.
    pub keeps_state: bool,
    /// Kind of the last statement.
    pub(crate) kind: SqlKind,
    /// Whether a statement is an INSERT, REPLACE, UPDATE or DELETE.
    pub(crate) changes_rows: bool,
    /// Whether a statement calls `changes()`.
    pub(crate) reads_changes: bool,
    /// Whether a statement calls `last_insert_rowid()`.
    pub(crate) reads_row_id: bool,
    /// Whether a statement fails or has no effect inside a transaction.
    pub(crate) needs_autocommit: bool,
    /// Whether a statement is a PRAGMA whose result may have no columns. C dqlite refuses to run such a
    /// statement as a query.
    pub(crate) may_lack_columns: bool,
}

impl SqlOutline {
    /// Whether the text can share a request with its neighbours in a transaction, because the client has
    /// nothing to record or to check between them.
    fn is_plain(&self) -> bool {
        matches!(self.kind, SqlKind::Change | SqlKind::Other)
            && self.control == Control::None
            && !(self.yields_rows || self.keeps_state || self.needs_autocommit)
            && !(self.reads_changes || self.reads_row_id)
    }
}

/// Keywords that can appear between CREATE and the name of the new object.
const BEFORE_NAME: [&str; 9] =
    ["TABLE", "VIEW", "TRIGGER", "INDEX", "VIRTUAL", "UNIQUE", "IF", "NOT", "EXISTS"];

/// Maps the main keyword of a statement to its kind.
const KINDS: [(&str, SqlKind); 16] = [
    ("SELECT", SqlKind::Read),
    ("VALUES", SqlKind::Read),
    ("INSERT", SqlKind::Change),
    ("REPLACE", SqlKind::Change),
    ("UPDATE", SqlKind::Change),
    ("DELETE", SqlKind::Change),
    ("BEGIN", SqlKind::Begin),
    ("COMMIT", SqlKind::Commit),
    ("END", SqlKind::Commit),
    ("ROLLBACK", SqlKind::Rollback),
    ("SAVEPOINT", SqlKind::Savepoint),
    ("RELEASE", SqlKind::Release),
    ("ATTACH", SqlKind::Attach),
    ("DETACH", SqlKind::Detach),
    ("DROP", SqlKind::Drop),
    ("VACUUM", SqlKind::Vacuum),
];

/// Splits SQL text into statements, and returns a summary of what they do.
pub fn outline(sql: &str) -> SqlOutline {
    let mut all = SqlOutline { only_reads: true, ..SqlOutline::default() };
    let mut text = sql.as_bytes();
    while let Some(first) = first_word(&mut text) {
        all.statements += 1;
        add_statement(&mut all, first, &mut text);
    }
    all
}

/// Splits SQL text after the semicolon that ends its first statement. Returns `None` if the text has no
/// complete statement.
pub fn split_first(sql: &str) -> Option<(&str, &str)> {
    let mut text = sql.as_bytes();
    let first = first_word(&mut text)?;
    let is_complete = add_statement(&mut SqlOutline::default(), first, &mut text);
    is_complete.then(|| sql.split_at(sql.len() - text.len()))
}

/// Consumes the first token of the next statement, skipping empty statements. Returns an empty slice if that
/// token is not a word.
fn first_word<'a>(text: &mut &'a [u8]) -> Option<&'a [u8]> {
    loop {
        match next_token(text)? {
            SqlToken::Semicolon => {}
            SqlToken::Word(first) => return Some(first),
            SqlToken::Other(_) => return Some(b""),
        }
    }
}

/// Returns the first two words of SQL text in upper case. They tell what kind of statement it is.
pub fn first_words(sql: &str) -> [String; 2] {
    let mut text = sql.as_bytes();
    [(); 2].map(|()| match next_token(&mut text) {
        Some(SqlToken::Word(word)) => String::from_utf8_lossy(word).to_ascii_uppercase(),
        _ => String::new(),
    })
}

/// Returns whether SQL text has a parameter, such as `?` or `:name`.
pub fn has_parameters(sql: &str) -> bool {
    let mut text = sql.as_bytes();
    std::iter::from_fn(|| next_token(&mut text)).any(|token| b"?:@$#".contains(&token.text()[0]))
}

/// Returns the main keyword of a statement. This is `first`, unless the statement starts with EXPLAIN or a
/// WITH clause. In that case `text` is advanced past the main keyword.
fn command<'a>(first: &'a [u8], text: &mut &'a [u8]) -> &'a [u8] {
    let mut command = first;
    let mut rest = *text;
    while is_one_of(command, &["EXPLAIN", "QUERY", "PLAN"]) {
        let Some(SqlToken::Word(word)) = next_token(&mut rest) else { break };
        command = word;
        *text = rest;
    }
    if !is_one_of(command, &["WITH"]) {
        return command;
    }
    // The main keyword follows the closing parenthesis of the last subquery. A closing parenthesis that is
    // followed by AS ends only a list of columns.
    let mut depth = 0;
    let mut after_parentheses = false;
    while let Some(token) = next_token(&mut rest) {
        match token {
            SqlToken::Semicolon => break,
            SqlToken::Word(word) if after_parentheses && !is_one_of(word, &["AS"]) => {
                *text = rest;
                return word;
            }
            SqlToken::Other(b"(") => depth += 1,
            SqlToken::Other(b")") => depth -= 1,
            _ => {}
        }
        after_parentheses = depth == 0 && matches!(token, SqlToken::Other(b")"));
    }
    command
}

/// Facts about the tokens that follow the main keyword of a statement.
#[derive(Default)]
struct Body {
    /// Whether a semicolon ends the statement.
    is_complete: bool,
    /// Whether the statement creates an object in the `temp` schema.
    creates_temporary: bool,
    names_temp: bool,
    has_to: bool,
    returning: bool,
    calls_changes: bool,
    calls_row_id: bool,
}

/// Consumes the rest of a statement after its main keyword. `creates` says whether that keyword is CREATE.
fn read_body(creates: bool, text: &mut &[u8]) -> Body {
    let mut body = Body::default();
    // The body of a trigger contains semicolons. The statement ends only with the tokens `;`, `END` and `;`.
    let mut is_trigger = false;
    let mut after_end = false;
    let mut may_name_trigger = creates;
    let mut is_before_name = creates;
    let mut is_after_name = false;
    let mut previous = None;
    while let Some(token) = next_token(text) {
        let follows = |name| previous.is_some_and(|previous: SqlToken| is_one_of(previous.name(), &[name]));
        let word = if let SqlToken::Word(word) = token { word } else { &[] };
        match token {
            SqlToken::Semicolon if !is_trigger || after_end => {
                body.is_complete = true;
                break;
            }
            // CREATE TABLE temp.name
            SqlToken::Other(b".") => body.creates_temporary |= is_after_name && follows("TEMP"),
            SqlToken::Other(b"(") => {
                body.calls_changes |= follows("CHANGES") && next_is_closing(text);
                body.calls_row_id |= follows("LAST_INSERT_ROWID");
            }
            _ => {}
        }
        after_end = matches!(previous, Some(SqlToken::Semicolon)) && is_one_of(word, &["END"]);
        // CREATE TRIGGER, or CREATE TEMP TRIGGER.
        let is_temporary = creates && previous.is_none() && is_one_of(word, &["TEMP", "TEMPORARY"]);
        is_trigger |= may_name_trigger && is_one_of(word, &["TRIGGER"]);
        may_name_trigger &= is_temporary;
        is_after_name = is_before_name && !is_one_of(word, &BEFORE_NAME);
        is_before_name &= !is_after_name;
        body.creates_temporary |= is_temporary;
        body.names_temp |= is_one_of(token.name(), &["TEMP"]);
        body.has_to |= is_one_of(word, &["TO"]);
        body.returning |= is_one_of(word, &["RETURNING"]);
        previous = Some(token);
    }
    body
}

/// Whether the next token is a closing parenthesis. If not, `changes(` may be a table name with a list of
/// columns.
fn next_is_closing(mut text: &[u8]) -> bool {
    matches!(next_token(&mut text), Some(SqlToken::Other(b")")))
}

/// Consumes the rest of the statement that starts with the word `first`, and adds its properties to `all`.
/// Returns whether a semicolon ends the statement.
fn add_statement<'a>(all: &mut SqlOutline, first: &'a [u8], text: &mut &'a [u8]) -> bool {
    let command = command(first, text);
    let pragma = if is_one_of(command, &["PRAGMA"]) { ParsedPragma::after_keyword(text) } else { None };
    let creates = is_one_of(command, &["CREATE"]);
    let body = read_body(creates, text);
    let known = KINDS.iter().find(|(keyword, _)| is_one_of(command, &[keyword]));
    let named = known.map_or(SqlKind::Other, |(_, kind)| *kind);
    let explains = is_one_of(first, &["EXPLAIN"]);
    // SQLite applies some PRAGMA settings even if EXPLAIN precedes them.
    all.keeps_state |= pragma.as_ref().is_some_and(ParsedPragma::may_change_connection);
    let pragma = if explains { None } else { pragma };
    all.kind = match (named, &pragma) {
        _ if explains => SqlKind::Read,
        (_, Some(pragma)) => pragma.kind(),
        (SqlKind::Rollback, _) if body.has_to => SqlKind::Other,
        _ if body.creates_temporary => SqlKind::CreateTemporary,
        (kind, _) => kind,
    };
    all.only_reads &= all.kind == SqlKind::Read;
    all.returning |= body.returning;
    all.yields_rows |=
        pragma.as_ref().map_or(all.kind == SqlKind::Read || body.returning, ParsedPragma::yields_rows);
    all.may_lack_columns |= pragma.as_ref().is_some_and(ParsedPragma::may_lack_columns);
    all.keeps_state |= matches!(all.kind, SqlKind::CreateTemporary | SqlKind::Attach | SqlKind::Detach);
    // `ANALYZE temp` also creates a temporary table.
    all.keeps_state |= body.names_temp && is_one_of(command, &["ANALYZE"]);
    all.changes_rows |= all.kind == SqlKind::Change;
    // Functions in a CREATE statement, such as in the body of a trigger, are called only later.
    all.reads_changes |= body.calls_changes && !creates;
    all.reads_row_id |= body.calls_row_id && !creates;
    all.needs_autocommit |= matches!(all.kind, SqlKind::Vacuum | SqlKind::Detach)
        || pragma.as_ref().is_some_and(ParsedPragma::needs_autocommit);
    if matches!(all.kind, SqlKind::Begin | SqlKind::Commit | SqlKind::Rollback) {
        all.control = Control::Boundary;
    } else if all.control == Control::None
        && !explains
        && matches!(named, SqlKind::Savepoint | SqlKind::Release | SqlKind::Rollback)
    {
        all.control = Control::Savepoint;
    }
    body.is_complete
}

/// Splits SQL text into its statements, and returns each with its outline.
pub(crate) fn statements(mut sql: &str) -> impl Iterator<Item = (&str, SqlOutline)> {
    std::iter::from_fn(move || {
        let statement;
        (statement, sql) = split_first(sql).unwrap_or((sql, ""));
        Some((statement, outline(statement))).filter(|(_, outline)| outline.statements > 0)
    })
}

/// Splits SQL text into the pieces that are sent as one request each inside a transaction. A piece is a
/// single statement, or a run of statements that return no rows and do not change the state of the
/// connection.
pub(crate) fn pieces(sql: &str) -> Vec<(&str, SqlOutline)> {
    let mut pieces = Vec::<(&str, SqlOutline)>::new();
    let mut end = 0;
    for (statement, outline) in statements(sql) {
        end += statement.len();
        match pieces.last_mut() {
            Some((text, run)) if run.is_plain() && outline.is_plain() => {
                *text = &sql[end - statement.len() - text.len()..end];
                run.statements += 1;
                run.changes_rows |= outline.changes_rows;
            }
            _ => pieces.push((statement, outline)),
        }
    }
    pieces
}

/// Whether a statement contains this name without a schema before it.
pub(crate) fn has_unqualified_name(sql: &str, name: &str) -> bool {
    let mut text = sql.as_bytes();
    let mut is_qualified = false;
    while let Some(token) = next_token(&mut text) {
        if !is_qualified && is_one_of(token.name(), &[name]) {
            return true;
        }
        is_qualified = matches!(token, SqlToken::Other(b"."));
    }
    false
}

/// Whether a statement contains a `*` that stands for all columns.
pub(crate) fn has_wildcard(sql: &str) -> bool {
    let mut text = sql.as_bytes();
    let mut may_follow = false;
    std::iter::from_fn(|| next_token(&mut text)).any(|token| {
        let is_wildcard = may_follow && token.text() == b"*";
        may_follow = is_one_of(token.text(), &["SELECT", "DISTINCT", "ALL", "RETURNING", ",", "."]);
        is_wildcard
    })
}

/// Returns the name of the object that a CREATE statement creates, without its schema.
pub(crate) fn created_name(sql: &str) -> &[u8] {
    let mut text = sql.as_bytes();
    let mut tokens = std::iter::from_fn(|| next_token(&mut text)).skip_while(|token| match token {
        SqlToken::Word(word) => {
            is_one_of(word, &BEFORE_NAME) || is_one_of(word, &["CREATE", "TEMP", "TEMPORARY"])
        }
        SqlToken::Semicolon => true,
        SqlToken::Other(_) => *token.name() == *b"" || is_one_of(token.name(), &["TEMP"]),
    });
    tokens.next().map_or(&[], SqlToken::name)
}

/// Whether a statement is a BEGIN without DEFERRED, IMMEDIATE or EXCLUSIVE.
pub(crate) fn is_plain_begin(sql: &str) -> bool {
    let mut text = sql.as_bytes();
    let tokens = std::iter::from_fn(|| next_token(&mut text));
    let mut words = tokens.filter(|token| !matches!(token, SqlToken::Semicolon));
    let mut next_is = |keyword| words.next().map(|word| is_one_of(word.name(), &[keyword]));
    next_is("BEGIN") == Some(true) && next_is("TRANSACTION") != Some(false) && words.count() <= 1
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;
