//! Clients whose rights are limited to databases, and changes of rights while a node runs.

use crate::support::*;
use bytes::Bytes;
use dqlite::internals::cluster_id::ClusterId;
use dqlite::internals::cluster_id::record::IdRecord;
use dqlite::internals::wire::address_change::MoveAction;
use dqlite::internals::wire::changes::Position;
use dqlite::internals::wire::failure::{NO_DATABASE, NOT_PERMITTED};
use dqlite::internals::wire::keep;
use dqlite::internals::wire::options::ProtocolOptions;
use dqlite::internals::wire::outcome::{OutcomeRequest, OutcomeResponse};
use dqlite::internals::wire::pages::{Operation, PageCommit, PageRequest, Version};
use dqlite::internals::wire::reads::{Freshness, ReadRequest};
use dqlite::internals::wire::request::{STATUS_FORMAT, STATUS_TABLES};
use dqlite::internals::wire::tuple::WireValue;
use dqlite_protocol::net::tls::Tls;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

const OWN: &str = "shop";
const OTHER: &str = "secret";

/// Node with TLS and the database [`OTHER`], and ports that add the encryption to plain connections.
struct Fixture {
    node: TestNode,
    files: TempDir,
    runtime: Runtime,
}

impl Fixture {
    /// Starts the node with this content in its file of rights.
    fn new(rights: &str) -> Fixture {
        let files = TempDir::new().unwrap();
        let certificate = files.path().join("cluster.crt");
        std::fs::copy(tls_file("cluster.crt"), &certificate).unwrap();
        std::fs::write(files.path().join("cluster.rights"), rights).unwrap();
        let node = lone_node_with(|raw| raw.set_tls(&certificate, &tls_file("cluster.key")));
        let fixture = Fixture { node, files, runtime: Runtime::new().unwrap() };
        wait_until("a leader", || fixture.admin().open(OTHER).is_ok());
        opened(fixture.admin(), OTHER).exec("CREATE TABLE t AS SELECT 42 AS a").unwrap();
        fixture
    }

    fn set_rights(&self, rights: &str) {
        std::fs::write(self.files.path().join("cluster.rights"), rights).unwrap();
    }

    fn admin(&self) -> RawClient {
        self.connect("cluster.crt", "cluster.key")
    }

    fn client(&self) -> RawClient {
        self.connect("client-chain.crt", "client.key")
    }

    fn connect(&self, certificate: &str, key: &str) -> RawClient {
        let tls = Arc::new(Tls::load(&tls_file(certificate), &tls_file(key)).unwrap());
        let listener = self.runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        self.runtime.spawn(relay(listener, tls, self.node.address));
        RawClient::connect(address).unwrap()
    }
}

async fn relay(listener: TcpListener, tls: Arc<Tls>, node: SocketAddr) -> std::io::Result<()> {
    let (mut plain, _) = listener.accept().await?;
    let mut encrypted = tls.connect(TcpStream::connect(node).await?, &node.to_string()).await?;
    tokio::io::copy_bidirectional(&mut plain, &mut encrypted).await.map(drop)
}

fn opened(mut client: RawClient, name: &str) -> RawClient {
    client.open(name).unwrap();
    client
}

/// Commits a statement, and returns its ticket.
fn commit_with_ticket(client: &mut RawClient, sql: &str) -> OutcomeRequest {
    let options = ProtocolOptions { tracks_commits: true, ..ProtocolOptions::default() };
    let answer = client.call(Request::Options { options, last_insert_id: 0, token: None }).unwrap();
    let Response::Tracking(tracking) = answer else { panic!("{answer:?}") };
    client.receive().unwrap();
    client.send(exec_sql(sql)).unwrap();
    while !matches!(client.receive().unwrap(), Response::Result(_)) {}
    tracking.ticket(1)
}

/// Answer to a client that has no rights to the database of a request, or to the cluster.
enum Answer {
    /// A refusal, whose text ends with this.
    Refused(String),
    /// The failure "no database opened", because OPEN was refused.
    NoDatabase,
    /// A response. The client needs it to find the leader, or it is about its own connection.
    Given,
    /// Nothing, as every client.
    Silence,
}

