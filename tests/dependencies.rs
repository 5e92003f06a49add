//! The crates that the library is made of keep the rules of `deny.toml`: licences, one version of each, none
//! that is banned, all from crates.io. The programs of tests count where they could bring something into a
//! build. cargo-deny knows more rules, but has to be installed: `cargo deny check`.

// A broken dependency ends the test; that is what a panic is for here.
#![allow(clippy::unwrap_used)]

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Returns the dependencies that cargo has resolved for this kind of machine. Uses no network.
fn metadata() -> Value {
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["metadata", "--format-version", "1", "--locked", "--offline", "--filter-platform", &platform])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or_default()
}

fn list<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().map_or(&[], Vec::as_slice)
}

fn is_ours(metadata: &Value, package: &Value) -> bool {
    list(metadata, "workspace_members").contains(&package["id"])
}

/// The strings of a list in `deny.toml`, which is one line, or the crates if it has tables.
fn rule(key: &str) -> BTreeSet<String> {
    let file = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/deny.toml")).unwrap();
    let start = format!("{key} = [");
    let line = file.lines().find(|line| line.starts_with(&start)).unwrap_or_else(|| panic!("no {key}"));
    let entries = line[start.len()..].split(", ").filter(|entry| !entry.contains("reason = "));
    entries.filter_map(|entry| Some(entry.split('"').nth(1)?.to_owned())).collect()
}

/// Packages that a package needs to be built and to run, by their ids: itself, and no tests.
fn needed(metadata: &Value, root: &str) -> BTreeSet<String> {
    let mut needed = BTreeSet::new();
    let mut waiting = vec![root.to_owned()];
    while let Some(id) = waiting.pop() {
        let node = list(&metadata["resolve"], "nodes").iter().find(|node| text(node, "id") == id).unwrap();
        for dependency in list(node, "deps") {
            if list(dependency, "dep_kinds").iter().any(|kind| kind["kind"] != "dev") {
                waiting.extend(
                    (!needed.contains(text(dependency, "pkg"))).then(|| text(dependency, "pkg").into()),
                );
            }
        }
        needed.insert(id);
    }
    needed
}

/// Whether an SPDX expression can be met with the licences that are allowed. `/` is an old way to write OR.
fn is_allowed(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
    let words: Vec<&str> = spaced.split_whitespace().collect();
    let (result, rest) = any_of(&words, allowed);
    result && rest.is_empty()
}

fn any_of<'a>(words: &'a [&'a str], allowed: &BTreeSet<String>) -> (bool, &'a [&'a str]) {
    let (mut result, mut rest) = all_of(words, allowed);
    while rest.first() == Some(&"OR") {
        let (other, behind) = all_of(&rest[1..], allowed);
        (result, rest) = (result || other, behind);
    }
    (result, rest)
}

fn all_of<'a>(words: &'a [&'a str], allowed: &BTreeSet<String>) -> (bool, &'a [&'a str]) {
    let (mut result, mut rest) = one(words, allowed);
    while rest.first() == Some(&"AND") {
        let (other, behind) = one(&rest[1..], allowed);
        (result, rest) = (result && other, behind);
    }
    (result, rest)
}

/// A licence, which an exception only makes milder, or something in parentheses.
fn one<'a>(words: &'a [&'a str], allowed: &BTreeSet<String>) -> (bool, &'a [&'a str]) {
    match words {
        ["(", inside @ ..] => {
            let (result, rest) = any_of(inside, allowed);
            (result && rest.first() == Some(&")"), rest.get(1..).unwrap_or_default())
        }
        [name, "WITH", _, rest @ ..] | [name, rest @ ..] => (allowed.contains(*name), rest),
        [] => (false, words),
    }
}

#[test]
fn expressions_of_licences_are_understood() {
    let allowed = BTreeSet::from(["MIT", "Unicode-3.0"].map(str::to_owned));
    for good in
        ["MIT", "GPL-3.0 OR MIT", "MIT/GPL-3.0", "(GPL-3.0 OR MIT) AND Unicode-3.0", "MIT WITH x OR GPL-3.0"]
    {
        assert!(is_allowed(good, &allowed), "{good}");
    }
    for bad in ["", "GPL-3.0", "MIT AND GPL-3.0", "(MIT", "MIT GPL-3.0", "MIT AND (GPL-3.0 OR LGPL-3.0)"] {
        assert!(!is_allowed(bad, &allowed), "{bad}");
    }
}

#[test]
fn dependencies_keep_the_rules_of_deny_toml() {
    let metadata = metadata();
    let (allowed, banned, skipped) = (rule("allow"), rule("deny"), rule("skip"));
    assert!(allowed.contains("Apache-2.0") && banned.contains("openraft") && skipped.len() < 3);
    // The program depends on the library, so this has the crates of both.
    let program = list(&metadata, "packages").iter().find(|package| text(package, "name") == "dqlite-cli");
    let needed = needed(&metadata, text(program.unwrap(), "id"));
    assert!(needed.len() > 20, "{needed:?}");

    let (mut problems, mut versions) = (Vec::new(), BTreeMap::<&str, Vec<&str>>::new());
    for package in list(&metadata, "packages") {
        let (name, version) = (text(package, "name"), text(package, "version"));
        if banned.contains(name) {
            problems.push(format!("{name} is banned"));
        }
        if text(package, "source") != CRATES_IO && !is_ours(&metadata, package) {
            problems.push(format!("{name} {version} does not come from crates.io: {}", package["source"]));
        }
        if !needed.contains(text(package, "id")) {
            continue;
        }
        if !is_allowed(text(package, "license"), &allowed) {
            problems.push(format!("{name} {version} has the licence {}", package["license"]));
        }
        if !skipped.contains(&format!("{name}@{}", version.split('.').next().unwrap())) {
            versions.entry(name).or_default().push(version);
        }
    }
    versions.retain(|_, versions| versions.len() > 1);
    problems.extend(
        versions.iter().map(|(name, versions)| format!("{name} is there as {}", versions.join(" and "))),
    );
    assert!(problems.is_empty(), "deny.toml forbids this:\n{}", problems.join("\n"));
}

#[test]
fn no_dependency_takes_any_version() {
    let metadata = metadata();
    let ours = list(&metadata, "packages").iter().filter(|package| is_ours(&metadata, package));
    // The program and the tests depend on the library by its path.
    for dependency in
        ours.flat_map(|package| list(package, "dependencies")).filter(|found| found["path"].is_null())
    {
        assert_ne!(text(dependency, "req"), "*", "{}", text(dependency, "name"));
    }
}
