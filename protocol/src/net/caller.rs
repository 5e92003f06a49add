//! Implements a minimal client of the dqlite protocol, with which a node sends requests to another server.
//!
//! Nodes use the client protocol among themselves, for example to ask who is the leader or which server runs
//! at an address. A [`ServerCaller`] connects to one address, sends the protocol version, and then sends
//! requests and waits for their responses. It does not search for the leader, and never retries.
//!
//! Every operation fails once a deadline has passed. After any error other than [`ServerCallError::Refused`],
//! which is an orderly failure response from the server, the connection must not be used again.

use std::io;

use bytes::BytesMut;
use rustix::io::Errno;
use tokio::time::{Instant, timeout_at};

use super::connect::{Connect, ConnectError};
use super::framed::{ProtocolFrame, ReadBuffer, ReadOutcome};
use super::stream::Stream;
use crate::wire::frame::TooLarge;
use crate::wire::handshake::{self, Protocol};
use crate::wire::request::{EncodeError, Request};
use crate::wire::response::{ClusterFormat, Response, ResponseError};

/// Maximum size of a response in bytes. This is enough for a Raft configuration of `CONFIGURATION_SIZE_MAX`
/// bytes in the client protocol's longer encoding.
const ANSWER_SIZE_MAX: u64 = 4 << 20;

/// A connection on which this process sends requests to one server.
pub struct ServerCaller {
    stream: Stream,
    received: ReadBuffer,
    deadline: Instant,
}

