//! `--max-age`: the shell and `backup` on the copy of one node.

use crate::cluster::Cluster;
use crate::served::wait_until;
use crate::{code, fed, run, shown, text};
use std::process::Command;

#[test]
fn a_node_without_a_majority_is_read_and_backed_up_with_any_age_and_with_no_other() {
    let mut cluster = Cluster::of(3);
    cluster.exec("BEGIN; CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY); REPLACE INTO t VALUES (42); COMMIT");
    let survivor = (cluster.leader_index() + 1) % 3;
    let address = cluster.members[survivor].address.to_string();
    let shell = |age, database, sql| run(&["-s", &address, "--max-age", age, database, sql]);
    for age in ["0", "500ms", "any"] {
        let read = || text(&shell(age, "test.db", "SELECT address, n FROM dqlite_status, t"));
        wait_until("the named node answers", || read().trim() == format!("{address}|42"));
        let refused = shell(age, "test.db", "DELETE FROM t");
        assert!(code(&refused) == 1 && text(&refused).contains("cannot write"), "{}", text(&refused));
    }
    assert_eq!(code(&shell("soon", "test.db", "SELECT 1")), 2);
    let missing = shell("0", "typo", "SELECT 1");
    assert!(code(&missing) == 1 && text(&missing).contains("does not exist"), "{}", text(&missing));

    (0..3).filter(|place| *place != survivor).for_each(|place| cluster.members[place].stop());
    cluster.members[survivor].stop();
    cluster.members[survivor].start();
    let mut script = Command::new(env!("CARGO_BIN_EXE_dqlite"));
    script.args(["-s", &address, "--max-age", "any", "test.db"]);
    let dumped = fed(script, ".open test.db\n.dump\n");
    assert!(code(&dumped) == 0 && text(&dumped).contains("VALUES(42)"), "{}", text(&dumped));
    let missing = shell("any", "typo", "SELECT 1");
    assert!(code(&missing) == 1 && text(&missing).contains("no committed state"), "{}", text(&missing));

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
