//! Recoveries and repairs by an operator who does exactly what the program prints.

use crate::served::{Served, sql};
use crate::support::*;
use crate::{assert_ends, code, directory, image, json, run, shown, text, unpack};
use dqlite::internals::member::server::ManagedServer;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Runs a command in a shell that finds the program.
fn shell(command: &str) {
    let programs = Path::new(env!("CARGO_BIN_EXE_dqlite")).parent().unwrap();
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
    let done = Command::new("sh").args(["-c", command]).env("PATH", path).output().unwrap();
    assert!(done.status.success(), "{command}: {}", text(&done));
}

/// Runs the commands of an advice, and returns their number.
fn follow(advice: &str) -> usize {
    let commands: Vec<&str> = advice.lines().filter_map(|line| line.trim().strip_prefix("$ ")).collect();
    commands.iter().for_each(|command| shell(command));
    commands.len()
}

/// Returns the options with which an advice lets a server join.
fn advised_join(advice: &str) -> Vec<String> {
    let (_, rest) = advice.split_once("dqlite serve needs ").unwrap();
    rest.split_whitespace().take(2).map(str::to_owned).collect()
}

/// Returns three voters with one row. Their directories have names that a shell must quote.
fn three(folder: &TempDir) -> [Served; 3] {
    let mut nodes =
        [1, 2, 3].map(|number| Served::new(folder.path().join(format!("it's node {number}")), &[]));
    let first = nodes[0].address.clone();
    for node in &mut nodes {
        if node.address != first {
            node.options = vec!["--join".into(), first.clone()];
        }
        node.start().unwrap();
    }
    wait_for_voters(&first, 3);
    sql(&first, "CREATE TABLE t (v); INSERT INTO t VALUES (1)");
    nodes
}

fn wait_for_voters(address: &str, count: usize) {
    wait_until("the voters", || sql(address, ".cluster").matches("voter").count() == count);
}

/// Returns the id of a server that does not run, as `check` tells it.
fn id(directory: &Path) -> String {
    json(&["check", &shown(directory)]).1["identity"]["id_text"].as_str().unwrap().to_owned()
}

/// Recovers these directories for these addresses, and returns the output.
fn recover(servers: &[(&Path, &str)], more: &[&str]) -> String {
    let arguments = servers.iter().flat_map(|(directory, address)| {
        [format!("--from={}", directory.display()), format!("--server={}@{address}", id(directory))]
    });
    let arguments: Vec<String> = arguments.collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    assert_ends(&run(&[&["recover", "--yes"], &arguments[..], more].concat()), 0, "")
}

/// Kills the nodes, and recovers them for new addresses.
fn move_away(nodes: &mut [Served], more: &[&str]) -> String {
    for node in nodes.iter_mut() {
        node.kill();
        node.address = free_address().to_string();
    }
    recover(&nodes.iter().map(|node| (&*node.directory, &*node.address)).collect::<Vec<_>>(), more)
}

#[test]
fn the_printed_steps_bring_two_servers_back_and_then_the_third() {
    let folder = TempDir::new().unwrap();
    let mut nodes = three(&folder);
    nodes[0].kill();
    for node in &nodes {
        fs::write(node.directory.join("cluster.key"), shown(&node.directory)).unwrap();
    }
    let steps = move_away(&mut nodes[1..], &[]);
    assert!(steps.contains("With 2 of 3 voters") && !steps.contains("WARNING"), "{steps}");
    assert_eq!(follow(&steps), 1);
    for node in &mut nodes[1..] {
        // Go and C read only these files.
        let (_, found) = json(&["check", &shown(&node.directory)]);
        assert_eq!(found["identity"]["address"], node.address);
        assert_eq!(found["identity_notes"], serde_json::json!([]));
        assert_eq!(fs::read_to_string(node.directory.join("cluster.key")).unwrap(), shown(&node.directory));
        node.start().unwrap();
    }
    assert_eq!(sql(&nodes[1].address, "SELECT count(*) FROM t"), "1");
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 4, "the replaced directory is kept");

    fs::rename(&nodes[0].directory, folder.path().join("old")).unwrap();
    nodes[0].options = advised_join(&steps);
    nodes[0].start().unwrap();
    wait_for_voters(&nodes[1].address, 3);
}

