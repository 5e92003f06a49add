//! Continuous backup of one database: how it is opened, and how files are added and removed.

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::path::PathBuf;

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::census::ClusterId;
use lz4_flex::frame::BlockMode;

use super::contents::{Contents, Piece, Point, Progress, Target, Untimed};
use super::digest::{Digest, PAGE_SIZE};
use super::naming::{CLOSED, CLUSTER, CREATED, DATABASE, DIVERGED};
use super::piece::{CopyReader, PieceReader, PieceWriter, encoder};
use super::place::{Access, Place, at};
use super::progress::{SINGLE_NOTE, SetProgress};
use crate::backup::encryption::Sink;
use crate::backup::partial::Partial;
use crate::backup::storage::{LOCK, temporary};
use crate::files::{create, remove};
use crate::output::print_warning;

/// Number of copied bytes between two syncs. A single one at the end would delay the log of a node on the
/// same disk.
const SYNC_SIZE: u64 = 4 << 20;
/// Content of [`CLOSED`] in a folder of a backup of all databases in a bucket, while that runs. A writer of
/// 0.1.0 would take the folder's lease for expired, and is refused with this text instead.
const IN_SET: &str = "another backup is writing to this folder, as a part of all databases. If that one has \
    ended, use its release, or remove the file \"closed\"";

/// Files of the backup of one database.
pub struct Archive {
    pub(super) place: Place,
    /// Whether it is of version 1 and must not be continued.
    is_closed: bool,
    /// Progress that the last writer had noted when the backup was opened.
    note: Option<Progress>,
}

impl Archive {
    /// Reads the small files of an open place. `set` has the progress of a set around it, if that is read.
    /// If the file with the name of the database is lost, the place must know that name.
    pub(super) fn read(mut place: Place, set: Option<&SetProgress>) -> Result<Archive> {
        let location = &place.location;
        match place.text(DATABASE)? {
            Some(database) => place.database = database,
            None if place.is_empty() => {
                bail!("{location} is no continuous backup: nothing is there. Check the name");
            }
            None if !place.has_states => {
                bail!("{location} is no continuous backup: nothing of one is there");
            }
            None if place.is_in_set => {}
            None => print_warning(&format!(
                "{} is lost, so the database is taken to be {:?}. If it has another name, copy the files to \
                 a folder of that name",
                place.shown(DATABASE),
                place.database
            )),
        }
        let is_closed = place.text(CLOSED).is_ok_and(|text| text.is_some_and(|text| text != IN_SET));
        let note = match set {
            Some(set) => set.of(&place.database),
            None if place.has(LOCK) => SetProgress::read(&place).of(&place.database),
            None => None,
        };
        Ok(Archive { place, is_closed, note })
    }

    /// Opens the backup of this database to continue it, or begins a new one.
    pub fn write(location: &str, database: &str, access: Access) -> Result<Archive> {
        Archive::write_to(Place::at(location, access.part_size, access.key)?, database, access.waiting)
    }

    pub(super) fn write_to(mut place: Place, database: &str, waiting: &dyn Fn(&str)) -> Result<Archive> {
        place.database = database.into();
        let place = place.write(DATABASE, waiting, |place| {
            let location = &place.location;
            let found = place.text(DATABASE)?;
            if let Some(reason) = place.text(CLOSED)?.filter(|reason| reason != IN_SET) {
                bail!(reason);
            }
            match found.filter(|found| found != database) {
                // A mistyped name leaves a place without data, which may get another name.
                Some(found) if !Contents::of(place.list()?).files.is_empty() => {
                    Err(anyhow!("{location} has a backup of {found:?}: use another place"))
                }
                _ => Ok(()),
            }
        })?;
        if place.text(DATABASE)?.as_deref() != Some(database) {
            place.add_kind(DATABASE, database, || place.find_mark())?;
        } else if place.lacks_mark() {
            // The disk may be full, and the backup is right without a mark.
            let _ = place.add_kind(DATABASE, database, || Ok(None));
        }
        let mut archive = Archive { place, is_closed: false, note: None };
        archive.remove_incomplete();
        archive.take_over().inspect_err(|_| archive.release())?;
        Ok(archive)
    }

    /// Turns the note of the last writer into a file, and says in [`CLOSED`] whether this one is in a set.
    fn take_over(&mut self) -> Result<()> {
        let is_in_set = self.place.is_in_set;
        let Some(notes) = self.place.notes() else {
            // A directory may be full, so the note only tells where to continue.
            if !is_in_set {
                self.note = SetProgress::read(&self.place).of(self.database());
            }
            return Ok(());
        };
        let is_wanted = |(database, _): &(&String, &String)| !is_in_set || *database == self.database();
        let owned = |(database, note): (&String, &String)| (database.clone(), note.clone());
        let wanted = notes.lock().iter().filter(is_wanted).map(owned).collect();
        let note = SetProgress::with_notes(&self.place, wanted).of(self.database());
        if let Some(note @ Progress { piece, digest }) = note
            && note.extends(&self.contents()?)
        {
            self.add_piece(self.begin_piece(piece.after)?, piece.end, digest)?;
        }
        notes.lock().retain(|database, _| is_in_set && database != self.database());
        if is_in_set {
            return self.place.add_text(CLOSED, IN_SET);
        }
        self.admit_old_writers();
        Ok(())
    }

