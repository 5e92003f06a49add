//! Copies an SQLite file into a database of a cluster by uploading the file's raw pages.
//!
//! `dqlite restore` and `dqlite load` try this method first. The alternative, replaying the file as SQL
//! statements, fails if the schema uses functions, collations or virtual table modules that the servers lack.
//! Pages can be copied whatever the schema uses. They arrive unchanged, except for a few fields of the file
//! header in page 1. If the pages cannot be uploaded, for example because the leader runs C dqlite,
//! this module returns [`PageImportOutcome::NeedsSql`], and the caller falls back to SQL.
//!
//! # Committing the pages
//!
//! If the destination database has tables, a single commit replaces all its pages, so that clients see either
//! the old or the new content.
//!
//! If the destination is empty, a large file is uploaded in several commits, so that an interrupted upload
//! can resume. Until the last commit, the uploaded pages are on SQLite's freelist, so clients still see an
//! empty database.
//!
//! Another client may write to the database between two commits, and overwrite uploaded pages. So each commit
//! tells the leader which state of the database it expects, and the leader rejects the commit if the database
//! has changed. This module then examines the database again, and decides anew what to upload.
//!
//! # Verifying and resuming
//!
//! The leader maintains a *[digest]* of each database, which is a checksum of all its pages. This module
//! computes the same digest over the pages that it uploads. If the two digests are equal after the last
//! commit, the copy is correct, and nothing has to be read back.
//!
//! The digest also lets an upload resume without a record of its progress. Each commit before the last
//! appends 900 pages, so the size of the database shows how far an interrupted run has come. For example, a
//! second run finds a database without tables that has 1801 pages: page 1, and two commits of 900 pages. The
//! run computes from the file which digest the database would have after those two commits. If the leader
//! reports that digest, the run continues with the third commit. Otherwise it starts from the beginning.
//!
//! # Submodules
//!
//! * [`image`] reads the pages of the file.
//! * [`header`] adjusts the file header in page 1.
//! * [`pending_check`] lets the upload run in parallel with the integrity check of the file.
//! * [`pieces`] divides a large file into commits for an empty database.
//!
//! [digest]: ../../../../docs/internals/glossary.md#digest

mod header;
mod image;
mod pending_check;
mod pieces;

use std::io;
use std::path::Path;

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::digests::digest_part;
use dqlite::tooling::page_copy::{
    CommitError, LOCK_BYTE_PAGE, PAGE_SIZE, PageCopy, TRANSACTION_PAGES_MAX, Version, VersionResponse,
    check_definitions,
};
use dqlite::tooling::result_codes::NOMEM;
use dqlite::{Client, Database, Error};

use super::source::SourceFile;
use crate::cluster::arguments::explained;
use crate::cluster::tables::{self, ServerRow};
use crate::error::{render, reworded};
use crate::failure::SqlWorkError;
use crate::foreign_messages;
use crate::interruption::Leftover;
use crate::output::progress::{ProgressLine, megabytes};
use crate::sqlite_file::unchecked_note;
pub use header::HeaderPage;
use header::RawPage;
use image::FilePages;
use pending_check::{PendingCheck, upload_while_checking};
use pieces::{FilePieces, PIECE_PAGES, used};

/// Maximum number of consecutive attempts that make no progress. An attempt is repeated if another client has
/// changed the database, or if the outcome of a commit is unknown.
const ATTEMPTS_MAX: u32 = 5;

/// Options of `restore`, `load` and `database copy` for the way of the copy.
#[derive(clap::Args, Default)]
pub struct ImportOptions {
    /// Make a restore, load or database copy transfer the data with SQL statements. By default, these
    /// commands copy the source's database pages unchanged where possible. With this option, unused pages are
    /// left out, and the destination database keeps its own text encoding and auto_vacuum setting
    #[arg(long)]
    pub sql: bool,
    /// Number of pages in each commit into an empty database.
    #[arg(long, hide = true, value_parser = clap::value_parser!(u32).range(2..=i64::from(PIECE_PAGES)))]
    piece_pages: Option<u32>,
    /// Whether a file with another page size is converted just to see whether the database is a copy of it.
    // `dqlite link --move` sets this field. A file with another page size has another number of pages than
    // its copy, so only the costly conversion to 4096-byte pages can show that an earlier run has copied the
    // file.
    #[arg(skip)]
    finds_converted: bool,
}

