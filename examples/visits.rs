//! One node of a cluster with a database: the program of docs/guide/embedding.md.

use dqlite::{Node, params};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let address = arguments.next().ok_or("usage: myapp ADDRESS [NODE]...")?;
    let node = Node::builder(format!("data/{address}"), &address).cluster(arguments).start().await?;
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let db = node.database("mydb");
    db.execute("CREATE TABLE IF NOT EXISTS visits (at TEXT)", params![]).await?;
    db.execute("INSERT INTO visits VALUES (datetime())", params![]).await?;
    let count: i64 = db.query_one("SELECT count(*) FROM visits", params![]).await?;
    println!("visits: {count}");

    tokio::task::spawn_blocking(move || signals.forever().next()).await?;
    node.stop().await?; // gives leadership and vote to another node, if there is one
    Ok(())
}
