//! Downloads a database from a running cluster into a plain SQLite file.
//!
//! This implements `dqlite backup DATABASE FILE`. Continuous backups, and other commands that need a local
//! copy, use the same download. A server sends a consistent dump of the database, while other clients
//! continue to read and write. If the connection breaks, for example because the leader changes, the download
//! starts over, since the next dump may be of a later state.
//!
//! The dump goes into a temporary file, which is renamed only after SQLite has checked it. So a failed backup
//! never replaces an older one.
//!
//! If the user asks for an encrypted backup, SQLite still needs the plain database for its check. The dump
//! then goes into a file in `TMPDIR`, and is encrypted into the user's directory after the check. So no
//! plaintext is written to that directory.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use dqlite::{Client, Database, Dump, Error, Position, ReadMode};
use serde::Serialize;
use tokio::runtime::Handle;

use crate::backup::background_sync::BackgroundSync;
use crate::backup::encryption::{EncryptionKey, describe};
use crate::backup::partial::{JournalMode, PartialFile, in_tmpdir, refuse_other_content};
use crate::backup::{age_report, signals};
use crate::cluster::arguments::{explain_read, explained_read, runtime};
use crate::error::Reword;
use crate::output::progress::{ProgressLine, megabytes};
use crate::output::{print_json, print_warning};
use crate::sqlite_file::{CheckedFile, Strictness};

/// Maximum number of attempts to download a database. Each attempt may wait for a new leader.
const ATTEMPTS_MAX: u32 = 5;
/// Number of bytes that are encrypted between two updates of the progress.
const CHUNK_SIZE: u64 = 1 << 20;
/// Amount by which a thread that downloads a database raises its nice value.
const NICENESS: i32 = 10;

/// The output of `dqlite backup DATABASE FILE --json`.
#[derive(Serialize)]
struct CopyOutput<'a> {
    database: &'a str,
    file: String,
    size: u64,
    encrypted: bool,
    /// Log index of the copied state. C dqlite does not report an index.
    index: Option<u64>,
    /// The tables and indexes whose content SQLite could not check, each with the reason.
    unchecked: Option<String>,
}

/// Copies `database` into `file`, reports the backup to the leader for monitoring, and prints the result.
pub fn run(
    client: &Client,
    database: &str,
    mode: ReadMode,
    file: &Path,
    key: Option<&EncryptionKey>,
    is_quick: bool,
    json: bool,
) -> Result<()> {
    let db = client.database(database);
    let begun = Instant::now();
    refuse_other_content(file)?;
    let partial = PartialFile::create(file)?;
    signals::remove_on_signal(partial.path.clone())?;
    let encrypting =
        key.map(|key| PartialFile::temporary()?.unlink().map(|plain| (plain, key))).transpose()?;
    let received = encrypting.as_ref().map_or(&partial, |(plain, _)| plain);
    let position = copy(&db.with_read_mode(mode), received, !json);
    let position = if key.is_some() { position.map_err(in_tmpdir)? } else { position? };
    let strictness = Strictness::of_option(is_quick);
    let (size, verdict) = match encrypting {
        Some((plain, key)) => complete_encrypted(&plain, key, partial, strictness)?,
        None => partial.complete(strictness, !json)?,
    };
    if let Some(note) = verdict.fault_note("the copy") {
        print_warning(&note);
    }
    runtime()?.block_on(age_report::report_copy(client, database, mode, begun));
    let unchecked = verdict.unchecked;
    let file = file.to_string_lossy().into_owned();
    let index = position.map(|position| position.index);
    let encrypted = key.is_some();
    if json {
        print_json(&CopyOutput { database, file, size, encrypted, index, unchecked });
        return Ok(());
    }
    println!("{database} was copied to {file}: {} MB, {}", megabytes(size), describe(encrypted));
    if let Some(index) = index
        && mode == ReadMode::AnyAge
    {
        println!("It has the state of log entry {index}. The cluster may have committed later ones.");
    }
    if let Some(unchecked) = unchecked {
        let version = rusqlite::version();
        println!(
            "The copy is complete, but SQLite cannot check it fully without your application's \
             extensions or a newer SQLite than {version}. The structure of all pages is valid. Not checked: \
             {unchecked}"
        );
    }
    Ok(())
}

