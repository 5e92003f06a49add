//! Tables that a node has about itself: through SQL on the leader, and through CLUSTER on every server.

use crate::support::*;
use dqlite::internals::wire::request::STATUS_TABLES;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};

#[test]
fn a_client_reads_with_sql_what_its_node_knows_about_itself() {
    let node = lone_node();
    let mut client = node.open("test.db");
    client.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)").unwrap();
    let address = node.address.to_string();
    assert_eq!(client.text("SELECT address FROM dqlite_status WHERE state = 'leader' AND id = 1"), address);
    client.wait_for("SELECT applied_index = last_index AND last_index > 2 FROM dqlite_status", 1);
    client.wait_for("SELECT count(*) FROM dqlite_servers WHERE leader AND lag = 0 AND role = 'voter'", 1);
    let own = client.stream.local_addr().unwrap().to_string();
    let sql = "SELECT address FROM dqlite_connections WHERE database = 'test.db' AND busy";
    assert_eq!(client.text(sql), own);
    assert_eq!(client.integer("SELECT size FROM dqlite_databases WHERE name = 'test.db'"), 8192);
    let led = "SELECT count(*) FROM dqlite_events WHERE text = 'this node leads in term 1'";
    assert_eq!(client.integer(led), 1);
    for part in
        ["% loaded in % ms: no snapshot, the entries 1 to 1, term 1", "clients and nodes can connect to %"]
    {
        let count = format!("SELECT count(*) FROM dqlite_events WHERE text LIKE '{part}'");
        assert_eq!(client.integer(&count), 1, "{part}");
    }
    // They can be read in a transaction, which stays one that only reads.
    client.exec("BEGIN").unwrap();
    assert_eq!(client.integer("SELECT in_transaction FROM dqlite_connections"), 1);
    node.open("test.db").exec("INSERT INTO t VALUES (2)").unwrap();
    client.exec("COMMIT").unwrap();
}

#[test]
fn the_documents_describe_exactly_the_columns_of_each_table() {
    let node = lone_node();
    for name in STATUS_TABLES {
        let section =
            include_str!("../../docs/reference/status.md").split(&format!("\n## {name}\n")).nth(1).unwrap();
        let rows = section.split("|---|---|\n").nth(1).unwrap().lines().take_while(|line| !line.is_empty());
        let described: Vec<_> = rows.map(|row| row.split('|').nth(1).unwrap().trim()).collect();
        let sql = format!("SELECT group_concat('`' || name || '`', ', ') FROM pragma_table_info('{name}')");
        assert_eq!(described.join(", "), node.open("test.db").text(&sql));
    }
}

#[test]
fn the_indexes_include_each_commit_as_soon_as_it_is_acknowledged() {
    let node = lone_node();
    let mut client = node.open("test.db");
    client.exec("CREATE TABLE t (n)").unwrap();
    let sql = "SELECT min(last_index, commit_index, applied_index) FROM dqlite_status";
    for _ in 0..20 {
        let before = client.integer(sql);
        client.exec("INSERT INTO t VALUES (1)").unwrap();
        assert_eq!(client.integer(sql), before + 1);
    }
}

