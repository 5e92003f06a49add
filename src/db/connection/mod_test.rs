use super::*;
use crate::config::{CHECKPOINT_THRESHOLD_FRAMES, PIPELINE_BYTES_MAX};
use crate::db::connection::query::Fill;
use crate::db::lane::LaneRequest;
use crate::db::replication::leadership::Leadership;
use crate::db::{ClientState, SessionRequest};
use crate::vfs::Vfs;
use bytes::BytesMut;
use std::future::Future;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use tokio::sync::mpsc;

/// Database, with a test in the place of the Raft thread that decides when transactions are committed.
struct World {
    resources: Arc<Resources>,
    proposed: mpsc::UnboundedReceiver<SessionRequest>,
}

impl World {
    fn new() -> World {
        let leadership = Arc::new(Leadership::default());
        leadership.begin();
        leadership.publish(true, u64::MAX);
        let vfs = Arc::new(Vfs::register(CHECKPOINT_THRESHOLD_FRAMES).unwrap());
        let (requests, proposed) = mpsc::unbounded_channel();
        World { resources: Arc::new(Resources::new(vfs, leadership, Arc::default(), requests)), proposed }
    }

    fn open(&self) -> DatabaseConnection {
        let watch: ClientWatch = Arc::new(|| ClientState::Waiting);
        DatabaseConnection::open(&self.resources, &"test.db".into(), watch).unwrap()
    }

    /// Commits the oldest transaction.
    async fn commit(&mut self) {
        let Some(SessionRequest::Propose(proposal)) = self.proposed.recv().await else { panic!() };
        proposal.database.publish(proposal.transaction).unwrap();
        // If a request has several transactions, its response depends on the last one.
        let _ = proposal.done.send(Ok(()));
    }

    async fn exec(&mut self, connection: &mut DatabaseConnection, sql: impl Into<Bytes>) {
        let (done, ()) = tokio::join!(connection.exec_sql(sql.into(), WireParams::none()), self.commit());
        done.unwrap();
    }
}

/// Returns the frames of a response.
async fn rows(connection: &mut DatabaseConnection, sql: &str) -> BytesMut {
    let mut query = connection.query_sql(sql.as_bytes(), WireParams::none()).await.unwrap();
    let mut out = BytesMut::new();
    assert!(matches!(query.fill(&mut out, &mut |_| true), Fill::Done));
    connection.end_query(query).await.unwrap();
    out
}

#[tokio::test]
async fn who_has_just_written_reads_nothing_that_others_have_not_committed() {
    let mut world = World::new();
    let mut one = world.open();
    let mut other = world.open();
    world.exec(&mut one, "CREATE TABLE t (n INTEGER)").await;
    let before = rows(&mut one, COUNT).await;
    let schema = rows(&mut one, TABLES).await;
    world.exec(&mut one, "INSERT INTO t VALUES (1)").await;
    let counted = rows(&mut one, COUNT).await;
    assert_ne!(before, counted, "it reads its own");
    world.exec(&mut one, "UPDATE t SET n = 2").await;

    let pending = "INSERT INTO t VALUES (3); CREATE TABLE more (n INTEGER)";
    let insert = other.exec_sql(pending.into(), WireParams::none());
    tokio::pin!(insert);
    assert!(waits(insert.as_mut()).await, "it waits for its commit");
    assert_eq!(rows(&mut one, COUNT).await, counted);
    assert_eq!(rows(&mut one, TABLES).await, schema);
    let refused = one.prepare(b"SELECT * FROM more", false).await;
    assert!(refused.is_err(), "a table that may never be is in the schema");

    let () = world.commit().await;
    let () = world.commit().await;
    insert.await.unwrap();
    assert_ne!(rows(&mut one, COUNT).await, counted);
    one.prepare(b"SELECT * FROM more", false).await.unwrap();
}

