//! Documents that cannot lie: whatever a Markdown file names between backticks exists.
//!
//! Files, `make` targets, crates, modules, types, functions, constants and environment variables must occur
//! in the repository, outside of comments. If one of them is renamed or removed, the test fails with the line
//! of the document. [`FOREIGN`] has the names that belong to other projects. Relative links must lead to a
//! file and, if they have an anchor, to a heading.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use crate::{LINE_WIDTH_MAX, report, sources};

/// Larger files make every clone slow for ever.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Directories at the root that are no part of the repository.
const NOT_OURS: [&str; 3] = [".git", "build", "target"];

/// Names of SQLite, the kernel, the C library and tools, which need not occur in our code.
const FOREIGN: [&str; 18] = [
    "ASAN_OPTIONS",
    "CLOCK_BOOTTIME",
    "ERROR_contentChecksum_invalid",
    "LZ4F_decompress",
    "O_DIRECT",
    "SQLITE_ABORT",
    "SQLITE_FCNTL_LOCKSTATE",
    "UV_THREADPOOL_SIZE",
    "_FORTIFY_SOURCE",
    "ansible-playbook",
    "apt-mark",
    "dlclose",
    "dqlite-utils",
    "ldd",
    "sqlite3_serialize",
    "systemctl",
    "unhold",
    "verify_asan_link_order",
];

/// A part of a document: where it begins, and its text.
struct Piece<'a> {
    line: usize,
    text: &'a str,
}

static REPOSITORY: LazyLock<Repository> = LazyLock::new(Repository::read);

/// The words of the repository's code, by path. Collecting them takes seconds, and few tests need them.
static WORDS: LazyLock<BTreeMap<String, BTreeSet<&str>>> = LazyLock::new(|| {
    let words_of = |code: &'static str| code.split(|c| !is_part_of_name(c)).collect();
    REPOSITORY.code.iter().map(|(path, code)| (path.clone(), words_of(code))).collect()
});

struct Repository {
    /// Paths from the root, without the directories of [`NOT_OURS`].
    files: BTreeSet<String>,
    /// The lines of programs, scripts and manifests that are no comments, by path.
    code: BTreeMap<String, String>,
}

fn files_below(directory: &Path, prefix: &str, files: &mut BTreeSet<String>) {
    for entry in fs::read_dir(directory).expect("a directory of the repository is readable") {
        let entry = entry.expect("readable");
        let name = entry.file_name().to_string_lossy().into_owned();
        if !prefix.is_empty() || !NOT_OURS.contains(&name.as_str()) {
            if entry.file_type().expect("readable").is_dir() {
                files_below(&entry.path(), &format!("{prefix}{name}/"), files);
            } else {
                files.insert(format!("{prefix}{name}"));
            }
        }
    }
}

fn is_part_of_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// The text without the lines that are comments; nothing for files that are no code.
fn code_of(path: &str) -> Option<String> {
    let comments: &[&str] = match path.rsplit(['.', '/']).next()? {
        "rs" | "go" | "java" => &["//"],
        "c" | "h" => &["/*", "*", "//"],
        "sh" | "py" | "toml" | "yml" | "Makefile" | "rules" | "control" | "run" => &["#"],
        "in" | "symbols" | "tsan" => &[],
        _ => return None,
    };
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).ok()?;
    let is_code = |line: &&str| !comments.iter().any(|comment| line.trim_start().starts_with(comment));
    Some(text.lines().filter(is_code).fold(String::new(), |code, line| code + line + "\n"))
}

impl Repository {
    fn read() -> Repository {
        let mut files = BTreeSet::new();
        files_below(Path::new(env!("CARGO_MANIFEST_DIR")), "", &mut files);
        // This file names what does not exist.
        let sources = files.iter().filter(|path| *path != "tests/tidy/documents.rs");
        let code: BTreeMap<String, String> =
            sources.filter_map(|path| Some((path.clone(), code_of(path)?))).collect();
        Repository { files, code }
    }

    fn markdown(&self) -> impl Iterator<Item = (&str, String)> {
        let documents = self.files.iter().filter(|path| path.ends_with(".md"));
        documents.map(|path| (path.as_str(), fs::read_to_string(path).expect("a document is UTF-8")))
    }

    fn has_word(&self, word: &str) -> bool {
        WORDS.values().any(|words| words.contains(word))
    }

    fn has_text(&self, text: &str) -> bool {
        self.code.values().any(|code| code.contains(text))
    }

    /// Whether a file has this name, or one that begins with it.
    fn has_file(&self, name: &str) -> bool {
        self.files.iter().any(|path| path.rsplit('/').next().is_some_and(|file| file.starts_with(name)))
    }

