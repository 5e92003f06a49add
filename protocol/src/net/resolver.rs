//! Lookup of host names, for the nodes and all clients of a process.
//!
//! The resolver of the system cannot be interrupted, and takes 5 s for each dead name server. So it runs on
//! threads of its own, `dqlite/lookup`, and its results are kept, also if nobody waits for them any more.
//! Each use of a name begins a lookup unless one is under way, so a changed address is followed.
//!
//! | the name | the caller waits | and otherwise gets |
//! |---|---|---|
//! | has no result yet | until its own limit | an error that names the lookup |
//! | has a result that came quickly | [`REFRESH_WAIT`] | that result |
//! | has a result that came slowly | not at all | that result |
//!
//! A failure keeps the last addresses, unless it says that the name does not exist: then another machine may
//! have them by now.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::mem::ManuallyDrop;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::config::NAME_LOOKUP_TIMEOUT_MS;
use crate::host;

/// Time for which a lookup is awaited although an earlier result exists.
const REFRESH_WAIT: Duration = Duration::from_millis(200);
/// Longest wait for the first result of a name, from the beginning of its lookup.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_millis(NAME_LOOKUP_TIMEOUT_MS);
/// Number of lookups at a time. Further names wait for their turn.
const THREADS_MAX: usize = 16;
/// Number of names that a process remembers. A server may name any number of others.
const NAMES_MAX: usize = 1024;
/// Longest name in bytes, as in the DNS.
const NAME_SIZE_MAX: usize = 255;
/// Number of addresses that are kept for a name.
const ADDRESSES_MAX: usize = 256;
/// Stack of a thread in bytes, and what each generation of `fork` adds to it.
const STACK_SIZE: usize = 2 << 20;
const STACK_STEP_SIZE: usize = 64 << 10;

/// Texts of glibc and musl for a name that does not exist. The standard library hides the code.
const NO_SUCH_NAME: [&str; 4] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
];

static RESOLVER: Resolver = Resolver::new(ask_system);

thread_local! {
    /// Lock of the thread that is in `fork`.
    static HELD: Cell<Option<ManuallyDrop<MutexGuard<'static, Names>>>> = const { Cell::new(None) };
}

/// Returns the addresses of `HOST:PORT`. Waits for the first result of the name for at most `limit`.
pub async fn look_up(address: &str, limit: Duration) -> io::Result<Vec<SocketAddr>> {
    RESOLVER.look_up(address, limit).await
}

/// Does the same as [`look_up`] outside an async runtime.
pub fn look_up_blocking(address: &str, limit: Duration) -> io::Result<Vec<SocketAddr>> {
    RESOLVER.look_up_blocking(address, limit)
}

/// Takes the lock of the names, so that a child gets them in a consistent state. Nobody waits for anything
/// under this lock. May be called twice.
pub fn before_fork() {
    let held = HELD.take().unwrap_or_else(|| ManuallyDrop::new(RESOLVER.lock()));
    HELD.set(Some(held));
}

/// Releases the lock of [`before_fork`], in the parent and in the child.
pub fn after_fork() {
    drop(HELD.take().map(ManuallyDrop::into_inner));
}

/// Failure of a lookup.
#[derive(Debug, Clone)]
struct Failure {
    text: String,
    /// Whether the name does not exist. Otherwise nobody could tell.
    is_definite: bool,
}

type Outcome = Result<Vec<SocketAddr>, Failure>;

fn ask_system(host: &str) -> Outcome {
    host::occupy_standard_descriptors();
    match (host, 0).to_socket_addrs() {
        Ok(found) => Ok(found.take(ADDRESSES_MAX).collect()),
        Err(error) => {
            let text = error.to_string();
            let text = text.trim_start_matches("failed to lookup address information: ").to_owned();
            // After `chroot` the system knows no names at all.
            let is_set_up = || ["/etc/hosts", "/etc/resolv.conf"].iter().any(|file| Path::new(file).exists());
            Err(Failure { is_definite: NO_SUCH_NAME.contains(&&*text) && is_set_up(), text })
        }
    }
}

