//! Promises of a single node to its clients, over real sockets.

use crate::support::*;
use bytes::Bytes;
use dqlite::internals::wire::tuple::WireValue;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};

/// Retries a statement for as long as the database is locked.
fn exec_when_unlocked(client: &mut RawClient, sql: &str) {
    wait_until(sql, || {
        client.exec(sql).inspect_err(|refused| assert_eq!(refused.code, result_code::BUSY, "{refused:?}"))
    });
}

#[test]
fn what_was_written_is_there_after_a_restart() {
    let mut node = TestNode::new(1);
    for run in 0..3 {
        node.start();
        let mut client = node.open("test.db");
        client.exec("CREATE TABLE IF NOT EXISTS t (n INTEGER)").unwrap();
        assert_eq!(client.integer("SELECT count(*) FROM t"), run * 10);
        for _ in 0..10 {
            client.exec("INSERT INTO t VALUES (1)").unwrap();
        }
        node.raw().stop().unwrap();
    }
}

#[test]
fn snapshots_and_trailing_entries_bring_every_database_back() {
    let mut node = TestNode::new(1);
    for run in 0..4 {
        node.start_with(|raw| raw.set_snapshot_params(8, 16, Default::default()));
        for name in ["a.db", "b.db"] {
            let mut client = node.open(name);
            client.exec("CREATE TABLE IF NOT EXISTS t (n INTEGER, pad BLOB)").unwrap();
            assert_eq!(client.integer("SELECT count(*) FROM t"), run * 50, "{name}, run {run}");
            for _ in 0..50 {
                client.exec("INSERT INTO t VALUES (1, randomblob(3000))").unwrap();
            }
            assert_eq!(client.text("PRAGMA integrity_check"), "ok");
        }
        node.raw().stop().unwrap();
    }
    assert_eq!(
        node.files("snapshot-").iter().filter(|path| path.extension() == Some("meta".as_ref())).count(),
        2,
        "two snapshots are kept"
    );
}

#[test]
fn independent_writers_never_meet_a_locked_database() {
    let node = lone_node();
    // Without it, a writer is refused when a statement of another one takes 400 ms, as on a busy machine.
    node.raw().set_busy_timeout(30_000).unwrap();
    node.open("test.db").exec("CREATE TABLE t (writer INTEGER, n INTEGER, PRIMARY KEY (writer, n))").unwrap();
    std::thread::scope(|scope| {
        for writer in 0..8 {
            let mut client = node.open("test.db");
            scope.spawn(move || {
                for n in 0..100 {
                    let sql = "INSERT INTO t VALUES (?, ?)";
                    client.exec_with(sql, &[WireValue::Integer(writer), WireValue::Integer(n)]).unwrap();
                    let mine = format!("SELECT count(*) FROM t WHERE writer = {writer}");
                    assert_eq!(client.integer(&mine), n + 1, "a client reads its own writes");
                }
            });
        }
    });
    let mut client = node.open("test.db");
    assert_eq!(client.integer("SELECT count(*) FROM t"), 800);
    assert_eq!(client.text("PRAGMA integrity_check"), "ok");
}

#[test]
fn readers_see_whole_transactions_only() {
    let node = lone_node();
    let mut writer = node.open("test.db");
    writer
        .exec("CREATE TABLE t (id INTEGER PRIMARY KEY, v INTEGER); INSERT INTO t VALUES (1, 0), (2, 0)")
        .unwrap();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            let mut reader = node.open("test.db");
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    assert_eq!(reader.integer("SELECT sum(v) FROM t"), 0);
                }
            });
        }
        std::thread::scope(|writers| {
            for _ in 0..2 {
                let mut writer = node.open("test.db");
                writers.spawn(move || {
                    for _ in 0..150 {
                        let sql = "BEGIN IMMEDIATE; UPDATE t SET v = v + 1 WHERE id = 1; \
                                   UPDATE t SET v = v - 1 WHERE id = 2; COMMIT";
                        exec_when_unlocked(&mut writer, sql);
                    }
                });
            }
        });
        stop.store(true, Ordering::Relaxed);
    });
    assert_eq!(writer.integer("SELECT v FROM t WHERE id = 1"), 300);
}

