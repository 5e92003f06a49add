//! Sends the changed database pages of one commit to the leader.
//!
//! A small transaction fits into a single COMMIT request. A large transaction is split into [PART
//! requests](crate::wire::commit_parts), which the leader collects and commits together when the last part
//! arrives. If the leader is too old to know PART, the client falls back to one COMMIT.
//!
//! Each request ends with a checksum. The client runs inside an application's process, and the application
//! could write into the client's socket by mistake. Without the checksum, the leader would commit those bytes
//! as page content.
//!
//! This module makes one attempt. The caller reads the final response and decides about retries.

use crate::pages::PageImage;
use crate::pages::channel::{PageChannel, SocketWait};
use crate::rules::page_commit::{AfterPart, after_part};
use crate::values::RoundTripError;
use crate::wire::commit_parts::CommitPart;
use crate::wire::pages::{Checksum, PageCommit};
use crate::wire::token::FencingToken;

/// Sends one copy of a commit. Afterwards, the next response on the channel is the response to the whole
/// commit.
pub(super) fn send_commit(
    channel: &mut PageChannel,
    name: &[u8],
    token: Option<&FencingToken>,
    commit: &PageCommit,
    pages: &[(u32, &PageImage)],
    wait: SocketWait<'_>,
) -> Result<(), RoundTripError> {
    let parts = commit.parts();
    let mut next = 0;
    while let Some(part) = parts.get(next) {
        send_part(channel, name, token, part, pages, wait)?;
        if part.is_last() {
            return Ok(());
        }
        match after_part(part, channel.receive(wait))? {
            AfterPart::Next => next += 1,
            AfterPart::Last => next = parts.len() - 1,
            AfterPart::Whole => break,
        }
    }
    let checksum = commit.encode_head(name, token, &mut channel.out).expect("the size is checked");
    send_images(channel, checksum, pages, wait)
}

fn send_part(
    channel: &mut PageChannel,
    name: &[u8],
    token: Option<&FencingToken>,
    part: &CommitPart,
    pages: &[(u32, &PageImage)],
    wait: SocketWait<'_>,
) -> Result<(), RoundTripError> {
    let checksum = part.encode_head(name, token, &mut channel.out).expect("a part is small");
    send_images(channel, checksum, &pages[part.offset as usize..][..part.commit.numbers.len()], wait)
}

fn send_images(
    channel: &mut PageChannel,
    mut checksum: Checksum,
    pages: &[(u32, &PageImage)],
    wait: SocketWait<'_>,
) -> Result<(), RoundTripError> {
    for (_, page) in pages {
        checksum.add(page);
    }
    channel.send_pages(pages, &checksum.finish(), wait)
}
