//! Sound files that need their program or a newer SQLite, and the same files with damage.

use std::fs;
use std::path::Path;

use rusqlite::OpenFlags;

use super::*;
use crate::error::render;

const PAGE_SIZE: usize = 4096;
const CONTENT: &str = "CREATE TABLE t (a UNIQUE, b, c AS (abs(b)) NOT NULL); CREATE INDEX i ON t (abs(b));
    CREATE TABLE w (a TEXT COLLATE NOCASE PRIMARY KEY, b) WITHOUT ROWID; CREATE TABLE plain (a);
    CREATE INDEX p ON plain (a); CREATE VIEW v AS SELECT 1;
    CREATE TRIGGER g AFTER DELETE ON t BEGIN SELECT 1; END;
    WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 60)
    INSERT INTO t SELECT i || hex(zeroblob(100)), i FROM n;
    INSERT INTO w SELECT a, b FROM t; INSERT INTO plain VALUES ('needle')";

/// Object, a part of its statement, what replaces that, and what the verdict names.
const FOREIGN: [[&str; 4]; 12] = [
    ["v", "SELECT 1", "SELECT sum(1 IN FUTURE SYNTAX)", "view v"],
    ["v", "SELECT 1", "SELECT 1 FROM t WHERE 1 QUALIFY 1", "view v"],
    ["g", "SELECT 1", "MERGE INTO t", "trigger g"],
    ["t", "UNIQUE", "UNIQUE NULLS DISTINCT", "table t"],
    ["w", "ROWID", "ROWID, FUTURE", "table w"],
    ["i", "(abs(b))", "(b) INCLUDE (a)", "index i"],
    ["i", "abs(b)", "abs(b, 1)", "index i"],
    ["i", "abs", "hex", "index i (this SQLite computes other keys"],
    ["i", "abs", "own", "table t (unknown function"],
    ["t", "abs", "own", "table t (unknown function"],
    ["w", "NOCASE", "own", "table w (no such collation"],
    ["v", "VIEW v AS SELECT 1", "VIRTUAL TABLE v USING own (a)", "table v (no such module"],
];

fn edit(path: &Path, name: &str, old: &str, new: &str) {
    let db = Connection::open(path).unwrap();
    db.execute_batch("PRAGMA writable_schema = ON").unwrap();
    let sql = "UPDATE sqlite_master SET sql = replace(sql, ?2, ?3), \
               type = iif(?3 LIKE 'VIRTUAL%', 'table', type) WHERE name = ?1 AND instr(sql, ?2)";
    assert_eq!(db.execute(sql, [name, old, new]).unwrap(), 1);
}

/// Returns the root pages of all b-trees.
fn create(path: &Path, settings: &str) -> Vec<usize> {
    let _ = fs::remove_file(path);
    let db = Connection::open(path).unwrap();
    db.execute_batch(&format!("PRAGMA synchronous = OFF; {settings}; {CONTENT}")).unwrap();
    let mut roots = db.prepare("SELECT rootpage FROM sqlite_master WHERE rootpage").unwrap();
    roots
        .query_map([], |row| row.get(0))
        .unwrap()
        .map(|root: Result<u32, _>| root.unwrap() as usize)
        .collect()
}

/// Checks a file as `backup` and as `restore` do. Neither may change it.
fn verdicts(path: &Path) -> [Result<CheckedFile>; 2] {
    let before = fs::read(path).unwrap();
    let verdicts = [OpenFlags::SQLITE_OPEN_READ_WRITE, OpenFlags::SQLITE_OPEN_READ_ONLY].map(|flags| {
        check(&Connection::open_with_flags(path, flags).unwrap(), Strictness::Strict, FileReading::Mapped)
    });
    assert!(fs::read(path).unwrap() == before);
    verdicts
}

#[track_caller]
fn assert_damaged(path: &Path, what: &str) {
    for verdict in verdicts(path) {
        assert!(verdict.as_ref().is_err_and(|problem| render(problem).starts_with("is damaged")), "{what}");
    }
}