    /// Whether a file or directory has this path, from the root, from `src` or from the document. A `*`
    /// stands for anything.
    fn has_path(&self, document: &str, path: &str) -> bool {
        let (start, end) = path.split_once('*').unwrap_or((path.trim_end_matches('/'), ""));
        let beside =
            document.rsplit_once('/').map_or(String::new(), |(directory, _)| format!("{directory}/"));
        ["", "src/", "cli/src/", &beside].iter().any(|base| {
            let start = format!("{base}{start}");
            self.files.iter().any(|file| {
                let rest = file.strip_prefix(&start);
                rest.is_some_and(|rest| {
                    if path.contains('*') {
                        rest.ends_with(end)
                    } else {
                        rest.is_empty() || rest.starts_with('/')
                    }
                })
            })
        })
    }

    fn has_target(&self, target: &str) -> bool {
        let is_rule = |line: &str| line.strip_prefix(target).is_some_and(|rest| rest.starts_with(':'));
        self.code["Makefile"].lines().any(is_rule)
    }

    /// Whether all names of a Rust path occur together: in the module that it begins with, or in one file.
    fn has_rust_path(&self, path: &str) -> bool {
        let names: Vec<&str> = path.split("::").map(leading_name).filter(|name| !name.is_empty()).collect();
        let Some((first, rest)) = names.split_first() else { return true };
        let file = format!("src/{first}.rs");
        let directory = format!("src/{first}/");
        let is_inside = |path: &str| {
            let path = path.trim_start_matches("protocol/");
            path == file || path.starts_with(&directory)
        };
        let module: Vec<_> = WORDS.iter().filter(|(path, _)| is_inside(path)).collect();
        if module.is_empty() {
            return WORDS.values().any(|words| names.iter().all(|name| words.contains(name)));
        }
        let is_there = |name: &str| {
            let file = format!("/{name}.rs");
            module.iter().any(|(path, words)| words.contains(name) || path.ends_with(&file))
        };
        rest.iter().all(|name| is_there(name))
    }

    /// Returns the problem with a word between backticks, if there is one.
    fn problem(&self, document: &str, word: &str) -> Option<&'static str> {
        let word = word.trim_matches(|c: char| ".,;:()'\"[]{}".contains(c));
        let is_elsewhere = word.starts_with(['/', '~', '$', '-', '<', '@', '&']) || word.contains("://");
        if is_elsewhere || word.len() < 3 || FOREIGN.contains(&word) {
            return None;
        }
        if word.contains("::") {
            return (!self.has_rust_path(word)).then_some("no such module, type or function");
        }
        let path = word.split('#').next().unwrap_or(word);
        if path.contains('/') && !path.contains('=') {
            let is_known = path.split('/').any(stands_for_something)
                || NOT_OURS.iter().any(|directory| path.starts_with(directory))
                || self.has_path(document, path)
                || self.has_text(path);
            return (!is_known).then_some("no such file or directory");
        }
        let file_types = [".rs", ".sh", ".py", ".md", ".toml", ".txt", ".c", ".h", ".json", ".svg"];
        if !path.contains(['*', '=']) && file_types.iter().any(|end| path.ends_with(end)) {
            let name = format!("/{path}");
            let is_known = self.files.iter().any(|file| file.ends_with(&name) || file == path);
            return (!is_known && !self.has_text(path)).then_some("no such file");
        }
        let is_hyphenated = word.contains('-') && word.chars().all(|c| is_part_of_name(c) || c == '-');
        let name = if is_hyphenated { word } else { leading_name(word) };
        let is_known = name.len() < 3
            || stands_for_something(name)
            || name.starts_with(|c: char| c.is_ascii_digit())
            || FOREIGN.contains(&name)
            || if is_hyphenated { self.has_text(name) || self.has_file(name) } else { self.has_word(name) }
            || word.ends_with(['*', '_']) && self.has_text(name);
        (!is_known).then_some("this name does not occur in the code")
    }

    /// The names in a piece of code, and the targets behind each `make`.
    fn problems(&self, document: &str, piece: &Piece<'_>) -> Vec<String> {
        let words: Vec<&str> = piece.text.split_whitespace().collect();
        let mut problems = Vec::new();
        let mut add = |word: &str, why: &str| {
            problems.push(format!("{document}:{}: `{word}`: {why}", piece.line));
        };
        let mut is_target = false;
        for word in words {
            let target = word.trim_end_matches([',', ';']);
            let can_be = target.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
            if is_target && can_be {
                if !self.has_target(target) {
                    add(target, "the Makefile has no such target");
                }
                continue;
            }
            is_target = word == "make" || is_target && word.contains('=');
            if let Some(why) = self.problem(document, word) {
                add(word, why);
            }
        }
        problems
    }
}