#[test]
fn the_columns_tell_how_far_a_transaction_has_come_that_waits_for_a_server() {
    // The leader steps down only after an election timeout, which is longer than this test.
    let mut cluster = Cluster::with_latency(2, 4000);
    cluster.exec("CREATE TABLE t (n)");
    let leader = &cluster[0];
    let mut client = leader.open("test.db");
    let mut operator = leader.connect();
    for condition in [
        "stored_index = last_index AND commit_index = last_index AND NOT disk_full AND fault IS NULL \
         AND uptime_ms > 0 AND leader_id = id AND leader_address = address AND role = 'voter' \
         AND sqlite_version = sqlite_version() AND asked IS NULL FROM dqlite_status",
        concat!("version = '", env!("CARGO_PKG_VERSION"), "' FROM dqlite_status"),
        "match_index = last_index AND lag + lag_size + lag_ms = 0 AND transfer IS NULL AND library = 'Rust' \
         FROM dqlite_servers AS other, dqlite_status WHERE other.id = 2",
        "id > 0 AND requests > 3 AND connected_ms > request_ms FROM dqlite_connections WHERE busy",
        "total_ms > 0 AND total_ms >= longest_us / 1000 FROM dqlite_latency WHERE stage = 'request'",
        "number = 1 AND level = 'info' AND julianday('now') - julianday(time) < 1 FROM dqlite_events",
    ] {
        client.wait_for(&format!("SELECT {condition}"), 1);
    }
    // A checkpoint may empty the WAL at any moment.
    wait_until("a commit in the WAL", || {
        client.exec("INSERT INTO t VALUES (0)").unwrap();
        let is_in_wal = "wal_size IN (4096, 12288) AND pending_transactions + pending_size = 0";
        client.integer(&format!("SELECT {is_in_wal} FROM dqlite_databases")) == 1
    });
    cluster[1].stop();
    client.send(exec_sql("INSERT INTO t VALUES (1)")).unwrap();
    wait_until("the entry is stored and not committed", || {
        let status = operator.table("dqlite_status").remove(0);
        let [last, stored, committed] = [7, 8, 9].map(|column| &status[column]);
        operator.table("dqlite_databases")[0][3..5] == ["1", "4096"] && stored == last && committed != last
    });
}

#[test]
fn the_leader_tells_the_lag_of_a_server_in_entries_bytes_and_time() {
    let mut cluster = Cluster::with_roles(&[VOTER, STANDBY]);
    let mut client = cluster[0].open("test.db");
    client.exec("CREATE TABLE t (n)").unwrap();
    let is_level = "SELECT match_index >= (SELECT first_index FROM dqlite_digests) AND lag = 0 \
                    FROM dqlite_servers WHERE id = 2";
    client.wait_for(is_level, 1);
    cluster[1].stop();
    let begin = Instant::now();
    client.exec("INSERT INTO t VALUES (1); INSERT INTO t VALUES (2)").unwrap();
    let of_stand_by = |value: &str| format!("SELECT {value} FROM dqlite_servers WHERE id = 2");
    client.wait_for(&of_stand_by("lag >= 2 AND lag_size / 4096 = 2 AND lag_ms > 100"), 1);
    assert!(client.integer(&of_stand_by("lag_ms")) <= 1 + begin.elapsed().as_millis() as i64);
    cluster[1].start();
    client.wait_for(&of_stand_by("lag + lag_size + lag_ms"), 0);
}

#[test]
fn a_statement_that_waits_for_another_writer_is_listed_with_its_text() {
    let node = lone_node_with(|raw| raw.set_busy_timeout(60_000));
    let mut holder = node.open("test.db");
    holder.exec("CREATE TABLE t (n)").unwrap();
    holder.exec("BEGIN IMMEDIATE").unwrap();
    let mut waiting = node.open("test.db");
    let sql = "SELECT count(*) FROM dqlite_statements WHERE database = 'test.db' \
               AND sql = 'INSERT INTO t VALUES (?)' AND waits_for = 'lane'";
    std::thread::scope(|scope| {
        scope.spawn(|| waiting.exec("INSERT INTO t VALUES (7)").unwrap());
        holder.wait_for(sql, 1);
        let own = "SELECT waits_for IS NULL AND execution_ms <= running_ms AND lane_ms + commit_ms = 0 \
                   FROM dqlite_statements WHERE sql LIKE 'SELECT waits_for IS NULL%'";
        assert_eq!(holder.integer(own), 1, "a statement also sees itself");
        holder.exec("COMMIT").unwrap();
    });
    holder.wait_for("SELECT count(*) FROM dqlite_statements", 1);
}

