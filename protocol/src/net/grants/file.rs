//! Parses a node's rights file, which says what each TLS client may do.
//!
//! The file is beside the node's certificate: `cluster.rights` for `cluster.crt`. Each line gives rights to a
//! DNS name from a client's certificate, in the syntax of [`crate::wire::rights`]:
//!
//! ```text
//! shop = write-pages:orders   # the client "shop" may read and write the database "orders"
//! reports = none              # the client "reports" has no rights any more
//! ```
//!
//! A name that occurs on several lines has the rights of all those lines. The file overrides any rights that
//! the option `--allow` gives to the same name.
//!
//! A line that cannot be parsed makes the whole file invalid. A line that can be parsed but has no effect,
//! such as a line whose name is not a valid DNS name, does not keep the node from starting. It is only
//! reported to the operator.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::RightsByName;
use super::review::RightsFindings;
use crate::net::text;
use crate::wire::rights::{check_name, parse_named};

/// Maximum size of a rights file. This is enough for 100,000 clients.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// The parsed content of a rights file.
#[derive(Debug, Default)]
pub(super) struct RightsFile {
    pub listed: RightsByName,
    /// For each name that is revoked with `NAME = none`, the number of that line.
    pub revocations: BTreeMap<String, usize>,
    /// Likely mistakes that can be detected from the file alone.
    pub findings: RightsFindings,
}

/// Returns the path of the rights file that belongs to a certificate: `cluster.rights` for `cluster.crt`.
pub fn rights_path(certificate: &Path) -> PathBuf {
    certificate.with_extension("rights")
}

/// Returns the rights in a file. A file that does not exist counts as empty.
pub fn read_rights(path: &Path) -> Result<RightsByName, String> {
    RightsFile::read(path).map(|file| file.listed)
}

/// Formats the location of a line for a message.
pub(super) fn place(path: &Path, number: usize) -> String {
    format!("{}: line {number}", path.display())
}

impl RightsFile {
    /// Reads and parses a rights file. A file that does not exist counts as empty.
    pub fn read(path: &Path) -> Result<RightsFile, String> {
        let content = read_text(path).map_err(|cause| format!("{}: {cause}", path.display()))?;
        let mut file = RightsFile::default();
        for (number, line) in (1..).zip(content.lines()) {
            let line = without_comment(line).trim_ascii();
            if !line.trim().is_empty() {
                file.add_line(path, number, line).map_err(|cause| {
                    // Debug formatting reveals characters that an editor hides.
                    let start = format!("{line:.100}");
                    format!("{}: {cause}. The line is {start:?}", place(path, number))
                })?;
            }
        }
        Ok(file)
    }

    fn add_line(&mut self, path: &Path, number: usize, line: &str) -> Result<(), String> {
        if line.contains(char::REPLACEMENT_CHARACTER) {
            return Err("this is no text in UTF-8 or UTF-16".into());
        }
        let (name, rights) = parse_named(line)?;
        check_name(&name)?;
        let place = place(path, number);
        if let Some(before) = self.listed.get(&name) {
            // An operator who appends `NAME=none` wants to revoke. Adding up the lines would silently ignore
            // that.
            if before.is_none() != rights.is_none() {
                return Err(format!("{name} has both rights and none: remove one of its lines"));
            }
            if before.includes(&rights) && *before != rights {
                self.findings.add_warning(format!(
                    "{place} takes no right away, because the lines of a name add up: change the earlier \
                     line of {name}"
                ));
            }
        }
        self.findings.check_grant(&place, &name, &rights);
        if rights.is_none() {
            self.revocations.insert(name.clone(), number);
        }
        self.listed.entry(name).or_default().add(&rights);
        Ok(())
    }
}

fn read_text(path: &Path) -> io::Result<String> {
    // Check the type first, because opening a FIFO would block until it has a writer.
    match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        Ok(found) if !found.is_file() || found.len() > FILE_BYTES_MAX => {
            let expected = "expected a file of at most 8 MiB, with a line NAME=RIGHTS for each client";
            return Err(io::Error::other(expected));
        }
        _ => {}
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    // A comment may be in any encoding that extends ASCII, so invalid UTF-8 is replaced here. `add_line`
    // refuses it outside comments.
    let with_foreign_comments = || text::decode(String::from_utf8_lossy(&bytes).as_bytes());
    let content = if bytes.contains(&0) { text::decode(&bytes) } else { with_foreign_comments() };
    content.ok_or_else(|| io::Error::other("this is no text in UTF-8 or UTF-16"))
}

/// Removes the comment from a line. The comment begins at the first `#` that is not within a list of
/// databases.
fn without_comment(line: &str) -> &str {
    let mut is_in_databases = false;
    for (at, sign) in line.char_indices() {
        match sign {
            '#' if !is_in_databases => return &line[..at],
            ':' => is_in_databases = true,
            ' ' | '\t' => is_in_databases = false,
            _ => {}
        }
    }
    line
}
