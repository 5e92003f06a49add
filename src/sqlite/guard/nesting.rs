//! Estimates how much stack SQLite will need for a SQL statement, so that the node can refuse a statement
//! that would overflow the stack.
//!
//! A stack overflow kills the whole process, and SQLite does not limit all of its recursion. It has no limit
//! for chains of common table expressions, views and generated columns, for subqueries in FROM, or for
//! repeated COLLATE. It resolves these recursively without any callback, so we cannot stop it once it has
//! started. SQLite does limit the depth of each expression as it is written. But it later substitutes the
//! expressions of views and subqueries into each other, and the result can be much deeper than that limit.
//!
//! So this module scans the tokens of a statement before SQLite sees it. Each level of parentheses, each CASE
//! and each operator is charged a fixed number of bytes, and the estimate is the cost of the deepest path.
//! Only depth counts, not length: a statement may have long lists, or many common table expressions that do
//! not use each other. For example, `IN (1, 2, 3, ...)` with a million values needs two levels, but a million
//! nested subqueries are refused.
//!
//! The costs are the largest that were measured with SQLite 3.34, 3.40 and 3.54 on x86-64, rounded up.

use super::chain::{self, ChainLink};
use crate::config::{EXPRESSION_DEPTH_MAX, STATEMENT_STACK_RESERVE};
use crate::sqlite::tokens::{TokenKind, TokenScanner, name_hash};

/// The stack that one statement or one chain of definitions may need, in bytes. It is a quarter of the
/// reserve, because one compilation can nest four of these: the statement, temporary views, other views, and
/// the generated columns of a table.
pub const STACK_MAX: usize = STATEMENT_STACK_RESERVE / 4;

/// The stack for one subquery, definition, function call or CASE, in bytes.
const LEVEL_STACK: usize = 128 * size_of::<usize>();
/// The stack for one operator, in bytes.
const OPERATOR_STACK: usize = 88 * size_of::<usize>();
/// The stack for one COLLATE, and for each column by which tables are joined, in bytes.
const TERM_STACK: usize = 16 * size_of::<usize>();
/// The largest number of nested operators that SQLite accepts. SQLite starts to count again after each
/// COLLATE.
const OPERATORS_MAX: usize = EXPRESSION_DEPTH_MAX as usize;
/// The largest number of definitions, and of names in them, that are recorded for one text. With more names,
/// the estimate assumes that each definition uses all others. With more definitions, the text is refused.
const NAMES_MAX: usize = 1 << 20;

/// Whether SQLite can compile the first statement of `sql` with [`STACK_MAX`] bytes of stack.
pub fn fits(sql: &[u8]) -> bool {
    fits_in(sql, STACK_MAX)
}

/// Whether SQLite can compile the first statement of `sql` with `stack` bytes of stack.
pub(super) fn fits_in(sql: &[u8], stack: usize) -> bool {
    // Fast path: no byte of SQL costs more than one level, so a short text always fits.
    sql.len() <= stack / LEVEL_STACK || Nesting::of(sql, false).stack() <= stack
}

/// Whether the first statement of `sql` contains common table expressions or generated columns.
pub fn has_definitions(sql: &[u8]) -> bool {
    Nesting::of(sql, false).parts.len() > 1
}

/// Describes a CREATE statement from a schema for the search of chains: the name that it defines, the stack
/// that it needs, and the names that it mentions. The list of mentioned names is sorted.
pub(super) fn link(sql: &[u8]) -> ChainLink {
    let nesting = Nesting::of(sql, true);
    let mut link = ChainLink { name: nesting.parts[0].name, stack: nesting.stack(), ..ChainLink::default() };
    for part in nesting.parts {
        link.uses.extend(part.uses);
        link.may_use_all |= part.may_use_all;
    }
    link.uses.sort_unstable();
    link.uses.dedup();
    link.uses.shrink_to_fit();
    link
}

/// The construct that has opened a [`NestingLevel`].
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum LevelKind {
    #[default]
    Plain,
    Case,
    /// The body of a common table expression or a generated column.
    Definition,
    /// The column list of a CREATE TABLE.
    Columns,
    /// The column list of a join's USING.
    Using,
}

