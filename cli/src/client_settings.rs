//! Finds the addresses and the certificate of a cluster in a file, if the command line and the environment
//! have none.
//!
//! An operator would otherwise type `-s`, `-c` and `-k` for every command, or export them as variables, which
//! every application that is started from the same shell would inherit. So the client commands read
//! `$XDG_CONFIG_HOME/dqlite/client.env`. On a node without that file, `status` and `describe` read the
//! node's own settings instead.
//!
//! The file supplies all three values or none. If it filled gaps, `dqlite status -s OTHER` would present one
//! cluster's certificate to another cluster, and a script for a cluster without TLS would break.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result, bail};
use clap::ArgMatches;

use crate::cluster::arguments::address_or_file;
use crate::option_warnings::{inspects_backup, restores_into_file};
use crate::output::print_warning;

const NODE_FILE: &str = "/etc/default/dqlite";
const SERVERS: &str = "DQLITE_SERVERS";
const CERTIFICATE: &str = "DQLITE_CERT";
const KEY: &str = "DQLITE_KEY";
/// Maximum size of a file in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The subcommands that read `client.env`, besides the SQL shell. Those that run a node or an application are
/// missing on purpose: they must not get the operator's key.
const READERS: &str = "status describe add remove move assign transfer drain weight reconfigure \
                       end-transaction database backup restore undo load bench";
/// The subcommands that may read the node's settings. They change nothing.
const NODE_READERS: [&str; 2] = ["status", "describe"];
/// The subcommands that can destroy data.
const DESTROYERS: [&str; 8] = [
    "remove",
    "end-transaction",
    "restore",
    "undo",
    "load",
    "database copy",
    "database reset",
    "database drop",
];

/// The cluster that a file has selected.
pub struct ClientSettings {
    path: PathBuf,
    /// Comma-separated addresses.
    servers: String,
    /// Paths of the certificate and the key.
    tls: Option<(PathBuf, PathBuf)>,
    /// Whether the command can destroy data.
    pub is_destructive: bool,
}

impl ClientSettings {
    /// Reads the file that applies to a command line, if any. `matches` may be incomplete.
    pub fn find(matches: &ArgMatches) -> Result<Option<ClientSettings>> {
        let mut given = matches;
        let mut names = Vec::new();
        while let Some((name, inner)) = given.subcommand() {
            given = inner;
            names.push(name);
        }
        if !needs_cluster(names.first().copied(), given) || names_cluster(given) {
            return Ok(None);
        }
        let is_destructive = DESTROYERS.contains(&&*names.join(" "));
        if let Some(path) = client_file()
            && let Some(values) = read(&path)?
        {
            for name in values.keys().filter(|name| ![SERVERS, CERTIFICATE, KEY].contains(&name.as_str())) {
                let shown = path.display();
                print_warning(&format!(
                    "{shown}: {name} has no effect. Only {SERVERS}, {CERTIFICATE} and {KEY} count"
                ));
            }
            return ClientSettings::of(path, &values, &[SERVERS], is_destructive).map(Some);
        }
        if names.first().is_some_and(|name| NODE_READERS.contains(name))
            && let Some(values) = read(Path::new(NODE_FILE))?
        {
            // A node may leave its own address out of `DQLITE_CLUSTER`.
            let lists = ["DQLITE_CLUSTER", "DQLITE_JOIN", "DQLITE_ADDRESS"];
            return ClientSettings::of(NODE_FILE.into(), &values, &lists, false).map(Some);
        }
        Ok(None)
    }

    /// Interprets the `values` of the file at `path`. `lists` are the variables that have addresses.
    fn of(
        path: PathBuf,
        values: &BTreeMap<String, String>,
        lists: &[&str],
        is_destructive: bool,
    ) -> Result<ClientSettings> {
        let shown = path.display();
        let mut servers = Vec::new();
        for list in lists {
            for item in values.get(*list).into_iter().flat_map(|text| text.split(',')).map(str::trim) {
                let server = match item.strip_prefix("file://") {
                    Some(file) => format!("file://{}", path_in(&path, file).display()),
                    None if item.is_empty() => continue,
                    None => address_or_file(item).with_context(|| format!("{shown}: {list} has {item:?}"))?,
                };
                if !servers.contains(&server) {
                    servers.push(server);
                }
            }
        }
        if servers.is_empty() {
            bail!("{shown} names no server: add a line such as {}=10.0.0.1:9001", lists[0]);
        }
        let tls = match (values.get(CERTIFICATE), values.get(KEY)) {
            (Some(certificate), Some(key)) => Some((path_in(&path, certificate), path_in(&path, key))),
            (None, None) => None,
            _ => bail!("{shown} has only one of {CERTIFICATE} and {KEY}: TLS needs both"),
        };
        Ok(ClientSettings { servers: servers.join(","), tls, is_destructive, path })
    }

    /// Returns the settings as the environment variables of their options.
    pub fn variables(&self) -> Vec<(&'static str, OsString)> {
        let mut variables = vec![(SERVERS, self.servers.clone().into())];
        if let Some((certificate, key)) = &self.tls {
            variables.extend([(CERTIFICATE, certificate.into()), (KEY, key.into())]);
        }
        variables
    }

