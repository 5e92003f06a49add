//! Metrics and state of a node over HTTP, and what hostile clients can do there.

use crate::support::*;
use dqlite::internals::raft::message::{AppendEntries, Message};
use dqlite::internals::raft::{Index, Stamp, Term};
use dqlite::internals::wire::raft::encode;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(max_wait())).unwrap();
    stream
}

/// Sends a request and returns the status code and the body of the answer.
pub fn ask(address: SocketAddr, request: &str) -> (u16, String) {
    let mut stream = connect(address);
    write!(stream, "{request} HTTP/1.1\r\nHost: test\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (header, body) = answer.split_once("\r\n\r\n").unwrap();
    assert!(header.contains(&format!("Content-Length: {}", body.len())) || body.is_empty(), "{header}");
    (header.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

fn start(id: u64) -> (TestNode, SocketAddr) {
    let metrics = free_address();
    let mut node = TestNode::new(id);
    node.start_with(|raw| raw.set_metrics_address(&metrics.to_string()));
    (node, metrics)
}

/// Returns the text after labels, which are `{name="value",...}` with escaped values.
fn skip_labels(line: &str) -> Option<&str> {
    let Some(mut rest) = line.strip_prefix('{') else { return Some(line) };
    loop {
        let (name, value) = rest.split_once("=\"")?;
        assert!(name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'), "{line}");
        let mut is_escaped = false;
        let end = value.find(|c| {
            let ends = c == '"' && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            ends
        })?;
        rest = &value[end + 1..];
        match rest.strip_prefix(',') {
            Some(next) => rest = next,
            None => return rest.strip_prefix('}'),
        }
    }
}

/// Checks every line of the text format of Prometheus. Returns the kinds of the metrics by their names.
fn parse(text: &str) -> BTreeMap<String, String> {
    let mut kinds = BTreeMap::new();
    let mut current = String::new();
    let mut below = 0.0;
    let mut series = BTreeSet::new();
    for line in text.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            current = help.split_once(' ').expect("each metric has a description").0.to_owned();
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            let (name, kind) = kind.split_once(' ').unwrap();
            assert_eq!(name, current);
            assert_eq!(kinds.insert(name.to_owned(), kind.to_owned()), None, "{name} is there twice");
        } else {
            let suffix = line.strip_prefix(&current).expect("each value follows its description");
            let end = suffix.find(['{', ' ']).unwrap();
            let is_histogram = kinds[&current] == "histogram";
            let suffixes: &[&str] = if is_histogram { &["_bucket", "_sum", "_count"] } else { &[""] };
            assert!(suffixes.contains(&&suffix[..end]), "{line}");
            let value = skip_labels(&suffix[end..]).and_then(|rest| rest.strip_prefix(' ')).expect(line);
            let value: f64 = value.parse().expect(line);
            assert!(series.insert(line.rsplit_once(' ').unwrap().0), "{line} is there twice");
            if suffix.starts_with("_bucket") {
                assert!(value >= below, "the counts of a histogram grow with the limit: {line}");
                below = if line.contains("+Inf") { 0.0 } else { value };
            }
        }
    }
    assert!(text.ends_with('\n'));
    kinds
}

fn document(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(name)).unwrap()
}

#[test]
fn the_documents_name_all_metrics_and_board_and_alerts_only_those_that_exist() {
    let (node, address) = start(1);
    let mut client = node.open("odd \"name\" \\ {x}, y=\"1\"\n");
    client.exec("CREATE TABLE t (n)").unwrap();
    let (status, text) = ask(address, "GET /metrics");
    assert_eq!(status, 200);
    let kinds = parse(&text);
    for line in ["dqlite_state{state=\"leader\"} 1\n", "dqlite_connections 1\n", "dqlite_fault 0\n"] {
        assert!(text.contains(line), "{line} is not in {text}");
    }
    assert!(text.contains("dqlite_latency_seconds_count{stage=\"commit\"} 1\n"), "{text}");

    let page = document("reference/status.md");
    let section = page.split("## Metrics").nth(1).unwrap();
    let cells = section.lines().filter_map(|row| row.split('|').nth(2));
    let words = cells.flat_map(|cell| cell.split('`'));
    let documented: BTreeSet<&str> = words.filter(|word| word.starts_with("dqlite_")).collect();
    assert_eq!(documented, kinds.keys().map(String::as_str).collect());

    let board: serde_json::Value = serde_json::from_str(&document("grafana.json")).unwrap();
    let targets = board["panels"].as_array().unwrap().iter().flat_map(|p| p["targets"].as_array().unwrap());
    let mut used = 0;
    for expression in targets.map(|target| target["expr"].as_str().unwrap()) {
        let names = expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for name in names.filter(|name| name.starts_with("dqlite_")) {
            let base = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix));
            let is_part = base.is_some_and(|base| kinds.get(base).is_some_and(|kind| kind == "histogram"));
            assert!(is_part || kinds.get(name).is_some_and(|kind| kind != "histogram"), "{expression}");
            used += 1;
        }
    }
    assert!(used > 15);

    let rules = document("alerts.yml");
    let names = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    // `dqlite status` writes the metrics of checks.
    names
        .filter(|name| name.starts_with("dqlite_") && !name.starts_with("dqlite_check_"))
        .for_each(|name| assert!(kinds.contains_key(name), "{name}"));
}

