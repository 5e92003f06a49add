//! `dqlite link`: writes a link file.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

use dqlite::tooling::link_files::{
    COPIES, DIRECTORY, LINK_BYTES_MAX, ORIGINAL, Options, Session, Uri, VFS_NAME, is_link, record_path,
};
use serde::Serialize;
use tempfile::NamedTempFile;

use crate::cluster::arguments::ClusterArguments;
use crate::files::beside;
use crate::output::{Outcome, failed, print_json, printable, program_name};

/// Time limit of a link file that states none, as `--timeout` takes it.
pub const DEFAULT_TIMEOUT: (&str, Duration) = ("20s", Duration::from_secs(20));

/// Puts a link to a database where a SQLite program expects its file
///
/// The link file has one line, with the servers, the certificate and the time limit. A program that is
/// started with `dqlite run`, or has loaded the extension vfs.so, then uses the database of the cluster. Any
/// other gets "file is not a database". The first write creates the database. Only another link file or an
/// empty file is replaced. A hidden file .NAME.dqlite beside it keeps the path in the cluster if a program
/// removes or empties the link.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Further parameter of the URI: cache_size=256MiB, lease=0, max_age=2s, or mode=ro
    #[arg(short = 'p', long = "parameter", value_name = "NAME=VALUE", value_parser = parameter)]
    parameters: Vec<(String, String)>,
    /// Make it an error to open a copy of the link. Otherwise its first write warns that it changes the
    /// original
    #[arg(long)]
    refuse_copies: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
    /// Name of the database in the cluster
    database: String,
    /// Path at which the program expects its database
    file: PathBuf,
}

fn parameter(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some(("vfs" | "servers" | "cert" | "key" | "timeout", _)) => Err("other options set this one".into()),
        Some((name, value)) => Ok((name.into(), value.into())),
        None => Err("expected NAME=VALUE, as in cache_size=256MiB".into()),
    }
}

#[derive(Serialize)]
struct Linked<'a> {
    result: &'a str,
    file: &'a str,
    uri: String,
    /// Whether something was ever committed to the database.
    database_exists: bool,
}

impl Arguments {
    pub fn run(&self) -> Outcome {
        let (uri, database_exists) = match self.link() {
            Ok(linked) => linked,
            Err(problem) => return failed(self.json, &printable(&problem)),
        };
        let file = self.file.to_string_lossy();
        if self.json {
            print_json(&Linked { result: "done", file: &file, uri: uri.to_string(), database_exists });
        } else {
            let (file, name) = (printable(&file), printable(&self.database));
            let new = if database_exists { "" } else { ", which the first write will create" };
            println!("{file} is a link to the database {name}{new}.");
            println!("Start your program with: {} run -- PROGRAM", program_name());
        }
        Outcome::Good
    }

    fn link(&self) -> Result<(Uri, bool), String> {
        let mut uri = self.uri()?;
        let options = Options::parse(&uri.name, uri.pairs()).map_err(|error| error.message)?;
        // SQLite follows symbolic links, so they stay.
        let path = self.file.canonicalize().unwrap_or_else(|_| self.file.clone());
        self.check_place(&path)?;
        let view = Session::open(&options).and_then(|mut session| session.begin_read());
        let view = view.map_err(|error| format!("{}. No link file was written", error.message))?;
        // A program may have created its database while the cluster was asked.
        let replaced = self.check_place(&path)?;
        let written = write_with_record(&path, &mut uri, replaced.as_ref());
        written.map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        Ok((uri, view.exists))
    }

