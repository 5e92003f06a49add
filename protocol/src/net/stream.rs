//! Provides one type, [`Stream`], for a connected TCP, Unix or TLS socket in a tokio runtime.
//!
//! Its methods take `&self`, so that one task can write a response and wait for input at the same time. A
//! connection can move to another runtime as a [`Detached`]. The module also sets the TCP keepalive options
//! with which a connection fails soon after its peer's machine has disappeared.
//!
//! Writes never raise SIGPIPE, which would kill an application that embeds this library and does not ignore
//! that signal. The standard library can raise SIGPIPE for Unix sockets and for vectored writes, so this
//! module sends with `MSG_NOSIGNAL` itself.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BufMut;
use rustix::event::{self, PollFd, PollFlags, Timespec};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

#[cfg(feature = "tls")]
use super::encrypted::Encrypted;
use super::framed::TryRead;
use crate::config::{CLIENT_DEAD_AFTER_MS, READ_SIZE};

/// Idle time after which TCP keepalive probes are sent to a client, in milliseconds.
const CLIENT_KEEPALIVE_IDLE_MS: u64 = 10_000;
/// Interval of keepalive probes to a client, in milliseconds.
const CLIENT_KEEPALIVE_INTERVAL_MS: u64 = 2000;
/// Idle time after which TCP keepalive probes are sent to another server, in milliseconds.
const PEER_KEEPALIVE_IDLE_MS: u64 = 5000;
/// Interval of keepalive probes to another server, in milliseconds.
const PEER_KEEPALIVE_INTERVAL_MS: u64 = 1000;
/// Time without an acknowledgement of data or probes after which the connection to another server is closed,
/// in milliseconds.
const PEER_DEAD_AFTER_MS: u64 = 10_000;

/// A connected stream socket that is registered with a tokio runtime.
#[derive(Debug)]
pub enum Stream {
    /// TCP socket.
    Tcp(TcpStream),
    /// Unix socket.
    Unix(UnixStream),
    /// TCP socket with TLS.
    #[cfg(feature = "tls")]
    Tls(Encrypted<TcpStream>),
}

/// A connection that is not registered with any tokio runtime, for example while it moves from one runtime to
/// another.
#[derive(Debug)]
pub enum Detached {
    /// TCP socket.
    Tcp(std::net::TcpStream),
    /// Unix socket.
    Unix(std::os::unix::net::UnixStream),
    /// TCP socket with TLS.
    #[cfg(feature = "tls")]
    Tls(Encrypted<std::net::TcpStream>),
}

/// Facts about the certificate that the peer of a connection has presented, for status reports.
#[derive(Debug, Clone)]
pub struct ShownCertificate {
    /// The first few DNS names in the certificate.
    pub names: Vec<String>,
    /// Earliest expiry of the certificate and of the issuer certificates that came with it.
    pub expires_at: std::time::SystemTime,
}

impl Detached {
    /// Registers the connection with the current tokio runtime.
    pub fn attach(self) -> io::Result<Stream> {
        match self {
            Detached::Tcp(stream) => TcpStream::from_std(stream).map(Stream::Tcp),
            Detached::Unix(stream) => UnixStream::from_std(stream).map(Stream::Unix),
            #[cfg(feature = "tls")]
            Detached::Tls(stream) => stream.attach().map(Stream::Tls),
        }
    }

    /// Writes as many bytes as the socket accepts without blocking, and returns their number. With TLS, some
    /// of these bytes may still be buffered afterwards; see [`Detached::has_unsent`].
    pub fn write_now(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            #[cfg(feature = "tls")]
            Detached::Tls(stream) => stream.write_now(bytes),
            _ => send(self, bytes),
        }
    }

    /// Returns whether written bytes are buffered because the socket has not accepted them yet. This happens
    /// only with TLS.
    pub fn has_unsent(&self) -> bool {
        match self {
            #[cfg(feature = "tls")]
            Detached::Tls(stream) => stream.has_unsent(),
            _ => false,
        }
    }

    /// Returns whether the connection is closed, like [`Stream::is_closed`].
    pub fn is_closed(&self) -> bool {
        is_closed(self)
    }
}

