//! `docs/rust-api.txt` lists the public Rust API, so that a change of it is visible in a review.
//!
//! The list comes from the sources, which rustfmt keeps in one form: the items that `src/lib.rs` exports,
//! their public fields and variants, and their public functions. `UPDATE_DOCS=1 cargo test --test tidy
//! rust_api` writes it.

// A broken source tree ends the test; that is what a panic is for here.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::{Source, sources, without_tests};

const DOCUMENT: &str = "docs/rust-api.txt";

fn path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(relative)
}

fn read(relative: &str) -> String {
    fs::read_to_string(path(relative)).unwrap()
}

/// Names that the `pub use` lines of a text export, each with the path of its module.
fn exports(text: &str) -> Vec<(String, String)> {
    let mut exports = Vec::new();
    for statement in text.split("\npub use ").skip(1) {
        let tree: String = statement.split(';').next().unwrap().split_whitespace().collect();
        let (module, names) = tree.rsplit_once("::{").or_else(|| tree.rsplit_once("::")).unwrap();
        let names = names.trim_end_matches('}').split(',').filter(|name| !name.is_empty());
        exports.extend(names.map(|name| (name.to_owned(), module.to_owned())));
    }
    exports
}

/// Returns the file that defines what `file` exports as `name`.
fn home(file: &str, name: &str) -> String {
    let text = read(file);
    let Some((_, module)) = exports(&text).into_iter().find(|(exported, _)| exported == name) else {
        return file.to_owned();
    };
    if module == "client" {
        return home("client/src/lib.rs", name);
    }
    let inner =
        module.trim_start_matches("crate::").trim_start_matches("dqlite_protocol::").replace("::", "/");
    let folders = [file.rsplit_once('/').unwrap().0, "client/src", "protocol/src", "src"];
    let files = folders.map(|folder| [format!("{folder}/{inner}.rs"), format!("{folder}/{inner}/mod.rs")]);
    home(files.as_flattened().iter().find(|file| path(file).exists()).unwrap(), name)
}

/// First words of the definition of an item.
fn defines(line: &str, name: &str) -> bool {
    let rest = ["pub struct ", "pub enum ", "pub trait "].iter().find_map(|kind| line.strip_prefix(kind));
    rest.and_then(|rest| rest.strip_prefix(name)).is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
}

/// Whether a line begins the functions of a type, and not those of one of its traits.
fn implements(line: &str, name: &str) -> bool {
    let words = line.strip_prefix("impl").and_then(|rest| rest.strip_suffix(" {")).unwrap_or_default();
    let words = words.split_once("> ").map_or(words, |(_, target)| target);
    words.trim().split('<').next() == Some(name)
}

/// Adds the definition of `name` and its functions, if `text` has them.
fn collect(text: &str, name: &str, is_home: bool, api: &mut Vec<String>) {
    let mut lines = without_tests(text).map(|(_, line)| line);
    while let Some(line) = lines.next() {
        let is_definition = is_home && defines(line, name);
        if is_definition {
            // The fields of a tuple are private.
            let shown = if line.contains("(") { line.split('(').next().unwrap() } else { line };
            api.insert(0, shown.trim_end_matches(['{', '}', ' ', ';']).to_owned());
        }
        if line.ends_with([';', '}']) || !(is_definition || implements(line, name)) {
            continue;
        }
        let is_open = is_definition && !line.starts_with("pub struct");
        let mut signature = String::new();
        let mut previous = "";
        for line in lines.by_ref().take_while(|line| *line != "}") {
            let item = line.trim_start();
            let is_hidden = std::mem::replace(&mut previous, item) == "#[doc(hidden)]";
            let is_inside = line.len() - item.len() > if is_definition { 8 } else { 4 };
            let is_public = (item.starts_with("pub ") || is_open) && !is_hidden;
            let is_skipped = !is_public || is_inside || item.is_empty() || item.starts_with(['/', '#', '}']);
            if signature.is_empty() && is_skipped {
                continue;
            }
            let separator = if signature.is_empty() || signature.ends_with('(') { "" } else { " " };
            signature = signature + separator + item;
            let is_function = signature.contains("fn ");
            if item.ends_with(['{', ';']) || (item.ends_with(',') && !is_function) {
                let whole = signature.trim_end_matches(['{', ' ', ';', ',']).replace(", )", ")");
                api.push(format!("    {whole}"));
                signature.clear();
            }
        }
    }
}

fn listing() -> String {
    let is_api =
        |source: &Source| ["client/src", "src/member/app"].iter().any(|top| source.path.starts_with(top));
    let sources: Vec<Source> =
        sources().into_iter().filter(|source| is_api(source) && !source.is_test()).collect();
    let blocking = sources.iter().find(|source| source.path.ends_with("blocking.rs")).unwrap();
    let mut types = BTreeMap::<String, Vec<String>>::new();
    for name in ["Connection", "Database", "Transaction"] {
        collect(&blocking.text, name, true, types.entry(format!("blocking::{name}")).or_default());
    }
    for (name, _) in
        exports(&read("src/lib.rs")).iter().filter(|(name, _)| name.starts_with(char::is_uppercase))
    {
        let home = home("src/lib.rs", name);
        let api = types.entry(name.clone()).or_default();
        collect(&read(&home), name, true, api);
        // The functions of a type may be in other files. There, another type may have the same name.
        for source in sources.iter().filter(|source| !source.text.lines().any(|line| defines(line, name))) {
            collect(&source.text, name, false, api);
        }
    }
    assert!(types.values().all(|api| !api.is_empty()), "{types:#?}");
    types.into_iter().map(|(name, api)| format!("{name}\n{}\n\n", api.join("\n"))).collect()
}

#[test]
fn the_public_api_is_the_one_that_is_listed() {
    let listing = listing();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(path(DOCUMENT), &listing).unwrap();
    }
    let current = fs::read_to_string(path(DOCUMENT)).unwrap_or_default();
    let changed = listing.lines().filter(|line| !current.contains(line)).collect::<Vec<_>>().join("\n");
    assert!(
        current == listing,
        "the API has changed; run: UPDATE_DOCS=1 cargo test --test tidy rust_api\n{changed}"
    );
}
