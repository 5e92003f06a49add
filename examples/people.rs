//! A client of a cluster: the program of docs/guide/clients.md. Its arguments are addresses of servers.

use dqlite::{Client, blocking, params};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::new(std::env::args().skip(1));
    let db = blocking::Database::new(client.database("app"))?;
    db.execute("CREATE TABLE IF NOT EXISTS people (name TEXT, age INTEGER)", params![])?;
    db.execute("INSERT INTO people VALUES (?, ?)", params!["Ada", 36])?;
    let people: Vec<(String, i64)> =
        db.query_as("SELECT name, age FROM people WHERE age > ?", params![30])?;
    for (name, age) in people {
        println!("{name} {age}");
    }
    Ok(())
}
