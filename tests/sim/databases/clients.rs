//! Clients, each with a session on a server that regards itself as the leader, and checks of the answers. As
//! in the gateway, a session is dropped when its client disconnects or the leadership ends.

use super::reference::{ACCOUNTS, NAMES, Observation};
use super::server::Owner;
use super::tasks::Woken;
use super::{Event, World, WriteOutcome, trace};
use bytes::{Bytes, BytesMut};
use dqlite::internals::db::{BatchReply, ClientState, DatabaseConnection, Fill, RequestFailure};
use dqlite::internals::raft::{Index, Term};
use dqlite::internals::wire::batch::{BatchRequest, BatchStatement};
use dqlite::internals::wire::failure;
use dqlite::internals::wire::result_code::{BUSY, BUSY_SNAPSHOT, CONSTRAINT, ERROR, FULL, INTERRUPT, TOOBIG};
use dqlite::internals::wire::tuple::{WireParams, WireValue};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

/// Number of keys that clients try to insert, each of which only one client may have.
const KEYS: u64 = 200;
/// Number of classes of the rows that transactions count before they insert one. The class is the row's
/// `note`.
const CLASSES: u64 = 2;
const PREPARED: &[u8] = b"INSERT INTO log VALUES (?1, ?2, ?3, zeroblob(50))";

#[derive(Default)]
pub struct Client {
    /// Server and leadership of the session, while there is one.
    home: Option<Home>,
    /// Connection of the session, while no request runs.
    connection: Option<DatabaseConnection>,
    running: Option<Running>,
    transaction: Option<Transaction>,
    woken: Arc<Woken>,
    /// Whether the request will be polled.
    scheduled: bool,
    /// Whether a write of the client was committed after the last fault.
    pub served: bool,
}

#[derive(Clone, Copy)]
struct Home {
    node: usize,
    session: u64,
    /// Number of the leadership in which the session was opened.
    period: u64,
    database: usize,
    prepared: Option<u32>,
    /// Whether the session will be notified of the end of this leadership.
    notified: bool,
}

type Ended = (DatabaseConnection, Result<Reply, RequestFailure>);

struct Running {
    number: u64,
    work: Work,
    future: Pin<Box<dyn Future<Output = Ended>>>,
    /// Number of rows in `log` that clients had seen when the request was sent.
    floor: i64,
    /// Log entries of the request.
    entries: Vec<(Index, Term)>,
}

/// Transaction of several requests.
struct Transaction {
    left: Vec<Action>,
    values: Vec<u64>,
    /// Whether COMMIT was sent.
    committing: bool,
    /// State that the transaction read before it wrote.
    seen: Option<Observation>,
    /// The class of values of which the transaction reads the number before it inserts one, and that number.
    class: u64,
    counted: Option<i64>,
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Begin {
        immediate: bool,
    },
    Look,
    /// Reads how many rows of `log` are in the transaction's class.
    Count,
    /// Inserts a row of that class.
    InsertCounted,
    Insert,
    Commit,
    Rollback,
}

/// Purpose of a request.
#[derive(Debug, Clone)]
enum Work {
    /// Inserts these values into `log`, each in its own transaction.
    Insert(Vec<u64>),
    Claim(u64),
    Read,
    Prepare,
    /// Uses space in the database and frees it.
    Filler,
    Schema,
    /// Fails, or changes nothing.
    Nothing,
    InTransaction(Action),
}

enum Reply {
    Done,
    Saw(Observation),
    Counted(i64),
    Prepared(u32),
}

/// Kind of a request.
enum Call {
    Exec(String),
    /// Statement that returns rows, and whether its first row must be checked.
    Query(String, bool),
    /// Query for one integer, whose reply is encoded as for a real client.
    Count(String),
    /// Statement that writes and returns a row that cannot be sent.
    Undone(String),
    /// Transaction in one request, whose statement demands so many changed rows.
    Batch(String, u64),
    Prepare,
    Prepared(u32, [i64; 3]),
}

