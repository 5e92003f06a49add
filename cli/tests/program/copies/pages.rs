//! Copies of the pages of a file: exact, in pieces, and interrupted.

use std::process::Child;

use dqlite::internals::wire::pages::{Operation, Version};

use super::*;
use crate::process::suspend;

const PAGE_SIZE: usize = 4096;
/// Table of about 100 pages whose row ids have gaps, and free pages.
pub const ROWS: &str = "CREATE TABLE t (a, b); CREATE INDEX i ON t (a);
    WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300)
    INSERT INTO t SELECT i, randomblob(1200) FROM n; DELETE FROM t WHERE a < 30; PRAGMA user_version = 4";
const PIECES: &str = "--piece-pages=5";

impl Sandbox {
    pub(super) fn page_commits(&self) -> i64 {
        self.server.open("other").integer("SELECT page_commits FROM dqlite_status")
    }

    /// Checks that a database has the bytes of a file, but for journal mode, counters and schema cookie.
    #[track_caller]
    pub(super) fn assert_exact(&self, file: &Path, database: &str) {
        let dump = self.server.open(database).dump(database).unwrap();
        let [mut wanted, mut found] = [fs::read(file).unwrap(), dump.to_vec()];
        for bytes in [18..20, 24..28, 40..44, 92..96] {
            wanted[bytes.clone()].fill(0);
            found[bytes].fill(0);
        }
        assert!(wanted == found, "{database} differs from {}", file.display());
    }

    /// Starts a copy into `app`, and lets it commit piece by piece until that has at least 20 pages. Returns
    /// the program, and the connection whose lock stops it.
    #[allow(clippy::zombie_processes)] // The caller waits for the program.
    pub(super) fn stop_halfway(&self, verb: &[&str], names: &[&str]) -> (Child, RawClient) {
        let request = |operation| page_request("app", operation);
        let lock = || request(Operation::Lock { held: Version::NONE, wait_us: 60_000_000 });
        let [mut holder, mut next, mut watcher] = [(); 3].map(|()| self.server.open("app"));

        holder.call(lock()).unwrap();
        let mut command = self.client(verb, &[names, &[PIECES, "--timeout=2m"]].concat());
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        loop {
            watcher.wait_for_waiters(1);
            next.send(lock()).unwrap();
            watcher.wait_for_waiters(2);
            holder.call(request(Operation::Unlock)).unwrap();
            let Ok(Response::Version(current)) = next.receive() else { panic!("no lock") };
            std::mem::swap(&mut holder, &mut next);
            if current.size >= 20 {
                return (child, holder);
            }
        }
    }
}

#[test]
fn a_schema_that_only_its_program_understands_is_copied_exactly() {
    let sandbox = Sandbox::serving(&[]);
    let program = Connection::open(sandbox.path("file")).unwrap();
    program.create_collation("backwards", |a, b| b.cmp(a)).unwrap();
    let sql = "CREATE TABLE names (n TEXT COLLATE backwards PRIMARY KEY) WITHOUT ROWID;
        INSERT INTO names VALUES ('a'), ('c'), ('b'); CREATE INDEX computed ON t (abs(a));
        CREATE VIEW v AS SELECT 1; PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = replace(sql, 'abs', 'own') WHERE name = 'computed';
        UPDATE sqlite_master SET type = 'table', sql = 'CREATE VIRTUAL TABLE v USING own (a)'
        WHERE name = 'v'";
    program.execute_batch(&format!("{ROWS}; {sql}")).unwrap();
    sandbox.sql("used", "CREATE TABLE old (a); INSERT INTO old VALUES (zeroblob(2000000))");
    let mut reader = sandbox.server.open("used");
    assert_eq!(reader.integer("SELECT count(*) FROM old"), 1);
    for (verb, database, way) in
        [("restore", "used", "--json"), ("load", "new", "--json"), ("load", "pieces", PIECES)]
    {
        assert_says(&sandbox.bring(verb, &[database, "file", way], 0), "not checked completely");
        sandbox.assert_exact(&sandbox.path("file"), database);
    }
    assert_eq!(reader.integer("SELECT min(rowid) FROM t"), 30);
    let commits = sandbox.page_commits();
    assert_says(
        &sandbox.bring("load", &["new", "file", "--json"], 0),
        r#""tables":3,"rows":274,"skipped":274"#,
    );
    sandbox.bring("restore", &["used", "file"], 0);
    assert_eq!(sandbox.page_commits(), commits, "a second run writes nothing");
    sandbox.sql("full", "CREATE TABLE other (a)");
    assert_says(
        &sandbox.bring("load", &["full", "file"], 1),
        "not copied, because the database is not empty",
    );
}

