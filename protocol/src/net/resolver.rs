//! Looks up host names on background threads and caches the results, for all nodes and clients of a process.
//!
//! `getaddrinfo` cannot be interrupted, and takes 5 s for each dead name server. A connection attempt that
//! called it directly would time out even though the server is healthy. So lookups run on threads of their
//! own, named `dqlite/lookup`, and their results are cached even if the caller has stopped waiting.
//!
//! Each use of a name starts a new lookup unless one is running, so a change of address is noticed. How long
//! the caller waits for that lookup depends on the cache:
//!
//! | cached result | the caller waits | if the lookup is not done by then, the caller gets |
//! |---|---|---|
//! | none yet | until its own timeout | an error that names the lookup |
//! | from a lookup that was quick | up to 200 ms (`REFRESH_WAIT`) | the cached result |
//! | from a lookup that was slow | not at all | the cached result |
//!
//! For example, the first name server dies, and lookups of `db1` start to take 5 s. The next connection
//! attempt waits 200 ms, and then uses the cached address. Later attempts use the cached address at once,
//! until a lookup is quick again.
//!
//! A failed lookup keeps the cached addresses, unless the failure says that the name does not exist. In that
//! case the addresses are dropped, because another machine may have them by now.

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

/// Time for which a caller waits for a new lookup although a cached result exists.
const REFRESH_WAIT: Duration = Duration::from_millis(200);
/// Maximum wait for the first result of a name, counted from the start of its lookup.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_millis(NAME_LOOKUP_TIMEOUT_MS);
/// Maximum number of concurrent lookups. Further names wait in a queue.
const THREADS_MAX: usize = 16;
/// Maximum number of names in the cache. The limit is needed because a server may list any number of other
/// servers.
const NAMES_MAX: usize = 1024;
/// Maximum length of a name in bytes, as in the DNS.
const NAME_SIZE_MAX: usize = 255;
/// Maximum number of addresses that are cached for a name.
const ADDRESSES_MAX: usize = 256;
/// Stack size of a lookup thread in bytes, and the amount that each generation of `fork` adds; see
/// [`HostCache::stack_size`].
const STACK_SIZE: usize = 2 << 20;
const STACK_STEP_SIZE: usize = 64 << 10;

/// Error texts of glibc and musl for a name that does not exist. The standard library does not expose the
/// error code.
const NO_SUCH_NAME: [&str; 4] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
];

static RESOLVER: Resolver = Resolver::new(ask_system);

thread_local! {
    /// The lock of the cache, while this thread holds it across a `fork`.
    static HELD: Cell<Option<ManuallyDrop<MutexGuard<'static, HostCache>>>> = const { Cell::new(None) };
}

/// Returns the addresses of `HOST:PORT`. If the name has no cached result, waits for at most `limit`.
pub async fn look_up(address: &str, limit: Duration) -> io::Result<Vec<SocketAddr>> {
    RESOLVER.look_up(address, limit).await
}

/// Blocking version of [`look_up`], for callers outside an async runtime.
pub fn look_up_blocking(address: &str, limit: Duration) -> io::Result<Vec<SocketAddr>> {
    RESOLVER.look_up_blocking(address, limit)
}

/// Takes the lock of the cache before a `fork`, so that the child gets the cache in a consistent state. No
/// thread blocks while it holds this lock, so the wait is short. Calling this twice is harmless.
pub fn before_fork() {
    let held = HELD.take().unwrap_or_else(|| ManuallyDrop::new(RESOLVER.lock()));
    HELD.set(Some(held));
}

/// Releases the lock that [`before_fork`] has taken. Must be called in the parent and in the child.
pub fn after_fork() {
    drop(HELD.take().map(ManuallyDrop::into_inner));
}

/// Failure of a lookup.
#[derive(Debug, Clone)]
struct LookupFailure {
    text: String,
    /// Whether the name is known not to exist. Otherwise the lookup has failed without an answer.
    is_definite: bool,
}

