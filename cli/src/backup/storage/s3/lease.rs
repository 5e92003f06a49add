//! Makes sure that only one process at a time writes to a continuous backup in S3.
//!
//! Two writers would interleave their files and delete each other's data. They may run on different machines,
//! and S3 has no locks. So the writer holds a lease, which is an S3 object named `writer` ([`LOCK`]). This
//! *lease object* identifies the current writer. The writer renews the lease by rewriting the object every 10
//! seconds, each time with different content.
//!
//! A new process that finds another writer in the lease object watches the object for 12 seconds. If the
//! object changes, that writer is alive, and the new process exits with an error. If the object does not
//! change, the new process takes over by writing its own name. Each process only measures durations on its
//! own clock, so the clocks need not agree.
//!
//! Every write of the lease object is conditional: the server accepts the write only if the object still has
//! the ETag that the sender last saw. So of two processes that try to take over together, only one succeeds.
//! And a writer that has been replaced finds out at its next renewal.
//!
//! The writer must not change the backup after a takeover. So before it adds or removes a file, it renews the
//! lease, unless its last successful renewal started less than 8 seconds ago. A takeover needs 12 seconds
//! without a renewal, so the request for the file starts at least 4 seconds before another process can take
//! over.
//!
//! # Example
//!
//! Process P1 renews the lease at time 0 s, and then hangs. P2 starts at 3 s, sees no change until 15 s, and
//! takes over. P1 wakes up at 20 s and wants to store a file. Its last renewal is too old, so it renews
//! first. The server refuses that conditional write, P1 reads the name of P2 in the object, and P1 exits
//! without storing the file.
//!
//! # Idle databases
//!
//! While nothing is committed, a backup must still record regularly that its databases are unchanged, or else
//! a restore could not tell an idle database from a backup that has stopped. S3 charges for each request, so
//! these short records ([`Notes`]) are stored inside the lease object. The renewal is then the only request
//! that an idle backup sends.
//!
//! # Buckets with versioning
//!
//! Such a bucket keeps each renewal as a version, about 8,500 a day. Some servers refuse to write an object
//! that has 10,000 versions, which would stop the backup. Renewing less often is not possible, because other
//! processes take over after 12 seconds. So after each write, the writer deletes the version that it wrote
//! before. It never deletes the current version, and gives up for good if the server refuses.
//!
//! # Servers without conditional writes
//!
//! Some S3 servers reject or ignore conditional writes. With such a server, the writer reads the lease object
//! before each renewal, and fails if the object names another writer. The guarantee is weaker: two processes
//! that start at the same moment can both take the lease, and the process whose name was overwritten notices
//! only at its first renewal.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ring::rand::{SystemRandom, generate};
use rustix::system::uname;
use serde::{Deserialize, Serialize};
use ureq::http::Method;

use super::client::{BodySource, RequestBody, S3Client, S3Request, StoredObject, header, text, with_retries};
use super::responses::{S3Failure, shown};
use crate::backup::signals;
use crate::backup::storage::interface::{LOCK, Notes, SET_NOTE, WriterLock};

/// Interval between the starts of two renewals. The margin makes sure that the requests arrive at least ten
/// seconds apart.
const RENEWAL: Duration = Duration::from_millis(10_200);
/// Time after the start of a successful renewal during which the writer changes files without renewing again.
const TRUSTED: Duration = Duration::from_secs(8);
/// Time without a renewal after which another process takes over. All writers must agree on this value.
const EXPIRY: Duration = Duration::from_secs(12);
/// Interval at which a new process reads the lease of another writer.
const PAUSE: Duration = Duration::from_millis(500);
/// Pause after a failed renewal. It is short enough for another attempt before the lease expires.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Maximum time for which a release waits for a renewal that is in progress.
const RELEASE_WAIT: Duration = Duration::from_secs(4);
/// An ETag that no object has, used to test whether the server checks conditions.
const WRONG_TAG: &str = "\"00000000000000000000000000000000\"";