#[test]
fn a_slow_request_is_an_event_with_its_stages_and_without_its_values() {
    let sql = "WITH RECURSIVE c(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM c WHERE n < 300000) \
               SELECT max(n) FROM c WHERE n <> 'secret' -- secret";
    let node = lone_node_with(|raw| raw.set_slow_requests(1));
    let mut client = node.open("test.db");
    client.query(sql).unwrap();
    node.wait_for_event("FROM c WHERE n < ?) SELECT max(n) FROM c WHERE n <> ?");
    let events = client.table("dqlite_events");
    let slow = events.iter().map(|row| row[3].clone()).find(|text| text.contains("WITH")).unwrap();
    assert!(slow.starts_with("slow request to test.db: ") && slow.contains(" ms in SQLite"), "{slow}");
    assert!(!events.concat().concat().contains("secret"));
}

#[test]
fn a_running_statement_is_shown_without_its_values_in_every_kind_of_request() {
    let node = lone_node();
    let sql = "SELECT sql FROM dqlite_statements WHERE 'secret' <> 4711";
    let shape = "SELECT sql FROM dqlite_statements WHERE ? <> ?";
    assert_eq!(node.open("test.db").text(sql), shape);
    let db = node.blocking("test.db");
    assert_eq!(db.query_as::<String>(sql, []).unwrap(), [shape]);
    db.execute_batch("CREATE TABLE seen (sql)").unwrap();
    db.commit(dqlite::Batch::new().statement(&format!("INSERT INTO seen {sql}"), [])).unwrap();
    assert_eq!(node.open("test.db").text("SELECT * FROM seen"), format!("INSERT INTO seen {shape}"));
}

#[test]
fn the_stages_of_a_write_are_measured_and_a_read_has_only_one() {
    let node = lone_node();
    let mut client = node.open("test.db");
    client.exec("CREATE TABLE t (n)").unwrap();
    let counts = |client: &mut RawClient| -> Vec<(String, i64)> {
        let rows = client.table("dqlite_latency");
        let ordered = |row: &Vec<String>| {
            let numbers: Vec<u64> = row[3..].iter().filter_map(|cell| cell.parse().ok()).collect();
            numbers.is_sorted()
        };
        assert!(rows.iter().all(ordered), "{rows:?}");
        rows.iter().map(|row| (row[0].clone(), row[1].parse().unwrap())).collect()
    };
    let grown = |before: &[(String, i64)], after: &[(String, i64)]| -> Vec<String> {
        let grown = before.iter().zip(after).filter(|(before, after)| after.1 > before.1);
        grown.map(|(before, _)| before.0.clone()).collect()
    };
    let before = counts(&mut client);
    client.exec("INSERT INTO t VALUES (1)").unwrap();
    let written = counts(&mut client);
    let stages = ["request", "lane", "execution", "commit", "disk", "quorum", "publishing"];
    assert_eq!(grown(&before, &written), stages);
    client.query("SELECT n FROM t").unwrap();
    assert_eq!(grown(&written, &counts(&mut client)), ["request", "execution"]);
}

#[test]
fn tables_about_a_node_are_no_part_of_a_database_and_give_way_to_its_own() {
    let node = lone_node();
    let mut client = node.open("test.db");
    assert_eq!(client.integer("SELECT count(*) FROM sqlite_schema"), 0);
    assert_eq!(client.integer("SELECT count(*) FROM pragma_table_list WHERE name LIKE 'dqlite%'"), 0);
    for sql in
        ["DELETE FROM dqlite_status", "DROP TABLE dqlite_status", "INSERT INTO dqlite_events VALUES (1)"]
    {
        assert_eq!(client.exec(sql).unwrap_err().code, result_code::ERROR, "{sql}");
    }
    client.exec("CREATE TABLE dqlite_status (own); INSERT INTO dqlite_status VALUES ('mine')").unwrap();
    assert_eq!(client.text("SELECT own FROM dqlite_status"), "mine");
    assert_eq!(client.text("PRAGMA integrity_check"), "ok");
    assert_eq!(client.table("dqlite_status").len(), 1, "operators still read that of the node");
}

