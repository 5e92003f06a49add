//! Finds the addresses and the certificate of a cluster in a file, if the command line and the environment
//! have none.
//!
//! An operator would otherwise type `-s`, `-c` and `-k` for every command, or export them as variables, which
//! every application that is started from the same shell would inherit. So the client commands read
//! `$XDG_CONFIG_HOME/dqlite/client.env`. On a node without that file, `status` and `describe` read the
//! node's own settings instead. With `--cluster-name staging`, the file is `staging.env` in that directory.
//!
//! The file supplies all three values or none. If it filled gaps, `dqlite status -s OTHER` would present one
//! cluster's certificate to another cluster, and a script for a cluster without TLS would break.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result, bail};

use super::systemd_file;
use crate::cluster::arguments::address_or_file;
use crate::output::print_warning;

const NODE_FILE: &str = "/etc/default/dqlite";
const SERVERS: &str = "DQLITE_SERVERS";
const CERTIFICATE: &str = "DQLITE_CERT";
const KEY: &str = "DQLITE_KEY";
/// Maximum size of a file in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

type Variables = BTreeMap<String, String>;

/// The cluster that a file has selected.
pub struct ClientSettings {
    path: PathBuf,
    pub servers: Vec<String>,
    /// Paths of the certificate and the key.
    pub tls: Option<(PathBuf, PathBuf)>,
}

impl ClientSettings {
    /// Reads `client.env`. If there is none and `may_use_node` is set, reads the settings of a local node.
    pub fn find(may_use_node: bool) -> Result<Option<ClientSettings>> {
        if let Some(path) = client_file("client")
            && let Some(settings) = ClientSettings::of_client_file(&path)?
        {
            return Ok(Some(settings));
        }
        if may_use_node && let Some(text) = read(Path::new(NODE_FILE))? {
            // A node may leave its own address out of `DQLITE_CLUSTER`.
            let lists = ["DQLITE_CLUSTER", "DQLITE_JOIN", "DQLITE_ADDRESS"];
            // systemd starts the node in the root directory.
            let resolve = |text: &str| Path::new("/").join(text);
            return ClientSettings::of(Path::new(NODE_FILE), systemd_file::parse(&text), &lists, resolve)
                .map(Some);
        }
        Ok(None)
    }

    /// Reads the file of the cluster `name`. No other file stands in for it, so a typing error cannot select
    /// another cluster.
    pub fn named(name: &str) -> Result<ClientSettings> {
        let path = client_file(name).context("--cluster-name needs the variable HOME or XDG_CONFIG_HOME")?;
        ClientSettings::of_client_file(&path)?.with_context(|| {
            format!("no cluster has the name {name}: the file {} is missing or unreadable", path.display())
        })
    }

    /// Returns `None` if there is no file at `path`.
    fn of_client_file(path: &Path) -> Result<Option<ClientSettings>> {
        let Some(text) = read(path)? else { return Ok(None) };
        let shown = path.display();
        let values = parse_client_file(&text).with_context(|| shown.to_string())?;
        for name in values.keys().filter(|name| ![SERVERS, CERTIFICATE, KEY].contains(&name.as_str())) {
            print_warning(&format!(
                "{shown}: {name} has no effect. Only {SERVERS}, {CERTIFICATE} and {KEY} count"
            ));
        }
        ClientSettings::of(path, values, &[SERVERS], |text| path_in(path, text)).map(Some)
    }

    /// Interprets the `values` of the file at `path`. `lists` are the variables that have addresses, and
    /// `resolve` makes a path absolute.
    fn of(
        path: &Path,
        mut values: Variables,
        lists: &[&str],
        resolve: impl Fn(&str) -> PathBuf,
    ) -> Result<ClientSettings> {
        let shown = path.display();
        values.retain(|_, value| !value.is_empty());
        let mut servers = Vec::new();
        for list in lists {
            for item in values.get(*list).into_iter().flat_map(|text| text.split(',')).map(str::trim) {
                let server = match item.strip_prefix("file://") {
                    Some(file) => format!("file://{}", resolve(file).display()),
                    None if item.is_empty() => continue,
                    None => address_or_file(item).with_context(|| format!("{shown}: {list} has {item:?}"))?,
                };
                if !servers.contains(&server) {
                    servers.push(server);
                }
            }
        }
        if servers.is_empty() {
            bail!("{shown} names no node: add a line such as {}=10.0.0.1:9001", lists[0]);
        }
        let tls = match (values.get(CERTIFICATE), values.get(KEY)) {
            (Some(certificate), Some(key)) => Some((resolve(certificate), resolve(key))),
            (None, None) => None,
            _ => bail!("{shown} has only one of {CERTIFICATE} and {KEY}: TLS needs both"),
        };
        Ok(ClientSettings { path: path.into(), servers, tls })
    }

    /// Returns whether the file is that of a node, which the user may not know of.
    pub fn is_of_node(&self) -> bool {
        self.path == Path::new(NODE_FILE)
    }

    /// Returns a sentence that names the cluster and the file.
    pub fn origin(&self) -> String {
        format!("the cluster is {}, from {}", self.servers.join(","), self.path.display())
    }
}

/// Returns the value of a variable that names a directory. The XDG specification ignores a relative path.
fn directory(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}

fn client_file(name: &str) -> Option<PathBuf> {
    let base = directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")))?;
    Some(base.join(format!("dqlite/{name}.env")))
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

/// Returns the text of a file, or `None` if there is no such file.
fn read(path: &Path) -> Result<Option<String>> {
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
    Ok(Some(encoding_rs::UTF_8.decode(&bytes).0.into_owned()))
}

/// Parses lines of the form `NAME=VALUE`, with the quotes, the comments and the `export` of a shell, because
/// people also source the file. The last value of a name counts.
fn parse_client_file(text: &str) -> Result<Variables> {
    let mut values = Variables::new();
    for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
        let words = shlex::split(line)
            .with_context(|| format!("line {number}: a quote is not closed, or a backslash ends the line"))?;
        let line = words.join(" ");
        match line.strip_prefix("export ").unwrap_or(&line).split_once('=') {
            Some((name, value)) => drop(values.insert(name.trim().into(), value.trim().into())),
            None if line.is_empty() => {}
            None => bail!("line {number}: expected NAME=VALUE, or a comment that begins with #"),
        }
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_the_same_however_it_is_written() {
        for text in [
            "A=/my keys/a#1",
            "# B=it's\r\n\r\n  A = /my keys/a#1  \r\n",
            "export A='/my keys/a#1' # the key\r",
            "A=old\nA=\"/my keys/a#1\"\n",
            "A=/my\\ keys/a#1\t# the key",
        ] {
            let expected = [("A".into(), "/my keys/a#1".into())].into();
            assert_eq!(parse_client_file(text).unwrap(), expected, "{text:?}");
        }
    }

    #[test]
    fn a_malformed_line_is_named() {
        for text in ["\nA: 1", "\r\nA=\"1", "\nA=1,\\\n2", "\n[dqlite]"] {
            assert!(parse_client_file(text).unwrap_err().to_string().starts_with("line 2: "), "{text:?}");
        }
    }
}