async fn run(mut connection: DatabaseConnection, call: Call) -> Ended {
    let answer = match call {
        Call::Exec(sql) => connection.exec_sql(sql.into(), WireParams::none()).await.map(|_| Reply::Done),
        Call::Query(sql, look) => query(&mut connection, sql.as_bytes(), look).await,
        Call::Count(sql) => count(&mut connection, sql.as_bytes()).await,
        Call::Undone(sql) => undo(&mut connection, sql.as_bytes()).await,
        Call::Batch(sql, changes) => batch(&mut connection, sql, changes).await,
        Call::Prepare => connection.prepare(PREPARED, false).await.map(|p| Reply::Prepared(p.id)),
        Call::Prepared(id, values) => {
            let params = WireParams::from_values(values.map(WireValue::<Bytes>::Integer).into_iter());
            connection.exec(id, params).await.map(|_| Reply::Done)
        }
    };
    (connection, answer)
}

async fn batch(
    connection: &mut DatabaseConnection,
    sql: String,
    changes: u64,
) -> Result<Reply, RequestFailure> {
    let texts = ["BEGIN IMMEDIATE".into(), sql, "SELECT count(*) FROM log".into(), "COMMIT".into()];
    let mut statements = texts.map(|sql: String| BatchStatement {
        sql: sql.into(),
        params: WireParams::none(),
        expected_changes: None,
    });
    statements[1].expected_changes = Some(changes);
    let answer = BatchReply { out: &mut BytesMut::new(), fits: &mut |_| true, is_exact: true };
    connection.exec_batch(BatchRequest::of(&statements), answer).await.map(|()| Reply::Done)
}

/// Executes a query like the gateway: an error during the query is returned only if its end succeeds.
async fn query(connection: &mut DatabaseConnection, sql: &[u8], look: bool) -> Result<Reply, RequestFailure> {
    let mut query = connection.query_sql(sql, WireParams::none()).await?;
    let seen = match look {
        true => Observation::step(&mut query.statement).map(Reply::Saw),
        false => query.statement.step().map(|_| Reply::Done).map_err(|e| e.to_string()),
    };
    let failed = seen.as_ref().err().cloned();
    connection.end_query(query).await?;
    match (seen, failed) {
        (Ok(reply), _) => Ok(reply),
        (Err(_), text) => {
            let text = text.unwrap_or_default();
            let code = if text.contains("interrupted") { INTERRUPT } else { u64::MAX };
            Err(connection.explain(RequestFailure { code, text: text.into() }))
        }
    }
}

async fn count(connection: &mut DatabaseConnection, sql: &[u8]) -> Result<Reply, RequestFailure> {
    let mut query = connection.query_sql(sql, WireParams::none()).await?;
    let mut frame = BytesMut::new();
    let fill = query.fill(&mut frame, &mut |_| true);
    connection.end_query(query).await?;
    if let Fill::Failed(failure) = fill {
        return Err(connection.explain(failure));
    }
    // The frame ends with the value and a marker.
    let (words, _) = frame.as_chunks();
    Ok(Reply::Counted(i64::from_le_bytes(words[words.len() - 2])))
}

/// Executes a query like the gateway if its row is too large for a response.
async fn undo(connection: &mut DatabaseConnection, sql: &[u8]) -> Result<Reply, RequestFailure> {
    let mut query = connection.query_sql(sql, WireParams::none()).await?;
    let stepped = query.statement.step();
    connection.undo_query(query).await?;
    stepped.map_err(|error| connection.explain(error.into()))?;
    Err(failure::ROW_TOO_LARGE.into())
}

fn count_sql(class: u64, condition: &str) -> String {
    format!("SELECT count(*) FROM log WHERE note = {class} AND {condition}")
}

