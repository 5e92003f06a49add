//! Files of a continuous backup: copies of one database, and the changes behind them.
//!
//! ```text
//! database                                   name of the database
//! closed                                     reason why the backup must not be continued, if there is one
//! copy-INDEX-TERM-TIME.db.lz4                SQLite file with the pages that servers had at this position
//! changes-AFTER-INDEX-TERM-TIME.lz4          piece: what was committed behind AFTER, up to INDEX
//! *.partial, copy.db                         what is being written; on this machine, of no use after a crash
//!
//! piece   change, ..., u64 zero
//! change  u64 index, u64 time, u64 n, n x u64 page number, n x page        all little-endian
//! ```
//!
//! INDEX and TERM are a position in the history of the cluster, and TIME is the number of milliseconds since
//! 1970 at which it was the newest one. Each piece begins where the one before it ends. All files are LZ4
//! frames with checksums. They get their names when they are on disk and were read back, and never change
//! afterwards. A piece without changes is replaced by one that ends at the position that the backup has
//! reached meanwhile. After a crash both may be there, so pieces may overlap.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use dqlite::digests::digest_part;
use dqlite::{Change, Position};
use lz4_flex::frame::{FrameDecoder, FrameEncoder, FrameInfo};
use rusqlite::Connection;
use rustix::fs::{Advice, FlockOperation, fadvise, flock};

use crate::backup::storage::{self, Storage};
use crate::files::{create, remove};

pub const PAGE_SIZE: usize = 4096;
/// Largest number of pages in a change. Servers accept fewer.
const PAGES_MAX: u64 = 1 << 20;
/// Number of copied bytes between two syncs. A single one at the end would delay the log of a node on the
/// same disk.
const SYNC_SIZE: u64 = 4 << 20;

/// File with the name of the database.
const DATABASE: &str = "database";
/// File with the reason why the backup must not be continued.
const CLOSED: &str = "closed";

/// Files of a backup.
pub struct Archive {
    /// Name of the place for error messages.
    location: String,
    storage: Arc<dyn Storage>,
    /// Directory for incomplete files. Is empty if the backup is only read.
    work: PathBuf,
    /// The open work directory, which is locked while a backup uses it.
    _lock: Option<File>,
}

/// Position that the backup has, and the time at which it was the newest one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Point {
    pub position: Position,
    /// Milliseconds since 1970.
    pub time_ms: u64,
}

/// File with changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    /// Index behind which it begins.
    pub after: u64,
    pub end: Point,
}

/// Files of a backup, oldest first.
#[derive(Debug, Default)]
pub struct Contents {
    /// Positions of the copies.
    pub copies: Vec<Point>,
    pub pieces: Vec<Piece>,
}

impl Point {
    fn copy_name(self) -> String {
        format!("copy-{self}.db.lz4")
    }
}

impl std::fmt::Display for Point {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Position { index, term } = self.position;
        write!(f, "{index:012}-{term}-{}", self.time_ms)
    }
}

impl Piece {
    pub fn name(self) -> String {
        format!("changes-{:012}-{}.lz4", self.after, self.end)
    }
}

impl Contents {
    /// Returns the point behind which the next piece must begin. A copy may be newer than the last piece.
    pub fn end(&self) -> Option<Point> {
        self.pieces.last().map(|piece| piece.end).or(self.copies.last().copied())
    }

    /// Returns the newest copy if all pieces behind it follow without a gap. After a gap, pieces are written
    /// before their copy is complete, and the program may have ended in between.
    pub fn base(&self) -> Option<Point> {
        let copy = *self.copies.last()?;
        let follow =
            |end: u64, piece: &Piece| (piece.after <= end).then(|| end.max(piece.end.position.index));
        self.pieces.iter().try_fold(copy.position.index, follow).map(|_| copy)
    }
}

/// Returns the time in milliseconds since 1970.
pub fn milliseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Returns a problem with the name of the file that has it.
fn at(place: impl Display) -> impl Fn(io::Error) -> String {
    move |error| format!("{place}: {error}")
}

impl Archive {
    /// Opens the backup at this location to read it.
    pub fn open(location: &str) -> Result<Archive, String> {
        let storage = storage::at(location).map_err(at(location))?;
        storage.open(DATABASE).map_err(|error| match error.kind() {
            ErrorKind::NotFound => format!("{location} is no continuous backup: it has no file {DATABASE:?}"),
            _ => at(location)(error),
        })?;
        Ok(Archive { location: location.into(), storage: storage.into(), work: PathBuf::new(), _lock: None })
    }