/// One level of nesting: the statement itself, a pair of parentheses, or a CASE.
#[derive(Debug, Default)]
struct NestingLevel<'a> {
    kind: LevelKind,
    /// The index of the element of [`Nesting::parts`] to which the level belongs.
    part: usize,
    /// The name of the definition that may follow. In a column list, that is the first name of the current
    /// column. Elsewhere it is the last name before AS.
    name: Option<&'a [u8]>,
    /// Whether the last tokens were `AS`, or `AS [NOT] MATERIALIZED`.
    is_after_as: bool,
    /// The number of operators in the current item of a comma-separated list.
    operators: usize,
    collations: usize,
    /// The largest stack that the operators of any earlier item need.
    item_stack: usize,
    /// The stack for the join conditions that SQLite generates for USING and NATURAL.
    join_stack: usize,
    /// The stacks of the two deepest levels that are nested in this level.
    inner: [usize; 2],
    is_query: bool,
}

impl NestingLevel<'_> {
    fn end_item(&mut self) {
        let operators = self.operators.min(OPERATORS_MAX.saturating_mul(self.collations + 1));
        let stack = operators.saturating_mul(OPERATOR_STACK);
        let stack = stack.saturating_add(self.collations.saturating_mul(TERM_STACK));
        self.item_stack = self.item_stack.max(stack);
        self.operators = 0;
        self.collations = 0;
        self.name = None;
        if self.kind == LevelKind::Using {
            self.join_stack = self.join_stack.saturating_add(TERM_STACK);
        }
    }

    fn stack(&mut self) -> usize {
        self.end_item();
        // SQLite substitutes the expressions of a subquery in FROM into those of the query. So the two
        // deepest inner levels of a query can add up.
        let second = if self.is_query { self.inner[1] } else { 0 };
        let all = [self.item_stack, self.join_stack, self.inner[0], second];
        all.into_iter().fold(LEVEL_STACK, usize::saturating_add)
    }
}

/// The state of the scan over the first statement of a text.
#[derive(Default)]
struct Nesting<'a> {
    /// The first element is the statement without its definitions. The definitions follow.
    parts: Vec<ChainLink>,
    /// The innermost open level.
    level: NestingLevel<'a>,
    /// The open levels around `level`, outermost first.
    outer: Vec<NestingLevel<'a>>,
    /// The number of names that were seen for `parts`.
    names: usize,
    /// Whether names outside of definitions are recorded too.
    keeps_all_names: bool,
    /// Whether the name of the object that the statement creates has been determined.
    is_named: bool,
    /// Whether the next parenthesis starts the column list of a table.
    expects_columns: bool,
}