#[test]
fn a_plain_copy_of_the_recovered_directory_becomes_the_server_of_its_address_once() {
    let folder = TempDir::new().unwrap();
    let mut nodes = three(&folder);
    let done: serde_json::Value = serde_json::from_str(&move_away(&mut nodes, &["--json"])).unwrap();
    let ids = nodes.each_ref().map(|node| id(&node.directory));
    let kept = done["keep"].as_str().unwrap();
    for node in nodes.iter().filter(|node| shown(&node.directory) != kept) {
        fs::remove_dir_all(&node.directory).unwrap();
        crate::copy(kept, &node.directory);
    }
    let refusal = Served::new(kept, &[]).start().unwrap_err();
    assert!(nodes.iter().all(|node| refusal.contains(&node.address)), "{refusal}");
    for (node, id) in nodes.iter_mut().zip(&ids) {
        assert!(node.start().unwrap().contains(&format!("Node {id} is ready")));
    }
    assert_eq!(sql(&nodes[0].address, "SELECT count(*) FROM t"), "1");

    // It may have voted since.
    nodes.iter_mut().for_each(Served::kill);
    assert_eq!(nodes.each_ref().map(|node| id(&node.directory)), ids);
    nodes[0].address = nodes[1].address.clone();
    assert!(nodes[0].start().unwrap().contains(&format!("Node {} is ready", ids[0])));
}

#[test]
fn the_only_server_moves_without_a_recovery() {
    let folder = TempDir::new().unwrap();
    let mut node = Served::new(folder.path().join("node"), &[]);
    node.start().unwrap();
    sql(&node.address, "CREATE TABLE t (v); INSERT INTO t VALUES (1)");
    node.address = free_address().to_string();
    node.start().unwrap();
    assert_eq!(sql(&node.address, "SELECT count(*) FROM t"), "1");
}

#[test]
fn servers_of_the_c_api_move_with_the_printed_steps_or_with_plain_copies() {
    for is_plain in [false, true] {
        let folder = TempDir::new().unwrap();
        let directories = ["one", "two"].map(|name| folder.path().join(name));
        let old = [(); 2].map(|()| free_address().to_string());
        let new = [(); 2].map(|()| free_address().to_string());
        let servers = [0, 1].map(|number| {
            fs::create_dir(&directories[number]).unwrap();
            let server = ManagedServer::new(&directories[number]);
            server.set_address(&old[number]);
            server.set_auto_bootstrap(number == 0);
            server.add_auto_join(old[..number].to_vec());
            server.start().unwrap();
            server
        });
        let ids = servers.each_ref().map(ManagedServer::id);
        sql(&old[0], &format!(".assign {} stand-by", old[1]));
        sql(&old[0], "CREATE TABLE t (v); INSERT INTO t VALUES (1)");
        servers.iter().for_each(|server| server.stop().unwrap());

        let keep = format!("--keep={}", directories[0].display());
        let steps = recover(&[(&directories[0], &new[0]), (&directories[1], &new[1])], &[&keep]);
        if is_plain {
            shell(&format!("rm -r {1} && cp -a {0} {1}", directories[0].display(), directories[1].display()));
            servers[1].set_address(&new[1]);
        } else {
            assert_eq!(follow(&steps), 1);
        }
        std::thread::scope(|scope| {
            servers.iter().for_each(|server| drop(scope.spawn(|| server.start().unwrap())))
        });
        assert_eq!(servers.each_ref().map(ManagedServer::id), ids);
        assert_eq!(sql(&new[1], "SELECT count(*) FROM t"), "1");
        let info = fs::read_to_string(directories[1].join("server-info")).unwrap();
        assert_eq!(info, format!("v1\n{}\n{}\n", new[1], ids[1]));
    }
}