    /// Opens the backup of this database to continue it, or begins a new one.
    pub fn write(location: &str, database: &str) -> Result<Archive, String> {
        let storage = storage::at(location).map_err(at(location))?;
        let work = storage.work_directory().map_err(at(location))?;
        let lock = File::open(&work).map_err(at(work.display()))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Err(format!("another backup is writing to {location}"));
        }
        let archive = Archive { location: location.into(), storage: storage.into(), work, _lock: Some(lock) };
        match archive.storage.open(DATABASE).and_then(io::read_to_string) {
            Ok(found) if found == database => {}
            Ok(found) => return Err(format!("{location} has a backup of {found:?}: use another place")),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(at(location)(error)),
            Err(_) if !archive.storage.names().map_err(at(location))?.is_empty() => {
                return Err(format!("{location} has other files: use a new directory"));
            }
            Err(_) => archive.add_text(DATABASE, database)?,
        }
        match archive.storage.open(CLOSED).and_then(io::read_to_string) {
            Ok(reason) => return Err(reason),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(at(location)(error)),
            Err(_) => {}
        }
        for name in ["changes.partial", "copy.partial", "copy.db.partial", "copy.db"] {
            remove(&archive.path(name));
        }
        Ok(archive)
    }

    /// Makes every later [`Archive::write`] fail with this reason. The states can still be restored.
    pub fn close(&self, reason: &str) -> Result<(), String> {
        self.add_text(CLOSED, reason)
    }

    fn add_text(&self, name: &str, text: &str) -> Result<(), String> {
        let partial = self.path(&format!("{name}.partial"));
        fs::write(&partial, text).map_err(at(partial.display()))?;
        self.complete(&partial, name, |_| Ok(()))
    }

    /// Returns access for another thread, which adds copies.
    pub fn for_copies(&self) -> Archive {
        let (location, storage) = (self.location.clone(), Arc::clone(&self.storage));
        Archive { location, storage, work: self.work.clone(), _lock: None }
    }

    /// Returns the path of an incomplete file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.work.join(name)
    }

    /// Returns a complete file for error messages.
    fn place(&self, name: &str) -> String {
        format!("{}/{name}", self.location)
    }

    fn add(&self, partial: &Path, name: &str) -> Result<(), String> {
        self.storage.add(partial, name).map_err(at(self.place(name)))
    }

    fn remove(&self, name: &str) -> Result<(), String> {
        self.storage.remove(name).map_err(at(self.place(name)))
    }

    /// Lists the files. Ignores those with other names.
    pub fn contents(&self) -> Result<Contents, String> {
        let mut contents = Contents::default();
        for name in self.storage.names().map_err(at(&self.location))? {
            if let Some(numbers) = name.strip_prefix("copy-").and_then(|name| name.strip_suffix(".db.lz4")) {
                contents
                    .copies
                    .extend(numbers_of(numbers).map(|[index, term, time_ms]| point(index, term, time_ms)));
            } else if let Some(numbers) =
                name.strip_prefix("changes-").and_then(|name| name.strip_suffix(".lz4"))
            {
                contents.pieces.extend(
                    numbers_of(numbers).map(|[after, index, term, time_ms]| Piece {
                        after,
                        end: point(index, term, time_ms),
                    }),
                );
            }
        }
        contents.copies.sort_by_key(|copy| copy.position.index);
        contents.pieces.sort_by_key(|piece| (piece.after, piece.end.position.index, piece.end.time_ms));
        Ok(contents)
    }

    /// Compresses a complete SQLite file, which is removed then, and adds it as a copy.
    pub fn add_copy(&self, file: &Path, point: Point) -> Result<(), String> {
        let partial = self.path("copy.partial");
        let written = || -> io::Result<()> {
            let (mut from, to) = (File::open(file)?, create(&partial)?);
            let mut encoder = encoder(&to);
            while io::copy(&mut Read::by_ref(&mut from).take(SYNC_SIZE), &mut encoder)? > 0 {
                to.sync_data()?;
            }
            encoder.finish()?.flush()
        };
        written().map_err(at(partial.display()))?;
        self.complete(&partial, &point.copy_name(), |file| {
            io::copy(&mut decoder(file), &mut io::sink()).map(drop)
        })?;
        remove(file);
        Ok(())
    }

    /// Writes a copy into a file. Returns an error with its name if it is damaged.
    pub fn extract(&self, copy: Point, mut to: &File) -> Result<(), String> {
        let name = copy.copy_name();
        let damaged = |error| format!("{} is damaged: {error}", self.place(&name));
        let file = self.storage.open(&name).map_err(at(self.place(&name)))?;
        match io::copy(&mut decoder(file), &mut to).map_err(damaged)? {
            0 => Err(damaged(io::Error::other("it is empty"))),
            _ => Ok(()),
        }
    }

    /// Syncs a file, reads it back from the disk and stores it under its name.
    fn complete(
        &self,
        partial: &Path,
        name: &str,
        check: impl FnOnce(File) -> io::Result<()>,
    ) -> Result<(), String> {
        let checked = || {
            let file = File::open(partial)?;
            file.sync_all()?;
            // Otherwise the check would see the memory of the system. It is allowed to ignore this.
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
            check(file)
        };
        checked().map_err(at(partial.display()))?;
        self.add(partial, name)
    }

    /// Begins a piece behind this index.
    pub fn begin_piece(&self, after: u64) -> Result<PieceWriter, String> {
        let path = self.path("changes.partial");
        remove(&path);
        let file = create(&path).map_err(at(path.display()))?;
        Ok(PieceWriter { path, after, size: 0, out: encoder(file) })
    }

    /// Notes that nothing was committed to the database behind the index `after` up to this point. If the
    /// piece `quiet`, which has no changes, ends at that index, it is replaced. Returns the piece that ends
    /// here now.
    pub fn advance(&self, after: u64, quiet: Option<Piece>, end: Point) -> Result<Piece, String> {
        // Behind a gap, a longer piece would hide it.
        let quiet = quiet.filter(|quiet| quiet.end.position.index == after);
        let piece = self.begin_piece(quiet.map_or(after, |quiet| quiet.after))?.finish(self, end)?;
        if let Some(quiet) = quiet.filter(|quiet| *quiet != piece) {
            self.remove(&quiet.name())?;
        }
        Ok(piece)
    }

    /// Reads a piece. `wanted` gets index and time of each change and says whether `write` gets its pages.
    /// Returns an error with the name of the piece if it is damaged.
    pub fn replay(
        &self,
        piece: Piece,
        wanted: impl FnMut(u64, u64) -> bool,
        write: impl FnMut(u32, &[u8; PAGE_SIZE]) -> io::Result<()>,
    ) -> Result<(), String> {
        let place = self.place(&piece.name());
        let file = self.storage.open(&piece.name()).map_err(at(&place))?;
        read_piece(file, piece, wanted, write).map_err(|error| format!("{place} is damaged: {error}"))
    }

    /// Removes what is not needed to restore any state since this time. Returns the number of files.
    pub fn prune(&self, since_ms: u64) -> Result<usize, String> {
        let contents = self.contents()?;
        let Some(oldest) = contents.copies.iter().rev().find(|copy| copy.time_ms <= since_ms) else {
            return Ok(0);
        };
        let oldest = oldest.position.index;
        // The copies first: without them, the older pieces are of no use, but not the other way round.
        let copies = contents.copies.iter().filter(|copy| copy.position.index < oldest);
        let pieces = contents.pieces.iter().filter(|piece| piece.end.position.index <= oldest);
        let names = copies.map(|copy| copy.copy_name()).chain(pieces.map(|piece| piece.name()));
        let mut count = 0;
        for name in names {
            self.remove(&name)?;
            count += 1;
        }
        Ok(count)
    }
}

