//! The manual is complete: everything that the library speaks, writes or reads from the environment has a row
//! on its page, and every exported function is in the manual page and is called by a test in C.

// A broken document ends the test; that is what a panic is for here.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use dqlite::internals::wire::failure;
use dqlite::internals::wire::request::RequestType;
use dqlite::internals::wire::response::ResponseType;

const ERRORS: &str = "docs/reference/errors.md";
const PROTOCOL: &str = "docs/internals/protocol.md";
const SETTINGS: &str = "docs/reference/settings.md";

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap_or_default()
}

/// A row of a table, with the names of its columns.
struct Row {
    line: usize,
    columns: Vec<String>,
    cells: Vec<String>,
}

impl Row {
    fn cell(&self, column: &str) -> Option<&str> {
        let position = self.columns.iter().position(|name| name == column)?;
        self.cells.get(position).map(String::as_str)
    }
}

fn cells(line: &str) -> Vec<String> {
    let inside = line.trim().trim_start_matches('|').trim_end_matches('|').replace("\\|", "\0");
    inside.split('|').map(|cell| cell.trim().replace('\0', "|")).collect()
}

fn rows(text: &str) -> Vec<Row> {
    let mut rows = Vec::new();
    let mut columns: Vec<String> = Vec::new();
    for (line, content) in (1..).zip(text.lines()) {
        if !content.starts_with('|') {
            columns.clear();
        } else if columns.is_empty() {
            columns = cells(content);
        } else if !content.starts_with("|---") && !content.starts_with("| ---") {
            rows.push(Row { line, columns: columns.clone(), cells: cells(content) });
        }
    }
    rows
}

/// Returns the texts between backticks.
fn quoted(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Files below a directory of the repository, by their paths in it.
fn files_below(directory: &str, files: &mut BTreeSet<String>) {
    let Ok(entries) = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(directory)) else { return };
    for entry in entries {
        let entry = entry.unwrap();
        let path = format!("{directory}/{}", entry.file_name().to_string_lossy());
        if entry.file_type().unwrap().is_dir() {
            files_below(&path, files);
        } else {
            files.insert(path);
        }
    }
}

fn is_part_of_word(character: Option<char>) -> bool {
    character.is_some_and(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
}

fn has_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        !is_part_of_word(line[..at].chars().next_back())
            && !is_part_of_word(line[at + word.len()..].chars().next())
    })
}

/// The lines of a file that are no comments.
fn code_of(path: &str) -> String {
    let extension = path.rsplit('.').next().unwrap();
    let comments: &[&str] = match extension {
        "sh" | "py" => &["#"],
        "c" | "h" => &["/*", "*", "//"],
        "rs" => &["//"],
        _ => &[],
    };
    let is_code = |line: &&str| !comments.iter().any(|comment| line.trim_start().starts_with(comment));
    read(path).lines().filter(is_code).fold(String::new(), |code, line| code + line + "\n")
}

/// The rows of the table with these columns, by its first cell.
fn table(page: &str, columns: &[&str]) -> BTreeMap<String, Row> {
    let is_it = |row: &Row| row.columns.iter().zip(columns).filter(|(is, should)| is == should).count();
    let rows: BTreeMap<_, _> = rows(&read(page))
        .into_iter()
        .filter(|row| is_it(row) == columns.len())
        .map(|row| (row.cells[0].clone(), row))
        .collect();
    assert!(!rows.is_empty(), "{page} has no table {columns:?}");
    rows
}

#[test]
fn every_exported_function_is_documented_and_tested() {
    let mut tests = BTreeSet::new();
    files_below("c-tests", &mut tests);
    // abi.c only declares them.
    tests.retain(|path| path.ends_with(".c") && path != "c-tests/abi.c");
    let tests: String = tests.iter().map(|path| code_of(path)).collect();
    let manual = read("docs/man/libdqlite.3");
    let settings = read(SETTINGS);
    let headers = read("include/dqlite.h") + &read("include/dqlite_client.h");
    for line in read("c-tests/symbols.txt").lines().filter(|line| !line.starts_with('#')) {
        let symbol = line.split_whitespace().nth(1).unwrap();
        assert!(has_word(&tests, symbol), "no test in c-tests uses {symbol}");
        assert!(has_word(&manual, symbol) || !has_word(&headers, symbol), "the manual page lacks {symbol}");
        // The others are older forms, or have no effect.
        let is_setting = symbol.starts_with("dqlite_node_set_")
            && !["_network_latency", "_v2", "_block_size"].iter().any(|end| symbol.ends_with(end));
        assert!(has_word(&settings, symbol) || !is_setting, "{SETTINGS} lacks {symbol}");
    }
}

/// "ExecSql" as "EXEC_SQL".
fn in_capitals(name: &str) -> String {
    let mut capitals = String::new();
    for character in name.chars() {
        if character.is_uppercase() && !capitals.is_empty() {
            capitals.push('_');
        }
        capitals.push(character.to_ascii_uppercase());
    }
    capitals
}

fn expect_names(page: &str, columns: &[&str; 2], known: impl Iterator<Item = (u64, String)>) {
    let rows = table(page, columns);
    for (number, name) in known {
        let row = rows.get(&number.to_string());
        let is_named = row.is_some_and(|row| row.cells[1].split(", ").any(|cell| cell == name));
        assert!(is_named, "{page}: {} {number} {name} has no row", columns[1]);
    }
}