impl TryRead for Detached {
    fn try_read<B: BufMut>(&self, buffer: &mut B) -> io::Result<usize> {
        #[cfg(feature = "tls")]
        if let Detached::Tls(stream) = self {
            return stream.try_read(buffer);
        }
        let mut piece = [MaybeUninit::uninit(); READ_SIZE];
        let room = buffer.remaining_mut().min(READ_SIZE);
        let ((read, _), _) = rustix::net::recv(self, &mut piece[..room], RecvFlags::DONTWAIT)?;
        buffer.put_slice(read);
        Ok(read.len())
    }
}

impl TryRead for Stream {
    fn try_read<B: BufMut>(&self, buffer: &mut B) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.try_read_buf(buffer),
            Stream::Unix(stream) => stream.try_read_buf(buffer),
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.try_read(buffer),
        }
    }
}

impl AsFd for Detached {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Detached::Tcp(stream) => stream.as_fd(),
            Detached::Unix(stream) => stream.as_fd(),
            #[cfg(feature = "tls")]
            Detached::Tls(stream) => stream.socket().as_fd(),
        }
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Stream::Tcp(stream) => stream.as_fd(),
            Stream::Unix(stream) => stream.as_fd(),
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.socket().as_fd(),
        }
    }
}

impl Stream {
    /// Returns the TCP socket, or `None` for a Unix socket.
    fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Stream::Tcp(stream) => Some(stream),
            Stream::Unix(_) => None,
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => Some(stream.socket()),
        }
    }

    /// Returns the peer's address. The result is empty for a Unix socket, or if the connection has failed.
    pub fn peer_address(&self) -> String {
        let address = self.tcp().and_then(|stream| stream.peer_addr().ok());
        address.map(|address| address.to_string()).unwrap_or_default()
    }

    /// Returns facts about the peer's certificate, if the connection uses TLS.
    pub fn shown_certificate(&self) -> Option<ShownCertificate> {
        match self {
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.shown_certificate(),
            _ => None,
        }
    }

    /// Returns whether the connection uses TLS, in which case its socket must not be read directly.
    pub fn is_encrypted(&self) -> bool {
        match self {
            #[cfg(feature = "tls")]
            Stream::Tls(_) => true,
            _ => false,
        }
    }

    /// Returns whether written bytes are buffered because the socket has not accepted them yet. This happens
    /// only with TLS. The next write sends these bytes, even if that write is empty.
    pub fn has_unsent(&self) -> bool {
        match self {
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.has_unsent(),
            _ => false,
        }
    }

    /// Duplicates the connection for another runtime. The duplicate stays open when this value is dropped.
    pub fn detach(&self) -> io::Result<Detached> {
        let same = || self.as_fd().try_clone_to_owned();
        Ok(match self {
            Stream::Tcp(_) => Detached::Tcp(same()?.into()),
            Stream::Unix(_) => Detached::Unix(same()?.into()),
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => Detached::Tls(stream.detach()?),
        })
    }

    /// Waits until the stream has input or has ended. Spurious wake-ups are possible.
    pub async fn readable(&self) -> io::Result<()> {
        match self {
            Stream::Tcp(stream) => stream.readable().await,
            Stream::Unix(stream) => stream.readable().await,
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.readable().await,
        }
    }

    /// Deregisters the connection from its tokio runtime.
    pub fn into_detached(self) -> io::Result<Detached> {
        match self {
            Stream::Tcp(stream) => stream.into_std().map(Detached::Tcp),
            Stream::Unix(stream) => stream.into_std().map(Detached::Unix),
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.into_detached().map(Detached::Tls),
        }
    }

    /// Reads like [`TryRead::try_read`]. If the input does not fill `buffer`, also marks the stream as not
    /// readable, which saves the system call that would return `WouldBlock`.
    ///
    /// Do not use this for busy clients. They have often sent their next request by the time of that system
    /// call, which then finds the request without waiting for the runtime.
    pub fn try_read_all<B: BufMut>(&self, buffer: &mut B) -> io::Result<usize> {
        let room = buffer.chunk_mut().len();
        let mut read = None;
        let read_once = || {
            let size = self.try_read(buffer)?;
            read = Some(size);
            if (1..room).contains(&size) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(size) }
        };
        let outcome = match self {
            Stream::Tcp(stream) => stream.try_io(Interest::READABLE, read_once),
            Stream::Unix(stream) => stream.try_io(Interest::READABLE, read_once),
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => return stream.try_read(buffer),
        };
        read.map_or(outcome, Ok)
    }

    /// Waits until the socket is writable, and writes as much of `pieces` as it accepts. If the future is
    /// dropped before it completes, nothing was written.
    pub async fn write_some(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.async_io(Interest::WRITABLE, || send_pieces(stream, pieces)).await,
            Stream::Unix(stream) => stream.async_io(Interest::WRITABLE, || send_pieces(stream, pieces)).await,
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.write_some(pieces).await,
        }
    }

    /// Returns whether the socket is full, given that [`Stream::write_some`] has just written `size` of
    /// `size_max` bytes.
    pub fn is_full_after(&self, size: usize, size_max: usize) -> bool {
        match self {
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.has_unsent(),
            _ => size < size_max,
        }
    }

    /// Writes as much of `pieces` as the socket accepts, without blocking. May be called on any thread. With
    /// TLS, always fails with `WouldBlock`, because nobody would send the encrypted bytes that the socket
    /// does not accept.
    pub fn write_now(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => send_pieces(stream, pieces),
            Stream::Unix(stream) => send_pieces(stream, pieces),
            #[cfg(feature = "tls")]
            Stream::Tls(_) => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    /// Reads the available bytes, or registers the task to be woken. Like the writing methods, this does not
    /// block even if the socket is in blocking mode.
    pub fn poll_receive(&self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            let received = match self {
                #[cfg(feature = "tls")]
                Stream::Tls(stream) => return stream.poll_read(context, &mut &mut *buffer),
                Stream::Tcp(stream) => {
                    ready!(stream.poll_read_ready(context))?;
                    stream.try_io(Interest::READABLE, || receive(stream, buffer))
                }
                Stream::Unix(stream) => {
                    ready!(stream.poll_read_ready(context))?;
                    stream.try_io(Interest::READABLE, || receive(stream, buffer))
                }
            };
            match received {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                received => return Poll::Ready(received),
            }
        }
    }

    /// Sets the TCP options for a connection to another server. The connection then fails within
    /// `PEER_DEAD_AFTER_MS` after the peer's machine has disappeared, whether or not sent data is
    /// unacknowledged.
    pub fn notice_dead_host(&self) -> io::Result<()> {
        self.tcp().map_or(Ok(()), notice_dead_host)
    }

    /// Enables TCP keepalive for a client's connection. An idle connection then fails after
    /// [`CLIENT_DEAD_AFTER_MS`] without a sign of life from the client's machine.
    pub fn notice_dead_client(&self) -> io::Result<()> {
        self.tcp().map_or(Ok(()), notice_dead_client)
    }

    /// Sets whether a client's TCP connection also fails if data was sent to the client, and the client reads
    /// nothing for [`CLIENT_DEAD_AFTER_MS`].
    pub fn limit_silence_of_client(&self, limited: bool) -> io::Result<()> {
        let Some(stream) = self.tcp() else { return Ok(()) };
        let timeout_ms = if limited { CLIENT_DEAD_AFTER_MS } else { 0 };
        limit_silence(stream, timeout_ms)
    }

    /// Returns whether the kernel knows that the connection has failed or is closed in both directions. For
    /// TCP, the kernel knows the latter only after the peer has refused data.
    pub fn is_closed(&self) -> bool {
        is_closed(self)
    }

    /// Writes all of `bytes`. If the future is dropped, a part may have been written.
    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        #[cfg(feature = "tls")]
        if let Stream::Tls(stream) = self {
            return stream.write_all(bytes).await;
        }
        while !bytes.is_empty() {
            let sent = match self {
                Stream::Tcp(stream) => stream.async_io(Interest::WRITABLE, || send(stream, bytes)).await?,
                Stream::Unix(stream) => stream.async_io(Interest::WRITABLE, || send(stream, bytes)).await?,
                #[cfg(feature = "tls")]
                Stream::Tls(_) => unreachable!("returned above"),
            };
            bytes = bytes.get(sent..).unwrap_or_default();
        }
        Ok(())
    }

    /// Calls `send` when the socket is writable, until the result is not `WouldBlock`.
    fn poll_send(
        &self,
        context: &mut Context<'_>,
        send: impl Fn() -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            let written = match self {
                #[cfg(feature = "tls")]
                Stream::Tls(_) => unreachable!("the callers encrypt"),
                Stream::Tcp(stream) => {
                    ready!(stream.poll_write_ready(context))?;
                    stream.try_io(Interest::WRITABLE, &send)
                }
                Stream::Unix(stream) => {
                    ready!(stream.poll_write_ready(context))?;
                    stream.try_io(Interest::WRITABLE, &send)
                }
            };
            match written {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Tcp(stream) => Pin::new(stream).poll_read(context, buffer),
            Stream::Unix(stream) => Pin::new(stream).poll_read(context, buffer),
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.poll_read(context, buffer).map_ok(drop),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &*self {
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.poll_write(context, bytes),
            plain => plain.poll_send(context, || send(plain, bytes)),
        }
    }

    /// Writes several slices at once. A failed TLS handshake gets only one call to send its last records and
    /// the alert with the reason, so writing just the first slice would lose the alert.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &*self {
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => {
                let first = pieces.iter().find(|piece| !piece.is_empty());
                stream.poll_write(context, first.map_or(&[], |piece| piece))
            }
            plain => plain.poll_send(context, || send_pieces(plain, pieces)),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &*self {
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.poll_flush(_context),
            _ => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Tcp(stream) => Pin::new(stream).poll_shutdown(context),
            Stream::Unix(stream) => Pin::new(stream).poll_shutdown(context),
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.poll_shutdown(context),
        }
    }
}

