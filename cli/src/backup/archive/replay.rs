//! States of a continuous backup, computed from a copy and the pieces after it. The digest is computed on
//! the way, and must be the one that each piece has recorded.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Seek, Write};
use std::os::unix::fs::FileExt;

use anyhow::{Result, anyhow};

use super::contents::{Contents, Piece, Plan, Point, Target};
use super::digest::{Digest, DigestChange, PAGE_SIZE};
use super::files::Archive;
use super::piece::{CopyReader, PieceReader};
use super::place::at;
use crate::backup::encryption::Plaintext;
use crate::error::render;

/// Number of older copies that are tried if a newer one is damaged.
const FALLBACKS_MAX: usize = 3;
/// Number of times that a piece is looked for which a running backup keeps replacing.
const REPLACEMENTS_MAX: u32 = 3;

/// Reason why a state cannot be computed.
#[derive(Debug)]
pub enum Unreadable {
    /// A file of the backup is missing or wrong. The text names it.
    Damaged(anyhow::Error),
    /// The storage does not answer, or the result cannot be written.
    Failed(anyhow::Error),
}

impl From<Unreadable> for anyhow::Error {
    fn from(unreadable: Unreadable) -> anyhow::Error {
        let (Unreadable::Damaged(error) | Unreadable::Failed(error)) = unreadable;
        error
    }
}

fn unwritable(error: io::Error) -> Unreadable {
    Unreadable::Failed(anyhow!(error).context("cannot write the state"))
}

/// State that was written into a file.
#[derive(Debug, Clone, Copy)]
pub struct Restored {
    /// Index of the last transaction in it, or of the copy if there was none after it.
    pub index: u64,
    /// Time by which that was committed.
    pub time_ms: u64,
    /// Digest of the database, as in the table `dqlite_digests` of the servers.
    pub digest: u64,
    /// Time up to which the backup knows the history. It is earlier than the wanted time if the backup ends
    /// there.
    pub known_ms: u64,
    /// Whether the last transaction in it has deleted the database.
    pub is_deleted: bool,
}

impl Restored {
    /// Says how to get the database if this state is that after its deletion.
    pub fn tell_deletion(&self) {
        if self.is_deleted {
            let index = self.index;
            let last = index - 1;
            eprintln!("This state is empty: index {index} has deleted the database. --index {last} has it");
        }
    }
}

/// State that is being computed.
pub(super) struct Replay<'a> {
    archive: &'a Archive,
    /// Index up to which the digest has all changes.
    pub reached: u64,
    pub digest: Digest,
    /// File that gets the wanted state, until a change after that state is met.
    out: Option<(&'a File, Target)>,
    /// State in the file.
    written: Restored,
    /// Digests that other copies have, with their names, by index and time.
    pub copies: BTreeMap<(u64, u64), (u64, String)>,
}

impl Archive {
    fn open_file(&self, name: &str) -> Result<Plaintext, Unreadable> {
        let place = self.place.shown(name);
        let file = self.place.storage.open(&self.place.stored(name)).map_err(|error| match error.kind() {
            ErrorKind::NotFound => Unreadable::Damaged(anyhow!("{place} is missing")),
            _ => Unreadable::Failed(at(&place)(error)),
        })?;
        self.place.plaintext(name, file).map_err(|error| Unreadable::Damaged(at(&place)(error)))
    }

    /// Opens a piece, or the longer one by which a running backup has replaced it since it was listed.
    pub(super) fn open_piece(&self, mut piece: Piece) -> Result<(Piece, PieceReader), Unreadable> {
        let mut opened = self.open_file(&piece.name());
        for _ in 0..REPLACEMENTS_MAX {
            let Err(Unreadable::Damaged(_)) = opened else { break };
            let pieces = self.contents().map_err(Unreadable::Failed)?.pieces;
            let covers = |other: &Piece| other.after == piece.after && other.end.order() > piece.end.order();
            let Some(longer) = pieces.into_iter().find(covers) else { break };
            piece = longer;
            opened = self.open_file(&longer.name());
        }
        Ok((piece, PieceReader::new(opened?, piece)))
    }

    pub(super) fn damaged(&self, name: &str) -> impl Fn(io::Error) -> Unreadable + use<> {
        let place = self.place.shown(name);
        move |error| Unreadable::Damaged(anyhow!(error).context(format!("{place} is damaged")))
    }