fn point(index: u64, term: u64, time_ms: u64) -> Point {
    Point { position: Position { index, term }, time_ms }
}

/// Parses numbers with hyphens between them.
fn numbers_of<const N: usize>(text: &str) -> Option<[u64; N]> {
    let numbers: Vec<u64> = text.split('-').map(str::parse).collect::<Result<_, _>>().ok()?;
    numbers.try_into().ok()
}

fn encoder<W: Write>(out: W) -> FrameEncoder<BufWriter<W>> {
    let info = FrameInfo::new().content_checksum(true).block_checksums(true);
    FrameEncoder::with_frame_info(info, BufWriter::new(out))
}

fn decoder(file: File) -> BufReader<FrameDecoder<Uncut>> {
    BufReader::with_capacity(16 * PAGE_SIZE, FrameDecoder::new(Uncut(file)))
}

/// File whose end is an error. The decoder notices the end of a frame before it, and would take the end of a
/// file that was cut off between two blocks for that of the frame.
struct Uncut(File);

impl Read for Uncut {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self.0.read(out)? {
            0 if !out.is_empty() => Err(io::Error::other("it is cut off")),
            size => Ok(size),
        }
    }
}

fn word(from: &mut impl Read) -> io::Result<u64> {
    let mut word = [0; 8];
    from.read_exact(&mut word)?;
    Ok(u64::from_le_bytes(word))
}

