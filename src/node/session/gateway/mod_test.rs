use super::*;
use crate::config::CLIENT_DEAD_AFTER_MS;
use crate::node::raft_thread::admin_requests::AdminRequest;
use crate::node::replica::AdminAction;
use crate::node::testing::{NodeWithoutRaft, TestClient, max_wait, open, pass, peer, text};
use crate::raft::{RaftRefusal, RaftRole};
use crate::wire::access::Access;
use crate::wire::request::{PreparedStatementBody, STATUS_FORMAT, ServerIdAndAddress};
use crate::wire::response::{ExecResult, Response};
use crate::wire::rows::{RowsEnd, RowsStep};
use crate::wire::tuple::{WireParams, WireValue};
use failure::{
    ALREADY_OPEN, BAD_FORMAT, BAD_SERVER_ID, BAD_SERVER_ROLE, CHANGE_IN_PROGRESS, INVALID_PARAMETER,
    MAY_ONLY_READ, NO_DATABASE, NO_STATEMENT, NO_SUCH_DATABASE, NOT_LEADER, NOT_PERMITTED, SHUTTING_DOWN,
    TOO_MANY_CLIENTS, TRANSACTION_ENDED, UNKNOWN_CLUSTER_FORMAT,
};

const VOTERS: [RaftRole; 2] = [RaftRole::Voter; 2];

fn prepared(statement: u32) -> PreparedStatementBody {
    PreparedStatementBody { db: 0, statement, schema: Schema::V0, params: WireParams::none() }
}

/// Every request that a client can send, with its failure on a follower, on a leader before OPEN, and on a
/// leader after it.
fn requests() -> Vec<(Request, [Option<failure::Failure>; 3])> {
    let needs_database = [Some(NOT_LEADER), Some(NO_DATABASE), None];
    let needs_statement = [Some(NOT_LEADER), Some(NO_DATABASE), Some(NO_STATEMENT)];
    let invalid = |failure| [Some(failure); 3];
    let server = ServerIdAndAddress { id: 9, address: Bytes::from_static(b"\xff") };
    vec![
        (Request::Leader, [None; 3]),
        (Request::Client { id: 7 }, [None; 3]),
        (Request::Prepare { db: 0, sql: "SELECT 1".into(), schema: Schema::V0 }, needs_database),
        (Request::Exec(prepared(5)), needs_statement),
        (Request::Query(prepared(5)), needs_statement),
        (
            Request::Finalize { db: 0, statement: 5 },
            [Some(NO_DATABASE), Some(NO_DATABASE), Some(NO_STATEMENT)],
        ),
        (Request::ExecSql(text("CREATE TABLE t (n)")), needs_database),
        (Request::QuerySql(text("SELECT 1")), needs_database),
        (Request::Interrupt { db: 0 }, [None; 3]),
        (Request::Add(server), invalid(INVALID_PARAMETER)),
        (Request::Assign { id: 2, role: Some(3) }, invalid(BAD_SERVER_ROLE)),
        (Request::Cluster { format: 1 }, [None; 3]),
        (Request::Cluster { format: 2 }, invalid(UNKNOWN_CLUSTER_FORMAT)),
        (Request::Cluster { format: STATUS_FORMAT + 99 }, invalid(UNKNOWN_CLUSTER_FORMAT)),
        (Request::Describe { format: 0 }, [None; 3]),
        (Request::Describe { format: 1 }, invalid(BAD_FORMAT)),
        (Request::Weight { weight: 5 }, [None; 3]),
        (Request::Dump { name: "other".into() }, invalid(NO_SUCH_DATABASE)),
        (open(), [Some(NOT_LEADER), None, Some(ALREADY_OPEN)]),
    ]
}

#[tokio::test]
async fn a_request_is_checked_for_leadership_then_for_its_database_then_for_its_statement() {
    let node = NodeWithoutRaft::new(&VOTERS);
    let mut client = node.connect(DescriptorHeadroom::Ample).await;
    for (state, name) in ["follower", "leader before OPEN", "leader after OPEN"].into_iter().enumerate() {
        if state == 1 {
            node.set_leader(1);
        }
        for (request, failures) in requests() {
            let name = format!("{name}: {request:?}");
            let failed = client.call(request).await.err();
            assert_eq!(failed, failures[state].map(db::RequestFailure::from), "{name}");
        }
    }
}

