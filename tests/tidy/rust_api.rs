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

/// File of a module.
fn file_of(module: &str) -> String {
    let stem = format!("src/{}", module.replace("::", "/"));
    if path(&stem).is_dir() { format!("{stem}/mod.rs") } else { format!("{stem}.rs") }
}

/// Files of a module and of the modules inside it, without tests.
fn files(module: &str) -> Vec<String> {
    let folder = module.replace("::", "/");
    let entries = fs::read_dir(path("src").join(&folder)).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.retain(|name| !name.ends_with("_test.rs"));
    names.sort();
    let expand = |name: String| match name.ends_with(".rs") {
        true => vec![format!("src/{folder}/{name}")],
        false => files(&format!("{folder}/{name}")),
    };
    names.into_iter().flat_map(expand).collect()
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
    let mut lines = text.lines().take_while(|line| *line != "#[cfg(test)]");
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
        for line in lines.by_ref().take_while(|line| *line != "}") {
            let item = line.trim_start();
            let is_inside = line.len() - item.len() > if is_definition { 8 } else { 4 };
            let is_public = item.starts_with("pub ") || is_open;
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
    let mut types = BTreeMap::<String, Vec<String>>::new();
    for (name, module) in exports(&read("src/lib.rs")) {
        if name == "blocking" {
            for name in ["Connection", "Database", "Transaction"] {
                let api = types.entry(format!("blocking::{name}")).or_default();
                collect(&read("src/client/blocking.rs"), name, true, api);
            }
            continue;
        }
        let inner = exports(&read(&file_of(&module))).into_iter().find(|(inner, _)| *inner == name);
        let home = file_of(&match inner {
            Some((_, inner)) if inner.starts_with("crate::") => inner["crate::".len()..].to_owned(),
            Some((_, inner)) => format!("{module}::{inner}"),
            None => module.clone(),
        });
        let api = types.entry(name.clone()).or_default();
        collect(&read(&home), &name, true, api);
        // Types of the client have functions there, too.
        let above = if module == "client" { files("member::app") } else { Vec::new() };
        let mut files = files(&module);
        files.extend(above);
        for file in files.iter().filter(|file| **file != home && !file.ends_with("blocking.rs")) {
            let text = read(file);
            // Another type may have the same name inside its module.
            if !text.lines().any(|line| defines(line, &name)) {
                collect(&text, &name, false, api);
            }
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
