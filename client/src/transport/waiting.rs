//! Provides a byte stream with low latency for a client whose thread has nothing to do but wait for the
//! response, as with the C API.
//!
//! After a request, an async runtime tries to read, waits for readiness, and reads again. That is two system
//! calls more than one blocking read. [`WaitingStream`] therefore blocks in the read, for up to 10 ms. Only
//! if the response takes longer does it hand the wait over to the runtime, which also handles timeouts and
//! interruptions. With TLS, the runtime always does the waiting.
//!
//! A node on the same machine answers a point query faster than a sleeping CPU wakes up. So if the previous
//! response arrived within 60 µs, the thread first busy-polls the socket for up to 60 µs, and only then
//! blocks.

use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, SendFlags, Shutdown};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::net::stream::{NO_SIGNAL, Stream};

/// Time for which the thread blocks for a response without checking for timeouts and interruptions, in
/// milliseconds. Nearly all requests take less.
const DIRECT_WAIT_MS: u64 = 10;
/// Time for which the thread busy-polls for a response if the previous response took less, in microseconds.
/// Writes and responses over a network take longer, so the thread sleeps for those.
const ANSWER_POLLING_US: u64 = 60;

/// Maximum number of bytes that one read returns. Most responses are smaller, and a larger response takes
/// several reads.
const ANSWER_SIZE: usize = 4096;

/// Connected socket whose first read after a request blocks briefly. The socket is in blocking mode unless it
/// uses TLS.
pub struct WaitingStream {
    stream: Stream,
    /// Whether a request has been sent since the last read.
    awaits_answer: bool,
    /// Whether the last response arrived within [`ANSWER_POLLING_US`].
    was_quick: bool,
    /// Buffer for received bytes. Reading directly into the caller's buffer would require zeroing that buffer
    /// for each read.
    answer: Box<[u8; ANSWER_SIZE]>,
}

impl WaitingStream {
    /// Wraps a connected socket, and switches it to blocking mode unless it uses TLS.
    pub fn new(stream: Stream) -> io::Result<WaitingStream> {
        if !stream.is_encrypted() {
            rustix::io::ioctl_fionbio(stream.as_fd(), false)?;
            set_socket_timeout(&stream, Timeout::Recv, Some(Duration::from_millis(DIRECT_WAIT_MS)))?;
        }
        Ok(WaitingStream {
            stream,
            awaits_answer: false,
            was_quick: false,
            answer: Box::new([0; ANSWER_SIZE]),
        })
    }
}

impl Drop for WaitingStream {
    fn drop(&mut self) {
        // Closing the descriptor is not enough: a forked child would keep the socket open, and with it the
        // transaction on this connection. The shutdown fails only if the connection has already ended.
        let _ = rustix::net::shutdown(&self.stream, Shutdown::Both);
    }
}

/// Reads the first bytes of a response, and returns their number. Blocks for at most [`DIRECT_WAIT_MS`].
fn await_answer(stream: &Stream, answer: &mut [u8], was_quick: &mut bool) -> Result<usize, Errno> {
    let end = Instant::now() + Duration::from_micros(ANSWER_POLLING_US);
    loop {
        let polls = *was_quick;
        let flags = if polls { RecvFlags::DONTWAIT } else { RecvFlags::empty() };
        let read = rustix::net::recv(stream, &mut *answer, flags).map(|(_, size)| size);
        *was_quick = Instant::now() < end;
        if !polls || read != Err(Errno::AGAIN) {
            return read;
        }
        // The node may need this CPU to produce the response.
        std::thread::yield_now();
    }
}

impl AsyncRead for WaitingStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let WaitingStream { stream, awaits_answer, was_quick, answer } = self.get_mut();
        let answer = &mut answer[..buffer.remaining().min(ANSWER_SIZE)];
        let direct =
            if std::mem::take(awaits_answer) { Some(await_answer(stream, answer, was_quick)) } else { None };
        let size = match direct {
            None | Some(Err(Errno::AGAIN | Errno::INTR)) => ready!(stream.poll_receive(context, answer))?,
            Some(read) => read?,
        };
        buffer.put_slice(&answer[..size]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WaitingStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.awaits_answer = !this.stream.is_encrypted();
        if !this.awaits_answer {
            return Pin::new(&mut this.stream).poll_write(context, bytes);
        }
        // The socket buffer nearly always has room for a request, so involve the runtime only if it is full.
        match rustix::net::send(&this.stream, bytes, NO_SIGNAL | SendFlags::DONTWAIT) {
            Err(Errno::AGAIN) => Pin::new(&mut this.stream).poll_write(context, bytes),
            sent => Poll::Ready(Ok(sent?)),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}