#[tokio::test]
async fn a_prepared_query_has_the_columns_of_the_current_schema() {
    let mut world = World::new();
    let mut one = world.open();
    let mut other = world.open();
    world.exec(&mut one, "CREATE TABLE t (n INTEGER)").await;
    world.exec(&mut one, "INSERT INTO t VALUES (1)").await;
    let prepared = other.prepare(b"SELECT * FROM t", false).await.unwrap();
    for change in
        ["INSERT INTO t VALUES (2)", "ALTER TABLE t RENAME n TO m", "ALTER TABLE t ADD done BOOLEAN"]
    {
        world.exec(&mut one, change).await;
        let mut query = other.query(prepared.id, WireParams::none()).await.unwrap();
        let mut out = BytesMut::new();
        assert!(matches!(query.fill(&mut out, &mut |_| true), Fill::Done));
        other.end_query(query).await.unwrap();
        assert_eq!(out, rows(&mut one, "SELECT * FROM t").await, "{change}");
    }
}

#[tokio::test]
async fn a_statement_that_takes_long_to_compile_waits_for_its_place_and_delays_no_other() {
    let mut world = World::new();
    let mut one = world.open();
    let mut other = world.open();
    world.exec(&mut one, "CREATE TABLE t (n INTEGER)").await;
    world.exec(&mut one, "CREATE VIEW v0 AS SELECT 1 AS x").await;
    let prepared = other.prepare(b"SELECT x FROM v0", false).await.unwrap();
    world.exec(&mut one, "ALTER TABLE t ADD COLUMN m").await;
    world.exec(&mut one, "DROP VIEW v0").await;
    let twice = |name: &str, of: &str| {
        format!("CREATE VIEW {name} AS SELECT x FROM {of} WHERE x IN (SELECT x FROM {of})")
    };
    world.exec(&mut one, "CREATE VIEW w0 AS SELECT 1 AS x").await;
    for number in 1..8 {
        world.exec(&mut one, twice(&format!("w{number}"), &format!("w{}", number - 1))).await;
    }
    world.exec(&mut one, twice("v0", "w7")).await;

    // A statement waits for a place only for a limited time, which must not pass on a slow machine.
    tokio::time::pause();
    let turns = &world.resources.turns;
    let mut places = vec![turns.begin_compilation(|| false).await.unwrap()];
    let spare = std::thread::available_parallelism().map_or(1, |count| count.get().max(2) - 1);
    while places.len() < spare {
        places.push(turns.begin_compilation(|| false).await.unwrap());
    }
    for attempt in ["text", "prepared"] {
        let compiles = async {
            let query = match attempt {
                "text" => other.query_sql(b"SELECT x FROM v0", WireParams::none()).await,
                _ => other.query(prepared.id, WireParams::none()).await,
            };
            let mut query = query.unwrap();
            assert!(matches!(query.fill(&mut BytesMut::new(), &mut |_| true), Fill::Done));
            other.end_query(query).await.unwrap();
        };
        tokio::pin!(compiles);
        assert!(waits(compiles.as_mut()).await, "{attempt}");
        rows(&mut one, COUNT).await;
        places.pop();
        compiles.await;
        places.push(turns.begin_compilation(|| false).await.unwrap());
    }
}

#[tokio::test]
async fn a_statement_that_was_compiled_again_frees_its_place_when_it_executes() {
    let mut world = World::new();
    let mut session = world.open();
    let long = "x".repeat(2 * crate::config::LONG_COMPILATION_SIZE);
    let sql = format!("INSERT INTO t VALUES ('{long}')");
    world.exec(&mut session, "CREATE TABLE t (n)").await;
    let prepared = session.prepare(sql.as_bytes(), false).await.unwrap();
    world.exec(&mut session, "CREATE TABLE more (n)").await;
    let free_places = || {
        let take = || match poll(pin!(world.resources.turns.begin_compilation(|| false))) {
            Poll::Ready(place) => place.unwrap(),
            Poll::Pending => None,
        };
        std::iter::from_fn(take).collect::<Vec<_>>().len()
    };
    let before = free_places();
    let mut insert = pin!(session.exec(prepared.id, WireParams::none()));
    assert!(waits(insert.as_mut()).await, "the statement waits for its commit");
    assert_eq!(free_places(), before);
}