#[tokio::test]
async fn a_client_that_may_only_read_cannot_write_whatever_it_sends() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let mut writer = node.open().await;
    writer.exec("CREATE TABLE t (n); CREATE INDEX i ON t (n); INSERT INTO t VALUES (1)").await.unwrap();
    let mut reader = node.connect_as(Access::ReadOnly, DescriptorHeadroom::Ample).await;
    reader.call(open()).await.unwrap();
    for sql in [
        "INSERT INTO t VALUES (2)",
        "INSERT INTO t VALUES (2) RETURNING n",
        "WITH more(n) AS (SELECT 2) INSERT INTO t SELECT n FROM more",
        "/* a comment */ ; UPDATE t SET n = 2",
        "REPLACE INTO t VALUES (2)",
        "DROP TABLE t",
        "ALTER TABLE t RENAME TO u",
        "CREATE TABLE IF NOT EXISTS t (n)",
        "CREATE TEMP TABLE u (n)",
        "BEGIN IMMEDIATE",
        "BEGIN EXCLUSIVE",
        "VACUUM",
        "REINDEX",
        "ANALYZE",
        "PRAGMA user_version = 2",
        "PRAGMA schema_version(2)",
        "PRAGMA incremental_vacuum(1)",
        "PRAGMA writable_schema = ON",
        "PRAGMA delete_database",
        "PRAGMA optimize",
    ] {
        let prepare = Request::Prepare { db: 0, sql: sql.into(), schema: Schema::V1 };
        for request in [prepare, Request::ExecSql(text(sql)), Request::QuerySql(text(sql))] {
            let name = format!("{request:?}");
            let failure = reader.call(request).await.unwrap_err();
            // Some pragmas are refused to everybody.
            assert!(
                failure == MAY_ONLY_READ.into() || failure.code == NOT_PERMITTED.code,
                "{name}: {failure:?}"
            );
        }
    }
    for sql in [
        "PRAGMA table_info(t)",
        "PRAGMA main.index_list = t",
        "PRAGMA index_xinfo(i)",
        "PRAGMA foreign_key_check(t)",
        "PRAGMA quick_check(5)",
        "PRAGMA journal_mode",
        "PRAGMA journal_mode = WAL",
        "PRAGMA foreign_keys = ON",
        "SELECT * FROM pragma_table_info('t'), pragma_journal_mode",
        "EXPLAIN QUERY PLAN DELETE FROM t WHERE n = 1",
    ] {
        writer.exec("BEGIN IMMEDIATE").await.unwrap();
        reader
            .call(Request::QuerySql(text(sql)))
            .await
            .unwrap_or_else(|failure| panic!("{sql}: {failure:?}"));
        writer.exec("ROLLBACK").await.unwrap();
    }
    assert_eq!(reader.exec("BEGIN; DELETE FROM t").await.unwrap_err(), MAY_ONLY_READ.into());
    reader.exec("COMMIT").await.unwrap();
    let rows = reader.call(Request::QuerySql(text("SELECT n FROM t"))).await.unwrap();
    let Response::Rows(mut rows) = rows else { panic!("{rows:?}") };
    let mut row = Vec::new();
    assert_eq!(rows.step(&mut row).unwrap(), RowsStep::Row);
    assert_eq!(row, [WireValue::Integer(1)]);
    assert_eq!(rows.step(&mut row).unwrap(), RowsStep::End(RowsEnd::Done));
}

