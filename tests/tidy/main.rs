//! Rules for the source that no compiler checks: layers, sizes, module comments, and the homes of `unsafe`.
//! docs/internals/ARCHITECTURE.md has the layers; CONTRIBUTING.md has the rest. [`documents`] has the rules
//! for documents and for files as a whole; the other modules check generated files and that the manual is
//! complete.

mod documents;
mod header;
mod imports;
mod manual;
mod messages;
mod rust_api;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

const LINE_WIDTH_MAX: usize = 110;
/// Maximum length of a file. Comments and tests do not count, so that the limit never discourages either.
const FILE_LINES_MAX: usize = 850;
/// Maximum length of a function, without its comments.
const FUNCTION_LINES_MAX: usize = 85;
/// Maximum number of lines of code between a `SAFETY:` comment and its `unsafe` block. The distance is not
/// zero because the block may be part of a statement that spans several lines.
const SAFETY_DISTANCE_MAX: usize = 5;

/// Which modules a module may name, beside itself. `a::b` allows only that part of `a`.
const LAYERS: &[(&str, &[&str])] = &[
    ("cluster_id", &["config"]),
    ("codec", &[]),
    ("config", &[]),
    ("defaults", &[]),
    ("digest", &["config"]),
    ("histogram", &[]),
    ("host", &[]),
    ("trace", &["config"]),
    ("raft", &["codec", "config"]),
    ("lock_database", &[]),
    ("lock_order", &[]),
    ("memory_budget", &[]),
    ("planted", &[]),
    ("resource_limits", &[]),
    ("sql_tokens", &[]),
    ("system_memory", &[]),
    ("terminal", &[]),
    ("token_search", &["wire"]),
    ("units", &[]),
    ("wal_index", &["config"]),
    ("sqlite", &["config", "lock_order", "memory_budget", "sql_tokens"]),
    ("wire", &["cluster_id", "codec", "config", "lock_database", "raft"]),
    ("store", &["cluster_id", "codec", "config", "histogram", "host", "raft"]),
    ("vfs", &["codec", "config", "digest", "lock_order", "memory_budget", "sqlite", "wal_index"]),
    ("net", &["cluster_id", "codec", "config", "host", "lock_order", "raft", "wire"]),
    (
        "db",
        &[
            "memory_budget",
            "raft::STAGED_COMMIT_HEAD",
            "codec",
            "config",
            "defaults",
            "histogram",
            "lock_order",
            "sql_tokens",
            "vfs",
            "sqlite",
            "wire",
        ],
    ),
    (
        "node",
        &[
            "cluster_id",
            "codec",
            "config",
            "defaults",
            "histogram",
            "host",
            "lock_order",
            "memory_budget",
            "trace",
            "raft",
            "sqlite",
            "wire",
            "store",
            "vfs",
            "net",
            "db",
        ],
    ),
    ("member", &["cluster_id", "codec", "config", "defaults", "raft", "wire", "net", "node", "client"]),
    (
        "ffi",
        &[
            "codec",
            "config",
            "host",
            "trace",
            "raft",
            "sqlite",
            "wire::role",
            "net::resolver",
            "node",
            "client",
            "member",
        ],
    ),
    (
        "tooling",
        &[
            "cluster_id",
            "config",
            "digest",
            "sql_tokens",
            "terminal",
            "trace",
            "raft",
            "sqlite",
            "wire::failure",
            "wire::pages",
            "wire::permission",
            "store",
            "net",
            "node",
            "client",
            "member",
        ],
    ),
];

/// Items of the Raft core that only `node` may use. The other modules know its plain data only.
const ONLY_FOR_NODE: [&str; 5] =
    ["raft::Raft", "raft::Input", "raft::Output", "raft::Outputs", "raft::StepError"];

/// The modules of the library that may say `unsafe`. The crates below it forbid the word.
const UNSAFE_HOMES: [&str; 3] = ["ffi", "sqlite", "vfs"];

/// The folders of the libraries.
const LIBRARIES: [&str; 4] = ["src", "client", "extension", "protocol"];

/// Paths that the Raft core must not use, because it has no clock, no I/O and no threads.
const NOT_IN_RAFT: [&str; 6] = ["std::time", "std::fs", "std::net", "std::thread", "tokio::", "rustix::"];

struct Source {
    /// From the root of the repository, as in "src/raft/mod.rs".
    path: PathBuf,
    text: String,
}

