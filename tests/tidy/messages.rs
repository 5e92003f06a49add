//! Rule for the product's messages: each line reaches the system in one write.
//!
//! The standard `eprint!` makes a system call for each part of its format, and so does `write!` on standard
//! error. A reader could then see half a line, and the lines of two processes could mix. So the product
//! formats a line first, and passes it to `write_all`. The program may use the names of the standard macros,
//! because `cli/src/output/printing.rs` replaces those macros.

use super::{has_word, report, sources, without_comment};

/// Returns whether the line of code formats text straight into standard output or standard error.
fn writes_in_parts(code: &str, has_own_macros: bool) -> bool {
    let is_standard = |name: &str| {
        code.contains(&format!("std::{name}!")) || !has_own_macros && has_word(code, &format!("{name}!"))
    };
    let names_stream = code.contains("stderr()") || code.contains("stdout()");
    let formats = ["write!(", "writeln!(", "write_fmt("].iter().any(|call| code.contains(call));
    ["print", "println", "eprint", "eprintln"].into_iter().any(is_standard) || names_stream && formats
}

#[test]
fn formatting_into_a_standard_stream_is_recognised() {
    assert!(writes_in_parts(r#"eprintln!("dqlite: {error}");"#, false));
    assert!(writes_in_parts(r#"std::eprintln!("dqlite: {error}");"#, true));
    assert!(writes_in_parts(r#"let _ = writeln!(io::stderr(), "dqlite: {error}");"#, true));
    assert!(!writes_in_parts(r#"eprintln!("dqlite: {error}");"#, true));
    assert!(!writes_in_parts("let _ = io::stderr().write_all(line.as_bytes());", false));
}

#[test]
fn each_line_of_a_message_is_one_write() {
    let mut findings = Vec::new();
    // A build script prints for cargo, and is no part of the product.
    for source in sources().iter().filter(|source| !source.path.ends_with("build.rs")) {
        for (number, line) in source.code() {
            if writes_in_parts(without_comment(line), source.path.starts_with("cli/src")) {
                findings.push(format!("{}:{number}", source.path.display()));
            }
        }
    }
    report("Messages that are written in parts: format the line first, then call write_all", &findings);
}
