//! A program of another crate: it runs a node twice in one directory, and counts the rows of both runs.

#![allow(unexpected_cfgs, reason = "only some tests give the crate a feature")]

use dqlite::{Node, params};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address = std::env::args().nth(1).ok_or("usage: host ADDRESS")?;
    for _ in 0..2 {
        let node = Node::builder("data", &address).start().await?;
        let db = node.database("app");
        db.execute("CREATE TABLE IF NOT EXISTS runs (number)", params![]).await?;
        db.execute("INSERT INTO runs VALUES (json('1'))", params![]).await?;
        let (runs, version): (i64, String) =
            db.query_one("SELECT count(*), sqlite_version() FROM runs", params![]).await?;
        println!("run {runs} with SQLite {version}");
        #[cfg(feature = "rusqlite")]
        {
            let file = rusqlite::Connection::open("plain.db")?;
            file.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS runs (number)")?;
            assert_eq!(file.execute("INSERT INTO runs VALUES (1)", [])?, 1);
            assert_eq!((file.last_insert_rowid(), rusqlite::version()), (runs, version.as_str()));
        }
        node.stop().await?;
    }
    Ok(())
}