#[test]
fn a_node_is_healthy_while_it_works_and_ready_once_it_knows_a_leader() {
    let (_leader, leading) = start(1);
    let (_not_added, alone) = start(2);
    for address in [leading, alone] {
        assert_eq!(ask(address, "GET /healthz"), (200, "ok\n".into()));
    }
    assert_eq!(ask(leading, "GET /readyz?verbose"), (200, "ok\n".into()));
    assert_eq!(ask(alone, "GET /readyz"), (503, "this node knows no leader\n".into()));
    assert_eq!(ask(alone, "HEAD /readyz"), (503, String::new()));
    assert_eq!(ask(leading, "GET /").0, 404);
    assert_eq!(ask(leading, "POST /metrics").0, 405);
    assert_eq!(ask(leading, "nonsense").0, 400);
}

#[test]
fn a_node_is_not_ready_while_it_lacks_many_entries() {
    let (node, address) = start(2);
    // The test is a leader whose entries do not arrive.
    let mut leader = node.connect();
    leader.send(Request::Connect(server_at(1, free_address()))).unwrap();
    let term = Term(1);
    let last = Index(5000);
    let entries = Vec::new();
    let heartbeat = AppendEntries {
        term,
        prev_index: last,
        prev_term: term,
        leader_commit: last,
        entries,
        stamp: Stamp(0),
    };
    let heartbeat = encode(Message::AppendEntries(heartbeat)).head;
    wait_for_text(&["this node lacks 5000 entries\n"], || {
        leader.stream.write_all(&heartbeat).unwrap();
        let (status, text) = ask(address, "GET /readyz");
        assert_eq!(status, 503, "{text}");
        text
    });
}

#[test]
fn hostile_clients_at_the_address_for_metrics_delay_only_each_other_and_not_for_long() {
    let (node, address) = start(1);
    let mut endless = connect(address);
    let _ = endless.write_all(&[b'x'; 100_000]);
    let mut answer = Vec::new();
    // The rest of the request is not read, so the kernel may end the connection before the answer is read.
    let _ = endless.read_to_end(&mut answer);
    assert!(answer.is_empty() || answer.starts_with(b"HTTP/1.1 431 "));
    let silent: Vec<_> = (0..10).map(|_| connect(address)).collect();
    let mut client: RawClient = node.open("test.db");
    client.exec("CREATE TABLE t (n)").unwrap();
    assert_eq!(ask(address, "GET /healthz").0, 200);
    drop(silent);
}

#[test]
fn the_address_for_metrics_is_free_again_after_a_stop_and_is_refused_if_it_is_in_use() {
    let (node, address) = start(1);
    let other = RawNode::create(2, "127.0.0.1:1", node.directory.path()).unwrap();
    assert!(node.raw().set_metrics_address("127.0.0.1:0").is_err(), "the node runs");
    assert!(other.set_metrics_address("nowhere").is_err());
    assert!(other.set_metrics_address(&address.to_string()).is_err());
    node.raw().stop().unwrap();
    other.set_metrics_address(&address.to_string()).unwrap();
}
