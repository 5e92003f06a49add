//! Opens a series of change files in order, for a restore, a verification or a merge.
//!
//! A request to S3 takes tens of milliseconds, however small the file is. So [`ChangeFileFetcher`] downloads
//! the next few files in parallel while the caller reads the current file. Downloads go into unlinked files
//! in `TMPDIR`, and both their number and their total size are limited.
//!
//! Readers take no lock, so a listed file may be gone by the time it is opened: the writer merges small
//! change files into a larger one, and replaces an empty change file with a longer one. The writer always
//! stores the replacement first. So if a file is missing, the fetcher lists the backup again, and opens the
//! file that covers the range of the missing one.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Seek};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use super::contents::{BackupContents, ChangeFileRange};
use super::data_files::ChangeFileReader;
use super::destination::PARALLEL_REQUESTS_MAX;
use super::errors::Unreadable;
use super::files::Archive;

/// Maximum total size of the files that are downloaded in advance, in bytes.
const PREFETCH_SIZE_MAX: u64 = 64 << 20;
/// Maximum number of times that a reader looks for the replacement of a change file that has disappeared.
const REPLACEMENTS_MAX: u32 = 4;

/// An iterator that opens change files. A file is left out if the replacement of an earlier file covers it.
pub struct ChangeFileFetcher<'a> {
    archive: &'a Archive,
    contents: &'a BackupContents,
    /// The files that have not been returned yet.
    remaining: &'a [ChangeFileRange],
    /// The downloads of the first files of `remaining`, each with the size of the file.
    downloads: VecDeque<(u64, JoinHandle<io::Result<File>>)>,
    /// The change files of the newest listing that was made because a file was missing.
    relisted: Vec<ChangeFileRange>,
}

/// The result of opening one change file.
pub struct FetchedChangeFile {
    /// The range of the requested file, or of its replacement.
    pub change_file: ChangeFileRange,
    /// The stored bytes, for [`Archive::read_change_file`].
    pub file: Result<File, Unreadable>,
}

impl Archive {
    /// Starts to decode `file`, which covers `change_file`, from its beginning.
    pub(super) fn read_change_file(
        &self,
        change_file: ChangeFileRange,
        mut file: &File,
    ) -> Result<ChangeFileReader, Unreadable> {
        let rewound = file.rewind().and_then(|()| file.try_clone());
        Ok(ChangeFileReader::new(self.decrypt(&change_file.name(), rewound)?, change_file))
    }
}

impl<'a> ChangeFileFetcher<'a> {
    /// Prepares to open `change_files`, which are files of `contents`.
    pub fn new(
        archive: &'a Archive,
        contents: &'a BackupContents,
        change_files: &'a [ChangeFileRange],
    ) -> Self {
        Self { archive, contents, remaining: change_files, downloads: VecDeque::new(), relisted: Vec::new() }
    }

    fn start_downloads(&mut self) {
        let destination = &self.archive.destination;
        if !destination.storage.is_remote() {
            return;
        }
        for change_file in self.remaining.iter().take(PARALLEL_REQUESTS_MAX).skip(self.downloads.len()) {
            let size = self.contents.file_size(&change_file.name());
            let pending_size: u64 = self.downloads.iter().map(|(size, _)| size).sum();
            if size > PREFETCH_SIZE_MAX - pending_size {
                return;
            }
            let storage = Arc::clone(&destination.storage);
            let name = destination.stored(&change_file.name());
            // Without a thread, the file is downloaded when it is needed.
            let Ok(download) = thread::Builder::new().spawn(move || storage.open(&name)) else { return };
            self.downloads.push_back((size, download));
        }
    }

    fn await_download(&mut self) -> Option<io::Result<File>> {
        let (_, download) = self.downloads.pop_front()?;
        Some(download.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }

    /// Returns the file that has replaced `missing`. One new listing usually explains many missing files.
    fn find_replacement(&mut self, missing: ChangeFileRange) -> Result<Option<ChangeFileRange>, Unreadable> {
        let replaces = |other: &ChangeFileRange| *other != missing && other.covers(missing);
        if !self.relisted.iter().any(replaces) {
            self.archive.forget_listing();
            self.relisted = self.archive.contents().map_err(Unreadable::Failed)?.change_files;
        }
        Ok(self.relisted.iter().copied().find(replaces))
    }

    /// Opens `change_file`. If that file has been replaced, opens the replacement and updates `change_file`.
    fn open(&mut self, change_file: &mut ChangeFileRange) -> Result<File, Unreadable> {
        let mut file = self.await_download().unwrap_or_else(|| self.archive.open_stored(&change_file.name()));
        for _ in 0..REPLACEMENTS_MAX {
            if !file.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                break;
            }
            let Some(replacement) = self.find_replacement(*change_file)? else { break };
            *change_file = replacement;
            while self.remaining.first().is_some_and(|next| replacement.covers(*next)) {
                self.remaining = &self.remaining[1..];
                self.await_download();
            }
            file = self.archive.open_stored(&replacement.name());
        }
        file.map_err(|error| self.archive.unopened(&change_file.name(), error))
    }
}

impl Iterator for ChangeFileFetcher<'_> {
    type Item = FetchedChangeFile;

    fn next(&mut self) -> Option<FetchedChangeFile> {
        self.start_downloads();
        let mut change_file = *self.remaining.first()?;
        self.remaining = &self.remaining[1..];
        let file = self.open(&mut change_file);
        Some(FetchedChangeFile { change_file, file })
    }
}
