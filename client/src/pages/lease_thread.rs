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

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};

use super::core::{Cache, Snapshot};
use super::database::{Database, Mailbox, registry};
use super::link::{Link, until};
use super::now;
use super::socket::{Socket, wait_for_any};
use crate::routing::search::ANSWER_TIMEOUT;
use crate::values::CallError;
use crate::wire::pages::{Current, Operation};
use crate::wire::response::Response;

/// Longest sleep of the thread.
const TICK: Duration = Duration::from_millis(500);
const STACK_SIZE: usize = 512 << 10;

/// Link on which the thread holds the lease of one database.
struct LeaseWatch {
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

/// Starts the thread. Without one there are no leases.
fn start() -> Option<Mailbox> {
    let [bell, ear] = Socket::pair().ok()?;
    let builder = std::thread::Builder::new().name("dqlite/leases".into()).stack_size(STACK_SIZE);
    let thread = crate::host::without_signals(|| builder.spawn(move || run(&ear))).ok()?;
    Some(Mailbox { bell, thread, handed: Vec::new() })
}

/// Notes a read that had to ask the leader, and asks for a lease if it is time.
pub(super) fn note_read(database: &Arc<Database>, found_change: bool) {
    let mut registry = registry();
    let Some(entry) = registry.entry(database) else { return };
    if !entry.demand.note_read(found_change, now()) || entry.is_watched {
        return;
    }
    registry.mailbox = registry.mailbox.take().or_else(start);
    let has_thread = registry.mailbox.is_some();
    let Some(entry) = registry.entry(database) else { return };
    if !has_thread {
        return entry.demand.note_answer(false, now());
    }
    let Some(link) = entry.idle.pop() else { return };
    entry.is_watched = true;
    database.is_lease_wanted.store(true, Ordering::SeqCst);
    let mailbox = registry.mailbox.as_mut().expect("the thread ends only under this lock");
    mailbox.handed.push((database.clone(), link));
    mailbox.ring();
}

fn run(mut ear: &Socket) {
    let mut watches = Vec::<LeaseWatch>::new();
    loop {
        if let Some(mailbox) = &mut registry().mailbox {
            let watch =
                |(database, link)| LeaseWatch { database, link, awaited: Awaited::Nothing, sent: now() };
            watches.extend(mailbox.handed.drain(..).map(watch));
        }
        watches = watches.into_iter().filter_map(LeaseWatch::proceed).collect();
        let sockets = [ear].into_iter().chain(watches.iter().map(|watch| &watch.link.socket));
        let mut sockets: Vec<_> = sockets.map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
        let is_ready = wait_for_any(&mut sockets, now() + TICK);
        let has_rung = !sockets[0].revents().is_empty();
        // A program may also have closed these descriptors beside an open connection.
        if !ear.is_ours() || is_ready.is_err() || has_rung && !matches!(ear.read(&mut [0; 64]), Ok(1..)) {
            return watches.into_iter().for_each(|watch| watch.database.end_watch(None));
        }
    }
}

impl LeaseWatch {
    /// Handles what has arrived. Returns the watch unless it has ended.
    fn proceed(mut self) -> Option<LeaseWatch> {
        let is_intact = match self.exchange() {
            Ok(true) if now() < self.sent + ANSWER_TIMEOUT => return Some(self),
            Ok(is_waiting) => !is_waiting,
            Err(_) => false,
        };
        self.database.end_watch(is_intact.then_some(self.link));
        None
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