fn read_piece(
    file: File,
    piece: Piece,
    mut wanted: impl FnMut(u64, u64) -> bool,
    mut write: impl FnMut(u32, &[u8; PAGE_SIZE]) -> io::Result<()>,
) -> io::Result<()> {
    let (mut from, mut last) = (decoder(file), piece.after);
    loop {
        let index = word(&mut from)?;
        if index == 0 {
            // The checksum is behind the last byte.
            let rest = io::copy(&mut from, &mut io::sink())?;
            return if rest == 0 { Ok(()) } else { Err(io::Error::other("it has more than its changes")) };
        }
        let (time_ms, count) = (word(&mut from)?, word(&mut from)?);
        if index <= last || index > piece.end.position.index || count > PAGES_MAX {
            return Err(io::Error::other(format!("it has change {index} behind {last}")));
        }
        last = index;
        let numbers = (0..count).map(|_| word(&mut from)).collect::<io::Result<Vec<u64>>>()?;
        let (is_wanted, mut page) = (wanted(index, time_ms), [0; PAGE_SIZE]);
        for number in numbers {
            from.read_exact(&mut page)?;
            let number = u32::try_from(number).ok().filter(|number| *number > 0);
            let number = number.ok_or_else(|| io::Error::other("it has an impossible page number"))?;
            if is_wanted {
                write(number, &page)?;
            }
        }
    }
}

/// Piece that is being written.
pub struct PieceWriter {
    path: PathBuf,
    after: u64,
    size: usize,
    out: FrameEncoder<BufWriter<File>>,
}

impl PieceWriter {
    /// Returns the number of bytes so far, before their compression.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Adds a change, which was committed by this time.
    pub fn add(&mut self, change: &Change, time_ms: u64) -> Result<(), String> {
        let numbers = change.pages.iter().map(|(number, _)| u64::from(*number));
        let head = [change.position.index, time_ms, change.pages.len() as u64].into_iter().chain(numbers);
        let head: Vec<u8> = head.flat_map(u64::to_le_bytes).collect();
        let mut write = |bytes: &[u8]| {
            self.size += bytes.len();
            self.out.write_all(bytes).map_err(at(self.path.display()))
        };
        write(&head)?;
        change.pages.iter().try_for_each(|(_, content)| write(content))
    }

    /// Completes the piece, which contains everything up to this point.
    pub fn finish(self, archive: &Archive, end: Point) -> Result<Piece, String> {
        let PieceWriter { path, after, mut out, .. } = self;
        let piece = Piece { after, end };
        let written = out.write_all(&[0; 8]).and_then(|()| out.finish()?.flush());
        written.map_err(at(path.display()))?;
        archive
            .complete(&path, &piece.name(), |file| read_piece(file, piece, |_, _| false, |_, _| Ok(())))?;
        Ok(piece)
    }
}

/// State of a database that somebody wants back.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    /// State behind the transaction with this index.
    Index(u64),
    /// State at this time, in milliseconds since 1970.
    Time(u64),
}

/// State that was written into a file.
#[derive(Debug, Clone, Copy)]
pub struct Restored {
    /// Index of the last transaction in it, or of the copy if there was none behind it.
    pub index: u64,
    /// Time by which that was committed.
    pub time_ms: u64,
    /// Digest of the database, as in the table `dqlite_digests` of the servers.
    pub digest: u64,
    /// Time up to which the backup knows that nothing followed. It is earlier than the wanted time if the
    /// backup ends there, or has a gap.
    pub known_ms: u64,
}

impl Target {
    fn includes(self, index: u64, time_ms: u64) -> bool {
        match self {
            Target::Index(last) => index <= last,
            Target::Time(last_ms) => time_ms <= last_ms,
        }
    }
}