impl World {
    /// Schedules the requests that were woken by the last event, and notifies sessions whose leadership has
    /// ended.
    pub(super) fn wake(&mut self) {
        for number in 0..self.clients.len() {
            let client = &mut self.clients[number];
            let Some(home) = &mut client.home else { continue };
            let node = home.node;
            let running = self.servers[node].running.as_ref();
            let ended =
                running.is_some_and(|running| running.resources.leadership.current_period() != home.period);
            let session = home.session;
            if ended && client.running.is_none() && !std::mem::replace(&mut home.notified, true) {
                let delay = self.delay((0, 3000));
                self.schedule(delay, Event::PeriodEnded { client: number, node, session });
            }
            let client = &mut self.clients[number];
            if client.running.is_some() && !client.scheduled && client.woken.0.swap(false, Ordering::Relaxed)
            {
                client.scheduled = true;
                let late = self.random.permille(10);
                let delay = if late { self.delay((100, 10_000)) } else { self.delay((1, 60)) };
                self.schedule(delay, Event::Poll { client: number, node });
            }
        }
        for node in 0..self.servers.len() {
            self.take_later(node);
        }
    }

    /// Sends the next request of an idle client.
    pub(super) fn client(&mut self, number: usize) {
        let client = &self.clients[number];
        if client.running.is_some() || (self.recovering && client.served && client.transaction.is_none()) {
            return;
        }
        if let Some(home) = client.home
            && self.period_of(home.node) != Some(home.period)
        {
            self.abandon(number);
        }
        if self.clients[number].home.is_none() && !self.open_session(number) {
            let delay = self.delay((1000, 30_000));
            return self.schedule(delay, Event::Client { client: number });
        }
        let work = self.next_work(number);
        self.request(number, work);
    }

    fn period_of(&self, node: usize) -> Option<u64> {
        self.servers[node].running.as_ref().map(|running| running.resources.leadership.current_period())
    }

    fn open_session(&mut self, number: usize) -> bool {
        let leaders = self.leaders();
        if leaders.is_empty() {
            return false;
        }
        let node = self.random.one_of(&leaders);
        if self.servers[node].paused_until > self.now {
            return false;
        }
        let database = usize::from(self.random.permille(250));
        let session = self.number();
        let running = self.servers[node].running.as_ref().expect("a leader runs");
        let watch = Arc::new(|| ClientState::Waiting);
        let name = Bytes::from_static(NAMES[database].as_bytes());
        match DatabaseConnection::open(&running.resources, &name, watch) {
            Ok(connection) => {
                let period = running.resources.leadership.current_period();
                let home = Home { node, session, period, database, prepared: None, notified: false };
                self.clients[number].home = Some(home);
                self.clients[number].connection = Some(connection);
                true
            }
            Err(failure) => {
                self.fail(format!("cannot open: {failure:?}"));
                false
            }
        }
    }

    fn next_work(&mut self, number: usize) -> Work {
        if let Some(transaction) = &mut self.clients[number].transaction {
            return Work::InTransaction(transaction.left.remove(0));
        }
        if self.random.permille(self.settings.interactive) && !self.recovering {
            let immediate = self.random.permille(600);
            let mut left = vec![Action::Begin { immediate }];
            if !immediate && self.random.permille(600) {
                left.extend([Action::Count, Action::InsertCounted]);
            }
            for _ in 0..self.random.between(0, 3) {
                left.push(self.random.one_of(&[Action::Look, Action::Insert, Action::Insert]));
            }
            left.push(if self.random.permille(800) { Action::Commit } else { Action::Rollback });
            let first = left.remove(0);
            let class = self.random.between(1, CLASSES);
            self.clients[number].transaction = Some(Transaction {
                left,
                values: Vec::new(),
                committing: false,
                seen: None,
                class,
                counted: None,
            });
            return Work::InTransaction(first);
        }
        match self.random.between(0, if self.recovering { 49 } else { 99 }) {
            0..=49 => {
                let count = if self.random.permille(150) && !self.recovering { 2 } else { 1 };
                Work::Insert((0..count).map(|_| self.number()).collect())
            }
            50..=64 => Work::Claim(self.random.between(1, KEYS)),
            65..=84 => Work::Read,
            85..=87 => Work::Prepare,
            88..=91 => Work::Filler,
            92..=94 => Work::Schema,
            _ => Work::Nothing,
        }
    }

    pub(super) fn insert_sql(&mut self, value: u64) -> String {
        let debtor = self.random.between(1, ACCOUNTS);
        let creditor = self.random.between(1, ACCOUNTS);
        let note = if self.random.permille(20) { self.random.between(1000, 40_000) } else { 20 };
        format!("INSERT INTO log VALUES ({value}, {debtor}, {creditor}, zeroblob({note}))")
    }