#[test]
fn what_sqlite_does_not_understand_is_named_and_hides_no_damage() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    let settings =
        ["", "PRAGMA auto_vacuum = FULL", "PRAGMA encoding = 'UTF-16le'; PRAGMA journal_mode = WAL"];
    for ([name, old, new, named], settings) in FOREIGN.into_iter().zip(settings.iter().cycle()) {
        let roots = create(&path, settings);
        edit(&path, name, old, new);
        for verdict in verdicts(&path) {
            let unchecked = verdict.unwrap_or_else(|problem| panic!("{new}: {}", render(&problem))).unchecked;
            assert!(unchecked.as_ref().is_some_and(|text| text.starts_with(named)), "{new}: {unchecked:?}");
        }
        let sound = fs::read(&path).unwrap();
        for root in roots {
            let mut damaged = sound.clone();
            // The offset of the first cell of a leaf, or the last child of another page.
            damaged[(root - 1) * PAGE_SIZE + 8..][..2].fill(0xff);
            fs::write(&path, damaged).unwrap();
            assert_damaged(&path, &format!("{new}, page {root}"));
        }
        if let Some(at) = sound.windows(6).position(|bytes| bytes == b"needle") {
            let mut damaged = sound.clone();
            damaged[at] = b'N';
            fs::write(&path, damaged).unwrap();
            assert_damaged(&path, &format!("{new}, an index that differs from its table"));
        }
        fs::write(&path, &sound[..sound.len() - PAGE_SIZE]).unwrap();
        assert_damaged(&path, &format!("{new}, without the last page"));
    }
}

#[test]
fn a_schema_that_no_sqlite_has_written_is_damaged() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    for [name, old, new] in [
        ["plain", "CREATE", "CRXXTE"],
        ["plain", "TABLE", "TXBLE"],
        ["plain", "(a)", "(a"],
        ["plain", "(a)", "(a\0\0"],
        ["plain", "plain", "other"],
        ["p", "plain", "missing"],
        ["v", "VIEW v", "VIEW t"],
    ] {
        create(&path, "");
        edit(&path, name, old, new);
        assert_damaged(&path, new);
        edit(&path, "g", "SELECT 1", "MERGE INTO t");
        assert_damaged(&path, new);
    }
}

#[test]
fn false_reports_about_a_table_without_rowid_are_dropped_and_hide_no_true_ones() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Connection::open(directory.path().join("file")).unwrap();
    let sql = "CREATE TABLE a (x); CREATE TABLE z (x);
               INSERT INTO a VALUES (NULL); INSERT INTO z VALUES (NULL);
               CREATE TABLE t (a NOT NULL, b INT DEFAULT 'x', id PRIMARY KEY) WITHOUT ROWID;
               CREATE TABLE u (a INT DEFAULT 'x', b, id PRIMARY KEY) WITHOUT ROWID;
               INSERT INTO t VALUES (1, 1, 1), (2, 2, 2), (3, 3, 3), (4, 4, 4);
               INSERT INTO u SELECT * FROM t";
    open().execute_batch(sql).unwrap();
    assert_eq!(check(&open(), Strictness::Strict, FileReading::Cached).unwrap().unchecked, None);
    let sql =
        "PRAGMA writable_schema = ON; UPDATE sqlite_master SET sql = replace(sql, '(x)', '(x NOT NULL)')";
    open().execute_batch(sql).unwrap();
    let problems = render(&check(&open(), Strictness::Strict, FileReading::Cached).err().unwrap());
    let (problems, advice) = problems.strip_prefix("is damaged: ").unwrap().split_once(". ").unwrap();
    assert!(advice.contains("--quick"));
    let mut problems: Vec<_> = problems.split("; ").collect();
    problems.sort();
    assert_eq!(problems, ["NULL value in a.x", "NULL value in z.x"]);
}
