//! Blocking client that sends single requests to one node, and the requests that many tests need.

use super::*;
use bytes::{Bytes, BytesMut};
use dqlite::internals::wire::frame::{FrameHeader, HEADER_SIZE};
use dqlite::internals::wire::pages::{Operation, PageRequest};
use dqlite::internals::wire::request::{
    PreparedStatementBody, STATUS_FORMAT, STATUS_TABLES, ServerIdAndAddress, Sql,
};
use dqlite::internals::wire::response::{ClusterFormat, ExecResult, ServerEntry};
use dqlite::internals::wire::rows::{RowsEnd, RowsStep};
use dqlite::internals::wire::tuple::{Schema, WireParams, WireValue};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

/// Query that computes until something stops it.
pub const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
/// Query that returns rows until something stops it.
pub const ENDLESS_ROWS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n";

/// Failure that a client got.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub code: u64,
    pub message: String,
}

impl Failure {
    pub fn new(code: u64, message: &str) -> Failure {
        Failure { code, message: message.into() }
    }
}

/// Code of [`disconnected`].
pub const DISCONNECTED: u64 = u64::MAX;

/// Returns a failure that the node never sends: the connection is closed.
pub fn disconnected() -> Failure {
    Failure::new(DISCONNECTED, "disconnected")
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                panic!("no answer within {:?}", max_wait())
            }
            _ => disconnected(),
        }
    }
}

/// A value of a row, owned.
pub type Cell = WireValue<Bytes>;

/// A blocking connection.
pub struct RawClient {
    pub stream: TcpStream,
}

impl RawClient {
    pub fn connect(address: SocketAddr) -> io::Result<RawClient> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(max_wait()))?;
        stream.write_all(&1u64.to_le_bytes())?;
        Ok(RawClient { stream })
    }

    pub fn open_at(address: SocketAddr, name: &str) -> Result<RawClient, Failure> {
        let mut client = RawClient::connect(address)?;
        client.open(name).map(|()| client)
    }

    pub fn send(&mut self, request: Request) -> io::Result<()> {
        let mut out = BytesMut::new();
        request.encode(&mut out).unwrap();
        self.stream.write_all(&out)
    }

    pub fn receive(&mut self) -> Result<Response, Failure> {
        let (header, frame) = read_frame(&self.stream)?;
        match Response::decode(header, Bytes::from(frame).slice(HEADER_SIZE..), ClusterFormat::V1).unwrap() {
            Response::Failure { code, message } => {
                Err(Failure { code, message: String::from_utf8_lossy(&message).into_owned() })
            }
            response => Ok(response),
        }
    }

    pub fn call(&mut self, request: Request) -> Result<Response, Failure> {
        self.send(request)?;
        self.receive()
    }

    pub fn open(&mut self, name: &str) -> Result<(), Failure> {
        self.call(open_request(name)).map(drop)
    }

    pub fn exec(&mut self, sql: &str) -> Result<ExecResult, Failure> {
        self.exec_with(sql, &[])
    }

    pub fn exec_with(&mut self, sql: &str, params: &[Cell]) -> Result<ExecResult, Failure> {
        match self.call(Request::ExecSql(sql_body(sql, params)))? {
            Response::Result(result) => Ok(result),
            other => panic!("{sql}: {other:?}"),
        }
    }

    pub fn query(&mut self, sql: &str) -> Result<Vec<Vec<Cell>>, Failure> {
        self.send(query_sql(sql))?;
        self.receive_rows()
    }

    pub fn receive_rows(&mut self) -> Result<Vec<Vec<Cell>>, Failure> {
        let mut all = Vec::new();
        loop {
            let mut rows = match self.receive()? {
                Response::Rows(rows) => rows,
                other => panic!("{other:?}"),
            };
            loop {
                let mut row = Vec::new();
                match rows.step(&mut row).unwrap() {
                    RowsStep::Row => all.push(row),
                    RowsStep::End(RowsEnd::Part) => break,
                    RowsStep::End(RowsEnd::Done) => return Ok(all),
                }
            }
        }
    }

    /// Returns the integer of a query with one row and one column.
    pub fn integer(&mut self, sql: &str) -> i64 {
        match self.query(sql).unwrap()[0][0] {
            WireValue::Integer(n) => n,
            ref other => panic!("{sql}: {other:?}"),
        }
    }

    /// Returns the text of a query with one row and one column.
    pub fn text(&mut self, sql: &str) -> String {
        match &self.query(sql).unwrap()[0][0] {
            WireValue::Text(text) => String::from_utf8_lossy(text).into_owned(),
            other => panic!("{sql}: {other:?}"),
        }
    }

    /// Waits until a query returns this integer.
    #[track_caller]
    pub fn wait_for(&mut self, sql: &str, expected: i64) {
        wait_until(sql, || self.query(sql).unwrap()[0][0] == WireValue::Integer(expected));
    }

    /// Waits until this many statements of the node wait for the write lane.
    pub fn wait_for_waiters(&mut self, count: i64) {
        self.wait_for("SELECT count(*) FROM dqlite_statements WHERE waits_for = 'lane'", count);
    }

    /// Executes a statement again and again, until the node has a snapshot after this index.
    pub fn write_until_snapshot(&mut self, sql: &str, index: i64) {
        wait_until("a snapshot", || {
            self.exec(sql).unwrap();
            self.integer("SELECT snapshot_index FROM dqlite_status") > index
        });
    }

    /// Prepares a statement, and returns its id.
    pub fn prepare(&mut self, sql: &str) -> u32 {
        let Response::Stmt(stmt) = self.call(prepare_request(sql)).unwrap() else { panic!("{sql}") };
        stmt.id
    }

    /// Returns id and address of the leader that the server names, or 0 and an empty text.
    pub fn leader(&mut self) -> Result<(u64, String), Failure> {
        let Response::Server { id, address } = self.call(Request::Leader)? else { panic!("no node") };
        Ok((id, String::from_utf8(address.to_vec()).unwrap()))
    }

    pub fn servers(&mut self) -> Result<Vec<ServerEntry<Bytes>>, Failure> {
        let Response::Servers(all) = self.call(Request::Cluster { format: 1 })? else { panic!("no list") };
        Ok(all)
    }

    /// Returns the roles of the servers, in the order in which those were added.
    pub fn roles(&mut self) -> Result<Vec<u64>, Failure> {
        Ok(self.servers()?.iter().map(|server| server.role).collect())
    }

    pub fn add(&mut self, id: u64, address: impl ToString) -> Result<(), Failure> {
        self.call(Request::Add(server_at(id, address))).map(drop)
    }

    pub fn assign(&mut self, id: u64, role: u64) -> Result<(), Failure> {
        self.call(Request::Assign { id, role: Some(role) }).map(drop)
    }

    /// Returns the file of a database.
    pub fn dump(&mut self, name: &str) -> Result<Bytes, Failure> {
        let dump = self.call(Request::Dump { name: name.to_owned().into() })?;
        let Response::Files(mut files) = dump else { panic!("{dump:?}") };
        Ok(files.swap_remove(0).1)
    }

    /// Returns a table that the server has about itself, whether it leads or not, with its values as texts.
    pub fn table(&mut self, name: &str) -> Vec<Vec<String>> {
        let number = STATUS_TABLES.iter().position(|table| *table == name).unwrap() as u64;
        self.send(Request::Cluster { format: STATUS_FORMAT + number }).unwrap();
        let shown = |cell: &Cell| match cell {
            WireValue::Integer(number) => number.to_string(),
            WireValue::Text(text) => String::from_utf8_lossy(text).into_owned(),
            other => format!("{other:?}"),
        };
        self.receive_rows().unwrap().iter().map(|row| row.iter().map(shown).collect()).collect()
    }
}