#[tokio::test]
async fn a_transaction_after_a_change_of_the_schema_reads_nothing_that_is_not_committed() {
    let mut world = World::new();
    let mut reader = world.open();
    let mut writer = world.open();
    world.exec(&mut writer, "CREATE TABLE t (n)").await;
    let count = reader.prepare(COUNT.as_bytes(), false).await.unwrap();
    let insert = writer.prepare(b"INSERT INTO t VALUES (1)", false).await.unwrap();
    let committed = rows(&mut reader, COUNT).await;
    let mut begin = Box::pin(reader.exec_sql("CREATE TABLE more (n); BEGIN".into(), WireParams::none()));
    let mut insert = pin!(writer.exec(insert.id, WireParams::none()));
    assert!(waits(begin.as_mut()).await && waits(insert.as_mut()).await);
    world.commit().await;
    begin.await.unwrap();
    let mut query = reader.query(count.id, WireParams::none()).await.unwrap();
    let mut out = BytesMut::new();
    assert!(matches!(query.fill(&mut out, &mut |_| true), Fill::Done));
    assert_eq!(out, committed);
}

#[tokio::test]
async fn a_change_of_the_schema_does_not_fix_the_state_of_a_deferred_transaction() {
    let mut world = World::new();
    let mut one = world.open();
    let mut other = world.open();
    one.exec_sql("BEGIN".into(), WireParams::none()).await.unwrap();
    world.exec(&mut other, "CREATE TABLE t (n)").await;
    one.prepare(b"SELECT 1", false).await.unwrap();
    assert_eq!(one.definitions.0, one.database.vfs.schema_version(), "long compilations must be recognised");
    world.exec(&mut other, "INSERT INTO t VALUES (1)").await;
    one.exec_sql("INSERT INTO t VALUES (2)".into(), WireParams::none()).await.unwrap();
}

const COUNT: &str = "SELECT count(*) FROM t";
const TABLES: &str = "SELECT name FROM sqlite_schema";

/// Whether a future is still pending when it is polled now.
async fn waits<F: Future + Unpin>(future: F) -> bool {
    tokio::time::timeout(std::time::Duration::ZERO, future).await.is_err()
}

/// Leader without a Raft thread: the test receives the requests of the sessions.
struct Leader {
    resources: Arc<Resources>,
    queue: mpsc::UnboundedReceiver<SessionRequest>,
}

impl Leader {
    fn new() -> Leader {
        sqlite::initialize().unwrap();
        let vfs = Arc::new(Vfs::register(1000).unwrap());
        let (requests, queue) = mpsc::unbounded_channel();
        let resources = Arc::new(Resources::new(vfs, Arc::default(), Arc::default(), requests));
        resources.leadership.begin();
        resources.leadership.publish(true, u64::MAX);
        Leader { resources, queue }
    }

    fn with_table() -> Leader {
        let mut leader = Leader::new();
        let mut session = leader.session();
        let mut created = pin!(exec(&mut session, "CREATE TABLE t(a UNIQUE)"));
        assert!(poll(created.as_mut()).is_pending());
        assert_eq!(leader.commit(), 1);
        assert!(poll(created).is_ready());
        leader
    }

    fn session(&self) -> DatabaseConnection {
        let name = Bytes::from_static(b"test.db");
        let watch = Arc::new(|| ClientState::Waiting);
        DatabaseConnection::open(&self.resources, &name, watch).unwrap()
    }

    fn database(&self) -> Arc<ReplicatedDatabase> {
        self.resources.registry.get(b"test.db").unwrap()
    }