    fn call(&mut self, number: usize, home: Home, work: &Work) -> Call {
        let class = self.clients[number].transaction.as_ref().map_or(0, |transaction| transaction.class);
        match work {
            Work::Insert(values) => {
                let statements: Vec<String> = values.iter().map(|value| self.insert_sql(*value)).collect();
                let sql = statements.join("; ");
                match home.prepared {
                    Some(id) if values.len() == 1 && self.random.permille(700) => {
                        Call::Prepared(id, [values[0] as i64, 1, 2])
                    }
                    _ if values.len() == 1 && self.random.permille(100) => match self.random.permille(300) {
                        true => Call::Undone(sql + " RETURNING value"),
                        false => Call::Query(sql + " RETURNING value", false),
                    },
                    _ if values.len() == 1 && values[0].is_multiple_of(3) => Call::Batch(sql, 1),
                    _ => Call::Exec(sql),
                }
            }
            Work::Claim(key) => Call::Exec(format!("INSERT INTO claims VALUES ({key}, {})", home.session)),
            Work::Read | Work::InTransaction(Action::Look) => {
                Call::Query(String::from_utf8_lossy(Observation::sql()).into_owned(), true)
            }
            Work::Prepare => Call::Prepare,
            Work::Filler => Call::Exec(match self.random.between(0, 3) {
                0 => "DELETE FROM filler".into(),
                1 => "VACUUM".into(),
                _ => format!("INSERT INTO filler VALUES (zeroblob({}))", self.random.between(1, 60_000)),
            }),
            Work::Schema => {
                let table = self.random.between(1, 3);
                Call::Exec(match self.random.between(0, 2) {
                    0 => format!("DROP TABLE extra{table}"),
                    1 => format!("ALTER TABLE extra{table} ADD COLUMN c{}", self.number()),
                    _ => format!("CREATE TABLE extra{table}(a UNIQUE, b DEFAULT {})", self.number()),
                })
            }
            Work::Nothing => match self.random.permille(500) {
                // The accounts would not balance if this were not rolled back.
                true if home.session.is_multiple_of(2) => {
                    Call::Batch("UPDATE accounts SET balance = 7".into(), 1)
                }
                true => Call::Exec("INSERT INTO log VALUES (NULL, 1, 2, NULL)".into()),
                false => Call::Exec("UPDATE accounts SET balance = 0 WHERE id > 1000".into()),
            },
            Work::InTransaction(Action::Insert) => {
                let value = self.number();
                self.write_outcomes[home.database].insert(value, WriteOutcome::Unknown);
                Call::Exec(self.insert_sql(value))
            }
            Work::InTransaction(Action::Count) => Call::Count(count_sql(class, "1")),
            Work::InTransaction(Action::InsertCounted) => {
                let value = self.number();
                self.write_outcomes[home.database].insert(value, WriteOutcome::Unknown);
                Call::Exec(format!("INSERT INTO log VALUES ({value}, 1, 2, {class})"))
            }
            Work::InTransaction(Action::Begin { immediate: true }) => Call::Exec("BEGIN IMMEDIATE".into()),
            Work::InTransaction(Action::Begin { immediate: false }) => {
                Call::Exec(match self.random.permille(300) {
                    // Needs the write lane, and then only reads.
                    true => "BEGIN; CREATE TABLE IF NOT EXISTS log(a)".into(),
                    false => "BEGIN".into(),
                })
            }
            Work::InTransaction(Action::Commit) => Call::Exec("COMMIT".into()),
            Work::InTransaction(Action::Rollback) => Call::Exec("ROLLBACK".into()),
        }
    }