/// Reads a frame. Returns its header, and all its bytes with those of the header.
pub fn read_frame(mut stream: impl Read) -> io::Result<(FrameHeader, Vec<u8>)> {
    let mut head = [0; HEADER_SIZE];
    stream.read_exact(&mut head)?;
    let header = FrameHeader::decode(head);
    let mut frame = vec![0; HEADER_SIZE + header.body_size() as usize];
    frame[..HEADER_SIZE].copy_from_slice(&head);
    stream.read_exact(&mut frame[HEADER_SIZE..])?;
    Ok((header, frame))
}

fn sql_body(sql: &str, params: &[Cell]) -> Sql {
    let params = WireParams::from_values(params.iter().cloned());
    Sql { db: 0, sql: sql.to_owned().into(), schema: Schema::V1, params }
}

pub fn exec_sql(sql: &str) -> Request {
    Request::ExecSql(sql_body(sql, &[]))
}

pub fn query_sql(sql: &str) -> Request {
    Request::QuerySql(sql_body(sql, &[]))
}

pub fn open_request(name: &str) -> Request {
    Request::Open { name: name.to_owned().into(), flags: 0, vfs: Bytes::new() }
}

pub fn prepare_request(sql: &str) -> Request {
    Request::Prepare { db: 0, sql: sql.to_owned().into(), schema: Schema::V0 }
}

pub fn page_request(name: &str, operation: Operation) -> Request {
    Request::Pages(PageRequest::new(name.to_owned().into(), operation))
}

/// Returns the body of a request that runs a prepared statement without parameters.
pub fn prepared(statement: u32) -> PreparedStatementBody {
    PreparedStatementBody {
        db: 0,
        statement,
        schema: Schema::V0,
        params: WireParams::from_values::<Bytes>([].into_iter()),
    }
}

/// Returns the body of ADD and CONNECT.
pub fn server_at(id: u64, address: impl ToString) -> ServerIdAndAddress {
    ServerIdAndAddress { id, address: address.to_string().into() }
}