    /// Commits all proposed transactions and returns their number.
    fn commit(&mut self) -> usize {
        let mut count = 0;
        while let Ok(SessionRequest::Propose(proposal)) = self.queue.try_recv() {
            proposal.database.publish(proposal.transaction).unwrap();
            let _ = proposal.done.send(Ok(()));
            count += 1;
        }
        count
    }
}

fn exec<'a>(
    session: &'a mut DatabaseConnection,
    sql: &str,
) -> impl Future<Output = Result<ExecResult, RequestFailure>> + 'a {
    session.exec_sql(Bytes::copy_from_slice(sql.as_bytes()), WireParams::none())
}

fn poll<T>(future: Pin<&mut impl Future<Output = T>>) -> Poll<T> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// Executes SQL that writes, and commits it.
fn write(
    leader: &mut Leader,
    session: &mut DatabaseConnection,
    sql: &str,
) -> Result<ExecResult, RequestFailure> {
    let mut written = pin!(exec(session, sql));
    assert!(poll(written.as_mut()).is_pending());
    leader.commit();
    let Poll::Ready(result) = poll(written) else { panic!("it is committed") };
    result
}

/// A transaction in the pipeline without a log entry would block all later ones for ever.
#[test]
fn what_a_session_executed_is_proposed_even_if_its_client_leaves_at_once() {
    let mut leader = Leader::new();
    // More transactions than the queues to the Raft thread that have a limit can hold.
    for number in 0..200 {
        let mut session = leader.session();
        let sql = format!("CREATE TABLE IF NOT EXISTS t(a); INSERT INTO t VALUES ({number})");
        assert!(poll(pin!(exec(&mut session, &sql))).is_pending());
    }
    assert_eq!(leader.commit(), 201);
    assert!(leader.database().vfs.drained());
}

/// A client that leaves while it reads the rows of RETURNING leaves such a transaction behind.
#[test]
fn what_closing_a_connection_commits_is_proposed() {
    let mut leader = Leader::with_table();
    let mut session = leader.session();
    assert!(poll(pin!(exec(&mut session, "BEGIN IMMEDIATE; INSERT INTO t VALUES (1)"))).is_ready());
    session.sqlite().unwrap().execute(b"COMMIT").unwrap();
    drop(session);
    assert_eq!(leader.commit(), 1);
    assert!(leader.database().vfs.drained());
}

/// The Raft thread can drop a transaction between its COMMIT in SQLite and its proposal.
#[test]
fn a_transaction_that_is_dropped_before_it_is_proposed_is_not_acknowledged() {
    for (is_partly_committed, code) in
        [(false, failure::CODE_NOT_LEADER), (true, failure::CODE_LEADERSHIP_LOST)]
    {
        let mut leader = Leader::with_table();
        let mut session = leader.session();
        assert!(poll(pin!(exec(&mut session, "BEGIN IMMEDIATE; INSERT INTO t VALUES (1)"))).is_ready());
        session.sqlite().unwrap().execute(b"COMMIT").unwrap();
        if is_partly_committed {
            session.propose(|| Receipt::DONE);
            assert_eq!(leader.commit(), 1);
            session.sqlite().unwrap().execute(b"INSERT INTO t VALUES (2)").unwrap();
        }
        leader.database().void_speculation();
        session.propose(|| Receipt::DONE);
        let Poll::Ready(Err(failure)) = poll(pin!(session.wait_for_reply_conditions())) else {
            panic!("nothing has it")
        };
        assert_eq!(failure.code, code);
    }
}

