//! Thread that holds the read leases of a process, and returns them when the leader recalls them. It ends
//! with the last session.
//!
//! ```text
//! WATCH -> lease -> EMPTY, at a recall or at half of the lease -> WATCH, if the lease was used
//!                                                              -> UNLOCK, which only returns it
//! ```
//!
//! The thread never connects and never waits for one server, which would delay the recalls of other
//! databases. A reader hands it a link that has just worked.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};

use super::core::{Cache, Snapshot};
use super::database::Database;
use super::link::{Link, until};
use super::socket::{Socket, wait_for_any};
use super::{now, process};
use crate::error::CallError;
use crate::leader::search::ANSWER_TIMEOUT;
use crate::wire::pages::{Current, Operation};
use crate::wire::response::Response;

/// Longest sleep of the thread.
const TICK: Duration = Duration::from_millis(500);
/// Longest wait of a process that closes a database or ends, until its leases are returned.
const RETURN_TIMEOUT: Duration = Duration::from_millis(50);
const STACK_SIZE: usize = 512 << 10;

/// Way to the thread.
pub(super) struct Mailbox {
    /// Socket that wakes the thread, and whose end ends it.
    bell: Socket,
    thread: JoinHandle<()>,
    handed: Vec<Watch>,
}

/// Link on which the thread holds the lease of one database.
struct Watch {
    database: Arc<Database>,
    link: Link,
    awaited: Awaited,
    /// Time at which the last request was sent.
    sent: Duration,
}

#[derive(Clone, Copy)]
enum Awaited {
    /// Nothing, because no request was sent yet.
    Nothing,
    /// Answer to the WATCH that has named this state.
    Lease(Snapshot),
    /// EMPTY, which asks for the lease back.
    Recall,
    /// EMPTY of a lease that is already returned.
    LateRecall,
    /// Answer to the request that has returned the lease.
    Receipt,
}

impl Mailbox {
    /// Returns the mailbox of the thread, which it starts if necessary. Without a thread there are no leases.
    fn of(mailbox: &mut Option<Mailbox>) -> Option<&mut Mailbox> {
        if mailbox.is_none() {
            let [bell, ear] = Socket::pair().ok()?;
            let builder = std::thread::Builder::new().name("dqlite/leases".into()).stack_size(STACK_SIZE);
            let thread = crate::host::without_signals(|| builder.spawn(move || run(&ear))).ok();
            *mailbox = thread.map(|thread| Mailbox { bell, thread, handed: Vec::new() });
        }
        mailbox.as_mut()
    }

    /// Ends the thread, and waits until its sockets are closed. It never waits for a server.
    pub(super) fn end_thread(self) {
        self.handed.into_iter().for_each(|watch| watch.end(false));
        self.bell.shut_down();
        let _ = self.thread.join();
    }

    /// Drops the mailbox in a child of `fork`, which does not have the thread.
    pub(super) fn forget_thread(self) {
        std::mem::forget(self.thread);
    }

    fn ring(&self) {
        // If the socket is full, the thread has enough reasons to wake up.
        if self.bell.is_ours() {
            let _ = (&self.bell).write(&[0]);
        }
    }
}

/// Notes a read that had to ask the leader, and asks for a lease if it is time.
pub(super) fn note_read(database: &Arc<Database>, found_change: bool) {
    let mut registry = process::registry();
    let Some(entry) = registry.entry(database) else { return };
    if !entry.demand.note_read(found_change, now()) || entry.is_watched {
        return;
    }
    let has_thread = Mailbox::of(&mut registry.mailbox).is_some();
    let Some(entry) = registry.entry(database) else { return };
    if !has_thread {
        return entry.demand.note_answer(false, now());
    }
    let Some(link) = entry.idle.pop() else { return };
    entry.is_watched = true;
    database.is_lease_wanted.store(true, Ordering::SeqCst);
    let mailbox = registry.mailbox.as_mut().expect("the thread ends only under this lock");
    mailbox.handed.push(Watch { database: database.clone(), link, awaited: Awaited::Nothing, sent: now() });
    mailbox.ring();
}

/// Returns all leases. The leader cannot tell a process that has ended from one that is cut off, so the next
/// writer would wait for them. The handler for `atexit`.
pub fn before_exit() {
    return_leases(|_| true);
}