    fn request(&mut self, number: usize, work: Work) {
        let Some(home) = self.clients[number].home else { return };
        let value = self.next_number + 1;
        let call = self.call(number, home, &work);
        if let Work::Insert(values) = &work {
            self.write_outcomes[home.database]
                .extend(values.iter().map(|value| (*value, WriteOutcome::Unknown)));
        }
        if let (Work::InTransaction(action), Some(transaction)) =
            (&work, &mut self.clients[number].transaction)
        {
            transaction.committing = matches!(action, Action::Commit);
            if matches!(action, Action::Insert | Action::InsertCounted) {
                transaction.values.push(value);
            }
        }
        let request = self.number();
        trace!(self, "client {number} asks server {} ({request}): {work:?}", home.node + 1);
        let floor = self.told[home.database];
        let client = &mut self.clients[number];
        let connection = client.connection.take().expect("an idle client with a home has a session");
        let future = Box::pin(run(connection, call));
        client.running = Some(Running { number: request, work, future, floor, entries: Vec::new() });
        if self.random.permille(25) && !self.recovering {
            let longest = self.random.one_of(&[200, 3000, 30_000]);
            let delay = self.delay((1, longest));
            self.schedule(delay, Event::HangUp { client: number, request });
        }
        if self.servers[home.node].paused_until > self.now {
            self.clients[number].scheduled = true;
            self.schedule(1, Event::Poll { client: number, node: home.node });
        } else {
            self.poll(number);
        }
    }

    /// Polls the request of a client.
    pub(super) fn poll(&mut self, number: usize) {
        self.clients[number].scheduled = false;
        let Some(Home { node, .. }) = self.clients[number].home else { return };
        if self.servers[node].running.is_none() {
            return;
        }
        self.publish_status(node);
        let client = &mut self.clients[number];
        let Some(request) = &mut client.running else { return };
        let server = self.servers[node].running.as_mut().expect("it was there");
        let before = server.queued();
        let waker = Waker::from(client.woken.clone());
        let polled = request.future.as_mut().poll(&mut Context::from_waker(&waker));
        server.note_owner(before, Owner { client: number, request: request.number });
        if let Poll::Ready((connection, answer)) = polled {
            self.answered(number, connection, answer);
        }
    }

    /// Records a log entry of a request.
    pub(super) fn note_entry(&mut self, owner: Owner, index: Index, term: Term) {
        if let Some(running) = self.clients.get_mut(owner.client).and_then(|client| client.running.as_mut())
            && running.number == owner.request
        {
            running.entries.push((index, term));
        }
    }

    fn answered(
        &mut self,
        number: usize,
        connection: DatabaseConnection,
        answer: Result<Reply, RequestFailure>,
    ) {
        let client = &mut self.clients[number];
        let (Some(home), Some(running)) = (client.home, client.running.take()) else { return };
        client.connection = Some(connection);
        let code = answer.as_ref().err().map_or(0, |failure| failure.code);
        trace!(self, "client {number} is answered ({}): {:?}", running.number, answer.as_ref().err());
        self.mix(code.wrapping_add(running.number << 20));
        match answer {
            Ok(reply) => self.succeeded(number, home, &running, reply),
            Err(failure) => self.failed(number, home, &running, failure),
        }
        let client = &mut self.clients[number];
        if client.transaction.as_ref().is_some_and(|transaction| transaction.left.is_empty()) {
            client.transaction = None;
        }
        let delay = self.delay(self.settings.think_us);
        self.schedule(delay, Event::Client { client: number });
    }

    fn succeeded(&mut self, number: usize, home: Home, running: &Running, reply: Reply) {
        for (index, term) in &running.entries {
            self.check_durable(*index, *term);
            if self.failure.is_some() {
                return;
            }
            let rows = self.reference.at(*index, home.database).seen.map_or(0, |seen| seen.rows);
            self.told[home.database] = self.told[home.database].max(rows);
        }
        // The staging task proposes large transactions, so their entries have no known owner.
        if !running.entries.is_empty() || matches!(running.work, Work::Insert(_)) {
            self.count("transaction acknowledged");
            self.clients[number].served |= self.recovering;
        }
        match (&running.work, reply) {
            (Work::Insert(values), _) => self.decide(home.database, values, WriteOutcome::Acknowledged),
            (Work::InTransaction(Action::Count), Reply::Counted(count)) => self.check_count(number, count),
            (Work::InTransaction(Action::Commit), _) => {
                self.check_place_of_count(number, home.database);
                let values = self.clients[number].transaction.as_ref().map(|t| t.values.clone());
                self.decide(home.database, &values.unwrap_or_default(), WriteOutcome::Acknowledged);
            }
            (Work::InTransaction(Action::Rollback), _) => self.refuse_transaction(number),
            (Work::Claim(key), _) => self.check_claimed(home.database, *key),
            (Work::Read, Reply::Saw(seen)) => self.check_read(home.database, running.floor, &seen),
            (Work::InTransaction(Action::Look), Reply::Saw(seen)) => {
                self.check_look(number, home.database, seen)
            }
            (_, Reply::Prepared(id)) => {
                if let Some(home) = &mut self.clients[number].home {
                    home.prepared = Some(id);
                }
            }
            _ => {}
        }
    }

