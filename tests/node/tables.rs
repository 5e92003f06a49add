//! Reading of the tables that a node has about itself, for tests.

use crate::support::{Cell, Client, PATIENCE};
use dqlite::internals::wire::request::{Request, STATUS_FORMAT, STATUS_TABLES};
use dqlite::internals::wire::tuple::Value;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Returns a table of the server that this client is connected to, whether it leads or not.
pub fn table(client: &mut Client, name: &str) -> Vec<Vec<Cell>> {
    let number = STATUS_TABLES.iter().position(|table| *table == name).unwrap() as u64;
    client.send(Request::Cluster { format: STATUS_FORMAT + number }).unwrap();
    client.receive_rows().unwrap()
}

pub fn shown(cell: &Cell) -> String {
    match cell {
        Value::Integer(number) => number.to_string(),
        Value::Text(text) => String::from_utf8_lossy(text).into_owned(),
        Value::Null => "-".into(),
        other => panic!("{other:?}"),
    }
}

/// Waits until a query returns this text.
pub fn wait_for(client: &mut Client, sql: &str, expected: &str) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let found = shown(&client.query(sql).unwrap()[0][0]);
        if found == expected {
            return;
        }
        assert!(Instant::now() < deadline, "{sql}: {found}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Waits until the explanation of a server, in the columns of `dqlite_status`, contains all these texts.
pub fn wait_for_explanation(address: SocketAddr, expected: &[&str]) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let row = &table(&mut Client::connect(address).unwrap(), "dqlite_status")[0];
        let text = row[17..].iter().map(shown).collect::<Vec<_>>().join(" ");
        if expected.iter().all(|part| text.contains(part)) {
            return;
        }
        assert!(Instant::now() < deadline, "{expected:?} is not in: {text}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
