//! Lease by which the writers of a place in S3 exclude each other, on whatever machines they run.
//!
//! The object [`LOCK`] names the writer, which rewrites it every few seconds. Each write has the condition
//! that the object has not changed since it was read. A newcomer watches the object: if it changes, the
//! writer is alive, and otherwise the newcomer takes over. No clocks are compared.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};
use ureq::http::Method;

use super::answers::{Failure, shown};
use super::client::{Client, Content, Request, Source, header, persist, text};
use crate::backup::signals;
use crate::backup::storage::interface::{LOCK, Lock};

/// Time between two renewals.
const RENEWAL: Duration = Duration::from_secs(4);
/// Time after the beginning of a renewal for which the writer trusts it.
const TRUSTED: Duration = Duration::from_secs(8);
/// Time without a renewal after which another writer takes over.
const EXPIRY: Duration = Duration::from_secs(12);
/// Pause between two looks at the lease of another writer.
const PAUSE: Duration = Duration::from_millis(500);

/// Content of the object, as JSON.
#[derive(Serialize, Deserialize, Default, Clone)]
#[serde(default)]
struct Record {
    /// Random name of the writer.
    writer: String,
    host: String,
    pid: u32,
    /// Boot of the kernel, device and inode of the writer's work directory. Whoever has locked the same one
    /// knows that the writer has ended.
    work: String,
    /// Number of renewals, which makes each content differ.
    renewals: u64,
    released: bool,
}

/// Object as it was read.
#[derive(PartialEq, Eq)]
struct Found {
    content: String,
    tag: Option<String>,
}

impl Found {
    /// Returns the record. One that is damaged belongs to an unknown writer.
    fn record(&self) -> Record {
        serde_json::from_str(&self.content).unwrap_or_default()
    }
}

/// Lease that this process holds.
pub struct WriterLease(Arc<Mutex<Holder>>);

struct Holder {
    client: Arc<Client>,
    record: Record,
    /// Beginning of the last renewal that succeeded.
    renewed_at: Instant,
    /// Whether the server honours conditions, as far as it is known.
    has_conditions: bool,
}

/// Takes the lease, and renews it in a thread until it is dropped.
pub fn acquire(client: Arc<Client>, work: &File, waiting: &dyn Fn(&str)) -> io::Result<WriterLease> {
    let random = generate::<[u8; 16]>(&SystemRandom::new());
    let writer = hex::encode(random.map_err(|_| io::Error::other("there are no random numbers"))?.expose());
    let read =
        |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).map(|text| text.trim().to_owned());
    let boot = read("random/boot_id").unwrap_or_else(|_| writer.clone());
    let work = work.metadata()?;
    let work = format!("{boot}-{}-{}", work.dev(), work.ino());
    let host = read("hostname").unwrap_or_default();
    let record = Record { writer, host, pid: std::process::id(), work, renewals: 0, released: false };
    let mut holder = Holder { client, record, renewed_at: Instant::now(), has_conditions: true };
    holder.take(waiting)?;
    let holder = Arc::new(Mutex::new(holder));
    let renewed = Arc::downgrade(&holder);
    std::thread::Builder::new().spawn(move || keep_renewing(&renewed))?;
    Ok(WriterLease(holder))
}

fn keep_renewing(holder: &Weak<Mutex<Holder>>) {
    let mut pause = PAUSE;
    loop {
        std::thread::sleep(pause);
        let Some(holder) = holder.upgrade() else { return };
        let mut holder = holder.lock();
        // The next write to the backup retries a renewal that has failed, and reports the error.
        let has_failed = holder.renewed_at.elapsed() >= RENEWAL && holder.renew().is_err();
        pause = if has_failed { RENEWAL / 2 } else { PAUSE };
    }
}

fn describe(record: &Record) -> String {
    format!("process {} on {}", record.pid, shown(&record.host))
}

