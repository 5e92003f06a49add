//! Sends requests and receives responses on one connection between a [page client] and a server, without an
//! async runtime. Such a connection is called a *channel*.
//!
//! A page client fetches and commits database pages for an application's own SQLite. It runs inside SQLite's
//! file operations, on the application's threads, so it cannot rely on an async runtime. [`PageChannel`]
//! therefore implements the framing of the client protocol, and optionally TLS, directly on a socket.
//!
//! The socket is non-blocking. Whenever it is not ready, the channel calls a [`SocketWait`] function, which
//! the caller supplies and which blocks the thread until the socket is ready. This lets the caller enforce a
//! deadline, or check for a new leader while the server is silent.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use std::io::{self, ErrorKind, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rustix::event::PollFlags;
#[cfg(feature = "tls")]
use tokio_rustls::rustls::Connection;

use super::socket::GuardedSocket;
use super::{PageImage, now};
use crate::net::addr::BindAddress;
use crate::net::resolver;
use crate::net::stream::Detached;
#[cfg(feature = "tls")]
use crate::net::tls::{Tls, explained};
use crate::rules::framing::{FrameStatus, end_of_stream, first_frame, refusal_as_error};
use crate::values::{Cause, RoundTripError};
use crate::wire::frame::HEADER_SIZE;
use crate::wire::handshake::Protocol;
use crate::wire::program::Program;
use crate::wire::request::Request;
use crate::wire::response::{ClusterFormat, Response};

/// Size of the receive buffer in bytes, which is enough for a response with one page.
const RECEIVE_SIZE: usize = 8 << 10;
/// Size of the chunks in which many pages are sent and received, in bytes.
const PIECE_SIZE: usize = 64 << 10;
/// Maximum size of a response in bytes, which is enough for the numbers of 16 million changed pages.
const ANSWER_SIZE_MAX: u64 = 64 << 20;
/// Time for which a thread busy-polls for a response if the previous response took less. A node on the same
/// machine responds faster than a sleeping CPU wakes up.
const ANSWER_POLLING: Duration = Duration::from_micros(60);

/// Function that blocks until a socket is ready, or returns the reason why the caller gives up.
pub(super) type SocketWait<'a> = &'a mut dyn FnMut(&GuardedSocket, PollFlags) -> Result<(), Cause>;

/// Returns a [`SocketWait`] function that gives up at `deadline`.
pub(super) fn until(deadline: Duration) -> impl FnMut(&GuardedSocket, PollFlags) -> Result<(), Cause> {
    move |socket, events| match socket.wait(events, deadline) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Cause::Timeout),
        Err(error) => Err(Cause::Connection(format!("cannot wait for a node: {error}"))),
    }
}

/// Blocking connection to a server. Its user waits for at most one response at a time.
pub(super) struct PageChannel {
    /// The socket. It is shared because the lease thread may still be polling it after a session has taken
    /// over the channel.
    pub(super) socket: Arc<GuardedSocket>,
    pub(super) address: Arc<str>,
    /// Set if the server is a fallback for a leader that was not found. Readers that accept stale data use
    /// the channel until this time.
    pub(super) fallback_until: Option<Duration>,
    #[cfg(feature = "tls")]
    tls: Option<Box<Connection>>,
    /// Buffer for received bytes before their decryption. On its own, rustls would read only 4 KiB at a time.
    #[cfg(feature = "tls")]
    encrypted: Vec<u8>,
    received: Vec<u8>,
    /// Bytes that are sent with the next request.
    pub(super) out: BytesMut,
    /// Whether the last response arrived within [`ANSWER_POLLING`].
    was_quick: bool,
    /// Number of upcoming responses that are discarded when they arrive.
    skipped_answers: u8,
    /// The application (name and process id) that was last reported to the server as the user of this
    /// channel.
    program: Option<Program>,
}

