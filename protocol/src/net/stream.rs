//! Connected stream socket, TCP or Unix. All methods take `&self`, so that one task can write a response and
//! wait for input at the same time.
//!
//! Writes never raise SIGPIPE, because the application may not ignore this signal. The standard library
//! raises it for Unix sockets and for several pieces, so this module uses MSG_NOSIGNAL.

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

/// Connected stream socket.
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

/// Connection between two runtimes: removed from the old one and not yet added to the new one.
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

/// Certificate that the other side of a connection has shown.
#[derive(Debug, Clone)]
pub struct ShownCertificate {
    /// Its first DNS names.
    pub names: Vec<String>,
    /// Time at which it expires, or one that has signed it and came with it.
    pub expires_at: std::time::SystemTime,
}

impl Detached {
    /// Adds the connection to the runtime of the caller.
    pub fn attach(self) -> io::Result<Stream> {
        match self {
            Detached::Tcp(stream) => TcpStream::from_std(stream).map(Stream::Tcp),
            Detached::Unix(stream) => UnixStream::from_std(stream).map(Stream::Unix),
            #[cfg(feature = "tls")]
            Detached::Tls(stream) => stream.attach().map(Stream::Tls),
        }
    }

    /// Writes as many of the bytes as the socket takes, without waiting. With TLS, some of them may then
    /// still be unsent, see [`Detached::has_unsent`].
    pub fn write_now(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            #[cfg(feature = "tls")]
            Detached::Tls(stream) => stream.write_now(bytes),
            _ => send(self, bytes),
        }
    }

    /// Whether written bytes wait until the socket takes them. Only with TLS.
    pub fn has_unsent(&self) -> bool {
        match self {
            #[cfg(feature = "tls")]
            Detached::Tls(stream) => stream.has_unsent(),
            _ => false,
        }
    }

    /// Whether the connection is closed, like [`Stream::is_closed`].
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
    /// Returns the TCP socket; `None` for a Unix socket.
    fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Stream::Tcp(stream) => Some(stream),
            Stream::Unix(_) => None,
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => Some(stream.socket()),
        }
    }

    /// Returns the address of the other side; empty for a Unix socket, or if the connection has failed.
    pub fn peer_address(&self) -> String {
        let address = self.tcp().and_then(|stream| stream.peer_addr().ok());
        address.map(|address| address.to_string()).unwrap_or_default()
    }

    /// Returns the certificate of the other side, if the connection uses TLS.
    pub fn shown_certificate(&self) -> Option<ShownCertificate> {
        match self {
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.shown_certificate(),
            _ => None,
        }
    }

    /// Whether the connection uses TLS, so that its socket must not be read directly.
    pub fn is_encrypted(&self) -> bool {
        match self {
            #[cfg(feature = "tls")]
            Stream::Tls(_) => true,
            _ => false,
        }
    }

    /// Whether written bytes wait until the socket takes them. Only with TLS. The next write sends them, also
    /// if it is empty.
    pub fn has_unsent(&self) -> bool {
        match self {
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.has_unsent(),
            _ => false,
        }
    }

    /// Duplicates the connection for another runtime. The duplicate stays open when this object is dropped.
    pub fn detach(&self) -> io::Result<Detached> {
        let same = || self.as_fd().try_clone_to_owned();
        Ok(match self {
            Stream::Tcp(_) => Detached::Tcp(same()?.into()),
            Stream::Unix(_) => Detached::Unix(same()?.into()),
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => Detached::Tls(stream.detach()?),
        })
    }

    /// Waits until the stream has input or has ended. May return too early.
    pub async fn readable(&self) -> io::Result<()> {
        match self {
            Stream::Tcp(stream) => stream.readable().await,
            Stream::Unix(stream) => stream.readable().await,
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.readable().await,
        }
    }

    /// Removes the connection from its runtime.
    pub fn into_detached(self) -> io::Result<Detached> {
        match self {
            Stream::Tcp(stream) => stream.into_std().map(Detached::Tcp),
            Stream::Unix(stream) => stream.into_std().map(Detached::Unix),
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.into_detached().map(Detached::Tls),
        }
    }

    /// Reads like [`TryRead::try_read`]. If the input did not fill `buffer`, marks the stream as not
    /// readable, which saves a system call that would return `WouldBlock`. Not for busy clients: they have
    /// often sent the next request by then, and that system call finds it without waiting.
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

    /// Waits until the socket is writable and writes as much of `pieces` as it takes. If the future is
    /// dropped before it is complete, nothing was written.
    pub async fn write_some(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.async_io(Interest::WRITABLE, || send_pieces(stream, pieces)).await,
            Stream::Unix(stream) => stream.async_io(Interest::WRITABLE, || send_pieces(stream, pieces)).await,
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.write_some(pieces).await,
        }
    }

    /// Whether the socket was full after [`Stream::write_some`] has written `size` of `size_max` bytes.
    pub fn is_full_after(&self, size: usize, size_max: usize) -> bool {
        match self {
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.has_unsent(),
            _ => size < size_max,
        }
    }

    /// Writes as much of `pieces` as the socket takes, without waiting. May be called in any thread. With
    /// TLS, always returns `WouldBlock`, because nobody would send what the socket does not take.
    pub fn write_now(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => send_pieces(stream, pieces),
            Stream::Unix(stream) => send_pieces(stream, pieces),
            #[cfg(feature = "tls")]
            Stream::Tls(_) => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    /// Reads available bytes, or waits for an event. Like writing, this also works in blocking mode.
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

    /// Sets the options with which a TCP connection to another server fails within [`PEER_DEAD_AFTER_MS`]
    /// after its host has disappeared, whether data is unacknowledged or not.
    pub fn notice_dead_host(&self) -> io::Result<()> {
        self.tcp().map_or(Ok(()), notice_dead_host)
    }

    /// Sets the options with which the TCP connection of a client fails after [`CLIENT_DEAD_AFTER_MS`]
    /// without a sign of its host.
    pub fn notice_dead_client(&self) -> io::Result<()> {
        self.tcp().map_or(Ok(()), notice_dead_client)
    }

    /// Sets whether the TCP connection of a client also fails if the client reads nothing for
    /// [`CLIENT_DEAD_AFTER_MS`] although data was sent to it.
    pub fn limit_silence_of_client(&self, limited: bool) -> io::Result<()> {
        let Some(stream) = self.tcp() else { return Ok(()) };
        let timeout_ms = if limited { CLIENT_DEAD_AFTER_MS } else { 0 };
        limit_silence(stream, timeout_ms)
    }

    /// Whether the kernel knows that the connection has failed or is closed in both directions. For TCP it
    /// knows the latter only after the other host has refused data.
    pub fn is_closed(&self) -> bool {
        is_closed(self)
    }

    /// Writes everything. If this is cancelled, some of it may have been written.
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

    /// Calls `send` when the socket is writable.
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

    /// A handshake of TLS that fails has one call to send its last records and the reason.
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

/// Does what [`Stream::notice_dead_host`] describes.
pub fn notice_dead_host(stream: &TcpStream) -> io::Result<()> {
    keep_alive(stream, PEER_KEEPALIVE_IDLE_MS, PEER_KEEPALIVE_INTERVAL_MS, PEER_DEAD_AFTER_MS)?;
    limit_silence(stream, PEER_DEAD_AFTER_MS)
}

/// Sets how long sent data may wait for a sign of the other host; 0 stands for the default of the system.
#[cfg(target_os = "linux")]
fn limit_silence(stream: &TcpStream, timeout_ms: u64) -> io::Result<()> {
    Ok(sockopt::set_tcp_user_timeout(stream, timeout_ms as u32)?)
}

/// Does nothing: only Linux has this option.
#[cfg(not(target_os = "linux"))]
fn limit_silence(_: &TcpStream, _: u64) -> io::Result<()> {
    Ok(())
}

/// Does what [`Stream::notice_dead_client`] describes.
pub fn notice_dead_client(stream: &TcpStream) -> io::Result<()> {
    keep_alive(stream, CLIENT_KEEPALIVE_IDLE_MS, CLIENT_KEEPALIVE_INTERVAL_MS, CLIENT_DEAD_AFTER_MS)
}

/// Enables keepalive probes, so that the kernel closes the connection if the other host does not respond.
fn keep_alive(stream: &TcpStream, idle_ms: u64, interval_ms: u64, dead_after_ms: u64) -> io::Result<()> {
    sockopt::set_tcp_keepidle(stream, Duration::from_millis(idle_ms))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_millis(interval_ms))?;
    sockopt::set_tcp_keepcnt(stream, ((dead_after_ms - idle_ms) / interval_ms) as u32)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// Whether something can be read without waiting.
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

/// Flag with which writing to a closed connection causes no SIGPIPE.
#[cfg(not(target_vendor = "apple"))]
pub const NO_SIGNAL: SendFlags = SendFlags::NOSIGNAL;

/// Nothing: here the runtime sets an option of each socket for this.
#[cfg(target_vendor = "apple")]
pub const NO_SIGNAL: SendFlags = SendFlags::empty();

/// Sends as much of `pieces` as the socket takes.
pub fn send_pieces(socket: impl AsFd, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
    let mut nothing = SendAncillaryBuffer::default();
    Ok(rustix::net::sendmsg(socket, pieces, &mut nothing, NO_SIGNAL)?)
}

/// Sends as many of the bytes as the socket takes.
pub fn send(socket: impl AsFd, bytes: &[u8]) -> io::Result<usize> {
    Ok(rustix::net::send(socket, bytes, NO_SIGNAL | SendFlags::DONTWAIT)?)
}

/// Reads available bytes.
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
