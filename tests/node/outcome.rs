//! Outcome of commits whose answer is lost, through the client of this crate and on the wire.

use crate::clock::{expire, has_run};
use crate::proxy::{Cut, Relay, executes, nth};
use crate::support::*;
use dqlite::internals::wire::options::ProtocolOptions;
use dqlite::internals::wire::outcome::{OutcomeRequest, OutcomeResponse, Receipt, Tracking};
use dqlite::internals::wire::response::ExecResult;
use dqlite::{Cause, Database, Error, blocking, params};
use rusqlite::ffi::SQLITE_CONSTRAINT_CHECK;
use std::sync::{Arc, Mutex};

/// Time limit of calls whose clock the test controls.
const LIMIT: Duration = Duration::from_secs(1);
const INSERT: &str = "INSERT INTO t VALUES (?1), (?1)";
const ENDLESS_INSERT: &str =
    "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

/// Cluster with the table `t`, and a proxy in front of it.
struct Proxied {
    cluster: Arc<Mutex<Cluster>>,
    relay: Relay,
}

impl Proxied {
    fn new(cluster: Cluster) -> Proxied {
        cluster.exec("CREATE TABLE IF NOT EXISTS t (n CHECK (n >= 0))");
        Proxied { cluster: Arc::new(Mutex::new(cluster)), relay: Relay::default() }
    }

    /// Starts one node that takes snapshots often, and keeps so many entries before them.
    fn with_log<const TRAILING: u32>() -> Proxied {
        let builder = Cluster::usual().with(|raw| raw.set_snapshot_params(1, TRAILING, Default::default()));
        Proxied::new(builder.with(|raw| raw.set_segment_size(64 << 10)).start(&[VOTER]))
    }

    /// Returns the database of a new client.
    fn database(&self) -> Database {
        self.cluster.lock().unwrap().client().dialer(self.relay.dialer()).build().database("test.db")
    }

    fn blocking(&self) -> blocking::Database {
        blocking::Database::new(self.database()).unwrap()
    }

    /// Sets a trap for the next statement, during which something happens to the cluster.
    fn during_next(&self, fault: Cut, event: impl FnOnce(&mut Cluster) + Send + 'static) {
        let cluster = self.cluster.clone();
        self.relay.trap(executes, fault, move || event(&mut cluster.lock().unwrap()));
    }

    fn integer(&self, sql: &str) -> i64 {
        self.cluster.lock().unwrap().integer(sql)
    }

    /// Checks that [`INSERT`] has happened once with this value, also after the delayed requests have
    /// arrived, and that the caller has got its row id.
    #[track_caller]
    fn assert_once(&self, value: i64, row_id: i64, what: &str) {
        self.relay.deliver_late();
        let sql = format!("SELECT count(*), max(rowid) FROM t WHERE n = {value}");
        let rows = self.cluster.lock().unwrap().on_leader(|leader| leader.query(&sql));
        assert_eq!(rows, [[Cell::Integer(2), Cell::Integer(row_id)]], "{what}");
    }
}

/// Moves the leadership of a cluster that has no elections, by one transfer for each of these positions.
fn transfer(cluster: &Cluster, path: &[usize]) {
    for hop in path.windows(2) {
        cluster.transfer(hop[0], hop[1]);
        wait_until("the new leader serves", || cluster[hop[1]].connect().open("test.db"));
    }
}

/// Restarts the only node after it has stored so many snapshots with later entries.
fn restart_after(cluster: &mut Cluster, snapshots: usize) {
    let mut client = cluster[0].open("other");
    client.exec("CREATE TABLE IF NOT EXISTS filler (n)").unwrap();
    for _ in 0..snapshots {
        let newest = client.integer("SELECT applied_index FROM dqlite_status");
        client.write_until_snapshot(
            "DELETE FROM filler; INSERT INTO filler VALUES (zeroblob(1000000))",
            newest,
        );
    }
    cluster[0].restart();
}

/// Retries a transaction as a program must: only if it is known not to be committed. The proxy breaks one
/// request, so the second attempt must succeed.
fn retried<T>(mut transaction: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
    match transaction() {
        Err(Error::NotCommitted(_)) => transaction(),
        result => result,
    }
}

/// Way to execute [`INSERT`] with a value. It returns the last row id.
type Path = fn(Database, i64) -> Result<i64, Error>;

fn counted(done: dqlite::Executed) -> i64 {
    assert_eq!(done.rows_affected, 2);
    done.last_insert_id
}

fn in_transaction(db: Database, value: i64, begin: &str, end: &str) -> Result<i64, Error> {
    let mut connection = blocking::Database::new(db).unwrap().connection();
    retried(|| {
        if connection.is_in_transaction() {
            connection.execute("ROLLBACK", params![])?;
        }
        connection.execute(begin, params![])?;
        connection.execute(INSERT, params![value])?;
        connection.execute(end, params![])
    })
    .inspect(|_| assert!(!connection.is_in_transaction()))
    .map(counted)
}