#[tokio::test]
async fn a_request_beyond_the_rights_of_a_client_is_refused_and_the_connection_stays_open() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let server = || ServerIdAndAddress { id: 2, address: "s2".into() };
    let changes = [
        Request::Add(server()),
        Request::Assign { id: 2, role: Some(0) },
        Request::Remove { id: 2 },
        Request::Transfer { id: 2 },
        Request::Weight { weight: 5 },
        Request::Connect(server()),
    ];
    for access in [Access::Dump, Access::ReadOnly, Access::ReadWrite] {
        let mut client = node.connect_as(access, DescriptorHeadroom::Ample).await;
        for request in changes.clone() {
            let name = format!("{access:?}: {request:?}");
            let refusal = client.call(request).await.unwrap_err();
            assert_eq!(refusal.code, NOT_PERMITTED.code, "{name}");
            assert_eq!(refusal.text, format!("{}: it needs the right admin", NOT_PERMITTED.text), "{name}");
        }
        let opened = client.call(open()).await;
        assert_eq!(opened.is_ok(), access != Access::Dump, "{access:?}");
        client.call(Request::Cluster { format: 1 }).await.unwrap();
    }
}

/// Sends an order and returns its response. `answer` takes the place of the Raft thread.
async fn ordered(
    node: &mut NodeWithoutRaft,
    client: &mut TestClient,
    request: Request,
    answer: impl FnOnce(AdminRequest),
) -> Result<(), db::RequestFailure> {
    let raft = async { answer(node.orders.recv().await.unwrap()) };
    tokio::join!(client.call(request), raft).0.map(|response| assert!(matches!(response, Response::Empty)))
}

#[tokio::test]
async fn a_change_of_the_cluster_is_answered_with_the_result_of_the_raft_thread() {
    let mut node = NodeWithoutRaft::new(&VOTERS);
    let mut client = node.connect(DescriptorHeadroom::Ample).await;
    let remove = Request::Remove { id: 2 };
    assert_eq!(client.call(remove.clone()).await.unwrap_err(), NOT_LEADER.into());
    node.set_leader(1);
    let done = ordered(&mut node, &mut client, remove.clone(), |order| {
        assert_eq!(order.kind, AdminAction::Change(MembershipChange::Remove { id: ServerId(2) }));
        order.done.send(Ok(())).unwrap();
    });
    assert_eq!(done.await, Ok(()));
    let refuse = |refusal| move |order: AdminRequest| order.done.send(Err(refusal)).unwrap();
    let refused = ordered(&mut node, &mut client, remove.clone(), refuse(RaftRefusal::BadId)).await;
    assert_eq!(refused, Err(BAD_SERVER_ID.into()));
    assert_eq!(ordered(&mut node, &mut client, remove, drop).await, Err(SHUTTING_DOWN.into()));
}

#[tokio::test(start_paused = true)]
async fn a_change_waits_for_the_end_of_another_one_but_not_for_ever() {
    let mut node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let mut client = node.connect(DescriptorHeadroom::Ample).await;
    for (refusals, result) in [(3, Ok(())), (1000, Err(CHANGE_IN_PROGRESS.into()))] {
        let raft = async {
            for _ in 0..refusals {
                node.orders.recv().await.unwrap().done.send(Err(RaftRefusal::CantChange)).unwrap();
            }
            node.orders.recv().await.unwrap().done.send(Ok(())).unwrap();
            std::future::pending().await
        };
        let changed = tokio::select! {
            changed = client.call(Request::Remove { id: 2 }) => changed.map(drop),
            () = raft => unreachable!("it never ends"),
        };
        assert_eq!(changed, result, "{refusals} refusals");
    }
}

#[tokio::test]
async fn a_role_that_another_client_has_given_meanwhile_is_a_success_once() {
    let mut node = NodeWithoutRaft::new(&[RaftRole::Voter, RaftRole::Spare]);
    node.set_leader(1);
    let mut client = node.connect(DescriptorHeadroom::Ample).await;
    let assign = Request::Assign { id: 2, role: Some(0) };
    let refuse =
        |order: AdminRequest| order.done.send(Err(RaftRefusal::AlreadyInRole(RaftRole::Voter))).unwrap();
    // This client has not asked for the roles, so the request is a mistake.
    assert_eq!(ordered(&mut node, &mut client, assign.clone(), refuse).await, Err(BAD_SERVER_ROLE.into()));
    client.call(Request::Cluster { format: 1 }).await.unwrap();
    assert_eq!(ordered(&mut node, &mut client, assign.clone(), refuse).await, Ok(()));
    assert_eq!(ordered(&mut node, &mut client, assign, refuse).await, Err(BAD_SERVER_ROLE.into()));
}