/// Sets the TCP options of [`Stream::notice_dead_host`] on a plain TCP socket.
pub fn notice_dead_host(stream: &TcpStream) -> io::Result<()> {
    keep_alive(stream, PEER_KEEPALIVE_IDLE_MS, PEER_KEEPALIVE_INTERVAL_MS, PEER_DEAD_AFTER_MS)?;
    limit_silence(stream, PEER_DEAD_AFTER_MS)
}

/// Sets `TCP_USER_TIMEOUT`, the time for which sent data may stay unacknowledged. 0 selects the system's
/// default.
#[cfg(target_os = "linux")]
fn limit_silence(stream: &TcpStream, timeout_ms: u64) -> io::Result<()> {
    Ok(sockopt::set_tcp_user_timeout(stream, timeout_ms as u32)?)
}

/// Does nothing: only Linux has this option.
#[cfg(not(target_os = "linux"))]
fn limit_silence(_: &TcpStream, _: u64) -> io::Result<()> {
    Ok(())
}

/// Sets the TCP options of [`Stream::notice_dead_client`] on a plain TCP socket.
pub fn notice_dead_client(stream: &TcpStream) -> io::Result<()> {
    keep_alive(stream, CLIENT_KEEPALIVE_IDLE_MS, CLIENT_KEEPALIVE_INTERVAL_MS, CLIENT_DEAD_AFTER_MS)
}