fn leading_name(word: &str) -> &str {
    word.split(|c| !is_part_of_name(c)).next().unwrap_or(word)
}

/// DIR, NAME.sh and removed-N: capital letters stand for what the reader puts there, or are words of SQL.
fn stands_for_something(word: &str) -> bool {
    let mut parts = word.split(['-', '.', '@', ':']);
    parts.any(|part| !part.is_empty() && part.chars().all(|character| character.is_ascii_uppercase()))
}

/// Prose and fenced code of a document, line by line. The first one has empty lines in place of code.
fn prose_and_code(text: &str) -> (String, Vec<Piece<'_>>) {
    let mut prose = String::new();
    let mut code = Vec::new();
    let mut fence = None;
    for (number, line) in (1..).zip(text.lines()) {
        if let Some(language) = line.trim_start().strip_prefix("```") {
            fence = if fence.is_some() { None } else { Some(language) };
        } else if let Some(language) = fence {
            if language == "sh" {
                code.push(Piece { line: number, text: line.split(" #").next().unwrap_or(line) });
            }
        } else {
            prose += line;
        }
        prose += "\n";
    }
    (prose, code)
}

/// Returns the texts between backticks, also those that continue on the next line.
fn quoted(prose: &str) -> Vec<Piece<'_>> {
    let mut line = 1;
    let mut pieces = Vec::new();
    for (position, text) in prose.split('`').enumerate() {
        if position % 2 == 1 {
            pieces.push(Piece { line, text });
        }
        line += text.matches('\n').count();
    }
    pieces
}

/// The anchor that a heading has on the web: "## 5. The Raft core" has "5-the-raft-core".
fn anchor(heading: &str) -> String {
    let kept = heading.to_lowercase().trim_start_matches('#').trim().replace(' ', "-");
    kept.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

fn broken_links(document: &str, prose: &str) -> Vec<String> {
    let mut problems = Vec::new();
    for (number, line) in (1..).zip(prose.lines()) {
        for link in line.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.contains("://") {
                continue;
            }
            let (path, heading) = link.split_once('#').unwrap_or((link, ""));
            let directory = Path::new(document).parent().unwrap_or(Path::new(""));
            let target = if path.is_empty() { document.into() } else { directory.join(path) };
            let text = fs::read_to_string(&target).unwrap_or_default();
            let has_heading = || text.lines().any(|line| line.starts_with('#') && anchor(line) == heading);
            if !target.exists() || !heading.is_empty() && !has_heading() {
                problems.push(format!("{document}:{number}: the link {link} leads nowhere"));
            }
        }
    }
    problems
}

#[test]
fn what_documents_name_exists() {
    let repository = &*REPOSITORY;
    let mut findings = Vec::new();
    for (document, text) in repository.markdown() {
        let (prose, code) = prose_and_code(&text);
        findings.extend(broken_links(document, &prose));
        // A text that was shortened ends in the middle of a word.
        let names = quoted(&prose).into_iter().filter(|piece| !piece.text.contains("..."));
        findings.extend(names.flat_map(|piece| repository.problems(document, &piece)));
        let commands = code.iter().filter(|piece| piece.text.contains("make "));
        findings.extend(commands.flat_map(|piece| repository.problems(document, piece)));
        for (number, line) in (1..).zip(text.lines()) {
            for file in line.split([' ', '`', '/']).filter(|word| word.ends_with(".rs")) {
                if let Some(why) = repository.problem(document, file) {
                    findings.push(format!("{document}:{number}: {file}: {why}"));
                }
            }
        }
    }
    findings.dedup();
    report("Documents name what does not exist", &findings);
}

#[test]
fn links_from_comments_to_the_glossary_lead_to_an_entry() {
    let mut findings = Vec::new();
    let mut count = 0;
    for source in sources() {
        let path = source.path.to_string_lossy();
        for line in source.text.lines().filter(|line| line.starts_with("//! [")) {
            // A definition of a link looks like `[amnesia]: ../../docs/internals/glossary.md#amnesia`.
            if let Some((_, link)) = line.split_once("]: ")
                && link.contains("glossary.md")
            {
                count += 1;
                if !broken_links(&path, &format!("[]({link})")).is_empty() {
                    findings.push(format!("{path}: {link}"));
                }
            }
        }
    }
    assert!(count > 0, "no link to the glossary was found");
    report("Links that lead to no entry of the glossary", &findings);
}