/// Returns an example of each pattern with its answer. Fails to compile unless the patterns cover all
/// requests.
macro_rules! every_request {
    ($($pattern:pat => $example:expr, $answer:expr;)*) => {{
        let _covers_all = |request: &Request| match request {
            $($pattern => (),)*
        };
        vec![$({
            let example = $example;
            assert!(matches!(&example, $pattern), "{example:?}");
            (example, $answer)
        }),*]
    }};
}

/// Returns every request of the protocol, about the database [`OTHER`] or about the cluster.
fn requests_about_others(ticket: OutcomeRequest) -> Vec<(Request, Answer)> {
    use Answer::*;
    use Operation as Op;
    use Request::*;
    let needs = |right| Refused(format!("it needs the right {right} for the database {OTHER}"));
    let admin = || Refused("it needs the right admin".into());
    let unlimited = || Refused("it needs the right dump without a limit to databases".into());
    let name = || Bytes::from(OTHER);
    let pages = |operation| page_request(OTHER, operation);
    let held = Version::NONE;
    let commit = PageCommit { base: held, id: 1, size: 1, numbers: vec![1], images: vec![0; 4096].into() };
    let freshness = Freshness { max_age_ms: 0, seen: 0 };
    let server = || server_at(2, free_address());
    let record = Box::new(IdRecord::proposed(ClusterId::new(1).unwrap(), 1));
    let options = Default::default();
    let after = Position { index: 1, term: 1 };
    let extras = Default::default();
    every_request! {
        Leader => Leader, Given;
        Client { .. } => Client { id: 1 }, Given;
        Cluster { .. } => Cluster { format: 1 }, Given;
        Members => Members, Given;
        Interrupt { .. } => Interrupt { db: 0 }, Given;
        Patience { .. } => Patience { wait_ms: 1 }, Silence;
        Reads(ReadRequest::Age(_)) => Reads(ReadRequest::Age(freshness)), Silence;
        Open { .. } => open_request(OTHER), needs("read-only");
        Options { .. } => Options { options, last_insert_id: 0, token: None }, NoDatabase;
        Prepare { .. } => prepare_request("SELECT a FROM t"), NoDatabase;
        Exec(_) => Exec(prepared(0)), NoDatabase;
        Query(_) => Query(prepared(0)), NoDatabase;
        Finalize { .. } => Finalize { db: 0, statement: 0 }, NoDatabase;
        ExecSql(_) => exec_sql("DELETE FROM t"), NoDatabase;
        Batch(_) => Batch(dqlite::internals::wire::batch::BatchRequest::of(&[])), NoDatabase;
        QuerySql(_) => query_sql("SELECT a FROM t"), NoDatabase;
        Dump { .. } => Dump { name: name() }, needs("dump");
        Digest { .. } => Digest { index: 3, name: name() }, needs("dump");
        Keep(_) => Keep(keep::Keep { name: name(), versions: vec![held], reserves_lock: true, token: None }),
            needs("read-only");
        BackupStored { .. } => BackupStored { age_ms: 0, name: name() }, needs("dump");
        Changes { after: Position::NONE, .. } =>
            Changes { after: Position::NONE, wait_ms: 0, name: name(), extras }, needs("dump");
        Changes { .. } => Changes { after, wait_ms: 0, name: name(), extras }, needs("dump");
        Reads(ReadRequest::Local { .. }) =>
            Reads(ReadRequest::Local { freshness, name: name() }), needs("dump");
        Outcome(_) => Outcome(ticket), Refused(NOT_PERMITTED.text.into());
        Pages(PageRequest { operation: Op::Version { .. }, .. }) =>
            pages(Op::Version { held, max_age_ms: 0 }), needs("read-only");
        Pages(PageRequest { operation: Op::Watch { .. }, .. }) =>
            pages(Op::Watch { held }), needs("read-only");
        Pages(PageRequest { operation: Op::Read { .. }, .. }) =>
            pages(Op::Read { version: held, first: 1, count: 1 }), needs("read-only");
        Pages(PageRequest { operation: Op::Unlock, .. }) => pages(Op::Unlock), needs("read-only");
        Pages(PageRequest { operation: Op::Lock { .. }, .. }) =>
            pages(Op::Lock { held, wait_us: 1 }), needs("write-pages");
        Pages(PageRequest { operation: Op::Part(_), .. }) =>
            pages(Op::Part(commit.clone().into())), needs("write-pages");
        Pages(PageRequest { operation: Op::Commit(_), .. }) =>
            pages(Op::Commit(commit)), needs("write-pages");
        Describe { .. } => Describe { format: 0 }, unlimited();
        Reads(ReadRequest::Index { .. }) => Reads(ReadRequest::Index { asker: 1, leader: 1 }), unlimited();
        Connect(_) => Connect(server()), admin();
        ConnectWithId(..) => ConnectWithId(server(), record), admin();
        Add(_) => Add(server()), admin();
        Assign { .. } => Assign { id: 1, role: Some(2) }, admin();
        Remove { .. } => Remove { id: 1 }, admin();
        Transfer { .. } => Transfer { id: 0 }, admin();
        EndTransaction { .. } => EndTransaction { id: 1 }, admin();
        Roles { .. } => Roles { history: Default::default() }, admin();
        Weight { .. } => Weight { weight: 5 }, admin();
        Moves(MoveAction::Identify, _) => Moves(MoveAction::Identify, server()), admin();
        Moves(MoveAction::Move, _) => Moves(MoveAction::Move, server()), admin();
        Moves(MoveAction::Admit, _) => Moves(MoveAction::Admit, server()), admin();
    }
}

