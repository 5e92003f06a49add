//! `dqlite restore --all` from an encrypted backup in a bucket.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use super::bucket::machine;
use super::mock::{Answer, Mock};
use crate::sandbox::{Sandbox, exec};
use crate::support::*;

const KEY: &str = "--encryption-key=key";

/// Returns the newest digest of each database.
fn digests(sandbox: &Sandbox, address: &str) -> BTreeMap<String, String> {
    let sql = "SELECT hex(database) || ' ' || digest FROM dqlite_digests \
               WHERE database NOT LIKE 'dqlite_limits%' ORDER BY last_index";
    let (code, text) = sandbox.run(&["-s", address, "app", sql]);
    assert_eq!(code, 0, "{text}");
    text.lines().filter_map(|line| line.split_once(' ')).map(|(a, b)| (a.into(), b.into())).collect()
}

#[test]
fn all_come_back_with_their_digests_after_an_outage_and_a_kill() {
    let count = std::env::var("RESTORE_DATABASES").map_or(12, |count| count.parse().unwrap());
    let mock = Mock::start(None);
    let sandbox = machine(&mock);
    sandbox.write("key", Command::new("age-keygen").output().expect("`make deps` installs age").stdout);
    let old = lone_node();
    let odd = ["a/../b", "..", "databases.age", "cluster", "a b+c&d?", &"ü".repeat(200)].map(String::from);
    for name in (odd.len()..count).map(|number| format!("tenant{number}")).chain(odd) {
        exec(&old, &name, "CREATE TABLE t (v); INSERT INTO t VALUES ('top secret'), (randomblob(9000))");
    }
    let from = old.address.to_string();
    let (code, text) = sandbox.run(&["backup", "-s", &from, "--all", "s3://b/all", KEY]);
    assert_eq!(code, 0, "{text}");
    let expected = digests(&sandbox, &from);
    assert_eq!(expected.len(), count);
    let digest = u64::from_str_radix(expected.values().next().unwrap(), 16).unwrap().to_string();
    for (name, content) in &mock.state.lock().objects {
        let content = String::from_utf8_lossy(content);
        assert!(!content.contains("top secret") && !content.contains(&digest), "{name}");
    }

    let new = lone_node();
    let to = new.address.to_string();
    let restore = ["restore", "-s", &to, "--all", "--from-backup=s3://b/all", "--at=now", KEY];
    let mut is_down = false;
    mock.hook(move |request, _| {
        is_down |= request.path.contains("/copy-");
        is_down.then(|| Answer::error(403, "AccessDenied"))
    });
    let (code, text) = sandbox.run(&restore);
    assert!(code == 1 && text.matches("has failed").count() <= 8 && text.contains("AccessDenied"), "{text}");
    mock.hook(|_, _| None);
    let mut killed = sandbox.command(&[]).args(restore).stdout(Stdio::null()).spawn().unwrap();
    wait_until("the first database", || !digests(&sandbox, &to).is_empty());
    killed.kill().unwrap();
    killed.wait().unwrap();
    let (code, text) = sandbox.run(&restore);
    assert!(code == 0 && text.contains(&format!("Restored {count} databases")), "{text}");
    assert_eq!(digests(&sandbox, &to), expected);
}