#[tokio::test]
async fn a_transfer_to_another_server_than_requested_is_a_success_unless_this_one_still_leads() {
    let mut node = NodeWithoutRaft::new(&VOTERS);
    let mut client = node.connect(DescriptorHeadroom::Ample).await;
    node.set_leader(1);
    let transfer = Request::Transfer { id: 2 };
    let refuse = |order: AdminRequest| order.done.send(Err(RaftRefusal::NotTransferred)).unwrap();
    let refused = ordered(&mut node, &mut client, transfer.clone(), refuse).await;
    assert_eq!(refused, Err(failure::TRANSFER_FAILED.into()));
    let leadership = node.gateway.resources.leadership.clone();
    let lose = |order: AdminRequest| {
        leadership.end();
        refuse(order);
    };
    assert_eq!(ordered(&mut node, &mut client, transfer, lose).await, Ok(()));
}

#[tokio::test]
async fn a_client_that_asks_during_a_transfer_is_answered_when_the_next_leader_is_known() {
    let node = NodeWithoutRaft::new(&VOTERS);
    let mut client = node.connect(DescriptorHeadroom::Ample).await;
    node.gateway.resources.leadership.set_transferring(true);
    client.send([Request::Leader]).await;
    pass(Duration::from_secs(1)).await;
    node.set_leader(2);
    node.gateway.resources.leadership.set_transferring(false);
    let answer = client.receive().await;
    assert!(matches!(answer, Some(Ok(Response::Server { id: 2, .. }))), "{answer:?}");
}

#[tokio::test]
async fn the_end_of_leadership_ends_an_open_transaction_and_closes_its_database() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let mut client = node.open().await;
    let mut other = node.open().await;
    client.exec("CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
    node.set_leader(2);
    node.set_leader(1);
    assert_eq!(other.exec("COMMIT").await.unwrap_err(), NO_DATABASE.into());
    other.call(open()).await.unwrap();
    other.exec("INSERT INTO t VALUES (2)").await.expect("the lane is free");
    assert_eq!(client.exec("COMMIT").await.unwrap_err(), NO_DATABASE.into());
}

#[tokio::test]
async fn a_transaction_of_a_silent_client_is_rolled_back_and_its_next_request_refused() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    node.gateway.resources.timeouts.set_transaction_ms(60_000);
    let mut silent = node.open().await;
    let mut other = node.open().await;
    silent.exec("CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
    pass(Duration::from_secs(40)).await;
    assert_eq!(other.exec("INSERT INTO t VALUES (2)").await.unwrap_err(), failure::DATABASE_LOCKED.into());
    pass(Duration::from_secs(20)).await;
    other.exec("INSERT INTO t VALUES (2)").await.expect("the lane is free");
    silent.send([Request::ExecSql(text("INSERT INTO t VALUES (3)")), Request::Leader]).await;
    assert_eq!(silent.receive().await.unwrap().unwrap_err(), TRANSACTION_ENDED.into());
    assert!(silent.receive().await.is_none(), "the connection is closed");
}

#[tokio::test]
async fn a_brief_session_names_the_leader_opens_no_database_and_ends() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let mut client = node.connect(DescriptorHeadroom::Brief).await;
    let answer = client.call(Request::Leader).await;
    assert!(matches!(answer, Ok(Response::Server { id: 1, .. })), "{answer:?}");
    assert_eq!(client.call(open()).await.unwrap_err(), TOO_MANY_CLIENTS.into());
    pass(Duration::from_millis(BRIEF_SESSION_MS)).await;
    assert!(client.receive().await.is_none());
}