fn in_batch(db: Database, value: i64, batch: &str) -> Result<i64, Error> {
    let mut connection = blocking::Database::new(db).unwrap().connection();
    connection.execute_batch(&batch.replace("?1", &value.to_string()))?;
    Ok(connection.last_insert_id())
}

const PATHS: [(&str, Path); 11] = [
    ("pool", |db, value| blocking::Database::new(db).unwrap().execute(INSERT, params![value]).map(counted)),
    ("returning", |db, value| {
        let sql = format!("{INSERT} RETURNING rowid");
        let ids: Vec<i64> = blocking::Database::new(db).unwrap().query_as(&sql, params![value])?;
        assert_eq!(ids.len(), 2);
        Ok(ids[1])
    }),
    ("query without rows", |db, value| {
        let db = blocking::Database::new(db).unwrap();
        assert!(db.query(INSERT, params![value])?.is_empty());
        Ok(db.query_as("SELECT max(rowid) FROM t", params![])?[0])
    }),
    ("transaction", |db, value| {
        let db = blocking::Database::new(db).unwrap();
        retried(|| {
            let mut transaction = db.begin()?;
            let done = transaction.execute(INSERT, params![value])?;
            transaction.commit().map(|()| counted(done))
        })
    }),
    ("closure", |db, value| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let insert = |mut tx: dqlite::Transaction| async move { tx.execute(INSERT, params![value]).await };
        runtime.block_on(db.transaction(insert)).map(counted)
    }),
    ("connection", |db, value| {
        let mut connection = blocking::Database::new(db).unwrap().connection();
        let row_id = counted(connection.execute(INSERT, params![value])?);
        assert_eq!(connection.query_as::<i64>("SELECT last_insert_rowid()", params![])?, [row_id]);
        Ok(row_id)
    }),
    ("BEGIN", |db, value| in_transaction(db, value, "BEGIN IMMEDIATE", "COMMIT")),
    ("SAVEPOINT", |db, value| in_transaction(db, value, "SAVEPOINT s", "RELEASE s")),
    ("batch", |db, value| in_batch(db, value, "INSERT INTO t VALUES (?1); INSERT INTO t VALUES (?1)")),
    ("one request", |db, value| {
        let db = blocking::Database::new(db).unwrap();
        match db.commit(dqlite::Batch::new().statement_changing(2, INSERT, params![value]))? {
            Some(results) => Ok(results[0].last_insert_id),
            None => db.query_one("SELECT max(rowid) FROM t", params![]),
        }
    }),
    ("script", |db, value| {
        in_batch(db, value, "INSERT INTO t VALUES (?1) RETURNING n; BEGIN; INSERT INTO t VALUES (?1); END")
    }),
];

#[test]
fn every_kind_of_call_happens_once_and_has_its_true_result_wherever_the_connection_breaks() {
    let proxied = Proxied::new(Cluster::of(1));
    let mut value = 0;
    let is_sql = |request: &Request| executes(request) || matches!(request, Request::Prepare { .. });
    for (name, path) in PATHS {
        for fault in [Cut::Delay, Cut::AfterRequest, Cut::BeforeAnswer] {
            for step in 1.. {
                value += 1;
                let what = format!("{name}, {fault:?} at request {step}");
                proxied.relay.trap(nth(step, is_sql), fault, || {});
                let row_id =
                    path(proxied.database(), value).unwrap_or_else(|error| panic!("{what}: {error}"));
                let has_broken = proxied.relay.disarm();
                proxied.assert_once(value, row_id, &what);
                if !has_broken {
                    break;
                }
            }
        }
    }
}

#[test]
fn the_question_is_retried_if_it_is_lost_too() {
    let proxied = Proxied::new(Cluster::of(1));
    for (value, fault) in [(1, Cut::Delay), (2, Cut::BeforeAnswer)] {
        proxied.relay.trap(executes, fault, || {});
        for fault in [Cut::Delay, Cut::AfterRequest, Cut::BeforeAnswer] {
            proxied.relay.trap(|request| matches!(request, Request::Outcome(_)), fault, || {});
        }
        let done = proxied.blocking().execute(INSERT, params![value]).unwrap();
        assert!(proxied.relay.disarm());
        proxied.assert_once(value, counted(done), "");
    }
}