    /// Removes [`CLOSED`]. If a bucket forbids that, only writers of 0.1.0 are affected.
    fn admit_old_writers(&self) {
        if self.place.has(CLOSED) {
            let _ = self.place.remove(CLOSED);
        }
    }

    /// Records the version that this program writes, which must precede the first copy or piece.
    pub fn upgrade(&self) -> Result<()> {
        self.place.upgrade()
    }

    /// Writes the small files again that outlast the states, so that none is older than the newest copy.
    pub fn renew(&self) -> Result<()> {
        self.place.renew(true)
    }

    /// Fails if another writer has taken over. Costs no request while all is well.
    pub fn check_writer(&self) -> Result<()> {
        self.place.check_writer()
    }

    /// Removes the folder of a backup without states, and so ends the writing.
    pub fn remove_place(&self) -> Result<()> {
        self.remove_incomplete();
        let is_own =
            |name: &str| [CLOSED, DIVERGED, CLUSTER, CREATED].contains(&name) || name.starts_with("deleted-");
        self.place.remove_itself(is_own)
    }

    fn remove_incomplete(&self) {
        for name in [
            "base.partial",
            "changes.partial",
            "cluster.partial",
            "copy.partial",
            "copy.db.partial",
            "copy.db",
        ] {
            remove(&self.path(name));
        }
        self.remove_private_directory();
    }

    fn remove_private_directory(&self) {
        if let Some(directory) = self.place.private_directory().filter(|found| temporary::is_own(found)) {
            let _ = fs::remove_dir_all(directory);
        }
    }

    /// Ends the writing: removes incomplete files, and lets the next writer begin without a wait.
    pub fn release(&self) {
        self.remove_incomplete();
        self.admit_old_writers();
        self.place.release();
    }

    /// Gives up the descriptor of a folder of a set, until [`Archive::resume`].
    pub fn rest(&self) {
        self.remove_private_directory();
        self.place.rest();
    }

    /// Prepares a folder of a set for writing again.
    pub fn resume(&self) -> Result<()> {
        self.place.resume()
    }

    /// Returns the name of the database.
    pub fn database(&self) -> &str {
        &self.place.database
    }

    /// Returns the name that a file has in the storage.
    pub fn stored_name(&self, name: &str) -> String {
        self.place.stored(name)
    }

    /// Returns the directory or the URL.
    pub fn location(&self) -> &str {
        &self.place.location
    }

    /// Returns the version of the format.
    pub fn version(&self) -> u32 {
        self.place.version
    }

