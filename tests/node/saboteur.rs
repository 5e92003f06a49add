//! Proxy between a client of this crate and its nodes, which breaks connections at chosen requests.

use crate::support::*;
use dqlite::Dialer;
use dqlite::internals::wire::frame::HEADER_SIZE;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// Fate of a request. The node learns that its client is gone only when the next statement is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The request stays in the proxy until then, and the client is disconnected.
    Delay,
    /// The node gets the request, and the client is disconnected at the same moment.
    Cut,
    /// The client is disconnected instead of getting the answer.
    LoseAnswer,
    /// The client gets no answer and stays connected, as with a node that is stopped.
    Silence,
}

type Action = Box<dyn FnOnce() + Send>;

struct Trap {
    is_for: Box<dyn FnMut(&Request) -> bool + Send>,
    fault: Fault,
    /// Runs before the client notices the fault, and after the node has answered if the fault lets it.
    action: Action,
}

#[derive(Default)]
struct State {
    /// Traps, of which only the first one is armed.
    traps: VecDeque<Trap>,
    /// Connections to nodes whose clients are gone, each with the request that it has not delivered.
    orphans: Vec<(TcpStream, Vec<u8>)>,
}

#[derive(Clone, Default)]
pub struct Saboteur {
    state: Arc<Mutex<State>>,
    /// Whether the nodes seem not to know OUTCOME, like C dqlite and early 0.1.0.
    pub hides_outcomes: Arc<AtomicBool>,
    /// Whether OUTCOME never reaches a node, as if there were no leader.
    pub drops_questions: Arc<AtomicBool>,
    /// Whether that has happened.
    pub has_dropped_question: Arc<AtomicBool>,
}

/// Whether a request executes SQL.
pub fn executes(request: &Request) -> bool {
    matches!(request, Request::Exec(_) | Request::ExecSql(_) | Request::Query(_) | Request::QuerySql(_))
}

/// Returns a condition for the request of a kind with this number, counted from 1.
pub fn nth(mut number: usize, kind: fn(&Request) -> bool) -> impl FnMut(&Request) -> bool + Send {
    move |request| {
        number -= usize::from(kind(request));
        number == 0
    }
}

impl Saboteur {
    pub fn dialer(&self) -> Dialer {
        let saboteur = self.clone();
        Dialer::new(move |address: String| {
            let saboteur = saboteur.clone();
            async move {
                let (near, far) = UnixStream::pair()?;
                let node = TcpStream::connect(address)?;
                node.set_nodelay(true)?;
                std::thread::spawn(move || {
                    if saboteur.relay(&far, &node).is_err() {
                        let _ = node.shutdown(Shutdown::Both);
                    }
                });
                near.set_nonblocking(true)?;
                tokio::net::UnixStream::from_std(near)
            }
        })
    }

    /// Sets a trap, which is armed when the earlier ones have gone off.
    pub fn trap(
        &self,
        is_for: impl FnMut(&Request) -> bool + Send + 'static,
        fault: Fault,
        action: impl FnOnce() + Send + 'static,
    ) {
        let trap = Trap { is_for: Box::new(is_for), fault, action: Box::new(action) };
        self.state.lock().unwrap().traps.push_back(trap);
    }

    /// Removes the traps, and returns whether all have gone off.
    pub fn disarm(&self) -> bool {
        self.state.lock().unwrap().traps.drain(..).count() == 0
    }

    /// Delivers the delayed requests, and waits until the nodes have closed those connections.
    pub fn deliver_late(&self) {
        let orphans = std::mem::take(&mut self.state.lock().unwrap().orphans);
        for (mut node, request) in orphans {
            // The node may have closed the connection already.
            let _ = node.write_all(&request).and_then(|()| node.shutdown(Shutdown::Write));
            let _ = io::copy(&mut node, &mut io::sink());
        }
    }

    /// Passes requests on, until the client disconnects or a trap takes the connection to the node.
    fn relay(&self, client: &UnixStream, mut node: &TcpStream) -> io::Result<()> {
        let sprung = Arc::new(Mutex::new(None));
        let from = node.try_clone()?;
        let to = client.try_clone()?;
        let answered = sprung.clone();
        std::thread::spawn(move || relay_answers(from, to, &answered));
        io::copy(&mut client.take(8), &mut node)?;
        loop {
            let (request, mut frame) = read_request(client)?;
            if matches!(request, Request::Outcome(_)) && self.hides_outcomes.load(Ordering::SeqCst) {
                frame[HEADER_SIZE] ^= 0x55;
            }
            if matches!(request, Request::Outcome(_)) && self.drops_questions.load(Ordering::SeqCst) {
                self.has_dropped_question.store(true, Ordering::SeqCst);
                continue;
            }
            if executes(&request) {
                self.deliver_late();
            }
            let mut state = self.state.lock().unwrap();
            // The request `Patience` has no answer that could be lost.
            let is_answered = !matches!(request, Request::Patience { .. });
            let Some(trap) = state.traps.pop_front_if(|trap| is_answered && (trap.is_for)(&request)) else {
                drop(state);
                node.write_all(&frame)?;
                continue;
            };
            let late = if trap.fault == Fault::Delay { frame.split_off(0) } else { Vec::new() };
            state.orphans.push((node.try_clone()?, late));
            drop(state);
            if matches!(trap.fault, Fault::LoseAnswer | Fault::Silence) {
                *sprung.lock().unwrap() = Some(trap);
                return node.write_all(&frame);
            }
            (trap.action)();
            client.shutdown(Shutdown::Both)?;
            return node.write_all(&frame);
        }
    }
}

fn read_request(client: &UnixStream) -> io::Result<(Request, Vec<u8>)> {
    let (header, frame) = read_frame(client)?;
    Ok((Request::decode(header, frame[HEADER_SIZE..].to_vec().into()).unwrap(), frame))
}

/// Passes answers on, until the one for which a trap was sprung.
fn relay_answers(mut node: TcpStream, mut client: UnixStream, sprung: &Mutex<Option<Trap>>) {
    let mut buffer = vec![0; 1 << 16];
    loop {
        let size = node.read(&mut buffer).unwrap_or(0);
        let trap = sprung.lock().unwrap().take();
        if let Some(Trap { fault, action, .. }) = trap {
            action();
            if fault == Fault::Silence {
                let _ = io::copy(&mut client, &mut io::sink());
            }
            break;
        }
        if size == 0 || client.write_all(&buffer[..size]).is_err() {
            break;
        }
    }
    let _ = client.shutdown(Shutdown::Both);
}