    /// Checks that an answered entry is durable on a majority.
    fn check_durable(&mut self, index: Index, term: Term) {
        let voters = self.settings.nodes - usize::from(self.settings.standby);
        let holders = self.servers[..voters].iter().filter(|server| server.disk.holds(index.0, term)).count();
        if holders <= voters / 2 {
            self.fail(format!("answered when {holders} of {voters} voters had entry {index} of term {term}"));
        } else if self.reference.last() < index {
            self.fail(format!("answered before entry {index} of term {term} was committed"));
        }
    }

    fn check_read(&mut self, database: usize, floor: i64, seen: &Observation) {
        self.count("read");
        if !self.reference.has(database, seen) {
            return self.fail(format!("a client read what was never committed: {seen:?}"));
        }
        if seen.rows < floor {
            return self.fail(format!("stale: a client had been told of {floor} rows, and read {seen:?}"));
        }
        self.told[database] = self.told[database].max(seen.rows);
    }

    /// Checks the state that a client has read: it was committed, and is always the same within a transaction
    /// that has not written.
    fn check_look(&mut self, number: usize, database: usize, seen: Observation) {
        let Some(transaction) = &mut self.clients[number].transaction else { return };
        if !transaction.values.is_empty() {
            return;
        }
        let first = *transaction.seen.get_or_insert(seen);
        if !self.reference.has(database, &seen) {
            self.fail(format!("a transaction saw what was never committed: {seen:?}"));
        } else if first != seen {
            self.fail(format!("a transaction saw {first:?} and then {seen:?}"));
        }
    }

    /// Checks that a transaction reads the same number before and after the refusal of its write.
    fn check_count(&mut self, number: usize, count: i64) {
        let Some(transaction) = &mut self.clients[number].transaction else { return };
        let first = *transaction.counted.get_or_insert(count);
        if first != count {
            self.fail(format!("a transaction counted {first} rows, and {count} after its write was refused"));
        }
    }

    /// Checks that a committed transaction has counted exactly the rows that were committed before its own.
    fn check_place_of_count(&mut self, number: usize, database: usize) {
        let Some(Transaction { class, counted: Some(counted), values, .. }) =
            &self.clients[number].transaction
        else {
            return;
        };
        let is_earlier = format!("rowid < (SELECT rowid FROM log WHERE value = {})", values[0]);
        let earlier = self.reference.column(database, &count_sql(*class, &is_earlier));
        if earlier != [*counted] {
            self.fail(format!("a transaction counted {counted} rows, and was committed after {earlier:?}"));
        }
        self.count("write after a read committed");
    }

    /// Checks that an answer about a key is based on a committed state.
    fn check_claimed(&mut self, database: usize, key: u64) {
        let sql = format!("SELECT count(*) FROM claims WHERE key = {key}");
        if self.reference.column(database, &sql) != [1] {
            self.fail(format!("a client was told that key {key} is taken, and nobody has it"));
        }
    }

