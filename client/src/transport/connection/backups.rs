//! Implements the requests that a continuous backup sends on a connection to the leader.
//!
//! A *continuous backup* is a process that keeps fetching a database's new transactions and stores them
//! outside the cluster. It asks the leader for the pages that each transaction has changed. One transaction
//! may be too large for the memory of that process. So a response above 4 MiB can be decoded while it
//! arrives, with each page passed to a callback that writes it to a temporary file.
//!
//! The process also tells the leader how up to date the backup of each database is, so that the leader can
//! show this in its metrics. With many databases, one round trip for each report would be slow, so these
//! requests can be pipelined.

use std::io;
use std::time::Duration;

use bytes::Buf;
use dqlite_protocol::config::PAGE_SIZE;
use tokio::time::timeout;

use super::{DUMP_RECEIVE_SIZE, RequestPhase, ServerConnection, expect_unsupported, invalid, lost};
use crate::codec::Reader;
use crate::values::{Cause, RoundTripError};
use crate::wire::changes::{
    CHANGE_HEAD_SIZE, CHANGES_HEAD_SIZE, ChangesResponse, Position, decode_change_head,
};
use crate::wire::frame::{FrameHeader, HEADER_SIZE};
use crate::wire::request::Request;
use crate::wire::response::{Response, ResponseType};

/// Size in bytes above which a response is written to a temporary file instead of being held in memory.
const SPOOLED_SIZE: u64 = 4 << 20;

impl ServerConnection {
    /// Sends a request for changes, and returns the response. Returns `None` if the request allows
    /// transactions of any size and the response is large. The caller must then read the response with
    /// [`Self::spool_changes`].
    pub(crate) async fn changes(
        &mut self,
        request: &Request,
    ) -> Result<Option<ChangesResponse>, RoundTripError> {
        self.push(request)?;
        self.send(false).await?;
        let header = self.next_header().await?;
        let may_spool = matches!(request, Request::Changes { extras, .. } if extras.any_size);
        if may_spool && header.kind == ResponseType::Changes as u8 && header.body_size() > SPOOLED_SIZE {
            return Ok(None);
        }
        match self.response().await {
            Ok(Response::Changes(changes)) => Ok(Some(changes)),
            answer => {
                expect_unsupported(answer)?;
                let text = "changes need nodes of this library, and the leader runs C dqlite";
                Err(RoundTripError::Misuse(text.into()))
            }
        }
    }

    /// Reads a large response to a request for changes. Passes the content of each page to `spool`, except
    /// for page 1 of the database, which stays in the result. `silence_max` limits each wait for more bytes.
    pub(crate) async fn spool_changes(
        &mut self,
        silence_max: Duration,
        mut spool: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<ChangesResponse, RoundTripError> {
        let mut remaining = self.next_header().await?.body_size();
        let mut claim = |size: u64| {
            remaining = remaining.checked_sub(size).ok_or_else(|| invalid("its changes are too long"))?;
            Ok::<_, RoundTripError>(remaining)
        };
        self.received.advance(HEADER_SIZE);
        claim(CHANGES_HEAD_SIZE as u64)?;
        self.await_bytes(CHANGES_HEAD_SIZE, silence_max).await?;
        let position = Position { index: self.received.get_u64_le(), term: self.received.get_u64_le() };
        let mut changes = Vec::new();
        for _ in 0..self.received.get_u64_le() {
            self.await_bytes(CHANGE_HEAD_SIZE, silence_max).await?;
            let pages = (&self.received[CHANGE_HEAD_SIZE - 8..]).get_u64_le();
            claim(pages.saturating_mul(8 + PAGE_SIZE as u64).saturating_add(CHANGE_HEAD_SIZE as u64))?;
            let head_size = CHANGE_HEAD_SIZE + 8 * pages as usize;
            self.await_bytes(head_size, silence_max).await?;
            let head = self.received.split_to(head_size).freeze();
            let mut change = decode_change_head(&mut Reader::new(head)).map_err(invalid)?;
            for (number, content) in &mut change.pages {
                self.await_bytes(PAGE_SIZE, silence_max).await?;
                let page = &self.received[..PAGE_SIZE];
                match number {
                    1 => *content = page.to_vec().into(),
                    _ => spool(page).map_err(|error| {
                        RoundTripError::Misuse(format!("cannot spool a large transaction: {error}"))
                    })?,
                }
                self.received.advance(PAGE_SIZE);
            }
            changes.push(change);
        }
        if claim(0)? > 0 {
            return Err(invalid("its changes are too short"));
        }
        self.phase = RequestPhase::Ready;
        Ok(ChangesResponse { position, changes, databases: None, has_backlog: false })
    }

    /// Sends all requests before it reads any response, and fails if one of them is refused. The responses
    /// must be small enough to fit into the socket buffers together.
    pub(crate) async fn call_all(&mut self, requests: &[Request]) -> Result<(), RoundTripError> {
        for request in requests {
            self.push(request)?;
        }
        self.send(false).await?;
        for _ in requests {
            self.response().await?;
        }
        Ok(())
    }

    /// Waits for the header of the next response, and returns it without consuming it.
    pub(super) async fn next_header(&mut self) -> Result<FrameHeader, RoundTripError> {
        loop {
            match self.received.first_chunk() {
                Some(header) => return Ok(FrameHeader::decode(*header)),
                None => self.fill(HEADER_SIZE).await.map_err(|error| lost(&error))?,
            }
        }
    }

    async fn await_bytes(&mut self, size: usize, silence_max: Duration) -> Result<(), RoundTripError> {
        while self.received.len() < size {
            self.received.reserve(DUMP_RECEIVE_SIZE);
            let filled =
                timeout(silence_max, self.fill(1)).await.map_err(|_| RoundTripError::Lost(Cause::Timeout))?;
            filled.map_err(|error| lost(&error))?;
        }
        Ok(())
    }
}
