//! The page client against real nodes. Its data is a counter in the last page of a large blob.

mod commits;
mod failures;
mod outcomes;
mod reads;
mod resumable;
mod round_trips;

use crate::support::*;
use std::net::SocketAddr;

use dqlite::internals::pages::{Error, PAGE_SIZE, PageImage, PageSession, TransactionView, UriOptions};

use crate::proxy::{self, Proxy};

const NAME: &str = "test.db";
const SCHEMA: &str = "BEGIN; CREATE TABLE IF NOT EXISTS other (n); CREATE TABLE IF NOT EXISTS big (b); \
    INSERT OR IGNORE INTO big (rowid, b) VALUES (1, zeroblob(1000000)); COMMIT";
/// Place of the counter in its page, after the number of the next page.
const COUNTER: usize = 4;
/// Code of a commit whose outcome is unknown, with the type that the errors of a page client have.
const LEADERSHIP_LOST: i32 = CODE_LEADERSHIP_LOST as i32;

/// Node that clients know by the address of its proxy.
struct Proxied {
    node: TestNode,
    proxy: Proxy,
}

impl Proxied {
    fn start() -> Proxied {
        let node = TestNode::new(1);
        let proxy = Proxy::to(node.address);
        let mut served = Proxied { node, proxy };
        served.run();
        served.node.open(NAME).exec(SCHEMA).unwrap();
        served
    }

    fn run(&mut self) {
        let raw = RawNode::create(1, &self.proxy.address.to_string(), self.node.directory.path()).unwrap();
        raw.set_bind_address(&self.node.address.to_string()).unwrap();
        raw.set_busy_timeout(60_000).unwrap();
        raw.set_snapshot_params(32, 8192, Default::default()).unwrap();
        raw.set_staging(true).unwrap();
        self.node.run(raw);
    }

    fn session(&self, query: &str) -> PageSession {
        session(&[self.proxy.address], query)
    }

    /// Commits a transaction that leaves the counter alone.
    fn write(&self) {
        write(self.node.address);
    }
}

fn write(node: SocketAddr) {
    RawClient::open_at(node, NAME).unwrap().exec("INSERT INTO other VALUES (1)").unwrap();
}

fn session(servers: &[SocketAddr], query: &str) -> PageSession {
    let servers: Vec<_> = servers.iter().map(SocketAddr::to_string).collect();
    let query = format!("{query}&servers={}&timeout={}", servers.join(","), max_wait().as_secs());
    let parameters = query.split('&').filter_map(|pair| pair.split_once('='));
    PageSession::open(&UriOptions::parse(NAME, parameters).unwrap()).unwrap()
}

fn page(session: &mut PageSession, number: u32) -> Result<PageImage, Error> {
    let mut page = [0; PAGE_SIZE];
    session.read(number, 0, &mut page).map(|()| page)
}

/// Reads the counter in a transaction.
fn counter(session: &mut PageSession) -> u8 {
    let size = session.begin_read().unwrap().size;
    let value = page(session, size).unwrap()[COUNTER];
    session.end();
    value
}

/// Begins a write transaction as SQLite does with a busy handler. Returns the page with the next count.
fn begin_write(session: &mut PageSession) -> (u32, PageImage) {
    assert!(session.wait_for_lock(max_wait()).unwrap());
    let size = session.begin_read().unwrap().size;
    session.lock().unwrap();
    let mut page = page(session, size).unwrap();
    page[COUNTER] += 1;
    (size, page)
}

fn commit(session: &mut PageSession, (size, page): (u32, PageImage)) -> Result<TransactionView, Error> {
    let committed = session.commit(size, &[(size, &page)]);
    session.end();
    committed
}

fn increment(session: &mut PageSession) -> Result<TransactionView, Error> {
    let written = begin_write(session);
    commit(session, written)
}

/// Increments the counter in a commit that also has the other pages, as they are.
fn increment_with_all_pages(session: &mut PageSession) {
    let (size, counted) = begin_write(session);
    let unchanged: Vec<_> = (2..size).map(|number| page(session, number).unwrap()).collect();
    let pages: Vec<_> = (2..).zip(unchanged.iter().chain([&counted])).collect();
    session.commit(size, &pages).unwrap();
    session.end();
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Error>, code: i32, words: &str) {
    let error = result.unwrap_err();
    assert!(error.code == code && error.message.contains(words), "{error:?}");
}