#[tokio::test]
async fn a_client_that_closes_its_sending_side_gets_all_responses_in_order() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let mut client = node.connect(DescriptorHeadroom::Ample).await;
    let inserts = ["CREATE TABLE t (n)", "INSERT INTO t VALUES (1)", "INSERT INTO t VALUES (2)"];
    let requests = [open()].into_iter().chain(inserts.map(|sql| Request::ExecSql(text(sql))));
    client.send(requests.chain([Request::Leader])).await;
    rustix::net::shutdown(&client.stream, rustix::net::Shutdown::Write).unwrap();
    assert!(matches!(client.receive().await, Some(Ok(Response::Db { .. }))));
    for last_insert_id in 0..=2 {
        let result = ExecResult { last_insert_id, rows_affected: last_insert_id.min(1) as u64 };
        let response = client.receive().await.unwrap().unwrap();
        assert!(matches!(response, Response::Result(actual) if actual == result), "{response:?}");
    }
    assert!(matches!(client.receive().await, Some(Ok(Response::Server { .. }))));
    assert!(client.receive().await.is_none());
}

#[tokio::test]
async fn a_client_that_reads_nothing_leaves_the_only_thread_to_others() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let mut slow = node.open().await;
    let mut other = node.open().await;
    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n";
    slow.send([Request::QuerySql(text(endless))]).await;
    assert!(matches!(slow.receive().await, Some(Ok(Response::Rows(_)))));
    other.exec("CREATE TABLE t (n)").await.unwrap();
    // The INTERRUPT ends the rows, and both requests get one response.
    slow.send([Request::Interrupt { db: 0 }, Request::Leader]).await;
    let mut after_rows = loop {
        match slow.receive().await.unwrap().unwrap() {
            Response::Rows(_) => {}
            response => break response,
        }
    };
    assert!(matches!(after_rows, Response::Empty), "{after_rows:?}");
    after_rows = slow.receive().await.unwrap().unwrap();
    assert!(matches!(after_rows, Response::Server { .. }), "{after_rows:?}");
}

/// Returns the number of rows in the rest of a response.
async fn receive_rows(client: &mut TestClient) -> usize {
    let mut count = 0;
    loop {
        let response = client.receive().await.unwrap().unwrap();
        let Response::Rows(mut rows) = response else { panic!("{response:?}") };
        while rows.step(&mut Vec::new()).unwrap() == RowsStep::Row {
            count += 1;
        }
        if rows.end() == Some(RowsEnd::Done) {
            return count;
        }
    }
}

#[tokio::test]
async fn an_update_whose_rows_nobody_reads_is_undone_only_after_a_writer_has_waited_in_vain() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let mut lazy = node.open().await;
    let mut other = node.open().await;
    let rows = "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 20) \
                INSERT INTO t SELECT 0, zeroblob(1000000) FROM s";
    other.exec("CREATE TABLE t (n, x)").await.unwrap();
    other.exec(rows).await.unwrap();
    let update = || [Request::QuerySql(text("UPDATE t SET n = n + 1 RETURNING x"))];
    lazy.send(update()).await;
    assert!(matches!(lazy.receive().await, Some(Ok(Response::Rows(_)))));
    pass(Duration::from_secs(60)).await;
    assert_eq!(receive_rows(&mut lazy).await, 19, "it has held up nobody");

    lazy.send(update()).await;
    assert!(matches!(lazy.receive().await, Some(Ok(Response::Rows(_)))));
    other.send([Request::ExecSql(text("DELETE FROM t"))]).await;
    pass(Duration::from_secs(1)).await;
    pass(Duration::from_secs(15)).await;
    assert_eq!(other.receive().await.unwrap().unwrap_err(), failure::LOCKED_BY_ROWS.into());
    // The rows that were changed twice would violate this.
    other.exec("CREATE UNIQUE INDEX once ON t (n) WHERE n <> 1").await.unwrap();
    let undone = loop {
        if let Err(failure) = lazy.receive().await.unwrap() {
            break failure;
        }
    };
    assert_eq!(undone, failure::ROWS_NOT_TAKEN.into());
    lazy.exec("DELETE FROM t").await.expect("the connection goes on");
}

