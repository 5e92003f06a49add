//! Holds the database pages that one SQLite connection has most recently fetched from the cluster.
//!
//! After a cache miss, the client fetches a range of consecutive pages, which SQLite then reads one by one.
//! The process's shared page cache cannot be relied on to keep them: it may be too small, or may already hold
//! a newer version of the database than this connection's transaction reads. So each connection keeps its
//! last response in a [`FetchedPages`], and looks there before it fetches again.

use std::ops::Range;

use bytes::Bytes;

use crate::pages::{PAGE_SIZE, PageImage};
use crate::values::RoundTripError;
use crate::wire::response::Response;

/// Range of consecutive pages from one READ response.
#[derive(Default)]
pub(super) struct FetchedPages {
    pub(super) numbers: Range<u32>,
    images: Bytes,
}

impl FetchedPages {
    /// Decodes the response to a READ of the pages `asked`. The response may have fewer pages than were asked
    /// for, but must include the page `needed`.
    pub(super) fn decode(
        answer: Response,
        asked: &Range<u32>,
        needed: u32,
    ) -> Result<FetchedPages, RoundTripError> {
        let end = |images: &Bytes| asked.start.saturating_add((images.len() / PAGE_SIZE) as u32);
        match answer {
            Response::Pages(images) if (needed + 1..=asked.end).contains(&end(&images)) => {
                Ok(FetchedPages { numbers: asked.start..end(&images), images })
            }
            other => Err(RoundTripError::unexpected(&other)),
        }
    }

    pub(super) fn page(&self, number: u32) -> Option<&PageImage> {
        self.images.chunks(PAGE_SIZE).nth(number.checked_sub(self.numbers.start)? as usize)?.first_chunk()
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = (u32, &PageImage)> {
        self.numbers.clone().zip(self.images.chunks(PAGE_SIZE).filter_map(<[u8]>::first_chunk))
    }

    /// Frees the content of the pages. Their numbers are kept for prefetching, because a scan may continue in
    /// the next transaction.
    #[inline]
    pub(super) fn free(&mut self) {
        if !self.images.is_empty() {
            self.images = Bytes::new();
        }
    }
}