/// Names with their lookups. The lock is that of the standard library, which a child of `fork` can release.
struct Resolver {
    ask: fn(&str) -> Outcome,
    names: Mutex<Names>,
    /// Notified at the end of each lookup.
    ended: Condvar,
}

struct Names {
    by_host: BTreeMap<String, Name>,
    threads: usize,
    /// Id of the process that has the threads.
    process: u32,
    /// Number of `fork`s during a lookup that have led to this process. It wraps around.
    generation: u8,
}

struct Name {
    /// Result for callers. `None` until the first lookup has ended.
    outcome: Option<Outcome>,
    /// Whether the last lookup has taken longer than [`REFRESH_WAIT`].
    is_slow: bool,
    used_at: Instant,
    lookup: Option<Lookup>,
}

/// Lookup that is under way, or waits for a thread.
struct Lookup {
    begun_at: Instant,
    has_thread: bool,
    ended: Arc<Notify>,
}

/// Lookup as a caller waits for it.
struct Wait {
    ended: Arc<Notify>,
    limit: Duration,
}

impl Resolver {
    const fn new(ask: fn(&str) -> Outcome) -> Resolver {
        let names = Names { by_host: BTreeMap::new(), threads: 0, process: 0, generation: 0 };
        Resolver { ask, names: Mutex::new(names), ended: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Names> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn look_up(&'static self, address: &str, limit: Duration) -> io::Result<Vec<SocketAddr>> {
        if let Ok(numeric) = address.parse() {
            return Ok(vec![numeric]);
        }
        let (host, port) = split(address)?;
        let wait = self.begin(host, limit)?;
        let ended = wait.ended.notified();
        if !wait.limit.is_zero() && self.lock().is_under_way(host, &wait) {
            let _ = tokio::time::timeout(wait.limit, ended).await;
        }
        self.lock().addresses(host, port)
    }

    fn look_up_blocking(&'static self, address: &str, limit: Duration) -> io::Result<Vec<SocketAddr>> {
        if let Ok(numeric) = address.parse() {
            return Ok(vec![numeric]);
        }
        let (host, port) = split(address)?;
        let wait = self.begin(host, limit)?;
        let is_under_way = |names: &mut Names| names.is_under_way(host, &wait);
        let waited = self.ended.wait_timeout_while(self.lock(), wait.limit, is_under_way);
        waited.unwrap_or_else(PoisonError::into_inner).0.addresses(host, port)
    }

    /// Begins a lookup unless one is under way.
    fn begin(&'static self, host: &str, limit: Duration) -> io::Result<Wait> {
        let mut names = self.lock();
        names.forget_lookups_of_parent();
        let needs_thread = names.threads < THREADS_MAX;
        let name = names.entry(host)?;
        let is_new = name.lookup.is_none();
        let new = || Lookup { begun_at: Instant::now(), has_thread: false, ended: Arc::default() };
        let lookup = name.lookup.get_or_insert_with(new);
        let max_wait = match name.outcome {
            None => LOOKUP_TIMEOUT,
            Some(_) if name.is_slow => Duration::ZERO,
            Some(_) => REFRESH_WAIT,
        };
        let limit = limit.min(max_wait.saturating_sub(lookup.begun_at.elapsed()));
        let wait = Wait { ended: lookup.ended.clone(), limit };
        if is_new && needs_thread {
            let thread = std::thread::Builder::new().name("dqlite/lookup".into());
            let thread = thread.stack_size(names.stack_size());
            match host::without_signals(|| thread.spawn(|| self.work())) {
                Ok(_) => names.threads += 1,
                Err(error) => {
                    let text = format!("cannot start a thread: {error}");
                    names.end(host, Err(Failure { text, is_definite: false }));
                }
            }
        }
        Ok(wait)
    }

    /// Looks names up until none waits.
    fn work(&self) {
        let mut names = self.lock();
        while let Some(host) = names.take_next() {
            drop(names);
            let outcome = (self.ask)(&host);
            let ended = self.lock().end(&host, outcome);
            self.ended.notify_all();
            ended.inspect(|ended| ended.notify_waiters());
            names = self.lock();
        }
        names.threads -= 1;
    }
}

impl Names {
    /// Keeps only the results in a child of `fork`, which has none of the threads.
    fn forget_lookups_of_parent(&mut self) {
        let process = std::process::id();
        if std::mem::replace(&mut self.process, process) != process {
            self.generation = self.generation.wrapping_add((self.threads > 0).into());
            self.threads = 0;
            // Tasks of the parent may wait for them.
            self.by_host.values_mut().for_each(|name| std::mem::forget(name.lookup.take()));
        }
    }

    /// Returns a size for which the stacks of the parent's threads are too small. glibc would reuse one with
    /// the socket of its lookup, and parent and child would then take each other's answers.
    fn stack_size(&self) -> usize {
        STACK_SIZE + STACK_STEP_SIZE * usize::from(self.generation)
    }

    /// Returns the entry of a name. A new one may replace that which was unused for the longest time.
    fn entry(&mut self, host: &str) -> io::Result<&mut Name> {
        if self.by_host.len() >= NAMES_MAX && !self.by_host.contains_key(host) {
            let idle = self.by_host.iter().filter(|(_, name)| name.lookup.is_none());
            let oldest = idle.min_by_key(|(_, name)| name.used_at).map(|(host, _)| host.clone());
            let crowded = || io::Error::other(format!("cannot look up {host}: {NAMES_MAX} other names wait"));
            self.by_host.remove(&oldest.ok_or_else(crowded)?);
        }
        let used_at = Instant::now();
        let new = Name { outcome: None, is_slow: false, used_at, lookup: None };
        let name = self.by_host.entry(host.to_owned()).or_insert(new);
        name.used_at = used_at;
        Ok(name)
    }

    /// Returns the name that has waited longest for a thread.
    fn take_next(&mut self) -> Option<String> {
        let lookups = self.by_host.iter_mut().filter_map(|(host, name)| Some((host, name.lookup.as_mut()?)));
        let waiting = lookups.filter(|(_, lookup)| !lookup.has_thread);
        let (host, lookup) = waiting.min_by_key(|(_, lookup)| lookup.begun_at)?;
        lookup.has_thread = true;
        Some(host.clone())
    }

    /// Stores the result of a lookup. Returns what its callers wait for.
    fn end(&mut self, host: &str, outcome: Outcome) -> Option<Arc<Notify>> {
        let name = self.by_host.get_mut(host)?;
        let lookup = name.lookup.take()?;
        name.is_slow = lookup.begun_at.elapsed() > REFRESH_WAIT;
        if !matches!((&name.outcome, &outcome), (Some(Ok(_)), Err(Failure { is_definite: false, .. }))) {
            name.outcome = Some(outcome);
        }
        Some(lookup.ended)
    }

    fn is_under_way(&self, host: &str, wait: &Wait) -> bool {
        let lookup = self.by_host.get(host).and_then(|name| name.lookup.as_ref());
        lookup.is_some_and(|lookup| Arc::ptr_eq(&lookup.ended, &wait.ended))
    }

    fn addresses(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        match self.by_host.get(host).and_then(|name| name.outcome.as_ref()) {
            Some(Ok(found)) => {
                let mut found = found.clone();
                found.iter_mut().for_each(|address| address.set_port(port));
                Ok(found)
            }
            Some(Err(Failure { text, .. })) => {
                Err(io::Error::other(format!("cannot look up {host}: {text}")))
            }
            None => {
                let text = format!("the lookup of {host} has no answer yet: a name server is slow or down");
                Err(io::Error::new(io::ErrorKind::TimedOut, text))
            }
        }
    }
}

/// Splits `HOST:PORT`.
fn split(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "invalid address: expected HOST:PORT");
    parts.filter(|(host, _)| host.len() <= NAME_SIZE_MAX).ok_or_else(invalid)
}

#[cfg(test)]
#[path = "resolver_test.rs"]
mod tests;