/// The response to the last row comes from a statement that has ended, which cannot be undone any more.
#[tokio::test]
async fn a_write_that_has_ended_is_committed_once_whether_its_rows_are_read_or_not() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let mut lazy = node.open().await;
    let mut other = node.open().await;
    let rows = "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 17) \
                INSERT INTO t SELECT 0, zeroblob(1000000) FROM s";
    other.exec("CREATE TABLE t (n, x)").await.unwrap();
    other.exec(rows).await.unwrap();
    lazy.send([Request::QuerySql(text("UPDATE t SET n = n + 1 RETURNING x"))]).await;
    pass(2 * Duration::from_millis(HELD_ROWS_GRACE_MS)).await;
    // The rows that were changed twice would violate this.
    other.exec("CREATE UNIQUE INDEX once ON t (n) WHERE n <> 1").await.unwrap();
    assert_eq!(receive_rows(&mut lazy).await, 17);
}

#[tokio::test]
async fn the_beginning_of_an_interrupt_ends_no_query_and_its_rest_must_come_soon() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let mut slow = node.open().await;
    let mut other = node.open().await;
    slow.exec("CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
    let rows = "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 100) \
                SELECT zeroblob(100000) FROM s";
    slow.send([Request::QuerySql(text(rows))]).await;
    assert!(matches!(slow.receive().await, Some(Ok(Response::Rows(_)))));
    let mut interrupt = BytesMut::new();
    Request::Interrupt { db: 0 }.encode(&mut interrupt).unwrap();
    slow.stream.write_all(&interrupt[..8]).await.unwrap();
    assert_eq!(receive_rows(&mut slow).await, 99);
    let limit = Duration::from_millis(CLIENT_DEAD_AFTER_MS);
    pass(limit / 2).await;
    slow.stream.write_all(&interrupt[8..12]).await.unwrap();
    assert_eq!(other.exec("INSERT INTO t VALUES (2)").await.unwrap_err(), failure::DATABASE_LOCKED.into());
    pass(limit / 2).await;
    other.exec("INSERT INTO t VALUES (2)").await.expect("the lane is free");
    assert!(slow.receive().await.is_none(), "the connection is closed");
}

#[tokio::test]
async fn a_transaction_whose_client_reads_no_response_is_rolled_back_like_that_of_a_silent_one() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    node.gateway.resources.timeouts.set_transaction_ms(60_000);
    let mut lazy = node.open().await;
    let mut other = node.open().await;
    lazy.exec("CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n";
    lazy.send([Request::QuerySql(text(endless)), Request::ExecSql(text("COMMIT"))]).await;
    assert!(matches!(lazy.receive().await, Some(Ok(Response::Rows(_)))));
    pass(Duration::from_secs(60)).await;
    other.exec("INSERT INTO t VALUES (2)").await.expect("the lane is free");
    let failure = loop {
        if let Err(failure) = lazy.receive().await.unwrap() {
            break failure;
        }
    };
    assert_eq!(failure, TRANSACTION_ENDED.into());
    assert_eq!(lazy.receive().await.unwrap().unwrap_err(), TRANSACTION_ENDED.into(), "the COMMIT");
    assert!(lazy.receive().await.is_none(), "the connection is closed");
}

#[tokio::test]
async fn a_client_that_reads_its_last_rows_too_late_is_told_that_its_transaction_has_ended() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    node.gateway.resources.timeouts.set_transaction_ms(60_000);
    let mut lazy = node.open().await;
    lazy.exec("CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
    lazy.send([Request::QuerySql(text("SELECT zeroblob(5000000)"))]).await;
    lazy.stream.readable().await.unwrap();
    pass(Duration::from_secs(60)).await;
    assert_eq!(receive_rows(&mut lazy).await, 1);
    assert_eq!(lazy.exec("COMMIT").await.unwrap_err(), TRANSACTION_ENDED.into());
    assert!(lazy.receive().await.is_none(), "the connection is closed");
}

/// Starts a response that is larger than the buffers of a socket, and of which the client reads nothing.
async fn ignore_response(node: &NodeWithoutRaft, request: Request) -> TestClient {
    let client = node.open().await;
    client.send([request]).await;
    client.stream.readable().await.unwrap();
    client
}