type LookupResult = Result<Vec<SocketAddr>, LookupFailure>;

fn ask_system(host: &str) -> LookupResult {
    host::occupy_standard_descriptors();
    match (host, 0).to_socket_addrs() {
        Ok(found) => Ok(found.take(ADDRESSES_MAX).collect()),
        Err(error) => {
            let text = error.to_string();
            let text = text.trim_start_matches("failed to lookup address information: ").to_owned();
            // After `chroot` into a directory without these files, every name seems not to exist.
            let is_set_up = || ["/etc/hosts", "/etc/resolv.conf"].iter().any(|file| Path::new(file).exists());
            Err(LookupFailure { is_definite: NO_SUCH_NAME.contains(&&*text) && is_set_up(), text })
        }
    }
}

/// The cache of names, with their running lookups. The mutex is the standard library's, because the child of
/// a `fork` can release that kind.
struct Resolver {
    ask: fn(&str) -> LookupResult,
    names: Mutex<HostCache>,
    /// Notified whenever a lookup finishes.
    ended: Condvar,
}

struct HostCache {
    by_host: BTreeMap<String, CachedHost>,
    threads: usize,
    /// Id of the process in which the lookup threads run.
    process: u32,
    /// Number of `fork`s in this process's ancestry that happened while a lookup was running. The count wraps
    /// around.
    generation: u8,
}

struct CachedHost {
    /// The result that callers get. `None` until the first lookup has finished.
    outcome: Option<LookupResult>,
    /// Whether the last lookup took longer than `REFRESH_WAIT`.
    is_slow: bool,
    used_at: Instant,
    lookup: Option<Lookup>,
}

/// A lookup that is running or is waiting for a thread.
struct Lookup {
    begun_at: Instant,
    has_thread: bool,
    ended: Arc<Notify>,
}

/// Tells a caller which lookup to wait for, and for how long.
struct LookupWait {
    ended: Arc<Notify>,
    limit: Duration,
}