#[test]
fn the_next_leader_knows_the_outcome_and_the_result() {
    let check = |proxied: &Proxied, value| {
        let done = proxied.blocking().execute(INSERT, params![value]).unwrap();
        assert!(proxied.relay.disarm());
        proxied.assert_once(value, counted(done), &format!("event {value}"));
    };
    // The election timeout is longer than the test.
    let proxied = Proxied::new(Cluster::with_latency(3, 2000));
    let events: [(Cut, &[usize]); 4] = [
        (Cut::BeforeAnswer, &[0, 1]),
        (Cut::Delay, &[1, 2]),
        (Cut::Delay, &[2, 0, 2]),
        (Cut::Silence, &[2, 1]),
    ];
    for (value, (fault, path)) in (1..).zip(events) {
        proxied.during_next(fault, |cluster| transfer(cluster, path));
        check(&proxied, value);
    }
    let proxied = Proxied::new(Cluster::of(3));
    proxied.during_next(Cut::BeforeAnswer, |cluster| _ = cluster.stop_leader());
    check(&proxied, 5);
}

#[test]
fn after_a_restart_from_a_newer_snapshot_the_outcome_is_known_as_far_as_the_log_reaches_back() {
    let proxied = Proxied::with_log::<8192>();
    for (value, fault) in [(1, Cut::BeforeAnswer), (2, Cut::Delay)] {
        proxied.during_next(fault, |cluster| restart_after(cluster, 1));
        let done = proxied.blocking().execute(INSERT, params![value]).unwrap();
        proxied.assert_once(value, counted(done), "");
    }
    let proxied = Proxied::with_log::<4>();
    proxied.during_next(Cut::BeforeAnswer, |cluster| restart_after(cluster, 3));
    let error = proxied.blocking().execute(INSERT, params![3]).unwrap_err();
    assert!(matches!(error, Error::Unknown(_)) && error.to_string().contains("too short"), "{error}");
    assert_eq!(proxied.integer("SELECT count(*) FROM t WHERE n = 3"), 2);
}

#[test]
fn with_a_leader_that_does_not_know_the_question_the_outcome_is_unknown_and_nothing_is_retried() {
    let proxied = Proxied::new(Cluster::of(1));
    proxied.relay.state().hides_outcomes = true;
    proxied.relay.trap(executes, Cut::BeforeAnswer, || {});
    let error = proxied.blocking().execute(INSERT, params![1]).unwrap_err();
    assert!(matches!(error, Error::Unknown(_)) && error.to_string().contains("C dqlite"), "{error}");
    assert_eq!(proxied.integer("SELECT count(*) FROM t"), 2);
}

#[tokio::test]
async fn without_an_answer_the_outcome_is_unknown_at_the_time_limit() {
    let proxied = Proxied::new(Cluster::of(1));
    proxied.relay.state().drops_questions = true;
    proxied.relay.trap(executes, Cut::BeforeAnswer, || {});
    let db = proxied.database().with_timeout(LIMIT);
    let relay = proxied.relay.clone();
    let has_asked = move || relay.state().has_dropped_question;
    let error = expire(LIMIT, db.execute(INSERT, params![1]), has_asked).await.unwrap_err();
    assert!(matches!(error, Error::Unknown(_)), "{error}");
}

#[test]
fn a_statement_that_has_failed_and_kept_some_rows_is_neither_a_success_nor_retried() {
    let proxied = Proxied::new(Cluster::of(1));
    let mut connection = proxied.blocking().connection();
    proxied.relay.trap(executes, Cut::BeforeAnswer, || {});
    let error = connection.execute("INSERT OR FAIL INTO t VALUES (1), (-1), (1)", params![]).unwrap_err();
    assert!(matches!(&error, Error::Sql(error) if error.code == SQLITE_CONSTRAINT_CHECK), "{error}");
    assert_eq!((connection.last_insert_id(), connection.changes()), (1, 1));
    assert_eq!(proxied.integer("SELECT count(*) FROM t"), 1);
}

#[test]
fn temporary_tables_are_reported_as_lost_after_a_commit_without_an_answer() {
    let proxied = Proxied::new(Cluster::of(1));
    let mut connection = proxied.blocking().connection();
    connection.execute_batch("BEGIN; CREATE TEMP TABLE t (n); INSERT INTO main.t VALUES (1)").unwrap();
    proxied.relay.trap(executes, Cut::BeforeAnswer, || {});
    connection.execute("COMMIT", params![]).unwrap();
    let error = connection.execute("DELETE FROM t", params![]).unwrap_err();
    assert!(error.to_string().contains("temporary"), "{error}");
    assert_eq!(proxied.integer("SELECT count(*) FROM t"), 1);
}

/// Opens a connection whose requests have ids.
fn tracked(node: &TestNode) -> (RawClient, Tracking) {
    let mut client = node.open("app");
    let options = ProtocolOptions { tracks_commits: true, ..ProtocolOptions::default() };
    let Response::Tracking(tracking) =
        client.call(Request::Options { options, last_insert_id: 0, token: None }).unwrap()
    else {
        panic!("no ids")
    };
    assert!(matches!(client.receive(), Ok(Response::Options(granted)) if granted == options));
    (client, tracking)
}