    /// Writes the database into a file as it was. If the nearest copy is damaged, begins with an older one.
    pub fn restore(&self, contents: &Contents, target: Target, file: &File) -> Result<Restored> {
        let mut plan = contents.plan(target)?;
        let nearest = plan.copy;
        let end = plan.end;
        let older = contents.copies.iter().rev().filter(|copy| copy.order() < nearest.order());
        let plans = older.take(FALLBACKS_MAX).map(|copy| contents.follow(*copy, target));
        let mut fallbacks = plans.filter(|plan| plan.end.index() >= end.index());
        let mut replay = loop {
            let problem = match Replay::begin(self, plan.copy, Some((file, target))) {
                Err(Unreadable::Damaged(problem)) => problem,
                begun => break begun?,
            };
            let Some(fallback) = fallbacks.next() else { return Err(problem) };
            plan = fallback;
            eprintln!("{}. An older copy takes its place", render(&problem));
        };
        plan.pieces.iter().try_for_each(|piece| replay.apply(*piece))?;
        Ok(Restored { known_ms: end.time_ms, ..replay.written })
    }

    /// Returns the digest at the end of a plan.
    pub fn digest(&self, plan: &Plan) -> Result<Digest, Unreadable> {
        let mut replay = Replay::begin(self, plan.copy, None)?;
        plan.pieces.iter().try_for_each(|piece| replay.apply(*piece))?;
        Ok(replay.digest)
    }
}

impl<'a> Replay<'a> {
    /// Reads a copy.
    pub fn begin(
        archive: &'a Archive,
        copy: Point,
        out: Option<(&'a File, Target)>,
    ) -> Result<Self, Unreadable> {
        let name = copy.copy_name();
        let mut reader = CopyReader::new(archive.open_file(&name)?);
        let damaged = archive.damaged(&name);
        let mut writer = None;
        if let Some((mut file, _)) = out {
            file.set_len(0).and_then(|()| file.rewind()).map_err(unwritable)?;
            writer = Some(BufWriter::with_capacity(64 * PAGE_SIZE, file));
        }
        let mut digest = Digest::default();
        let mut page = [0; PAGE_SIZE];
        while reader.page(&mut page).map_err(&damaged)? {
            digest.push(&page);
            writer.iter_mut().try_for_each(|writer| writer.write_all(&page)).map_err(unwritable)?;
        }
        writer.iter_mut().try_for_each(Write::flush).map_err(unwritable)?;
        let index = copy.index();
        let time_ms = copy.time_ms;
        let written = Restored { index, time_ms, digest: digest.sum(), known_ms: time_ms, is_deleted: false };
        let copies = BTreeMap::new();
        Ok(Replay { archive, reached: index, digest, out, written, copies })
    }

    /// Applies a piece that begins at the reached index or before it, and ends there or after it. The digest
    /// gets all its changes, also those after the wanted state, because only the end can be checked.
    pub fn apply(&mut self, piece: Piece) -> Result<(), Unreadable> {
        let (piece, mut reader) = self.archive.open_piece(piece)?;
        let damaged = self.archive.damaged(&piece.name());
        let mut page = [0; PAGE_SIZE];
        while let Some(head) = reader.change().map_err(&damaged)? {
            if head.index <= self.reached {
                head.numbers.iter().try_for_each(|_| reader.page(&mut page)).map_err(&damaged)?;
                continue;
            }
            self.reach(head.index - 1)?;
            self.out = self.out.filter(|(_, target)| target.includes(head.index, head.time_ms));
            let mut step = DigestChange::new(head.index);
            let mut size = self.digest.size();
            for number in head.numbers {
                reader.page(&mut page).map_err(&damaged)?;
                step.write(number, &page);
                if let Some((file, _)) = self.out {
                    let offset = (u64::from(number) - 1) * PAGE_SIZE as u64;
                    file.write_all_at(&page, offset).map_err(unwritable)?;
                    size = size.max(offset + PAGE_SIZE as u64);
                }
            }
            self.digest.apply(&step);
            self.reached = head.index;
            if let Some((file, _)) = self.out {
                if size != self.digest.size() {
                    file.set_len(self.digest.size()).map_err(unwritable)?;
                }
                let index = head.index;
                let time_ms = head.time_ms;
                let digest = self.digest.sum();
                let is_deleted = self.digest.reported().is_none();
                self.written = Restored { index, time_ms, digest, known_ms: time_ms, is_deleted };
            }
        }
        let recorded = reader.finish().map_err(&damaged)?;
        if piece.end.index() >= self.reached && recorded.is_some_and(|digest| digest != self.digest.sum()) {
            return Err(damaged(io::Error::other("it does not continue the history of the files before it")));
        }
        self.reach(piece.end.index().max(self.reached))
    }

    /// Notes that nothing has changed up to this index, and compares with the copies up to there.
    fn reach(&mut self, index: u64) -> Result<(), Unreadable> {
        self.reached = index;
        while let Some(first) = self.copies.first_entry().filter(|first| first.key().0 <= index) {
            let (digest, name) = first.remove();
            if digest != self.digest.sum() {
                let problem = "it is not the state that the files before it lead to";
                return Err(self.archive.damaged(&name)(io::Error::other(problem)));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "replay_test.rs"]
mod tests;