/// The content of the lease object, as JSON.
#[derive(Serialize, Deserialize, Default, Clone)]
#[serde(default)]
struct LeaseRecord {
    /// A random name that identifies the writer.
    writer: String,
    host: String,
    pid: u32,
    /// Identifies the writer's local work directory, by the kernel's boot id, the device and the inode. A
    /// writer keeps that directory locked. So a process that has locked the same directory knows that the
    /// previous writer has exited, and takes over without waiting.
    work: String,
    /// Number of writes so far, which makes the content differ each time.
    renewals: u64,
    released: bool,
    /// Whether this is the lease of one database's subdirectory in a backup of all databases. Such a lease is
    /// renewed only before a write. The lease of the top directory shows whether the writer is alive, and
    /// holds the notes.
    in_set: bool,
    notes: BTreeMap<String, String>,
}

/// The content and the ETag of the lease object, as last read or written.
#[derive(PartialEq, Eq)]
struct LeaseObject {
    content: String,
    tag: Option<String>,
}

impl LeaseObject {
    /// Parses the content. Content that cannot be parsed counts as the lease of an unknown writer.
    fn record(&self) -> LeaseRecord {
        serde_json::from_str(&self.content).unwrap_or_default()
    }
}

/// A lease that this process holds.
pub struct WriterLease {
    holder: Arc<Mutex<WriterLeaseState>>,
    notes: Notes,
    is_in_set: bool,
}

/// The state of the lease that the writer shares with the renewing thread.
struct WriterLeaseState {
    client: Arc<S3Client>,
    record: LeaseRecord,
    /// When the last successful renewal started.
    renewed_at: Instant,
    /// Whether writes are sent with a condition. Becomes false if the server turns out to reject conditional
    /// writes. Two writers that start at the same moment then notice each other only at a renewal, after ten
    /// seconds.
    has_conditions: bool,
    /// Whether the server has refused a write with a deliberately wrong condition. Some servers silently
    /// ignore conditions. With such a server, each renewal needs two requests, because only a read before the
    /// write reveals that another writer has taken over.
    has_refused: bool,
    /// The object as this process last wrote it, if that write succeeded.
    written: Option<LeaseObject>,
    /// The id of the version that this process last wrote, if the bucket has versioning.
    version: Option<String>,
    /// Whether replaced versions are deleted. Becomes false if the server does not allow that.
    removes_versions: bool,
    notes: Notes,
}

