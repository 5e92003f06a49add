//! Pages of the last READ of a session. The cache may be too small for them, or have a newer version.

use std::ops::Range;

use bytes::Bytes;

use crate::pages::{PAGE_SIZE, Page};
use crate::values::CallError;
use crate::wire::response::Response;

/// Consecutive pages.
#[derive(Default)]
pub(super) struct Fetched {
    pub(super) numbers: Range<u32>,
    images: Bytes,
}

impl Fetched {
    /// Takes the answer to a READ of the pages `asked`. It must reach at least the needed one.
    pub(super) fn decode(answer: Response, asked: &Range<u32>, needed: u32) -> Result<Fetched, CallError> {
        let end = |images: &Bytes| asked.start.saturating_add((images.len() / PAGE_SIZE) as u32);
        match answer {
            Response::Pages(images) if (needed + 1..=asked.end).contains(&end(&images)) => {
                Ok(Fetched { numbers: asked.start..end(&images), images })
            }
            other => Err(CallError::unexpected(&other)),
        }
    }

    pub(super) fn page(&self, number: u32) -> Option<&Page> {
        self.images.chunks(PAGE_SIZE).nth(number.checked_sub(self.numbers.start)? as usize)?.first_chunk()
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = (u32, &Page)> {
        self.numbers.clone().zip(self.images.chunks(PAGE_SIZE).filter_map(<[u8]>::first_chunk))
    }

    /// Drops the images. The numbers stay, because a scan may continue in the next transaction.
    #[inline]
    pub(super) fn free(&mut self) {
        if !self.images.is_empty() {
            self.images = Bytes::new();
        }
    }
}