#[test]
fn an_error_on_a_base_that_is_dropped_is_not_what_the_client_is_told() {
    let mut leader = Leader::with_table();
    let mut first = leader.session();
    let mut second = leader.session();
    let mut inserted = pin!(exec(&mut first, "INSERT INTO t VALUES (1)"));
    assert!(poll(inserted.as_mut()).is_pending());
    let mut again = pin!(exec(&mut second, "INSERT INTO t VALUES (1)"));
    assert!(poll(again.as_mut()).is_pending(), "the error depends on what is not committed");
    let Ok(SessionRequest::Propose(lost)) = leader.queue.try_recv() else { panic!("nothing was proposed") };
    leader.database().void_speculation();
    lost.done.send(Err(RequestRefusal::LeadershipLost)).unwrap();
    let answer = |polled: Poll<Result<ExecResult, RequestFailure>>| match polled {
        Poll::Ready(Err(failure)) => failure.code,
        other => panic!("{other:?}"),
    };
    assert_eq!(answer(poll(inserted)), failure::CODE_LEADERSHIP_LOST);
    assert_eq!(answer(poll(again)), failure::CODE_NOT_LEADER);
}

#[test]
fn the_first_write_after_a_read_is_answered_once_the_state_that_it_has_met_is_committed() {
    for (read, is_same) in [(TABLES, true), (COUNT, false)] {
        for is_committed in [true, false] {
            let mut leader = Leader::with_table();
            let (mut reader, mut other) = (leader.session(), leader.session());
            assert!(poll(pin!(exec(&mut reader, "BEGIN"))).is_ready());
            assert!(poll(pin!(rows(&mut reader, read))).is_ready());
            assert!(poll(pin!(exec(&mut other, "INSERT INTO t VALUES (1)"))).is_pending());
            let mut written = pin!(exec(&mut reader, "INSERT INTO t VALUES (2)"));
            assert!(poll(written.as_mut()).is_pending());
            assert_eq!(leader.database().lane.has_writer(), is_same, "a refusal frees the lane at once");
            let expected = if is_committed {
                leader.commit();
                (!is_same).then_some(crate::wire::result_code::BUSY_SNAPSHOT)
            } else {
                leader.database().void_speculation();
                Some(failure::CODE_NOT_LEADER)
            };
            assert_eq!(
                poll(written).map(|reply| reply.err().map(|failure| failure.code)),
                Poll::Ready(expected)
            );
        }
    }
}

#[test]
fn a_text_that_repeats_is_cached_however_it_is_sent() {
    let leader = Leader::with_table();
    let mut session = leader.session();
    for _ in 0..2 {
        assert!(poll(pin!(exec(&mut session, "BEGIN; COMMIT"))).is_ready());
        assert!(poll(pin!(rows(&mut session, COUNT))).is_ready());
        let Poll::Ready(Ok(prepared)) = poll(pin!(session.prepare(b"SELECT 1 WHERE 0", false))) else {
            panic!()
        };
        assert!(poll(pin!(session.exec(prepared.id, WireParams::none()))).is_ready());
        session.finalize(prepared.id).unwrap();
    }
    for sql in ["BEGIN; ROLLBACK", " COMMIT", COUNT, "SELECT 1 WHERE 0"] {
        assert!(session.cache.take(sql.as_bytes()).is_some(), "{sql}");
    }
}

#[test]
fn an_error_is_told_once_its_base_is_committed() {
    let mut leader = Leader::with_table();
    let mut first = leader.session();
    let mut second = leader.session();
    let mut inserted = pin!(exec(&mut first, "INSERT INTO t VALUES (1)"));
    assert!(poll(inserted.as_mut()).is_pending());
    let mut again = pin!(exec(&mut second, "INSERT INTO t VALUES (1)"));
    assert!(poll(again.as_mut()).is_pending());
    assert_eq!(leader.commit(), 1);
    let Poll::Ready(Err(failure)) = poll(again) else { panic!("it is decided") };
    assert_eq!(failure.text, "UNIQUE constraint failed: t.a");
}