#[test]
fn commands_of_documents_are_run() {
    let repository = &*REPOSITORY;
    let tests: Vec<_> = repository.code.iter().filter(|(path, _)| path.contains("tests/")).collect();
    let has_commands = |text: &str| !prose_and_code(text).1.is_empty();
    let pages = repository.markdown().filter(|(_, text)| has_commands(text)).map(|(page, _)| page.to_owned());
    let findings: Vec<String> =
        pages.filter(|page| !tests.iter().any(|(_, code)| code.contains(page))).collect();
    report("Pages with commands that no test takes from there", &findings);
}

#[test]
fn every_dependency_has_a_reason() {
    let decisions = fs::read_to_string("docs/internals/decisions.md").expect("the page is UTF-8");
    let reasons: Vec<&str> = decisions.lines().filter(|line| line.starts_with("| `")).collect();
    let mut is_dependency = false;
    let mut findings = Vec::new();
    for line in ["Cargo.toml", "cli/Cargo.toml"].iter().flat_map(|path| REPOSITORY.code[*path].lines()) {
        if line.starts_with('[') {
            is_dependency = line.ends_with("dependencies]");
        } else if let Some((name, _)) = line.split_once([' ', '.'])
            && is_dependency
            && !name.starts_with('#')
            && !name.starts_with("dqlite")
        {
            let quoted = format!("`{name}`");
            if !reasons.iter().any(|reason| reason.contains(&quoted)) {
                findings.push(name.to_owned());
            }
        }
    }
    report("Dependencies without a row in docs/internals/decisions.md", &findings);
}

#[test]
fn names_that_are_gone_are_found() {
    let repository = &*REPOSITORY;
    let known = "`make check ALL=1` `src/raft/mod.rs` `raft::Raft` `raft/*.rs` `LIBDQLITE_TRACE=1` `tokio` \
                 `dqlite_node_create(1, ...)` `tests/system/NAME.sh` `crc-fast`";
    let gone = "`make nothing` `src/raft/gone.rs` `raft::Compact` `gone/*.rs` `LIBDQLITE_GONE=1` `shuttle` \
                `dqlite_node_vanish()` `gone.rs` `serde-saphyr`";
    for (text, expected) in [(known, 0), (gone, 9)] {
        let problems: Vec<_> =
            quoted(text).iter().flat_map(|piece| repository.problems("README.md", piece)).collect();
        assert_eq!(problems.len(), expected, "{problems:#?}");
    }
    let links = "[a](SECURITY.md) [b](#quick-start) [c](gone.md) [d](README.md#gone) [e](https://sqlite.org)";
    assert_eq!(broken_links("README.md", links).len(), 2);
}

#[test]
fn lines_of_documents_are_not_too_wide() {
    let mut findings = Vec::new();
    for (document, text) in REPOSITORY.markdown() {
        let (prose, _) = prose_and_code(&text);
        for (number, line) in (1..).zip(prose.lines()) {
            let width = line.chars().count();
            if width > LINE_WIDTH_MAX && !line.starts_with('|') {
                findings.push(format!("{document}:{number}: {width} columns, at most {LINE_WIDTH_MAX}"));
            }
        }
    }
    report("Lines that are too wide; tables and code may be", &findings);
}

/// Whether cargo compiles a Rust file: as a target, or as a module that another file declares.
fn is_compiled(path: &str, repository: &Repository) -> bool {
    let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
    let stem = name.strip_suffix(".rs").unwrap_or(name);
    let (parent, module) = match (stem, directory.rsplit_once('/')) {
        ("mod", Some(parent)) => parent,
        _ => (directory, stem),
    };
    let is_target = matches!(name, "build.rs" | "lib.rs" | "main.rs")
        || matches!(directory, "tests" | "examples" | "testkit/src/bin");
    let declarations = [format!("mod {module};"), format!("#[path = \"{name}\"]")];
    let parent_file = format!("{parent}.rs");
    is_target
        || repository.code["Cargo.toml"].contains(&format!("path = \"{path}\""))
        || repository.code.iter().any(|(file, code)| {
            let is_near =
                *file == parent_file || file.rsplit_once('/').is_some_and(|(place, _)| place == parent);
            is_near && file != path && declarations.iter().any(|declaration| code.contains(declaration))
        })
}

#[test]
fn every_rust_file_is_compiled() {
    let repository = &*REPOSITORY;
    let rust = repository.files.iter().filter(|path| path.ends_with(".rs"));
    let findings: Vec<String> = rust.filter(|path| !is_compiled(path, repository)).cloned().collect();
    report("Files that no module names", &findings);
}

#[test]
fn no_file_is_too_large() {
    let size = |path: &String| fs::metadata(path).map_or(0, |metadata| metadata.len());
    let files = REPOSITORY.files.iter();
    let findings: Vec<String> = files.filter(|path| size(path) > FILE_BYTES_MAX).cloned().collect();
    report("Files above 1 MiB", &findings);
}
