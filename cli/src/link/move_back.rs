//! Implements `dqlite link --move-back`, which returns an application from a cluster to a local SQLite file.
//!
//! The application's database path holds a *[link file]*: a small text file that names a database in a
//! cluster. An SQLite extension in the application follows that link. This command replaces the link file
//! with an ordinary SQLite file, in WAL mode, that has the content of the database. The database also stays
//! in the cluster.
//!
//! The danger is a transaction that commits in the cluster during the move, because the new file would lack
//! it. The leader maintains a checksum of each database's content, called its *[digest]*, by which the
//! command detects such a commit:
//!
//! 1. The command refuses to start while other clients are connected to the database, unless `--yes` is
//!    given.
//! 2. It reads the digest, downloads the database into a temporary file, and checks that the file has that
//!    digest.
//! 3. It takes the database's write lock on the leader, which keeps all other clients from committing. Then
//!    it checks that the digest is still the same.
//! 4. While it holds the lock, it renames the temporary file over the link file.
//!
//! If a check fails, or the command is interrupted before the rename, the link file stays in place.
//!
//! A running application may close its network connections while it is idle, so step 1 can miss it. After the
//! move, that application would still send its writes to the cluster. The extension prevents this: each time
//! that it has taken the write lock, it checks whether an SQLite file has replaced the link file. If so, the
//! write fails with `SQLITE_READONLY_DBMOVED`.
//!
//! [digest]: ../../../docs/internals/glossary.md#digest
//! [link file]: ../../../docs/internals/glossary.md#link-file

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::link_files::{LINGER, Uri, UriOptions, is_link, record_path};
use dqlite::tooling::page_copy::{PAGE_SIZE, PageCopy, VersionResponse};
use dqlite::{Client, Error};
use serde::Serialize;

use super::access::FileAccess;
use super::writing::{read_start, remove_record};
use crate::backup::archive::RunningDigest;
use crate::backup::copy::copy;
use crate::backup::partial::{JournalMode, PartialFile};
use crate::backup::signals;
use crate::cluster::arguments::{ClusterArguments, explained_read, runtime};
use crate::cluster::tables::{self, ConnectionRow};
use crate::error::{Reword, followed_by};
use crate::files::{DATABASE_START, remove_side_files};
use crate::import::HeaderPage;
use crate::output::print_warning;
use crate::output::progress::{ProgressLine, counted, megabytes};
use crate::output::{print_json, printable, program_name};
use crate::sqlite_file::{Strictness, unchecked_note};

/// How long to wait for other connections to the database to close. A page client keeps its sockets open for
/// [`LINGER`] after the application has closed the database.
const CLOSING_TIME: Duration = LINGER.saturating_add(Duration::from_secs(2));
/// Pause between two polls of the leader's list of connections.
const PAUSE: Duration = Duration::from_millis(100);

/// The parameters of `dqlite link --move-back`.
pub struct MoveBack<'a> {
    pub file: &'a Path,
    /// Timeout for each response from the cluster.
    pub timeout: Duration,
    /// Whether to proceed although other clients are connected to the database (`--yes`).
    pub ignores_clients: bool,
    pub json: bool,
}

/// The result of the command, which is also its output with `--json`.
#[derive(Serialize, Default)]
struct MovedBack {
    result: &'static str,
    file: String,
    /// False if the path already held an SQLite database. The following fields are then `None`.
    moved: bool,
    database: Option<String>,
    size: Option<u64>,
    /// The objects of the schema that SQLite could not check, each with the reason.
    unchecked: Option<String>,
}

