//! Wraps a client's socket so that it can be taken out of tokio's event loop while the server busy-polls it.
//!
//! Some clients send their next request within microseconds of a response. The task that serves such a client
//! spins on the socket for a moment instead of sleeping, which saves the time for a wake-up. But as long as
//! the socket is registered with tokio's epoll instance, each arriving request also wakes another runtime
//! thread. That thread finds nothing to do, and takes a processor away from a client on the same machine.
//! With a single client on two processors, this costs more than half of the throughput of short reads.
//!
//! The task therefore calls [`ClientSocket::unregister`] before it polls. Non-blocking reads and writes work
//! in both states, and any operation that has to wait registers the socket again.

use super::framed::TryRead;
use super::stream::{Detached, Stream, has_input, send};
use bytes::BufMut;
use parking_lot::Mutex;
use rustix::net::sockopt;
use std::io;
use std::sync::Arc;

/// A client's socket, which may or may not be registered with the async runtime.
#[derive(Debug)]
pub struct ClientSocket(Mutex<SocketState>);

#[derive(Debug)]
enum SocketState {
    Registered(Arc<Stream>),
    Unregistered(Detached),
    /// Registering or unregistering the socket has failed, and the socket is closed.
    Closed,
}

impl ClientSocket {
    /// Wraps an accepted connection, which starts out registered.
    pub fn new(stream: Stream) -> ClientSocket {
        ClientSocket(Mutex::new(SocketState::Registered(Arc::new(stream))))
    }

    /// Returns the registered stream, for operations that may wait. If the socket is unregistered, first
    /// registers it with the caller's runtime.
    pub fn registered(&self) -> io::Result<Arc<Stream>> {
        let mut state = self.0.lock();
        if let SocketState::Registered(stream) = &*state {
            return Ok(stream.clone());
        }
        let SocketState::Unregistered(detached) = std::mem::replace(&mut *state, SocketState::Closed) else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        let stream = Arc::new(detached.attach()?);
        *state = SocketState::Registered(stream.clone());
        Ok(stream)
    }

    /// Removes the socket from the runtime's event loop. Does nothing while another task holds the stream
    /// that [`ClientSocket::registered`] has returned.
    pub fn unregister(&self) {
        let mut state = self.0.lock();
        *state = match std::mem::replace(&mut *state, SocketState::Closed) {
            SocketState::Registered(stream) => match Arc::try_unwrap(stream) {
                Ok(stream) => stream.into_detached().map_or(SocketState::Closed, SocketState::Unregistered),
                Err(in_use) => SocketState::Registered(in_use),
            },
            other => other,
        };
    }

    /// Writes as much of `bytes` as the socket accepts without blocking, and returns the number of bytes
    /// written. Returns 0 for a TLS connection and on an error; [`ClientSocket::write_all`] handles both
    /// cases.
    pub fn write_now(&self, bytes: &[u8]) -> usize {
        let written = match &*self.0.lock() {
            SocketState::Registered(stream) if !stream.is_encrypted() => send(stream, bytes),
            SocketState::Unregistered(Detached::Tcp(stream)) => send(stream, bytes),
            SocketState::Unregistered(Detached::Unix(stream)) => send(stream, bytes),
            _ => return 0,
        };
        written.unwrap_or(0)
    }

    /// Writes all of `bytes`, and registers the socket if it has to wait. If the future is cancelled, a part
    /// of the bytes may have been written.
    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        if let SocketState::Unregistered(detached) = &*self.0.lock() {
            match detached.write_now(bytes) {
                Ok(size) => bytes = bytes.get(size..).unwrap_or_default(),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            if bytes.is_empty() && !detached.has_unsent() {
                return Ok(());
            }
        }
        self.registered()?.write_all(bytes).await
    }

    /// Returns the size of the socket's send buffer in the kernel (`SO_SNDBUF`) in bytes, or 0 on an error.
    pub fn send_buffer_size(&self) -> usize {
        match &*self.0.lock() {
            SocketState::Registered(stream) => sockopt::socket_send_buffer_size(stream).unwrap_or(0),
            SocketState::Unregistered(detached) => sockopt::socket_send_buffer_size(detached).unwrap_or(0),
            SocketState::Closed => 0,
        }
    }

    /// Whether there is unread input. The end of the stream counts as input.
    pub fn has_input(&self) -> bool {
        match &*self.0.lock() {
            SocketState::Registered(stream) => has_input(stream),
            SocketState::Unregistered(detached) => has_input(detached),
            SocketState::Closed => true,
        }
    }

    /// Whether the kernel knows that the connection has failed or is closed in both directions. With TCP, the
    /// kernel learns of the second case only after the peer has rejected data.
    pub fn is_closed(&self) -> bool {
        match &*self.0.lock() {
            SocketState::Registered(stream) => stream.is_closed(),
            SocketState::Unregistered(detached) => detached.is_closed(),
            SocketState::Closed => true,
        }
    }
}

impl TryRead for ClientSocket {
    fn try_read<B: BufMut>(&self, buffer: &mut B) -> io::Result<usize> {
        match &*self.0.lock() {
            SocketState::Registered(stream) => stream.try_read(buffer),
            SocketState::Unregistered(detached) => detached.try_read(buffer),
            SocketState::Closed => Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream as Other;

    fn pair() -> (ClientSocket, Other) {
        let (own, other) = Other::pair().unwrap();
        own.set_nonblocking(true).unwrap();
        (ClientSocket::new(Detached::Unix(own).attach().unwrap()), other)
    }

    fn read(socket: &ClientSocket) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(64);
        socket.try_read(&mut (&mut bytes).limit(64)).map(|_| bytes)
    }

    #[tokio::test]
    async fn a_socket_without_registration_reads_and_writes_as_before() {
        let (socket, mut other) = pair();
        socket.unregister();
        assert_eq!(read(&socket).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        other.write_all(b"request").unwrap();
        assert_eq!(read(&socket).unwrap(), b"request");
        socket.write_all(b"response").await.unwrap();
        let mut received = [0; 8];
        other.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"response");
        assert!(!socket.is_closed() && !socket.has_input());
        drop(other);
        assert!(socket.is_closed() && socket.has_input());
        assert_eq!(read(&socket).unwrap(), b"");
    }

    #[tokio::test]
    async fn input_that_arrived_without_registration_wakes_the_task_that_registers_again() {
        let (socket, mut other) = pair();
        socket.unregister();
        other.write_all(b"request").unwrap();
        socket.registered().unwrap().readable().await.unwrap();
        assert_eq!(read(&socket).unwrap(), b"request");
    }

    #[tokio::test]
    async fn a_write_that_does_not_fit_waits_for_the_reader() {
        let (socket, mut other) = pair();
        socket.unregister();
        let large = vec![7; 4 << 20];
        let reader = std::thread::spawn(move || {
            let mut received = Vec::new();
            other.read_to_end(&mut received).unwrap();
            received
        });
        socket.write_all(&large).await.unwrap();
        drop(socket);
        assert_eq!(reader.join().unwrap(), large);
    }

    #[tokio::test]
    async fn a_stream_that_a_task_waits_for_stays_registered() {
        let (socket, mut other) = pair();
        let waiting = socket.registered().unwrap();
        socket.unregister();
        other.write_all(b"request").unwrap();
        waiting.readable().await.unwrap();
        assert_eq!(read(&socket).unwrap(), b"request");
    }
}