    fn failed(&mut self, number: usize, home: Home, running: &Running, failure: RequestFailure) {
        let RequestFailure { code, text } = &failure;
        let write_outcome = match *code {
            failure::CODE_NOT_LEADER => WriteOutcome::Refused,
            failure::CODE_LEADERSHIP_LOST => WriteOutcome::Unknown,
            BUSY | BUSY_SNAPSHOT | FULL | TOOBIG => WriteOutcome::Refused,
            code if code & 0xff == CONSTRAINT => WriteOutcome::Refused,
            ERROR if matches!(running.work, Work::Schema) => WriteOutcome::Refused,
            _ => return self.fail(format!("{:?} was answered with {code}: {text}", running.work)),
        };
        self.count(match *code {
            failure::CODE_NOT_LEADER => "refused: not leader",
            failure::CODE_LEADERSHIP_LOST => "leadership lost",
            BUSY | BUSY_SNAPSHOT => "refused: busy",
            13 => "refused: disk full",
            TOOBIG => "undone",
            _ => "refused: the statement failed",
        });
        match &running.work {
            Work::Claim(key) if code & 0xff == CONSTRAINT => self.check_claimed(home.database, *key),
            // If a request has several transactions, an earlier one may have been committed.
            Work::Insert(values) if values.len() == 1 || *code == failure::CODE_NOT_LEADER => {
                self.decide(home.database, values, write_outcome);
            }
            Work::InTransaction(Action::Commit)
                if write_outcome == WriteOutcome::Unknown || *code & 0xff == BUSY =>
            {
                // COMMIT was sent, and the session ends.
                self.clients[number].transaction = None;
                self.abandon(number);
            }
            Work::InTransaction(Action::InsertCounted) if *code == BUSY_SNAPSHOT => {
                self.count("write after a read refused");
                if let Some(transaction) = &mut self.clients[number].transaction {
                    transaction.left = vec![Action::Count, Action::Rollback];
                }
            }
            Work::InTransaction(_) => self.abandon(number),
            _ => {}
        }
        if write_outcome == WriteOutcome::Unknown || *code == failure::CODE_NOT_LEADER {
            self.abandon(number);
        }
    }

    fn decide(&mut self, database: usize, values: &[u64], write_outcome: WriteOutcome) {
        for value in values {
            self.write_outcomes[database].insert(*value, write_outcome);
        }
    }

    /// Records that the writes of an open transaction were never executed.
    fn refuse_transaction(&mut self, number: usize) {
        let client = &mut self.clients[number];
        if let (Some(home), Some(transaction)) = (client.home, client.transaction.take()) {
            self.decide(home.database, &transaction.values, WriteOutcome::Refused);
        }
    }

    /// Ends the session of a client. The client does not learn the result of a running request.
    pub(super) fn abandon(&mut self, number: usize) {
        let client = &mut self.clients[number];
        let unknown = client.running.is_some() && client.transaction.as_ref().is_some_and(|t| t.committing);
        if unknown {
            client.transaction = None;
        }
        self.refuse_transaction(number);
        let client = &mut self.clients[number];
        client.running = None;
        client.connection = None;
        client.home = None;
    }

    pub(super) fn hang_up(&mut self, number: usize, request: u64) {
        if self.clients[number].running.as_ref().is_some_and(|running| running.number == request) {
            trace!(self, "client {number} hangs up ({request})");
            self.count("client hung up");
            self.abandon(number);
            let delay = self.delay(self.settings.think_us);
            self.schedule(delay, Event::Client { client: number });
        }
    }

    /// Ends the session of an idle client because the leadership has ended.
    pub(super) fn period_ended(&mut self, number: usize, session: u64) {
        let client = &self.clients[number];
        if client.running.is_none() && client.home.is_some_and(|home| home.session == session) {
            if client.transaction.is_some() {
                self.count("transaction open when leadership ended");
            }
            self.abandon(number);
        }
    }

    /// Ends all sessions on a server whose process has ended.
    pub(super) fn lose_sessions(&mut self, node: usize) {
        for number in 0..self.clients.len() {
            let client = &self.clients[number];
            if client.home.is_some_and(|home| home.node == node) {
                let busy = client.running.is_some();
                self.abandon(number);
                if busy {
                    let delay = self.delay((1000, 20_000));
                    self.schedule(delay, Event::Client { client: number });
                }
            }
        }
    }

    /// Whether no client waits for an answer.
    pub(super) fn clients_are_done(&self) -> bool {
        self.clients.iter().all(|client| client.running.is_none() && client.served)
    }
}
