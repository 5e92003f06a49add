//! Decompresses a large snapshot on a second thread, while the calling thread restores its pages.
//!
//! A node that starts after a crash rebuilds its databases from the snapshot. Reading and decompressing the
//! file takes about as long as hashing the pages and writing them to the scratch file, so one thread would
//! need twice the time of two. The temporary thread `dqlite/load` therefore reads ahead of the caller.
//!
//! The caller gets the same bytes and the same error, in the same order, as if it read the source itself. A
//! fixed number of buffers circulates between the two threads, which bounds the memory.

use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

/// Size of one buffer in bytes.
const CHUNK_BYTES: usize = 256 << 10;
/// Number of buffers. They let the caller continue while the second thread waits for the disk.
const CHUNK_COUNT: usize = 8;

/// Calls `consume` with a reader for the bytes of `source`, which a second thread reads. If no thread can be
/// started, `consume` reads `source` directly.
pub(super) fn read_ahead<T>(source: &mut (dyn Read + Send), consume: impl FnOnce(&mut dyn Read) -> T) -> T {
    let consumed = thread::scope(|scope| {
        let (recycle, empty) = channel();
        let (deliver, filled) = channel();
        for _ in 0..CHUNK_COUNT {
            let _ = recycle.send(Vec::with_capacity(CHUNK_BYTES));
        }
        let source = &mut *source;
        let work = move || fill_chunks(source, &empty, &deliver);
        if thread::Builder::new().name("dqlite/load".into()).spawn_scoped(scope, work).is_err() {
            return Err(consume);
        }
        // Dropping the reader ends the thread, even if `consume` stops early or panics.
        let mut reader = ChunkReader { current: None, filled, recycle, has_ended: false };
        Ok(consume(&mut reader))
    });
    consumed.unwrap_or_else(|consume| consume(source))
}

/// Sends the content of `source` in chunks, followed by an empty chunk or by the first error.
fn fill_chunks(source: &mut dyn Read, empty: &Receiver<Vec<u8>>, deliver: &Sender<io::Result<Vec<u8>>>) {
    for mut chunk in empty {
        chunk.clear();
        let result = source.take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
        if !chunk.is_empty() && deliver.send(Ok(chunk)).is_err() {
            return;
        }
        // Do not read again after the end, where an LZ4 decoder would look for another frame.
        if !matches!(result, Ok(CHUNK_BYTES)) {
            let _ = deliver.send(result.map(|_| Vec::new()));
            return;
        }
    }
}

/// The caller's end of [`fill_chunks`].
struct ChunkReader {
    current: Option<Cursor<Vec<u8>>>,
    filled: Receiver<io::Result<Vec<u8>>>,
    recycle: Sender<Vec<u8>>,
    has_ended: bool,
}

impl Read for ChunkReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while !out.is_empty() && !self.has_ended {
            if let Some(mut current) = self.current.take() {
                let size = current.read(out)?;
                if size > 0 {
                    self.current = Some(current);
                    return Ok(size);
                }
                // The thread is gone if it has already sent everything.
                let _ = self.recycle.send(current.into_inner());
            }
            // A read after an error must not look like the end of the content.
            let chunk = self.filled.recv().map_err(|_| io::Error::other("an earlier read has failed"))??;
            self.has_ended = chunk.is_empty();
            self.current = Some(Cursor::new(chunk));
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A source that fails every read.
    struct Broken;

    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::InvalidData.into())
        }
    }

    /// A source that must not be read again after it has reported its end.
    struct EndsOnce(bool);

    impl Read for EndsOnce {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            assert!(!std::mem::replace(&mut self.0, true));
            Ok(0)
        }
    }

    #[test]
    fn all_bytes_arrive_before_the_end_or_the_error() {
        let mut noise = vec![0; 2 * CHUNK_COUNT * CHUNK_BYTES + 1];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        for size in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, noise.len()] {
            let content = &noise[..size];
            read_ahead(&mut content.chain(EndsOnce(false)), |reader| {
                let mut received = Vec::new();
                reader.read_to_end(&mut received).unwrap();
                assert!(received == content, "{size}");
                assert_eq!(reader.read(&mut [0]).unwrap(), 0);
            });
            read_ahead(&mut content.chain(Broken), |reader| {
                let mut received = Vec::new();
                let error = reader.read_to_end(&mut received).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::InvalidData);
                assert!(received == content, "{size}");
                assert!(reader.read(&mut [0]).is_err());
            });
        }
    }

    #[test]
    fn the_thread_stays_within_its_buffers_and_ends_with_a_caller_that_stops_early() {
        let mut endless = io::repeat(7).take(u64::MAX);
        read_ahead(&mut endless, |reader| {
            reader.read_exact(&mut [0; 100]).unwrap();
            thread::sleep(std::time::Duration::from_millis(50));
        });
        assert!(u64::MAX - endless.limit() <= (CHUNK_COUNT * CHUNK_BYTES) as u64);
    }
}