#[test]
fn every_request_about_another_database_or_the_cluster_is_refused() {
    let fixture = Fixture::new("client=write-pages:shop,shop-*");
    let mut writer = opened(fixture.admin(), OTHER);
    let ticket = commit_with_ticket(&mut writer, "UPDATE t SET a = 43");
    let mut client = fixture.client();
    for (request, expected) in requests_about_others(ticket) {
        let shown = format!("{request:?}");
        client.send(request).unwrap();
        match expected {
            Answer::Refused(end) => {
                let Failure { code, message } = client.receive().expect_err(&shown);
                assert_eq!(code, NOT_PERMITTED.code, "{shown}: {message}");
                assert!(message.starts_with(NOT_PERMITTED.text) && message.ends_with(&end), "{message}");
            }
            Answer::NoDatabase => assert_eq!(client.receive().expect_err(&shown).message, NO_DATABASE.text),
            Answer::Given => drop(client.receive().expect(&shown)),
            Answer::Silence => {}
        }
    }
    assert_eq!(client.leader().unwrap().0, 1);
    assert_eq!(client.roles().unwrap(), [0]);
    writer.call(Request::Leader).expect("the question about its outcome has not ended this session");
}

#[test]
fn an_outcome_is_told_only_for_a_database_of_the_client() {
    let fixture = Fixture::new("client=read-write:shop");
    let own = commit_with_ticket(&mut opened(fixture.client(), OWN), "CREATE TABLE t (a)");
    let other = commit_with_ticket(&mut opened(fixture.admin(), OTHER), "DELETE FROM t");
    let outcome = |mut client: RawClient, ticket| client.call(Request::Outcome(ticket));
    let is_committed = |answer| matches!(answer, Ok(Response::Outcome(OutcomeResponse::Committed(_))));
    assert!(is_committed(outcome(fixture.client(), own)));
    // This also ends the session of the ticket, so that only the list of ids knows its database.
    assert!(is_committed(outcome(fixture.admin(), other)));
    assert_eq!(outcome(fixture.client(), other).unwrap_err().code, NOT_PERMITTED.code);
}