/// A client that gets "not leader" retries the whole request on another server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_was_committed_in_part_is_not_refused_as_a_whole() {
    let mut leader = Leader::with_table();
    let database = leader.database();
    let leadership = leader.resources.leadership.clone();
    let mut session = leader.session();
    let request = tokio::spawn(async move {
        let sql = "INSERT INTO t VALUES (NULL);".repeat(100_000);
        exec(&mut session, &sql).await
    });
    // The request releases the lane to the next session.
    let lane = loop {
        match database.lane.acquire(Duration::from_secs(60), LaneRequest::First).await {
            Ok(lane) if database.proposed() > 1 => break lane,
            lane => drop(lane),
        }
        tokio::task::yield_now().await;
    };
    while database.lane.waiting() == 0 {
        leader.commit();
        tokio::task::yield_now().await;
    }
    leadership.end();
    drop(lane);
    let failure = request.await.unwrap().unwrap_err();
    assert_eq!(failure.code, failure::CODE_LEADERSHIP_LOST, "{}", failure.text);
}

/// Rows that are too large for a response: the names of their 65 columns have one MiB each.
fn with_long_names(leader: &mut Leader) -> (DatabaseConnection, String) {
    let mut session = leader.session();
    write(leader, &mut session, &format!("CREATE TABLE long({} UNIQUE)", "a".repeat(1 << 20))).unwrap();
    (session, format!("INSERT INTO long VALUES (1) RETURNING {}", ["*"; 65].join(", ")))
}

fn begin_query(session: &mut DatabaseConnection, sql: &str) -> Query {
    let Poll::Ready(query) = poll(pin!(session.query_sql(sql.as_bytes(), WireParams::none()))) else {
        panic!()
    };
    query.unwrap()
}

#[test]
fn a_write_whose_rows_cannot_be_sent_changes_nothing() {
    for (begin, commit) in [("", ""), ("BEGIN IMMEDIATE", "COMMIT")] {
        let mut leader = Leader::with_table();
        let (mut session, insert) = with_long_names(&mut leader);
        assert!(poll(pin!(exec(&mut session, begin))).is_ready());
        let mut query = begin_query(&mut session, &insert);
        let Fill::Failed(failure) = query.fill(&mut BytesMut::new(), &mut |_| true) else {
            panic!("it was sent")
        };
        assert_eq!(failure, failure::ROW_TOO_LARGE.into());
        assert_eq!(poll(pin!(session.undo_query(query))), Poll::Ready(Ok(())));
        // If the row were there, the same one would violate the constraint.
        write(&mut leader, &mut session, &format!("INSERT INTO long VALUES (1); {commit}")).unwrap();
    }
}

#[test]
fn a_write_that_fails_by_itself_keeps_what_its_conflict_clause_says() {
    let mut leader = Leader::with_table();
    let mut session = leader.session();
    for (clause, commits) in [("ABORT", 0), ("ROLLBACK", 0), ("FAIL", 1)] {
        let insert = format!("INSERT OR {clause} INTO t VALUES (1), (1) RETURNING a");
        let mut query = begin_query(&mut session, &insert);
        assert!(matches!(query.fill(&mut BytesMut::new(), &mut |_| true), Fill::Failed(_)));
        let mut undone = Box::pin(session.undo_query(query));
        let is_pending = poll(undone.as_mut()).is_pending();
        assert_eq!((is_pending, leader.commit()), (commits > 0, commits), "{clause}");
        drop(undone);
        let mut executed = Box::pin(exec(&mut session, &insert.replace('1', "2")));
        let is_pending = poll(executed.as_mut()).is_pending();
        assert_eq!((is_pending, leader.commit()), (commits > 0, commits), "{clause}");
    }
}

/// Statements that need the write lane, change nothing, and leave a read transaction behind.
const WITHOUT_EFFECT: [&str; 7] = [
    "CREATE TABLE IF NOT EXISTS t(a)",
    "CREATE INDEX IF NOT EXISTS i ON t(a)",
    "DROP TABLE IF EXISTS u",
    "DROP VIEW IF EXISTS v",
    "PRAGMA optimize(0)",
    "CREATE TEMP TABLE u AS SELECT * FROM t",
    "INSERT INTO temp.s SELECT a FROM main.t",
];

