//! Proxy between clients and nodes, which counts requests and spoils chosen ones.

use crate::support::*;
use dqlite::Dialer;
use dqlite::internals::wire::response::ClusterFormat;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Bytes, BytesMut};
use dqlite::internals::wire::frame::HEADER_SIZE;
use dqlite::internals::wire::options::ProtocolOptions;
use dqlite::internals::wire::pages::{Operation, PageRequest};

/// Point at which the proxy interrupts a request. Each cut leaves the client without an answer, and all but
/// `Silence` disconnect it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    BeforeRequest,
    InRequest,
    /// The node gets the request, and the connection ends while it works.
    AfterRequest,
    BeforeAnswer,
    InAnswer,
    /// The request stays in [`State::delayed`]. That of a trap reaches the node before the next statement.
    Delay,
    /// The answer is lost and the client stays connected, as with a node that is stopped.
    Silence,
}

type Action = Box<dyn FnOnce() + Send>;

/// Cut of any request. The node learns that its client is gone only when the next statement is sent.
struct Trap {
    is_for: Box<dyn FnMut(&Request) -> bool + Send>,
    cut: Cut,
    /// Runs before the client notices the cut, and after the node has answered if the cut lets it.
    action: Action,
}

/// Whether a request executes SQL.
pub fn executes(request: &Request) -> bool {
    matches!(request, Request::Exec(_) | Request::ExecSql(_) | Request::Query(_) | Request::QuerySql(_))
        || matches!(request, Request::Batch(_))
}

/// Returns a condition for the request of a kind with this number, counted from 1.
pub fn nth(mut number: usize, kind: fn(&Request) -> bool) -> impl FnMut(&Request) -> bool + Send {
    move |request| {
        number -= usize::from(kind(request));
        number == 0
    }
}

/// Answer of a leader that serves no pages.
#[derive(Debug, Clone, Copy)]
pub enum Old {
    /// The list of servers, as from C 1.11.
    Servers,
    /// The failure for an unknown format.
    Failure,
}

#[derive(Default)]
pub struct State {
    /// Requests of page clients so far. COMMIT is without its images.
    pub seen: Vec<Operation>,
    /// Cuts of the next COMMITs.
    pub cuts: VecDeque<Cut>,
    /// Id of the last commit that the proxy has read.
    pub last_id: Option<u64>,
    /// Id of a commit whose further copies never arrive.
    pub lost_id: Option<u64>,
    /// Function that runs after the next cut, before the client notices it.
    pub meanwhile: Option<Action>,
    pub delayed: Vec<u8>,
    /// Number of further COMMITs that get a line of text into their last page.
    pub stray_lines: usize,
    pub old: Option<Old>,
    /// Whether the node seems to take no batches.
    pub hides_batches: bool,
    /// Whether every connection ends at its next request.
    pub is_down: bool,
    /// Whether the next request of a page client is dropped, and its connection stays open.
    pub swallows: bool,
    /// Time by which the next request of a page client is late. It is lost if the client closes meanwhile.
    pub request_delay: Option<Duration>,
    /// Whether the answers on a connection end with the first lease, so that it is never recalled.
    pub keeps_leases: bool,
    /// Whether a client has got such a lease.
    pub has_kept_lease: bool,
    /// Whether a LOCK, VERSION or READ is forwarded only when the next request follows it, or after a moment.
    pub delays_locks: bool,
    /// Whether a request has followed such a LOCK, whose client had no answer.
    pub has_overtaken_lock: bool,
    /// Whether the nodes seem not to know OUTCOME, like C dqlite.
    pub hides_outcomes: bool,
    /// Whether OUTCOME never reaches a node, as if there were no leader.
    pub drops_questions: bool,
    /// Whether that has happened.
    pub has_dropped_question: bool,
    /// Traps, of which only the first one is armed.
    traps: VecDeque<Trap>,
    /// Connections to nodes whose clients are gone, each with the request that it has not delivered.
    orphans: Vec<(TcpStream, Vec<u8>)>,
}

/// The part of a proxy that forwards. Without an address of its own, clients reach it through its dialer.
#[derive(Clone, Default)]
pub struct Relay(Arc<Mutex<State>>);

impl Relay {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub fn dialer(&self) -> Dialer {
        let relay = self.clone();
        Dialer::new(move |address: String| {
            let relay = relay.clone();
            async move {
                let node = TcpStream::connect(address)?;
                let listener = TcpListener::bind("127.0.0.1:0")?;
                let near = TcpStream::connect(listener.local_addr()?)?;
                relay.connect(listener.accept()?.0, node);
                near.set_nodelay(true)?;
                near.set_nonblocking(true)?;
                tokio::net::TcpStream::from_std(near)
            }
        })
    }