#[test]
fn neither_sql_nor_the_tables_about_the_node_show_another_database() {
    let fixture = Fixture::new("client=write-pages:*shop");
    let mut busy = opened(fixture.admin(), OTHER);
    busy.send(query_sql(ENDLESS)).unwrap();
    wait_until("the statement", || !fixture.admin().table("dqlite_statements").is_empty());
    let mut client = opened(fixture.client(), OWN);
    client.exec("CREATE TABLE t (a)").unwrap();
    for sql in ["ATTACH 'secret' AS o", "ATTACH 'sec' || 'ret' AS o", "VACUUM INTO 'secret'"] {
        assert_eq!(client.exec(sql).unwrap_err().code, NOT_PERMITTED.code, "{sql}");
    }
    let mut by_uri = opened(fixture.client(), "file:secret?x=shop");
    assert_eq!(by_uri.integer("SELECT count(*) FROM sqlite_schema"), 0);
    let mut refused = Vec::new();
    for (number, table) in (0..).zip(STATUS_TABLES) {
        let by_sql = client.query(&format!("SELECT * FROM {table}"));
        client.send(Request::Cluster { format: STATUS_FORMAT + number }).unwrap();
        let by_request = client.receive_rows();
        assert_eq!(by_sql.as_ref().err(), by_request.as_ref().err(), "{table}");
        refused.extend(by_sql.is_err().then_some(table));
        let cells: Vec<Cell> = by_sql.into_iter().chain(by_request).flatten().flatten().collect();
        assert!(!cells.contains(&WireValue::Text(OTHER.into())), "{table}: {cells:?}");
    }
    assert!(refused.contains(&"dqlite_events"), "{refused:?}");
    assert_eq!(client.text("SELECT group_concat(name) FROM dqlite_databases"), OWN);
    assert_eq!(client.text("SELECT group_concat(database) FROM dqlite_statements"), OWN);
    assert_eq!(client.text("SELECT state || ifnull(belief, '') FROM dqlite_status"), "leader");
}

#[test]
fn each_database_has_its_own_right() {
    let fixture = Fixture::new("client=write-pages:shop read-only:secret\nclient=read-write:blog");
    let may_write_pages = |name| {
        let mut client = fixture.client();
        let version = client.call(page_request(name, Operation::Watch { held: Version::NONE })).unwrap();
        let locked =
            fixture.client().call(page_request(name, Operation::Lock { held: Version::NONE, wait_us: 1 }));
        assert!(matches!(version, Response::Version(current) if current.may_write == locked.is_ok()));
        let end = format!(": it needs the right write-pages for the database {name}");
        locked.inspect_err(|refusal| assert!(refusal.message.ends_with(&end), "{refusal:?}")).is_ok()
    };
    assert_eq!([OWN, "blog", OTHER].map(may_write_pages), [true, false, false]);
    opened(fixture.client(), "blog").exec("CREATE TABLE t (a)").unwrap();
    let mut reader = opened(fixture.client(), OTHER);
    assert_eq!(reader.integer("SELECT a FROM t"), 42);
    assert!(reader.exec("DELETE FROM t").unwrap_err().message.ends_with("needs the right read-write"));
    let refusal = opened(fixture.client(), OWN).exec("PRAGMA writable_schema = ON").unwrap_err();
    assert!(refusal.message.contains("the right admin"), "{refusal:?}");
}

#[test]
fn a_change_of_rights_ends_the_transactions_and_statements_of_that_client_only() {
    let fixture = Fixture::new("client=read-write");
    let mut admin = opened(fixture.admin(), OTHER);
    let mut writer = opened(fixture.client(), OTHER);
    writer.exec("BEGIN; DELETE FROM t").unwrap();
    let mut busy = opened(fixture.client(), OTHER);
    busy.send(query_sql(ENDLESS)).unwrap();
    admin.wait_for("SELECT count(*) FROM dqlite_statements WHERE sql LIKE 'WITH%'", 1);

    fixture.set_rights("client=read-only:shop");
    assert_eq!(fixture.client().open(OTHER).unwrap_err().code, NOT_PERMITTED.code);
    admin.wait_for("SELECT count(*) FROM dqlite_connections WHERE database = 'secret'", 1);
    assert_eq!(writer.exec("COMMIT"), Err(disconnected()));
    admin.exec("UPDATE t SET a = a + 1").unwrap();
    assert_eq!(admin.integer("SELECT a FROM t"), 43);

    fixture.set_rights("client=admin\nmistake");
    admin.wait_for("SELECT count(*) FROM dqlite_events WHERE text LIKE '%cluster.rights: line 2%'", 1);
    assert_eq!(fixture.client().open(OTHER).unwrap_err().code, NOT_PERMITTED.code);
    fixture.set_rights("");
    assert_eq!(fixture.client().leader(), Err(disconnected()));
}