/// Session with a transaction in which such a statement was the only one, on a base that is not committed.
fn begin_without_effect(
    leader: &mut Leader,
    writer: &mut DatabaseConnection,
    sql: &str,
) -> DatabaseConnection {
    let mut session = leader.session();
    assert!(poll(pin!(exec(&mut session, "CREATE TEMP TABLE s(a)"))).is_ready());
    let mut written = pin!(exec(writer, "INSERT INTO t VALUES (NULL)"));
    assert!(poll(written.as_mut()).is_pending());
    let begin = format!("BEGIN; {sql}");
    let mut begun = Box::pin(exec(&mut session, &begin));
    assert!(poll(begun.as_mut()).is_pending(), "{sql}");
    leader.commit();
    assert!(matches!(poll(begun.as_mut()), Poll::Ready(Ok(_))), "{sql}");
    drop(begun);
    assert!(session.is_in_transaction() && !session.holds_lane(), "{sql}");
    session
}

/// A follower cannot apply anything while there are speculative transactions.
#[test]
fn a_transaction_that_has_changed_nothing_does_not_keep_the_speculative_view() {
    for sql in WITHOUT_EFFECT {
        let mut leader = Leader::with_table();
        let mut writer = leader.session();
        write(&mut leader, &mut writer, "CREATE INDEX i ON t(a)").unwrap();
        let mut silent = begin_without_effect(&mut leader, &mut writer, sql);
        let mut lost = pin!(exec(&mut writer, "INSERT INTO t VALUES (NULL), (NULL)"));
        assert!(poll(lost.as_mut()).is_pending());
        leader.database().void_speculation();
        assert!(leader.database().vfs.drained(), "{sql}");
        let count = "CREATE TEMP TABLE one(a CHECK (a = 1)); INSERT INTO one SELECT count(*) FROM t";
        assert!(matches!(poll(pin!(exec(&mut silent, count))), Poll::Ready(Ok(_))), "{sql}: reads go on");
    }
}

#[test]
fn a_transaction_that_has_changed_nothing_yet_may_write() {
    for sql in WITHOUT_EFFECT {
        let mut leader = Leader::with_table();
        let mut writer = leader.session();
        write(&mut leader, &mut writer, "CREATE INDEX i ON t(a)").unwrap();
        let mut session = begin_without_effect(&mut leader, &mut writer, sql);
        write(&mut leader, &mut session, "INSERT INTO t VALUES (1); COMMIT").unwrap();
        let again = write(&mut leader, &mut writer, "INSERT INTO t VALUES (2); INSERT INTO t VALUES (1)");
        assert_eq!(again.unwrap_err().text, "UNIQUE constraint failed: t.a", "{sql}");
    }
}