impl Holder {
    fn take(&mut self, waiting: &dyn Fn(&str)) -> io::Result<()> {
        let mut watched: Option<(Found, Instant)> = None;
        let deadline = Instant::now() + 10 * EXPIRY;
        while Instant::now() < deadline && !signals::is_stopping() {
            let begun = Instant::now();
            let found = persist(|| self.read())?;
            let other = found.as_ref().map(Found::record);
            let other = other.filter(|other| !other.released && other.work != self.record.work);
            let is_free = match (&other, &watched) {
                (None, _) => true,
                (Some(other), None) => {
                    let other = describe(other);
                    let seconds = EXPIRY.as_secs();
                    waiting(&format!("Waiting up to {seconds} s for a sign of the last writer, {other}"));
                    false
                }
                (_, Some((seen, since))) if Some(seen) == found.as_ref() => begun >= *since + EXPIRY,
                (Some(other), Some(_)) => {
                    return Err(io::Error::other(format!(
                        "another backup is writing to it, {}",
                        describe(other)
                    )));
                }
            };
            if is_free && persist(|| self.write(found.as_ref()))? {
                return Ok(());
            }
            if other.is_some() {
                watched = watched.or(found.map(|found| (found, Instant::now())));
            }
            std::thread::sleep(PAUSE);
        }
        Err(io::Error::other("another backup may be writing to it"))
    }

    fn renew(&mut self) -> Result<(), Failure> {
        if self.record.released {
            return Err(io::Error::other("the backup has ended").into());
        }
        self.rewrite()
    }

    /// Writes the record again, unless another writer has taken over.
    fn rewrite(&mut self) -> Result<(), Failure> {
        let found = self.read()?;
        if let Some(found) = &found {
            let other: Record = serde_json::from_str(&found.content).map_err(|_| {
                Failure::Transient(format!("{LOCK} is not readable: {}", shown(&found.content)))
            })?;
            if other.writer != self.record.writer {
                return Err(
                    io::Error::other(format!("another backup has taken over, {}", describe(&other))).into()
                );
            }
        }
        match self.write(found.as_ref())? {
            true => Ok(()),
            false => Err(Failure::Transient(format!("{LOCK} was changed meanwhile"))),
        }
    }

    fn read(&self) -> Result<Option<Found>, Failure> {
        match self.client.send(&Request::new(Method::GET, LOCK)) {
            Ok(answer) => Ok(Some(Found { tag: header(&answer, "etag"), content: text(answer)? })),
            Err(Failure::Permanent(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Writes the record if the object still is what was found. Returns whether it was.
    fn write(&mut self, found: Option<&Found>) -> Result<bool, Failure> {
        let begun = Instant::now();
        self.record.renewals += 1;
        let record = serde_json::to_vec(&self.record).map_err(io::Error::other)?;
        let content = Content::new(Source::Memory(&record))?;
        let mut request = Request::new(Method::PUT, LOCK);
        request.content = Some(&content);
        let condition = match found {
            None => Some(("if-none-match", "*".to_owned())),
            Some(found) => found.tag.clone().map(|tag| ("if-match", tag)),
        };
        if self.has_conditions {
            request.headers.extend(condition);
        }
        let error = match self.client.put(&request) {
            Ok(_) => {
                self.renewed_at = begun;
                return Ok(true);
            }
            Err(Failure::Permanent(error)) if self.has_conditions => error,
            Err(failure) => return Err(failure),
        };
        if !matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound | ErrorKind::Unsupported) {
            return Err(error.into());
        }
        if self.read()?.as_ref() != found {
            return Ok(false);
        }
        eprintln!(
            "The server has no conditional writes ({error}). Two backups that begin at the same moment \
             notice each other only after some seconds"
        );
        self.has_conditions = false;
        self.write(found)
    }
}

impl Lock for WriterLease {
    fn confirm(&self) -> io::Result<()> {
        let mut holder = self.0.lock();
        let is_fresh = holder.renewed_at.elapsed() < TRUSTED && !holder.record.released;
        if is_fresh { Ok(()) } else { persist(|| holder.renew()) }
    }

    fn release(&self) {
        // If the server does not answer, the lease expires.
        if let Some(mut holder) = self.0.try_lock_for(RENEWAL) {
            holder.record.released = true;
            let _ = holder.rewrite();
        }
    }
}