impl Resolver {
    const fn new(ask: fn(&str) -> LookupResult) -> Resolver {
        let names = HostCache { by_host: BTreeMap::new(), threads: 0, process: 0, generation: 0 };
        Resolver { ask, names: Mutex::new(names), ended: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, HostCache> {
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
        let is_under_way = |names: &mut HostCache| names.is_under_way(host, &wait);
        let waited = self.ended.wait_timeout_while(self.lock(), wait.limit, is_under_way);
        waited.unwrap_or_else(PoisonError::into_inner).0.addresses(host, port)
    }

    /// Starts a lookup of `host` unless one is running, and returns how the caller should wait for it.
    fn begin(&'static self, host: &str, limit: Duration) -> io::Result<LookupWait> {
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
        let wait = LookupWait { ended: lookup.ended.clone(), limit };
        if is_new && needs_thread {
            let thread = std::thread::Builder::new().name("dqlite/lookup".into());
            let thread = thread.stack_size(names.stack_size());
            match host::without_signals(|| thread.spawn(|| self.work())) {
                Ok(_) => names.threads += 1,
                Err(error) => {
                    let text = format!("cannot start a thread: {error}");
                    names.end(host, Err(LookupFailure { text, is_definite: false }));
                }
            }
        }
        Ok(wait)
    }

    /// Body of a lookup thread: looks up queued names until none is left.
    fn work(&self) {
        let mut names = self.lock();
        while let Some(host) = names.take_next() {
            drop(names);
            let outcome = (self.ask)(&host);
            let ended = self.lock().end(&host, outcome);
            self.ended.notify_all();
            if let Some(ended) = ended {
                ended.notify_waiters();
            }
            names = self.lock();
        }
        names.threads -= 1;
    }
}

impl HostCache {
    /// In the child of a `fork`, drops the running lookups and keeps their cached results. The child has none
    /// of the parent's threads.
    fn forget_lookups_of_parent(&mut self) {
        let process = std::process::id();
        if std::mem::replace(&mut self.process, process) != process {
            self.generation = self.generation.wrapping_add((self.threads > 0).into());
            self.threads = 0;
            // Leak the lookups instead of dropping them, because tasks of the parent may be registered as
            // their waiters.
            for name in self.by_host.values_mut() {
                std::mem::forget(name.lookup.take());
            }
        }
    }

    /// Returns a stack size that is larger than that of the parent process's lookup threads. Otherwise glibc
    /// would reuse the stack of such a thread together with its resolver socket, and parent and child would
    /// take each other's DNS replies.
    fn stack_size(&self) -> usize {
        STACK_SIZE + STACK_STEP_SIZE * usize::from(self.generation)
    }

    /// Returns the cache entry of a name, and creates it if necessary. If the cache is full, evicts the least
    /// recently used name that has no running lookup.
    fn entry(&mut self, host: &str) -> io::Result<&mut CachedHost> {
        if self.by_host.len() >= NAMES_MAX && !self.by_host.contains_key(host) {
            let idle = self.by_host.iter().filter(|(_, name)| name.lookup.is_none());
            let oldest = idle.min_by_key(|(_, name)| name.used_at).map(|(host, _)| host.clone());
            let crowded = || io::Error::other(format!("cannot look up {host}: {NAMES_MAX} other names wait"));
            self.by_host.remove(&oldest.ok_or_else(crowded)?);
        }
        let used_at = Instant::now();
        let new = CachedHost { outcome: None, is_slow: false, used_at, lookup: None };
        let name = self.by_host.entry(host.to_owned()).or_insert(new);
        name.used_at = used_at;
        Ok(name)
    }

    /// Assigns the name that has waited longest to the calling thread, and returns that name.
    fn take_next(&mut self) -> Option<String> {
        let lookups = self.by_host.iter_mut().filter_map(|(host, name)| Some((host, name.lookup.as_mut()?)));
        let waiting = lookups.filter(|(_, lookup)| !lookup.has_thread);
        let (host, lookup) = waiting.min_by_key(|(_, lookup)| lookup.begun_at)?;
        lookup.has_thread = true;
        Some(host.clone())
    }

    /// Stores the result of a lookup. Returns the notifier on which its async callers wait.
    fn end(&mut self, host: &str, outcome: LookupResult) -> Option<Arc<Notify>> {
        let name = self.by_host.get_mut(host)?;
        let lookup = name.lookup.take()?;
        name.is_slow = lookup.begun_at.elapsed() > REFRESH_WAIT;
        if !matches!((&name.outcome, &outcome), (Some(Ok(_)), Err(LookupFailure { is_definite: false, .. })))
        {
            name.outcome = Some(outcome);
        }
        Some(lookup.ended)
    }

    fn is_under_way(&self, host: &str, wait: &LookupWait) -> bool {
        let lookup = self.by_host.get(host).and_then(|name| name.lookup.as_ref());
        lookup.is_some_and(|lookup| Arc::ptr_eq(&lookup.ended, &wait.ended))
    }

    fn addresses(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        match self.by_host.get(host).and_then(|name| name.outcome.as_ref()) {
            Some(Ok(found)) => {
                let mut found = found.clone();
                for address in &mut found {
                    address.set_port(port);
                }
                Ok(found)
            }
            Some(Err(LookupFailure { text, .. })) => {
                Err(io::Error::other(format!("cannot look up {host}: {text}")))
            }
            None => {
                let text = format!("the lookup of {host} has no answer yet: a name server is slow or down");
                Err(io::Error::new(io::ErrorKind::TimedOut, text))
            }
        }
    }
}

/// Splits `HOST:PORT` into host and port.
fn split(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "invalid address: expected HOST:PORT");
    parts.filter(|(host, _)| host.len() <= NAME_SIZE_MAX).ok_or_else(invalid)
}

#[cfg(test)]
#[path = "resolver_test.rs"]
mod tests;
