//! Tests of the client with servers in memory, whose responses the test determines.

use std::collections::VecDeque;
use std::ffi::CStr;
use std::io;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::c_session::{CSession, CallInterrupter};
use crate::wire::failure::{self, Failure};
use crate::wire::frame::{FrameHeader, HEADER_SIZE};
use crate::wire::request::Request;
use crate::wire::response::{self, ClusterFormat, ExecResult, ServerEntry, Stmt};
use crate::wire::result_code::{ERROR, int};
use crate::wire::rows::{RowsEnd, RowsFrame};
use crate::wire::tuple::{self, Schema};
use crate::{Cause, Error, Executed, Transaction, Transport, Value, blocking, params};

/// Reaction of the leader to a request that executes SQL.
#[derive(Clone, Copy)]
enum Reaction {
    Execute,
    Fail(Failure),
    /// Closes the connection without a response.
    Close,
    /// Never responds, and interrupts the session.
    Hang,
    /// Responds with two frames of rows, and interrupts the session.
    InterruptRows,
    /// Responds with a failure, and another server becomes the leader.
    Depose(Failure),
}

/// Cluster of the servers "a", "b" and "c".
#[derive(Clone, Default)]
struct Cluster(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    leader: usize,
    reactions: VecDeque<Reaction>,
    /// Reaction to the next PREPARE.
    unprepared: Option<Reaction>,
    /// Interruption of the session that uses the client.
    interrupt: Arc<CallInterrupter>,
    /// Statements that were executed, each with the server.
    executed: Vec<String>,
    dialed: usize,
    prepared: usize,
    /// Number of times that the servers have forgotten their connections without closing them.
    reboots: usize,
    /// Connections that the client has not closed.
    open: usize,
}

const NAMES: [&str; 3] = ["a", "b", "c"];

impl Cluster {
    fn client(&self) -> Client {
        let cluster = self.clone();
        let dialer = Dialer::new(move |address: String| {
            let cluster = cluster.clone();
            async move {
                let Some(own) = NAMES.iter().position(|name| *name == address) else {
                    return Err(io::Error::other("no such server"));
                };
                let (near, far) = duplex(1 << 16);
                cluster.0.lock().dialed += 1;
                cluster.0.lock().open += 1;
                tokio::spawn(async move {
                    let _ = cluster.serve(own, far).await;
                    cluster.0.lock().open -= 1;
                });
                Ok(near)
            }
        });
        Client::builder(["nowhere", "c"]).dialer(dialer).build()
    }

    fn will(&self, reactions: impl IntoIterator<Item = Reaction>) {
        self.0.lock().reactions.extend(reactions);
    }

