//! `dqlite backup`: a copy of a database of a running cluster, as a plain SQLite file.
//!
//! The copy is received into a file beside the wanted one. Only when it is complete, checked and on disk, it
//! gets its name, so that an earlier backup of this name is replaced by a whole one or not at all.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dqlite::{Database, DumpPiece, Error, Position};
use parking_lot::Mutex;
use rusqlite::{Connection, OpenFlags};
use rustix::fs::{FlockOperation, flock};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::backup::continuous::{self, Settings};
use crate::cluster::arguments::{ClusterArguments, explain_read, positive, runtime};
use crate::files::{beside, create, remove, remove_companions};
use crate::output::Outcome;
use crate::output::json::Json;
use crate::output::progress::{Progress, megabytes};
use crate::sqlite_file::{Verdict, check};

/// Number of times that a copy is begun. Each may wait for another leader.
const ATTEMPTS_MAX: u32 = 5;
/// Number of bytes that are written before each sync. A single one at the end would delay the log of a node
/// on the same disk.
const SYNC_SIZE: usize = 4 << 20;

/// Copies a database into a plain SQLite file, while clients read and write
///
/// The copy has the state after a committed transaction, and every transaction that was committed before the
/// command began. The file is written under another name, checked, and then renamed: an existing FILE is
/// replaced by a whole copy or not at all.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Name of the database.
    database: String,
    /// Name of the new file. FILE.partial is used meanwhile.
    #[arg(required_unless_present = "continuous")]
    file: Option<PathBuf>,
    /// Follow the database until the command is stopped, and store copies and all changes in this directory
    /// or bucket. `restore --at` then brings back the database of any moment. The command may be killed at
    /// any time, and continues where it has ended.
    #[arg(long, value_name = "DIR|s3://BUCKET/PREFIX", conflicts_with_all = ["file", "quick"])]
    continuous: Option<String>,
    /// Number of days whose states a continuous backup keeps.
    #[arg(long, value_name = "DAYS", default_value_t = 7, requires = "continuous", value_parser = positive())]
    keep: u64,
    /// Number of minutes between two copies in a continuous backup. More copies make it larger, and the
    /// restore faster.
    #[arg(long, value_name = "MINUTES", default_value_t = 1440, requires = "continuous",
        value_parser = positive())]
    copy_every: u64,
    /// Check the copy with PRAGMA quick_check instead of integrity_check. This is faster, and does not
    /// compare indexes with their tables.
    #[arg(long)]
    quick: bool,
    /// Print the result as JSON. A continuous backup prints a line for each event.
    #[arg(long)]
    json: bool,
}

/// Addition to the niceness of a thread that copies a database.
const NICENESS: i32 = 10;

/// Runs the command.
pub fn run(arguments: Arguments) -> Outcome {
    let Arguments { cluster, database, file, quick, json, continuous, keep, copy_every } = arguments;
    let copied = match (file, continuous) {
        (Some(file), _) => {
            let client = cluster.client();
            client.and_then(|client| {
                let db = client.database(&database);
                Ok((copy(&db, &file, JournalMode::Delete, quick, !json, |_| ())?, file))
            })
        }
        (None, location) => {
            let settings = Settings {
                keep: Duration::from_secs(keep.saturating_mul(24 * 3600)),
                copy_every: Duration::from_secs(copy_every.saturating_mul(60)),
                json,
            };
            let ended = continuous::run(&cluster, &database, &location.unwrap_or_default(), settings);
            ended.map(|never| match never {})
        }
    };
    let (Copied { size, verdict, position }, file) = match copied {
        Ok(copied) => copied,
        Err(problem) => return crate::output::failed(json, &problem),
    };
    let unchecked = match verdict {
        Verdict::Sound => None,
        Verdict::Uncheckable(reason) => Some(reason),
    };
    if json {
        let path = file.to_string_lossy().into_owned();
        let members = vec![
            ("database", database.into()),
            ("file", path.into()),
            ("size", size.into()),
            ("index", position.map(|position| position.index).into()),
            ("unchecked", unchecked.into()),
        ];
        println!("{}", Json::Object(members));
        return Outcome::Good;
    }
    println!("{database} was copied to {}: {} MB", file.display(), megabytes(size));
    if let Some(reason) = unchecked {
        println!("The copy is complete, but SQLite cannot check it without your program: {reason}");
    }
    Outcome::Good
}

/// Copy of a database in a file.
pub struct Copied {
    pub size: u64,
    /// Result of its check by SQLite.
    verdict: Verdict,
    /// Position of its state, unless a C server has sent it.
    position: Option<Position>,
}

/// Journal mode of a file that is complete.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum JournalMode {
    /// The file needs no second one, and can be read where nobody may write.
    Delete,
    /// The file has the same bytes as the database on the servers.
    Wal,
}

/// Copies a database. Each attempt calls `begun` with its position.
pub fn copy(
    db: &Database,
    file: &Path,
    mode: JournalMode,
    is_quick: bool,
    shows_progress: bool,
    begun: impl Fn(Option<Position>),
) -> Result<Copied, String> {
    // A node on this machine needs the processor more. If this is not allowed, the copy is still right.
    let _ = rustix::process::nice(NICENESS);
    let partial = Partial::create(file)?;
    let runtime = runtime()?;
    let mut attempt = 1;
    let position = loop {
        let progress = Progress::new(&format!("copying {}", db.name()), shows_progress);
        match runtime.block_on(receive(db, &partial, progress, &begun)) {
            Ok(position) => break position,
            Err(Failure::Interrupted(error)) if attempt < ATTEMPTS_MAX => {
                eprintln!("The copy begins again: {}", explain_read(&error));
                attempt += 1;
            }
            // There is no such database.
            Err(Failure::Refused(error @ Error::Sql(_))) => {
                let (problem, program) = (explain_read(&error), crate::output::program_name());
                return Err(format!("{problem}. To list all: {program} status -s ADDRESS --table databases"));
            }
            Err(Failure::Interrupted(error) | Failure::Refused(error)) => return Err(explain_read(&error)),
            Err(Failure::File(error)) => {
                return Err(format!("cannot write {}: {error}", partial.path.display()));
            }
        }
    };
    let (size, verdict) = complete(partial, file, mode, is_quick, shows_progress)?;
    Ok(Copied { size, verdict, position })
}

