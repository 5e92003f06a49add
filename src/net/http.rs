//! Answers to HTTP requests, for monitoring: short texts that are computed at once.
//!
//! Everybody who reaches the address may ask, so every cost has a limit: the number of connections at the
//! same time and within a second, the size of a request, and the time for both directions together. Only GET
//! and HEAD are answered, and each connection carries one request. Strangers who exceed a limit lose the
//! connection. They delay others who ask here, but not the node.

use super::listen::{Listener, Room};
use super::stream::Stream;
use bytes::BytesMut;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// Number of connections that may ask for metrics at the same time.
const HTTP_CONNECTIONS_MAX: usize = 8;
/// Shortest time between two of them, in milliseconds. It limits what strangers can make the node compute.
const HTTP_PAUSE_MS: u64 = 50;
/// Largest size of their requests in bytes.
const HTTP_REQUEST_SIZE_MAX: usize = 8192;
/// Longest time for a request and its answer together, in milliseconds.
const HTTP_TIMEOUT_MS: u64 = 5000;

/// Answer to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// Status code.
    pub status: u16,
    /// Value of the header Content-Type.
    pub content_type: &'static str,
    /// Content.
    pub body: String,
}

impl Answer {
    /// Creates an answer of a single line.
    pub fn line(status: u16, text: &str) -> Answer {
        Answer { status, content_type: "text/plain; charset=utf-8", body: format!("{text}\n") }
    }
}

/// Function that answers a path.
pub type Respond = Arc<dyn Fn(&str) -> Answer + Send + Sync>;

/// Answers requests until the task is dropped.
pub async fn serve(listener: Listener, respond: Respond) {
    let places = Arc::new(Semaphore::new(HTTP_CONNECTIONS_MAX));
    loop {
        let place = places.clone().acquire_owned().await;
        let stream = listener.accept().await;
        let respond = respond.clone();
        // The last file descriptors are for other servers and clients.
        if Room::beside(&stream) == Room::Ample {
            tokio::spawn(async move {
                // Without an answer in time, the client sees the end of the connection.
                let _ = timeout(Duration::from_millis(HTTP_TIMEOUT_MS), converse(stream, &respond)).await;
                drop(place);
            });
        }
        sleep(Duration::from_millis(HTTP_PAUSE_MS)).await;
    }
}

async fn converse(mut stream: Stream, respond: &Respond) -> io::Result<()> {
    let mut request = BytesMut::new();
    let mut searched = 0;
    let answer = loop {
        if request[searched..].windows(4).any(|bytes| bytes == b"\r\n\r\n") {
            break answer(&request, respond);
        }
        // The end may have arrived in part.
        searched = request.len().saturating_sub(3);
        if request.len() > HTTP_REQUEST_SIZE_MAX {
            break encode(&Answer::line(431, "the request is too large"), true);
        }
        if stream.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    };
    stream.write_all(&answer).await
}

/// Returns the encoded answer to a request.
fn answer(request: &[u8], respond: &Respond) -> Vec<u8> {
    let line = request.split(|byte| *byte == b'\r').next().unwrap_or_default();
    let line = String::from_utf8_lossy(line);
    let mut words = line.split(' ');
    let method = words.next();
    let target = words.next();
    let version = words.next();
    let (Some(target), true) = (target, version.is_some_and(|version| version.starts_with("HTTP/1."))) else {
        return encode(&Answer::line(400, "this is no request of HTTP/1.1"), true);
    };
    let path = target.split('?').next().unwrap_or_default();
    match method {
        Some("GET") => encode(&respond(path), true),
        Some("HEAD") => encode(&respond(path), false),
        _ => encode(&Answer::line(405, "only GET and HEAD are answered"), true),
    }
}

fn encode(answer: &Answer, has_body: bool) -> Vec<u8> {
    let reason = match answer.status {
        200 => "OK",
        400 => "Bad Request",
        404 => "Not Found",
        405 => "Method Not Allowed",
        431 => "Request Header Fields Too Large",
        _ => "Service Unavailable",
    };
    let Answer { status, content_type, body } = answer;
    let allow = if *status == 405 { "Allow: GET, HEAD\r\n" } else { "" };
    let header = format!(
        "HTTP/1.1 {status} {reason}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n{allow}\
         Connection: close\r\n\r\n",
        body.len()
    );
    [header.as_bytes(), if has_body { body.as_bytes() } else { b"" }].concat()
}
