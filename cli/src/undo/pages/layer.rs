//! Represents a state of a database as the pages in which it differs from another state.
//!
//! A [`Layer`] has two uses. As a *snapshot*, it keeps a past state readable while its base moves on: the
//! old content of a page is copied into the layer just before the base overwrites it. As a *draft*, it takes
//! the writes of a transaction, and leaves its base unchanged.
//!
//! For example, a snapshot is taken at index 100, and commit 101 writes page 7. The snapshot then reads
//! page 7 from its own file, and every other page from the base.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use crate::backup::archive::{DatabasePage, PAGE_SIZE};
use crate::backup::temporary;

/// One state of a database. Page numbers start at 1.
pub trait Pages {
    /// Returns the number of pages, which is 0 for a deleted database.
    fn size(&self) -> u32;

    fn read(&self, number: u32, page: &mut DatabasePage) -> io::Result<()>;

    fn write(&self, _number: u32, _page: &DatabasePage) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }

    fn truncate(&self, _size: u32) {}
}

/// Returns the offset of the page with this position in a file, counted from 0.
pub fn offset_of(position: u32) -> u64 {
    u64::from(position) * PAGE_SIZE as u64
}

/// A state that differs from its base in some pages.
pub struct Layer {
    base: Rc<dyn Pages>,
    file: File,
    /// The page number of each page in `file`. A number repeats only after [`Layer::mark`].
    numbers: RefCell<Vec<u32>>,
    /// For each page in which the state differs from the base, its position in `file`.
    positions: RefCell<HashMap<u32, u32>>,
    size: Cell<u32>,
    /// The largest size of any marked state. No page beyond it needs to be preserved.
    largest_size: Cell<u32>,
}

/// A past state of the base, to which a snapshot can return.
#[derive(Clone, Copy)]
pub struct LayerMark {
    position: u32,
    size: u32,
}

impl Layer {
    /// Creates a layer that has the current state of `base`.
    pub fn over(base: Rc<dyn Pages>) -> io::Result<Layer> {
        Ok(Layer {
            size: Cell::new(base.size()),
            largest_size: Cell::new(base.size()),
            base,
            file: tempfile::tempfile().map_err(temporary::unwritable)?,
            numbers: RefCell::default(),
            positions: RefCell::default(),
        })
    }

    /// Copies a page from the base, which is about to overwrite it.
    pub fn preserve(&self, number: u32) -> io::Result<()> {
        if number > self.largest_size.get() || self.positions.borrow().contains_key(&number) {
            return Ok(());
        }
        let mut page = [0; PAGE_SIZE];
        self.base.read(number, &mut page)?;
        self.store(number, &page)
    }

    fn store(&self, number: u32, page: &DatabasePage) -> io::Result<()> {
        let mut numbers = self.numbers.borrow_mut();
        let position = *self.positions.borrow_mut().entry(number).or_insert_with(|| {
            numbers.push(number);
            numbers.len() as u32 - 1
        });
        self.file.write_all_at(page, offset_of(position))
    }

    /// Returns the numbers of the pages that may differ from the base, in ascending order.
    pub fn own_pages(&self) -> Vec<u32> {
        let mut numbers = Vec::from_iter(self.positions.borrow().keys().copied());
        numbers.sort_unstable();
        numbers
    }

    /// Gives the layer the current state of its base, and forgets all marks.
    pub fn reset(&self) {
        self.numbers.borrow_mut().clear();
        self.largest_size.set(0);
        self.mark();
    }

    /// Gives a snapshot the current state of its base, and returns a mark for that state. The states of
    /// earlier marks remain available.
    pub fn mark(&self) -> LayerMark {
        *self.positions.borrow_mut() = HashMap::new();
        self.size.set(self.base.size());
        self.largest_size.set(self.largest_size.get().max(self.size()));
        LayerMark { position: self.numbers.borrow().len() as u32, size: self.size() }
    }

    /// Gives a snapshot the state of `mark`. Each page has the first content that was preserved after it.
    pub fn return_to(&self, mark: LayerMark) {
        let mut positions = self.positions.borrow_mut();
        positions.clear();
        for (position, number) in (0..).zip(self.numbers.borrow().iter()).skip(mark.position as usize) {
            positions.entry(*number).or_insert(position);
        }
        self.size.set(mark.size);
    }
}

impl Pages for Layer {
    fn size(&self) -> u32 {
        self.size.get()
    }

    fn read(&self, number: u32, page: &mut DatabasePage) -> io::Result<()> {
        match self.positions.borrow().get(&number) {
            Some(position) => self.file.read_exact_at(page, offset_of(*position)),
            None => self.base.read(number, page),
        }
    }

    fn write(&self, number: u32, page: &DatabasePage) -> io::Result<()> {
        self.size.set(self.size().max(number));
        self.store(number, page)
    }

    fn truncate(&self, size: u32) {
        self.size.set(size);
    }
}