impl MoveBack<'_> {
    /// Replaces the link file, and prints the result. If the path already holds an SQLite database, as in a
    /// repeated run, succeeds without a change.
    pub fn run(&self) -> Result<()> {
        let path = self.file.canonicalize().unwrap_or_else(|_| self.file.into());
        let mut result =
            MovedBack { result: "done", file: self.file.to_string_lossy().into(), ..MovedBack::default() };
        if let Some(uri) = read_link(&path)? {
            self.replace(&path, &uri, &mut result)?;
        }
        let file = printable(&result.file);
        if self.json {
            print_json(&result);
        } else if let Some((database, size)) = result.database.as_deref().map(printable).zip(result.size) {
            println!("{file} is a SQLite file with the content of {database}: {} MB", megabytes(size));
            println!(
                "The database {database} also remains in the cluster. Later writes to the cluster do \
                 not reach this file."
            );
            if let Some(unchecked) = &result.unchecked {
                println!("{}", unchecked_note("The file", unchecked));
            }
        } else {
            println!("{file} is a SQLite file already. Nothing was changed.");
        }
        Ok(())
    }

    /// Carries out the four steps in the module documentation, and records the outcome in `result`.
    fn replace(&self, path: &Path, uri: &Uri, result: &mut MovedBack) -> Result<()> {
        let shown = path.display();
        let stays = |problem: anyhow::Error| followed_by(problem, &format!("{shown} stays a link"));
        let unwritable = |error: io::Error| stays(anyhow!(error).context("cannot write the file"));
        let changed = || {
            stays(anyhow!(
                "{} was written meanwhile, so the downloaded copy is out of date. Stop the programs that \
                 use the database, and run the command again",
                uri.name
            ))
        };
        let client = self.client(path, uri).map_err(stays)?;
        let db = client.database(&uri.name);
        let runtime = runtime()?;
        if !self.ignores_clients {
            runtime.block_on(check_unused(&client, &uri.name)).map_err(stays)?;
        }
        let access = FileAccess::of(path)?;
        let mut partial = PartialFile::in_place_of(path).map_err(stays)?;
        signals::remove_on_signal(partial.path.clone())?;
        access.demand_owner(&partial.file, path)?;
        // Take the lock only to read the digest, and release it before the download. If the lock were held
        // throughout, an active writer would just wait and go unnoticed, and would get the lock after the
        // last comparison.
        let (before, header) = runtime.block_on(lock(&mut PageCopy::new(&db))).map_err(stays)?;
        // The link file may have a mistyped database name. The user would then take the empty result for the
        // application's data.
        if !before.exists {
            return Err(stays(anyhow!(
                "the cluster has no database {}, so there is nothing to move. `dqlite database list` shows \
                 which databases exist. To let the program start with an empty local file instead, remove \
                 the link file and {}",
                uri.name,
                record_path(path).display()
            )));
        }
        if header.is_empty() {
            (&partial.file).write_all(&header.with_free_pages(1, 0, 0).0).map_err(unwritable)?;
        } else {
            copy(&db, &partial, !self.json).map_err(stays)?;
        }
        let _progress = ProgressLine::if_slow("checking the copy");
        let verdict = partial.check(JournalMode::Wal, Strictness::Lenient);
        let verdict = verdict.reword(|problem| format!("the copy {problem}")).map_err(stays)?;
        if let Some(note) = verdict.fault_note("the database") {
            print_warning(&note);
        }
        result.unchecked = verdict.unchecked;
        if !header.is_empty() && digest(&partial.file).map_err(unwritable)? != before.version.digest {
            return Err(changed());
        }
        partial.file.sync_all().map_err(unwritable)?;
        let mut holder = PageCopy::new(&db);
        if runtime.block_on(lock(&mut holder)).map_err(stays)?.0.version.digest != before.version.digest {
            return Err(changed());
        }
        if read_link(path)?.as_ref() != Some(uri) {
            bail!("another program has replaced {shown} meanwhile. Nothing was changed");
        }
        access.give_rights(&partial.file).map_err(unwritable)?;
        // Remove the link file's hidden backup copy before the rename. A link file works without that copy.
        // But if the copy is found beside an SQLite database, the extension concludes that the link file was
        // lost by accident.
        remove_record(path).map_err(unwritable)?;
        remove_side_files(path);
        let size = partial.rename().reword(|error| format!("cannot write {shown}: {error}. Run it again"))?;
        result.moved = true;
        result.database = Some(uri.name.clone());
        result.size = Some(size);
        Ok(())
    }

    /// Returns a client for the cluster that the link file at `path` names. Relative paths in the URI are
    /// resolved against the directory of the link file.
    fn client(&self, path: &Path, uri: &Uri) -> Result<Client> {
        let options = UriOptions::parse(&uri.name, uri.pairs()).map_err(|error| anyhow!(error.message))?;
        let whole = |file: &str| path.with_file_name("").join(file);
        let server = |server: &str| match server.trim().strip_prefix("file://") {
            Some(file) => format!("file://{}", whole(file).display()),
            None => server.trim().to_owned(),
        };
        let servers = uri.parameter("servers").unwrap_or_default().split(',').map(server).collect();
        let tls = uri.parameter("cert").map(whole).zip(uri.parameter("key").map(whole));
        let client = ClusterArguments::new(servers, tls, self.timeout).client()?;
        if let Some(cluster) = options.cluster() {
            client.keep_to(cluster).map_err(explained_read)?;
        }
        Ok(client)
    }
}