    fn executed(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().executed)
    }

    async fn serve(&self, own: usize, mut stream: impl Transport) -> io::Result<()> {
        assert_eq!(stream.read_u64_le().await?, 1, "protocol version");
        let mut statements = Vec::<String>::new();
        let reboots = self.0.lock().reboots;
        loop {
            let mut header = [0; HEADER_SIZE];
            stream.read_exact(&mut header).await?;
            if self.0.lock().reboots != reboots {
                return Ok(());
            }
            let header = FrameHeader::decode(header);
            let mut body = vec![0; header.body_size() as usize];
            stream.read_exact(&mut body).await?;
            let request = Request::decode(header, body.into()).unwrap();
            let mut out = BytesMut::new();
            match self.answer(own, request, &mut statements, out.split()) {
                Ok(answer) => out = answer,
                Err(Reaction::Hang) => {
                    self.0.lock().interrupt.interrupt();
                    std::future::pending().await
                }
                Err(_) => return Ok(()),
            }
            stream.write_all(&out).await?;
        }
    }

    fn answer(
        &self,
        own: usize,
        request: Request,
        statements: &mut Vec<String>,
        mut out: BytesMut,
    ) -> Result<BytesMut, Reaction> {
        let mut state = self.0.lock();
        match request {
            Request::Leader => response::server(&mut out, 1, NAMES[state.leader].as_bytes()),
            // C 1.11 takes OPTIONS for a question about the servers.
            Request::Cluster { .. } | Request::Members | Request::Options { .. } => {
                let server = |(id, address)| ServerEntry { id, address, role: 0 };
                response::servers(
                    &mut out,
                    ClusterFormat::V1,
                    (1..).zip(NAMES).take(3).map(server).collect::<Vec<_>>(),
                );
            }
            _ if own != state.leader => failure::NOT_LEADER.encode(&mut out),
            Request::Open { .. } => response::db(&mut out, 0),
            Request::Finalize { .. } => response::empty(&mut out),
            Request::Prepare { .. } if state.unprepared.is_some() => {
                let Some(Reaction::Fail(failure)) = state.unprepared.take() else {
                    return Err(Reaction::Hang);
                };
                failure.encode(&mut out);
            }
            Request::Prepare { sql, .. } => {
                let sql = String::from_utf8(sql.to_vec()).unwrap();
                let id = statements.len() as u32;
                let params = sql.matches('?').count() as u64;
                statements.push(sql);
                state.prepared += 1;
                response::stmt(&mut out, Schema::V0, Stmt { db: 0, id, params, tail_offset: 0 });
            }
            Request::Exec(_) | Request::Query(_) | Request::ExecSql(_) => {
                let is_query = matches!(request, Request::Query(_));
                let sql = match request {
                    Request::Exec(s) | Request::Query(s) => statements[s.statement as usize].clone(),
                    Request::ExecSql(text) => text_of(&text.sql),
                    _ => unreachable!(),
                };
                let is_open = state.executed.last().is_some_and(|last| last.contains("BEGIN"));
                let writes = sql.contains("INSERT") || sql.contains("user_version = ");
                assert!(!is_query || !writes || is_open, "C 1.11 does not replicate {sql}");
                state.executed.push(format!("{}: {sql}", NAMES[own]));
                match state.reactions.pop_front().unwrap_or(Reaction::Execute) {
                    Reaction::Execute if is_query => {
                        out = row(out, state.executed.len() as i64, RowsEnd::Done);
                    }
                    Reaction::InterruptRows => {
                        state.interrupt.interrupt();
                        out = row(row(out, 1, RowsEnd::Part), 2, RowsEnd::Done);
                    }
                    Reaction::Execute => {
                        response::result(&mut out, ExecResult { last_insert_id: 7, rows_affected: 1 });
                    }
                    Reaction::Fail(failure) => failure.encode(&mut out),
                    Reaction::Depose(failure) => {
                        state.leader = (own + 1) % NAMES.len();
                        failure.encode(&mut out);
                    }
                    other => return Err(other),
                }
            }
            other => panic!("{other:?}"),
        }
        Ok(out)
    }
}

/// Returns the text of an EXEC_SQL, which ends with a NUL.
fn text_of(sql: &[u8]) -> String {
    CStr::from_bytes_with_nul(sql).unwrap().to_str().unwrap().into()
}

fn row(out: BytesMut, n: i64, end: RowsEnd) -> BytesMut {
    let mut frame = RowsFrame::begin(out, ["n"]);
    frame.row(|row| row.push(tuple::WireValue::Integer(n)));
    frame.finish(end).unwrap()
}

#[tokio::test]
async fn the_leader_is_found_from_any_server_and_its_connection_is_reused() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    for _ in 0..3 {
        let done = db.execute("INSERT INTO t VALUES (?)", params![1]).await.unwrap();
        assert_eq!(done, Executed { rows_affected: 1, last_insert_id: 7 });
    }
    assert_eq!(db.query_as::<i64>("SELECT 1", params![]).await.unwrap(), [4]);
    assert_eq!(cluster.executed().len(), 4);
    let dialed = cluster.0.lock().dialed;
    assert_eq!(dialed, 2, "one connection to ask, one for all calls");
}