#[test]
fn a_transaction_that_saw_what_was_never_committed_cannot_go_on() {
    for leaves in [false, true] {
        let leader = Leader::with_table();
        let mut writer = leader.session();
        let mut session = leader.session();
        let mut lost = pin!(exec(&mut writer, "INSERT INTO t VALUES (1)"));
        assert!(poll(lost.as_mut()).is_pending());
        let mut begun = Box::pin(exec(&mut session, "BEGIN; CREATE TABLE IF NOT EXISTS t(a)"));
        assert!(poll(begun.as_mut()).is_pending());
        leader.database().void_speculation();
        if leaves {
            drop(begun);
            drop(session);
        } else {
            let Poll::Ready(Err(failure)) = poll(begun.as_mut()) else { panic!("its base is gone") };
            assert_eq!(failure.code, failure::CODE_NOT_LEADER);
            drop(begun);
            let Poll::Ready(Err(failure)) = poll(pin!(exec(&mut session, "COMMIT"))) else { panic!() };
            assert_eq!(failure, failure::NO_DATABASE.into());
        }
        assert!(leader.database().vfs.drained(), "leaves: {leaves}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_for_the_commit_of_a_large_transaction_as_long_as_for_a_statement() {
    let mut world = World::new();
    let mut one = world.open();
    let mut other = world.open();
    world.exec(&mut one, "CREATE TABLE t (n)").await;
    let sql = format!("INSERT INTO t VALUES (zeroblob({PIPELINE_BYTES_MAX}))");
    let mut large = pin!(other.exec_sql(sql.into(), WireParams::none()));
    assert!(poll(large.as_mut()).is_pending());

    let small = "INSERT INTO t VALUES (1)";
    let begin = tokio::time::Instant::now();
    let refused =
        tokio::time::timeout(Duration::from_secs(60), one.exec_sql(small.into(), WireParams::none()));
    assert_eq!(refused.await.unwrap().unwrap_err(), failure::LOCKED_BY_BACKLOG.into());
    assert_eq!(begin.elapsed().as_millis(), crate::db::lane::STALL_MS.into());

    let mut again = pin!(one.exec_sql(small.into(), WireParams::none()));
    assert!(poll(again.as_mut()).is_pending());
    world.commit().await;
    large.await.unwrap();
    tokio::join!(again, world.commit()).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_client_that_waits_for_its_reply_does_not_count_as_idle() {
    let mut world = World::new();
    let mut first = world.open();
    let mut holder = world.open();
    let mut waiting = world.open();
    world.exec(&mut first, "CREATE TABLE t (n)").await;
    let mut inserted = pin!(exec(&mut first, "INSERT INTO t VALUES (1)"));
    assert!(poll(inserted.as_mut()).is_pending());
    // The holder has seen the insert, so its reply waits for the commit of the insert, which is slow.
    let mut begun = pin!(exec(&mut holder, "BEGIN IMMEDIATE; INSERT INTO t VALUES (2)"));
    assert!(poll(begun.as_mut()).is_pending());
    let stalled = exec(&mut waiting, "INSERT INTO t VALUES (3)").await;
    assert_eq!(stalled.unwrap_err(), failure::LOCKED_BY_BACKLOG.into());
    let mut queued = pin!(exec(&mut waiting, "INSERT INTO t VALUES (3)"));
    let early = tokio::time::timeout(Duration::from_secs(1), queued.as_mut()).await;
    assert!(early.is_err(), "{early:?}");

    world.commit().await;
    inserted.await.unwrap();
    begun.await.unwrap();
    // Only now can the holder's client send a request, and it does not.
    let replied_at = tokio::time::Instant::now();
    assert!(queued.await.unwrap_err().text.starts_with("database is locked"));
    assert!(replied_at.elapsed() < Duration::from_millis(10));
}

#[tokio::test]
async fn a_refused_long_statement_says_whether_its_transaction_was_rolled_back() {
    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
    let insert = format!("INSERT INTO t {endless}");
    let mut world = World::new();
    let mut session = world.open();
    world.exec(&mut session, "CREATE TABLE t (n INTEGER)").await;
    let empty = rows(&mut session, COUNT).await;
    let _all_permits: Vec<_> = std::iter::from_fn(|| world.resources.turns.thread_permit()).collect();

    assert_eq!(exec(&mut session, &insert).await.unwrap_err(), failure::TOO_MANY_STATEMENTS.into());

    exec(&mut session, "BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
    assert_eq!(exec(&mut session, endless).await.unwrap_err(), failure::TOO_MANY_STATEMENTS.into());
    assert!(session.is_in_transaction());
    assert_ne!(rows(&mut session, COUNT).await, empty);

    let refusal = exec(&mut session, &insert).await.unwrap_err();
    assert_eq!(refusal, failure::TOO_MANY_STATEMENTS_ROLLED_BACK.into());
    assert!(!session.is_in_transaction());
    assert_eq!(rows(&mut session, COUNT).await, empty);
}