#[test]
fn check_says_how_to_write_a_lost_identity_or_list_again() {
    let folder = TempDir::new().unwrap();
    let mut node = Served::new(folder.path().join("node"), &[]);
    node.start().unwrap();
    sql(&node.address, "CREATE TABLE t (v); INSERT INTO t VALUES (1)");
    let path = shown(&node.directory);
    for (file, content, result) in
        [("info.yaml", "id: 5\nAddress: a:1\n", "refused"), ("info.yaml", "", "refused")]
    {
        node.kill();
        fs::write(node.directory.join(file), content).unwrap();
        assert!(node.start().unwrap_err().contains(file));
        assert_eq!(json(&["check", &path]).1["result"], result);
        assert_eq!(json(&["repair", &path]).1["result"], result);
        assert_eq!(follow(&text(&run(&["check", &path]))), 1);
        node.start().unwrap();
    }
    node.kill();
    let list = node.directory.join("cluster.yaml");
    fs::write(&list, [0; 100]).unwrap();
    for command in ["check", "repair"] {
        let (code, found) = json(&[command, &path]);
        assert_eq!((code, found["result"].as_str()), (0, Some("list_damaged")), "{command}");
        assert!(!text(&run(&[command, &path])).to_lowercase().contains("sound"), "{command}");
    }
    node.start().unwrap();
    wait_for_text(&["replaced: cluster.yaml"], || {
        sql(&node.address, "SELECT last_damage FROM dqlite_status")
    });
    assert!(fs::read_to_string(&list).unwrap().contains(&node.address));
    assert_eq!(sql(&node.address, "SELECT count(*) FROM t"), "1");
    node.kill();
    for file in ["info.yaml", "cluster.yaml"] {
        fs::write(node.directory.join(file), "").unwrap();
    }
    assert!(node.start().unwrap_err().contains("info.yaml"));
    assert_eq!(json(&["check", &path]).1["result"], "refused");
}

#[test]
fn a_damaged_server_gets_the_data_of_the_others_and_its_directory_is_kept() {
    let folder = TempDir::new().unwrap();
    let mut nodes = three(&folder);
    nodes[2].kill();
    fs::write(nodes[2].directory.join("metadata1"), [7; 32]).unwrap();
    nodes[2].options = vec!["--no-auto-recovery".into()];
    nodes[2].start().unwrap_err();
    let advice = text(&run(&["check", &shown(&nodes[2].directory)]));
    assert_eq!(follow(&advice), 1, "{advice}");
    assert_eq!(fs::read(folder.path().join("it's node 3.damaged/metadata1")).unwrap(), [7; 32]);
    nodes[2].options = advised_join(&advice);
    nodes[2].start().unwrap();
    wait_for_voters(&nodes[0].address, 3);
    assert_eq!(sql(&nodes[2].address, "SELECT count(*) FROM t"), "1");
}

#[test]
fn the_only_copy_gets_no_command_that_takes_it_away() {
    let dir = unpack("variant-closed-first-corrupt");
    for command in ["check", "repair"] {
        let advice = text(&run(&[command, &shown(&dir)]));
        assert!(advice.contains("may be the only copy of the data: keep it"), "{advice}");
        assert_eq!(follow(&advice), 0);
    }
}

