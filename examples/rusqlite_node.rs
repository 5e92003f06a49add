//! A node, and rusqlite on its database in the same process: a recipe of docs/reference/sqlite-programs.md.

use dqlite::Node;
use rusqlite::{Connection, LoadExtensionGuard};

fn greet(extension: &str, servers: &str) -> rusqlite::Result<i64> {
    let loader = Connection::open_in_memory()?;
    // SAFETY: the extension is trusted code.
    unsafe {
        let _guard = LoadExtensionGuard::new(&loader)?;
        loader.load_extension(extension, None::<&str>)?;
    }
    let db = Connection::open(format!("file:app?vfs=dqlite&servers={servers}"))?;
    db.execute_batch("CREATE TABLE IF NOT EXISTS greetings (text); INSERT INTO greetings VALUES ('Rust')")?;
    db.query_row("SELECT count(*) FROM greetings", [], |row| row.get(0))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let (Some(extension), Some(address)) = (arguments.next(), arguments.next()) else {
        return Err("usage: rusqlite_node EXTENSION ADDRESS [ADDRESS TO JOIN]...".into());
    };
    let node = Node::builder(format!("data/{address}"), &address).join(arguments).start().await?;
    let count = tokio::task::spawn_blocking(move || greet(&extension, &address)).await??;
    println!("greetings: {count}");
    Ok(node.stop().await?)
}
