//! Parses the URI with which an application's own SQLite opens a replicated database.
//!
//! The application calls only SQLite, and never our client library. So all settings of the client are
//! parameters of the URI, as in `file:app?vfs=dqlite&servers=10.0.0.1:9001`. An unknown parameter is an
//! error, so that a typing error does not go unnoticed. SQLite's own parameters are accepted, and so are
//! names that begin with `_`, which belong to database drivers.
//!
//! | parameter | meaning | default |
//! |---|---|---|
//! | `servers` | comma-separated addresses, or `file://PATH` of a YAML file that lists them | required |
//! | `cert`, `key` | PEM files, for a cluster that uses TLS | none |
//! | `timeout` | timeout of a request: seconds, or a duration such as `500ms`, `30s`, `2m` | `20s` |
//! | `cache_size` | size of the page cache, with a unit, such as `500kB`, `64MiB` | `64MiB` |
//! | `max_age` | how stale a read may be: milliseconds, a duration, or `any`; forbids writes | none |
//!
//! Four more parameters need some background:
//!
//! * `lease` (`1` or `0`, default `1`) turns [read leases] on or off. A *read lease* is the leader's promise
//!   that the database will not change for a short time. During that time, the client reads its cache without
//!   contacting the leader.
//! * `linger` (a duration, or `0`) is how long sockets stay open after the database is closed, in case the
//!   application opens it again. The default is `5s` in our SQLite extension, and `0` in `dqlite mount` and
//!   the other `dqlite` commands.
//! * `cluster` is the random id that identifies the cluster. The client refuses servers with another id.
//!   Without this parameter, the client expects the id that it learns when it first connects. `_cluster`
//!   means the same, and is the spelling in link files.
//! * `copies` (`warn` or `refuse`) applies if the URI comes from a *[link file]*, a small
//!   text file that stands in place of an SQLite file. A copy of a link file still leads to the same
//!   database, so an application that copies the file has not copied its data. The parameter says whether
//!   opening such a copy causes a warning or fails. Without the parameter, a copy in the directory of its
//!   original is read-only, and any other copy causes a warning.
//!
//! [link file]: ../../../docs/internals/glossary.md#link-file
//! [read leases]: ../../../docs/internals/glossary.md#read-lease

use std::path::PathBuf;
use std::time::Duration;

use dqlite_protocol::units::{duration, duration_in, positive_duration, size_in};

use super::PAGE_SIZE;
use super::error::{CANTOPEN, Error};
use crate::cluster_id::{ClusterId, InvalidClusterId};
use crate::config::{CALL_TIMEOUT_MS, DATABASE_NAME_MAX};

/// Time for which sockets stay open after an application has closed its last connection to a database, unless
/// the URI sets `linger`.
pub const LINGER: Duration = Duration::from_secs(5);
const CACHE_SIZE: u64 = 64 << 20;
/// Memory that one cached page takes, including its bookkeeping, in bytes.
const CACHED_PAGE_SIZE: u64 = PAGE_SIZE as u64 + 96;

const OWN: [&str; 10] =
    ["servers", "cert", "key", "timeout", "cache_size", "lease", "linger", "max_age", "copies", "cluster"];
/// Parameters that SQLite documents or that its file VFS reads. They are accepted and have no effect here.
const OF_SQLITE: [&str; 5] = ["vfs", "psow", "modeof", "8_3_names", "exclusive"];

/// Maximum staleness that a read transaction accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MaxAge {
    Limit(Duration),
    Any,
}

impl MaxAge {
    /// Returns the staleness as it is sent in the request VERSION.
    pub(super) fn milliseconds(self) -> u64 {
        match self {
            MaxAge::Limit(age) => age.as_millis() as u64,
            MaxAge::Any => u64::MAX,
        }
    }
}

/// The options that identify a database within a process. Sessions share a cache and channels only if these
/// options are equal.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct DatabaseKey {
    pub(super) name: String,
    /// Addresses of servers and files with such addresses, sorted.
    pub(super) servers: Vec<ServerSource>,
    /// Paths of the certificate file and the key file.
    pub(super) tls: Option<(PathBuf, PathBuf)>,
    pub(super) max_age: Option<MaxAge>,
    pub(super) cluster: Option<ClusterId>,
}

/// One item of the parameter `servers`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ServerSource {
    Address(String),
    File(PathBuf),
}

/// Settings of a session: the name of the database and the parameters of its URI.
///
/// The URI often comes from a link file. The command `dqlite link` writes such files, and uses `_cluster` in
/// them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UriOptions {
    pub(super) identity: DatabaseKey,
    pub(super) timeout: Duration,
    pub(super) cache_pages: usize,
    pub(super) uses_leases: bool,
    pub(super) linger: Option<Duration>,
    has_read_only_mode: bool,
    wants_no_locks: bool,
}