#[test]
fn encoding_and_auto_vacuum_are_carried_over_and_another_page_size_is_converted() {
    let sandbox = Sandbox::serving(&[]);
    let wide =
        sandbox.file("wide", &format!("PRAGMA encoding = 'UTF-16be'; PRAGMA auto_vacuum = FULL; {ROWS}"));
    let mut early = sandbox.server.open("wide");
    assert_eq!(early.integer("SELECT count(*) FROM sqlite_master"), 0);
    assert_says(&sandbox.bring("restore", &["wide", "wide", PIECES, "--json"], 0), r#""notes":[]"#);
    sandbox.assert_exact(&wide, "wide");
    assert_eq!(early.text("SELECT name FROM sqlite_master WHERE type = 'table'"), "t");
    early.exec("DELETE FROM t WHERE a > 100").unwrap();
    assert_eq!(early.text("PRAGMA integrity_check"), "ok");
    // Connections that are open could not read another encoding.
    sandbox.sql("narrow", "CREATE TABLE old (a)");
    assert_says(&sandbox.bring("restore", &["narrow", "wide"], 0), "encoding is not carried over");
    for (name, settings) in
        [("small", "page_size = 1024"), ("large", "page_size = 65536; PRAGMA journal_mode = WAL")]
    {
        let file =
            sandbox.file(name, &format!("PRAGMA {settings}; {ROWS}; CREATE TABLE bare AS SELECT a FROM t"));
        sandbox.file(name, "DELETE FROM bare WHERE a % 2");
        let commits = sandbox.page_commits();
        assert_says(&sandbox.bring("load", &[name, name], 0), "page size is not carried over");
        assert_eq!(sandbox.page_commits(), commits + 1);
        assert_same(&file, &sandbox.backup(name));
    }
    let program = Connection::open(sandbox.path("small")).unwrap();
    program.create_collation("backwards", |a, b| b.cmp(a)).unwrap();
    program.execute_batch("CREATE INDEX own ON t (a COLLATE backwards)").unwrap();
    assert_says(&sandbox.bring("restore", &["refused", "small"], 1), "VACUUM INTO");
}

#[test]
fn a_file_in_use_is_copied_with_its_write_ahead_log() {
    let sandbox = Sandbox::serving(&[]);
    let live = Connection::open(sandbox.path("file")).unwrap();
    live.execute_batch(&format!("PRAGMA journal_mode = WAL; {ROWS}; BEGIN; DELETE FROM t")).unwrap();
    sandbox.bring("restore", &["app", "file"], 0);
    assert_eq!(sandbox.page_commits(), 1);
    drop(live);
    assert_same(&sandbox.path("file"), &sandbox.backup("app"));
}

#[test]
fn nobody_sees_a_part_of_a_copy_that_is_killed_and_the_next_run_continues_it() {
    for verb in ["restore", "load"] {
        let sandbox = Sandbox::serving(&[]);
        let file = sandbox.file("file", ROWS);
        let (mut child, holder) = sandbox.stop_halfway(&[verb], &operands(verb, &["app", "file"]));
        child.kill().and_then(|()| child.wait()).unwrap();
        let sql = "SELECT count(*) FROM sqlite_master; PRAGMA user_version; PRAGMA integrity_check";
        assert_eq!(sandbox.sql("app", sql), "0\n0\nok\n");
        drop(holder);
        sandbox.bring(verb, &["app", "file", PIECES], 0);
        sandbox.assert_exact(&file, "app");
        let pages = fs::metadata(&file).unwrap().len() as usize / PAGE_SIZE;
        assert_eq!(sandbox.page_commits() as usize, (pages - 1).div_ceil(5), "no piece is sent twice");
    }
}

#[test]
fn the_pieces_of_another_file_are_not_continued() {
    let sandbox = Sandbox::serving(&[]);
    let [_, second] = ["first", "second"].map(|name| sandbox.file(name, ROWS));
    let (mut child, holder) = sandbox.stop_halfway(&["load"], &["app", "first"]);
    child.kill().and_then(|()| child.wait()).unwrap();
    drop(holder);
    sandbox.bring("load", &["app", "second", PIECES], 0);
    sandbox.assert_exact(&second, "app");
}

#[test]
fn a_table_that_another_client_creates_between_two_pieces_stays() {
    for (verb, expected) in [("restore", 1), ("load", 0)] {
        let sandbox = Sandbox::serving(&[]);
        sandbox.file("file", ROWS);
        let (child, holder) = sandbox.stop_halfway(&[verb], &operands(verb, &["app", "file"]));
        let mut writer = sandbox.server.open("app");
        suspend(&child);
        drop(holder);
        let written = writer.exec("CREATE TABLE mine AS SELECT zeroblob(9000) AS a");
        kill_process(Pid::from_child(&child), Signal::CONT).unwrap();
        let output = child.wait_with_output().unwrap();
        written.unwrap();
        assert_eq!(code(&output), expected, "{}", text(&output));
        let sql = "SELECT group_concat(name) FROM sqlite_master WHERE type = 'table'; PRAGMA integrity_check";
        assert_eq!(sandbox.sql("app", sql), if verb == "load" { "mine,t\nok\n" } else { "mine\nok\n" });
    }
}

#[test]
fn a_schema_in_newer_syntax_has_every_way_out_of_a_cluster_and_back() {
    let sandbox = Sandbox::serving(&[]);
    let newer = "CREATE VIEW v AS SELECT 1; CREATE TRIGGER g AFTER DELETE ON t BEGIN SELECT 1; END;
        PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = replace(sql, 'SELECT 1', 'SELECT sum(1 IN FUTURE SYNTAX)')";
    let table = "UPDATE sqlite_master SET sql = sql || ' FUTURE' WHERE tbl_name = 't' AND rootpage";
    let file = sandbox.file("file", &format!("PRAGMA journal_mode = WAL; {ROWS}; {newer}; {table}"));
    let assert_unchecked = |output: &str| {
        assert_says(output, "table t (unknown table option: FUTURE), view v (near");
        assert!(!output.contains("damaged"), "{output}");
    };
    assert_unchecked(&sandbox.bring("restore", &["app", "file"], 0));
    sandbox.assert_exact(&file, "app");
    assert_unchecked(&text(&sandbox.client(&["backup"], &["app", "copy"]).output().unwrap()));
    let state = sandbox.archived("app", || {});
    for copy in [sandbox.path("copy"), state] {
        assert!(fs::read(copy).unwrap()[100..] == fs::read(&file).unwrap()[100..]);
    }
    let place = shown(sandbox.path("app.archive"));
    let verified = succeeded(crate::run(&["backup", "verify", &place, "--json"]));
    assert_unchecked(&String::from_utf8(verified).unwrap());
    assert_says(&sandbox.bring("restore", &["other", "file", "--sql"], 1), "not SQLite version 3.");

    // Nothing replaces it without consent. Views and triggers survive a change of the page size.
    sandbox.file("small", &format!("PRAGMA page_size = 1024; {ROWS}; {newer}"));
    assert_eq!(
        code(&sandbox.client(&["restore"], &["--to-database=app", "--from-file=small"]).output().unwrap()),
        1
    );
    sandbox.bring("load", &["app", "small"], 1);
    sandbox.assert_exact(&file, "app");
    assert_says(&sandbox.bring("restore", &["app", "small"], 0), "Not checked: view v");
    let earlier = sandbox.file("earlier", ROWS);
    sandbox.bring("restore", &["app", "earlier"], 0);
    assert_same(&earlier, &sandbox.backup("app"));
}

#[test]
fn a_schema_that_is_not_utf_8_is_copied_exactly() {
    let sandbox = Sandbox::serving(&[]);
    let latin = "PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = replace(sql, ' b)', ' gr' || x'f6' || 'sse)') WHERE name = 't'";
    let file = sandbox.file("file", &format!("{ROWS}; {latin}"));
    sandbox.bring("restore", &["app", "file"], 0);
    sandbox.assert_exact(&file, "app");
    sandbox.backup("app");
    assert_says(&sandbox.bring("restore", &["other", "file", "--sql"], 1), "not UTF-8");
}
