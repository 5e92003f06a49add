//! Marks, by which an encrypted backup refuses the files of another one with the same key.
//!
//! The mark of a place is that of its file `database` or `databases`, and a set passes its own on to its
//! folders. A writer stores it there before it marks any other file. Files without a mark are accepted,
//! because 0.1 writes none, and so are all files while the place has none.

use std::io;

use anyhow::Result;

use super::contents::Contents;
use super::naming::{DATABASE, DATABASES};
use super::place::Place;
use crate::backup::encryption::{Mark, new_mark};

impl Place {
    /// Returns the mark for new files.
    pub fn mark(&self) -> Option<Mark> {
        *self.own_mark.lock()
    }

    /// Fails if the file with this name has the mark of another backup.
    pub(super) fn check_mark(&self, name: &str, found: Option<Mark>) -> io::Result<()> {
        let expected = self.set_mark.or(self.mark());
        if found.zip(expected).is_some_and(|(found, expected)| found != expected) {
            let is_set = self.set_mark.is_some() || self.has(DATABASES);
            let other = self.stored(if is_set { DATABASES } else { DATABASE });
            return Err(io::Error::other(format!(
                "it is of another backup than the file {other}: move the foreign one of them elsewhere"
            )));
        }
        if [DATABASE, DATABASES].contains(&name) {
            *self.own_mark.lock() = found.or(self.mark());
        }
        Ok(())
    }

    /// Whether the place is encrypted, and has no mark yet.
    pub(super) fn lacks_mark(&self) -> bool {
        self.key.is_some() && self.mark().is_none()
    }

    /// Stores the file [`DATABASE`] or [`DATABASES`]. If the place lacks a mark, it gets that of its set, or
    /// the one that `find` returns, or a new one.
    pub(super) fn add_kind(
        &self,
        kind: &str,
        text: &str,
        find: impl FnOnce() -> Result<Option<Mark>>,
    ) -> Result<()> {
        let former = self.mark();
        if self.lacks_mark() {
            let mark = match self.mark_of_set().filter(|_| kind == DATABASE) {
                Some(mark) => mark,
                None => Some(find()?.map_or_else(new_mark, Ok)?),
            };
            *self.own_mark.lock() = mark;
        }
        self.add_text(kind, text).inspect_err(|_| *self.own_mark.lock() = former)
    }

    /// Returns the mark of the set around the place, if there is such a set.
    fn mark_of_set(&self) -> Option<Option<Mark>> {
        if self.is_in_set {
            return Some(self.set_mark);
        }
        let list = self.storage.open(&format!("../{}", self.stored(DATABASES))).ok()?;
        Some(self.key?.open_text(DATABASES, list).ok()?.1)
    }

    /// Returns the mark of a backup of one database: that of its name, or else of its newest copy.
    pub(super) fn find_mark(&self) -> Result<Option<Mark>> {
        let Some(key) = self.key else { return Ok(None) };
        if self.text(DATABASE)?.is_some() {
            return Ok(self.mark());
        }
        let open = |name: String| key.open_file(&self.label(&name), self.storage.open(&self.stored(&name))?);
        let copies = Contents::of(self.list()?).copies;
        Ok(copies.iter().rev().find_map(|copy| open(copy.copy_name()).ok()?.1))
    }
}