#[test]
fn every_server_reports_whether_it_leads_or_not() {
    let cluster = Cluster::with_roles(&[VOTER, VOTER, SPARE]);
    cluster.on_leader(|leader| leader.exec("CREATE TABLE t (n)"));
    let mut terms = Vec::new();
    for member in &cluster[..2] {
        let mut client = member.connect();
        let status = client.table("dqlite_status");
        assert_eq!((status.len(), status[0][0].clone()), (1, member.id.to_string()));
        terms.push(status[0][4].clone());
        let servers = client.table("dqlite_servers");
        let roles: Vec<_> = servers.iter().map(|row| row[2].clone()).collect();
        assert_eq!(roles, ["voter", "voter", "spare"]);
        let other = &servers[2 - member.id as usize];
        assert!(other[4].parse::<u64>().unwrap() < 60_000, "it hears from the other voter: {other:?}");
        assert!(client.table("dqlite_events").len() > 1);
    }
    assert_eq!(terms[0], terms[1]);
}

#[test]
fn a_stand_by_without_its_voter_says_that_it_must_not_lead() {
    let mut cluster = Cluster::usual().quick_elections().start(&[VOTER, STANDBY]);
    wait_until("the configuration", || cluster[1].connect().table("dqlite_servers").len() == 2);
    cluster[0].stop();
    cluster[1].wait_for_explanation(&["Node 1", "led in term", "it is no voter. Voters: node 1"]);
}

#[test]
fn a_server_that_was_removed_says_so_or_that_the_others_still_have_a_leader() {
    let cluster = Cluster::of(3);
    cluster.on_leader(|leader| leader.call(Request::Remove { id: 3 }).map(drop));
    cluster[2].wait_for_explanation(&["removed"]);
}

#[test]
fn a_server_that_hears_others_but_cannot_reach_them_names_the_error() {
    static IS_CUT: AtomicBool = AtomicBool::new(false);
    fn connect(address: &str) -> Option<OwnedFd> {
        let is_open = !IS_CUT.load(Ordering::Relaxed);
        is_open.then(|| TcpStream::connect(address).ok()).flatten().map(OwnedFd::from)
    }
    let builder = Cluster::usual()
        .quick_elections()
        .with(|raw| if raw.id() == 2 { raw.set_connect_func(Some(Box::new(connect))) } else { Ok(()) });
    let mut cluster = builder.start(&[VOTER, VOTER]);
    cluster[1].stop();
    IS_CUT.store(true, Ordering::Relaxed);
    cluster[1].start();
    cluster[1].wait_for_explanation(&["did not answer: no connection to", "connect function"]);
}

#[test]
fn replicas_that_differ_raise_an_alarm_until_the_wrong_one_is_mended() {
    let scrubs_often = |raw: &RawNode| raw.set_scrub_period(Duration::from_millis(200));
    let mut cluster = Cluster::builder().with(scrubs_often).start(&[VOTER; 3]);
    cluster.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)");
    cluster.converge();
    let mut leader = cluster.leader().open("test.db");
    let mut alarm = || leader.text("SELECT ifnull(divergence, 'none') FROM dqlite_status");
    assert_eq!(alarm(), "none");
    let wrong = (cluster.leader_index() + 1) % 3;
    // Changes a page on one server only, as a defect would.
    let database = cluster[wrong].raw().vfs().database("test.db").unwrap();
    let mut page = database.capture().pages[1].load();
    dqlite::internals::vfs::PageRef::make_mut(&mut page)[4095] ^= 1;
    database.append(&[(2, page)]).unwrap();
    drop(database);
    wait_for_text(&[&format!("{} has other data in test.db", cluster[wrong].address)], &mut alarm);
    cluster[wrong].wait_for_event("replicas differ");
    cluster[wrong].restart();
    wait_until("the end of the alarm", || alarm() == "none");
}