/// Takes the lease, and starts a thread that renews it until the result is dropped. Fails if another writer
/// is alive.
///
/// `set_notes` is given for a subdirectory of a backup of all databases. Such a lease gets no thread, and is
/// renewed only before a write, because regular renewals for thousands of databases would be expensive.
pub fn acquire(
    client: Arc<S3Client>,
    work: &File,
    waiting: &dyn Fn(&str),
    set_notes: Option<&Notes>,
) -> io::Result<WriterLease> {
    let random = generate::<[u8; 16]>(&SystemRandom::new());
    let writer = hex::encode(
        random.map_err(|_| io::Error::other("the operating system provides no random numbers"))?.expose(),
    );
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_else(|_| writer.clone());
    let work = work.metadata()?;
    let in_set = set_notes.is_some();
    // The work directory of a subdirectory is locked only during a turn of its database. Getting that lock
    // does not prove that the writer has exited, so use a value that no other process can match.
    let work = if in_set { writer.clone() } else { format!("{}-{}-{}", boot.trim(), work.dev(), work.ino()) };
    let host = uname().nodename().to_string_lossy().into_owned();
    let notes = set_notes.cloned().unwrap_or_default();
    let mut holder = WriterLeaseState {
        client,
        record: LeaseRecord { writer, host, pid: std::process::id(), work, in_set, ..LeaseRecord::default() },
        renewed_at: Instant::now(),
        has_conditions: true,
        has_refused: false,
        written: None,
        version: None,
        removes_versions: true,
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

fn keep_renewing(holder: &Weak<Mutex<WriterLeaseState>>) {
    let mut pause = Duration::ZERO;
    loop {
        std::thread::sleep(pause);
        let Some(holder) = holder.upgrade() else { return };
        let mut holder = holder.lock();
        // After a failure, retry soon. If the failure persists, the writer's next `confirm` or `check`
        // reports it.
        let has_failed = holder.renewed_at.elapsed() >= RENEWAL && holder.renew().is_err();
        pause = if has_failed { RETRY_PAUSE } else { RENEWAL.saturating_sub(holder.renewed_at.elapsed()) };
    }
}

fn read(client: &S3Client, name: &str) -> Result<Option<LeaseObject>, S3Failure> {
    match client.get(&S3Request::new(Method::GET, name)) {
        Ok(answer) => Ok(Some(LeaseObject { tag: header(&answer, "etag"), content: text(answer)? })),
        Err(S3Failure::Permanent(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Reads the lease of the enclosing backup of all databases. Finds none if the credentials give access only
/// to this subdirectory.
fn read_of_set(client: &S3Client) -> io::Result<Option<LeaseObject>> {
    with_retries(|| read(client, &format!("../{LOCK}")))
}

/// Works like [`notes_in_lease`] for a bucket.
pub fn read_notes(client: &S3Client) -> BTreeMap<String, String> {
    notes_in_lease(|name| Some(with_retries(|| read(client, name)).ok()??.content))
}

/// Returns the notes in the lease. For a subdirectory of a backup of all databases, returns the notes of that
/// backup's lease. `read` returns the content of the file with the given name.
pub fn notes_in_lease(read: impl Fn(&str) -> Option<String>) -> BTreeMap<String, String> {
    let record = |name: &str| LeaseObject { content: read(name).unwrap_or_default(), tag: None }.record();
    let own = record(LOCK);
    if own.in_set { record(&format!("../{LOCK}")).notes } else { own.notes }
}

fn describe(record: &LeaseRecord) -> String {
    format!("process {} on {}", record.pid, shown(&record.host))
}

impl WriterLeaseState {
    /// Takes over the lease, together with the previous writer's notes.
    ///
    /// Does so at once if there is no lease, if the previous writer has released it, or if that writer had
    /// the same work directory (see [`LeaseRecord::work`]). Otherwise watches the lease for [`EXPIRY`], and
    /// fails if it changes.
    fn take(&mut self, waiting: &dyn Fn(&str)) -> io::Result<()> {
        let mut watched: Option<([Option<LeaseObject>; 2], Instant)> = None;
        let deadline = Instant::now() + 10 * EXPIRY;
        while Instant::now() < deadline && (watched.is_none() || !signals::is_stopping()) {
            let begun = Instant::now();
            let seen = self.look()?;
            let found = &seen[0];
            let other = found.as_ref().map(LeaseObject::record);
            let other = other.filter(|other| !other.released && other.work != self.record.work);
            // This process holds the lease of the top directory, and so has already waited for the previous
            // writer of all subdirectories.
            let other = other.filter(|other| !(other.in_set && self.record.in_set));
            let is_free = match (&other, &watched) {
                (None, _) => true,
                (Some(other), None) => {
                    let other = describe(other);
                    let seconds = EXPIRY.as_secs();
                    waiting(&format!(
                        "Waiting up to {seconds} s to see whether this backup is still in use by its last \
                         writer, {other}"
                    ));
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
                if with_retries(|| self.write(found.as_ref()))? {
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

    /// Reads the lease object. If it belongs to a subdirectory of another process's backup of all databases,
    /// also reads the lease of that backup, because only the latter shows whether that process is alive.
    fn look(&self) -> io::Result<[Option<LeaseObject>; 2]> {
        let found = with_retries(|| read(&self.client, LOCK))?;
        let is_of_other_set =
            !self.record.in_set && found.as_ref().is_some_and(|found| found.record().in_set);
        Ok([found, if is_of_other_set { read_of_set(&self.client)? } else { None }])
    }

    /// Tests whether the server checks conditions, by writing with a condition that must fail. The write has
    /// the current content, so the object stays the same even if the server accepts it.
    fn try_wrong_condition(&mut self) {
        if !self.has_conditions {
            return;
        }
        let Some(written) = &self.written else { return };
        let answer = with_retries(|| self.put(&written.content, Some(("if-match", WRONG_TAG.into()))));
        self.has_refused = answer.is_err_and(|error| error.kind() == ErrorKind::AlreadyExists);
    }

    fn renew(&mut self) -> Result<(), S3Failure> {
        if self.record.released {
            return Err(io::Error::other("the backup has ended").into());
        }
        self.rewrite()
    }

    /// Writes the record again, and fails if another writer has taken over. If the server checks conditions,
    /// this normally takes one request. Otherwise, or after a failed write, reads the object first.
    fn rewrite(&mut self) -> Result<(), S3Failure> {
        if let Some(written) = self.written.take()
            && self.has_conditions
            && self.has_refused
            && self.write(Some(&written))?
        {
            return Ok(());
        }
        let found = read(&self.client, LOCK)?;
        if let Some(found) = &found {
            let other: LeaseRecord = serde_json::from_str(&found.content).map_err(|_| {
                S3Failure::Transient(format!("{LOCK} is not readable: {}", shown(&found.content)))
            })?;
            if other.writer != self.record.writer {
                return Err(
                    io::Error::other(format!("another backup has taken over, {}", describe(&other))).into()
                );
            }
        }
        match self.write(found.as_ref())? {
            true => Ok(()),
            false => Err(S3Failure::Transient(format!("{LOCK} was changed meanwhile"))),
        }
    }

    fn put(
        &self,
        content: &str,
        condition: Option<(&'static str, String)>,
    ) -> Result<StoredObject, S3Failure> {
        let content = RequestBody::new(BodySource::Memory(content.as_bytes()))?;
        let mut request = S3Request::new(Method::PUT, LOCK);
        request.content = Some(&content);
        if self.has_conditions {
            request.headers.extend(condition);
        }
        self.client.put_version(&request)
    }

    /// Takes note of the `version` that was just written, and deletes the version before it.
    fn replace_version(&mut self, version: Option<String>) {
        // In a bucket with suspended versioning, every write has the id "null".
        let version = version.filter(|version| version != "null");
        let replaced = std::mem::replace(&mut self.version, version);
        let is_obsolete =
            |replaced: &String| self.version.as_ref().is_some_and(|current| current != replaced);
        let Some(replaced) = replaced.filter(is_obsolete).filter(|_| self.removes_versions) else { return };
        let mut request = S3Request::new(Method::DELETE, LOCK);
        request.query.push(("versionId", replaced.clone()));
        self.removes_versions = match self.client.send(&request) {
            Ok(answer) => header(&answer, "x-amz-version-id") == Some(replaced),
            Err(S3Failure::Transient(_)) => true,
            Err(S3Failure::Permanent(_)) => false,
        };
    }

    /// Writes the record on the condition that the object is still `found`, where `None` means that there is
    /// no object. Returns false if the object has changed. If the server rejects the write although the
    /// object is unchanged, continues without conditions.
    fn write(&mut self, found: Option<&LeaseObject>) -> Result<bool, S3Failure> {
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
            Ok(StoredObject { tag, version }) => {
                self.written = Some(LeaseObject { content, tag: Some(tag) });
                self.renewed_at = begun;
                self.replace_version(version);
                return Ok(true);
            }
            Err(S3Failure::Permanent(error)) if self.has_conditions => error,
            Err(failure) => return Err(failure),
        };
        if !matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound | ErrorKind::Unsupported) {
            return Err(error.into());
        }
        if read(&self.client, LOCK)?.as_ref() != found {
            return Ok(false);
        }
        eprintln!(
            "The S3 server supports no conditional writes ({error}). If two backups start in this \
             location at the same moment, they detect the conflict only after some seconds"
        );
        self.has_conditions = false;
        self.write(found)
    }
}

impl WriterLock for WriterLease {
    fn confirm(&self) -> io::Result<()> {
        let mut holder = self.holder.lock();
        let is_fresh = holder.renewed_at.elapsed() < TRUSTED && !holder.record.released;
        if is_fresh { Ok(()) } else { with_retries(|| holder.renew()) }
    }

    fn check(&self) -> io::Result<()> {
        let is_held = self.is_in_set || self.holder.lock().renewed_at.elapsed() < EXPIRY;
        if is_held { Ok(()) } else { self.confirm() }
    }

    fn notes(&self) -> Option<&Notes> {
        Some(&self.notes)
    }

    fn release(&self) {
        // If the release fails, the lease simply expires.
        if let Some(mut holder) = self.holder.try_lock_for(RELEASE_WAIT) {
            holder.record.released = true;
            let _ = holder.rewrite();
        }
    }
}
