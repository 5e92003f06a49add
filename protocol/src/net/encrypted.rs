//! Reads and writes a TCP connection with TLS, after [`super::tls`] has completed the handshake.
//!
//! A node reads and writes a connection through shared references, and moves connections between tokio
//! runtimes. The stream type of tokio-rustls supports neither, so this module drives rustls directly. The TLS
//! state is behind a mutex, and the socket can be duplicated or detached from its runtime. The thread that
//! reads or writes also decrypts or encrypts, so there are no extra threads or copies.
//!
//! A write may encrypt more bytes than the socket accepts. The rest stays buffered, and no background task
//! sends it. The caller must check [`Encrypted::has_unsent`], and write again (an empty write is enough), or
//! the peer would wait for these bytes forever.

use std::io::{self, BufRead, IoSlice, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::BufMut;
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio_rustls::rustls::Connection;

use super::framed::TryRead;
use super::stream::{ShownCertificate, receive, send, send_pieces};
use super::tls::{explained, reporting};

/// A TLS connection over the socket `S`, which is either a tokio socket or a socket of the standard library.
#[derive(Debug)]
pub struct Encrypted<S: AsFd> {
    /// The socket. This is `None` only while the value is being dropped after the socket was moved out.
    socket: Option<S>,
    /// The TLS state, which all duplicates of the socket share.
    connection: Arc<Mutex<Connection>>,
}

impl<S: AsFd> Drop for Encrypted<S> {
    fn drop(&mut self) {
        let Some(socket) = &self.socket else { return };
        if Arc::strong_count(&self.connection) == 1 {
            // Without a `close_notify` alert, Go programs report an unexpected EOF instead of a closed
            // connection.
            let mut connection = self.connection.lock();
            connection.send_close_notify();
            let _ = send_all(&mut connection, socket);
        }
    }
}

impl<S: AsFd> Encrypted<S> {
    /// Returns the underlying socket.
    pub fn socket(&self) -> &S {
        self.socket.as_ref().expect("only dropping the connection takes it")
    }

    /// Returns the names and the expiry of the peer's certificate.
    pub fn shown_certificate(&self) -> Option<ShownCertificate> {
        reporting::shown(self.connection.lock().peer_certificates()?)
    }

    /// Returns whether encrypted bytes are buffered because the socket has not accepted them yet.
    pub fn has_unsent(&self) -> bool {
        self.connection.lock().wants_write()
    }

    /// Converts the socket to another type, and keeps the TLS state.
    fn over<T: AsFd>(mut self, convert: impl FnOnce(S) -> io::Result<T>) -> io::Result<Encrypted<T>> {
        let socket = self.socket.take().expect("only dropping the connection takes it");
        Ok(Encrypted { socket: Some(convert(socket)?), connection: self.connection.clone() })
    }
}

impl Encrypted<std::net::TcpStream> {
    /// Registers the connection with the current tokio runtime.
    pub fn attach(self) -> io::Result<Encrypted<TcpStream>> {
        self.over(TcpStream::from_std)
    }

    /// Returns the socket and the TLS state, for a caller that does its own I/O. Returns `None` if the
    /// connection has a duplicate.
    pub fn into_parts(mut self) -> Option<(std::net::TcpStream, Connection)> {
        let socket = self.socket.take()?;
        let connection = self.connection.clone();
        drop(self);
        Some((socket, Arc::into_inner(connection)?.into_inner()))
    }

    /// Encrypts bytes, and sends as much as the socket accepts without blocking. Returns the number of bytes
    /// that were encrypted.
    pub fn write_now(&self, bytes: &[u8]) -> io::Result<usize> {
        write(&mut self.connection.lock(), self.socket(), &[IoSlice::new(bytes)])
    }
}

impl TryRead for Encrypted<std::net::TcpStream> {
    fn try_read<B: BufMut>(&self, buffer: &mut B) -> io::Result<usize> {
        let mut connection = self.connection.lock();
        loop {
            if let Some(taken) = take(&mut connection, buffer) {
                return taken;
            }
            decrypt(&mut connection, self.socket())?;
        }
    }
}

impl Encrypted<TcpStream> {
    /// Combines a socket with the TLS state of its completed handshake.
    pub fn new(socket: TcpStream, connection: Connection) -> Encrypted<TcpStream> {
        Encrypted { socket: Some(socket), connection: Arc::new(Mutex::new(connection)) }
    }

    /// Duplicates the connection for another runtime. The duplicate stays open when this value is dropped.
    pub fn detach(&self) -> io::Result<Encrypted<std::net::TcpStream>> {
        let socket = self.socket().as_fd().try_clone_to_owned()?.into();
        Ok(Encrypted { socket: Some(socket), connection: self.connection.clone() })
    }

    /// Deregisters the connection from its tokio runtime.
    pub fn into_detached(self) -> io::Result<Encrypted<std::net::TcpStream>> {
        self.over(TcpStream::into_std)
    }

    /// Waits until decrypted bytes are buffered or the socket is readable.
    pub async fn readable(&self) -> io::Result<()> {
        let is_empty = self.connection.lock().reader().fill_buf().is_err_and(|error| is_wait(&error));
        if is_empty { self.socket().readable().await } else { Ok(()) }
    }

    /// Sends the buffered bytes, and then encrypts and sends a prefix of `pieces`. Returns the length of that
    /// prefix, or 0 if the socket did not accept all buffered bytes. If the future is dropped before it
    /// completes, nothing of `pieces` was written.
    pub async fn write_some(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        self.socket().writable().await?;
        match self.socket().try_io(Interest::WRITABLE, || self.send_rest()) {
            Ok(()) => write(&mut self.connection.lock(), self.socket(), pieces),
            Err(error) if is_wait(&error) => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Writes all of `bytes`, and waits until the socket has accepted them. If the future is dropped, a part
    /// may have been written.
    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        loop {
            self.socket().async_io(Interest::WRITABLE, || self.send_rest()).await?;
            if bytes.is_empty() {
                return Ok(());
            }
            let written = write(&mut self.connection.lock(), self.socket(), &[IoSlice::new(bytes)])?;
            bytes = bytes.get(written..).unwrap_or_default();
        }
    }

    /// Reads decrypted bytes into `buffer`, or registers the task to be woken when the socket is readable.
    pub fn poll_read(&self, context: &mut Context<'_>, buffer: &mut impl BufMut) -> Poll<io::Result<usize>> {
        loop {
            match self.try_read(buffer) {
                Err(error) if is_wait(&error) => ready!(self.socket().poll_read_ready(context))?,
                read => return Poll::Ready(read),
            }
        }
    }

    /// Sends the buffered bytes, and then encrypts a prefix of `bytes`. Returns the length of that prefix.
    pub fn poll_write(&self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_flush(context))?;
        Poll::Ready(write(&mut self.connection.lock(), self.socket(), &[IoSlice::new(bytes)]))
    }

    /// Sends the buffered bytes, and is ready once the socket has accepted them all.
    pub fn poll_flush(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            match self.socket().try_io(Interest::WRITABLE, || self.send_rest()) {
                Err(error) if is_wait(&error) => ready!(self.socket().poll_write_ready(context))?,
                sent => return Poll::Ready(sent),
            }
        }
    }

    /// Sends TLS's `close_notify` alert, and shuts down the sending side of the socket.
    pub fn poll_shutdown(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection.lock().send_close_notify();
        ready!(self.poll_flush(context))?;
        Poll::Ready(Ok(rustix::net::shutdown(self.socket(), rustix::net::Shutdown::Write)?))
    }

    fn send_rest(&self) -> io::Result<()> {
        send_all(&mut self.connection.lock(), self.socket())
    }
}