/// Makes the thread return the leases of some databases, and waits for that.
pub(super) fn return_leases(is_chosen: impl Fn(&Database) -> bool) {
    let deadline = now() + RETURN_TIMEOUT;
    while now() < deadline {
        {
            // A program may call `exit` from a signal handler, while its thread has the lock.
            let Some(registry) = process::try_registry() else {
                std::thread::yield_now();
                continue;
            };
            let mut watched = registry.watched().filter(|database| is_chosen(database)).peekable();
            if watched.peek().is_none() {
                return;
            }
            watched.for_each(|database| database.is_lease_wanted.store(false, Ordering::SeqCst));
            registry.mailbox.as_ref().inspect(|mailbox| mailbox.ring());
        }
        std::thread::sleep(Duration::from_micros(100));
    }
}

fn run(mut ear: &Socket) {
    let mut watches = Vec::<Watch>::new();
    loop {
        if let Some(mailbox) = &mut process::registry().mailbox {
            watches.append(&mut mailbox.handed);
        }
        watches = watches.into_iter().filter_map(Watch::proceed).collect();
        let sockets = [ear].into_iter().chain(watches.iter().map(|watch| &watch.link.socket));
        let mut sockets: Vec<_> = sockets.map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
        let is_ready = wait_for_any(&mut sockets, now() + TICK);
        let has_rung = !sockets[0].revents().is_empty();
        // A program may also have closed these descriptors beside an open connection.
        if !ear.is_ours() || is_ready.is_err() || has_rung && !matches!(ear.read(&mut [0; 64]), Ok(1..)) {
            return watches.into_iter().for_each(|watch| watch.end(false));
        }
    }
}

impl Watch {
    /// Handles what has arrived. Returns the watch unless it has ended.
    fn proceed(mut self) -> Option<Watch> {
        let is_intact = match self.exchange() {
            Ok(true) if now() < self.sent + ANSWER_TIMEOUT => return Some(self),
            Ok(is_waiting) => !is_waiting,
            Err(_) => false,
        };
        self.end(is_intact);
        None
    }

    /// Stops using the lease. A link that is intact takes other requests.
    fn end(self, is_intact: bool) {
        self.database.end_lease();
        self.database.with_entry(|entry| {
            entry.is_watched = false;
            if is_intact {
                entry.keep(self.link);
            } else {
                entry.demand.note_answer(false, now());
            }
        });
    }

    /// Answers the frames that have arrived. Returns whether another one is due.
    fn exchange(&mut self) -> Result<bool, CallError> {
        let is_wanted = self.database.is_lease_wanted.load(Ordering::SeqCst);
        if let Awaited::Nothing = self.awaited {
            self.ask(is_wanted)?;
        }
        while let Some(response) = self.link.try_receive()? {
            match (self.awaited, response) {
                (Awaited::Lease(held), Response::Version(current)) => {
                    self.take(&held, &current);
                    if current.lease_us == 0 {
                        return Ok(false);
                    }
                    self.awaited = Awaited::Recall;
                }
                (Awaited::Recall, Response::Empty) => self.ask(self.database.end_lease() && is_wanted)?,
                (Awaited::LateRecall, Response::Empty) => self.awaited = Awaited::Receipt,
                (Awaited::Receipt, Response::Empty) => return Ok(false),
                _ => return Err(self.link.invalid("it does not follow WATCH")),
            }
        }
        if !is_wanted && matches!(self.awaited, Awaited::Recall) {
            self.database.end_lease();
            self.ask(false)?;
            self.awaited = Awaited::LateRecall;
        }
        Ok(true)
    }

    fn take(&self, held: &Snapshot, current: &Current) {
        let lease = Duration::from_micros(current.lease_us);
        self.database.change_cache(|cache| {
            if cache.apply(held, current).is_some() {
                cache.take_lease(current.version, lease, self.sent, now());
            }
        });
        self.database.with_entry(|entry| entry.demand.note_answer(!lease.is_zero(), now()));
    }

    /// Sends the next request, which returns the last lease.
    fn ask(&mut self, wants_lease: bool) -> Result<(), CallError> {
        let held = self.database.with_cache(Cache::snapshot);
        let (operation, awaited) = match wants_lease {
            true => (Operation::Watch { held: held.version }, Awaited::Lease(held)),
            false => (Operation::Unlock, Awaited::Receipt),
        };
        self.awaited = awaited;
        self.sent = now();
        // The socket has room for a small request, because the last one has been answered.
        self.link.send(&self.database.request(operation), &mut until(Duration::ZERO))
    }
}