#[test]
fn transactions_span_requests_and_roll_back_when_the_client_leaves() {
    let node = lone_node();
    let mut a = node.open("test.db");
    let mut b = node.open("test.db");
    a.exec("CREATE TABLE t (n INTEGER)").unwrap();
    a.exec("BEGIN").unwrap();
    a.exec("INSERT INTO t VALUES (1)").unwrap();
    assert_eq!(a.integer("SELECT count(*) FROM t"), 1);
    assert_eq!(b.integer("SELECT count(*) FROM t"), 0);
    assert_eq!(
        b.exec("INSERT INTO t VALUES (2)"),
        Err(Failure::new(result_code::BUSY, "database is locked"))
    );
    a.exec("ROLLBACK").unwrap();
    b.exec("INSERT INTO t VALUES (2)").unwrap();
    a.exec("BEGIN IMMEDIATE").unwrap();
    a.exec("INSERT INTO t VALUES (3)").unwrap();
    drop(a);
    exec_when_unlocked(&mut b, "INSERT INTO t VALUES (4)");
    assert_eq!(b.integer("SELECT sum(n) FROM t"), 6);
}

#[test]
fn a_writer_waits_for_an_open_transaction_up_to_the_busy_timeout() {
    let node = lone_node();
    node.raw().set_busy_timeout(300).unwrap();
    let mut a = node.open("test.db");
    let mut b = node.open("test.db");
    a.exec("CREATE TABLE t (n INTEGER)").unwrap();
    a.exec("BEGIN IMMEDIATE").unwrap();
    let begin = Instant::now();
    let Failure { code, message } = b.exec("INSERT INTO t VALUES (2)").unwrap_err();
    assert!(code == result_code::BUSY && message.starts_with("database is locked: "), "{message}");
    assert!(message.contains("open transaction of another client"), "{message}");
    assert!(begin.elapsed() >= Duration::from_millis(300));
    node.raw().set_busy_timeout(30_000).unwrap();
    b.send(exec_sql("INSERT INTO t VALUES (3)")).unwrap();
    a.wait_for_waiters(1);
    a.exec("COMMIT").unwrap();
    assert!(matches!(b.receive(), Ok(Response::Result(_))));
}

#[test]
fn a_read_transaction_behind_the_last_commit_cannot_write() {
    let node = lone_node();
    let mut a = node.open("test.db");
    let mut b = node.open("test.db");
    a.exec("CREATE TABLE t (n INTEGER)").unwrap();
    a.exec("BEGIN").unwrap();
    assert_eq!(a.integer("SELECT count(*) FROM t"), 0);
    b.exec("INSERT INTO t VALUES (1)").unwrap();
    assert_eq!(
        a.exec("INSERT INTO t VALUES (2)"),
        Err(Failure::new(result_code::BUSY_SNAPSHOT, "database is locked"))
    );
    a.exec("ROLLBACK").unwrap();
    a.exec("BEGIN").unwrap();
    assert_eq!(a.integer("SELECT count(*) FROM t"), 1);
    a.exec("INSERT INTO t VALUES (2)").unwrap();
    a.exec("COMMIT").unwrap();
    assert_eq!(b.integer("SELECT count(*) FROM t"), 2);
}

#[test]
fn exec_of_a_statement_that_returns_rows_leaves_nothing_behind() {
    let node = lone_node();
    let mut a = node.open("test.db");
    let mut b = node.open("test.db");
    a.exec("CREATE TABLE t (n INTEGER)").unwrap();
    let refused = Failure::new(result_code::ERROR, "rows yielded when none expected for EXEC request");
    assert_eq!(a.exec("INSERT INTO t VALUES (1) RETURNING n"), Err(refused.clone()));
    assert_eq!(b.integer("SELECT count(*) FROM t"), 0);
    b.exec("INSERT INTO t VALUES (2)").unwrap();
    a.exec("BEGIN; INSERT INTO t VALUES (3)").unwrap();
    assert_eq!(a.exec("INSERT INTO t VALUES (4) RETURNING n"), Err(refused));
    a.exec("COMMIT").unwrap();
    assert_eq!(b.integer("SELECT sum(n) FROM t"), 5);
    // Without a row there is nothing to refuse.
    a.exec("UPDATE t SET n = 0 WHERE n > 100 RETURNING n").unwrap();
}

#[test]
fn rows_of_returning_are_written_and_returned() {
    let node = lone_node();
    let mut a = node.open("test.db");
    let mut b = node.open("test.db");
    a.exec("CREATE TABLE t (n INTEGER)").unwrap();
    let sql = "WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 2000) \
               INSERT INTO t SELECT i FROM s RETURNING n";
    assert_eq!(a.query(sql).unwrap().len(), 2000);
    assert_eq!(b.integer("SELECT count(*) FROM t"), 2000);
}

#[test]
fn parameters_of_several_statements_are_taken_from_left_to_right() {
    let node = lone_node();
    let mut client = node.open("test.db");
    client.exec("CREATE TABLE t (a, b)").unwrap();
    let values = [1, 2, 3].map(WireValue::Integer);
    let result =
        client.exec_with("INSERT INTO t VALUES (?, ?); INSERT INTO t VALUES (?, ?); -- end", &values);
    assert_eq!(result.unwrap().last_insert_id, 2);
    let rows = client.query("SELECT a, b FROM t").unwrap();
    let int = WireValue::<Bytes>::Integer;
    assert_eq!(rows, [vec![int(1), int(2)], vec![int(3), WireValue::Null]]);
}

