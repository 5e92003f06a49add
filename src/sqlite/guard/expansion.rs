//! Predicts whether a SQL statement will take long to compile, by estimating its size after SQLite has
//! expanded it.
//!
//! SQLite compiles a statement by inserting a copy of each *definition* that the statement uses: each view,
//! common table expression, generated column and trigger. If twenty views each use the previous view twice, a
//! short SELECT from the last view expands to a million copies. SQLite cannot be interrupted while it makes
//! those copies, and it constantly takes the process-wide lock of its memory allocator, which slows down all
//! other statements. So the node must recognise such a statement in advance, in order to limit how many are
//! compiled at once.
//!
//! The *expanded size* of a text is its own length, plus the expanded size of a definition for each time that
//! the text mentions the definition's name. For example, if view `a` has 1,000 bytes, and view `b` has 100
//! bytes and mentions `a` twice, then `b` expands to 2,100 bytes. [`DefinitionSizes`] stores these sizes for
//! a database's schema.
//!
//! The estimate works on tokens and does not parse. It counts every occurrence of a name, even a column that
//! happens to be named like a view, so it can be too high.

use crate::config::LONG_COMPILATION_SIZE;
use crate::sqlite::tokens::{TokenKind, TokenScanner, name_hash};
use crate::sqlite::{Error, SqliteConnection, SqliteStep, SqliteValue};
use std::collections::{HashMap, HashSet};

/// The largest number of passes in which the sizes of definitions are added to the definitions that use them.
/// Each pass makes the sizes correct for one more level of nesting. If each definition comes after those that
/// it uses, one pass is enough for all levels.
const EXPANSION_PASSES: usize = 32;

/// The size at which estimates saturate, in bytes.
const SIZE_MAX: usize = 1 << 28;

/// The query that reads the definitions of a schema. Tables matter only if they may have generated columns.
const SCHEMA: &[u8] = b"SELECT type, tbl_name, sql FROM main.sqlite_schema \
                        WHERE type IN ('view', 'trigger') OR type = 'table' AND sql LIKE '%AS%(%'";

/// The expanded sizes of those views, and tables with triggers or generated columns, that make a statement
/// much larger if it mentions them.
#[derive(Debug, Default)]
pub struct DefinitionSizes {
    sizes: ExpandedSizes,
}

/// The expanded size of each definition in bytes, by the hash of the definition's name.
type ExpandedSizes = HashMap<u64, usize>;

/// One part of a SQL text: either a nested definition (`name AS (...)`), or everything outside of such
/// definitions.
#[derive(Debug, Default)]
struct TextPart {
    name: u64,
    len: usize,
    /// The hashes of all names in this part, once for each occurrence.
    uses: Vec<u64>,
}

/// How much of a text [`DefinitionSizes::parts`] examines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    /// The whole text, which is a definition from the schema. Semicolons do not end it, because a trigger
    /// contains statements.
    Definition,
    /// Only the first statement, and only its start if it is long.
    Statement,
}

/// One level of parentheses in a text.
struct ParenthesisLevel {
    /// The index of the [`TextPart`] to which the level's tokens belong.
    part: usize,
    /// The first name since the start of the level or the last comma. If `AS (` follows, this is the name of
    /// that definition.
    first: Option<u64>,
}

impl DefinitionSizes {
    /// Reads the schema of the main database, and computes the expanded sizes of its definitions.
    pub fn read(connection: &SqliteConnection) -> Result<DefinitionSizes, Error> {
        let mut definitions = DefinitionSizes::default();
        let mut views = Vec::new();
        let mut triggers = Vec::new();
        let Some(mut rows) = connection.prepare(SCHEMA)?.statement else { return Ok(definitions) };
        let mut run = rows.run();
        while run.step()? == SqliteStep::Row {
            let kind = run.value(0)?;
            let table = run.value(1)?;
            let sql = run.value(2)?;
            let (SqliteValue::Text(kind), SqliteValue::Text(table), SqliteValue::Text(sql)) =
                (kind, table, sql)
            else {
                continue;
            };
            let mut parts = DefinitionSizes::parts(sql, Extent::Definition);
            let name = name_hash(table);
            if kind == b"table" {
                // A statement that mentions the table may use each of its generated columns.
                parts[0].uses = parts[1..].iter().map(|column| column.name).collect();
            }
            parts[0].name = name;
            make_local(&mut parts);
            if kind == b"trigger" { triggers.push(parts) } else { views.append(&mut parts) }
        }
        drop(run);
        expand(&views, &mut definitions.sizes);
        definitions.add_triggers(&triggers);
        definitions.sizes.retain(|_, size| *size > LONG_COMPILATION_SIZE / 8);
        Ok(definitions)
    }

