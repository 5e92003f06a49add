//! Implements the minimal HTTP server through which a node serves metrics and health checks.
//!
//! The endpoint has no authentication and runs inside the database server, so HTTP clients must not be able
//! to slow the node down. Every cost is therefore limited: the number of concurrent connections, the rate of
//! new connections, the size of a request, and the total time for a request and its response. A client that
//! exceeds a limit loses its connection. Abusive clients can delay other HTTP clients, but not the node.
//!
//! Only GET and HEAD are supported, and each connection carries a single request. The node passes [`serve`] a
//! function that maps a path to a short text response.

use super::listen::{DescriptorHeadroom, ListeningSocket};
use super::stream::Stream;
use bytes::BytesMut;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// Maximum number of HTTP connections that are served at the same time.
const HTTP_CONNECTIONS_MAX: usize = 8;
/// Minimum time between accepting two connections, in milliseconds. This limits how much computation clients
/// can cause.
const HTTP_PAUSE_MS: u64 = 50;
/// Maximum size of a request in bytes.
const HTTP_REQUEST_SIZE_MAX: usize = 8192;
/// Maximum time to receive a request and send its response, in milliseconds.
const HTTP_TIMEOUT_MS: u64 = 5000;

/// An HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The value of the `Content-Type` header.
    pub content_type: &'static str,
    /// The body, which is omitted in the response to a HEAD request.
    pub body: String,
}

impl HttpResponse {
    /// Creates a plain-text response whose body is the single line `text`.
    pub fn line(status: u16, text: &str) -> HttpResponse {
        HttpResponse { status, content_type: "text/plain; charset=utf-8", body: format!("{text}\n") }
    }
}

/// A function that returns the response for a request's path, without the query string.
pub type Respond = Arc<dyn Fn(&str) -> HttpResponse + Send + Sync>;

/// Serves HTTP requests on `listener` until the future is dropped.
pub async fn serve(listener: ListeningSocket, respond: Respond) {
    let places = Arc::new(Semaphore::new(HTTP_CONNECTIONS_MAX));
    loop {
        let place = places.clone().acquire_owned().await;
        let stream = listener.accept().await;
        let respond = respond.clone();
        // If file descriptors are scarce, close the connection. The last descriptors are kept for other
        // servers and for database clients.
        if DescriptorHeadroom::beside(&stream) == DescriptorHeadroom::Ample {
            tokio::spawn(async move {
                // After a timeout or an error, the connection is simply closed.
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
        // Search the last three bytes again, because the blank line that ends the request may be split across
        // reads.
        searched = request.len().saturating_sub(3);
        if request.len() > HTTP_REQUEST_SIZE_MAX {
            break encode(&HttpResponse::line(431, "the request is too large"), true);
        }
        if stream.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    };
    stream.write_all(&answer).await
}

/// Parses the request line of `request`, and returns the encoded response.
fn answer(request: &[u8], respond: &Respond) -> Vec<u8> {
    let line = request.split(|byte| *byte == b'\r').next().unwrap_or_default();
    let line = String::from_utf8_lossy(line);
    let mut words = line.split(' ');
    let method = words.next();
    let target = words.next();
    let version = words.next();
    let is_http_1 = version.is_some_and(|version| version.starts_with("HTTP/1."));
    let Some(target) = target.filter(|_| is_http_1) else {
        return encode(&HttpResponse::line(400, "this is no request of HTTP/1.1"), true);
    };
    let path = target.split('?').next().unwrap_or_default();
    match method {
        Some("GET") => encode(&respond(path), true),
        Some("HEAD") => encode(&respond(path), false),
        _ => encode(&HttpResponse::line(405, "only GET and HEAD are answered"), true),
    }
}

fn encode(answer: &HttpResponse, has_body: bool) -> Vec<u8> {
    let reason = match answer.status {
        200 => "OK",
        400 => "Bad Request",
        404 => "Not Found",
        405 => "Method Not Allowed",
        431 => "Request Header Fields Too Large",
        _ => "Service Unavailable",
    };
    let HttpResponse { status, content_type, body } = answer;
    let allow = if *status == 405 { "Allow: GET, HEAD\r\n" } else { "" };
    let header = format!(
        "HTTP/1.1 {status} {reason}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n{allow}\
         Connection: close\r\n\r\n",
        body.len()
    );
    [header.as_bytes(), if has_body { body.as_bytes() } else { b"" }].concat()
}