impl PageChannel {
    /// Connects to a server. The protocol version is sent with the first request.
    pub(super) fn dial(address: &Arc<str>, deadline: Duration) -> Result<PageChannel, Cause> {
        let socket = connect(address, deadline).map_err(|error| Cause::not_connected(address, error))?;
        let mut channel = PageChannel::over(socket, address);
        channel.out.extend_from_slice(&Protocol::Current.encode());
        Ok(channel)
    }

    /// Takes over the connection that the search for the leader has opened. [`GuardedSocket::adopt`] explains
    /// `children`.
    pub(super) fn adopt(stream: Detached, address: &Arc<str>, children: u64) -> Option<PageChannel> {
        let over = |descriptor| Some(PageChannel::over(GuardedSocket::adopt(descriptor, children)?, address));
        match stream {
            Detached::Tcp(socket) => over(socket.into()),
            Detached::Unix(socket) => over(socket.into()),
            #[cfg(feature = "tls")]
            Detached::Tls(stream) => {
                let (socket, connection) = stream.into_parts()?;
                let mut channel = over(socket.into())?;
                channel.tls = Some(Box::new(connection));
                Some(channel)
            }
        }
    }

    fn over(socket: GuardedSocket, address: &Arc<str>) -> PageChannel {
        PageChannel {
            socket: Arc::new(socket),
            address: address.clone(),
            fallback_until: None,
            #[cfg(feature = "tls")]
            tls: None,
            #[cfg(feature = "tls")]
            encrypted: Vec::new(),
            received: Vec::new(),
            out: BytesMut::new(),
            was_quick: false,
            skipped_answers: 0,
            program: None,
        }
    }

    /// Performs the TLS handshake.
    #[cfg(feature = "tls")]
    pub(super) fn encrypt(&mut self, tls: &Tls, wait: SocketWait<'_>) -> Result<(), Cause> {
        let failed = |error| failed(&self.address, &explained(error));
        let begun = {
            let _certificates = super::process::certificates();
            tls.begin(&self.address)
        };
        let mut connection = Box::new(Connection::from(begun.map_err(failed)?));
        while connection.is_handshaking() {
            let progress = {
                let _certificates = super::process::certificates();
                connection.complete_io(&mut &*self.socket)
            };
            match progress {
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(failed(error)),
                Err(_) if connection.wants_write() => wait(&self.socket, PollFlags::OUT)?,
                Err(_) => wait(&self.socket, PollFlags::IN)?,
                Ok(_) => {}
            }
        }
        self.tls = Some(connection);
        Ok(())
    }

    /// Whether the idle channel can take a request, as far as this machine's kernel knows.
    pub(super) fn is_open(&mut self) -> bool {
        matches!(self.try_receive(), Ok(None)) && (self.received.is_empty() || self.skipped_answers > 0)
    }

    /// Sends a request and returns its response.
    pub(super) fn call(
        &mut self,
        request: &Request,
        wait: SocketWait<'_>,
    ) -> Result<Response, RoundTripError> {
        self.send(request, wait)?;
        self.receive(wait)
    }

    /// Sends a request without waiting for its response.
    pub(super) fn send(&mut self, request: &Request, wait: SocketWait<'_>) -> Result<(), RoundTripError> {
        request.encode(&mut self.out).expect("the name is checked, and the rest is small");
        self.finish_request(&[], wait)
    }

    /// Sends a request on behalf of the application `program`. With `None`, that is the channel's previous
    /// user, or else this process. The name and the process id are attached if the server does not know them
    /// yet.
    pub(super) fn send_for(
        &mut self,
        program: Option<Program>,
        request: &Request,
        wait: SocketWait<'_>,
    ) -> Result<(), RoundTripError> {
        let program = program.or(self.program).unwrap_or_else(Program::current);
        let start = self.out.len();
        request.encode(&mut self.out).expect("the name is checked, and the rest is small");
        if self.program.replace(program) != Some(program) {
            program.append(&mut self.out, start);
        }
        self.finish_request(&[], wait)
    }

