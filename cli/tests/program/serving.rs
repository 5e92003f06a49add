//! `dqlite serve`: where it listens, its limits, and its warnings about certificates.

use crate::served::{Served, sql};
use crate::shown;
use crate::support::*;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

#[test]
fn a_name_listens_only_where_it_resolves_to() {
    let folder = TempDir::new().unwrap();
    let mut node = Served::new(&folder, &[]);
    let (port, _reserved) = reserve_port();
    node.address = format!("localhost:{port}");
    node.start().unwrap();
    assert_eq!(sql(&format!("127.0.0.1:{port}"), "SELECT 1"), "1");
    // A node that listens on all interfaces answers at every address of the loopback device.
    assert!(TcpStream::connect(SocketAddr::new(free_address().ip(), port)).is_err());
}

#[test]
fn all_interfaces_are_no_address_of_a_new_server() {
    let folder = TempDir::new().unwrap();
    let mut node = Served::new(&folder, &[]);
    for address in ["0.0.0.0:9", "[::]:9", "0:9"] {
        node.address = address.into();
        let refusal = node.start().unwrap_err();
        assert!(refusal.contains("all interfaces") && refusal.contains("--listen"), "{refusal}");
    }
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
}

#[test]
fn the_soft_limit_of_descriptors_rises_to_the_hard_one_and_the_id_is_also_a_text() {
    let folder = TempDir::new().unwrap();
    let mut node = Served::new(&folder, &["--json"]);
    node.prelude = "ulimit -S -n 100 && ulimit -H -n 900";
    let output = node.start().unwrap();
    assert!(output.contains(r#""id":3297041220608546238,"id_text":"3297041220608546238""#), "{output}");
    let clients = (0..200).map(|_| node.open("app"));
    assert_eq!(clients.collect::<Vec<_>>().len(), 200);
}

#[test]
fn the_timeouts_of_writes_and_transactions_are_options() {
    let folder = TempDir::new().unwrap();
    let mut node = Served::new(&folder, &["--busy-timeout", "6500ms"]);
    let blocked_write = |node: &Served| {
        sql(&node.address, "CREATE TABLE IF NOT EXISTS t (v)");
        let [mut idle, mut other] = [node.open("app"), node.open("app")];
        idle.exec("BEGIN IMMEDIATE").unwrap();
        let begin = Instant::now();
        (other.exec("INSERT INTO t VALUES (1)").map(drop).map_err(|failure| failure.code), begin.elapsed())
    };
    node.start().unwrap();
    let (result, waited) = blocked_write(&node);
    assert!(
        result == Err(result_code::BUSY) && waited > Duration::from_secs(6),
        "{result:?} after {waited:?}"
    );
    node.options = ["--busy-timeout", "1m", "--transaction-timeout", "0.3s"].map(String::from).to_vec();
    node.start().unwrap();
    assert_eq!(blocked_write(&node).0, Ok(()));
}

#[test]
fn a_node_warns_before_its_certificate_expires_and_does_not_start_without_it() {
    let folder = TempDir::new().unwrap();
    let [certificate, key] = ["a.crt", "a.key"].map(|name| shown(folder.path().join(name)));
    let mut node = Served::new(folder.path().join("node"), &["-c", &certificate, "-k", &key]);
    for (days, warns) in [("15", false), ("13", true)] {
        let mut openssl = Command::new("openssl");
        openssl.args("req -x509 -newkey ed25519 -nodes -subj /CN=a -days".split(' '));
        assert!(
            openssl.args([days, "-keyout", &key, "-out", &certificate]).output().unwrap().status.success()
        );
        let output = node.start().unwrap();
        assert_eq!(output.contains("a.crt: the certificate expires on"), warns, "{output}");
    }
    node.options.clear();
    let refusal = node.start().unwrap_err();
    assert!(["had TLS", "--cert", "--insecure"].iter().all(|word| refusal.contains(word)), "{refusal}");
    node.options = vec!["--insecure".into()];
    node.start().unwrap();
    node.kill();
    let embedded = || dqlite::Node::builder(&node.directory, &node.address).start_blocking();
    let refusal = embedded().err().unwrap().to_string();
    let (_, advice) = refusal.split_once("delete the file ").unwrap();
    fs::remove_file(advice.split(' ').next().unwrap()).unwrap();
    embedded().unwrap();
}

#[test]
fn a_node_without_a_certificate_listens_only_on_loopback() {
    let folder = TempDir::new().unwrap();
    let mut node = Served::new(folder.path().join("node"), &[]);
    let listen = String::from("--listen=0.0.0.0:0");
    for options in [vec![listen.clone()], vec![listen, format!("--cluster={}", free_address())]] {
        node.options = options;
        let refusal = node.start().unwrap_err();
        assert!(["0.0.0.0", "--cert", "--insecure"].iter().all(|word| refusal.contains(word)), "{refusal}");
        assert_eq!(fs::read_dir(&node.directory).unwrap().count(), 0);
    }
}