impl<'a> Nesting<'a> {
    fn of(sql: &'a [u8], keeps_all_names: bool) -> Nesting<'a> {
        let mut nesting =
            Nesting { parts: vec![ChainLink::default()], keeps_all_names, ..Nesting::default() };
        let mut tokens = TokenScanner::of(sql);
        let mut words = 0;
        let mut is_trigger = false;
        let mut before = TokenKind::Other;
        let mut last = TokenKind::Other;
        while let Some(token) = tokens.next() {
            if token == TokenKind::Semicolon {
                nesting.close_cases();
                // A trigger contains statements, so a semicolon does not end it. It ends with an END that
                // follows a semicolon.
                let ends = !is_trigger || (before, last) == (TokenKind::Semicolon, TokenKind::End);
                match words {
                    0 => continue,
                    _ if ends && nesting.outer.is_empty() => break,
                    _ => {}
                }
            }
            // TRIGGER is at most the sixth word, as in EXPLAIN QUERY PLAN CREATE TEMP TRIGGER.
            is_trigger |= words < 6 && tokens.last().eq_ignore_ascii_case(b"TRIGGER");
            nesting.add(token, last, tokens.last_name());
            if nesting.outer.len() > STACK_MAX / LEVEL_STACK || nesting.parts.len() > NAMES_MAX {
                nesting.level.item_stack = usize::MAX;
                break;
            }
            before = last;
            last = token;
            words += 1;
        }
        while nesting.close() {}
        nesting.parts[0].stack = nesting.level.stack();
        nesting
    }

    /// Returns an upper bound for the stack that the statement needs, in bytes.
    fn stack(&self) -> usize {
        self.parts[0].stack.saturating_add(chain::deepest(self.parts[1..].iter(), STACK_MAX / 64))
    }

    fn add(&mut self, token: TokenKind, last: TokenKind, name: Option<&'a [u8]>) {
        if !self.is_named && matches!(token, TokenKind::As | TokenKind::Open | TokenKind::Using) {
            self.parts[0].name = name_hash(self.level.name.unwrap_or_default());
            self.is_named = true;
        }
        let is_after_as = self.level.is_after_as;
        self.level.is_after_as = token == TokenKind::As
            || is_after_as && matches!(token, TokenKind::Not | TokenKind::Materialized);
        // A name after AS is an alias or a type, and so refers to no definition.
        let may_refer = !is_after_as && token != TokenKind::As;
        if let Some(name) = name.filter(|_| may_refer) {
            self.note_name(name);
        }
        let is_case = self.level.kind == LevelKind::Case;
        // END closes a CASE only after an operand. Where an operand is expected, END is the name of a column.
        let follows_operand = matches!(last, TokenKind::Other | TokenKind::Close | TokenKind::End);
        match token {
            TokenKind::Open if is_after_as && self.level.name.is_some() => self.open(LevelKind::Definition),
            TokenKind::Open if last == TokenKind::Using => self.open(LevelKind::Using),
            TokenKind::Open if self.expects_columns => self.open(LevelKind::Columns),
            TokenKind::Open => self.open(LevelKind::Plain),
            TokenKind::Case => self.open(LevelKind::Case),
            TokenKind::End if is_case && follows_operand => {
                self.close();
            }
            TokenKind::Close => {
                self.close_cases();
                self.close();
            }
            TokenKind::Comma | TokenKind::Semicolon => {
                self.close_cases();
                self.level.end_item();
            }
            TokenKind::Branch if is_case => self.level.end_item(),
            TokenKind::Operator | TokenKind::Not => self.level.operators += 1,
            TokenKind::Collate => self.level.collations += 1,
            TokenKind::Natural => {
                self.level.join_stack = self.level.join_stack.max(OPERATORS_MAX * TERM_STACK)
            }
            TokenKind::Select => self.level.is_query = true,
            TokenKind::Table => self.expects_columns = true,
            TokenKind::As => self.expects_columns = false,
            _ => {}
        }
    }

    fn note_name(&mut self, name: &'a [u8]) {
        if self.level.kind != LevelKind::Columns || self.level.name.is_none() {
            self.level.name = Some(name);
        }
        if self.level.part > 0 || self.keeps_all_names {
            let part = &mut self.parts[self.level.part];
            self.names += 1;
            if self.names <= NAMES_MAX { part.uses.push(name_hash(name)) } else { part.may_use_all = true }
        }
    }

    fn open(&mut self, kind: LevelKind) {
        let mut part = self.level.part;
        if kind == LevelKind::Definition {
            part = self.parts.len();
            self.parts.push(ChainLink {
                name: name_hash(self.level.name.unwrap_or_default()),
                ..ChainLink::default()
            });
        }
        self.expects_columns = false;
        self.outer
            .push(std::mem::replace(&mut self.level, NestingLevel { kind, part, ..NestingLevel::default() }));
    }

    /// Closes the innermost level, and charges its stack to the enclosing level or its definition. Returns
    /// false if the innermost level is the statement itself.
    fn close(&mut self) -> bool {
        let Some(outer) = self.outer.pop() else { return false };
        let mut closed = std::mem::replace(&mut self.level, outer);
        let stack = closed.stack();
        let inner = self.level.inner;
        match closed.kind {
            LevelKind::Definition => self.parts[closed.part].stack = stack,
            LevelKind::Using => {
                self.level.join_stack = self.level.join_stack.saturating_add(closed.join_stack)
            }
            _ => self.level.inner = [inner[0].max(stack), inner[1].max(inner[0].min(stack))],
        }
        true
    }

    /// Closes each CASE that is still open because its END was mistaken for a name.
    fn close_cases(&mut self) {
        while self.level.kind == LevelKind::Case && self.close() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definitions(sql: &str) -> Vec<u64> {
        Nesting::of(sql.as_bytes(), false).parts[1..].iter().map(|part| part.name).collect()
    }

    fn list(count: usize, item: impl Fn(usize) -> String) -> String {
        (1..=count).map(item).collect::<Vec<_>>().join(", ")
    }

    /// Number of levels that no stack has room for.
    const MANY: usize = STACK_MAX / LEVEL_STACK + 1;

    #[test]
    fn definitions_are_found_with_their_names_and_what_looks_like_them_is_not() {
        let both = [name_hash(b"a"), name_hash(b"with")];
        for sql in [
            "WITH a AS (SELECT 1), with AS MATERIALIZED (SELECT 2) SELECT 1",
            "with recursive [A](x) as not materialized(values(1)), 'with' as/**/(select 1) select 1",
            "CREATE TABLE t(b, a AS (b), with INT(1, 2) GENERATED ALWAYS AS(a + 1) STORED)",
            "CREATE TABLE t AS SELECT (WITH a AS (SELECT 1), with(x) AS (SELECT 1) SELECT 1)",
        ] {
            assert_eq!(definitions(sql), both, "{sql}");
        }
        assert_eq!(
            definitions("SELECT ' AS (', \"AS (\", [AS (], `AS (` -- AS (\n /* AS ( */, 1 AS x").len(),
            0
        );
        assert_eq!(link(b"CREATE VIEW IF NOT EXISTS \"V\"(a) AS SELECT 1").name, name_hash(b"v"));
        assert_eq!(link(b"CREATE VIRTUAL TABLE v USING fts5(a)").name, name_hash(b"v"));
    }

    #[test]
    fn only_the_first_statement_counts_and_it_ends_where_sqlite_ends_it() {
        let deep = format!("SELECT {}1{}", "(".repeat(MANY), ")".repeat(MANY));
        let trigger = "CREATE TEMP TRIGGER g AFTER INSERT ON t BEGIN SELECT CASE 1 WHEN 1 THEN 2 END;";
        for before in ["SELECT 1;", "SELECT 1\0", &format!("{trigger} END;")] {
            assert!(fits(format!("{before} {deep}").as_bytes()), "{before}");
        }
        let explained = format!("EXPLAIN QUERY PLAN {trigger}");
        for before in
            [";", "SELECT ';' UNION", "SELECT $a(;) UNION", "SELECT @a(') UNION", trigger, &explained]
        {
            assert!(!fits(format!("{before} {deep}").as_bytes()), "{before}");
        }
    }

    #[test]
    fn long_statements_fit_if_they_are_not_deep() {
        let ids = list(50_000, |n| n.to_string());
        let branches = "WHEN a = 1 AND b THEN c || d ".repeat(5000);
        for sql in [
            format!("INSERT INTO t VALUES {}", list(100_000, |n| format!("('AS ((', -{n})"))),
            format!("WITH {} SELECT 1 IN ({ids})", list(MANY, |n| format!("c{n} AS (SELECT a + 1 FROM t)"))),
            format!(
                "WITH c0 AS (SELECT 1), {} SELECT 1",
                list(5000, |n| format!("c{n} AS (FROM c{})", n - 1))
            ),
            format!("WITH {} SELECT 1", list(30, |n| format!("c{n} AS (CASE {branches} END c{})", n - 1))),
            format!("CREATE TABLE t(j, {})", list(1999, |n| format!("g{n} AS (j{})", " + 1".repeat(20)))),
            format!("SELECT {}", list(MANY, |_| "CASE WHEN a THEN b ISNULL END COLLATE nocase".into())),
        ] {
            assert!(fits(sql.as_bytes()), "{}", &sql[..80]);
        }
    }

    #[test]
    fn deep_statements_do_not_fit() {
        let sum = "+1".repeat(900);
        for sql in [
            format!("WITH {} SELECT 1", list(MANY, |n| format!("c{n} AS (SELECT x FROM 'C{}')", n + 1))),
            format!("WITH {} SELECT 1", list(20, |n| format!("c{n} AS (SELECT x{sum} x FROM c{})", n - 1))),
            format!("SELECT * FROM {}t{}", "(SELECT*FROM ".repeat(MANY), ")".repeat(MANY)),
            format!("SELECT * FROM {}t{}", format!("(SELECT (x{sum}) x, 1 FROM ").repeat(20), ")".repeat(20)),
            format!("SELECT 1{}", " COLLATE a".repeat(200_000)),
            format!("SELECT 1{}", format!("{} COLLATE a", " ISNULL".repeat(900)).repeat(20)),
            format!("CREATE TABLE t(c0, {})", list(20, |n| format!("c{n} INT AS (c{}{sum})", n - 1))),
        ] {
            assert!(!fits(sql.as_bytes()), "{}", &sql[..80]);
        }
    }
}