#[test]
fn a_list_with_a_mistake_changes_nothing() {
    let dir = directory(2);
    let folder = TempDir::new().unwrap();
    let path = shown(&dir);
    let list = folder.path().join("cluster.yaml");
    let before = image(dir.path());
    let reconfigure = || run(&["-s", "127.0.0.1:1", "app", &format!(".reconfigure {path} {}", shown(&list))]);
    assert!(text(&reconfigure()).contains("No such file"));
    for (address, cause) in [("10.0.0.1", "port"), ("10.0.0.1.:1", "host"), ("[::]:1", "all interfaces")] {
        let done = run(&["recover", "--from", &path, "--server", &format!("1@{address}"), "--yes"]);
        assert_ends(&done, 2, cause);
        fs::write(&list, format!("- ID: 1\n  Address: '{address}'\n")).unwrap();
        assert!(text(&reconfigure()).contains(cause), "{address}");
    }
    for (content, cause) in [
        ("- ID: 0\n  Address: a:1\n  Role: 0\n", "cluster.yaml:1: no node has the id 0"),
        ("- ID: 1\n  Address: a:1\n  Role: 2\n  Role: 0\n", "cluster.yaml:4: "),
        ("- ID: 1\n  Address: a:1\n  Role: 2\n", "must be a voter"),
        ("# none\n", "has no nodes"),
    ] {
        fs::write(&list, content).unwrap();
        assert_ends(&reconfigure(), 1, cause);
    }
    assert_eq!(image(dir.path()), before);
}

#[test]
fn directories_of_two_clusters_are_refused_whichever_has_the_newer_log() {
    let ours = directory(2);
    let theirs = tempfile::tempdir().unwrap();
    let mut locked = dqlite::internals::store::DataDirectory::open(theirs.path()).unwrap().lock().unwrap();
    locked.bootstrap(&crate::configuration(&[7])).unwrap();
    for _ in 0..3 {
        locked.recover(&crate::configuration(&[7, 8]), dqlite::internals::store::AutoRecovery::On).unwrap();
    }
    drop(locked);
    let before = [image(ours.path()), image(theirs.path())];
    let done = run(&[
        "recover",
        "--from",
        &shown(&ours),
        "--from",
        &shown(&theirs),
        "--server=2@10.0.0.2:1",
        "--yes",
    ]);
    assert_ends(&done, 1, "no node in common");
    assert_eq!([image(ours.path()), image(theirs.path())], before);
}

#[test]
fn the_plan_counts_each_voter_once_and_warns_of_voters_without_a_directory() {
    let directories = [2, 2, 9].map(|id| {
        let dir = directory(2);
        fs::write(dir.path().join("info.yaml"), format!("ID: {id}\nAddress: 10.0.0.{id}:1\nRole: 0\n"))
            .unwrap();
        dir
    });
    let from = directories.each_ref().map(|dir| format!("--from={}", shown(dir)));
    let plan =
        run(&["recover", &from[0], &from[1], &from[2], "--server=2@10.0.0.2:1", "--server=3@10.0.0.3:1"]);
    for expected in ["LOSS IS POSSIBLE: 1 of 3", "no directory of the voter 3", "different clusters"] {
        assert!(text(&plan).contains(expected), "{}", text(&plan));
    }
}

#[test]
fn the_directory_of_a_second_cluster_is_recovered_only_by_itself() {
    let second = directory(1);
    let other = directory(2);
    fs::write(second.path().join("other-cluster"), "two clusters\n").unwrap();
    let second = shown(&second);
    let other = shown(&other);
    let (code, found) = json(&["check", &second]);
    assert_eq!((code, &found["error"]), (1, &"two clusters".into()));
    let alone = ["recover", "--yes", "--server", "1@a:1", "--from", &second];
    assert_eq!(json(&[&alone[..], &["--from", &other]].concat()).1["result"], "refused");
    assert_eq!((json(&alone).0, json(&["check", &second]).0), (0, 0));
}

#[test]
fn a_copy_has_no_former_ids_and_the_plan_of_a_recovery_advises_it() {
    let dir = directory(1);
    let path = shown(&dir);
    let former = || json(&["check", &path]).1["former_cluster_ids"].as_array().unwrap().len();
    let plain = ["recover", "--yes", "--server", "1@a:1", "--from", &path];
    assert!(text(&run(&plain)).contains("add --copy"));
    assert_eq!(code(&run(&plain)), 0);
    assert_eq!(former(), 1);
    assert!(text(&run(&[&plain[..], &["--copy"]].concat())).contains("a separate cluster"));
    assert_eq!(former(), 0);
}