    /// Returns the URI. Its paths are absolute, so that the link file can be moved.
    fn uri(&self) -> Result<Uri, String> {
        let whole = |path: &Path| {
            let whole = absolute(path).map_err(|error| format!("{}: {error}", path.display()))?;
            whole.into_os_string().into_string().map_err(|path| format!("{} is not UTF-8", path.display()))
        };
        let server = |server: &String| match server.strip_prefix("file://") {
            Some(path) => Ok(format!("file://{}", whole(Path::new(path))?)),
            None => Ok(server.clone()),
        };
        let servers = self.cluster.servers().iter().map(server).collect::<Result<Vec<_>, String>>()?;
        let mut uri = Uri { name: self.database.clone(), parameters: Vec::new() };
        uri.set("vfs", VFS_NAME);
        uri.set("servers", &servers.join(","));
        if let Some((certificate, key)) = self.cluster.tls_files() {
            uri.set("cert", &whole(certificate)?);
            uri.set("key", &whole(key)?);
        }
        if self.cluster.timeout() != DEFAULT_TIMEOUT.1 {
            uri.set("timeout", &format!("{}ms", self.cluster.timeout().as_millis().max(1)));
        }
        if self.refuse_copies {
            uri.set(COPIES, "refuse");
        }
        self.parameters.iter().for_each(|(name, value)| uri.set(name, value));
        Uri::from_link(format!("{uri}\n").as_bytes())
    }

    /// Checks that a link file may be put here. Returns the metadata of the file that it replaces.
    fn check_place(&self, path: &Path) -> Result<Option<Metadata>, String> {
        let shown = path.display();
        // With them, a SQLite without the extension would write the pages of an old database over the link.
        for companion in ["-wal", "-journal"].map(|suffix| beside(path, suffix)) {
            if companion.metadata().is_ok_and(|metadata| metadata.len() > 0) {
                return Err(format!(
                    "{} may have transactions of a local database. Stop its program, and move it to another \
                     directory together with that database",
                    companion.display()
                ));
            }
        }
        let metadata = match path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            found => found.map_err(|error| format!("{shown}: {error}"))?,
        };
        if !metadata.is_file() {
            return Err(format!("{shown} is not a regular file: name the file of the program's database"));
        }
        let mut start = Vec::new();
        let read = File::open(path).and_then(|file| file.take(LINK_BYTES_MAX as u64).read_to_end(&mut start));
        read.map_err(|error| format!("{shown}: {error}"))?;
        if start.is_empty() || is_link(&start) {
            return Ok(Some(metadata));
        }
        if !start.starts_with(b"SQLite format 3\0") {
            return Err(format!(
                "{shown} exists and is no link file. It stays as it is: give it another name"
            ));
        }
        Err(format!(
            "{shown} is a SQLite database, and stays as it is. To move it into the cluster, stop its \
             program, copy it with `{} restore`, give the file another name, and repeat this command",
            program_name()
        ))
    }
}

/// Writes the link and then its record, and adds the path of the link to the URI.
fn write_with_record(path: &Path, uri: &mut Uri, replaced: Option<&Metadata>) -> io::Result<()> {
    let path = absolute(path)?;
    let directory = path.parent().unwrap_or(&path).canonicalize()?;
    let path = directory.join(path.file_name().ok_or(io::ErrorKind::InvalidInput)?);
    uri.set(ORIGINAL, &path.to_string_lossy());
    let link = prepare(&directory, uri, replaced)?;
    let mut recorded = uri.clone();
    recorded.set(DIRECTORY, &directory.metadata()?.ino().to_string());
    let record = prepare(&directory, &recorded, replaced)?;
    match replaced {
        Some(_) => link.persist(&path)?,
        None => link.persist_noclobber(&path)?,
    };
    match record.persist(record_path(&path)) {
        // The longest names leave no room for that of a record.
        Err(error) if error.error.kind() == io::ErrorKind::InvalidFilename => {}
        persisted => drop(persisted?),
    }
    File::open(directory)?.sync_all()
}

/// Writes the line under a temporary name. SQLite would take a link that is still empty for a new database.
fn prepare(directory: &Path, uri: &Uri, replaced: Option<&Metadata>) -> io::Result<NamedTempFile> {
    let mut file =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o644)).tempfile_in(directory)?;
    file.write_all(format!("{uri}\n").as_bytes())?;
    if let Some(replaced) = replaced {
        // Only who may write the link may write the database, so owner and mode stay. Without the right to
        // give the file away it becomes ours, as with any editor.
        let _ = fchown(file.as_file(), Some(replaced.uid()), Some(replaced.gid()));
        fs::set_permissions(&file, replaced.permissions())?;
    }
    file.as_file().sync_all()?;
    Ok(file)
}