    fn connect(self, client: TcpStream, node: TcpStream) {
        std::thread::spawn(move || {
            if forward(&client, &node, &self).is_err() {
                let _ = node.shutdown(Shutdown::Both);
            }
            let _ = client.shutdown(Shutdown::Both);
        });
    }

    /// Sets a trap, which is armed when the earlier ones have gone off.
    pub fn trap(
        &self,
        is_for: impl FnMut(&Request) -> bool + Send + 'static,
        cut: Cut,
        action: impl FnOnce() + Send + 'static,
    ) {
        let trap = Trap { is_for: Box::new(is_for), cut, action: Box::new(action) };
        self.state().traps.push_back(trap);
    }

    /// Removes the traps, and returns whether all have gone off.
    pub fn disarm(&self) -> bool {
        self.state().traps.drain(..).count() == 0
    }

    /// Delivers the delayed requests, and waits until the nodes have closed those connections.
    pub fn deliver_late(&self) {
        let orphans = std::mem::take(&mut self.state().orphans);
        for (mut node, request) in orphans {
            // The node may have closed the connection already.
            let _ = node.write_all(&request).and_then(|()| node.shutdown(Shutdown::Write));
            let _ = io::copy(&mut node, &mut io::sink());
        }
    }
}

/// Relay in front of one node, at an address of its own.
pub struct Proxy {
    pub address: SocketAddr,
    relay: Relay,
    is_dropped: Arc<AtomicBool>,
}

impl Proxy {
    pub fn to(node: SocketAddr) -> Proxy {
        let address = free_address();
        let listener = TcpListener::bind(address).unwrap();
        let proxy = Proxy { address, relay: Relay::default(), is_dropped: Arc::default() };
        let relay = proxy.relay.clone();
        let is_dropped = proxy.is_dropped.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !is_dropped.load(Ordering::SeqCst)) {
                if let Ok(node) = TcpStream::connect(node) {
                    relay.clone().connect(client, node);
                }
            }
        });
        proxy
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.relay.state()
    }

    /// Returns the number of requests of a kind so far.
    pub fn count(&self, is_counted: fn(&Operation) -> bool) -> usize {
        self.state().seen.iter().filter(|operation| is_counted(operation)).count()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.is_dropped.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.address);
    }
}

/// Forwards answers until the connection ends. After `cut` is set, it forwards that many bytes of the next.
fn answer(
    node: &TcpStream,
    mut client: &TcpStream,
    cut: &Mutex<Option<usize>>,
    relay: &Relay,
) -> io::Result<()> {
    loop {
        let (header, answer) = read_frame(node).inspect_err(|_| drop(client.shutdown(Shutdown::Read)))?;
        if let Some(size) = *cut.lock().unwrap() {
            return client.write_all(&answer[..size]);
        }
        let mut state = relay.state();
        let decode = || Response::decode(header, answer[HEADER_SIZE..].to_vec().into(), ClusterFormat::V1);
        if state.keeps_leases && matches!(decode(), Ok(Response::Version(current)) if current.lease_us > 0) {
            // The flag is set first, so that a test which has received the lease also sees the flag.
            state.has_kept_lease = true;
            return client.write_all(&answer);
        }
        drop(state);
        client.write_all(&answer)?;
    }
}

