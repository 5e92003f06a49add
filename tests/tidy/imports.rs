//! Rules for imports: no circles between the files of the client, of the mount and of some folders of the
//! program, and none upward between the folders of the client.
//!
//! A file imports what its `use` lines and the paths in its code name. A path is followed through re-exports
//! to the file that defines the item. A re-export alone is no import, so `mod.rs` may list what it offers.

use std::collections::{BTreeMap, BTreeSet};

use super::{circles, has_word, members, report, sources, without_comment};

/// Folders and files of client/src from the bottom up. Those in one line do not import each other. Any other
/// stands above all of them.
const FOLDERS: [&[&str]; 8] = [
    &["config", "link_file", "link_report"],
    &["values", "link_marker"],
    &["rules"],
    &["transport"],
    &["routing"],
    &["execution", "pages"],
    &["api", "main_file"],
    &["link_target"],
];

/// Path of a module or an item, as its names.
type Names = Vec<String>;

/// Paths in one file.
#[derive(Default)]
struct File {
    /// Paths of the `use` lines, by the name that each gets.
    aliases: BTreeMap<String, Names>,
    imports: Vec<Names>,
}

/// Files of a crate by their modules. That of lib.rs or main.rs has no name.
struct Crate(BTreeMap<Names, File>);

fn names(path: &str) -> Names {
    path.split("::").map(str::trim).filter(|name| !name.is_empty()).map(String::from).collect()
}

/// Returns all paths of a use tree, each with the name that it gets.
fn leaves(tree: &str) -> Vec<(String, Names)> {
    let Some((prefix, group)) = tree.split_once('{') else {
        let (path, alias) = tree.split_once(" as ").unwrap_or((tree, tree));
        return vec![(names(alias).pop().unwrap_or_default(), names(path))];
    };
    let prefix = prefix.trim().trim_end_matches("::");
    let whole = |member: &str| match member.trim() {
        "self" => leaves(prefix),
        member => leaves(&format!("{prefix}::{member}")),
    };
    members(group).into_iter().flat_map(whole).collect()
}

impl File {
    /// Reads code without comments and tests.
    fn parse(code: &str) -> File {
        let mut uses = Vec::new();
        let mut rest = String::new();
        let mut lines = code.lines();
        while let Some(line) = lines.next() {
            let start = line.trim_start().split_once("use ");
            let Some((visibility, tree)) = start.filter(|(before, _)| is_visibility(before)) else {
                rest = rest + line + "\n";
                continue;
            };
            let mut tree = tree.to_owned();
            while !tree.contains(';') {
                tree += lines.next().expect("a use line ends");
            }
            uses.extend(leaves(tree.trim_end_matches([';', ' '])).into_iter().map(|leaf| (visibility, leaf)));
        }
        let mut file = File::default();
        for (visibility, (alias, path)) in uses {
            if visibility.is_empty() || has_word(&rest, &alias) && alias.starts_with(char::is_uppercase) {
                file.imports.push(path.clone());
            }
            file.aliases.insert(alias, path);
        }
        // Macros name public items, with `$crate`, which stays a name of its own here.
        let words = rest.split(|c: char| !c.is_alphanumeric() && !"_:$".contains(c));
        file.imports.extend(words.map(names).filter(|path| path.len() > 1));
        file
    }
}

fn is_visibility(words: &str) -> bool {
    ["", "pub ", "pub(crate) ", "pub(super) "].contains(&words)
}

impl Crate {
    /// Reads files, each with its path below `src`.
    fn parse(files: impl IntoIterator<Item = (String, String)>) -> Crate {
        let file = |(path, code): (String, String)| {
            let mut module = names(&path.trim_end_matches(".rs").replace('/', "::"));
            module.retain(|name| !["mod", "lib", "main"].contains(&name.as_str()));
            (module, File::parse(&code))
        };
        Crate(files.into_iter().map(file).collect())
    }