    /// Whether the backup is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.place.key.is_some()
    }

    /// Whether the last cluster that a writer has met had another history.
    pub fn has_diverged(&self) -> bool {
        self.place.has(DIVERGED) || self.is_closed
    }

    /// Notes for later writers that the cluster has another history, or with `None` that it has this one.
    pub fn set_diverged(&self, reason: Option<&str>) -> Result<()> {
        match reason {
            Some(reason) => self.place.add_text(DIVERGED, reason),
            None => self.place.remove(DIVERGED),
        }
    }

    /// Returns the id of the cluster, if the backup has recorded one.
    pub fn cluster(&self) -> Result<Option<ClusterId>> {
        let cluster = self.place.text(CLUSTER)?.map(|text| text.trim().parse()).transpose();
        let file = self.place.shown(CLUSTER);
        cluster.map_err(|_| anyhow!("{file} is damaged: remove it, and the next backup writes it again"))
    }

    /// Records the id of the cluster.
    pub fn set_cluster(&self, cluster: ClusterId) -> Result<()> {
        self.place.add_text(CLUSTER, &format!("{cluster}\n"))
    }

    /// Returns the path of an incomplete file.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.place.path(name)
    }

    /// Returns the directory for files without a name, which are not encrypted.
    pub fn spool_directory(&self) -> PathBuf {
        if self.place.key.is_some() { std::env::temp_dir() } else { self.path("") }
    }

    /// Creates the plain file in which a copy is received and checked.
    pub fn begin_copy(&self) -> Result<Partial> {
        let private = self.place.private_directory();
        private.iter().try_for_each(|path| temporary::create_private(path)).map_err(at(self.location()))?;
        let partial = Partial::create(&private.unwrap_or_else(|| self.path("")).join("copy.db"))?;
        if self.is_encrypted() { partial.without_name() } else { Ok(partial) }
    }

    /// Lists the copies and pieces.
    pub fn contents(&self) -> Result<Contents> {
        let mut contents = Contents::of(self.place.list()?);
        let progress = self.note.filter(|note| note.extends(&contents));
        contents.progress = progress;
        Ok(contents)
    }

    /// Compresses a complete SQLite file, and adds it as a copy. Returns its digest.
    pub fn add_copy(&self, from: &File, point: Point) -> Result<Digest> {
        self.add_copy_by("copy.partial", point, |to| self.compress(from, to, point))
    }

    /// Adds the copy that `write` puts into a new file, which has this name meanwhile. Returns its digest.
    pub(super) fn add_copy_by(
        &self,
        name: &str,
        point: Point,
        write: impl FnOnce(&File) -> io::Result<()>,
    ) -> Result<Digest> {
        let partial = self.path(name);
        remove(&partial);
        let read_back = |file| {
            let mut reader = CopyReader::new(self.place.plaintext(&point.copy_name(), file)?);
            let mut digest = Digest::default();
            let mut page = [0; PAGE_SIZE];
            while reader.page(&mut page)? {
                digest.push(&page);
            }
            Ok(digest)
        };
        let written = create(&partial).and_then(|to| write(&to)).map_err(at(partial.display()));
        let added = written.and_then(|()| self.place.add(&partial, &point.copy_name(), read_back));
        added.inspect_err(|_| remove(&partial))
    }

    /// Begins a piece after this index.
    pub fn begin_piece(&self, after: u64) -> Result<PieceWriter> {
        let path = self.path("changes.partial");
        PieceWriter::create(path.clone(), after, self.place.key).map_err(at(path.display()))
    }

    /// Stores a piece that has everything up to this point. `digest` is that of the database there.
    pub fn add_piece(&self, mut writer: PieceWriter, end: Point, digest: u64) -> Result<Piece> {
        let piece = writer.until(end);
        let name = &piece.name();
        writer
            .finish(digest, &self.place.label(name), self.place.mark())
            .map_err(at(writer.path.display()))?;
        let read_back = |file| PieceReader::new(self.place.plaintext(name, file)?, piece).check();
        self.place.renew(false)?;
        self.place.add(&writer.path, name, read_back)?;
        self.place.notes().into_iter().for_each(|notes| drop(notes.lock().remove(self.database())));
        Ok(piece)
    }

    /// Lets the next renewal of the lease store progress. Returns false if the storage has no leases.
    pub fn note_progress(&self, progress: Progress) -> bool {
        let Some(notes) = self.place.notes() else { return false };
        let Ok(note) = self.place.encode(SINGLE_NOTE, &progress.note()) else { return false };
        notes.lock().insert(self.database().into(), note);
        true
    }

    /// Records that the database had no tables up to this point.
    pub fn add_creation(&self, point: Point) -> Result<()> {
        self.place.add_text(CREATED, &format!("{}\n", point.in_name()))
    }

    /// Returns the reason if the database is known to have no state at the target. That its backup begins
    /// later is no such reason: older states may be pruned, or were never stored.
    pub fn absence(&self, contents: &Contents, target: Target) -> Result<Option<String>> {
        if let Some(deletion) = contents.deletion_before(target) {
            self.place.check_texts()?;
            return Ok(Some(format!("it was deleted by {deletion}")));
        }
        if contents.copies.first().is_some_and(|copy| target.includes(copy.index(), copy.time_ms)) {
            return Ok(None);
        }
        let created = self.place.text(CREATED)?.and_then(|text| Point::parse(text.trim()));
        Ok(created.filter(|point| target.is_by(*point)).map(|point| format!("it was created after {point}")))
    }

    /// Records that the database was deleted by this point.
    pub fn add_deletion(&self, point: Point) -> Result<()> {
        self.place.add_text(&point.deletion_name(), "The database was deleted\n")
    }

    /// Records a span without known times. Must be called before its transactions are stored.
    pub fn add_untimed(&self, span: Untimed) -> Result<()> {
        self.place.add_text(&span.name(), &format!("The backup has {span}\n"))
    }

    /// Removes a piece that another one covers.
    pub fn remove_piece(&self, piece: Piece) -> Result<()> {
        self.place.remove(&piece.name())
    }

    /// Writes a complete SQLite file in the form of the copy at this point.
    pub(super) fn compress(&self, mut from: &File, to: &File, point: Point) -> io::Result<()> {
        from.rewind()?;
        let mut encoder = encoder(Sink::new(to.try_clone()?, self.place.key)?, BlockMode::Independent);
        while io::copy(&mut from.take(SYNC_SIZE), &mut encoder)? == SYNC_SIZE {
            to.sync_data()?;
        }
        let mut out = encoder.finish()?;
        out.flush()?;
        out.get_mut().finish(&self.place.label(&point.copy_name()), self.place.mark())
    }
}
