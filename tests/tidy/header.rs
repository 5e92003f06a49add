//! The files in `include` are what cbindgen makes of `src/ffi`.
//!
//! `UPDATE_HEADER=1 cargo test --test tidy header` rewrites them.

use std::path::Path;

/// Header with the file that describes it, and its sources in the order in which their functions appear.
struct Header {
    path: &'static str,
    description: &'static str,
    sources: &'static [&'static str],
}

const HEADERS: [Header; 2] = [
    Header {
        path: "include/dqlite.h",
        description: "cbindgen.toml",
        sources: &["node_info.rs", "version.rs", "node.rs", "tls.rs", "server.rs", "log.rs", "vfs_compat.rs"],
    },
    Header {
        path: "include/dqlite_client.h",
        description: "cbindgen-client.toml",
        sources: &["client.rs", "statement.rs", "batch.rs"],
    },
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn generated(header: &Header) -> String {
    let config = cbindgen::Config::from_file(root().join(header.description)).expect("it is valid");
    let mut builder = cbindgen::Builder::new().with_config(config);
    for source in header.sources {
        builder = builder.with_src(root().join("src/ffi").join(source));
    }
    let mut text = Vec::new();
    builder.generate().expect("src/ffi can be parsed").write(&mut text);
    let text = String::from_utf8(text).expect("cbindgen writes UTF-8");
    text.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

#[test]
fn committed_headers_are_what_the_sources_say() {
    HEADERS.iter().for_each(check);
}

fn check(header: &Header) {
    let name = header.path;
    let path = root().join(header.path);
    let expected = generated(header);
    if std::env::var_os("UPDATE_HEADER").is_some() {
        std::fs::write(&path, &expected).expect("the header is writable");
        return;
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    for (number, (is, should)) in (1..).zip(committed.lines().zip(expected.lines())) {
        assert_eq!(is, should, "{name}:{number} (left) is not what src/ffi says. Run: make fix");
    }
    assert_eq!(committed.lines().count(), expected.lines().count(), "{name} ends elsewhere. Run: make fix");
}

#[test]
fn every_export_of_the_library_is_in_a_header_or_known_not_to_be() {
    let header = HEADERS.iter().map(generated).collect::<String>();
    let not_declared = [
        "_dqliteTracingEnabled",
        "dqliteTracingMaybeEnable",
        "dqlite_print_crash_trace",
        "dqlite_print_trace",
    ];
    let symbols = std::fs::read_to_string(root().join("c-tests/symbols.txt")).expect("the list of exports");
    for symbol in symbols.lines().filter(|line| !line.starts_with('#')) {
        let name = symbol.split_whitespace().nth(1).expect("a kind and a name");
        let declared = header.contains(&format!("{name}(")) || header.contains(&format!("*{name};"));
        assert_eq!(declared, !not_declared.contains(&name), "{name}");
    }
}
