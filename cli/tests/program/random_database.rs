//! Random databases with everything that a copy can lose, and their content as plain SQLite reads it.

use crate::support::Random;
use std::collections::BTreeMap;
use std::path::Path;

use rusqlite::Connection;
use rusqlite::types::ValueRef;

const NAMES: [&str; 12] = [
    "t",
    "Orders",
    "select",
    "two words",
    "Ärzte",
    "it's",
    "a\"b",
    "x;y",
    "[z]",
    "-- c",
    "a%_",
    "two\nlines",
];
const TYPES: [&str; 8] =
    ["", "INTEGER", "TEXT", "REAL", "BLOB", "BOOLEAN", "DATETIME", "TEXT COLLATE NOCASE"];
const VALUES: [&str; 17] = [
    "NULL",
    "0",
    "-9223372036854775808",
    "9223372036854775807",
    "1.0",
    "-0.0",
    "-9e999",
    "''",
    "'007'",
    "'it''s; -- é€😀'",
    "'a' || char(0) || 'b'",
    "'a' || char(13, 10, 46, 113, 10, 13, 27)",
    "'2027-01-31 14:05:00'",
    "x''",
    "x'74'",
    "x'00ff00'",
    "zeroblob(9000)",
];

/// Statements for virtual tables, with `@` for a name without its quotes and `#` for the next row id.
const VIRTUAL_TABLES: [(&str, &str); 9] = [
    (
        r#"CREATE VIRTUAL TABLE "@" USING fts5 (body, tokenize = porter, prefix = 2);
           INSERT INTO "@" ("@", rank) VALUES ('pgsz', 64);
           CREATE VIRTUAL TABLE "@ words" USING fts5vocab ("@", row)"#,
        TEXT_ROW,
    ),
    (r#"CREATE VIRTUAL TABLE "@" USING fts5 (body, content = '')"#, TEXT_ROW),
    (
        r#"CREATE TABLE "@_content" (id INTEGER PRIMARY KEY, body);
           CREATE VIRTUAL TABLE "@" USING fts5 (body, content = "@_content", content_rowid = id);
           CREATE TRIGGER "@ follows" AFTER INSERT ON "@_content" BEGIN
               INSERT INTO "@" (rowid, body) VALUES (new.id, new.body);
           END"#,
        r#"INSERT INTO "@_content" VALUES (#, 'red fox #')"#,
    ),
    (
        r#"CREATE TABLE "@_docsize" AS SELECT 7 AS bytes; CREATE VIRTUAL TABLE "@" USING fts3 (body)"#,
        TEXT_ROW,
    ),
    (r#"CREATE VIRTUAL TABLE "@" USING fts4 (body, content='')"#, TEXT_ROW),
    (
        r#"CREATE VIRTUAL TABLE "@" USING fts4 (body, languageid=lang);
           CREATE VIRTUAL TABLE "@ words" USING fts4aux ("@")"#,
        r#"INSERT INTO "@" (rowid, body, lang) VALUES (#, 'red fox #', # % 2)"#,
    ),
    (r#"CREATE VIRTUAL TABLE old USING fts5 (body); ALTER TABLE old RENAME TO "@""#, TEXT_ROW),
    (
        r#"CREATE VIRTUAL TABLE "@" USING rtree (id, low, high, +label)"#,
        r#"INSERT INTO "@" VALUES (#, # + 0.1, # + 0.7, 'label #')"#,
    ),
    (r#"CREATE VIRTUAL TABLE "@" USING rtree_i32 (id, low, high)"#, r#"INSERT INTO "@" VALUES (#, -#, #)"#),
];
const TEXT_ROW: &str = r#"INSERT INTO "@" (rowid, body) VALUES (#, 'red fox #')"#;

/// Creates the database of a seed. Three consecutive seeds have all kinds of virtual tables.
pub fn create(path: &Path, seed: u64) {
    let mut generator = Generator {
        db: Connection::open(path).unwrap(),
        random: Random::new(seed),
        is_utf8: seed % 3 != 2,
        names: 0,
    };
    let page_size = 512 << generator.random.below(8);
    let encoding = if generator.is_utf8 { "UTF-8" } else { generator.pick(&["UTF-16le", "UTF-16be"]) };
    let vacuum = generator.random.below(3);
    let version = generator.random.below(3);
    let id = generator.random.draw() as i32;
    generator.execute(&format!(
        "PRAGMA page_size = {page_size}; PRAGMA encoding = '{encoding}'; PRAGMA auto_vacuum = {vacuum};
         PRAGMA synchronous = OFF; PRAGMA user_version = {version}; PRAGMA application_id = {id}; BEGIN"
    ));
    for shape in 0..5 + generator.random.below(3) {
        generator.table(shape);
    }
    for (schema, row) in VIRTUAL_TABLES.iter().cycle().skip((seed % 3 * 3) as usize).take(4) {
        let name = generator.name();
        let mut id = 0;
        generator.execute(&schema.replace('@', &name));
        for _ in 0..generator.random.below(120) {
            id += 1 + generator.random.below(3);
            generator.execute(&row.replace('#', &id.to_string()).replace('@', &name));
        }
    }
    if generator.random.below(2) == 0 {
        generator.execute("ANALYZE");
    }
    generator.execute("COMMIT");
}

struct Generator {
    db: Connection,
    random: Random,
    is_utf8: bool,
    names: u64,
}

impl Generator {
    fn pick(&mut self, texts: &[&'static str]) -> &'static str {
        self.random.one_of(texts)
    }

    /// Returns a new name, for use between double quotes.
    fn name(&mut self) -> String {
        self.names += 1;
        format!("{}{}", self.pick(&NAMES).replace('"', "\"\""), self.names)
    }

    fn execute(&self, sql: &str) {
        self.db.execute_batch(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
    }

    /// Returns a value as SQL. `?1` is a random REAL.
    fn value(&mut self) -> &'static str {
        match self.random.below(8) {
            0 | 1 => "?1",
            2 if self.is_utf8 => "CAST(x'ff00c341' AS TEXT)",
            _ => self.pick(&VALUES),
        }
    }

    /// Creates a table with rows, and with an index, a view and triggers whose statements have comments.
    fn table(&mut self, shape: u64) {
        let [table, a, b, index, view, trigger, instead] = [(); 7].map(|()| format!("\"{}\"", self.name()));
        let columns = format!("{a} {}, /* ; */ {b} {} DEFAULT 'x;'", self.pick(&TYPES), self.pick(&TYPES));
        let (definition, id) = match shape % 5 {
            0 => (format!("({columns}, twice AS ({a} IS NULL) STORED, kind AS (typeof({b})))"), "rowid"),
            1 => (format!("(id INTEGER PRIMARY KEY AUTOINCREMENT, {columns})"), "id"),
            2 => (format!("({columns}, id, PRIMARY KEY (id DESC)) WITHOUT ROWID -- the end\n"), "id"),
            3 => (format!("(RowId REFERENCES {table} ON DELETE CASCADE, {columns})"), "oid"),
            _ => (format!("(id INTEGER PRIMARY KEY DESC, {columns}, UNIQUE (id, {a}))"), "id"),
        };
        self.execute(&format!("CREATE TABLE {table} {definition};"));
        let mut number = self.random.below(4) as i64 - 3;
        for _ in 0..self.random.below(4) * self.random.below(40) {
            number += 1 + self.random.below(5) as i64 / 4;
            let one = self.value();
            let other = self.value();
            let real = f64::from_bits(self.random.draw());
            let sql = format!("INSERT INTO {table} ({id}, {a}, {b}) VALUES (?2, {one}, {other})");
            self.db.execute(&sql, (real, number)).unwrap();
        }
        let other_case = table.to_ascii_uppercase();
        let comment = self.pick(&["", "-- why;\n", "/* why */"]);
        self.execute(&format!(
            "DELETE FROM {table} WHERE {id} = {number};
             CREATE INDEX {index} ON {other_case} ({a} DESC, {b} IS NULL) WHERE {b} <> ';' {comment};
             CREATE VIEW {view} AS SELECT {a} FROM {table} {comment};
             CREATE TRIGGER {trigger} BEFORE INSERT ON {other_case} BEGIN
                 SELECT CASE WHEN 1 THEN raise(ABORT, 'closed; END;') END; {comment}
             END;
             CREATE TRIGGER {instead} INSTEAD OF DELETE ON {view} BEGIN DELETE FROM {table}; END;"
        ));
    }
}

/// Returns the schema, the header, all rows with their row ids, and what full-text queries find.
fn content(path: &Path) -> BTreeMap<String, Vec<String>> {
    let db = Connection::open(path).unwrap();
    let shown = |value: ValueRef<'_>| match value {
        ValueRef::Text(bytes) => format!("'{}'", bytes.escape_ascii()),
        ValueRef::Real(number) => format!("{:x}", number.to_bits()),
        other => format!("{other:?}"),
    };
    let rows = |sql: &str| -> rusqlite::Result<Vec<String>> {
        let mut statement = db.prepare(sql)?;
        let columns = 0..statement.column_count();
        let row =
            |row: &rusqlite::Row<'_>| Ok(columns.clone().map(|at| shown(row.get_ref_unwrap(at))).collect());
        let mut rows: Vec<String> = statement.query_map([], row)?.collect::<Result<_, _>>()?;
        rows.sort();
        Ok(rows)
    };
    let names = |sql: &str| -> Vec<String> {
        let mut statement = db.prepare(sql).unwrap();
        let quoted =
            |row: &rusqlite::Row<'_>| Ok(format!("\"{}\"", row.get::<_, String>(0)?.replace('"', "\"\"")));
        statement.query_map([], quoted).unwrap().map(Result::unwrap).collect()
    };
    // SQLite 3.40 reports wrong types in sound tables WITHOUT ROWID, and newer releases cannot check FTS4
    // without content.
    let is_false = |line: &str| line.contains(" value in ") || line.ends_with(": SQL logic error'");
    let problems = rows("PRAGMA integrity_check(1000000)").unwrap();
    assert!(problems.iter().all(|line| line == "'ok'" || is_false(line)), "{problems:?}");
    // Only some builds of SQLite have `sqlite_stat4`, which is not copied.
    let mut found = BTreeMap::new();
    for sql in [
        "SELECT type, name, tbl_name, sql FROM sqlite_master WHERE name <> 'sqlite_stat4'",
        "PRAGMA user_version",
        "PRAGMA application_id",
    ] {
        found.insert(sql.to_owned(), rows(sql).unwrap());
    }
    let sql = "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') AND name <> 'sqlite_stat4'";
    for table in names(sql) {
        let columns = names(&format!("SELECT name FROM pragma_table_xinfo({table}) WHERE hidden <> 1"));
        // `quote` ends at a NUL, so the value itself follows.
        let values: Vec<_> =
            columns.iter().map(|name| format!("typeof({name}), quote({name}), {name}")).collect();
        let values = values.join(", ");
        let id = if table.starts_with("\"sqlite_") { "0" } else { "oid" };
        let all = rows(&format!("SELECT {id}, {values} FROM {table}"));
        let all = all.or_else(|_| rows(&format!("SELECT {values} FROM {table}")));
        let matches = rows(&format!("SELECT rowid FROM {table} WHERE {table} MATCH 'fox'"));
        found.insert(format!("matches in {table}"), matches.unwrap_or_default());
        found.insert(format!("rows of {table}"), all.unwrap_or_else(|error| vec![error.to_string()]));
    }
    found
}

/// Returns a line for each part in which two files differ.
pub fn differences(wanted: &Path, found: &Path) -> Vec<String> {
    let wanted = content(wanted);
    let mut found = content(found);
    let first_other = |rows: &[String], others: &[String]| {
        rows.iter().find(|row| !others.contains(row)).map(|row| row.chars().take(400).collect::<String>())
    };
    let different = wanted.into_iter().filter_map(|(part, rows)| {
        let others = found.remove(&part).unwrap_or_default();
        let lost = first_other(&rows, &others);
        let added = first_other(&others, &rows);
        (rows != others).then(|| format!("{part}: lost {lost:?}, added {added:?}"))
    });
    different.collect()
}