impl Source {
    /// "raft" for src/raft.rs and everything in src/raft/, and likewise in protocol/src. Otherwise empty.
    fn module(&self) -> &str {
        let inside = self.path.strip_prefix("src").or_else(|_| self.path.strip_prefix("protocol/src"));
        let Ok(inside) = inside else { return "" };
        let first = inside.components().next().and_then(|part| part.as_os_str().to_str()).unwrap_or("");
        if first == "lib.rs" { "" } else { first.strip_suffix(".rs").unwrap_or(first) }
    }

    fn is_library(&self) -> bool {
        LIBRARIES.iter().any(|folder| self.path.starts_with(folder))
    }

    fn is_test(&self) -> bool {
        !(self.is_library() || self.path.starts_with("cli/src") || self.path.starts_with("mount/src"))
            || self.path.to_string_lossy().ends_with("_test.rs")
    }

    /// The lines with their numbers, without tests.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        without_tests(if self.is_test() { "" } else { &self.text })
    }

    /// Returns the numbered lines that count toward the limits on length: neither tests nor comments.
    fn counted_lines(&self) -> Vec<(usize, &str)> {
        self.code().filter(|(_, line)| !is_comment(line)).collect()
    }
}

/// The lines of a file with their numbers, without the items that follow `#[cfg(test)]`. With rustfmt, an
/// item ends at the first line that is not indented and closes something.
fn without_tests(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_in_test = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        let is_skipped = is_in_test || *line == "#[cfg(test)]";
        let ends_item = !line.starts_with([' ', '/']) && line.ends_with([';', '}']);
        is_in_test = is_skipped && !ends_item;
        !is_skipped
    })
}

#[test]
fn code_after_a_test_item_is_read() {
    let text = "#[cfg(test)]\nmod testing;\nfn a() {}\n#[cfg(test)]\nmod tests {\n    use a;\n}\nfn b() {}\n";
    assert_eq!(without_tests(text).collect::<Vec<_>>(), [(3, "fn a() {}"), (8, "fn b() {}")]);
}

fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut sources = Vec::new();
    for directory in LIBRARIES.into_iter().chain(["cli", "mount", "tests", "testkit", "benches"]) {
        collect(root, &root.join(directory), &mut sources);
    }
    sources.push(read(root, &root.join("build.rs")));
    assert!(sources.len() > 10, "the source tree was not found");
    sources
}

fn collect(root: &Path, directory: &Path, sources: &mut Vec<Source>) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("readable").path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() {
            collect(root, &path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.push(read(root, &path));
        }
    }
}

fn read(root: &Path, path: &Path) -> Source {
    let text = fs::read_to_string(path).expect("a source file is readable UTF-8");
    Source { path: path.strip_prefix(root).expect("found below the root").to_owned(), text }
}

/// Whether the line holds nothing but a comment.
fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with("//")
}

/// Returns the line without its comment. A `//` inside a string literal also ends the line, which hides
/// nothing that these rules look for.
fn without_comment(line: &str) -> &str {
    line.split("//").next().unwrap_or(line)
}

/// Whether `word` stands in `line` by itself or between underscores.
fn has_word(line: &str, word: &str) -> bool {
    let is_part = |character: char| character.is_alphanumeric();
    line.match_indices(word).any(|(start, _)| {
        !line[..start].ends_with(is_part) && !line[start + word.len()..].starts_with(is_part)
    })
}

fn report(rule: &str, findings: &[String]) {
    assert!(findings.is_empty(), "\n{rule}:\n  {}\n", findings.join("\n  "));
}

/// The paths of a use tree, two names deep: `raft::{types::Term, message}` gives raft::types and
/// raft::message.
fn expand(tree: &str) -> Vec<String> {
    let tree = tree.trim_start();
    if let Some(group) = tree.strip_prefix('{') {
        return members(group).into_iter().flat_map(expand).collect();
    }
    let end = tree.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(tree.len());
    let (first, rest) = tree.split_at(end);
    match rest.strip_prefix("::") {
        None => vec![first.to_owned()],
        Some(rest) if rest.trim_start().starts_with('{') => {
            let group = rest.trim_start().strip_prefix('{').unwrap_or(rest);
            members(group).into_iter().map(|member| format!("{first}::{}", name(member))).collect()
        }
        Some(rest) => vec![format!("{first}::{}", name(rest))],
    }
}

