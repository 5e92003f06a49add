//! Writes random SQL in the format of sqllogictest: joins, aggregates, subqueries, indexes, views, triggers
//! and writes. The statements depend only on the seed, and use nothing that SQLite 3.34 lacks.

use std::fmt::Write;

use crate::support::Random;

/// All tables and views have the columns `id`, `a`, `b` and `c`, so any expression fits any of them.
const SCHEMA: [&str; 7] = [
    "CREATE TABLE t0 (id INTEGER PRIMARY KEY, a INTEGER, b TEXT, c REAL)",
    "CREATE TABLE t1 (id INTEGER PRIMARY KEY AUTOINCREMENT, a NUMERIC DEFAULT 7, b TEXT COLLATE NOCASE, c)",
    "CREATE TABLE t2 (id INTEGER PRIMARY KEY, a INTEGER CHECK (a <> 3), b BLOB, c REAL) WITHOUT ROWID",
    "CREATE TABLE t3 (id INTEGER UNIQUE, a, b TEXT NOT NULL DEFAULT '', c INTEGER)",
    "CREATE TABLE audit (id, a, b, c)",
    "CREATE VIEW v0 AS SELECT * FROM t0",
    "CREATE VIEW v1 AS SELECT * FROM t1",
];
const TABLES: [&str; 4] = ["t0", "t1", "t2", "t3"];
const SOURCES: [&str; 6] = ["t0", "t1", "t2", "t3", "v0", "v1"];
const COLUMNS: [&str; 4] = ["id", "a", "b", "c"];
/// Keys are below this number, so that they collide and joins stay small.
const KEYS: u64 = 30;
/// None has a zero byte: the protocol ends a text there, and a blob can become a text.
const LITERALS: [&str; 12] = [
    "NULL",
    "''",
    "'apple'",
    "'APPLE'",
    "'it''s'",
    "'Köln'",
    "'12'",
    "2.5",
    "-0.125",
    "1e100",
    "x'41ff'",
    "9223372036854775807",
];
const OPERATORS: [&str; 9] = ["+", "-", "*", "/", "%", "||", "&", "|", "<"];
const COMPARISONS: [&str; 8] = ["=", "<>", "<", "<=", ">", ">=", "IS", "IS NOT"];
const FUNCTIONS: [&str; 8] = ["abs", "length", "lower", "upper", "hex", "quote", "typeof", "round"];
const AGGREGATES: [&str; 7] = ["count", "sum", "total", "avg", "min", "max", "group_concat"];

/// Returns a file with the schema, first rows, `count` random statements, and queries for all that is left.
pub fn file(seed: u64, count: usize) -> String {
    let mut generator = Generator { random: Random::new(seed), in_transaction: false };
    let mut statements = SCHEMA.map(str::to_owned).to_vec();
    for table in TABLES {
        let rows = generator.list(KEYS, Generator::row);
        statements.push(format!("INSERT OR IGNORE INTO {table} VALUES {rows}"));
    }
    statements.extend((0..count).map(|_| generator.statement()));
    for table in TABLES.iter().chain(&["audit", "sqlite_sequence", "pragma_integrity_check"]) {
        statements.push(format!("SELECT * FROM {table}"));
    }
    statements.push("SELECT type, name, sql FROM sqlite_master ORDER BY name".into());
    let mut text = String::new();
    for sql in statements {
        let is_query = sql.starts_with("SELECT") || sql.starts_with("WITH");
        write!(text, "{}\n{sql}\n\n", if is_query { "query" } else { "statement" }).unwrap();
    }
    text
}

struct Generator {
    random: Random,
    in_transaction: bool,
}