/// Reason why a request has not returned a successful response.
#[derive(Debug, thiserror::Error)]
pub enum ServerCallError {
    /// The connection could not be opened.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The server closed the connection.
    #[error("the connection was closed")]
    Closed,
    /// The server accepts only TLS connections.
    #[error("{}", handshake::NEEDS_TLS)]
    NeedsTls,
    /// No response arrived before the deadline.
    #[error("no answer")]
    Timeout,
    /// The request cannot be encoded.
    #[error(transparent)]
    Request(#[from] EncodeError),
    /// The response is larger than `ANSWER_SIZE_MAX`.
    #[error("answer too large: {0}")]
    TooLarge(#[from] TooLarge),
    /// The response cannot be decoded.
    #[error(transparent)]
    Response(#[from] ResponseError),
    /// The response has the wrong type for the request.
    #[error("the answer does not belong to the request")]
    Unexpected,
    /// The server returned a FAILURE response.
    #[error("{message} (code {code})")]
    Refused {
        /// Code of the failure.
        code: u64,
        /// Text of the failure.
        message: String,
    },
}

impl ServerCallError {
    /// Returns whether the error is due to a lack of resources in this process, such as file descriptors.
    /// Such an error says nothing about the server.
    pub fn is_own_shortage(&self) -> bool {
        let (ServerCallError::Io(error) | ServerCallError::Connect(ConnectError::Io(error))) = self else {
            return false;
        };
        matches!(
            Errno::from_io_error(error),
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::NOBUFS | Errno::ADDRNOTAVAIL)
        )
    }
}

impl ServerCaller {
    /// Connects to a server, and sends the protocol version. `deadline` also applies to all later requests.
    pub async fn connect(
        connect: &Connect,
        address: &str,
        deadline: Instant,
    ) -> Result<ServerCaller, ServerCallError> {
        let connected = timeout_at(deadline, connect.connect(address)).await;
        ServerCaller::over(connected.map_err(|_| ServerCallError::Timeout)??, deadline).await
    }

    /// Sends the protocol version on a connection that is already open. `deadline` also applies to all later
    /// requests.
    pub async fn over(stream: Stream, deadline: Instant) -> Result<ServerCaller, ServerCallError> {
        let caller = ServerCaller { stream, received: ReadBuffer::new(), deadline };
        let version = Protocol::Current.encode();
        timeout_at(deadline, caller.stream.write_all(&version))
            .await
            .map_err(|_| ServerCallError::Timeout)??;
        Ok(caller)
    }

    /// Sends a request, and waits for a response that consists of one frame. A CLUSTER request must ask for
    /// the format with roles.
    pub async fn call(&mut self, request: &Request) -> Result<Response, ServerCallError> {
        self.send(request).await?;
        self.receive().await
    }

    /// Sets the deadline of later operations.
    pub fn set_deadline(&mut self, deadline: Instant) {
        self.deadline = deadline;
    }

    /// Sends a request without waiting for its response. Further requests may be pipelined behind it.
    pub async fn send(&mut self, request: &Request) -> Result<(), ServerCallError> {
        let mut out = BytesMut::new();
        request.encode(&mut out)?;
        Ok(timeout_at(self.deadline, self.stream.write_all(&out))
            .await
            .map_err(|_| ServerCallError::Timeout)??)
    }

    /// Waits for the next response. The future is cancel-safe.
    pub async fn receive(&mut self) -> Result<Response, ServerCallError> {
        let answered = timeout_at(self.deadline, self.next_frame());
        let ProtocolFrame { header, body } = answered.await.map_err(|_| ServerCallError::Timeout)??;
        match Response::decode(header, body, ClusterFormat::V1)? {
            Response::Failure { code, message } => Err(ServerCallError::Refused {
                code,
                message: String::from_utf8_lossy(&message).into_owned(),
            }),
            response => Ok(response),
        }
    }

    async fn next_frame(&mut self) -> Result<ProtocolFrame, ServerCallError> {
        loop {
            let size = self.received.peek_header().map_or(0, |header| header.body_size());
            if size > ANSWER_SIZE_MAX {
                return Err(TooLarge { size, limit: ANSWER_SIZE_MAX }.into());
            }
            if let Some(frame) = self.received.next_frame()? {
                return Ok(frame);
            }
            self.stream.readable().await?;
            match self.received.try_fill(&self.stream) {
                Ok(ReadOutcome::Eof | ReadOutcome::EofInFrame) => {
                    let is_tls = handshake::is_tls_alert(&self.received.take_rest());
                    return Err(if is_tls { ServerCallError::NeedsTls } else { ServerCallError::Closed });
                }
                Ok(ReadOutcome::Bytes | ReadOutcome::Full) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::wire::{failure, response};

    const DESCRIBE: Request = Request::Describe { format: 0 };

    fn deadline() -> Instant {
        Instant::now() + Duration::from_secs(30)
    }

    /// Calls DESCRIBE on a server that responds with these bytes, in two pieces.
    async fn answered_with(answer: &[u8]) -> Result<Response, ServerCallError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ask = async {
            let mut caller = ServerCaller::connect(&Connect::Tcp, &address, deadline()).await?;
            caller.call(&DESCRIBE).await
        };
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut asked = [0; 24];
            stream.read_exact(&mut asked).await.unwrap();
            assert_eq!(asked[..8], Protocol::Current.encode());
            let mut expected = BytesMut::new();
            DESCRIBE.encode(&mut expected).unwrap();
            assert_eq!(asked[8..], expected);
            let (first, second) = answer.split_at(answer.len() / 2 + 1);
            stream.write_all(first).await.unwrap();
            tokio::task::yield_now().await;
            // The caller may have closed the connection after the first piece.
            let _ = stream.write_all(second).await;
        };
        tokio::join!(ask, serve).0
    }

    #[tokio::test]
    async fn an_answer_is_put_together_from_its_pieces() {
        let mut out = BytesMut::new();
        response::metadata(&mut out, 7, 9);
        let answer = answered_with(&out).await.unwrap();
        assert!(matches!(answer, Response::Metadata { failure_domain: 7, weight: 9 }), "{answer:?}");
    }

    #[tokio::test]
    async fn a_failure_is_an_error_with_its_code_and_text() {
        let mut out = BytesMut::new();
        failure::NOT_LEADER.encode(&mut out);
        let error = answered_with(&out).await.unwrap_err();
        assert_eq!(error.to_string(), "not leader (code 10250)");
    }

    #[tokio::test]
    async fn an_answer_that_is_cut_off_or_absurd_is_an_error() {
        let mut out = BytesMut::new();
        response::metadata(&mut out, 7, 9);
        assert!(matches!(answered_with(&out[..20]).await, Err(ServerCallError::Closed)));
        out[4] = 99;
        assert!(matches!(answered_with(&out).await, Err(ServerCallError::Response(_))));
        let words = u32::try_from(ANSWER_SIZE_MAX / 8 + 1).unwrap().to_le_bytes();
        let header = [&words[..], &[10, 0, 0, 0]].concat();
        assert!(matches!(answered_with(&header).await, Err(ServerCallError::TooLarge(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_the_connection_and_says_nothing_is_given_up_at_the_deadline() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut caller = ServerCaller::connect(&Connect::Tcp, &address, deadline()).await.unwrap();
        assert!(matches!(caller.call(&DESCRIBE).await, Err(ServerCallError::Timeout)));
    }

    #[test]
    fn a_lack_of_descriptors_says_nothing_about_the_other_side() {
        let io = |errno: Errno| ServerCallError::Connect(ConnectError::Io(errno.into()));
        assert!(io(Errno::MFILE).is_own_shortage());
        assert!(!io(Errno::CONNREFUSED).is_own_shortage());
        assert!(!ServerCallError::Timeout.is_own_shortage());
    }
}