    /// Appends a page to the request in [`PageChannel::out`]. First sends a full buffer.
    pub(super) fn add_page(&mut self, page: &PageImage, wait: SocketWait<'_>) -> Result<(), RoundTripError> {
        if self.out.len() >= PIECE_SIZE {
            self.check_descriptor().map_err(RoundTripError::NotSent)?;
            let mut out = std::mem::take(&mut self.out);
            self.write_all(&out, wait).map_err(RoundTripError::NotSent)?;
            out.clear();
            self.out = out;
        }
        self.out.extend_from_slice(page);
        Ok(())
    }

    /// Sends the bytes in [`PageChannel::out`], and then `tail`. After an error the server lacks at least the
    /// last byte, so it cannot execute the request.
    pub(super) fn finish_request(&mut self, tail: &[u8], wait: SocketWait<'_>) -> Result<(), RoundTripError> {
        self.check_descriptor().map_err(RoundTripError::NotSent)?;
        let mut out = std::mem::take(&mut self.out);
        out.extend_from_slice(tail);
        self.write_all(&out, wait).map_err(RoundTripError::NotSent)?;
        if out.capacity() <= PIECE_SIZE {
            out.clear();
            self.out = out;
        }
        Ok(())
    }

    fn check_descriptor(&self) -> Result<(), Cause> {
        match self.socket.is_ours() {
            true => Ok(()),
            false => Err(failed(&self.address, &io::Error::other("the program has closed its descriptor"))),
        }
    }

    fn write_all(&mut self, mut bytes: &[u8], wait: SocketWait<'_>) -> Result<(), Cause> {
        loop {
            match self.write(&mut bytes) {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => wait(&self.socket, PollFlags::OUT)?,
                Err(error) => return Err(failed(&self.address, &error)),
            }
        }
    }

    /// Writes to the socket until `bytes` is empty or the socket would block.
    fn write(&mut self, bytes: &mut &[u8]) -> io::Result<()> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &mut self.tls {
            while !bytes.is_empty() || tls.wants_write() {
                *bytes = &bytes[tls.writer().write(bytes)?..];
                tls.write_tls(&mut &*self.socket)?;
            }
        }
        while !bytes.is_empty() {
            *bytes = &bytes[(&*self.socket).write(bytes)?..];
        }
        Ok(())
    }

    /// Waits for the next response.
    pub(super) fn receive(&mut self, wait: SocketWait<'_>) -> Result<Response, RoundTripError> {
        let polling_end = now() + ANSWER_POLLING;
        loop {
            if self.was_quick && now() < polling_end {
                // The node may need this CPU to produce the response.
                std::thread::yield_now();
            } else if matches!(self.first_frame()?, FrameStatus::Missing(_)) {
                wait(&self.socket, PollFlags::IN).map_err(RoundTripError::Lost)?;
                self.check_descriptor().map_err(RoundTripError::Lost)?;
            }
            if let Some(response) = self.next_answer()? {
                self.was_quick = now() < polling_end;
                return Ok(response);
            }
        }
    }

    /// Arranges for the next response to be discarded when it arrives, even if it is a FAILURE.
    pub(super) fn skip_answer(&mut self) {
        self.skipped_answers += 1;
    }

    /// Returns the next response if it has arrived, without waiting. A FAILURE response is returned as an
    /// error.
    pub(super) fn try_receive(&mut self) -> Result<Option<Response>, RoundTripError> {
        self.check_descriptor().map_err(RoundTripError::Lost)?;
        self.next_answer()
    }

    fn next_answer(&mut self) -> Result<Option<Response>, RoundTripError> {
        while let Some(response) = self.next_response()? {
            match self.skipped_answers.checked_sub(1) {
                Some(left) => self.skipped_answers = left,
                None => return refusal_as_error(response).map(Some),
            }
        }
        Ok(None)
    }

    fn next_response(&mut self) -> Result<Option<Response>, RoundTripError> {
        let (header, size) = loop {
            let missing = match self.first_frame()? {
                FrameStatus::Complete(header, size) => break (header, HEADER_SIZE + size),
                FrameStatus::Missing(size) => size,
            };
            self.received.reserve(missing.max(RECEIVE_SIZE.saturating_sub(self.received.len())));
            let error = match self.read() {
                Ok(0) => end_of_stream(&self.received),
                Ok(_) => continue,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) => error,
            };
            return Err(RoundTripError::Lost(failed(&self.address, &error)));
        };
        let body = if size > RECEIVE_SIZE {
            let rest = self.received.split_off(size);
            Bytes::from(std::mem::replace(&mut self.received, rest)).slice(HEADER_SIZE..)
        } else {
            let body = Bytes::copy_from_slice(&self.received[HEADER_SIZE..size]);
            self.received.drain(..size);
            body
        };
        Response::decode(header, body, ClusterFormat::V1).map(Some).map_err(|error| self.invalid(error))
    }

    fn first_frame(&self) -> Result<FrameStatus, RoundTripError> {
        first_frame(&self.received, ANSWER_SIZE_MAX)
            .map_err(|error| self.invalid(format_args!("it has {} bytes", error.size)))
    }

    /// Reads from the socket, and appends the plain bytes to `received`. Returns their number, which is 0 at
    /// the end of the stream.
    fn read(&mut self) -> io::Result<usize> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &mut self.tls {
            let start = self.received.len();
            while self.received.len() == start {
                self.encrypted.clear();
                self.encrypted.reserve((self.received.capacity() - start).clamp(RECEIVE_SIZE, PIECE_SIZE));
                if self.socket.receive(&mut self.encrypted)? == 0 {
                    break;
                }
                decrypt(tls, &self.encrypted, &mut self.received)?;
            }
            return Ok(self.received.len() - start);
        }
        self.socket.receive(&mut self.received)
    }

    /// Returns the error for a response that violates the protocol.
    pub(super) fn invalid(&self, problem: impl std::fmt::Display) -> RoundTripError {
        RoundTripError::lost(format!("the answer of {} is invalid: {problem}", self.address))
    }
}