/// Waits, and fails if the client has closed its connection meanwhile.
fn hold_back(client: &TcpStream, request_delay: Duration) -> io::Result<()> {
    std::thread::sleep(request_delay);
    client.set_read_timeout(Some(Duration::from_millis(1)))?;
    if matches!(client.peek(&mut [0]), Ok(0)) {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    client.set_read_timeout(None)
}

fn has_request_soon(client: &TcpStream) -> io::Result<bool> {
    client.set_read_timeout(Some(Duration::from_millis(10)))?;
    let has_request = matches!(client.peek(&mut [0]), Ok(1));
    client.set_read_timeout(None).map(|()| has_request)
}

/// Forwards requests until one is cut. After an error, the caller closes the connection to the node.
fn forward(mut client: &TcpStream, mut node: &TcpStream, relay: &Relay) -> io::Result<()> {
    [client, node].iter().try_for_each(|stream| stream.set_nodelay(true))?;
    let mut protocol = [0; 8];
    client.read_exact(&mut protocol)?;
    node.write_all(&protocol)?;
    let answer_cut = Arc::new(Mutex::new(None));
    let from = node.try_clone()?;
    let to = client.try_clone()?;
    let cut = answer_cut.clone();
    let shared = relay.clone();
    let answering = std::thread::spawn(move || answer(&from, &to, &cut, &shared));
    let (cut, request, trap) = loop {
        let (header, mut request) = read_frame(client)?;
        let decoded = Request::decode(header, Bytes::copy_from_slice(&request[HEADER_SIZE..]));
        if decoded.as_ref().is_ok_and(executes) {
            relay.deliver_late();
        }
        let mut state = relay.state();
        if state.is_down {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        if state.hides_outcomes && matches!(decoded, Ok(Request::Outcome(_))) {
            request[HEADER_SIZE] ^= 0x55;
        }
        if state.drops_questions && matches!(decoded, Ok(Request::Outcome(_))) {
            state.has_dropped_question = true;
            continue;
        }
        // The request `Patience` has no answer that could be lost.
        let answered = decoded.as_ref().ok().filter(|request| !matches!(request, Request::Patience { .. }));
        if let Some(trap) = state.traps.pop_front_if(|trap| answered.is_some_and(&mut trap.is_for)) {
            break (trap.cut, request, Some(trap));
        }
        if state.hides_batches && matches!(decoded, Ok(Request::Options { .. })) {
            // The flags are the second word of the body.
            request[16] &= !ProtocolOptions { runs_batches: true, ..ProtocolOptions::default() }.bits() as u8;
        }
        let mut is_delayed = false;
        let mut request_delay = None;
        if let Ok(Request::Pages(PageRequest { mut operation, .. })) = decoded {
            is_delayed = state.delays_locks
                && matches!(
                    operation,
                    Operation::Lock { .. } | Operation::Version { .. } | Operation::Read { .. }
                );
            request_delay = state.request_delay.take();
            let mut cut = None;
            let commit = match &mut operation {
                Operation::Commit(commit) => Some(commit),
                Operation::Part(part) if part.is_last() => Some(&mut part.commit),
                _ => None,
            };
            if let Some(commit) = commit {
                commit.images = Bytes::new();
                state.last_id = Some(commit.id);
                let is_lost = state.lost_id == state.last_id;
                cut = if is_lost { Some(Cut::BeforeRequest) } else { state.cuts.pop_front() };
                if let Some(left) = state.stray_lines.checked_sub(1) {
                    state.stray_lines = left;
                    let position = request.len() - 4100;
                    request.splice(position..position, *b"still alive\n");
                }
            }
            state.seen.push(operation);
            if std::mem::take(&mut state.swallows) {
                continue;
            }
            if let Some(cut) = cut {
                break (cut, request, None);
            }
            if let Some(old) = state.old {
                let mut out = BytesMut::new();
                let format = if matches!(old, Old::Servers) { 1 } else { 77 };
                Request::Cluster { format }.encode(&mut out).unwrap();
                request = out.to_vec();
            }
        }
        drop(state);
        if let Some(request_delay) = request_delay {
            hold_back(client, request_delay)?;
        }
        if is_delayed && has_request_soon(client)? {
            relay.state().has_overtaken_lock = true;
        }
        node.write_all(&request)?;
    };
    *answer_cut.lock().unwrap() = Some(if cut == Cut::InAnswer { HEADER_SIZE + 3 } else { 0 });
    let sent = match cut {
        Cut::BeforeRequest | Cut::Delay => 0,
        Cut::InRequest => request.len() - 1,
        _ => request.len(),
    };
    node.write_all(&request[..sent])?;
    if matches!(cut, Cut::BeforeAnswer | Cut::InAnswer | Cut::Silence) {
        // The end of the connection counts as an answer.
        let _ = answering.join().unwrap();
    }
    leave_node(node, relay, trap, (cut == Cut::Delay).then_some(request))?;
    if cut == Cut::Silence {
        let _ = io::copy(&mut client, &mut io::sink());
    }
    Ok(())
}

/// Closes the connection to the node after a cut, or keeps it for a trap, and runs the action of the cut.
fn leave_node(
    node: &TcpStream,
    relay: &Relay,
    trap: Option<Trap>,
    delayed: Option<Vec<u8>>,
) -> io::Result<()> {
    if let Some(trap) = trap {
        relay.state().orphans.push((node.try_clone()?, delayed.unwrap_or_default()));
        (trap.action)();
        return Ok(());
    }
    if let Some(request) = delayed {
        relay.state().delayed = request;
    }
    node.shutdown(Shutdown::Both)?;
    let meanwhile = relay.state().meanwhile.take();
    meanwhile.into_iter().for_each(|run| run());
    Ok(())
}