    /// Adds the sizes of triggers to the sizes of their tables.
    ///
    /// Triggers may fire each other in a cycle, but SQLite compiles each trigger only once, so the sizes must
    /// not be added around the cycle. A table therefore counts with its own triggers only. The exception is a
    /// trigger that is slow to compile because of the tables that it mentions: its table then counts as slow
    /// too.
    fn add_triggers(&mut self, triggers: &[Vec<TextPart>]) {
        let mut tables = ExpandedSizes::new();
        for parts in triggers {
            *tables.entry(parts[0].name).or_default() += self.size_of(parts);
        }
        for (name, size) in tables {
            *self.sizes.entry(name).or_default() += size;
        }
        for _ in 0..EXPANSION_PASSES {
            let mut is_complete = true;
            for parts in triggers {
                let name = parts[0].name;
                let size = self.size_of(parts);
                if size > LONG_COMPILATION_SIZE && self.sizes[&name] <= LONG_COMPILATION_SIZE {
                    self.sizes.insert(name, size);
                    is_complete = false;
                }
            }
            if is_complete {
                return;
            }
        }
    }

    /// Returns the expanded size of the first statement of `sql`, in bytes. Only about the first
    /// [`LONG_COMPILATION_SIZE`] bytes of the statement are examined. For many short statements that cannot
    /// expand, a fast path returns 0.
    pub fn size_with(&self, sql: &[u8]) -> usize {
        match self.sizes.is_empty() && is_short_without_definitions(sql) {
            true => 0,
            false => self.size_of(&DefinitionSizes::parts(sql, Extent::Statement)),
        }
    }

    fn size_of(&self, parts: &[TextPart]) -> usize {
        if parts.len() == 1 {
            return parts[0].size(&self.sizes);
        }
        let mut sizes = self.sizes.clone();
        expand(&parts[1..], &mut sizes);
        parts[0].size(&sizes)
    }

    /// Splits a text into its parts. The first part is everything outside of nested definitions.
    fn parts(sql: &[u8], extent: Extent) -> Vec<TextPart> {
        let mut parts = vec![TextPart::default()];
        let mut levels = vec![ParenthesisLevel { part: 0, first: None }];
        let mut last = TokenKind::Other;
        let mut len = 0;
        let mut tokens = TokenScanner::of(sql);
        while let Some(token) = tokens.next() {
            if extent == Extent::Statement {
                match token {
                    TokenKind::Semicolon if len == 0 => continue,
                    _ if token == TokenKind::Semicolon || len > LONG_COMPILATION_SIZE => break,
                    _ => {}
                }
            }
            let text = tokens.last();
            let is_inner = levels.len() > 1;
            let Some(level) = levels.last_mut() else { break };
            parts[level.part].len += text.len() + 1;
            len += text.len() + 1;
            match token {
                TokenKind::Open => {
                    let mut part = level.part;
                    if let (TokenKind::As | TokenKind::Materialized, Some(name)) = (last, level.first) {
                        part = parts.len();
                        parts.push(TextPart { name, ..TextPart::default() });
                    }
                    levels.push(ParenthesisLevel { part, first: None });
                }
                TokenKind::Close if is_inner => {
                    levels.pop();
                }
                TokenKind::Comma => level.first = None,
                _ if text.eq_ignore_ascii_case(b"WITH") => level.first = None,
                _ if text.eq_ignore_ascii_case(b"RECURSIVE") => level.first = None,
                _ if text.len() > 1 || !text[0].is_ascii_punctuation() => {
                    let name = name_hash(text);
                    level.first.get_or_insert(name);
                    parts[level.part].uses.push(name);
                }
                _ => {}
            }
            last = token;
        }
        parts
    }
}

impl TextPart {
    fn size(&self, sizes: &ExpandedSizes) -> usize {
        let used = self.uses.iter().filter(|name| **name != self.name).filter_map(|name| sizes.get(name));
        used.fold(self.len, |sum, size| (sum + size).min(SIZE_MAX))
    }
}

/// Renames the definitions that are nested in `parts[0]`, by mixing its name into their hashes. They then
/// cannot be confused with definitions of the same name elsewhere in the schema.
fn make_local(parts: &mut [TextPart]) {
    let outer = parts[0].name;
    let names: HashSet<u64> = parts[1..].iter().map(|part| part.name).collect();
    for part in parts {
        for name in part.uses.iter_mut().chain([&mut part.name]).filter(|name| names.contains(name)) {
            *name = name.rotate_left(1) ^ outer;
        }
    }
}

/// Computes the expanded sizes of `parts`, which may use each other in any order, and adds them to `sizes`.
fn expand(parts: &[TextPart], sizes: &mut ExpandedSizes) {
    for pass in 0..=EXPANSION_PASSES {
        let mut is_complete = true;
        for part in parts {
            let size = part.size(sizes);
            let known = sizes.entry(part.name).or_default();
            if size > *known {
                // A definition that still grows in the last pass is part of a cycle or of a very long chain.
                *known = if pass < EXPANSION_PASSES { size } else { SIZE_MAX };
                is_complete = false;
            }
        }
        if is_complete {
            return;
        }
    }
}