#[tokio::test]
async fn a_client_that_reads_no_large_response_is_disconnected() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let mut writer = node.open().await;
    writer.exec("CREATE TABLE t (x); INSERT INTO t VALUES (zeroblob(50000000))").await.unwrap();
    let dump = Request::Dump { name: "test".into() };
    for request in [dump, Request::QuerySql(text("SELECT x FROM t"))] {
        let lazy = ignore_response(&node, request).await;
        let limit = Duration::from_millis(CLIENT_DEAD_AFTER_MS);
        pass(limit / 2).await;
        assert!(!lazy.stream.is_closed());
        pass(limit / 2).await;
        assert!(lazy.stream.is_closed());
    }
}

#[tokio::test]
async fn a_dump_ends_when_too_much_is_written_meanwhile() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    node.gateway.resources.registry.vfs().set_pinned_pages_max(10);
    let mut writer = node.open().await;
    let rows = "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 500) \
                INSERT INTO t SELECT 0, zeroblob(3500) FROM s";
    writer.exec("CREATE TABLE t (n, x)").await.unwrap();
    writer.exec(rows).await.unwrap();
    for (updates, is_complete) in [(0, true), (2, false)] {
        let mut slow = ignore_response(&node, Request::Dump { name: "test".into() }).await;
        for _ in 0..updates {
            writer.exec("UPDATE t SET n = n + 1").await.unwrap();
        }
        assert_eq!(slow.receive().await.is_some(), is_complete);
    }
}

#[tokio::test]
async fn a_client_that_reads_slowly_may_pause_between_rows() {
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    let rows = "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 100) \
                SELECT zeroblob(100000) FROM s";
    let mut slow = ignore_response(&node, Request::QuerySql(text(rows))).await;
    pass(Duration::from_secs(3600)).await;
    assert_eq!(receive_rows(&mut slow).await, 100);
}

#[tokio::test]
async fn the_connection_of_another_server_goes_to_the_raft_thread_with_its_first_messages() {
    let mut node = NodeWithoutRaft::new(&VOTERS);
    let client = node.connect(DescriptorHeadroom::Brief).await;
    let mut sent = BytesMut::new();
    let PeerIdentity { id, address } = peer(2);
    Request::Connect(ServerIdAndAddress { id: id.0, address: address.into() }).encode(&mut sent).unwrap();
    sent.extend_from_slice(b"a message of Raft");
    client.stream.write_all(&sent).await.unwrap();
    let inbound = timeout(max_wait(), node.inbound.recv()).await.unwrap().unwrap();
    assert_eq!((inbound.peer, &inbound.received[..]), (peer(2), &b"a message of Raft"[..]));
}

/// The address would be copied into many places that keep it, and written to the log.
#[tokio::test]
async fn a_server_with_an_endless_address_is_disconnected() {
    let mut node = NodeWithoutRaft::new(&VOTERS);
    for (size, is_accepted) in [(SERVER_ADDRESS_MAX, true), (SERVER_ADDRESS_MAX + 1, false)] {
        let mut client = node.connect(DescriptorHeadroom::Ample).await;
        client.send([Request::Connect(ServerIdAndAddress { id: 2, address: vec![b'a'; size].into() })]).await;
        if is_accepted {
            assert!(timeout(max_wait(), node.inbound.recv()).await.unwrap().is_some());
        } else {
            assert!(client.receive().await.is_none());
            assert!(node.inbound.try_recv().is_err());
        }
    }
}

#[tokio::test]
async fn a_client_that_prepares_the_renewal_of_a_lock_counts_as_its_holder() {
    use dqlite_protocol::lock_database::{RENEW, SCHEMA, lock_database_of};
    let node = NodeWithoutRaft::new(&VOTERS);
    node.set_leader(1);
    for (name, holders) in [("shop".into(), 0), (lock_database_of("shop"), 1)] {
        let mut client = node.connect(DescriptorHeadroom::Ample).await;
        client.call(Request::Open { name: name.into(), flags: 0, vfs: Bytes::new() }).await.unwrap();
        client.exec(SCHEMA[0]).await.unwrap();
        for (sql, holders) in [("SELECT token FROM holder", 0), (RENEW, holders)] {
            client.call(Request::Prepare { db: 0, sql: sql.into(), schema: Schema::V0 }).await.unwrap();
            assert_eq!(node.gateway.records.sessions.lock_holders().len(), holders, "{sql}");
        }
    }
}
