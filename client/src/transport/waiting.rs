//! Byte stream for a client whose thread has nothing else to do than to wait for an answer.
//!
//! After a request, the thread first waits in the system call that reads. An async runtime would try to read,
//! wait for an event, and read again, which are two system calls more. Only if the answer takes longer does
//! the runtime wait for it, together with time limits and interruptions. With TLS, the runtime always waits.
//!
//! A node on the same machine answers a point read sooner than a sleeping processor wakes up. So after such
//! an answer, the thread polls for the next one for a moment before it sleeps.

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

/// Time for which a C client waits for an answer without looking at time limits and interruptions, in
/// milliseconds. Longer than nearly all requests take.
const DIRECT_WAIT_MS: u64 = 10;
/// Time for which a C client polls for an answer if the last one took less, in microseconds. Writes and
/// answers over a network take longer, so the client sleeps for them.
const ANSWER_POLLING_US: u64 = 60;

/// Size of most answers in bytes. The rest of a larger one is read next.
const ANSWER_SIZE: usize = 4096;

/// Connected socket, in blocking mode unless it is encrypted.
pub struct WaitingStream {
    stream: Stream,
    /// Whether a request was sent after the last read.
    awaits_answer: bool,
    /// Whether the last answer has come within [`ANSWER_POLLING_US`].
    was_quick: bool,
    /// Received bytes before they are copied. A buffer of the caller would have to be cleared for each read.
    answer: Box<[u8; ANSWER_SIZE]>,
}

impl WaitingStream {
    /// Takes over a connected socket.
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
        // A forked child keeps the socket open, and with it the transaction of this connection. This fails
        // only if the connection has ended already.
        let _ = rustix::net::shutdown(&self.stream, Shutdown::Both);
    }
}

/// Reads the beginning of an answer, and returns its size. Waits for at most [`DIRECT_WAIT_MS`].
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
        // The node may need this processor.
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
        let direct = std::mem::take(awaits_answer)
            .then(|| await_answer(stream, answer, was_quick))
            .filter(|read| !matches!(read, Err(Errno::AGAIN | Errno::INTR)));
        let size = match direct {
            Some(read) => read?,
            None => ready!(stream.poll_receive(context, answer))?,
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
        // There nearly always is room for a request, so the runtime is asked only if there is none.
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
