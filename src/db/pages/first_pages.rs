//! Pages that come with a version for a client whose cache is empty. SQLite reads the whole schema before its
//! first statement, and would pay a round trip for each of these scattered pages.

use std::collections::BTreeMap;

use super::schema::read_schema;
use super::{IMAGES_MAX, PageConnection};
use crate::config::PAGE_SIZE;
use crate::wire::pages::{Changed, Current, Version, Wants};

/// Number of pages that a new TCP connection sends without waiting for an acknowledgement.
const FIRST_FLIGHT_PAGES: u32 = 3;

impl PageConnection {
    /// Adds the pages of the schema to a response that empties the cache, if the client wants them. A small
    /// schema leaves room for the roots of the first tables, which follow page 1.
    pub fn add_first_pages(&self, current: &mut Current, wants: Wants) {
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
