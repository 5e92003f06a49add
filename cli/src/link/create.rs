//! `dqlite link`: writes a link file.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

use dqlite::tooling::link_files::{LINK_BYTES_MAX, Options, Session, Uri, VFS_NAME, is_link};
use serde::Serialize;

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
/// empty file is replaced.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Further parameter of the URI: cache_size=256MiB, lease=0, max_age=2s, or mode=ro
    #[arg(short = 'p', long = "parameter", value_name = "NAME=VALUE", value_parser = parameter)]
    parameters: Vec<(String, String)>,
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
        let uri = self.uri()?;
        let options = Options::parse(&uri.name, uri.pairs()).map_err(|error| error.message)?;
        // SQLite follows symbolic links, so they stay.
        let path = self.file.canonicalize().unwrap_or_else(|_| self.file.clone());
        self.check_place(&path)?;
        let view = Session::open(&options).and_then(|mut session| session.begin_read());
        let view = view.map_err(|error| format!("{}. No link file was written", error.message))?;
        // A program may have created its database while the cluster was asked.
        let replaced = self.check_place(&path)?;
        write(&path, &uri, replaced).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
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
        self.parameters.iter().for_each(|(name, value)| uri.set(name, value));
        Uri::from_link(format!("{uri}\n").as_bytes())
    }

    /// Checks that a link file may be put here. Returns the permissions of the file that it replaces.
    fn check_place(&self, path: &Path) -> Result<Option<Permissions>, String> {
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
            return Ok(Some(metadata.permissions()));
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

/// Creates the file in one step. SQLite would take one that is still empty for a new local database.
fn write(path: &Path, uri: &Uri, replaced: Option<Permissions>) -> io::Result<()> {
    let path = absolute(path)?;
    let directory = path.parent().unwrap_or(&path);
    let mut file =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o644)).tempfile_in(directory)?;
    file.write_all(format!("{uri}\n").as_bytes())?;
    file.as_file().sync_all()?;
    match replaced {
        Some(permissions) => {
            fs::set_permissions(&file, permissions)?;
            file.persist(&path)?
        }
        None => file.persist_noclobber(&path)?,
    };
    File::open(directory)?.sync_all()
}