impl UriOptions {
    /// Parses and checks the name of a database and the parameters of its URI, whose escapes must already be
    /// decoded.
    ///
    /// If a parameter is repeated, the first value counts, as in SQLite. Unknown names that begin with `_`
    /// belong to database drivers, and are ignored.
    pub fn parse<'a>(
        name: &str,
        parameters: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<UriOptions, Error> {
        let fail = |message: String| Error::new(CANTOPEN, name, message);
        if name.is_empty() || name.len() > DATABASE_NAME_MAX || name.contains('\0') {
            return Err(fail(format!("a name has 1 to {DATABASE_NAME_MAX} bytes, and no NUL")));
        }
        let mut options = UriOptions {
            identity: DatabaseKey { name: name.to_owned(), ..DatabaseKey::default() },
            timeout: Duration::from_millis(CALL_TIMEOUT_MS),
            cache_pages: pages_in(CACHE_SIZE),
            uses_leases: true,
            linger: None,
            has_read_only_mode: false,
            wants_no_locks: false,
        };
        let mut certificate = None;
        let mut key = None;
        let parameters: Vec<_> = parameters.into_iter().collect();
        // If a value of `_cluster` is no cluster id, the parameter belongs to a driver and is ignored. The
        // parameter `cluster` replaces this id below.
        let mut ids = parameters.iter().filter(|(parameter, _)| *parameter == "_cluster");
        options.identity.cluster = ids.find_map(|(_, value)| value.parse().ok());
        for (parameter, value) in parameters.into_iter().rev() {
            let parsed = match parameter {
                "cert" => path(value).map(|path| certificate = Some(path)),
                "key" => path(value).map(|path| key = Some(path)),
                _ => options.set(parameter, value),
            };
            // Show only the values of our own parameters, because the value of an unknown parameter may be a
            // password.
            let shown =
                if OWN.contains(&parameter) { format!(" has the value {value:?}") } else { "".into() };
            parsed.map_err(|problem| fail(format!("the URI parameter {parameter:?}{shown}: {problem}")))?;
        }
        if options.identity.servers.is_empty() {
            return Err(fail("the URI names no node: add servers=HOST:PORT,HOST:PORT".into()));
        }
        if certificate.is_some() != key.is_some() {
            return Err(fail("the URI has only one of cert=FILE and key=FILE: TLS needs both".into()));
        }
        if options.wants_no_locks && !options.is_read_only() {
            return Err(fail("writing needs locks: remove nolock from the URI, or add mode=ro".into()));
        }
        options.identity.tls = certificate.zip(key);
        Ok(options)
    }

    fn set(&mut self, parameter: &str, value: &str) -> Result<(), String> {
        match parameter {
            "servers" => {
                let mut servers = value.split(',').map(source).collect::<Result<Vec<_>, _>>()?;
                servers.sort();
                servers.dedup();
                self.identity.servers = servers;
            }
            "timeout" => {
                let timeout = positive_duration(value).ok();
                self.timeout = timeout.ok_or("expected a duration above 0, as in 500ms, 30s or 2m")?;
            }
            "cache_size" => {
                // Require a unit. A bare number could be meant as a number of pages, as in
                // `PRAGMA cache_size`.
                let size =
                    size_in(value, 1).ok().filter(|size| *size == 0 || value.contains(char::is_alphabetic));
                let size = size.ok_or("expected a size with a unit, as in 500kB, 64MiB or 2GB")?;
                self.cache_pages = pages_in(size);
            }
            "lease" => self.uses_leases = boolean(value).ok_or("expected 0 or 1")?,
            "linger" => {
                let linger = duration(value).ok();
                self.linger = Some(linger.ok_or("expected 0 or a duration, as in 500ms, 30s or 2m")?);
            }
            "max_age" if value == "any" => self.identity.max_age = Some(MaxAge::Any),
            "max_age" => {
                let age = duration_in(value, Duration::from_millis(1)).ok();
                let age = age.ok_or("expected milliseconds, a duration such as 2s, or `any`")?;
                self.identity.max_age = Some(MaxAge::Limit(age));
            }
            "copies" if matches!(value, "warn" | "refuse") => {}
            "copies" => return Err("expected `warn` or `refuse`".into()),
            "cluster" => {
                let id = value.parse().map_err(|error: InvalidClusterId| error.to_string())?;
                self.identity.cluster = Some(id);
            }
            "mode" if matches!(value, "ro" | "rw" | "rwc") => self.has_read_only_mode |= value == "ro",
            "mode" => return Err("expected ro, rw or rwc".into()),
            "cache" if matches!(value, "shared" | "private") => {}
            "cache" => return Err("expected shared or private".into()),
            "immutable" | "readonly_shm" => self.has_read_only_mode |= is_true(value),
            "nolock" => self.wants_no_locks = is_true(value),
            _ if OF_SQLITE.contains(&parameter) || parameter.starts_with('_') => {}
            _ => return Err(format!("it is unknown: beside those of SQLite there are {}", OWN.join(", "))),
        }
        Ok(())
    }