impl ImportOptions {
    /// Returns the default options, except that a database is also recognised as a finished copy of a file
    /// with another page size. `dqlite link --move` needs this in order to resume.
    pub fn repeatable() -> ImportOptions {
        ImportOptions { sql: false, piece_pages: None, finds_converted: true }
    }
}

/// The parameters for uploading the pages of `source`, the file at `path`, into the database `db`.
pub struct PageImport<'a> {
    pub client: &'a Client,
    pub db: &'a Database,
    pub source: &'a SourceFile,
    pub path: &'a Path,
    pub import_options: &'a ImportOptions,
    /// Whether existing tables and views may be replaced. If not, a database that has any is left unchanged.
    pub replaces: bool,
}

/// Result of an attempt to upload the pages of a file.
pub enum PageImportOutcome {
    /// The database has the pages of the file.
    Done {
        /// Whether the database had these pages already, so that nothing was uploaded.
        was_there: bool,
        /// Messages for the user about what was not copied or not checked.
        notes: Vec<String>,
    },
    /// The pages cannot be uploaded, for the given reason, so the caller must copy the file through SQL.
    /// Clients see the same content in the database as before.
    NeedsSql(String),
}

/// State of the destination database, as read while holding its write lock.
struct LockedDatabase {
    current: VersionResponse,
    header: HeaderPage,
}

/// The next step of a copy, given the current state of the database.
enum NextCommit {
    /// Nothing: the database already equals the file.
    None,
    /// Replace the whole database with one commit.
    Replace,
    /// Upload the remaining pieces. The database has no tables, and already holds this number of pieces.
    Append(u32),
    /// Give up, because the file must be copied through SQL for the given reason.
    Sql(String),
}

/// An upload in progress, for which the pages of the file have been opened.
struct PageUpload<'a> {
    client: &'a Client,
    db: &'a Database,
    replaces: bool,
    check: PendingCheck,
    image: &'a FilePages,
    pieces: FilePieces<'a>,
    uploader: PageCopy,
    progress: &'a mut ProgressLine,
    /// Highest number of pieces that the database has held after a commit of this run.
    appended: u32,
    /// The version and the page 1 that the database had after the latest piece of this run.
    latest_piece: Option<(Version, HeaderPage)>,
}

impl PageImport<'_> {
    /// Uploads the pages of the file, or returns the reason why the caller must use SQL instead. In both
    /// cases, the file has then passed its integrity check.
    pub async fn run(&self, progress: &mut ProgressLine) -> Result<PageImportOutcome> {
        let mut outcome = self.upload(progress).await?;
        let _checking = ProgressLine::if_slow("checking the indexes");
        let verdict = self.source.verdict()?;
        if let PageImportOutcome::Done { notes, .. } = &mut outcome {
            notes.extend(verdict.unchecked.as_ref().map(|unchecked| unchecked_note("The file", unchecked)));
            notes.extend(verdict.fault_note("The content"));
        }
        Ok(outcome)
    }

    async fn upload(&self, progress: &mut ProgressLine) -> Result<PageImportOutcome> {
        if self.import_options.sql {
            return Ok(PageImportOutcome::NeedsSql("--sql is given".into()));
        }
        // `FilePages::open` may have to copy or convert the whole file. So first check that an upload is
        // possible. The write lock is released at the end of this statement, and is not held during that slow
        // step.
        let Some(LockedDatabase { header, current }) = lock(&mut PageCopy::new(self.db)).await? else {
            return Ok(PageImportOutcome::NeedsSql(NO_PAGES.into()));
        };
        let is_converted = self.source.page_size as usize != PAGE_SIZE;
        let may_be_equal =
            current.size == self.source.page_count || is_converted && self.import_options.finds_converted;
        if !self.replaces && !header.is_empty() && !may_be_equal {
            return Ok(PageImportOutcome::NeedsSql(NOT_EMPTY.into()));
        }
        let statements = self.source.objects.iter().map(|object| &object.sql);
        check_definitions(statements).map_err(|error| anyhow!("{}: {}", self.source.name, error.message))?;
        let image = match FilePages::open(self.source, self.path) {
            Ok(image) => image,
            Err(reason) => return Ok(PageImportOutcome::NeedsSql(render(&reason))),
        };
        let pieces = FilePieces::new(&image, self.import_options.piece_pages.unwrap_or(PIECE_PAGES));
        let PageImport { client, db, replaces, .. } = *self;
        let image = &image;
        let upload = async move |check| {
            let uploader = PageCopy::new(db);
            let mut upload = PageUpload {
                client,
                db,
                replaces,
                check,
                image,
                pieces,
                uploader,
                progress,
                appended: 0,
                latest_piece: None,
            };
            let outcome = upload.run().await;
            if upload.check.poll() == Some(false) {
                upload.discard_pieces().await;
            }
            outcome
        };
        upload_while_checking(self.source, upload).await
    }
}