fn name(tree: &str) -> &str {
    let tree = tree.trim_start();
    &tree[..tree.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(tree.len())]
}

/// The members of a group whose opening brace was read already.
fn members(group: &str) -> Vec<&str> {
    let mut depth = 0;
    let mut start = 0;
    let mut members = Vec::new();
    for (position, character) in group.char_indices() {
        match character {
            '{' => depth += 1,
            ',' | '}' if depth == 0 => {
                members.push(&group[start..position]);
                start = position + 1;
                if character == '}' {
                    break;
                }
            }
            '}' => depth -= 1,
            _ => {}
        }
    }
    members.into_iter().filter(|member| !member.trim().is_empty()).collect()
}

#[test]
fn use_trees_are_expanded_two_names_deep() {
    assert_eq!(expand("raft::types::Term;"), ["raft::types"]);
    assert_eq!(expand("codec;"), ["codec"]);
    assert_eq!(
        expand("{codec::Reader, raft::{types::{Term, Index}, message}, config};"),
        ["codec::Reader", "raft::types", "raft::message", "config"]
    );
}

#[test]
fn modules_use_only_the_layers_below_them() {
    let mut findings = Vec::new();
    for source in sources() {
        let module = source.module();
        if module.is_empty() {
            continue;
        }
        let Some((_, allowed)) = LAYERS.iter().find(|(name, _)| *name == module) else {
            findings.push(format!("{}: module {module} is not in the table", source.path.display()));
            continue;
        };
        let code: String = source.code().map(|(_, line)| without_comment(line).to_owned() + "\n").collect();
        // Macros name public items, with `$crate`.
        let paths = code.match_indices("crate::").filter(|(start, _)| !code[..*start].ends_with('$'));
        for (start, found) in paths {
            let line = code[..start].lines().count().max(1);
            for path in expand(&code[start + found.len()..]) {
                let target = name(&path);
                let is_allowed = allowed.iter().any(|entry| *entry == target || *entry == path)
                    && (module == "node" || !ONLY_FOR_NODE.contains(&path.as_str()));
                if target != module && !is_allowed {
                    findings.push(format!("{}:{line}: {module} must not use {path}", source.path.display()));
                }
            }
        }
    }
    report("Layers (docs/internals/ARCHITECTURE.md)", &findings);
}

/// Returns the subject of a file of the program: its folder, or its own name beside `main.rs`.
fn subject(source: &Source) -> Option<&str> {
    let first = source.path.strip_prefix("cli/src").ok()?.components().next()?.as_os_str().to_str()?;
    Some(first.trim_end_matches(".rs"))
}

#[test]
fn the_subjects_of_the_program_import_each_other_without_circles() {
    let sources = sources();
    let mut imports = BTreeSet::new();
    for (source, own) in sources.iter().filter_map(|source| Some((source, subject(source)?))) {
        let code: String = source.code().map(|(_, line)| without_comment(line).to_owned() + "\n").collect();
        for path in code.split("crate::").skip(1).flat_map(expand) {
            // Whatever is no subject is an item of main.rs, which declares all subjects.
            let other = sources.iter().filter_map(subject).find(|other| *other == name(&path));
            imports.insert((own, other.unwrap_or("main")));
        }
        imports.insert(("main", own));
    }
    imports.retain(|(from, to)| from != to);
    assert!(imports.contains(&("shell", "output")), "{imports:?}");
    report("Circles of imports in cli/src", &circles(imports));
}

/// Returns the imports that are in a circle, or lead from one to another.
fn circles<T: Ord + Clone + Display>(mut imports: BTreeSet<(T, T)>) -> Vec<String> {
    // Whatever imports nothing, or is imported by nothing, is in no circle.
    loop {
        let (importers, imported): (BTreeSet<T>, BTreeSet<T>) = imports.iter().cloned().unzip();
        let count = imports.len();
        imports.retain(|(from, to)| importers.contains(to) && imported.contains(from));
        if imports.len() == count {
            return imports.iter().map(|(from, to)| format!("{from} imports {to}")).collect();
        }
    }
}

#[test]
fn the_raft_core_has_no_clock_no_files_and_no_threads() {
    let mut findings = Vec::new();
    for source in sources().iter().filter(|source| source.module() == "raft") {
        for (number, line) in source.code() {
            for path in NOT_IN_RAFT.iter().filter(|path| without_comment(line).contains(*path)) {
                findings.push(format!("{}:{number}: {path}", source.path.display()));
            }
        }
    }
    report("The Raft core is deterministic: what happens outside comes in as Input", &findings);
}