impl Archive {
    /// Writes the database into a file as it was.
    pub fn restore(&self, target: Target, file: &File) -> Result<Restored, String> {
        let Contents { copies, pieces } = self.contents()?;
        let is_early = |copy: &&Point| target.includes(copy.position.index, copy.time_ms);
        let Some(copy) = copies.iter().rev().find(is_early) else {
            return Err(match copies.first() {
                Some(oldest) => format!(
                    "the backup begins later, with index {} at {}",
                    oldest.position.index,
                    utc(oldest.time_ms)
                ),
                None => "the backup has no complete copy yet".into(),
            });
        };
        self.extract(*copy, file)?;
        let (mut end, mut size) = (*copy, None);
        // A piece that ends with the copy may know how long nothing followed.
        let same_end = pieces.iter().filter(|piece| piece.end.position == copy.position);
        end.time_ms = same_end.map(|piece| piece.end.time_ms).fold(copy.time_ms, u64::max);
        let (mut index, mut time_ms) = (copy.position.index, copy.time_ms);
        for piece in pieces.iter().filter(|piece| piece.end.position.index > copy.position.index) {
            // Other pieces have everything that is in it.
            if piece.end.position.index < end.position.index {
                continue;
            }
            let is_needed = target.includes(end.position.index + 1, end.time_ms);
            if !is_needed || piece.after > end.position.index {
                break;
            }
            let begin = end.position.index;
            let mut is_complete = true;
            let wanted = |found, at_ms| {
                let is_included = target.includes(found, at_ms);
                is_complete &= is_included;
                if is_included && found > begin {
                    (index, time_ms) = (found, at_ms);
                }
                is_included && found > begin
            };
            self.replay(*piece, wanted, |number, page| {
                if number == 1 {
                    size = page[28..].first_chunk().map(|size| u32::from_be_bytes(*size).max(1));
                }
                file.write_all_at(page, (u64::from(number) - 1) * PAGE_SIZE as u64)
            })?;
            end = piece.end;
            if !is_complete {
                break;
            }
        }
        if let Some(size) = size {
            file.set_len(u64::from(size) * PAGE_SIZE as u64).map_err(|error| error.to_string())?;
        }
        match target {
            Target::Index(wanted) if wanted > end.position.index => Err(format!(
                "the backup does not know index {wanted}: it ends, or has a gap, at index {}",
                end.position.index
            )),
            _ => {
                let digest = digest(file).map_err(|error| error.to_string())?;
                Ok(Restored { index, time_ms, digest, known_ms: end.time_ms })
            }
        }
    }
}

/// Returns the digest of the database in a file.
fn digest(mut file: &File) -> io::Result<u64> {
    let (pages, mut digest) = (file.metadata()?.len() / PAGE_SIZE as u64, 0_u64);
    file.rewind()?;
    let (mut from, mut page) = (BufReader::with_capacity(16 * PAGE_SIZE, file), [0; PAGE_SIZE]);
    for number in 1..=pages as u32 {
        from.read_exact(&mut page)?;
        digest = digest.wrapping_add(digest_part(number, &page));
    }
    Ok(digest)
}

/// Returns a time in the form that [`parse_utc`] reads.
pub fn utc(time_ms: u64) -> String {
    let sql = "SELECT strftime('%Y-%m-%d %H:%M:%f', ?1 / 1000.0, 'unixepoch')";
    let text =
        Connection::open_in_memory().and_then(|db| db.query_row(sql, [time_ms as i64], |row| row.get(0)));
    text.unwrap_or_else(|_| format!("{time_ms} ms after 1970"))
}

/// Parses a time in any form that SQLite knows, in UTC unless it says otherwise. Returns milliseconds since
/// 1970.
pub fn parse_utc(text: &str) -> Result<u64, String> {
    let sql = "SELECT CAST(round((julianday(?1) - 2440587.5) * 86400000) AS INTEGER)";
    let time: rusqlite::Result<i64> =
        Connection::open_in_memory().and_then(|db| db.query_row(sql, [text], |row| row.get(0)));
    let time = time.ok().and_then(|time| u64::try_from(time).ok());
    time.ok_or_else(|| "expected a time in UTC, as in \"2027-01-31 14:05:00\", or \"now\"".into())
}

#[cfg(test)]
#[path = "archive_test.rs"]
mod tests;
