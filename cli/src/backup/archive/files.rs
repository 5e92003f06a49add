//! Continuous backup of one database: how it is opened, and how files are added and removed.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::PathBuf;

use dqlite::tooling::census::ClusterId;
use lz4_flex::frame::BlockMode;

use super::contents::{Contents, Piece, Point, Untimed};
use super::digest::{Digest, PAGE_SIZE};
use super::piece::{CopyReader, PieceReader, PieceWriter, encoder};
use super::place::{Access, DATABASE, DATABASES, Place, at};
use crate::files::{create, remove};

/// Number of copied bytes between two syncs. A single one at the end would delay the log of a node on the
/// same disk.
const SYNC_SIZE: u64 = 4 << 20;
/// File of version 1 with the reason why the backup must not be continued.
const CLOSED: &str = "closed";
/// File that exists since a cluster with another history was met, until one with this history is.
const DIVERGED: &str = "diverged";
/// File with the id of the cluster that has this history.
const CLUSTER: &str = "cluster";

/// Files of the backup of one database.
pub struct Archive {
    pub(super) place: Place,
    /// Name of the database.
    pub database: String,
}

impl Archive {
    /// Opens the backup at this location to read it.
    pub fn open(location: &str) -> Result<Archive, String> {
        Archive::read(Place::open(location)?)
    }

    pub(super) fn read(place: Place) -> Result<Archive, String> {
        let location = &place.location;
        match place.text(DATABASE)? {
            Some(database) => Ok(Archive { place, database }),
            None if place.has(DATABASES) => Err(format!(
                "{location} has a backup of all databases. Name the folder of one, as in {}",
                place.shown("DATABASE")
            )),
            None => Err(format!("{location} is no continuous backup: it has no file {DATABASE:?}")),
        }
    }

    /// Opens the backup of this database to continue it, or begins a new one.
    pub fn write(location: &str, database: &str, access: Access) -> Result<Archive, String> {
        let place = Place::write(location, DATABASE, access, |place| {
            if let Some(reason) = place.text(CLOSED)? {
                return Err(reason);
            }
            match place.text(DATABASE)?.filter(|found| found != database) {
                // A mistyped name leaves a place without data, which may get another name.
                Some(found) if !Contents::of(place.list()?).files.is_empty() => {
                    Err(format!("{location} has a backup of {found:?}: use another place"))
                }
                _ => Ok(()),
            }
        })?;
        if place.text(DATABASE)?.as_deref() != Some(database) {
            place.add_text(DATABASE, database)?;
        }
        let archive = Archive { place, database: database.into() };
        archive.remove_incomplete();
        Ok(archive)
    }

    fn remove_incomplete(&self) {
        for name in ["changes.partial", "cluster.partial", "copy.partial", "copy.db.partial", "copy.db"] {
            remove(&self.path(name));
        }
    }

    /// Ends the writing: removes incomplete files, and lets the next writer begin without a wait.
    pub fn release(&self) {
        self.remove_incomplete();
        self.place.release();
    }

    /// Returns the directory or the URL.
    pub fn location(&self) -> &str {
        &self.place.location
    }

    /// Returns the version of the format.
    pub fn version(&self) -> u32 {
        self.place.version
    }

    /// Whether the last cluster that a writer has met had another history.
    pub fn has_diverged(&self) -> bool {
        self.place.has(DIVERGED) || self.place.has(CLOSED)
    }

    /// Notes for later writers that the cluster has another history, or with `None` that it has this one.
    pub fn set_diverged(&self, reason: Option<&str>) -> Result<(), String> {
        match reason {
            Some(reason) => self.place.add_text(DIVERGED, reason),
            None => self.place.remove(DIVERGED),
        }
    }

    /// Returns the id of the cluster, if the backup had one when it was opened.
    pub fn cluster(&self) -> Result<Option<ClusterId>, String> {
        let cluster = self.place.text(CLUSTER)?.map(|text| text.trim().parse()).transpose();
        let file = self.place.shown(CLUSTER);
        cluster.map_err(|_| format!("{file} is damaged: remove it, and the next backup writes it again"))
    }

    /// Records the id of the cluster.
    pub fn set_cluster(&self, cluster: ClusterId) -> Result<(), String> {
        self.place.add_text(CLUSTER, &format!("{cluster}\n"))
    }

    /// Returns the path of an incomplete file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.place.path(name)
    }

    /// Lists the copies and pieces.
    pub fn contents(&self) -> Result<Contents, String> {
        self.place.list().map(Contents::of)
    }

    /// Compresses a complete SQLite file, and adds it as a copy. Returns its digest.
    pub fn add_copy(&self, mut from: &File, point: Point) -> Result<Digest, String> {
        let partial = self.path("copy.partial");
        remove(&partial);
        let mut written = || -> io::Result<()> {
            from.rewind()?;
            let to = create(&partial)?;
            let mut encoder = encoder(&to, BlockMode::Independent);
            while io::copy(&mut from.take(SYNC_SIZE), &mut encoder)? > 0 {
                to.sync_data()?;
            }
            encoder.finish()?.flush()
        };
        let read_back = |file| {
            let mut reader = CopyReader::new(file);
            let mut digest = Digest::default();
            let mut page = [0; PAGE_SIZE];
            while reader.page(&mut page)? {
                digest.push(&page);
            }
            Ok(digest)
        };
        let written = written().map_err(at(partial.display()));
        let added = written.and_then(|()| self.place.add(&partial, &point.copy_name(), read_back));
        added.inspect_err(|_| remove(&partial))
    }

    /// Begins a piece after this index.
    pub fn begin_piece(&self, after: u64) -> Result<PieceWriter, String> {
        let path = self.path("changes.partial");
        PieceWriter::create(path.clone(), after).map_err(at(path.display()))
    }

    /// Stores a piece that has everything up to this point. `digest` is that of the database there.
    pub fn add_piece(&self, mut writer: PieceWriter, end: Point, digest: u64) -> Result<Piece, String> {
        let piece = writer.finish(end, digest).map_err(at(writer.path.display()))?;
        self.place.add(&writer.path, &piece.name(), |file| PieceReader::new(file, piece).check())?;
        Ok(piece)
    }

    /// Records a span without known times. Must be called before its transactions are stored.
    pub fn add_untimed(&self, span: Untimed) -> Result<(), String> {
        self.place.add_text(&span.name(), &format!("The backup has {span}\n"))
    }

    /// Removes a piece that another one covers.
    pub fn remove_piece(&self, piece: Piece) -> Result<(), String> {
        self.place.remove(&piece.name())
    }

    /// Removes what is not needed to restore any state since this time. Returns the number of files.
    pub fn prune(&self, since_ms: u64) -> Result<usize, String> {
        let names = self.contents()?.outdated(since_ms);
        names.iter().try_for_each(|name| self.place.remove(name))?;
        Ok(names.len())
    }
}