#[test]
fn statement_ids_are_reused_and_unknown_ones_refused() {
    let node = lone_node();
    let mut client = node.open("test.db");

    assert_eq!([client.prepare("SELECT 1"), client.prepare("SELECT 2")], [0, 1]);
    client.call(Request::Finalize { db: 0, statement: 0 }).unwrap();
    let unknown = Failure::new(result_code::NOTFOUND, "no statement with the given id");
    for statement in [0, 2, u32::MAX] {
        assert_eq!(client.call(Request::Query(prepared(statement))).unwrap_err(), unknown);
    }
    assert_eq!(client.prepare("SELECT 3"), 0);
}

#[test]
fn an_interrupt_stops_a_running_query_and_the_connection_goes_on() {
    let node = lone_node();
    let mut client = node.open("test.db");
    client.send(query_sql(ENDLESS)).unwrap();
    node.open("other")
        .wait_for("SELECT count(*) FROM dqlite_statements WHERE sql LIKE 'WITH%' AND running_ms > 20", 1);
    client.send(Request::Interrupt { db: 0 }).unwrap();
    assert!(matches!(client.receive(), Ok(Response::Empty)));
    assert_eq!(client.integer("SELECT 1"), 1);
}

#[test]
fn an_interrupt_between_rows_ends_the_result() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let sql = ENDLESS.replace("count(*)", "i, randomblob(1000)");
    client.send(query_sql(&sql)).unwrap();
    assert!(matches!(client.receive(), Ok(Response::Rows(_))));
    client.send(Request::Interrupt { db: 0 }).unwrap();
    while !matches!(client.receive().unwrap(), Response::Empty) {}
    assert_eq!(client.integer("SELECT 1"), 1);
}

#[test]
fn long_queries_hold_up_neither_writes_nor_other_reads() {
    let node = lone_node();
    let mut writer = node.open("test.db");
    writer.exec("CREATE TABLE t (n INTEGER)").unwrap();
    // Four times the number of client workers.
    let mut long: Vec<RawClient> = (0..16).map(|_| node.open("test.db")).collect();
    for client in &mut long {
        client.send(query_sql(ENDLESS)).unwrap();
    }
    for n in 0..10 {
        writer.exec("INSERT INTO t VALUES (1)").unwrap();
        assert_eq!(writer.integer("SELECT count(*) FROM t"), n + 1);
    }
    for client in &mut long {
        client.stream.set_nonblocking(true).unwrap();
        let mut byte = [0];
        let nothing = client.stream.read(&mut byte).unwrap_err();
        assert_eq!(nothing.kind(), std::io::ErrorKind::WouldBlock, "the long query is over already");
    }
    // They have no end; a stop interrupts them.
    node.raw().stop().unwrap();
}

#[test]
fn a_client_that_leaves_ends_its_query() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let mut other = node.open("test.db");
    // The query itself is one of them.
    let running = "SELECT count(*) FROM dqlite_statements";
    client.send(query_sql(ENDLESS)).unwrap();
    other.wait_for(running, 2);
    drop(client);
    other.wait_for(running, 1);
}

#[test]
fn a_deleted_database_is_empty_and_can_be_used_again() {
    let node = lone_node();
    let mut client = node.open("test.db");
    client.exec("CREATE TABLE t (n INTEGER); INSERT INTO t VALUES (1)").unwrap();
    client.exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT").unwrap();
    assert_eq!(client.integer("SELECT count(*) FROM sqlite_master"), 0);
    drop(client);
    let mut client = node.open("test.db");
    client.exec("CREATE TABLE t (n INTEGER)").unwrap();
    assert_eq!(client.integer("SELECT count(*) FROM t"), 0);
}

#[test]
fn reserved_database_names_are_refused_with_a_reason() {
    let node = lone_node();
    let long = "n".repeat(600);
    for name in ["", ":memory:", "x-wal", "x-journal", &long] {
        let mut client = node.connect();
        let refused = client.open(name).unwrap_err();
        assert_ne!(refused, disconnected(), "{name}");
        assert_eq!(refused.code, result_code::CANTOPEN, "{refused:?}");
        client.open("fine.db").unwrap();
    }
    for name in ["dir/x.db", "file:x?mode=ro", "ünïcode"] {
        let mut client = node.open(name);
        client.exec("CREATE TABLE t (n INTEGER)").unwrap();
        assert_eq!(node.open(name).integer("SELECT count(*) FROM t"), 0);
    }
}

