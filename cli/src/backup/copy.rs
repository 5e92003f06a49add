//! Copy of a database of a running cluster, as a plain SQLite file.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use dqlite::{Client, Database, Dump, Error, Position, ReadMode};
use serde::Serialize;
use tokio::runtime::Handle;

use crate::backup::encryption::{Key, describe};
use crate::backup::partial::{JournalMode, Partial};
use crate::backup::{notice, signals};
use crate::cluster::arguments::{explain_read, explained_read, runtime};
use crate::error::Reword;
use crate::output::print_json;
use crate::output::progress::{Progress, megabytes};
use crate::sqlite_file::CheckedFile;

/// Number of times that a copy is begun. Each may wait for another leader.
const ATTEMPTS_MAX: u32 = 5;
/// Number of bytes that are written before each sync. A single one at the end would delay the log of a node
/// on the same disk.
const SYNC_SIZE: usize = 4 << 20;
/// Addition to the niceness of a thread that copies a database.
const NICENESS: i32 = 10;

/// Result of the command.
#[derive(Serialize)]
struct Copied<'a> {
    database: &'a str,
    file: String,
    size: u64,
    encrypted: bool,
    /// Index of its state, unless a C server has sent it.
    index: Option<u64>,
    /// Objects that SQLite cannot check, each with the reason.
    unchecked: Option<String>,
}

/// Copies a database into a file, and prints the result.
pub fn run(
    client: &Client,
    database: &str,
    mode: ReadMode,
    file: &Path,
    key: Option<&Key>,
    is_quick: bool,
    json: bool,
) -> Result<()> {
    let db = client.database(database);
    let begun = Instant::now();
    let partial = Partial::create(file)?;
    signals::remove_at_the_end(partial.path.clone())?;
    let encrypting =
        key.map(|key| Partial::temporary()?.without_name().map(|plain| (plain, key))).transpose()?;
    let received = encrypting.as_ref().map_or(&partial, |(plain, _)| plain);
    let position = copy(&db.with_read_mode(mode), received, !json)?;
    let (size, verdict) = match encrypting {
        Some((plain, key)) => complete_encrypted(&plain, key, partial, is_quick)?,
        None => partial.complete(is_quick, !json)?,
    };
    runtime()?.block_on(notice::tell_copy(client, database, mode, begun));
    let unchecked = verdict.unchecked;
    let file = file.to_string_lossy().into_owned();
    let index = position.map(|position| position.index);
    let encrypted = key.is_some();
    if json {
        print_json(&Copied { database, file, size, encrypted, index, unchecked });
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
            "The copy is complete, but SQLite cannot check it without your program or a newer release than \
             {version}. Its pages have a sound structure. Not checked: {unchecked}"
        );
    }
    Ok(())
}

/// Does the work of [`Partial::complete`] for a file that gets the content of `plain`, encrypted.
fn complete_encrypted(
    plain: &Partial,
    key: &Key,
    mut partial: Partial,
    is_quick: bool,
) -> Result<(u64, CheckedFile)> {
    let verdict =
        plain.check(JournalMode::Delete, is_quick).reword(|problem| format!("the copy {problem}"))?;
    let mut store = || {
        let mut from = BufReader::with_capacity(1 << 16, File::open(&plain.path)?);
        let mut out = key.encrypt(&partial.file)?;
        while io::copy(&mut from.by_ref().take(SYNC_SIZE as u64), &mut out)? > 0 {
            partial.file.sync_data()?;
        }
        out.finish()?;
        partial.rename()
    };
    let size = store().with_context(|| format!("cannot write {}", partial.path.display()))?;
    Ok((size, verdict))
}

/// Receives a database, and returns its position unless a C server has sent it.
pub fn copy(db: &Database, partial: &Partial, shows_progress: bool) -> Result<Option<Position>> {
    copy_on(runtime()?.handle(), db, partial, shows_progress, |_| true)
}

/// Does the same on a given runtime. Each attempt calls `begun`, which returns whether it should go on.
pub fn copy_on(
    runtime: &Handle,
    db: &Database,
    partial: &Partial,
    shows_progress: bool,
    mut begun: impl FnMut(&Dump) -> bool,
) -> Result<Option<Position>> {
    // A node on this machine needs the processor more. If this is not allowed, the copy is still right.
    let _ = rustix::process::nice(NICENESS);
    let mut attempt = 1;
    loop {
        let progress = Progress::new(&format!("copying {}", db.name()), shows_progress);
        match runtime.block_on(receive(db, partial, progress, &mut begun)) {
            Ok(position) => return Ok(position),
            Err(Failure::Interrupted(error)) if attempt < ATTEMPTS_MAX => {
                eprintln!("The copy begins again: {}", explain_read(&error));
                attempt += 1;
            }
            // There is no such database.
            Err(Failure::Refused(error @ Error::Sql(_))) => {
                let advice = "`database list` shows the names, unless the leader runs C dqlite";
                bail!("{}. {advice}", explain_read(&error));
            }
            Err(Failure::Interrupted(error) | Failure::Refused(error)) => return Err(explained_read(error)),
            Err(Failure::Unwanted) => bail!("the copy was given up"),
            Err(Failure::File(error)) => {
                return Err(error).with_context(|| format!("cannot write {}", partial.shown()));
            }
        }
    }
}

/// Reason why a copy was not received.
enum Failure {
    /// The cluster refuses to begin, or has no leader.
    Refused(Error),
    /// The connection ended. The next leader can send another copy.
    Interrupted(Error),
    /// The caller has given the copy up.
    Unwanted,
    /// The file cannot be written.
    File(io::Error),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::File(error)
    }
}

async fn receive(
    db: &Database,
    partial: &Partial,
    mut progress: Progress,
    mut begun: impl FnMut(&Dump) -> bool,
) -> Result<Option<Position>, Failure> {
    partial.clear()?;
    let mut dump = db.dump().await.map_err(Failure::Refused)?;
    if !begun(&dump) {
        return Err(Failure::Unwanted);
    }
    let mut received = 0;
    let mut unsynced = 0;
    while let Some(piece) = dump.next().await.map_err(Failure::Interrupted)? {
        let size = partial.append(&piece)?;
        received += size as u64;
        unsynced += size;
        if unsynced >= SYNC_SIZE {
            partial.file.sync_data()?;
            unsynced = 0;
        }
        progress.update(received, dump.size());
    }
    Ok(dump.position())
}