/// Returns whether any server may be running C dqlite, whose old releases fail after a database has shrunk or
/// was deleted. Also returns true if the leader cannot be asked.
pub async fn may_have_c_server(client: &Client) -> bool {
    let Ok(leader) = client.leader().await else { return true };
    let Ok(servers) = tables::read::<ServerRow>(client, &leader.address).await else { return true };
    servers.iter().any(|server| match &server.library {
        Some(library) => library == "C",
        // The leader does not know this server's implementation. That is normal for a spare, to which the
        // leader replicates nothing. Any other server may be running C dqlite.
        None => server.role != "spare",
    })
}

/// Extends the error of a copy through SQL with the `reason` why the pages were not uploaded. This is done
/// only for errors that an upload would have avoided: an inexact copy, or a schema that the servers do not
/// support.
pub fn with_reason(failure: SqlWorkError, reason: &str) -> SqlWorkError {
    let is_inexact = matches!(failure, SqlWorkError::Inexact(_));
    if !is_inexact && !foreign_messages::is_unsupported_schema(&failure.to_string()) {
        return failure;
    }
    let compose =
        |problem: &str| format!("{problem}. The pages of the file are not copied, because {reason}");
    reworded(failure, compose).into()
}

const NO_PAGES: &str = "the leader is C dqlite, or the certificate lacks the right admin or write-pages";
const NOT_EMPTY: &str = "the database is not empty";

/// Takes the write lock of the database, and returns the database's state. Returns `None` if the leader does
/// not accept pages from this client.
async fn lock(link: &mut PageCopy) -> Result<Option<LockedDatabase>> {
    let locked = link.lock().await.map_err(explained)?;
    Ok(locked.map(|(current, page)| LockedDatabase { current, header: HeaderPage(page) }))
}