    /// Returns the module that defines what `path` names in `module`, or `None` if another crate does.
    fn home(&self, module: &[String], path: &[String], is_start: bool) -> Option<Names> {
        let Some((first, rest)) = path.split_first() else { return Some(module.to_vec()) };
        let child = [module, &path[..1]].concat();
        match (first.as_str(), self.0[module].aliases.get(first)) {
            ("crate", _) => self.home(&[], rest, false),
            ("self", _) => self.home(module, rest, false),
            ("super", _) => self.home(module.split_last()?.1, rest, false),
            _ if self.0.contains_key(&child) => self.home(&child, rest, false),
            (_, Some(alias)) if alias[0] == *first => None,
            (_, Some(alias)) => self.home(module, &[alias, rest].concat(), true),
            (_, None) => (!is_start).then(|| module.to_vec()),
        }
    }

    /// Returns which module imports which.
    fn imports(&self) -> BTreeSet<(String, String)> {
        let mut imports = BTreeSet::new();
        for (module, file) in &self.0 {
            let homes = file.imports.iter().filter_map(|path| self.home(module, path, true));
            imports
                .extend(homes.filter(|home| home != module).map(|home| (module.join("::"), home.join("::"))));
        }
        imports
    }
}

fn imports_in(folder: &str) -> BTreeSet<(String, String)> {
    let sources = sources();
    let files = sources.iter().filter(|source| !source.is_test()).filter_map(|source| {
        let path = source.path.strip_prefix(folder).ok()?.to_str()?.to_owned();
        Some((path, source.code().map(|(_, line)| without_comment(line).to_owned() + "\n").collect()))
    });
    Crate::parse(files).imports()
}

fn imports_of_the_client() -> BTreeSet<(String, String)> {
    let imports = imports_in("client/src");
    assert!(imports.contains(&("api::transaction".into(), "execution::call".into())), "{imports:?}");
    imports
}

#[test]
fn paths_are_followed_to_the_file_that_defines_the_item() {
    let files = [
        ("lib.rs", "use other::wire;\npub use a::{One, two::Two as Second};"),
        ("a/mod.rs", "pub(crate) use one::One;\nfn f() { two::g() }"),
        ("a/one.rs", "use super::{\n    f,\n    two::{self, Two},\n};\nuse crate::wire::Request;"),
        ("a/two.rs", "use std::io;\nfn g() -> io::Result<crate::b::B> { $crate::One }"),
        ("b.rs", "use crate::{One, Second};"),
    ];
    let imports = Crate::parse(files.map(|(path, code)| (path.into(), code.into()))).imports();
    let imports: Vec<String> = imports.iter().map(|(from, to)| format!("{from} > {to}")).collect();
    assert_eq!(
        imports,
        ["a > a::two", "a::one > a", "a::one > a::two", "a::two > b", "b > a::one", "b > a::two"]
    );
}

#[test]
fn the_files_of_the_client_import_each_other_without_circles() {
    report("Circles of imports in client/src", &circles(imports_of_the_client()));
}

#[test]
fn the_files_of_the_mount_import_each_other_without_circles() {
    let imports = imports_in("mount/src");
    assert!(imports.contains(&("process::worker".into(), "file_system".into())), "{imports:?}");
    report("Circles of imports in mount/src", &circles(imports));
}

#[test]
fn the_files_of_the_archive_and_of_restoring_import_each_other_without_circles() {
    let all = imports_in("cli/src");
    for folder in ["backup::archive", "restore"] {
        let mut imports = all.clone();
        imports.retain(|(from, to)| from.starts_with(folder) && to.starts_with(folder));
        assert!(!imports.is_empty(), "{all:?}");
        report("Circles of imports in cli/src", &circles(imports));
    }
}

#[test]
fn no_import_of_the_client_runs_upward() {
    let folder = |module: &str| module.split("::").next().unwrap_or_default().to_owned();
    let level = |module: &str| {
        FOLDERS.iter().position(|line| line.contains(&folder(module).as_str())).unwrap_or(FOLDERS.len())
    };
    let mut imports = imports_of_the_client();
    imports.retain(|(from, to)| folder(from) != folder(to) && level(to) >= level(from));
    let findings: Vec<String> = imports.iter().map(|(from, to)| format!("{from} imports {to}")).collect();
    report("Imports that run upward in client/src (its lib.rs has the order)", &findings);
}