#[tokio::test(start_paused = true)]
async fn a_write_that_surely_did_not_happen_is_retried_with_the_next_leader() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    cluster.will([Reaction::Fail(failure::DATABASE_LOCKED), Reaction::Depose(failure::NOT_LEADER)]);
    db.execute("DELETE FROM t", params![]).await.unwrap();
    assert_eq!(cluster.executed(), ["a: DELETE FROM t", "a: DELETE FROM t", "b: DELETE FROM t"]);
}

#[tokio::test(start_paused = true)]
async fn a_statement_leaves_its_connection_to_others_during_its_backoff() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    cluster.will([Reaction::Fail(failure::DATABASE_LOCKED)]);
    let read = async {
        tokio::time::sleep(Duration::from_millis(1)).await;
        db.query("SELECT 1", params![]).await
    };
    tokio::try_join!(db.execute("DELETE FROM t", params![]), read).unwrap();
    assert_eq!(cluster.executed(), ["a: DELETE FROM t", "a: SELECT 1", "a: DELETE FROM t"]);
    assert_eq!(cluster.0.lock().dialed, 2);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_retries_its_commit_but_no_other_statement() {
    let cluster = Cluster::default();
    let mut tx = cluster.client().database("app").begin().await.unwrap();
    cluster.will([Reaction::Fail(failure::DATABASE_LOCKED); 2]);
    assert!(matches!(tx.execute("DELETE FROM t", params![]).await, Err(Error::NotCommitted(_))));
    tx.commit().await.unwrap();
    assert_eq!(cluster.executed(), ["a: BEGIN IMMEDIATE", "a: DELETE FROM t", "a: COMMIT", "a: COMMIT"]);
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_statement_could_not_be_prepared_did_not_happen() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    for failure in [failure::LEADERSHIP_LOST, failure::EXEC_FAILED, failure::NO_DATABASE] {
        cluster.0.lock().unprepared = Some(Reaction::Fail(failure));
        db.execute("DELETE FROM t", params![]).await.unwrap();
        assert_eq!(cluster.executed(), ["a: DELETE FROM t"]);
    }
}