    /// Makes [`LINGER`] the default for `linger`. The process must then call [`super::before_exit`] when it
    /// exits, to return its read leases.
    pub fn lingering(self) -> UriOptions {
        UriOptions { linger: self.linger.or(Some(LINGER)), ..self }
    }

    /// Returns the cluster id that the URI requires, if any.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.identity.cluster
    }

    /// Returns whether the URI forbids writing, for example with `mode=ro` or `max_age`.
    pub fn is_read_only(&self) -> bool {
        self.has_read_only_mode || self.identity.max_age.is_some()
    }
}

fn pages_in(size: u64) -> usize {
    usize::try_from(size / CACHED_PAGE_SIZE).unwrap_or(usize::MAX)
}

/// Parses a path, and makes it absolute. The file is read again whenever it changes, and the working
/// directory may be different by then.
fn path(text: &str) -> Result<PathBuf, String> {
    std::path::absolute(text).map_err(|error| format!("expected the path of a file ({error})"))
}

fn source(text: &str) -> Result<ServerSource, String> {
    let text = text.trim();
    if let Some(file) = text.strip_prefix("file://") {
        return path(file).map(ServerSource::File);
    }
    let is_host = |host: &str| !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || c == '/');
    let is_port = |port: &str| port.parse::<u16>().is_ok_and(|port| port != 0);
    let has_port = text.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port));
    if has_port || text.len() > 1 && text.starts_with('@') {
        Ok(ServerSource::Address(text.to_owned()))
    } else {
        Err("expected HOST:PORT with commas between them, or file://PATH of a cluster.yaml".into())
    }
}

/// Parses the words that SQLite accepts for a boolean parameter.
fn boolean(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "1" | "on" | "yes" | "true" => Some(true),
        "0" | "off" | "no" | "false" => Some(false),
        _ => None,
    }
}

/// Whether SQLite reads this value of one of its own boolean parameters as true.
fn is_true(text: &str) -> bool {
    let digits = text.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
    boolean(text).unwrap_or(digits.contains(|digit| digit != '0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(query: &str) -> Result<UriOptions, Error> {
        UriOptions::parse("app", query.split('&').filter_map(|pair| pair.split_once('=')))
    }

    #[test]
    fn values_have_units_and_the_first_of_two_counts() {
        let options = parsed("servers=b:2,a:1&timeout=1.5&timeout=9&cache_size=1MiB&lease=off").unwrap();
        assert_eq!(options.identity, parsed("servers=a:1, b:2,a:1").unwrap().identity);
        assert_eq!((options.timeout.as_millis(), options.cache_pages), (1500, 250));
        assert!(!options.uses_leases && !options.is_read_only());
        let aged = parsed("servers=[::1]:1&max_age=250").unwrap();
        assert_eq!(aged.identity.max_age, Some(MaxAge::Limit(Duration::from_millis(250))));
        assert!(aged.is_read_only() && parsed("servers=@a&mode=ro").unwrap().is_read_only());
    }

    #[test]
    fn the_first_of_two_cluster_ids_counts() {
        let first = "1".repeat(32);
        let second = "2".repeat(32);
        let cluster = |query: String| parsed(&format!("servers=a:1&{query}")).unwrap().identity.cluster;
        let expected = Some(first.parse().unwrap());
        assert_eq!(cluster(format!("cluster={first}&cluster={second}")), expected);
        assert_eq!(cluster(format!("_cluster={first}&_cluster={second}")), expected);
        assert_eq!(cluster(format!("_cluster=of-a-driver&_cluster={first}")), expected);
        // The parameter without an underscore is the user's own, and wins in either position.
        assert_eq!(cluster(format!("_cluster={second}&cluster={first}")), expected);
        assert_eq!(cluster(format!("cluster={first}&_cluster={second}")), expected);
    }

    #[test]
    fn parameters_of_sqlite_and_of_drivers_pass() {
        let query = "servers=a:1&vfs=dqlite&mode=rwc&cache=private&psow=1&nolock=0&_busy_timeout=5";
        assert_eq!(parsed(query), parsed("servers=a:1"));
    }

    #[test]
    fn a_wrong_parameter_is_named_in_the_error() {
        let wrong = "servers= servers=a servers=a:0 servers=a:1, servers=http://a:1 server=a:1 timeout=0 \
            timeout=-1 timeout=nan timeout=1x cache_size=2000 cache_size=-1M lease=2 max_age=all cert= \
            cert=a key=a mode=memory mode=r cache=1 copies=no linger=no cluster=7 nolock=yes";
        for pair in wrong.split(' ') {
            let error = parsed(&format!("{pair}&servers=a:1")).unwrap_err();
            assert_eq!(error.code, CANTOPEN);
            assert!(error.message.contains(pair.split('=').next().unwrap()), "{pair}: {error}");
        }
        assert!(parsed("").unwrap_err().message.contains("servers="));
        assert!(UriOptions::parse("", [("servers", "a:1")]).is_err());
    }
}
