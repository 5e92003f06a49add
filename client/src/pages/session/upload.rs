//! Sends the changed database pages of one commit to the leader.
//!
//! A small transaction fits into a single COMMIT request. A large transaction is split into [PART
//! requests](crate::wire::commit_parts), which the leader collects and commits together when the last part
//! arrives.
//!
//! Each request ends with a checksum. The client runs inside an application's process, and the application
//! could write into the client's socket by mistake. Without the checksum, the leader would commit those bytes
//! as page content.
//!
//! This module makes one attempt. The caller reads the final response and decides about retries.

use std::ops::Range;

use crate::pages::CommitPages;
use crate::pages::channel::{PageChannel, SocketWait};
use crate::rules::page_commit::{AfterPart, after_part};
use crate::values::{Cause, RoundTripError};
use crate::wire::commit_parts::{CommitPart, PART_PAGES, WHOLE_COMMIT_PAGES_MAX};
use crate::wire::pages::{Checksum, PageCommit};
use crate::wire::token::FencingToken;

/// Sends one copy of a commit. Afterwards, the next response on the channel is the response to the whole
/// commit. `commit` has no page numbers, because each request gets its own from `pages`.
pub(super) fn send_commit(
    channel: &mut PageChannel,
    name: &[u8],
    token: Option<&FencingToken>,
    commit: &PageCommit,
    pages: &CommitPages<'_>,
    wait: SocketWait<'_>,
) -> Result<(), RoundTripError> {
    let total = pages.count();
    let with_numbers = |positions: Range<usize>| PageCommit {
        numbers: positions.map(|position| pages.number(position)).collect(),
        ..commit.clone()
    };
    if total <= WHOLE_COMMIT_PAGES_MAX {
        let whole = with_numbers(0..total);
        let checksum = whole.encode_head(name, token, &mut channel.out).expect("the commit is small");
        return send_images(channel, checksum, pages, 0..total, wait);
    }
    let mut start = 0;
    loop {
        let end = total.min(start + PART_PAGES);
        let part = CommitPart { offset: start as u32, total: total as u32, commit: with_numbers(start..end) };
        let checksum = part.encode_head(name, token, &mut channel.out).expect("a part is small");
        send_images(channel, checksum, pages, start..end, wait)?;
        if part.is_last() {
            return Ok(());
        }
        start = match after_part(channel.receive(wait))? {
            AfterPart::Next => end,
            AfterPart::Last => (total - 1) / PART_PAGES * PART_PAGES,
        };
    }
}

fn send_images(
    channel: &mut PageChannel,
    mut checksum: Checksum,
    pages: &CommitPages<'_>,
    positions: Range<usize>,
    wait: SocketWait<'_>,
) -> Result<(), RoundTripError> {
    let mut room = None;
    for position in positions {
        // An unreadable page leaves the request incomplete, so the connection must be closed.
        let page = pages.page(position, &mut room);
        let page = page.map_err(|error| RoundTripError::NotSent(Cause::Connection(error.message)))?;
        checksum.add(page);
        channel.add_page(page, wait)?;
    }
    channel.finish_request(&checksum.finish(), wait)
}