/// Enables keepalive probes, so that the kernel closes the connection if the peer does not respond.
fn keep_alive(stream: &TcpStream, idle_ms: u64, interval_ms: u64, dead_after_ms: u64) -> io::Result<()> {
    sockopt::set_tcp_keepidle(stream, Duration::from_millis(idle_ms))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_millis(interval_ms))?;
    sockopt::set_tcp_keepcnt(stream, ((dead_after_ms - idle_ms) / interval_ms) as u32)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// Returns whether a read from the socket would return without blocking.
pub fn has_input(socket: impl AsFd) -> bool {
    event::poll(&mut [PollFd::new(&socket, PollFlags::IN)], Some(&Timespec::default()))
        .is_ok_and(|ready| ready > 0)
}

fn is_closed(socket: impl AsFd) -> bool {
    let mut fds = [PollFd::new(&socket, PollFlags::empty())];
    // `poll` always reports these two events.
    let closed = PollFlags::HUP | PollFlags::ERR;
    event::poll(&mut fds, Some(&Timespec::default())).is_ok() && fds[0].revents().intersects(closed)
}

/// Flag of `send` that prevents SIGPIPE on a closed connection.
#[cfg(not(target_vendor = "apple"))]
pub const NO_SIGNAL: SendFlags = SendFlags::NOSIGNAL;