/// Sends a request, and returns the response after TRACKING.
fn call(client: &mut RawClient, request: Request) -> Result<Response, Failure> {
    match client.call(request)? {
        Response::Tracking(_) => client.receive(),
        response => Ok(response),
    }
}

fn ask(node: &TestNode, ticket: OutcomeRequest) -> OutcomeResponse {
    match node.connect().call(Request::Outcome(ticket)).unwrap() {
        Response::Outcome(outcome) => outcome,
        other => panic!("{other:?}"),
    }
}

#[test]
fn each_request_has_its_own_outcome_and_only_the_first_id_ends_a_connection() {
    let node = lone_node();
    let (mut client, tracking) = tracked(&node);
    let texts =
        ["CREATE TABLE t (n)", "nonsense", "INSERT INTO t VALUES (1), (2)", "DELETE FROM t; SELECT x"];
    for sql in texts {
        let _ = call(&mut client, exec_sql(sql));
        let guess = OutcomeRequest { first_id: tracking.first_id + 1, id: 1, ..tracking.ticket(0) };
        assert_eq!(ask(&node, guess), OutcomeResponse::NotCommitted);
    }
    assert!(call(&mut client, Request::Leader).is_ok());
    let committed = |last_insert_id, rows_affected, code| {
        OutcomeResponse::Committed(Receipt::new(ExecResult { last_insert_id, rows_affected }, code))
    };
    let done = Receipt::DONE;
    let part = Receipt::PART;
    let no = OutcomeResponse::NotCommitted;
    let outcomes = [1, 2, 3, 4, 5].map(|number| ask(&node, tracking.ticket(number)));
    assert_eq!(outcomes, [committed(0, 0, done), no, committed(2, 2, done), committed(2, 2, part), no]);
    assert_eq!(client.call(Request::Leader).unwrap_err(), disconnected());
    // An index that the cluster has not reached belongs to another history.
    assert_eq!(
        ask(&node, OutcomeRequest { index: u64::MAX, ..tracking.ticket(5) }),
        OutcomeResponse::Forgotten
    );
    assert_ne!(tracked(&node).1.first_id, tracking.first_id);
    node.open("app").exec("INSERT INTO t VALUES (3)").expect("the node goes on");
}

#[test]
fn a_client_that_does_not_ask_for_ids_gets_no_further_frames() {
    let node = lone_node();
    let mut client = node.open("app");
    let options = ProtocolOptions { limits_waits: true, ..ProtocolOptions::default() };
    assert!(matches!(
        client.call(Request::Options { options, last_insert_id: 0, token: None }),
        Ok(Response::Options(_))
    ));
    client.exec("CREATE TABLE t (n)").unwrap();
    assert!(matches!(client.call(Request::Leader), Ok(Response::Server { .. })));
}

#[tokio::test]
async fn a_statement_whose_time_is_over_is_stopped_and_not_committed() {
    let node = lone_node();
    let db = node.database("app");
    db.execute("CREATE TABLE t (n)", params![]).await.unwrap();
    let hasty = db.with_timeout(LIMIT);
    let call = hasty.execute(ENDLESS_INSERT, params![]);
    let error = expire(LIMIT, call, has_run(&node, "INSERT", Duration::from_millis(20))).await.unwrap_err();
    assert!(matches!(error, Error::NotCommitted(Cause::Timeout)), "{error}");
    assert_eq!(db.execute(INSERT, params![1]).await.map(counted).unwrap(), 2);
}

#[test]
fn the_question_ends_a_statement_that_runs_or_waits_for_the_lane() {
    let node = lone_node_with(|raw| raw.set_busy_timeout(u32::MAX >> 1));
    let mut observer = node.open("app");
    observer.exec("CREATE TABLE t (n)").unwrap();
    let clients = [ENDLESS_INSERT, "INSERT INTO t VALUES (1)"].map(|sql| {
        let (mut client, tracking) = tracked(&node);
        client.send(exec_sql(sql)).unwrap();
        let is_endless = sql == ENDLESS_INSERT;
        let state = if is_endless { "sql LIKE 'INSERT%' AND running_ms > 50" } else { "waits_for = 'lane'" };
        observer.wait_for(&format!("SELECT count(*) FROM dqlite_statements WHERE {state}"), 1);
        (client, tracking)
    });
    for (_, tracking) in clients.iter().rev() {
        assert_eq!(ask(&node, tracking.ticket(1)), OutcomeResponse::NotCommitted);
    }
    observer.exec("INSERT INTO t VALUES (2)").unwrap();
    assert_eq!(observer.integer("SELECT count(*) FROM t"), 1);
}