#[test]
fn every_request_and_response_is_in_the_manual() {
    let requests = (0..=u8::MAX).filter_map(|number| {
        Some((number.into(), in_capitals(&format!("{:?}", RequestType::from_u8(number)?))))
    });
    expect_names(PROTOCOL, &["type", "request"], requests);
    let responses = (0..=u8::MAX).filter_map(|number| {
        Some((number.into(), in_capitals(&format!("{:?}", ResponseType::from_u8(number)?))))
    });
    expect_names(PROTOCOL, &["type", "response"], responses);
}

/// The lines of an enum, without comments and attributes.
fn variants(path: &str, declaration: &str) -> Vec<String> {
    let code = code_of(path);
    let (_, body) = code.split_once(declaration).unwrap_or_else(|| panic!("{path} has no {declaration}"));
    let (body, _) = body.split_once("\n}").unwrap();
    let lines = body.lines().map(|line| line.trim().trim_end_matches(','));
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect()
}

#[test]
fn every_raft_message_is_in_the_manual() {
    let types = variants("src/wire/raft.rs", "pub enum MessageType {");
    assert_eq!(types.len(), 7, "{types:?}");
    let numbered = types.iter().map(|line| {
        let (name, number) = line.split_once(" = ").unwrap();
        (number.parse().unwrap(), name.to_owned())
    });
    expect_names(PROTOCOL, &["#", "Message"], numbered);
}

/// Failures by the names of their constants: code and text.
fn failures() -> Vec<(String, u64, &'static str)> {
    let code = code_of("protocol/src/wire/failure.rs");
    let (_, list) = code.split_once("\nfailures! {").unwrap();
    let (list, _) = list.split_once("\n}").unwrap();
    let names = list.lines().filter_map(|line| line.trim().split_once(" = ").map(|(name, _)| name));
    let failures: Vec<_> = names
        .zip(failure::ALL)
        .map(|(name, failure)| (name.to_owned(), failure.code, failure.text))
        .collect();
    assert_eq!(failures.len(), failure::ALL.len());
    failures
}

/// The rows of the failure with this code and text, of which two requests may have one each.
fn rows_of_failure(code: u64, text: &str) -> Vec<Row> {
    let is_it = |row: &Row| {
        let told = row.cell("Code").zip(row.cell("Text"));
        told.is_some_and(|(is, texts)| {
            // A text that has backticks itself stands between double ones.
            let is_told = quoted(texts).any(|told| told == text) || texts == format!("`` {text} ``");
            is_told && code.to_string() == is
        })
    };
    rows(&read(ERRORS)).into_iter().filter(is_it).collect()
}

#[test]
fn failures_are_in_the_manual_with_code_and_text() {
    for (name, code, text) in failures() {
        assert!(!rows_of_failure(code, text).is_empty(), "{ERRORS}: no row for {name}: {code} {text:?}");
    }
}

/// Returns the source of the library without its tests, by path.
fn source_without_tests() -> BTreeMap<String, String> {
    let mut files = BTreeSet::new();
    for folder in ["src", "client/src", "extension/vfs/src", "protocol/src"] {
        files_below(folder, &mut files);
    }
    let is_test = |path: &str| path.ends_with("_test.rs") || path.contains("/testing/");
    let is_source = |path: &String| path.ends_with(".rs") && !is_test(path);
    let without_tests = |path: &str| -> String {
        crate::without_tests(&code_of(path)).flat_map(|(_, line)| [line, "\n"]).collect()
    };
    files.into_iter().filter(is_source).map(|path| (path.clone(), without_tests(&path))).collect()
}

#[test]
fn failures_that_are_never_sent_are_used_nowhere() {
    let sources = source_without_tests();
    for (name, code, text) in failures() {
        let mut users = sources.iter().filter(|(path, _)| *path != "protocol/src/wire/failure.rs");
        let is_used = users.any(|(_, code)| code.lines().any(|line| has_word(line, &name)));
        for row in rows_of_failure(code, text) {
            let is_sent = !row.cell("When").unwrap().starts_with("never sent");
            assert_eq!(is_sent, is_used, "{ERRORS}:{}: {name} is used: {is_used}", row.line);
        }
    }
}

#[test]
fn every_environment_variable_is_in_the_manual() {
    let mut read_variables = BTreeSet::new();
    for (path, code) in source_without_tests() {
        for (at, call) in code.match_indices("env::var").filter(|(at, _)| code[*at..].contains('(')) {
            let argument = code[at + call.len()..].split(['(', ')']).nth(1).unwrap();
            let name = argument.trim_matches('"');
            let constant = format!("const {name}: &str = \"");
            let value = code.split_once(&constant).map(|(_, rest)| rest.split('"').next().unwrap());
            assert!(argument.starts_with('"') || value.is_some(), "{path}: which variable is {argument}?");
            read_variables.insert(value.unwrap_or(name).to_owned());
        }
    }
    let rows = table(SETTINGS, &["Variable", "Effect"]);
    let documented: BTreeSet<String> =
        rows.values().flat_map(|row| quoted(&row.cells[0]).map(str::to_owned).collect::<Vec<_>>()).collect();
    assert_eq!(read_variables, documented);
}