impl Drop for PageChannel {
    fn drop(&mut self) {
        // The lease thread still has a reference that keeps the socket open. But the server must see the end
        // of the connection at once, because that releases the write lock. The shutdown also wakes the lease
        // thread.
        if Arc::strong_count(&self.socket) > 1 {
            self.socket.shut_down();
        }
    }
}

/// Decrypts `encrypted`, and appends all resulting bytes to `plain`. Nothing may stay buffered in rustls,
/// because polling the socket would not signal those bytes.
#[cfg(feature = "tls")]
fn decrypt(tls: &mut Connection, mut encrypted: &[u8], plain: &mut Vec<u8>) -> io::Result<()> {
    use io::BufRead;
    while !encrypted.is_empty() && tls.read_tls(&mut encrypted)? > 0 {
        tls.process_new_packets().map_err(|error| explained(io::Error::other(error)))?;
        let mut reader = tls.reader();
        while let Ok(piece @ [_, ..]) = reader.fill_buf() {
            let size = piece.len();
            plain.extend_from_slice(piece);
            reader.consume(size);
        }
    }
    Ok(())
}

fn failed(address: &str, error: &io::Error) -> Cause {
    Cause::Connection(match error.kind() {
        ErrorKind::UnexpectedEof => format!("{address} has closed the connection"),
        _ => format!("the connection to {address} has failed: {error}"),
    })
}

fn connect(address: &str, deadline: Duration) -> io::Result<GuardedSocket> {
    let targets: Vec<_> = match address.parse() {
        Ok(BindAddress::Abstract(name)) => return GuardedSocket::connect_abstract(&name),
        Ok(BindAddress::Tcp(target)) => vec![target],
        _ => resolver::look_up_blocking(address, deadline.saturating_sub(now()))?,
    };
    let mut connected = Err(io::Error::other("the name has no address"));
    for (tried, target) in targets.iter().enumerate() {
        // Split the remaining time, so that an address that drops packets leaves time for the other
        // addresses.
        let share = deadline.saturating_sub(now()) / (targets.len() - tried) as u32;
        connected = connected.or_else(|_| GuardedSocket::connect(*target, now() + share));
    }
    connected
}