/// Checks a file whose content is complete, and gives it its name. Returns its size and what SQLite says.
pub fn complete(
    partial: Partial,
    file: &Path,
    mode: JournalMode,
    is_quick: bool,
    shows_progress: bool,
) -> Result<(u64, Verdict), String> {
    let damaged = |problem| format!("the copy is damaged: {problem}. It stays in {}", partial.path.display());
    let progress = Progress::new(&format!("checking {}", partial.path.display()), shows_progress);
    let verdict = finish(&partial.path, mode, is_quick);
    drop(progress);
    let verdict = match verdict {
        Ok(verdict) => verdict,
        Err(problem) => {
            let text = damaged(problem);
            partial.keep();
            return Err(text);
        }
    };
    let size = partial.rename(file).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok((size, verdict))
}

/// Reason why a copy was not received.
enum Failure {
    /// The cluster refuses to begin, or has no leader.
    Refused(Error),
    /// The connection ended. The next leader can send another copy.
    Interrupted(Error),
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
    begun: impl Fn(Option<Position>),
) -> Result<Option<Position>, Failure> {
    partial.clear()?;
    let mut dump = db.dump().await.map_err(Failure::Refused)?;
    begun(dump.position());
    let (mut main, mut wal) = (&partial.file, None);
    let (mut received, mut unsynced) = (0, 0);
    while let Some(piece) = dump.next().await.map_err(Failure::Interrupted)? {
        let size = match piece {
            DumpPiece::Database(bytes) => {
                main.write_all(&bytes)?;
                bytes.len()
            }
            DumpPiece::Wal(bytes) => {
                let file = match &mut wal {
                    Some(file) => file,
                    none => none.insert(create(&beside(&partial.path, "-wal"))?),
                };
                file.write_all(&bytes)?;
                bytes.len()
            }
        };
        received += size as u64;
        unsynced += size;
        if unsynced >= SYNC_SIZE {
            main.sync_data()?;
            unsynced = 0;
        }
        progress.update(received, dump.size());
    }
    Ok(dump.position())
}

/// Merges the write-ahead log into the file, and checks the result.
fn finish(path: &Path, mode: JournalMode, is_quick: bool) -> Result<Verdict, String> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let db = Connection::open_with_flags(path, flags).map_err(|error| error.to_string())?;
    let is_merged = match mode {
        JournalMode::Delete => db.query_row("PRAGMA journal_mode = DELETE", [], |row| {
            row.get(0).map(|mode: String| mode == "delete")
        }),
        JournalMode::Wal => db
            .query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0).map(|is_busy: bool| !is_busy)),
    };
    if !is_merged.map_err(|error| error.to_string())? {
        return Err("its write-ahead log stays separate".into());
    }
    check(&db, is_quick)
}

/// File that gets its name when it is complete. It is locked, and removed unless it was renamed.
pub struct Partial {
    path: PathBuf,
    pub file: File,
    is_kept: bool,
}

impl Partial {
    /// Creates the file beside the one that it replaces in the end.
    pub fn create(target: &Path) -> Result<Partial, String> {
        if target.is_dir() || target.file_name().is_none() {
            return Err(format!("{} is a directory: add the name of a file", target.display()));
        }
        for suffix in ["-wal", "-journal"] {
            let other = beside(target, suffix);
            if fs::metadata(&other).is_ok_and(|found| found.len() > 0) {
                let (other, target) = (other.display(), target.display());
                return Err(format!("{other} belongs to the old {target}, which a program may use"));
            }
        }
        let path = beside(target, ".partial");
        let file = create(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Err(format!("another backup is writing {}", path.display()));
        }
        remove_on_signals(&path)?;
        Ok(Partial { path, file, is_kept: false })
    }

    /// Removes what an earlier attempt has written.
    pub fn clear(&self) -> io::Result<()> {
        remove_companions(&self.path);
        self.file.set_len(0)?;
        rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Start(0))?;
        Ok(())
    }

    fn keep(mut self) {
        self.is_kept = true;
    }

    /// Gives the file its name. Returns its size.
    fn rename(mut self, target: &Path) -> io::Result<u64> {
        self.file.sync_all()?;
        fs::rename(&self.path, target)?;
        self.is_kept = true;
        let directory = target.parent().filter(|directory| !directory.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(self.file.metadata()?.len())
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if !self.is_kept {
            remove(&self.path);
        }
    }
}

/// Incomplete file, which a signal that ends the program removes first.
static INCOMPLETE: Mutex<Option<PathBuf>> = Mutex::new(None);

fn remove_on_signals(path: &Path) -> Result<(), String> {
    if INCOMPLETE.lock().replace(path.to_owned()).is_some() {
        // The thread is there already.
        return Ok(());
    }
    let signals = Signals::new([SIGHUP, SIGINT, SIGTERM]);
    let mut signals = signals.map_err(|error| format!("cannot wait for signals: {error}"))?;
    std::thread::spawn(move || {
        if let Some(signal) = signals.forever().next() {
            INCOMPLETE.lock().iter().for_each(|path| remove(path));
            // Shells expect this code of a program that a signal has ended.
            std::process::exit(128 + signal);
        }
    });
    Ok(())
}