#[test]
fn files_functions_and_lines_are_not_too_long() {
    let mut findings = Vec::new();
    for source in sources() {
        let path = source.path.display();
        for (number, line) in (1..).zip(source.text.lines()) {
            let width = line.chars().count();
            if width > LINE_WIDTH_MAX {
                findings.push(format!("{path}:{number}: {width} columns, at most {LINE_WIDTH_MAX}"));
            }
        }
        let lines = source.counted_lines().len();
        if lines > FILE_LINES_MAX {
            findings.push(format!("{path}: {lines} lines of code, at most {FILE_LINES_MAX}"));
        }
        for (number, name, lines) in functions(&source) {
            if lines > FUNCTION_LINES_MAX {
                findings
                    .push(format!("{path}:{number}: {name}: {lines} lines, at most {FUNCTION_LINES_MAX}"));
            }
        }
    }
    report("Too long", &findings);
}

/// First line, name and number of lines of each function, found by rustfmt's indentation.
fn functions(source: &Source) -> Vec<(usize, String, usize)> {
    let lines = source.counted_lines();
    let mut functions = Vec::new();
    for (position, (number, line)) in lines.iter().enumerate() {
        let code = without_comment(line);
        let Some(start) = code.find("fn ").filter(|start| *start == 0 || code[..*start].ends_with(' '))
        else {
            continue;
        };
        // Methods of traits may have no body, or an empty one in the same line.
        let signature_end = lines[position..].iter().find(|(_, line)| line.ends_with(['{', '}', ';']));
        if signature_end.is_some_and(|(_, line)| !line.ends_with('{')) {
            continue;
        }
        let indent = &line[..line.len() - line.trim_start().len()];
        let end = format!("{indent}}}");
        let declared = format!("{indent})");
        // Functions of a trait may have no body.
        let ends = |line: &str| line == end || (line.starts_with(&declared) && line.ends_with(';'));
        if code.trim_end().ends_with(';') {
            continue;
        }
        let Some(length) = lines[position..].iter().position(|(_, line)| ends(line)) else { continue };
        functions.push((*number, name(&code[start + 3..]).to_owned(), length + 1));
    }
    functions
}

#[test]
fn comments_do_not_count_toward_the_length_of_a_function() {
    let text = "//! Header.\nfn short() {\n    // One.\n    // Two.\n    work(); // Three.\n}\n";
    let source = Source { path: "src/example.rs".into(), text: text.to_owned() };
    assert_eq!(source.counted_lines().len(), 3);
    assert_eq!(functions(&source), [(2, "short".to_owned(), 3)]);
}

#[test]
fn every_file_opens_with_what_it_is_for() {
    let findings: Vec<String> = sources()
        .iter()
        .filter(|source| !source.path.to_string_lossy().ends_with("_test.rs"))
        .filter(|source| !source.text.starts_with("//!"))
        .map(|source| source.path.display().to_string())
        .collect();
    report("Files without a module comment (//!)", &findings);
}

#[test]
fn unsafe_stays_in_its_homes_and_says_why() {
    let mut findings = Vec::new();
    for source in sources() {
        let module = source.module().to_owned();
        // Only the first line of a safety comment is kept, so that such a comment may have any length.
        let lines: Vec<(usize, &str)> =
            source.code().filter(|(_, line)| !is_comment(line) || line.contains("SAFETY:")).collect();
        for (position, (number, line)) in lines.iter().enumerate() {
            let code = without_comment(line);
            if !has_word(code, "unsafe") || code.trim_start().starts_with("#!") {
                continue;
            }
            let place = format!("{}:{number}", source.path.display());
            if !module.is_empty() && !UNSAFE_HOMES.contains(&module.as_str()) {
                findings.push(format!("{place}: unsafe outside {}", UNSAFE_HOMES.join(", ")));
            }
            let needs_reason = code.contains("unsafe {") || code.contains("unsafe impl");
            let above = &lines[position.saturating_sub(SAFETY_DISTANCE_MAX)..=position];
            if needs_reason && !above.iter().any(|(_, line)| line.contains("SAFETY:")) {
                findings.push(format!("{place}: no `// SAFETY:` line above"));
            }
        }
    }
    report("unsafe", &findings);
}