/// The names of the tables whose columns an expression may use.
type Scope<'a> = &'a [&'a str];

impl Generator {
    fn below(&mut self, end: u64) -> u64 {
        self.random.between(0, end - 1)
    }

    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        self.random.one_of(choices)
    }

    fn list(&mut self, count: u64, mut item: impl FnMut(&mut Generator) -> String) -> String {
        (0..count).map(|_| item(self)).collect::<Vec<_>>().join(", ")
    }

    fn literal(&mut self) -> String {
        if self.random.permille(600) { self.below(12).to_string() } else { self.pick(&LITERALS).into() }
    }

    fn row(&mut self) -> String {
        // Some values need overflow pages.
        let is_large = self.random.permille(30);
        let b = if is_large { format!("hex(zeroblob({}))", self.below(4000)) } else { self.literal() };
        format!("({}, {}, {b}, {})", self.below(KEYS), self.literal(), self.literal())
    }

    fn column(&mut self, scope: Scope<'_>) -> String {
        format!("{}.{}", self.pick(scope), self.pick(&COLUMNS))
    }

    fn expression(&mut self, scope: Scope<'_>, depth: u32) -> String {
        if depth == 0 {
            return if self.random.permille(750) { self.column(scope) } else { self.literal() };
        }
        let [left, right] = [(); 2].map(|()| self.expression(scope, depth - 1));
        match self.below(10) {
            0..=2 => format!("({left} {} {right})", self.pick(&OPERATORS)),
            3 => format!("{}({left})", self.pick(&FUNCTIONS)),
            4 => format!("{}({left}, {right})", self.pick(&["coalesce", "nullif", "max", "instr"])),
            5 => format!("CAST({left} AS {})", self.pick(&["INTEGER", "REAL", "TEXT", "BLOB", "NUMERIC"])),
            6 => format!("CASE WHEN {} THEN {left} ELSE {right} END", self.condition(scope, depth - 1)),
            7 => format!("(SELECT {}(s.a) {})", self.pick(&AGGREGATES[..6]), self.correlated(scope)),
            _ => left,
        }
    }

    /// Returns the end of a subquery that depends on the row of the outer query.
    fn correlated(&mut self, scope: Scope<'_>) -> String {
        let source = self.pick(&SOURCES);
        let comparison = self.pick(&COMPARISONS);
        format!("FROM {source} s WHERE {} {comparison} {}", self.column(&["s"]), self.column(scope))
    }

    fn condition(&mut self, scope: Scope<'_>, depth: u32) -> String {
        let left = self.expression(scope, depth);
        let not = self.pick(&["", "NOT "]);
        match self.below(if depth == 0 { 7 } else { 11 }) {
            0..=2 => format!("{left} {} {}", self.pick(&COMPARISONS), self.expression(scope, 0)),
            3 => format!("{left} {not}BETWEEN {} AND {}", self.below(5), self.below(KEYS)),
            4 => format!("{left} {not}IN ({})", self.list(4, Generator::literal)),
            5 => format!("{left} {not}{}", self.pick(&["LIKE '%p%'", "LIKE '1_'", "GLOB '[0-5]*'"])),
            6 => format!("{left} IS {not}NULL"),
            7 => format!("{left} {not}IN (SELECT {} FROM {} s)", self.column(&["s"]), self.pick(&SOURCES)),
            8 => format!("{not}EXISTS (SELECT 1 {})", self.correlated(scope)),
            _ => {
                let [left, right] = [(); 2].map(|()| self.condition(scope, depth - 1));
                format!("{not}({left} {} {right})", self.pick(&["AND", "OR"]))
            }
        }
    }

    /// Returns FROM and WHERE with up to three tables, and their names.
    fn tables(&mut self) -> (String, Scope<'static>) {
        let scope = &["x", "y", "z"][..self.random.one_of(&[1, 1, 2, 2, 3])];
        let mut from = format!("FROM {} x", self.pick(&SOURCES));
        for (before, name) in (1..).zip(&scope[1..]) {
            let join = self.pick(&["JOIN", "LEFT JOIN", "CROSS JOIN"]);
            let source = self.pick(&SOURCES);
            let key = self.pick(&["id", "id", "a"]);
            let other = self.column(&scope[..before]);
            write!(from, " {join} {source} {name} ON {name}.{key} = {other}").unwrap();
        }
        if self.random.permille(700) {
            write!(from, " WHERE {}", self.condition(scope, 1)).unwrap();
        }
        (from, scope)
    }

    fn query(&mut self) -> String {
        let (from, scope) = self.tables();
        let [first, second] = [1, 2].map(|depth| self.expression(scope, depth));
        let key = self.column(scope);
        let aggregate = self.pick(&AGGREGATES);
        let distinct = self.pick(&["", "", "DISTINCT "]);
        match self.below(9) {
            0 => format!("SELECT * {from}"),
            1 => format!("SELECT {distinct}{first}, {second} AS named {from}"),
            2 => {
                format!("SELECT {key}, {second} {from} ORDER BY 1 DESC, 2 LIMIT 20 OFFSET {}", self.below(4))
            }
            3 => format!("SELECT count(*), {aggregate}({distinct}{first}) {from}"),
            4 => {
                let least = self.below(3);
                format!("SELECT {key}, {aggregate}({first}) {from} GROUP BY 1 HAVING count(*) >= {least}")
            }
            5 => {
                let operator = self.pick(&["UNION", "UNION ALL", "INTERSECT", "EXCEPT"]);
                format!("SELECT {first} {from} {operator} SELECT a FROM {}", self.pick(&SOURCES))
            }
            6 => format!(
                "SELECT rank() OVER w, {aggregate}({first}) OVER w {from} WINDOW w AS (ORDER BY {key})"
            ),
            7 => {
                format!("SELECT k, {aggregate}(v) FROM (SELECT {key} AS k, {second} AS v {from}) GROUP BY k")
            }
            _ => format!(
                "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 9), \
                 found AS (SELECT {key} AS k {from}) \
                 SELECT i, count(k) FROM n LEFT JOIN found ON k = i GROUP BY i"
            ),
        }
    }

    fn write(&mut self) -> String {
        let table = self.pick(&TABLES);
        let conflict = self.pick(&["", " OR IGNORE", " OR REPLACE", " OR REPLACE", " OR FAIL"]);
        let column = self.pick(&COLUMNS[1..]);
        let value = self.expression(&[table], 1);
        let condition = self.condition(&[table], 1);
        let key = self.below(KEYS);
        match self.below(9) {
            0..=2 => format!("INSERT{conflict} INTO {table} VALUES {}", self.list(3, Generator::row)),
            3 => format!(
                "INSERT INTO {table} VALUES {} ON CONFLICT (id) DO UPDATE SET {column} = excluded.{column}",
                self.row()
            ),
            4 => format!(
                "INSERT{conflict} INTO {table} SELECT * FROM {} WHERE id % 5 = {}",
                self.pick(&TABLES),
                key % 5
            ),
            // Texts that are joined again and again would grow without a bound.
            5 | 6 => format!(
                "UPDATE{conflict} {table} SET {column} = CASE WHEN length({value}) > 99 THEN 0 \
                 ELSE {value} END WHERE id % 3 = {} AND {condition}",
                key % 3
            ),
            7 => format!("UPDATE{conflict} {table} SET id = {key} WHERE id = {}", self.below(KEYS)),
            _ => format!("DELETE FROM {table} WHERE id % 4 = {} AND {condition}", key % 4),
        }
    }

    /// Replaces an index, a view or a trigger, or works on all indexes.
    fn change_of_schema(&mut self) -> String {
        let table = self.pick(&TABLES);
        let number = self.below(4);
        match self.below(8) {
            0..=2 => {
                let unique = self.pick(&["", "", "", "UNIQUE "]);
                let key =
                    self.pick(&["a", "b COLLATE NOCASE", "c DESC, a", "a, b, id", "a + c", "lower(b), id"]);
                let part = self.pick(&["", "", " WHERE a > 4"]);
                format!(
                    "DROP INDEX IF EXISTS i{number}; CREATE {unique}INDEX i{number} ON {table} ({key}){part}"
                )
            }
            3 | 4 => {
                let view = number % 2;
                let other = self.pick(&TABLES);
                let query = match self.below(3) {
                    0 => format!("SELECT id, a + 1, upper(b), c FROM {table} WHERE id % 4 <> {number}"),
                    1 => format!("SELECT min(id), a, max(b), count(*) FROM {table} GROUP BY a"),
                    _ => format!("SELECT id, p.a, q.b, q.c FROM {table} p LEFT JOIN {other} q USING (id)"),
                };
                format!("DROP VIEW v{view}; CREATE VIEW v{view} (id, a, b, c) AS {query}")
            }
            5 | 6 => {
                let (event, row) =
                    self.random.one_of(&[("INSERT", "new"), ("UPDATE", "new"), ("DELETE", "old")]);
                let time = self.pick(&["BEFORE", "AFTER"]);
                let when = self.condition(&[row], 0);
                let action = match self.below(4) {
                    0 => format!(
                        "SELECT RAISE({}) WHERE {row}.id % 7 = 0",
                        self.pick(&["IGNORE", "ABORT, 'no'"])
                    ),
                    1 => format!("UPDATE audit SET c = {row}.a WHERE id = {row}.id"),
                    _ => format!("INSERT INTO audit VALUES ({row}.id, {row}.a, '{event}', {row}.c)"),
                };
                format!(
                    "DROP TRIGGER IF EXISTS g{number}; \
                     CREATE TRIGGER g{number} {time} {event} ON {table} WHEN {when} BEGIN {action}; END"
                )
            }
            _ => self.pick(&["ANALYZE", "REINDEX"]).into(),
        }
    }

    fn step_of_transaction(&mut self) -> String {
        let step = if self.in_transaction {
            self.pick(&["COMMIT", "ROLLBACK", "ROLLBACK TO start"])
        } else {
            "BEGIN; SAVEPOINT start"
        };
        self.in_transaction = !matches!(step, "COMMIT" | "ROLLBACK");
        step.into()
    }

    fn statement(&mut self) -> String {
        match self.below(20) {
            0..=10 => self.query(),
            11..=16 => self.write(),
            17 | 18 => self.change_of_schema(),
            _ => self.step_of_transaction(),
        }
    }
}