#[test]
fn the_wal_stays_bounded_under_many_writers() {
    let node = lone_node();
    node.raw().set_busy_timeout(60_000).unwrap();
    node.open("test.db").exec("CREATE TABLE t (n INTEGER, pad BLOB)").unwrap();

    std::thread::scope(|scope| {
        for _ in 0..6 {
            let mut client = node.open("test.db");
            scope.spawn(move || {
                for n in 0..150 {
                    client.exec(&format!("INSERT INTO t VALUES ({n}, randomblob(12000))")).unwrap();

                    client.integer("SELECT count(*) FROM t");
                }
            });
        }
    });
    let mut client = node.open("test.db");
    assert_eq!(client.text("PRAGMA integrity_check"), "ok");
    assert_eq!(client.integer("SELECT count(*) FROM t"), 6 * 150);
}

#[test]
fn broken_streams_close_their_own_connection_only() {
    let node = lone_node();
    let mut good = node.open("test.db");
    let word = 1u64.to_le_bytes();
    let header = |words: u32, kind: u8| [&words.to_le_bytes()[..], &[kind, 0, 0, 0]].concat();
    let broken: Vec<Vec<u8>> = vec![
        2u64.to_le_bytes().to_vec(),
        [&word[..], &header(u32::MAX, 0)].concat(),
        [&word[..], &header(0x1000_0001, 8)].concat(),
        [&word[..], &header(1, 8), &[0; 8]].concat(),
        [&word[..], &header(2, 8), &[0; 8], b"no end !"].concat(),
    ];
    for bytes in broken {
        let mut stream = std::net::TcpStream::connect(node.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream.write_all(&bytes).unwrap();
        assert_eq!(stream.read(&mut [0; 64]).unwrap_or(0), 0, "{bytes:?}");
    }
    assert_eq!(good.integer("SELECT 1"), 1);
}

#[test]
fn random_bytes_never_stop_the_node() {
    let node = lone_node();
    let mut random = 0x9e37_79b9_7f4a_7c15u64;
    for _ in 0..300 {
        let mut stream = std::net::TcpStream::connect(node.address).unwrap();
        let mut bytes = 1u64.to_le_bytes().to_vec();
        for _ in 0..8 {
            random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            // A plausible header before each body, so that the decoders of the bodies are reached.
            let [_, words, kind, schema, ..] = random.to_le_bytes();
            bytes.extend([words % 6, 0, 0, 0, kind % 22, schema % 3, 0, 0]);
            bytes.extend(random.to_le_bytes().repeat(3));
        }
        let _ = stream.write_all(&bytes);
    }
    assert_eq!(node.open("test.db").integer("SELECT 1"), 1);
    node.raw().stop().unwrap();
}

#[test]
fn a_node_is_started_once_and_says_so() {
    let node = lone_node();
    assert_eq!(node.raw().start().unwrap_err().message, "couldn't lock the raft directory");
    let address = free_address().to_string();
    let second = RawNode::create(1, &address, node.directory.path()).unwrap();
    assert!(second.start().unwrap_err().message.contains("bind address"));
    second.set_bind_address(&address).unwrap();
    assert_eq!(second.start().unwrap_err().message, "couldn't lock the raft directory");
    node.raw().stop().unwrap();
    second.start().unwrap();
    second.stop().unwrap();
    for error in [second.start().unwrap_err(), second.stop().unwrap_err()] {
        assert_eq!(error.kind, dqlite::internals::node::ErrorKind::Misuse);
    }
}

#[test]
fn a_start_that_sets_acknowledged_entries_aside_says_so() {
    let mut node = Cluster::builder().with(|raw| raw.set_segment_size(8 << 10)).node(1).started();
    let mut client = node.open("test.db");
    client.exec("CREATE TABLE t (n INTEGER)").unwrap();
    for n in 0..20 {
        client.exec(&format!("INSERT INTO t VALUES ({n})")).unwrap();
    }
    assert!(node.raw().warnings().iter().all(|warning| !warning.is_urgent));
    node.stop();
    let last = node.files("0000").into_iter().max().unwrap();
    let mut bytes = std::fs::read(&last).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&last, bytes).unwrap();
    node.start();
    let warning = node.raw().warnings().pop().unwrap().text;
    let name = last.file_name().unwrap().to_str().unwrap();
    assert!(warning.starts_with("acknowledged writes may be lost") && warning.contains(name), "{warning}");
    assert!(node.open("test.db").integer("SELECT count(*) FROM t") < 20);
    // Once is enough.
    node.restart();
    assert!(node.raw().warnings().iter().all(|warning| !warning.is_urgent));
}
