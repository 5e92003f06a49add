//! `--max-age`: the shell and `backup` on the copy of one node.

use crate::support::*;
use crate::{assert_ends, code, fed, program, run, shown, text};

#[test]
fn a_node_without_a_majority_is_read_and_backed_up_with_any_age_and_with_no_other() {
    let mut cluster = Cluster::of(3);
    cluster.exec("BEGIN; CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY); REPLACE INTO t VALUES (42); COMMIT");
    let survivor = (cluster.leader_index() + 1) % 3;
    let address = cluster[survivor].address.to_string();
    let shell = |age, database, sql| run(&["-s", &address, "--max-age", age, database, sql]);
    for age in ["0", "500ms", "any"] {
        let read = || text(&shell(age, "test.db", "SELECT address, n FROM dqlite_status, t"));
        wait_until("the named node answers", || read().trim() == format!("{address}|42"));
        assert_ends(&shell(age, "test.db", "DELETE FROM t"), 1, "cannot write");
    }
    assert_eq!(code(&shell("soon", "test.db", "SELECT 1")), 2);
    let missing = shell("0", "typo", "SELECT 1");
    assert_ends(&missing, 1, "does not exist");

    cluster.stop_all_but(survivor);
    cluster[survivor].restart();
    let dumped =
        fed(program().args(["-s", &address, "--max-age", "any", "test.db"]), ".open test.db\n.dump\n");
    assert!(code(&dumped) == 0 && text(&dumped).contains("VALUES(42)"), "{}", text(&dumped));
    let missing = shell("any", "typo", "SELECT 1");
    assert_ends(&missing, 1, "no committed state");

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("copy.db");
    let backup = |age, timeout| {
        run(&["backup", "-s", &address, "--max-age", age, "--timeout", timeout, "test.db", &shown(&file)])
    };
    assert!(code(&backup("1h", "1s")) == 1 && !file.exists());
    let copied = backup("any", "60s");
    assert_eq!(code(&copied), 0, "{}", text(&copied));
    let copy = rusqlite::Connection::open(&file).unwrap();
    assert_eq!(copy.query_row("SELECT n FROM t", [], |row| row.get(0)), Ok(42));
    let place = shown(folder.path());
    assert_eq!(
        code(&run(&["backup", "-s", &address, "--max-age", "any", "test.db", "--continuous", &place])),
        2
    );
}
