//! Implements the option `--extension`, which loads SQLite extensions into the `dqlite` process.
//!
//! A database's schema or queries may use functions, collations or virtual tables that an SQLite extension
//! provides. Every process that runs SQL on that database then needs the extension. This applies to
//! `dqlite serve`, whose node executes the SQL of clients. It also applies to subcommands such as `backup`
//! and `restore`, which open local SQLite files. These subcommands include [`ExtensionArguments`] in their
//! arguments, and load the extensions before they open their first connection.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::extensions::load_extension;

use crate::output::printable;

/// Extensions for all connections of this process.
#[derive(clap::Args)]
pub struct ExtensionArguments {
    /// Load a SQLite extension from the shared library FILE. Add :ENTRY to name the extension's entry point
    /// function if that function has a non-standard name. Repeat the option to load several extensions. All
    /// nodes of a cluster must load the same extensions
    #[arg(long = "extension", value_name = "FILE[:ENTRY]")]
    extensions: Vec<String>,
}

impl ExtensionArguments {
    /// Loads the extensions in the order in which they were given. Must be called before any SQLite
    /// connection is opened.
    pub fn load(&self) -> Result<()> {
        if cfg!(target_feature = "crt-static") && !self.extensions.is_empty() {
            bail!(
                "this program is linked statically, and so cannot load extensions: use a dqlite executable \
                 from a package or from `make install`"
            );
        }
        for argument in &self.extensions {
            let (file, entry) = split(argument.trim());
            load_extension(&locate(file), entry).map_err(|problem| {
                anyhow!(printable(&format!("cannot load the extension {argument}: {problem}")))
            })?;
        }
        Ok(())
    }
}

/// Splits `FILE[:ENTRY]` into the path and the entry point. A path may contain colons too, so the last part
/// counts as an entry point only if it consists of letters, digits and underscores.
fn split(argument: &str) -> (&str, Option<&str>) {
    let is_function =
        |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    match argument.rsplit_once(':') {
        Some((file, entry)) if is_function(entry) => (file, Some(entry)),
        _ => (argument, None),
    }
}

/// Prefixes `./` to a bare file name if that file is in the working directory. The dynamic linker looks for a
/// name without a slash only in the system's library directories.
fn locate(file: &str) -> PathBuf {
    let is_here = [file, &format!("{file}.so")].iter().any(|name| Path::new(name).is_file());
    if is_here && !file.contains('/') { Path::new(".").join(file) } else { file.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_function_is_an_entry_point() {
        assert_eq!(split("/a:b/geo.so:geo_init"), ("/a:b/geo.so", Some("geo_init")));
        assert_eq!(split("/a:b/geo"), ("/a:b/geo", None));
        assert_eq!(split("geo:1.so"), ("geo:1.so", None));
    }
}
