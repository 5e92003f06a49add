//! A key/value store over HTTP in which every process has all data. Start three of them, each with an address
//! for HTTP and one for its node, and write to any:
//!
//! ```text
//! keyvalue 127.0.0.1:8001 127.0.0.1:9001
//! keyvalue 127.0.0.1:8002 127.0.0.1:9002 127.0.0.1:9001
//! keyvalue 127.0.0.1:8003 127.0.0.1:9003 127.0.0.1:9001
//! curl -X PUT -d Ada http://127.0.0.1:8001/name
//! curl http://127.0.0.1:8003/name
//! ```

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Router, routing};
use dqlite::{Database, Error, Node, params};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [http, address, others @ ..] = arguments.as_slice() else {
        return Err("usage: keyvalue HTTP-ADDRESS NODE-ADDRESS [NODE TO JOIN]...".into());
    };
    let node = Node::builder(format!("data/{address}"), address).join(others).start().await?;
    let db = node.database("keyvalue");
    db.execute("CREATE TABLE IF NOT EXISTS pairs (key TEXT PRIMARY KEY, value TEXT)", params![]).await?;

    let service = Router::new().route("/{key}", routing::get(get).put(put).delete(delete)).with_state(db);
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let stop = async move {
        let _ = tokio::task::spawn_blocking(move || signals.forever().next()).await;
    };
    axum::serve(TcpListener::bind(http).await?, service).with_graceful_shutdown(stop).await?;
    node.stop().await?; // gives leadership and vote to another node, if there is one
    Ok(())
}

async fn get(State(db): State<Database>, Path(key): Path<String>) -> Result<String, (StatusCode, String)> {
    let values: Vec<String> =
        db.query_as("SELECT value FROM pairs WHERE key = ?", params![key]).await.map_err(failure)?;
    values.into_iter().next().ok_or((StatusCode::NOT_FOUND, "there is no such key".into()))
}

/// Answers when a majority of the nodes has the value on disk.
async fn put(
    State(db): State<Database>,
    Path(key): Path<String>,
    value: String,
) -> Result<StatusCode, (StatusCode, String)> {
    let sql = "INSERT INTO pairs VALUES (?, ?) ON CONFLICT DO UPDATE SET value = excluded.value";
    db.execute(sql, params![key, value]).await.map_err(failure)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn delete(
    State(db): State<Database>,
    Path(key): Path<String>,
) -> Result<StatusCode, (StatusCode, String)> {
    db.execute("DELETE FROM pairs WHERE key = ?", params![key]).await.map_err(failure)?;
    Ok(StatusCode::NO_CONTENT)
}

/// With 503 nothing was changed. After 504 the change may still be made; PUT and DELETE can be repeated.
fn failure(error: Error) -> (StatusCode, String) {
    let status = match error {
        Error::NotCommitted(_) => StatusCode::SERVICE_UNAVAILABLE,
        Error::Unknown(_) => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (status, error.to_string())
}