#[tokio::test]
async fn a_statement_is_prepared_again_once_a_new_leader_with_c_has_applied_its_log() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    let no_table = || Some(Reaction::Fail(Failure { code: ERROR, text: "no such table: t" }));
    cluster.0.lock().unprepared = no_table();
    db.execute("DELETE FROM t", params![]).await.unwrap();
    assert_eq!(cluster.executed(), ["a: SELECT 1 WHERE 0", "a: DELETE FROM t"]);
    cluster.0.lock().unprepared = no_table();
    let error = db.execute("DELETE FROM t WHERE 1", params![]).await.unwrap_err();
    assert!(matches!(error, Error::Sql(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_write_that_may_have_happened_is_never_retried() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app").with_timeout(Duration::from_secs(1));
    for reaction in [Reaction::Close, Reaction::Fail(failure::LEADERSHIP_LOST), Reaction::Hang] {
        cluster.will([reaction]);
        let error = db.execute("DELETE FROM t", params![]).await.unwrap_err();
        assert!(matches!(error, Error::Unknown(_)), "{error}");
        assert_eq!(cluster.executed().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_given_up_before_it_was_sent_did_not_happen() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app").with_timeout(Duration::from_secs(1));
    cluster.0.lock().unprepared = Some(Reaction::Hang);
    let error = db.execute("DELETE FROM t", params![]).await.unwrap_err();
    assert!(matches!(error, Error::NotCommitted(Cause::Timeout)), "{error}");
}

#[test]
fn an_interrupted_call_is_unknown_only_if_it_may_be_committed() {
    use Reaction::{Execute, Hang};
    let write = "DELETE FROM t";
    let text = "DELETE FROM t; DELETE FROM u";
    for (sql, unprepared, reactions, may_be_committed) in [
        (write, Some(Hang), vec![], false),
        (write, None, vec![Hang], true),
        ("SELECT 1", None, vec![Hang], false),
        (text, None, vec![Hang], false),
        (text, None, vec![Execute, Hang], false),
        (text, None, vec![Execute, Execute, Hang], true),
    ] {
        let cluster = Cluster::default();
        let mut session = CSession::new(cluster.client().database("app"), || {}).unwrap();
        let interrupt = cluster.0.lock().interrupt.clone();
        session.execute("DELETE FROM u", interrupt.next()).unwrap();
        cluster.0.lock().unprepared = unprepared;
        cluster.will(reactions);
        let error = session.execute(sql, interrupt.next()).unwrap_err();
        let is_unknown = matches!(error, Error::Unknown(Cause::Interrupted));
        assert!(is_unknown || matches!(error, Error::NotCommitted(Cause::Interrupted)), "{error}");
        assert_eq!(is_unknown, may_be_committed, "{:?}", cluster.executed());
        session.execute("BEGIN", interrupt.next()).unwrap();
    }
}

#[test]
fn an_interruption_while_rows_arrive_ends_their_call_and_no_later_one() {
    let cluster = Cluster::default();
    let mut session = CSession::new(cluster.client().database("app"), || {}).unwrap();
    let interrupt = cluster.0.lock().interrupt.clone();
    cluster.will([Reaction::InterruptRows]);
    let error = session.execute("SELECT 1", interrupt.next()).unwrap_err();
    assert!(matches!(error, Error::NotCommitted(Cause::Interrupted)), "{error}");
    session.execute("SELECT 1", interrupt.next()).unwrap();
}

#[test]
fn a_session_uses_one_connection_for_all_calls_and_replaces_it_if_it_was_closed() {
    let cluster = Cluster::default();
    let mut session = CSession::new(cluster.client().database("app"), || {}).unwrap();
    let interrupt = CallInterrupter::default();
    let mut execute = |sql| session.execute(sql, interrupt.next()).unwrap();
    execute("SELECT 1");
    let dialed = cluster.0.lock().dialed;
    for sql in ["SELECT 1", "DELETE FROM t", "SELECT 1", "DELETE FROM t; DELETE FROM u", "SELECT 1"] {
        execute(sql);
    }
    assert_eq!(cluster.0.lock().dialed, dialed);
    cluster.will([Reaction::Close]);
    execute("SELECT 1");
    assert!(cluster.0.lock().dialed > dialed);
}

#[test]
fn a_blocking_call_uses_no_connection_that_was_closed_since_the_last_one() {
    let cluster = Cluster::default();
    let servers = tokio::runtime::Runtime::new().unwrap();
    let accepted = Arc::new(Mutex::new(Vec::new()));
    let serving = cluster.clone();
    let connections = accepted.clone();
    let handle = servers.handle().clone();
    let dialer = Dialer::new(move |_| {
        let serving = serving.clone();
        let connections = connections.clone();
        let handle = handle.clone();
        async move {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let near = TcpStream::connect(listener.local_addr()?).await?;
            let far = listener.accept().await?.0.into_std()?;
            let serve = async move { serving.serve(0, TcpStream::from_std(far)?).await };
            connections.lock().push(handle.spawn(serve));
            Ok(near)
        }
    });
    let client = Client::builder(["a"]).dialer(dialer).build();
    let db = blocking::Database::new(client.database("app")).unwrap();
    for _ in 0..3 {
        db.execute("DELETE FROM t", params![]).unwrap();
        for connection in std::mem::take(&mut *accepted.lock()) {
            connection.abort();
            let _ = servers.block_on(connection);
        }
        std::thread::sleep(Duration::from_millis(2 * crate::config::CONNECTION_CHECK_MS));
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_is_not_sent_on_a_connection_that_has_died_in_silence() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    let mut connection = db.connection();
    for _ in 0..2 {
        db.execute("DELETE FROM t", params![]).await.unwrap();
        connection.execute("DELETE FROM u", params![]).await.unwrap();
        tokio::time::sleep(Duration::from_secs(60)).await;
        cluster.0.lock().reboots += 1;
    }
    assert_eq!(cluster.executed().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_lost_transaction_of_a_batch_is_retried_with_the_settings_of_its_beginning() {
    use Reaction::{Close, Execute};
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    let off = "PRAGMA foreign_keys = 0;";
    let on = "PRAGMA recursive_triggers = 1;";
    cluster.will([Execute, Execute, Execute, Execute, Close]);
    db.execute_batch(&format!("{off}DELETE FROM t;{on}DELETE FROM u")).await.unwrap();
    let attempt = [off, "BEGIN IMMEDIATE", "DELETE FROM t;", on, "DELETE FROM u"];
    let expected: Vec<_> = [&attempt[..], &attempt, &["COMMIT"]].concat();
    assert_eq!(cluster.executed(), expected.iter().map(|sql| format!("a: {sql}")).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_batch_has_one_time_limit_and_is_not_retried_once_a_part_is_committed() {
    let cluster = Cluster::default();
    let limit = Duration::from_secs(1);
    let begun = tokio::time::Instant::now();
    let db = cluster.client().database("app").with_timeout(limit);
    cluster.will([Reaction::Fail(failure::DATABASE_LOCKED); 5]);
    cluster.will([Reaction::Execute, Reaction::Execute, Reaction::Hang]);
    let error = db.execute_batch("DELETE FROM t; BEGIN; DELETE FROM u; COMMIT").await.unwrap_err();
    assert!(matches!(error, Error::Unknown(_)), "{error}");
    assert!(begun.elapsed() < limit + limit / 2, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_read_is_retried_whatever_happened_to_it() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    cluster.will([
        Reaction::Close,
        Reaction::Depose(failure::LEADERSHIP_LOST),
        Reaction::Depose(failure::EXEC_FAILED),
    ]);
    assert_eq!(db.query_as::<i64>("SELECT 1", params![]).await.unwrap(), [4]);
    assert_eq!(cluster.executed(), ["a: SELECT 1", "a: SELECT 1", "b: SELECT 1", "c: SELECT 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_hangs_is_left_when_the_cluster_has_another() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    cluster.will([Reaction::Hang]);
    let depose = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        cluster.0.lock().leader = 2;
    };
    let (rows, ()) = tokio::join!(db.query_as::<i64>("SELECT 1", params![]), depose);
    assert_eq!(rows.unwrap(), [2]);
}

#[tokio::test]
async fn a_dropped_transaction_closes_its_connection_and_a_finished_one_returns_it() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    let mut tx = db.begin().await.unwrap();
    tx.execute("DELETE FROM t", params![]).await.unwrap();
    tx.commit().await.unwrap();
    db.begin().await.unwrap().rollback().await;
    let dialed = cluster.0.lock().dialed;
    drop(db.begin().await.unwrap());
    assert_eq!(cluster.0.lock().dialed, dialed);
    db.begin_read().await.unwrap().commit().await.unwrap();
    assert_eq!(cluster.0.lock().dialed, dialed + 1);
    let expected = [
        "BEGIN IMMEDIATE",
        "DELETE FROM t",
        "COMMIT",
        "BEGIN IMMEDIATE",
        "ROLLBACK",
        "BEGIN IMMEDIATE",
        "BEGIN",
        "COMMIT",
    ];
    assert_eq!(cluster.executed(), expected.map(|sql| format!("a: {sql}")));
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_dropped_in_the_middle_costs_only_its_connection() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    cluster.will([Reaction::Hang]);
    let call = db.execute("DELETE FROM t", params![]);
    assert!(tokio::time::timeout(Duration::from_secs(1), call).await.is_err());
    db.execute("INSERT INTO t VALUES (1)", params![]).await.unwrap();
    tokio::task::yield_now().await;
    assert_eq!(cluster.executed(), ["a: DELETE FROM t", "a: INSERT INTO t VALUES (1)"]);

    let mut tx = db.begin().await.unwrap();
    cluster.will([Reaction::Hang]);
    let call = tx.execute("DELETE FROM t", params![]);
    assert!(tokio::time::timeout(Duration::from_secs(1), call).await.is_err());
    let error = tx.commit().await.unwrap_err();
    assert!(matches!(error, Error::NotCommitted(_)), "{error}");
}

#[tokio::test]
async fn a_transaction_that_sqlite_rolled_back_takes_no_further_statement() {
    let cluster = Cluster::default();
    let mut tx = cluster.client().database("app").begin().await.unwrap();
    cluster.will([Reaction::Fail(failure::DISK_FULL)]);
    assert!(matches!(tx.execute("DELETE FROM t", params![]).await, Err(Error::Sql(_))));
    // The server accepts the BEGIN with which the client tests it.
    let error = tx.execute("DELETE FROM u", params![]).await.unwrap_err();
    assert_eq!(error.sql().unwrap().code, int::ABORT_ROLLBACK);
    assert!(!cluster.executed().contains(&"a: DELETE FROM u".into()));
}

#[tokio::test]
async fn a_query_that_writes_is_sent_in_a_form_that_every_server_replicates() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    for sql in ["WITH a AS (VALUES (1)) INSERT INTO t TABLE a", "PRAGMA user_version = 3"] {
        assert!(db.query(sql, params![]).await.unwrap().is_empty());
        assert_eq!(cluster.executed(), [format!("a: {sql}")]);
    }
    let sql = "INSERT INTO t VALUES (1) RETURNING n";
    assert_eq!(db.query(sql, params![]).await.unwrap().len(), 1);
    assert_eq!(cluster.executed(), ["a: BEGIN IMMEDIATE".into(), format!("a: {sql}"), "a: COMMIT".into()]);
}

#[tokio::test]
async fn texts_that_would_break_a_promise_are_not_sent() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    for sql in ["", "BEGIN", "SELECT 1; SELECT 2", "INSERT INTO t VALUES (1) RETURNING a", "SELECT ?"] {
        let error = db.execute(sql, params![]).await.unwrap_err();
        assert!(matches!(error, Error::Misuse(_)), "{sql}: {error}");
    }
    let mut tx = db.begin().await.unwrap();
    assert!(matches!(tx.execute("COMMIT", params![]).await, Err(Error::Misuse(_))));
    assert_eq!(cluster.executed(), ["a: BEGIN IMMEDIATE"]);
}

#[tokio::test]
async fn a_request_that_no_server_accepts_is_refused_and_not_sent() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    let mut tx = db.begin().await.unwrap();
    let sql = "DELETE FROM t WHERE a = ?";
    let large = vec![0; crate::config::REQUEST_SIZE_MAX as usize];
    let large = [Value::Blob(large.into())];
    let errors = [db.execute(sql, &large).await.unwrap_err(), tx.execute(sql, &large).await.unwrap_err()];
    assert!(errors.iter().all(|error| matches!(error, Error::Misuse(_))), "{errors:?}");
    assert_eq!(cluster.executed(), ["a: BEGIN IMMEDIATE"]);
}

#[tokio::test]
async fn a_connection_whose_settings_can_have_changed_is_not_used_again() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    db.execute("DELETE FROM t", params![]).await.unwrap();
    let dialed = cluster.0.lock().dialed;
    db.query("PRAGMA setting_of_a_later_release = 1", params![]).await.unwrap();
    db.execute("DELETE FROM t", params![]).await.unwrap();
    assert_eq!(cluster.0.lock().dialed, dialed + 1);
    db.stream("EXPLAIN PRAGMA foreign_keys = OFF", params![]).await.unwrap().stop().await;
    db.execute("DELETE FROM t", params![]).await.unwrap();
    assert_eq!(cluster.0.lock().dialed, dialed + 2);
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_the_error_tells_the_answer_of_each_server() {
    let client = Client::builder(["a", "b"]).timeout(Duration::from_secs(1));
    let client = client.dialer(Dialer::new(|address| async move {
        Err::<DuplexStream, _>(io::Error::other(format!("{address} is down")))
    }));
    let error = client.build().database("app").execute("DELETE FROM t", params![]).await.unwrap_err();
    assert!(matches!(error, Error::NotCommitted(Cause::NoLeader(_))));
    assert!(error.to_string().contains("a: a is down"), "{error}");
}

#[tokio::test]
async fn more_statements_than_the_cache_holds_are_forgotten_by_the_server() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    for n in 0..2 * crate::config::CACHED_STATEMENTS_MAX {
        db.execute(&format!("DELETE FROM t WHERE a = {n}"), params![]).await.unwrap();
    }
    let long = format!("DELETE FROM t -- {}", "x".repeat(crate::config::CACHED_TEXT_MAX));
    for _ in 0..2 {
        db.execute(&long, params![]).await.unwrap();
    }
    assert_eq!(cluster.0.lock().dialed, 2);
}

#[tokio::test]
async fn long_statements_are_prepared_once_while_they_fit_into_the_cache() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    let long = |n| format!("DELETE FROM t WHERE a = ? -- {n} {}", "x".repeat(200_000));
    for (n, prepared) in [(0, 1), (0, 1), (1, 2), (0, 2), (2, 3), (3, 4), (4, 5), (0, 5), (1, 6)] {
        db.execute(&long(n), params![1]).await.unwrap();
        assert_eq!(cluster.0.lock().prepared, prepared, "{n}");
    }
}

#[tokio::test]
async fn futures_can_move_between_threads() {
    fn is_send<T: Send>(value: T) -> T {
        value
    }
    let db = Cluster::default().client().database("app");
    is_send(db.execute("DELETE FROM t WHERE a = ?", params!["text"])).await.unwrap();
    is_send(db.query_as::<i64>("SELECT ?", params![Bytes::new()])).await.unwrap();
    let own = db.clone();
    let name = String::from("text");
    let transaction = async move {
        let name = &name;
        let body = |mut tx: Transaction| async move {
            tx.execute("DELETE FROM t WHERE a = ?", params![name]).await?;
            tx.query_as::<i64>("SELECT 1", params![]).await
        };
        own.execute_batch("DELETE FROM t; DELETE FROM u").await?;
        own.transaction(body).await
    };
    tokio::spawn(transaction).await.unwrap().unwrap();
    is_send(is_send(db.begin()).await.unwrap().commit()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_function_runs_again_only_if_its_transaction_is_surely_lost() {
    let cluster = Cluster::default();
    let db = cluster.client().database("app");
    let mut attempts = 0;
    let lost_once = db.transaction(|mut tx| {
        attempts += 1;
        cluster.will((attempts == 1).then_some(Reaction::Depose(failure::NOT_LEADER)));
        async move { tx.execute("DELETE FROM t", params![]).await }
    });
    lost_once.await.unwrap();
    assert_eq!(attempts, 2);
    cluster.executed();

    let refused = db.transaction(|mut tx| {
        cluster.will([Reaction::Fail(failure::BIND_PARAMETERS)]);
        async move { tx.execute("DELETE FROM t", params![]).await }
    });
    assert!(matches!(refused.await, Err(Error::Sql(_))));
    assert_eq!(cluster.executed(), ["b: BEGIN IMMEDIATE", "b: DELETE FROM t", "b: ROLLBACK"]);

    let uncertain = db.transaction(|tx| {
        cluster.will([Reaction::Fail(failure::LEADERSHIP_LOST)]);
        drop(tx);
        async { Ok::<_, Error>(()) }
    });
    assert!(matches!(uncertain.await, Err(Error::Unknown(_))));
    assert_eq!(cluster.executed(), ["b: BEGIN IMMEDIATE", "b: COMMIT"]);
}
