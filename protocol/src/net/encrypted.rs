//! TCP connection with TLS, after the handshake: see [`super::tls`]. The thread that reads or writes also
//! encrypts, so there are no further threads and copies.
//!
//! Encrypted bytes that do not fit into the socket wait in this object. They are sent with the next write, or
//! by a write of nothing: see [`Encrypted::has_unsent`].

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
use super::tls::{explained, facts};

/// Encrypted connection over the socket `S`, which is registered with an async runtime or not.
#[derive(Debug)]
pub struct Encrypted<S: AsFd> {
    /// Socket. `None` only while this is dropped after the socket was moved.
    socket: Option<S>,
    /// State of the encryption, which duplicates of the socket share.
    connection: Arc<Mutex<Connection>>,
}

impl<S: AsFd> Drop for Encrypted<S> {
    fn drop(&mut self) {
        let Some(socket) = &self.socket else { return };
        if Arc::strong_count(&self.connection) == 1 {
            // Otherwise programs in Go report an unexpected end instead of a closed connection.
            let mut connection = self.connection.lock();
            connection.send_close_notify();
            let _ = send_all(&mut connection, socket);
        }
    }
}

impl<S: AsFd> Encrypted<S> {
    /// Returns the socket.
    pub fn socket(&self) -> &S {
        self.socket.as_ref().expect("only dropping the connection takes it")
    }

    /// Returns the certificate of the other side.
    pub fn shown_certificate(&self) -> Option<ShownCertificate> {
        facts::shown(self.connection.lock().peer_certificates()?)
    }

    /// Whether encrypted bytes wait until the socket takes them.
    pub fn has_unsent(&self) -> bool {
        self.connection.lock().wants_write()
    }

    /// Returns the same connection over another kind of socket.
    fn over<T: AsFd>(mut self, convert: impl FnOnce(S) -> io::Result<T>) -> io::Result<Encrypted<T>> {
        let socket = self.socket.take().expect("only dropping the connection takes it");
        Ok(Encrypted { socket: Some(convert(socket)?), connection: self.connection.clone() })
    }
}

impl Encrypted<std::net::TcpStream> {
    /// Adds the connection to the runtime of the caller.
    pub fn attach(self) -> io::Result<Encrypted<TcpStream>> {
        self.over(TcpStream::from_std)
    }

    /// Returns socket and encryption for a caller that moves the bytes itself, unless there is a duplicate.
    pub fn into_parts(mut self) -> Option<(std::net::TcpStream, Connection)> {
        let socket = self.socket.take()?;
        let connection = self.connection.clone();
        drop(self);
        Some((socket, Arc::into_inner(connection)?.into_inner()))
    }

    /// Encrypts bytes, and sends what the socket takes without waiting. Returns how many were encrypted.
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
    /// Creates the connection after its handshake.
    pub fn new(socket: TcpStream, connection: Connection) -> Encrypted<TcpStream> {
        Encrypted { socket: Some(socket), connection: Arc::new(Mutex::new(connection)) }
    }

    /// Duplicates the connection for another runtime. The duplicate stays open when this object is dropped.
    pub fn detach(&self) -> io::Result<Encrypted<std::net::TcpStream>> {
        let socket = self.socket().as_fd().try_clone_to_owned()?.into();
        Ok(Encrypted { socket: Some(socket), connection: self.connection.clone() })
    }

    /// Removes the connection from its runtime.
    pub fn into_detached(self) -> io::Result<Encrypted<std::net::TcpStream>> {
        self.over(TcpStream::into_std)
    }

    /// Waits until there may be something to read.
    pub async fn readable(&self) -> io::Result<()> {
        let is_empty = self.connection.lock().reader().fill_buf().is_err_and(|error| is_wait(&error));
        if is_empty { self.socket().readable().await } else { Ok(()) }
    }

    /// Encrypts a part of `pieces` when all earlier bytes were sent. Returns 0 if the socket is too full for
    /// them. If the future is dropped before it is complete, nothing was written.
    pub async fn write_some(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        self.socket().writable().await?;
        match self.socket().try_io(Interest::WRITABLE, || self.send_rest()) {
            Ok(()) => write(&mut self.connection.lock(), self.socket(), pieces),
            Err(error) if is_wait(&error) => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Writes everything. If this is cancelled, some of it may have been written.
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

    /// Reads available bytes, or waits for an event.
    pub fn poll_read(&self, context: &mut Context<'_>, buffer: &mut impl BufMut) -> Poll<io::Result<usize>> {
        loop {
            match self.try_read(buffer) {
                Err(error) if is_wait(&error) => ready!(self.socket().poll_read_ready(context))?,
                read => return Poll::Ready(read),
            }
        }
    }

    /// Encrypts some bytes when all earlier ones were sent.
    pub fn poll_write(&self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_flush(context))?;
        Poll::Ready(write(&mut self.connection.lock(), self.socket(), &[IoSlice::new(bytes)]))
    }

    /// Waits until everything was sent.
    pub fn poll_flush(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            match self.socket().try_io(Interest::WRITABLE, || self.send_rest()) {
                Err(error) if is_wait(&error) => ready!(self.socket().poll_write_ready(context))?,
                sent => return Poll::Ready(sent),
            }
        }
    }

    /// Tells the other side that nothing more follows, and closes the sending side.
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

/// Takes decrypted bytes. Returns `None` if there are none yet, and 0 at the end of the stream.
fn take(connection: &mut Connection, buffer: &mut impl BufMut) -> Option<io::Result<usize>> {
    let mut reader = connection.reader();
    let size = match reader.fill_buf() {
        Ok(bytes) => {
            let size = bytes.len().min(buffer.remaining_mut());
            buffer.put_slice(&bytes[..size]);
            size
        }
        Err(error) if is_wait(&error) => return None,
        // A process that dies says no farewell. Frames show whether something is missing.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
        Err(error) => return Some(Err(error)),
    };
    reader.consume(size);
    Some(Ok(size))
}

/// Reads from the socket and decrypts.
fn decrypt(connection: &mut Connection, socket: impl AsFd) -> io::Result<()> {
    connection.read_tls(&mut Socket(socket.as_fd()))?;
    let processed = connection.process_new_packets();
    // This may have produced an answer, for instance to a change of keys, which must not wait.
    let _ = send_all(connection, socket);
    processed.map(drop).map_err(|error| explained(io::Error::other(error)))
}

/// Encrypts bytes, and sends what the socket takes without waiting. Returns how many were encrypted.
fn write(connection: &mut Connection, socket: impl AsFd, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
    let size = connection.writer().write_vectored(pieces)?;
    match send_all(connection, socket) {
        Err(error) if !is_wait(&error) => Err(error),
        _ => Ok(size),
    }
}

/// Sends all encrypted bytes. Returns `WouldBlock` if the socket does not take all of them.
fn send_all(connection: &mut Connection, socket: impl AsFd) -> io::Result<()> {
    while connection.wants_write() {
        connection.write_tls(&mut Socket(socket.as_fd()))?;
    }
    Ok(())
}

fn is_wait(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

/// Socket as the TLS library reads and writes it.
struct Socket<'a>(BorrowedFd<'a>);

impl Read for Socket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        receive(self.0, buffer)
    }
}

impl Write for Socket<'_> {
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
