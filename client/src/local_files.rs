//! Decides which ordinary SQLite files an application under `dqlite run --lock` may write.
//!
//! The lock lets another machine take over with the data that is in the cluster. An application that keeps a
//! further database beside its [link file], or that misspells the link's name, would acknowledge writes that
//! its successor lacks. So it may not write a SQLite file in a directory that has a link, unless the operator
//! has named that file with `--local`.
//!
//! `dqlite run` passes these rules to our SQLite extension in an environment variable. The extension refuses
//! the writes. For an application that has SQLite built in, `dqlite run` applies the same rules itself.
//!
//! [link file]: ../../docs/internals/glossary.md#link-file

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use rustix::fs::{FsWord, statfs};

use crate::link_target::HiddenLinkFile;
use crate::wire::rights::Pattern;

/// Environment variable with the rules, as words such as `local=PATTERN` and `links=DIRECTORY`.
pub const LOCAL_RULES_VARIABLE: &str = "DQLITE_LOCAL_RULES";
/// File system type that `statfs` shows for FUSE (`FUSE_SUPER_MAGIC`).
const FUSE_TYPE: FsWord = 0x6573_5546;

/// The rules for the local SQLite files of one application.
#[derive(Clone, Default)]
pub struct LocalFileRules {
    /// The values of `--local`. One that begins with a slash is for a whole path without symbolic links, and
    /// any other for a file name. `*` stands for any characters.
    pub patterns: Vec<PathBuf>,
    /// Directories that have a link, even if no hidden file shows that.
    pub link_directories: Vec<PathBuf>,
}

impl LocalFileRules {
    /// Returns the rules that this process has inherited, if it runs under a lock.
    pub fn inherited() -> Option<LocalFileRules> {
        env::var(LOCAL_RULES_VARIABLE).ok().map(|text| LocalFileRules::decode(&text))
    }

    fn decode(text: &str) -> LocalFileRules {
        let paths = |prefix| {
            let values = text.split(' ').filter_map(|word| word.strip_prefix(prefix));
            let path = |value| std::ffi::OsStr::from_bytes(&Vec::from_iter(percent_decode_str(value))).into();
            values.map(path).collect()
        };
        LocalFileRules { patterns: paths("local="), link_directories: paths("links=") }
    }

    /// Returns the value for [`LOCAL_RULES_VARIABLE`].
    pub fn encode(&self) -> String {
        let patterns = self.patterns.iter().map(|pattern| format!("local={}", escaped(pattern)));
        let directories = self.link_directories.iter().map(|path| format!("links={}", escaped(path)));
        Vec::from_iter(patterns.chain(directories)).join(" ")
    }

    /// Returns whether `--local` names the file at `path`, which is absolute and has no symbolic links.
    pub fn is_named(&self, path: &Path) -> bool {
        self.patterns.iter().any(|pattern| {
            let compared = if pattern.is_absolute() { Some(path.as_os_str()) } else { path.file_name() };
            Pattern::parse(&escaped(pattern).replace("%2A", "*"))
                .is_ok_and(|pattern| pattern.matches(compared.unwrap_or_default().as_bytes()))
        })
    }

    /// Returns whether `directory` has a link. May read the whole directory.
    pub fn has_link(&self, directory: &Path) -> bool {
        if self.link_directories.iter().any(|known| known == directory) {
            return true;
        }
        // Listing a directory of `dqlite mount` would ask the cluster.
        if is_on_fuse(directory) {
            return false;
        }
        fs::read_dir(directory).into_iter().flatten().flatten().any(|entry| {
            let name = entry.file_name();
            let link = name.to_str().and_then(|name| name.strip_prefix('.')?.strip_suffix(".dqlite"));
            link.is_some_and(|link| {
                !matches!(HiddenLinkFile::beside(&directory.join(link)), HiddenLinkFile::Missing)
            })
        })
    }
}

fn escaped(path: &Path) -> String {
    percent_encode(path.as_os_str().as_bytes(), NON_ALPHANUMERIC).to_string()
}

/// Returns whether `path` is on a FUSE file system, and so may be a part of `dqlite mount`.
pub fn is_on_fuse(path: &Path) -> bool {
    statfs(path).is_ok_and(|found| found.f_type == FUSE_TYPE)
}

/// Returns the two ways to let an application write the local file at `path`.
pub fn local_file_remedies(path: &Path) -> String {
    format!(
        "To replicate the file, make it a link with `dqlite link`, whose option --move keeps its data. If \
         it may be lost at a failover, add `--local {}` to `dqlite run`",
        path.file_name().unwrap_or_default().display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_names_a_file_or_a_whole_path_and_only_the_star_is_special() {
        let patterns = ["cache-*.db", "/srv/my app/tmp/*", "100%=[a]?"].map(PathBuf::from).into();
        let rules =
            LocalFileRules::decode(&LocalFileRules { patterns, link_directories: Vec::new() }.encode());
        for (path, is_named) in [
            ("/srv/cache-1.db", true),
            ("/srv/cache-1/app.db", false),
            ("/srv/old-cache-1.db", false),
            ("/srv/my app/tmp/a/b.db", true),
            ("/srv/my app/app.db", false),
            ("/srv/100%=[a]?", true),
            ("/srv/100%=ab", false),
        ] {
            assert_eq!(rules.is_named(Path::new(path)), is_named, "{path}");
        }
    }
}