impl PageUpload<'_> {
    /// Locks the database, chooses the next commits from its state, and sends them. Repeats that after a
    /// conflict or an unknown outcome.
    ///
    /// `body` is the part of the file's digest that the pages after page 1 contribute. `doubt` holds the
    /// cause of the last commit's unknown outcome.
    async fn run(&mut self) -> Result<PageImportOutcome> {
        let name = self.db.name();
        let mut attempts = 0;
        let mut doubt = None;
        // Computing the digest reads the whole file, so it is done before the write lock is taken.
        let body = self.digest(self.image.size, |number, page| self.image.page(number, page))?;
        let left = Leftover::new(format!(
            "{name} has either its old content or all of the new one. If the database was empty, it keeps \
             the data uploaded so far as free pages. Run the same command again to continue"
        ));
        while attempts < ATTEMPTS_MAX {
            let has_sent = doubt.is_some() || self.appended > 0;
            let with_leftover = |problem: anyhow::Error| if has_sent { left.after(problem) } else { problem };
            let Some(target) = lock(&mut self.uploader).await.map_err(with_leftover)? else {
                return Ok(PageImportOutcome::NeedsSql(NO_PAGES.into()));
            };
            let step = self.next_step(&target, body).await?;
            let has_pieces = matches!(step, NextCommit::Append(count) if count < self.pieces.count());
            if !has_pieces && self.check.poll().is_none() {
                // Only pieces may be sent before the check ends. Release the write lock for the wait.
                self.uploader = PageCopy::new(self.db);
                self.check.wait();
                continue;
            }
            let appended = self.appended;
            let outcome = match (step, doubt.take()) {
                (NextCommit::None, doubt) => return Ok(self.done(doubt.is_none() && appended == 0)),
                // The last commit has an unknown outcome, and the database differs from the file. That commit
                // may have succeeded, and another client may have written on top of it. A retry would destroy
                // that write.
                (NextCommit::Replace | NextCommit::Sql(_), Some(cause)) => {
                    let text = "has either all of the old content or all of the new one. Run it again";
                    bail!("{name} {text}: {cause}");
                }
                (NextCommit::Sql(reason), None) => return Ok(PageImportOutcome::NeedsSql(reason)),
                (NextCommit::Replace, None) => {
                    let numbers = used(1, self.image.size).collect();
                    self.finish(target.current.version, &target.header, numbers, body).await
                }
                (NextCommit::Append(count), _) => self.append(&target, count, body).await,
            };
            match outcome {
                Ok(true) => return Ok(self.done(false)),
                Ok(false) => {
                    let text = "differs from the file, which has changed while it was read. Run it again";
                    bail!("{name} {text}");
                }
                Err(CommitError::Conflict) => {}
                Err(CommitError::Client(Error::Unknown(cause))) => doubt = Some(cause),
                Err(CommitError::Client(Error::Sql(refusal))) if refusal.code == NOMEM => {
                    return Ok(PageImportOutcome::NeedsSql(refusal.message));
                }
                Err(CommitError::Client(error)) => return Err(self.kept(explained(error))),
                Err(CommitError::Unreadable(error)) => return Err(self.unreadable(error)),
            }
            attempts = if self.appended > appended { 0 } else { attempts + 1 };
        }
        Err(match doubt {
            Some(cause) => anyhow!("{name} has either no tables or all of the file. Run it again: {cause}"),
            None => self.kept(anyhow!(
                "other clients keep writing to the database. Stop those clients, and run the command again"
            )),
        })
    }

    /// Decides what to commit, given the locked database. `body` is the digest of the file without page 1.
    ///
    /// While a server may be running C dqlite, no commit may shrink the database. A file with `auto_vacuum`
    /// is refused too, because the database would shrink later.
    async fn next_step(&self, target: &LockedDatabase, body: u64) -> Result<NextCommit> {
        let LockedDatabase { current, header } = target;
        let image = self.image;
        let has = |body: u64| current.version.digest == body.wrapping_add(digest_part(1, &header.0));
        if current.size == image.size && *header == image.header.following(header, 0, image.size) && has(body)
        {
            return Ok(NextCommit::None);
        }
        if !header.is_empty() && !self.replaces {
            return Ok(NextCommit::Sql(NOT_EMPTY.into()));
        }
        if !header.allows_encoding_of(&image.header) {
            return Ok(NextCommit::Sql(
                "the database has another text encoding than the file (a new database accepts any encoding)"
                    .into(),
            ));
        }
        let found = self.pieces.count_in(current.size).filter(|count| *count > 0 && header.is_empty());
        let is_intact =
            |_: &u32| self.digest(current.size, |n, page| self.pieces.page(n, page)).is_ok_and(has);
        let (step, next_size) = match found.filter(is_intact) {
            Some(count) => (NextCommit::Append(count), current.size),
            None if header.is_empty() && self.pieces.count() > 0 => {
                (NextCommit::Append(0), self.pieces.size_with(1))
            }
            None => (NextCommit::Replace, image.size),
        };
        let fits = image.size <= TRANSACTION_PAGES_MAX;
        let shrinks = |size| size < current.size || image.header.has_auto_vacuum();
        if shrinks(next_size) && may_have_c_server(self.client).await {
            let reason = "the database would shrink, which is not safe while a node may run C dqlite";
            return Ok(if fits && !shrinks(image.size) {
                NextCommit::Replace
            } else {
                NextCommit::Sql(reason.into())
            });
        }
        Ok(step)
    }

    /// Commits the pieces after the first `count` pieces, and then makes the last commit. Returns the result
    /// of [`PageUpload::finish`].
    async fn append(&mut self, target: &LockedDatabase, count: u32, body: u64) -> Result<bool, CommitError> {
        let mut base = target.current.version;
        let pieces = &self.pieces;
        for count in count..pieces.count() {
            if self.check.poll() == Some(false) {
                return Err(failed_check());
            }
            let header = pieces.header_with(count + 1, &target.header);
            let size = pieces.size_with(count + 1);
            let read = |number, page: &mut RawPage| {
                *page = header.0;
                if number == 1 { Ok(()) } else { pieces.page(number, page) }
            };
            let committed = self.uploader.commit(base, size, pieces.numbers_after(count), read).await?;
            self.appended = self.appended.max(count + 1);
            self.progress.update(bytes(size), bytes(self.image.size));
            base = committed.version().ok_or(CommitError::Conflict)?;
            self.latest_piece = Some((base, header));
        }
        self.finish(base, &target.header, self.pieces.numbers_after(self.pieces.count()), body).await
    }

    /// Makes the last commit, with the pages in `numbers`, which turns the database into a copy of the file.
    /// `before` is the database's old page 1.
    ///
    /// Returns false if the leader reports another digest than expected, which means that the file has
    /// changed since `body` was computed. After a retry the leader may report no digest, and then nothing is
    /// compared.
    async fn finish(
        &mut self,
        base: Version,
        before: &HeaderPage,
        numbers: Vec<u32>,
        body: u64,
    ) -> Result<bool, CommitError> {
        if !self.check.wait() {
            return Err(failed_check());
        }
        let image = self.image;
        let header = self.image.header.replacing(before, self.image.size);
        let shows_all = self.appended == 0;
        let read = |number, page: &mut RawPage| {
            if shows_all {
                self.progress.update(bytes(number), bytes(image.size));
            }
            *page = header.0;
            if number == 1 { Ok(()) } else { image.page(number, page) }
        };
        let committed = self.uploader.commit(base, image.size, numbers, read).await?;
        Ok(committed.digest.is_none_or(|digest| digest == body.wrapping_add(digest_part(1, &header.0))))
    }

    /// Returns the sum that the pages 2 to `size` contribute to the digest of a database. Page 1 is left out,
    /// because its header is different in each commit.
    fn digest(&self, size: u32, read: impl Fn(u32, &mut RawPage) -> io::Result<()>) -> Result<u64> {
        let mut page = [0; PAGE_SIZE];
        let mut digest = if size > LOCK_BYTE_PAGE { digest_part(LOCK_BYTE_PAGE, &page) } else { 0 };
        for number in used(2, size) {
            read(number, &mut page).map_err(|error| self.unreadable(error))?;
            digest = digest.wrapping_add(digest_part(number, &page));
        }
        Ok(digest)
    }

    fn done(&self, was_there: bool) -> PageImportOutcome {
        PageImportOutcome::Done { was_there, notes: self.image.note.iter().cloned().collect() }
    }

    /// Frees the space that the pieces of a damaged file take on the servers. The leader refuses the commit
    /// if another client has written since the latest piece. After any failure, the pieces just remain as
    /// free pages.
    async fn discard_pieces(&mut self) {
        let Some((base, header)) = self.latest_piece.take() else { return };
        if may_have_c_server(self.client).await {
            return;
        }
        let read = |_, page: &mut RawPage| {
            *page = header.with_free_pages(1, 0, 0).0;
            Ok(())
        };
        let _ = self.uploader.commit(base, 1, vec![1], read).await;
    }

    fn unreadable(&self, error: io::Error) -> anyhow::Error {
        self.kept(anyhow!(error).context("the file cannot be read"))
    }

    /// Adds context to an error after which clients still see the old content. If pieces were committed, the
    /// message says that the same command will resume.
    fn kept(&self, cause: anyhow::Error) -> anyhow::Error {
        let name = self.db.name();
        match self.appended {
            0 => cause.context(format!("{name} keeps its old content")),
            count => {
                let done = megabytes(bytes(self.pieces.size_with(count)));
                cause
                    .context(format!("{name} is still empty, and the same command continues after {done} MB"))
            }
        }
    }
}

fn failed_check() -> CommitError {
    CommitError::Unreadable(io::Error::other("it has failed its integrity check"))
}

fn bytes(pages: u32) -> u64 {
    u64::from(pages) * PAGE_SIZE as u64
}
