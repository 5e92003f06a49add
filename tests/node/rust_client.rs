//! The client of this crate with real nodes.

use crate::support::*;
use dqlite::{Client, DumpPiece, Error, Role, Server, Value, YamlStore, params};
use serde::Deserialize;

#[derive(Debug, PartialEq, Deserialize)]
struct Visit {
    who: Option<String>,
    at: String,
    photo: Option<Vec<u8>>,
}

#[tokio::test]
async fn a_write_whose_time_ends_waiting_for_an_open_transaction_says_so_and_is_not_committed() {
    let check = |busy_timeout_ms| {
        // A start blocks the thread, so it must not fall into the time of another check.
        let node = lone_node();
        node.raw().set_busy_timeout(busy_timeout_ms).unwrap();
        let mut holder = node.open("app");
        holder.exec("CREATE TABLE t (n); BEGIN IMMEDIATE").unwrap();
        async move {
            // The last tenth of it is left for the way of the refusal.
            let db = node.database("app").with_timeout(Duration::from_secs(10));
            let error = db.execute("INSERT INTO t VALUES (1)", params![]).await.unwrap_err();
            assert!(matches!(error, Error::NotCommitted(_)), "{busy_timeout_ms} ms: {error}");
            assert!(error.to_string().contains("open transaction of another client"), "{error}");
            (node, holder)
        }
    };
    let checked = tokio::join!(check(0), check(1000), check(60_000));
    for (_node, mut holder) in <[_; 3]>::from(checked) {
        holder.exec("COMMIT").unwrap();
        assert_eq!(holder.integer("SELECT count(*) FROM t"), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_statement_and_row_works_with_a_real_node() {
    let node = lone_node();
    let db = node.database("app");
    db.execute_batch("CREATE TABLE visits (at TEXT, who TEXT, photo BLOB); CREATE INDEX i ON visits (at)")
        .await
        .unwrap();
    for (at, who) in [("2024", Some("Ada")), ("2025", None)] {
        let done =
            db.execute("INSERT INTO visits VALUES (?, ?, ?)", params![at, who, [1u8, 0]]).await.unwrap();
        assert_eq!(done.rows_affected, 1);
    }
    let visits: Vec<Visit> = db.query_as("SELECT * FROM visits ORDER BY at DESC", params![]).await.unwrap();
    let expected =
        [("2025", None), ("2024", Some("Ada"))].map(|(at, who)| (at.to_owned(), who.map(str::to_owned)));
    let photo = Some(vec![1, 0]);
    assert_eq!(visits, expected.map(|(at, who)| Visit { at, who, photo: photo.clone() }));

    let mut tx = db.begin().await.unwrap();
    let sql = "INSERT INTO visits (at) VALUES (?) RETURNING rowid, at";
    let row = &tx.query(sql, params![2026]).await.unwrap()[0];
    assert_eq!((row.get::<i64>(0).unwrap(), row.get::<String>("at").unwrap()), (3, "2026".into()));
    let seen = db.query_as::<i64>("SELECT count(*) FROM visits", params![]).await.unwrap();
    assert_eq!(seen, [2], "the transaction is not committed");
    tx.commit().await.unwrap();
    assert_eq!(db.query_as::<i64>("SELECT count(*) FROM visits", params![]).await.unwrap(), [3]);

    let error = db.execute("INSERT INTO visits VALUES (1, 2)", params![]).await.unwrap_err();
    assert!(matches!(error, Error::Sql(_)), "{error}");
    let error = db.execute_batch("DELETE FROM visits; DELETE FROM nothing").await.unwrap_err();
    assert!(matches!(error, Error::Sql(_)), "{error}");
    db.execute_batch("INSERT INTO visits (at) VALUES (2027) /* without an end").await.unwrap();
    assert_eq!(db.query_as::<i64>("SELECT count(*) FROM visits", params![]).await.unwrap(), [4]);
    let rows = db.query("SELECT NULL, 1.5, 'x', x'00', 7", params![]).await.unwrap();
    let values: Vec<Value> = rows[0].to().unwrap();
    let blob = Value::Blob(vec![0].into());
    assert_eq!(values, [Value::Null, Value::Float(1.5), Value::Text("x".into()), blob, Value::Integer(7)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_transaction_leaves_no_lock_and_a_dropped_stream_no_statement() {
    let node = lone_node();
    let db = node.database("app");
    db.execute("CREATE TABLE t (a)", params![]).await.unwrap();

    for round in 0..20 {
        let mut tx = db.begin().await.unwrap();
        tx.execute("INSERT INTO t VALUES (1)", params![]).await.unwrap();
        let mut rows = tx.stream(ENDLESS_ROWS, params![]).await.unwrap();
        for expected in 1..1000 {
            assert_eq!(rows.next().await.unwrap().unwrap().get::<i64>(0).unwrap(), expected);
        }
        drop(rows);
        if round % 2 == 0 {
            tx.execute("INSERT INTO t VALUES (2)", params![]).await.unwrap();
            tx.commit().await.unwrap();
        }
        let mut rows = db.stream(ENDLESS_ROWS, params![]).await.unwrap();
        rows.next().await.unwrap().unwrap();
        if round % 3 == 0 {
            rows.stop().await;
        }
    }
    assert_eq!(db.query_as::<i64>("SELECT count(*) FROM t", params![]).await.unwrap(), [20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_is_received_in_pieces_and_leaves_its_connection_for_others() {
    let node = lone_node();
    let db = node.database("app");
    assert!(matches!(db.dump().await, Err(Error::Sql(_))), "the database does not exist");
    db.execute("CREATE TABLE t (a)", params![]).await.unwrap();
    db.execute("INSERT INTO t VALUES (zeroblob(5000000))", params![]).await.unwrap();
    let mut dump = db.dump().await.unwrap();
    db.execute("DELETE FROM t", params![]).await.unwrap();
    let mut content = Vec::new();
    let mut pieces = 0;
    while let Some(piece) = dump.next().await.unwrap() {
        let DumpPiece::Database(bytes) = piece else { panic!("there is no write-ahead log") };
        content.extend(bytes);
        pieces += 1;
    }
    assert!(pieces > 10 && dump.size() - content.len() as u64 <= 1024, "{pieces} pieces");
    drop(dump);
    assert_eq!(db.query_as::<i64>("SELECT count(*) FROM t", params![]).await.unwrap(), [0]);

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), content).unwrap();
    let copy = rusqlite::Connection::open(file.path()).unwrap();
    let size: i64 = copy.query_row("SELECT sum(length(a)) FROM t", [], |row| row.get(0)).unwrap();
    assert_eq!(size, 5_000_000, "the copy is older than the deletion");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_formed_administered_and_found_again_through_the_client() {
    let mut cluster = Cluster::builder().stopped(3);
    cluster.iter_mut().for_each(TestNode::start);
    let addresses = cluster.addresses();
    let directory = TempDir::new().unwrap();
    let list = &directory.path().join("cluster.yaml");
    let client = client_for(&addresses[..1]).store(YamlStore::new(list)).build();
    for id in [2, 3] {
        client.add(id, &addresses[id as usize - 1]).await.unwrap();
        client.assign(id, Role::Voter).await.unwrap();
    }
    assert!(matches!(client.add(2, "127.0.0.1:1").await, Err(Error::Sql(_))), "the id is in use");
    let server = |id: u64| Server { id, address: addresses[id as usize - 1].clone(), role: Role::Voter };
    assert_eq!(client.servers().await.unwrap(), [server(1), server(2), server(3)]);

    let db = client.database("app");
    db.execute_batch("CREATE TABLE t (a); INSERT INTO t VALUES (7)").await.unwrap();
    client.transfer(Some(2)).await.unwrap();
    assert_eq!(client.leader().await.unwrap(), server(2));
    assert_eq!(db.query_as::<i64>("SELECT a FROM t", params![]).await.unwrap(), [7]);

    client.set_weight(&addresses[2], 5).await.unwrap();
    assert_eq!(client.describe(&addresses[2]).await.unwrap().weight, 5);

    client.remove(1).await.unwrap();
    // The store has the servers of the last search, so another client finds them without an address.
    let other = client_for([""; 0]).store(YamlStore::new(list)).build();
    assert_eq!(other.servers().await.unwrap(), [server(2), server(3)]);
}

/// Example of docs/reference/errors.md, which [`the_example_of_the_manual_runs`] compares line by line.
async fn example(addresses: [String; 1]) {
    let client = Client::new(addresses);
    let db = client.database("mydb");
    let sql = "UPDATE account SET balance = balance - ? WHERE id = ?";
    match db.execute(sql, params![5, 1]).await {
        Ok(done) => println!("{} accounts were changed", done.rows_affected),
        Err(Error::Unknown(cause)) => println!("look at the account before you repeat this: {cause}"),
        Err(error) => println!("nothing was changed: {error}"),
    }
}

#[tokio::test]
async fn the_example_of_the_manual_runs() {
    let page = include_str!("../../docs/reference/errors.md");
    let source = include_str!("rust_client.rs");
    let lines = page.lines().skip_while(|line| !line.starts_with("let client = Client::new"));
    let lines: Vec<&str> = lines.skip(1).take_while(|line| *line != "```").collect();
    let indented: Vec<String> = lines.iter().map(|line| format!("    {line}")).collect();
    assert!(
        lines.len() > 5 && source.contains(&indented.join("\n")),
        "docs/reference/errors.md has another example"
    );

    let node = lone_node();

    let db = node.database("mydb");
    db.execute_batch("CREATE TABLE account (id, balance); INSERT INTO account VALUES (1, 7)").await.unwrap();
    example([node.address.to_string()]).await;
    assert_eq!(db.query_as::<i64>("SELECT balance FROM account", params![]).await.unwrap(), [2]);
}