#[test]
fn check_does_not_call_a_folder_without_a_recorded_reason_safe() {
    let dir = directory(1);
    let folder = dir.path().join("removed-1");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("0000000000000001-0000000000000007"), "x").unwrap();
    let fields = || {
        let files = json(&["check", &shown(&dir)]).1["files"].as_array().unwrap().clone();
        let file = files.iter().find(|file| file["name"] == "removed-1").unwrap();
        (file["reason"].clone(), file["safe_to_delete"].clone())
    };
    assert_eq!(fields(), ("unknown".into(), false.into()));
    let report = text(&run(&["check", &shown(&dir)]));
    assert!(
        report.contains("entries between 1 and 7") && report.contains("removed-1 must be kept"),
        "{report}"
    );
    fs::write(folder.join("reason"), "reason: unneeded\ndetail: a gap follows it\n").unwrap();
    assert_eq!(fields(), ("unneeded".into(), true.into()));
}

#[test]
fn each_file_has_a_code_that_never_changes() {
    let dir = directory(1);
    let named = [
        ("info.yaml", "identity"),
        ("cluster.yaml", "server_list"),
        ("server-info", "identity"),
        ("node-store", "server_list"),
        ("recovered.yaml", "recovery_list"),
        ("join", "join_mark"),
        ("other-cluster", "other_cluster_mark"),
        ("founding.yaml", "founding_list"),
        ("left-out", "left_out_mark"),
        ("file-identity", "file_identity"),
        ("read-leases", "lease_mark"),
        ("tls-in-use", "tls_mark"),
        ("past-unknown", "amnesia_mark"),
        ("dqlite-lock", "lock"),
        ("corrupt-1-open-1", "set_aside"),
        ("tmp-1", "unfinished"),
        ("open-90", "spare_segment"),
        ("notes.txt", "foreign"),
    ];
    named.iter().for_each(|(name, _)| fs::write(dir.path().join(name), "x").unwrap());
    let files = |dir: &TempDir| json(&["check", &shown(dir)]).1["files"].as_array().unwrap().clone();
    let code_of = |files: &[serde_json::Value], end: &str| {
        files.iter().find(|file| file["name"].as_str().unwrap().ends_with(end)).unwrap()["code"].clone()
    };
    let found = files(&dir);
    for (name, code) in named.into_iter().chain([("metadata1", "metadata"), ("0001", "closed_segment")]) {
        assert_eq!(code_of(&found, name), code, "{name}");
    }
    for (variant, end, code) in [
        ("variant-open-last-batch-torn", "open-1", "torn_segment"),
        ("variant-open-bad-format", "open-1", "unreadable_segment"),
        ("variant-snap-data-corrupt", ".meta", "snapshot_meta"),
    ] {
        assert_eq!(code_of(&files(&unpack(variant)), end), code, "{variant}");
    }
}

#[test]
fn no_text_of_the_product_advises_to_erase_a_directory() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut findings = Vec::new();
    let folders = ["src", "cli/src", "client/src", "mount/src", "protocol/src", "extension/vfs/src"];
    for (path, content) in folders.iter().flat_map(|folder| image(&root.join(folder))) {
        let content = String::from_utf8_lossy(&content);
        let code = content.split("#[cfg(test)]").next().unwrap().lines();
        let code = code.filter(|line| !line.trim_start().starts_with("//"));
        let words: Vec<&str> = code.flat_map(str::split_whitespace).filter(|word| *word != "\\").collect();
        for three in words.windows(3).filter(|three| three[2].starts_with("director")) {
            let erases =
                ["empty", "delete", "erase", "wipe"].contains(&&*three[0].trim_matches('"').to_lowercase());
            if erases && ["the", "its", "this", "their"].contains(&three[1]) || three[..2] == ["an", "empty"]
            {
                findings.push(format!("{}: {}", path.display(), three.join(" ")));
            }
        }
    }
    assert!(findings.is_empty(), "say: rename it, and start with a new one\n{}", findings.join("\n"));
}