/// Whether the first statement of a text is certainly short and has no common table expression. This is a
/// quick scan that gives up when in doubt, so it may also return false for such a statement.
fn is_short_without_definitions(sql: &[u8]) -> bool {
    let mut before = b';';
    let mut may_hide_end = false;
    for byte in sql.iter().take(LONG_COMPILATION_SIZE) {
        match byte {
            b';' | b' ' | b'\t' | b'\n' | b'\r' if before == b';' => continue,
            b';' => return !may_hide_end,
            b'\'' | b'"' | b'`' | b'[' | b'-' | b'/' => may_hide_end = true,
            // These letters may be the start of the keyword WITH.
            b'i' | b'I' if matches!(before, b'w' | b'W') => return false,
            _ => {}
        }
        before = *byte;
    }
    sql.len() <= LONG_COMPILATION_SIZE
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Statements that each refer to the one before twice.
    fn doubling(count: usize, first: &str, next: impl Fn(usize) -> String) -> Vec<String> {
        std::iter::once(first.to_owned()).chain((1..count).map(next)).collect()
    }

    fn is_long(definitions: &DefinitionSizes, sql: &str) -> bool {
        definitions.size_with(sql.as_bytes()) > LONG_COMPILATION_SIZE
    }

    fn takes_long(schema: &[String], sql: &str) -> bool {
        let (_directory, connection) = crate::sqlite::tests::connection();
        schema.iter().for_each(|sql| connection.execute(sql.as_bytes()).unwrap());
        is_long(&DefinitionSizes::read(&connection).unwrap(), sql)
    }

    fn views(count: usize) -> Vec<String> {
        doubling(count, "CREATE VIEW v0 AS SELECT 1 AS x", |i| {
            format!("CREATE VIEW v{i} AS SELECT x FROM v{0} WHERE x IN (SELECT x FROM [V{0}])", i - 1)
        })
    }

    #[test]
    fn statements_that_double_again_and_again_take_long_whatever_doubles() {
        for sql in ["SELECT * FROM v11", "select 1 from \"V11\"", "SELECT 1 WHERE 0 IN 'v11'"] {
            assert!(takes_long(&views(12), sql), "{sql}");
        }
        assert!(!takes_long(&views(12), "SELECT * FROM v2") && !takes_long(&views(4), "SELECT * FROM v3"));

        let parts = doubling(12, "WITH a0 AS (SELECT 1 AS x)", |i| {
            format!("a{i}(x) AS NOT MATERIALIZED (SELECT x FROM a{0} WHERE x IN (SELECT x FROM a{0}))", i - 1)
        });
        assert!(takes_long(&[], &format!("{} SELECT x FROM a11", parts.join(", "))));
        assert!(!takes_long(&[], &format!("{} SELECT x FROM a3", parts[..4].join(", "))));

        let columns = doubling(20, "CREATE TABLE t(c0", |i| format!("c{i} INT AS (c{0} + c{0})", i - 1));
        let trigger = "CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT 1; END".to_owned();
        assert!(takes_long(&[columns.join(", ") + ")", trigger], "SELECT c19 FROM t"));
        assert!(!takes_long(&[columns[..4].join(", ") + ")"], "SELECT c3 FROM t"));
    }

    #[test]
    fn triggers_count_for_their_tables_but_a_circle_of_them_is_not_endless() {
        let table = |i: usize| format!("CREATE TABLE t{i}(x)");
        let trigger = |from: usize, to: usize| {
            format!("CREATE TRIGGER g{from} AFTER INSERT ON t{from} BEGIN INSERT INTO t{to} VALUES (1); END")
        };
        let mut schema = vec![table(0), table(1), table(2), trigger(0, 1), trigger(1, 0)];
        assert!(!takes_long(&schema, "INSERT INTO t0 VALUES (1)"));
        schema.append(&mut views(12));
        schema.push("CREATE TRIGGER g AFTER INSERT ON t1 BEGIN SELECT x FROM v11; END".into());
        assert!(takes_long(&schema, "INSERT INTO t0 VALUES (1)"));
        assert!(!takes_long(&schema, "INSERT INTO t2 VALUES (1)"));
    }

    #[test]
    fn the_length_of_the_first_statement_counts_and_not_of_those_after_it() {
        let definitions = DefinitionSizes::default();
        let rows = ",(1)".repeat(LONG_COMPILATION_SIZE / 4);
        let long = format!("INSERT INTO t VALUES (0){rows}");
        assert!(is_long(&definitions, &long));
        for first in ["SELECT 1", "SELECT ';'", "SELECT 1 -- ;\n", "SELECT 1 AS width"] {
            assert!(!is_long(&definitions, &format!("{first};{long}")), "{first}");
            assert!(!is_long(&definitions, first), "{first}");
        }
        for beginning in ["SELECT ';'", ";", " ;\n; ", "-- a\n;/**/;"] {
            assert!(is_long(&definitions, &format!("{beginning}{long}")), "{beginning}");
        }
    }
}
