//! Load for benches/load/client.sh through the Rust client: the work of go/main.go in that folder.
//!
//! ```text
//! client_load ADDRESS WORKLOAD CLIENTS SECONDS [MODE]
//! ```
//!
//! MODE says where to read: `leader`, `linearizable`, `any`, or a maximum staleness in milliseconds.
//!
//! Prints the calls in a second, and the median and the 99th percentile of their time in microseconds.

// A failed call makes the measurement worthless.
#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use dqlite::{Client, Database, ReadMode, params};

/// Executes one call. The texts are those of main.go.
async fn call(db: &Database, workload: &str, number: i64) {
    match workload {
        "insert" => {
            let value = "x".repeat(100);
            db.execute("INSERT INTO rows (value) VALUES (?)", params![value]).await.unwrap();
        }
        "read" => {
            let sql = "SELECT value FROM rows WHERE id = ?";
            let rows: Vec<String> = db.query_as(sql, params![number % 1000 + 1]).await.unwrap();
            assert_eq!(rows.len(), 1);
        }
        "page" => {
            let sql = "SELECT id, value FROM rows WHERE id <= 1000";
            let rows: Vec<(i64, String)> = db.query_as(sql, params![]).await.unwrap();
            assert_eq!(rows.len(), 1000);
        }
        "transaction" => {
            let mut tx = db.begin().await.unwrap();
            tx.execute("UPDATE rows SET value = ? WHERE id = 1", params![number]).await.unwrap();
            tx.execute("UPDATE rows SET value = ? WHERE id = 2", params![number]).await.unwrap();
            tx.commit().await.unwrap();
        }
        _ => panic!("unknown workload {workload}"),
    }
}

async fn run(db: Database, workload: String, end: Instant) -> Vec<Duration> {
    let mut times = Vec::new();
    while Instant::now() < end {
        let begin = Instant::now();
        call(&db, &workload, times.len() as i64).await;
        times.push(begin.elapsed());
    }
    times
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, workload, clients, seconds, ..] = &arguments[..] else {
        panic!("usage: client_load ADDRESS WORKLOAD CLIENTS SECONDS [MODE]")
    };
    let clients: usize = clients.parse().unwrap();
    let seconds: u64 = seconds.parse().unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let db = Client::builder([address]).pool_size(clients).build().database("bench");
        let db = db.with_read_mode(match arguments.get(4).map_or("leader", String::as_str) {
            "leader" => ReadMode::Leader,
            "linearizable" => ReadMode::Linearizable,
            "any" => ReadMode::AnyAge,
            age_ms => ReadMode::MaxAge(Duration::from_millis(age_ms.parse().unwrap())),
        });
        call(&db, workload, 0).await;
        let end = Instant::now() + Duration::from_secs(seconds);
        let tasks: Vec<_> =
            (0..clients).map(|_| tokio::spawn(run(db.clone(), workload.clone(), end))).collect();
        let mut times = Vec::new();
        for task in tasks {
            times.extend(task.await.unwrap());
        }
        times.sort();
        let at = |part: usize| times[times.len() * part / 100].as_micros();
        println!("{} {} {}", times.len() as u64 / seconds, at(50), at(99));
    });
}
