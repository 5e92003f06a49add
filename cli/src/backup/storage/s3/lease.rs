//! Lease by which the writers of a place in S3 exclude each other, on whatever machines they run.
//!
//! The object [`LOCK`] names the writer, which rewrites it every ten seconds. Each write has the condition
//! that the object has not changed since it was last seen. A newcomer watches the object: if it changes, the
//! writer is alive, and otherwise the newcomer takes over. No clocks are compared.
//!
//! That write is the only request of an idle place. It carries the [`Notes`] of all databases. The folders of
//! a backup of all databases renew their own leases only before they write, and a newcomer to one of them
//! watches the lease of the whole place, too.
//!
//! A newcomer takes over after 12 s, or at once after an orderly stop or with the same machine and `TMPDIR`.
//! A server without conditional writes gets two requests for each renewal. There, two writers that begin
//! together notice each other only after ten seconds.

use std::collections::BTreeMap;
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
use crate::backup::storage::interface::{LOCK, Lock, Notes, SET_NOTE};

/// Time between the beginnings of two renewals, with a margin so that they arrive ten seconds apart.
const RENEWAL: Duration = Duration::from_millis(10_200);
/// Time after the beginning of a renewal for which the writer trusts it.
const TRUSTED: Duration = Duration::from_secs(8);
/// Time without a renewal after which another writer takes over. Writers of 0.1.0 wait as long.
const EXPIRY: Duration = Duration::from_secs(12);
/// Pause between two looks at the lease of another writer.
const PAUSE: Duration = Duration::from_millis(500);
/// Pause after a renewal that has failed, which leaves time for another one before the lease expires.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Time for which a release waits for the end of a renewal.
const RELEASE_WAIT: Duration = Duration::from_secs(4);
/// ETag that no object has.
const WRONG_TAG: &str = "\"00000000000000000000000000000000\"";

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
    /// Whether the place is a folder of a backup of all databases, whose lease has the signs of life and the
    /// notes.
    in_set: bool,
    notes: BTreeMap<String, String>,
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
pub struct WriterLease {
    holder: Arc<Mutex<Holder>>,
    notes: Notes,
    is_in_set: bool,
}

struct Holder {
    client: Arc<Client>,
    record: Record,
    /// Beginning of the last renewal that succeeded.
    renewed_at: Instant,
    /// Whether the server honours conditions, as far as it is known.
    has_conditions: bool,
    /// Whether it has refused a write with a wrong condition. Some servers ignore conditions, and then only a
    /// read before each write shows that another writer has taken over.
    has_refused: bool,
    /// Object as the last request has written it, if that request has succeeded.
    written: Option<Found>,
    notes: Notes,
}

/// Takes the lease. Unless the place is in a set, a thread renews the lease until it is dropped.
pub fn acquire(
    client: Arc<Client>,
    work: &File,
    waiting: &dyn Fn(&str),
    set_notes: Option<&Notes>,
) -> io::Result<WriterLease> {
    let random = generate::<[u8; 16]>(&SystemRandom::new());
    let writer = hex::encode(random.map_err(|_| io::Error::other("there are no random numbers"))?.expose());
    let read =
        |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).map(|text| text.trim().to_owned());
    let boot = read("random/boot_id").unwrap_or_else(|_| writer.clone());
    let work = work.metadata()?;
    let in_set = set_notes.is_some();
    // The work directory of a folder is locked only now and then, so that lock proves nothing.
    let work = if in_set { writer.clone() } else { format!("{boot}-{}-{}", work.dev(), work.ino()) };
    let host = read("hostname").unwrap_or_default();
    let notes = set_notes.cloned().unwrap_or_default();
    let mut holder = Holder {
        client,
        record: Record { writer, host, pid: std::process::id(), work, in_set, ..Record::default() },
        renewed_at: Instant::now(),
        has_conditions: true,
        has_refused: false,
        written: None,
        notes: Arc::clone(&notes),
    };
    holder.take(waiting)?;
    holder.try_wrong_condition();
    let holder = Arc::new(Mutex::new(holder));
    if !in_set {
        let renewed = Arc::downgrade(&holder);
        std::thread::Builder::new().spawn(move || keep_renewing(&renewed))?;
    }
    Ok(WriterLease { holder, notes, is_in_set: in_set })
}

fn keep_renewing(holder: &Weak<Mutex<Holder>>) {
    let mut pause = Duration::ZERO;
    loop {
        std::thread::sleep(pause);
        let Some(holder) = holder.upgrade() else { return };
        let mut holder = holder.lock();
        // The next write or check retries a renewal that has failed, and reports the error.
        let has_failed = holder.renewed_at.elapsed() >= RENEWAL && holder.renew().is_err();
        pause = if has_failed { RETRY_PAUSE } else { RENEWAL.saturating_sub(holder.renewed_at.elapsed()) };
    }
}