    /// Returns whether the file is that of a node, which the user may not know of.
    pub fn is_of_node(&self) -> bool {
        self.path == Path::new(NODE_FILE)
    }

    /// Returns a sentence that names the cluster and the file.
    pub fn origin(&self) -> String {
        format!("the cluster is {}, from {}", self.servers, self.path.display())
    }
}

/// Returns whether `command` with the arguments `given` is a client that connects to a cluster. `None` is the
/// SQL shell.
fn needs_cluster(command: Option<&str>, given: &ArgMatches) -> bool {
    match command {
        None => given.contains_id("database"),
        Some("backup") => !inspects_backup(given),
        Some("restore") => !restores_into_file(given),
        Some(command) => READERS.split(' ').any(|name| name == command),
    }
}

/// Returns whether an option or a variable has any of the three values. An empty variable counts as unset.
fn names_cluster(given: &ArgMatches) -> bool {
    let is_option = |id: &&str| given.try_contains_id(id).unwrap_or(false);
    let is_variable = |name: &&str| env::var_os(name).is_some_and(|value| !value.is_empty());
    ["servers", "certificate", "key"].iter().any(is_option)
        || [SERVERS, CERTIFICATE, KEY].iter().any(is_variable)
}

/// Returns the value of a variable that names a directory. The XDG specification ignores a relative path.
fn directory(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}

fn client_file() -> Option<PathBuf> {
    let base = directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")))?;
    Some(base.join("dqlite/client.env"))
}

/// Resolves a path that the file `settings` contains. A relative path starts at the directory of that file,
/// so that a command works in every directory.
fn path_in(settings: &Path, text: &str) -> PathBuf {
    let in_home = ["~/", "$HOME/", "${HOME}/"].iter().find_map(|start| text.strip_prefix(start));
    match in_home.zip(directory("HOME")) {
        Some((rest, home)) => home.join(rest),
        None => settings.with_file_name(text),
    }
}

/// Returns the non-empty variables of a file, or `None` if there is no such file.
fn read(path: &Path) -> Result<Option<BTreeMap<String, String>>> {
    let shown = || path.display().to_string();
    match path.metadata() {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        // After `su` or `sudo -E`, the home directory may be that of another user.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(None),
        Ok(found) if !found.is_file() || found.len() > FILE_BYTES_MAX => {
            bail!("{} is no file of settings", shown())
        }
        _ => {}
    }
    let bytes = fs::read(path).with_context(shown)?;
    // This follows a byte order mark, as Windows writes one.
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
    parse(&text).with_context(shown).map(Some)
}

/// Parses lines of the form `NAME=VALUE`, as systemd's `EnvironmentFile=` has them. Also accepts `export` and
/// a comment at the end of a line, because people source such files in a shell. The last value of a name
/// counts.
fn parse(text: &str) -> Result<BTreeMap<String, String>> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut lines = (1..).zip(text.lines().map(str::trim));
    let mut values = BTreeMap::new();
    while let Some((number, first)) = lines.next() {
        if first.is_empty() || first.starts_with(['#', ';']) {
            continue;
        }
        let mut line = first.to_owned();
        while line.ends_with('\\') {
            line.pop();
            line += lines.next().map_or("", |(_, next)| next);
        }
        let (name, value) = line.strip_prefix("export ").unwrap_or(&line).split_once('=').unwrap_or_default();
        let name = name.trim();
        if name.is_empty() || !name.chars().all(|sign| sign.is_ascii_alphanumeric() || sign == '_') {
            bail!("line {number}: expected NAME=VALUE, or a comment that begins with #");
        }
        let value = unquoted(value)
            .with_context(|| format!("line {number}: a quote is not closed, or text follows it"))?;
        values.insert(name.into(), value);
    }
    values.retain(|_, value: &mut String| !value.is_empty());
    Ok(values)
}

/// Removes the quotes of a value, and a comment after it.
fn unquoted(value: &str) -> Option<String> {
    if value.trim_start().starts_with(['"', '\'']) {
        return Some(shlex::split(value).filter(|words| words.len() == 1)?.concat());
    }
    let comment = value.match_indices('#').find(|(at, _)| value[..*at].ends_with([' ', '\t']));
    Some(value[..comment.map_or(value.len(), |(at, _)| at)].trim().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_the_same_however_it_is_written() {
        for text in [
            "A=/my keys/a#1",
            "# B=1\r\n; C=2\r\n\r\n  A = /my keys/a#1  \r\n",
            "export A='/my keys/a#1' # the key\r",
            "A=old\nB=\nA=\"/my keys/a#1\"\n",
            "A=/my \\\n  keys/a#1\t# the key",
        ] {
            assert_eq!(parse(text).unwrap(), [("A".into(), "/my keys/a#1".into())].into(), "{text:?}");
        }
    }

    #[test]
    fn a_malformed_line_is_named() {
        for text in ["\nA: 1", "\nA=\"1", "\nA='1' 2", "\n=1", "\n[dqlite]"] {
            assert!(parse(text).unwrap_err().to_string().starts_with("line 2: "), "{text:?}");
        }
    }
}
