//! A node with encrypted connections, for encrypted.sh. Its arguments are its directory, its address, and the
//! addresses of nodes to join. It counts its starts in the database, and runs until its input ends.

use dqlite::{Node, blocking, params};
use std::time::Duration;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let (Some(directory), Some(address)) = (arguments.next(), arguments.next()) else {
        return Err("usage: encrypted DIRECTORY ADDRESS [ADDRESS TO JOIN]...".into());
    };
    let node = Node::builder(directory, address).tls().join(arguments);
    let node = node.network_latency(Duration::from_millis(50)).start_blocking()?;
    let db = blocking::Database::new(node.database("starts"))?;
    db.execute("CREATE TABLE IF NOT EXISTS starts (n INTEGER)", params![])?;
    db.execute("INSERT INTO starts VALUES (1)", params![])?;
    println!("starts: {}", db.query_as::<i64>("SELECT count(*) FROM starts", params![])?[0]);
    std::io::stdin().read_line(&mut String::new())?;
    Ok(node.stop_blocking()?)
}
