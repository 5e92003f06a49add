//! One node of a cluster with a database: the program of docs/embedding.md.

use dqlite::{Node, params};
use tokio::signal::{ctrl_c, unix};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let address = arguments.next().ok_or("usage: myapp ADDRESS [SERVER]...")?;
    let node = Node::builder(format!("data/{address}"), &address).cluster(arguments).start().await?;
    let db = node.database("mydb");
    db.execute("CREATE TABLE IF NOT EXISTS visits (at TEXT)", params![]).await?;
    db.execute("INSERT INTO visits VALUES (datetime())", params![]).await?;
    let count: i64 = db.query_one("SELECT count(*) FROM visits", params![]).await?;
    println!("visits: {count}");

    let mut terminated = unix::signal(unix::SignalKind::terminate())?;
    tokio::select! {
        _ = ctrl_c() => {}
        _ = terminated.recv() => {}
    }
    node.stop().await?; // gives leadership and vote to another node, if there is one
    Ok(())
}
