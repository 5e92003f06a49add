//! Socket of a client, which is registered with the async runtime only while a task waits for it.
//!
//! When something arrives at a registered socket, the kernel wakes a thread of the runtime. If the session
//! polls the socket instead of sleeping, the other thread finds nothing to do, but it takes a processor from
//! the client. With a single client on two processors this costs more than half of the throughput of short
//! reads. So a session removes the registration before it polls ([`ClientSocket::unregister`]).

use super::framed::TryRead;
use super::stream::{Detached, Stream, has_input, send};
use bytes::BufMut;
use parking_lot::Mutex;
use rustix::net::sockopt;
use std::io;
use std::sync::Arc;

/// Socket of a client.
#[derive(Debug)]
pub struct ClientSocket(Mutex<SocketState>);

#[derive(Debug)]
enum SocketState {
    Registered(Arc<Stream>),
    Unregistered(Detached),
    /// The runtime has refused the registration, and the socket is closed.
    Closed,
}

impl ClientSocket {
    /// Creates the socket of an accepted connection.
    pub fn new(stream: Stream) -> ClientSocket {
        ClientSocket(Mutex::new(SocketState::Registered(Arc::new(stream))))
    }

    /// Returns the stream, for everything that may wait. Registers it with the runtime of the caller if
    /// necessary.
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

    /// Removes the registration, unless a task is waiting for the socket.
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

    /// Writes as many of the bytes as the socket takes without waiting, and returns their number. Writes none
    /// with TLS or after an error: [`ClientSocket::write_all`] handles both.
    pub fn write_now(&self, bytes: &[u8]) -> usize {
        let written = match &*self.0.lock() {
            SocketState::Registered(stream) if !stream.is_encrypted() => send(stream, bytes),
            SocketState::Unregistered(Detached::Tcp(stream)) => send(stream, bytes),
            SocketState::Unregistered(Detached::Unix(stream)) => send(stream, bytes),
            _ => return 0,
        };
        written.unwrap_or(0)
    }

    /// Writes everything. If this is cancelled, some of it may have been written.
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

    /// Returns the size of the kernel's buffer for data that the client has not received yet, in bytes.
    pub fn send_buffer_size(&self) -> usize {
        match &*self.0.lock() {
            SocketState::Registered(stream) => sockopt::socket_send_buffer_size(stream).unwrap_or(0),
            SocketState::Unregistered(detached) => sockopt::socket_send_buffer_size(detached).unwrap_or(0),
            SocketState::Closed => 0,
        }
    }

    /// Whether something has arrived that was not read, such as the end of the stream.
    pub fn has_input(&self) -> bool {
        match &*self.0.lock() {
            SocketState::Registered(stream) => has_input(stream),
            SocketState::Unregistered(detached) => has_input(detached),
            SocketState::Closed => true,
        }
    }

    /// Whether the kernel knows that the connection has failed or is closed in both directions. For TCP it
    /// knows the latter only after the other host has refused data.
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