impl TryRead for Encrypted<TcpStream> {
    fn try_read<B: BufMut>(&self, buffer: &mut B) -> io::Result<usize> {
        let mut connection = self.connection.lock();
        loop {
            if let Some(taken) = take(&mut connection, buffer) {
                return taken;
            }
            let socket = self.socket();
            socket.try_io(Interest::READABLE, || decrypt(&mut connection, socket))?;
        }
    }
}

/// Moves decrypted bytes into `buffer`, and returns their number, or 0 at the end of the stream. Returns
/// `None` if no bytes are available yet.
fn take(connection: &mut Connection, buffer: &mut impl BufMut) -> Option<io::Result<usize>> {
    let mut reader = connection.reader();
    let size = match reader.fill_buf() {
        Ok(bytes) => {
            let size = bytes.len().min(buffer.remaining_mut());
            buffer.put_slice(&bytes[..size]);
            size
        }
        Err(error) if is_wait(&error) => return None,
        // A process that dies sends no `close_notify`. Treating this as a normal end is safe, because the
        // protocol's framing reveals a truncated message.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
        Err(error) => return Some(Err(error)),
    };
    reader.consume(size);
    Some(Ok(size))
}

/// Reads once from the socket, and decrypts what has arrived.
fn decrypt(connection: &mut Connection, socket: impl AsFd) -> io::Result<()> {
    connection.read_tls(&mut RustlsSocketAdapter(socket.as_fd()))?;
    let processed = connection.process_new_packets();
    // Processing may have produced a TLS reply, for example to a key update, which must be sent at once.
    let _ = send_all(connection, socket);
    processed.map(drop).map_err(|error| explained(io::Error::other(error)))
}

/// Encrypts bytes, and sends as much as the socket accepts without blocking. Returns the number of bytes that
/// were encrypted.
fn write(connection: &mut Connection, socket: impl AsFd, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
    let size = connection.writer().write_vectored(pieces)?;
    match send_all(connection, socket) {
        Err(error) if !is_wait(&error) => Err(error),
        _ => Ok(size),
    }
}

/// Sends all buffered encrypted bytes. Fails with `WouldBlock` if the socket does not accept them all.
fn send_all(connection: &mut Connection, socket: impl AsFd) -> io::Result<()> {
    while connection.wants_write() {
        connection.write_tls(&mut RustlsSocketAdapter(socket.as_fd()))?;
    }
    Ok(())
}

fn is_wait(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

/// Adapter that gives rustls `Read` and `Write` on a socket, without raising SIGPIPE.
struct RustlsSocketAdapter<'a>(BorrowedFd<'a>);

impl Read for RustlsSocketAdapter<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        receive(self.0, buffer)
    }
}

impl Write for RustlsSocketAdapter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        send(self.0, bytes)
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        send_pieces(self.0, pieces)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
