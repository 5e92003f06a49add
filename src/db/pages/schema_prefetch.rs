//! Sends a database's schema pages to a client whose cache is empty, before the client asks for them.
//!
//! A *[page client]* runs its own SQLite and fetches database pages from the cluster on demand. SQLite reads
//! the whole schema before its first statement. The schema's pages are scattered over the file, so a newly
//! started client would pay a network round trip for each of them. The client's first request asks for the
//! current version of the database anyway, so the server adds the schema pages to that reply.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use std::collections::BTreeMap;

use super::schema::read_schema;
use super::{IMAGES_MAX, PageConnection};
use crate::config::PAGE_SIZE;
use crate::wire::pages::{Changed, Version, VersionResponse, Wants};

/// Number of pages that a new TCP connection sends without waiting for an acknowledgement.
const FIRST_FLIGHT_PAGES: u32 = 3;

impl PageConnection {
    /// Adds the pages of the schema to a reply that invalidates the client's whole cache, if the client wants
    /// them.
    ///
    /// If the schema takes fewer than [`FIRST_FLIGHT_PAGES`], the rest is filled with the pages after page 1,
    /// which are the root pages of the first tables.
    pub fn add_first_pages(&self, current: &mut VersionResponse, wants: Wants) {
        if !wants.first_pages || current.changed != Changed::All {
            return;
        }
        let Version { index, digest } = current.version;
        let mut pages = BTreeMap::new();
        let mut add = |number: u32, pages_max: usize| {
            if pages.len() >= pages_max {
                return None;
            }
            let page = self.database.vfs.pages_at(index, digest, number, 1)?.pop()?;
            let image = *page.read(&mut [0; PAGE_SIZE]).ok()?;
            pages.insert(number, image.to_vec());
            Some(image)
        };
        read_schema(|number| add(number, IMAGES_MAX));
        for number in 2..=FIRST_FLIGHT_PAGES {
            add(number, FIRST_FLIGHT_PAGES as usize);
        }
        let (numbers, images): (_, Vec<_>) = pages.into_iter().unzip();
        current.first_pages = numbers;
        current.images = images.concat().into();
    }
}