/// No flag is needed on Apple's systems, where the runtime sets a socket option that prevents SIGPIPE.
#[cfg(target_vendor = "apple")]
pub const NO_SIGNAL: SendFlags = SendFlags::empty();

/// Sends as much of `pieces` as the socket accepts, without raising SIGPIPE.
pub fn send_pieces(socket: impl AsFd, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
    let mut nothing = SendAncillaryBuffer::default();
    Ok(rustix::net::sendmsg(socket, pieces, &mut nothing, NO_SIGNAL)?)
}

/// Sends as many bytes as the socket accepts, without blocking and without raising SIGPIPE.
pub fn send(socket: impl AsFd, bytes: &[u8]) -> io::Result<usize> {
    Ok(rustix::net::send(socket, bytes, NO_SIGNAL | SendFlags::DONTWAIT)?)
}

/// Reads the available bytes without blocking.
pub fn receive(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<usize> {
    Ok(rustix::net::recv(socket, buffer, RecvFlags::DONTWAIT)?.1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::net::UnixStream as Other;
    use std::time::Duration;

    /// Longest wait for an event that must happen.
    const TIMEOUT: Duration = Duration::from_secs(60);

    fn pair() -> (Stream, Other) {
        let (own, other) = Other::pair().unwrap();
        own.set_nonblocking(true).unwrap();
        (Detached::Unix(own).attach().unwrap(), other)
    }

    async fn read(stream: &Stream) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(64);
        tokio::time::timeout(TIMEOUT, stream.readable()).await.expect("it is readable").unwrap();
        stream.try_read_all(&mut (&mut bytes).limit(64)).unwrap();
        bytes
    }

    #[tokio::test]
    async fn a_read_that_took_all_leaves_the_stream_unreadable_until_more_arrives() {
        let (stream, mut other) = pair();
        for piece in ["one", "two"] {
            other.write_all(piece.as_bytes()).unwrap();
            assert_eq!(read(&stream).await, piece.as_bytes());
            let more = tokio::time::timeout(Duration::ZERO, stream.readable()).await;
            assert!(more.is_err(), "a call that finds nothing would follow");
        }
        other.write_all(b"last").unwrap();
        drop(other);
        assert_eq!(read(&stream).await, b"last");
        assert_eq!(read(&stream).await, b"", "the end is not missed");
    }

    #[tokio::test]
    async fn a_detached_connection_outlives_the_one_that_it_was_detached_from() {
        let (stream, mut other) = pair();
        let detached = stream.detach().unwrap();
        drop(stream);
        other.write_all(b"still here").unwrap();
        assert_eq!(read(&detached.attach().unwrap()).await, b"still here");
    }
}