/// Returns the URI in the link file at `path`, or `None` if `path` holds an SQLite database.
///
/// Fails if the link file is gone but its hidden backup copy exists. An application has then removed or
/// replaced the link file, and the user must write the link file again before moving the data back.
fn read_link(path: &Path) -> Result<Option<Uri>> {
    let shown = path.display();
    let start = read_start(path)?;
    let record = record_path(path);
    match start {
        Some(start) if is_link(&start) => {
            Uri::from_link(&start).map(Some).map_err(anyhow::Error::msg).with_context(|| shown.to_string())
        }
        _ if record.exists() => Err(anyhow!(
            "{shown} is no link any more: the link file was removed or replaced. Its former content is in \
             {}. If another file has taken the place of the link file, rename that file. Then write the \
             link file again with `{} link`, and repeat this command",
            record.display(),
            program_name()
        )),
        Some(start) if start.starts_with(DATABASE_START) => Ok(None),
        Some(_) => Err(anyhow!("{shown} is no link file")),
        None => Err(anyhow!("there is no file {shown}")),
    }
}

/// Fails if the leader still has connections to the database after [`CLOSING_TIME`].
async fn check_unused(client: &Client, database: &str) -> Result<()> {
    let count = async || {
        let rows: Vec<ConnectionRow> = tables::read(client, &client.leader().await?.address).await?;
        Ok::<_, Error>(rows.iter().filter(|row| row.database.as_deref() == Some(database)).count() as u64)
    };
    let deadline = Instant::now() + CLOSING_TIME;
    loop {
        let count = count().await.map_err(explained_read)?;
        if count == 0 {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!(
                "{database} has {} of other clients, whose later writes would be missing from the file. \
                 `dqlite status --table connections` lists these clients. Stop the programs and the \
                 continuous backup that use the database, or add --yes if none of the clients writes",
                counted(count, "connection")
            );
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Takes the write lock of the database, which is held until `holder` is dropped. Returns the database's
/// current version and its page 1.
async fn lock(holder: &mut PageCopy) -> Result<(VersionResponse, HeaderPage)> {
    let locked = holder.lock().await.map_err(explained_read)?;
    let (current, page) = locked.context(
        "the database cannot be locked: either the leader is C dqlite, or the certificate in the link file \
         lacks the right admin or write-pages. `dqlite backup` can copy the database to a file without a \
         lock",
    )?;
    Ok((current, HeaderPage(page)))
}

/// Computes the digest that the leader would report for a database with the pages of this file.
fn digest(file: &File) -> io::Result<u64> {
    let mut digest = RunningDigest::default();
    let mut page = [0; PAGE_SIZE];
    for offset in (0..file.metadata()?.len()).step_by(PAGE_SIZE) {
        file.read_exact_at(&mut page, offset)?;
        digest.push(&page);
    }
    Ok(digest.sum())
}