fn read(client: &Client, name: &str) -> Result<Option<Found>, Failure> {
    match client.get(&Request::new(Method::GET, name)) {
        Ok(answer) => Ok(Some(Found { tag: header(&answer, "etag"), content: text(answer)? })),
        Err(Failure::Permanent(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Reads the lease of the set around a place. With rights for the place alone there is none.
fn read_of_set(client: &Client) -> io::Result<Option<Found>> {
    persist(|| read(client, &format!("../{LOCK}")))
}

/// Reads the notes of the place, or of the set around it.
pub fn read_notes(client: &Client) -> Option<BTreeMap<String, String>> {
    let own = persist(|| read(client, LOCK)).ok()??.record();
    Some(if own.in_set { read_of_set(client).ok()??.record().notes } else { own.notes })
}

fn describe(record: &Record) -> String {
    format!("process {} on {}", record.pid, shown(&record.host))
}

impl Holder {
    fn take(&mut self, waiting: &dyn Fn(&str)) -> io::Result<()> {
        let mut watched: Option<([Option<Found>; 2], Instant)> = None;
        let deadline = Instant::now() + 10 * EXPIRY;
        while Instant::now() < deadline && (watched.is_none() || !signals::is_stopping()) {
            let begun = Instant::now();
            let seen = self.look()?;
            let found = &seen[0];
            let other = found.as_ref().map(Found::record);
            let other = other.filter(|other| !other.released && other.work != self.record.work);
            // Whoever has the lease of a set has waited for its last writer already.
            let other = other.filter(|other| !(other.in_set && self.record.in_set));
            let is_free = match (&other, &watched) {
                (None, _) => true,
                (Some(other), None) => {
                    let other = describe(other);
                    let seconds = EXPIRY.as_secs();
                    waiting(&format!("Waiting up to {seconds} s for a sign of the last writer, {other}"));
                    false
                }
                (_, Some((earlier, since))) if *earlier == seen => begun >= *since + EXPIRY,
                (Some(other), Some(_)) => {
                    return Err(io::Error::other(format!(
                        "another backup is writing to it, {}",
                        describe(other)
                    )));
                }
            };
            if is_free {
                let notes = seen.iter().flatten().flat_map(|found| found.record().notes);
                self.notes.lock().extend(notes.filter(|(key, _)| !self.record.in_set || key != SET_NOTE));
                if persist(|| self.write(found.as_ref()))? {
                    return Ok(());
                }
            }
            if other.is_some() {
                watched = watched.or(Some((seen, Instant::now())));
            }
            std::thread::sleep(PAUSE);
        }
        Err(io::Error::other("another backup may be writing to it"))
    }

    /// Reads the lease, and that of the set if another process may show its signs of life there.
    fn look(&self) -> io::Result<[Option<Found>; 2]> {
        let found = persist(|| read(&self.client, LOCK))?;
        let is_of_other_set =
            !self.record.in_set && found.as_ref().is_some_and(|found| found.record().in_set);
        Ok([found, if is_of_other_set { read_of_set(&self.client)? } else { None }])
    }

    /// Finds out whether the server refuses a wrong condition. If it does not, the object stays as it is.
    fn try_wrong_condition(&mut self) {
        if !self.has_conditions {
            return;
        }
        let Some(written) = &self.written else { return };
        let answer = persist(|| self.put(&written.content, Some(("if-match", WRONG_TAG.into()))));
        self.has_refused = answer.is_err_and(|error| error.kind() == ErrorKind::AlreadyExists);
    }

    fn renew(&mut self) -> Result<(), Failure> {
        if self.record.released {
            return Err(io::Error::other("the backup has ended").into());
        }
        self.rewrite()
    }

    /// Writes the record again, unless another writer has taken over.
    fn rewrite(&mut self) -> Result<(), Failure> {
        if let Some(written) = self.written.take()
            && self.has_conditions
            && self.has_refused
            && self.write(Some(&written))?
        {
            return Ok(());
        }
        let found = read(&self.client, LOCK)?;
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

    fn put(&self, content: &str, condition: Option<(&'static str, String)>) -> Result<String, Failure> {
        let content = Content::new(Source::Memory(content.as_bytes()))?;
        let mut request = Request::new(Method::PUT, LOCK);
        request.content = Some(&content);
        if self.has_conditions {
            request.headers.extend(condition);
        }
        self.client.put(&request)
    }

    /// Writes the record if the object still is what was found. Returns whether it was.
    fn write(&mut self, found: Option<&Found>) -> Result<bool, Failure> {
        let begun = Instant::now();
        self.record.renewals += 1;
        if !self.record.in_set {
            self.record.notes = self.notes.lock().clone();
        }
        let content = serde_json::to_string(&self.record).map_err(io::Error::other)?;
        let condition = match found {
            None => Some(("if-none-match", "*".to_owned())),
            Some(found) => found.tag.clone().map(|tag| ("if-match", tag)),
        };
        let error = match self.put(&content, condition) {
            Ok(tag) => {
                self.written = Some(Found { content, tag: Some(tag) });
                self.renewed_at = begun;
                return Ok(true);
            }
            Err(Failure::Permanent(error)) if self.has_conditions => error,
            Err(failure) => return Err(failure),
        };
        if !matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound | ErrorKind::Unsupported) {
            return Err(error.into());
        }
        if read(&self.client, LOCK)?.as_ref() != found {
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
        let mut holder = self.holder.lock();
        let is_fresh = holder.renewed_at.elapsed() < TRUSTED && !holder.record.released;
        if is_fresh { Ok(()) } else { persist(|| holder.renew()) }
    }

    fn check(&self) -> io::Result<()> {
        let is_held = self.is_in_set || self.holder.lock().renewed_at.elapsed() < EXPIRY;
        if is_held { Ok(()) } else { self.confirm() }
    }

    fn notes(&self) -> Option<&Notes> {
        Some(&self.notes)
    }

    fn release(&self) {
        // If the server does not answer, the lease expires.
        if let Some(mut holder) = self.holder.try_lock_for(RELEASE_WAIT) {
            holder.record.released = true;
            let _ = holder.rewrite();
        }
    }
}
