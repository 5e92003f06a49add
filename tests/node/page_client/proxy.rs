//! Proxy in front of a node, which counts the requests of page clients and spoils chosen ones.

use crate::support::*;
use dqlite::internals::wire::response::ClusterFormat;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Bytes, BytesMut};
use dqlite::internals::wire::frame::HEADER_SIZE;
use dqlite::internals::wire::pages::{Operation, PageRequest};

/// Fate of a COMMIT. Each one ends the connection of the client without an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    BeforeRequest,
    InRequest,
    /// The node gets the request, and the connection ends while it commits.
    AfterRequest,
    BeforeAnswer,
    InAnswer,
    /// The request stays in [`State::delayed`].
    Delay,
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
    /// Fates of the next COMMITs.
    pub cuts: VecDeque<Cut>,
    /// Function that runs after the next cut, before the client notices it.
    pub meanwhile: Option<Box<dyn FnOnce() + Send>>,
    pub delayed: Vec<u8>,
    /// Number of further COMMITs that get a line of text into their last page.
    pub stray_lines: usize,
    pub old: Option<Old>,
    /// Whether every connection ends at its next request.
    pub is_down: bool,
    /// Whether the next request of a page client is dropped, and its connection stays open.
    pub swallows: bool,
    /// Time by which the next request of a page client is late. It is lost if the client closes meanwhile.
    pub lateness: Option<Duration>,
    /// Whether the answers on a connection end with the first lease, so that it is never recalled.
    pub keeps_leases: bool,
    /// Whether a client has got such a lease.
    pub has_kept_lease: bool,
    /// Whether a LOCK or VERSION is forwarded only when the next request follows it, or after a moment.
    pub delays_locks: bool,
    /// Whether a request has followed such a LOCK, whose client had no answer.
    pub has_overtaken_lock: bool,
}

pub struct Proxy {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
    is_dropped: Arc<AtomicBool>,
}

impl Proxy {
    pub fn to(node: SocketAddr) -> Proxy {
        let address = free_address();
        let listener = TcpListener::bind(address).unwrap();
        let proxy = Proxy { address, state: Arc::default(), is_dropped: Arc::default() };
        let state = proxy.state.clone();
        let is_dropped = proxy.is_dropped.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !is_dropped.load(Ordering::SeqCst)) {
                let state = state.clone();
                std::thread::spawn(move || {
                    let Ok(node) = TcpStream::connect(node) else { return };
                    let _ = forward(&client, &node, &state);
                    let _ = [client, node].map(|stream| stream.shutdown(Shutdown::Both));
                });
            }
        });
        proxy
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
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
    state: &Mutex<State>,
) -> io::Result<()> {
    loop {
        let (header, answer) = read_frame(node).inspect_err(|_| drop(client.shutdown(Shutdown::Read)))?;
        match *cut.lock().unwrap() {
            Some(size) => return client.write_all(&answer[..size]),
            None => client.write_all(&answer)?,
        }
        let mut state = state.lock().unwrap();
        let decode = || Response::decode(header, answer[HEADER_SIZE..].to_vec().into(), ClusterFormat::V1);
        if state.keeps_leases && matches!(decode(), Ok(Response::Version(current)) if current.lease_us > 0) {
            state.has_kept_lease = true;
            return Ok(());
        }
    }
}

fn has_request_soon(client: &TcpStream) -> io::Result<bool> {
    client.set_read_timeout(Some(Duration::from_millis(10)))?;
    let has_request = matches!(client.peek(&mut [0]), Ok(1));
    client.set_read_timeout(None).map(|()| has_request)
}

fn forward(mut client: &TcpStream, mut node: &TcpStream, state: &Arc<Mutex<State>>) -> io::Result<()> {
    [client, node].iter().try_for_each(|stream| stream.set_nodelay(true))?;
    let mut protocol = [0; 8];
    client.read_exact(&mut protocol)?;
    node.write_all(&protocol)?;
    let answer_cut = Arc::new(Mutex::new(None));
    let from = node.try_clone()?;
    let to = client.try_clone()?;
    let cut = answer_cut.clone();
    let shared = state.clone();
    let answering = std::thread::spawn(move || answer(&from, &to, &cut, &shared));
    let shared_state = state;
    let (cut, request) = loop {
        let (header, mut request) = read_frame(client)?;
        let mut state = state.lock().unwrap();
        if state.is_down {
            return Ok(());
        }
        let body = Bytes::copy_from_slice(&request[HEADER_SIZE..]);
        let mut is_delayed = false;
        let mut lateness = None;
        if let Ok(Request::Pages(PageRequest { mut operation, .. })) = Request::decode(header, body) {
            is_delayed =
                state.delays_locks && matches!(operation, Operation::Lock { .. } | Operation::Version { .. });
            lateness = state.lateness.take();
            let mut cut = None;
            if let Operation::Commit(commit) = &mut operation {
                commit.images = Bytes::new();
                cut = state.cuts.pop_front();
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
                break (cut, request);
            }
            if let Some(old) = state.old {
                let mut out = BytesMut::new();
                let format = if matches!(old, Old::Servers) { 1 } else { 77 };
                Request::Cluster { format }.encode(&mut out).unwrap();
                request = out.to_vec();
            }
        }
        drop(state);
        if let Some(lateness) = lateness {
            std::thread::sleep(lateness);
            client.set_read_timeout(Some(Duration::from_millis(1)))?;
            if matches!(client.peek(&mut [0]), Ok(0)) {
                return Ok(());
            }
            client.set_read_timeout(None)?;
        }
        if is_delayed && has_request_soon(client)? {
            shared_state.lock().unwrap().has_overtaken_lock = true;
        }
        node.write_all(&request)?;
    };
    *answer_cut.lock().unwrap() = Some(if cut == Cut::InAnswer { HEADER_SIZE + 3 } else { 0 });
    match cut {
        Cut::BeforeRequest => {}
        Cut::InRequest => node.write_all(&request[..request.len() - 1])?,
        Cut::Delay => state.lock().unwrap().delayed = request,
        Cut::AfterRequest => node.write_all(&request)?,
        Cut::BeforeAnswer | Cut::InAnswer => {
            node.write_all(&request)?;
            answering.join().unwrap()?;
        }
    }
    node.shutdown(Shutdown::Both)?;
    let meanwhile = state.lock().unwrap().meanwhile.take();
    meanwhile.into_iter().for_each(|run| run());
    Ok(())
}