/// Works like [`PartialFile::complete`] for an encrypted backup: checks the file `plain`, encrypts it into
/// `partial`, and gives `partial` its final name.
fn complete_encrypted(
    plain: &PartialFile,
    key: &EncryptionKey,
    mut partial: PartialFile,
    strictness: Strictness,
) -> Result<(u64, CheckedFile)> {
    let _checking = ProgressLine::if_slow("checking the copy");
    let verdict =
        plain.check(JournalMode::Delete, strictness).reword(|problem| format!("the copy {problem}"))?;
    let mut store = || {
        let mut from = BufReader::with_capacity(1 << 16, File::open(&plain.path)?);
        let mut out = key.encrypt(&partial.file)?;
        let mut progress = ProgressLine::if_slow("encrypting the copy");
        let mut sync = BackgroundSync::default();
        let total = plain.file.metadata()?.len();
        let mut done = 0;
        while let size @ 1.. = io::copy(&mut from.by_ref().take(CHUNK_SIZE), &mut out)? {
            sync.note_written(&partial.file, size)?;
            done += size;
            progress.update(done, total);
        }
        sync.finish()?;
        out.finish()?;
        partial.rename()
    };
    let size = store().with_context(|| format!("cannot write {}", partial.path.display()))?;
    Ok((size, verdict))
}

/// Downloads a database into `partial`. Returns the log position of the copied state, or `None` if the server
/// runs C dqlite, which does not report a position.
pub fn copy(db: &Database, partial: &PartialFile, shows_progress: bool) -> Result<Option<Position>> {
    copy_on(runtime()?.handle(), db, partial, shows_progress, |_| true)
}

/// Works like [`copy`] on the given runtime. Calls `begun` at the start of each attempt, and gives up if
/// `begun` returns false. Without `shows_progress`, the progress appears only if the download is slow.
pub fn copy_on(
    runtime: &Handle,
    db: &Database,
    partial: &PartialFile,
    shows_progress: bool,
    mut begun: impl FnMut(&Dump) -> bool,
) -> Result<Option<Position>> {
    // Leave the CPU to a node that may run on this machine. Ignore a failure, which does not affect the copy.
    let _ = rustix::process::nice(NICENESS);
    let mut attempt = 1;
    loop {
        let what = format!("copying {}", db.name());
        let progress =
            if shows_progress { ProgressLine::new(&what, true) } else { ProgressLine::if_slow(&what) };
        match runtime.block_on(receive(db, partial, progress, &mut begun)) {
            Ok(position) => return Ok(position),
            Err(DownloadError::Interrupted(error)) if attempt < ATTEMPTS_MAX => {
                eprintln!("The copy begins again: {}", explain_read(&error));
                attempt += 1;
            }
            // The server has no database of this name.
            Err(DownloadError::Refused(error @ Error::Sql(_))) => {
                let advice = "`database list` shows the names, unless the leader runs C dqlite";
                bail!("{}. {advice}", explain_read(&error));
            }
            Err(DownloadError::Interrupted(error) | DownloadError::Refused(error)) => {
                return Err(explained_read(error));
            }
            Err(DownloadError::Unwanted) => bail!("the copy was cancelled"),
            Err(DownloadError::File(error)) => {
                return Err(error).with_context(|| format!("cannot write {}", partial.shown()));
            }
        }
    }
}

/// The reason why one attempt to download a database failed.
enum DownloadError {
    /// The cluster refused to start the dump, or has no leader.
    Refused(Error),
    /// The connection broke during the dump. Another attempt may succeed, possibly with a new leader.
    Interrupted(Error),
    /// The caller's `begun` function returned false.
    Unwanted,
    /// The local file could not be written.
    File(io::Error),
}

impl From<io::Error> for DownloadError {
    fn from(error: io::Error) -> DownloadError {
        DownloadError::File(error)
    }
}

async fn receive(
    db: &Database,
    partial: &PartialFile,
    mut progress: ProgressLine,
    mut begun: impl FnMut(&Dump) -> bool,
) -> Result<Option<Position>, DownloadError> {
    partial.clear()?;
    let mut dump = db.dump().await.map_err(DownloadError::Refused)?;
    if !begun(&dump) {
        return Err(DownloadError::Unwanted);
    }
    let mut received = 0;
    let mut sync = BackgroundSync::default();
    while let Some(piece) = dump.next().await.map_err(DownloadError::Interrupted)? {
        let size = partial.append(&piece)?;
        received += size as u64;
        sync.note_written(&partial.file, size as u64)?;
        progress.update(received, dump.size());
    }
    sync.finish()?;
    Ok(dump.position())
}
