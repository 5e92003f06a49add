//! Log on disk for the compared libraries, which have none of their own: one file, one thread, group commit.
//!
//! A record is a header of 24 bytes (checksum, size, term, index; little-endian) and the payload. The thread
//! writes all waiting records as one piece, calls fdatasync once, and then reports them. The file is filled
//! with zeros and synced before the measurement. At its end, the thread continues at the beginning, like a
//! log that reuses the segments that a snapshot has replaced. So a sync never writes file sizes or block
//! maps, and no other thread prepares anything: no log store for these libraries can be cheaper on this disk.
//!
//! The segments of dqlite cannot be reused, because its C library would read their old entries. For a
//! comparison on equal terms, [`Blocks::New`] gives the file new blocks, too.

use crate::gauge::Gauge;
use bytes::Bytes;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::oneshot;

const FILE_SIZE: u64 = 64 << 20;
/// Largest size of one write. Our own log has the same limit, because a write does not exceed a segment.
const BATCH_SIZE_MAX: usize = 8 << 20;
const HEADER_SIZE: usize = 24;

pub struct Record {
    pub term: u64,
    pub index: u64,
    pub payload: Bytes,
    /// Whether the record is a command, and not a vote or an internal entry of the library.
    pub is_command: bool,
}

/// Blocks into which the records are written.
#[derive(Clone, Copy)]
pub enum Blocks {
    /// Blocks that were written before.
    Reused,
    /// Blocks that are only reserved. The file grows.
    New,
}

struct Write {
    records: Vec<Record>,
    done: Box<dyn FnOnce() + Send>,
}

/// Log to which records are appended. Its thread ends when this is dropped.
#[derive(Clone)]
pub struct AppendFile(Sender<Write>);

impl AppendFile {
    pub fn create(
        directory: &Path,
        node: usize,
        gauge: Arc<Gauge>,
        blocks: Blocks,
    ) -> io::Result<AppendFile> {
        let file = File::create_new(directory.join(format!("log-{node}")))?;
        let zeros = vec![0; 1 << 20];
        for offset in (0..FILE_SIZE).step_by(zeros.len()) {
            file.write_all_at(&zeros, offset)?;
        }
        file.sync_all()?;
        File::open(directory)?.sync_all()?;
        let (sender, writes) = channel();
        std::thread::Builder::new().name(format!("log-{node}")).spawn(move || {
            if let Err(error) = run(&file, &writes, &gauge, blocks) {
                // After a failed sync, no node may continue, and the measurement is over.
                eprintln!("peers: the log of node {node} cannot be written: {error}");
                std::process::exit(1);
            }
        })?;
        Ok(AppendFile(sender))
    }

    /// Appends records. Calls `done` on the thread of the log when they and all earlier ones are durable.
    pub fn append(&self, records: Vec<Record>, done: impl FnOnce() + Send + 'static) {
        // The thread runs as long as this sender exists.
        let _ = self.0.send(Write { records, done: Box::new(done) });
    }

    /// Appends records and waits until they are durable.
    pub async fn append_and_wait(&self, records: Vec<Record>) {
        let (sender, receiver) = oneshot::channel();
        self.append(records, || {
            let _ = sender.send(());
        });
        let _ = receiver.await;
    }

    /// Writes a term and a vote as a record with index 0, and waits until it is durable.
    pub async fn vote_and_wait(&self, term: u64, voted_for: u64) {
        let payload = Bytes::copy_from_slice(&voted_for.to_le_bytes());
        self.append_and_wait(vec![Record { term, index: 0, payload, is_command: false }]).await;
    }
}

fn run(file: &File, writes: &Receiver<Write>, gauge: &Gauge, blocks: Blocks) -> io::Result<()> {
    let mut bytes = Vec::new();
    let mut size = FILE_SIZE;
    let mut offset = match blocks {
        Blocks::Reused => 0,
        Blocks::New => size,
    };
    while let Ok(first) = writes.recv() {
        bytes.clear();
        let mut commands = 0;
        let mut waiting = Vec::new();
        let mut next = Some(first);
        while let Some(Write { records, done }) = next {
            commands += records.iter().filter(|record| record.is_command).count() as u64;
            records.iter().for_each(|record| encode(record, &mut bytes));
            waiting.push(done);
            next = if bytes.len() < BATCH_SIZE_MAX { writes.try_recv().ok() } else { None };
        }
        if offset + bytes.len() as u64 > size {
            match blocks {
                Blocks::Reused => offset = 0,
                Blocks::New => {
                    fallocate(file, FallocateFlags::empty(), size, FILE_SIZE)?;
                    size += FILE_SIZE;
                }
            }
        }
        file.write_all_at(&bytes, offset)?;
        file.sync_data()?;
        offset += bytes.len() as u64;
        gauge.synced(commands);
        waiting.into_iter().for_each(|done| done());
    }
    Ok(())
}

fn encode(record: &Record, bytes: &mut Vec<u8>) {
    let start = bytes.len();
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&(record.payload.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&record.term.to_le_bytes());
    bytes.extend_from_slice(&record.index.to_le_bytes());
    debug_assert_eq!(bytes.len(), start + HEADER_SIZE);
    bytes.extend_from_slice(&record.payload);
    let checksum = crc32fast::hash(&bytes[start + 4..]);
    bytes[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
}
