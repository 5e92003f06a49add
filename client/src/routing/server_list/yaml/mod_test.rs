//! Tests of the YAML files: the form of Go, the forms of people, and damage.

use super::*;
use std::fs;
use tempfile::TempDir;

// Files that go-dqlite 3.0.4 has written.
const GO_INFO: &str = "ID: 3297041220608546238\nAddress: 127.0.0.1:9001\nRole: 0\n";
const GO_CLUSTER: &str = "- ID: 3297041220608546238\n  Address: 127.0.0.1:9001\n  Role: 0\n\
                          - ID: 17746577199845382994\n  Address: '[::1]:9002'\n  Role: 2\n";

fn servers() -> Vec<Server> {
    let server = |id, address: &str, role| Server { id, address: address.into(), role };
    vec![
        server(3_297_041_220_608_546_238, "127.0.0.1:9001", Role::Voter),
        server(17_746_577_199_845_382_994, "[::1]:9002", Role::Spare),
    ]
}

#[test]
fn files_are_byte_for_byte_those_of_go() {
    let directory = TempDir::new().unwrap();
    let info = directory.path().join("info.yaml");
    let cluster = directory.path().join("cluster.yaml");
    write_server(&info, &servers()[0]).unwrap();
    write_servers(&cluster, &servers()).unwrap();
    assert_eq!(fs::read_to_string(&info).unwrap(), GO_INFO);
    assert_eq!(fs::read_to_string(&cluster).unwrap(), GO_CLUSTER);
    assert_eq!(read_server(&info).unwrap().unwrap(), servers()[0]);
    assert_eq!(read_servers(&cluster).unwrap().unwrap(), servers());
    write_servers(&cluster, &[]).unwrap();
    assert_eq!(fs::read_to_string(&cluster).unwrap(), "[]\n");
    assert_eq!(read_servers(&cluster).unwrap().unwrap(), []);
    assert!(read_servers(&directory.path().join("absent")).unwrap().is_none());
}

#[test]
fn what_people_write_by_hand_is_understood() {
    let text = "---\n# rack 1\n-   Address: \"127.0.0.1:9001\"   # door\n    Weight: 7\n\n    ID: \
                3297041220608546238\n- Role: 2\n  Address: '[::1]:9002'\n  ID: 17746577199845382994 # top\n";
    assert_eq!(parse_servers(text).unwrap(), servers());
}

#[test]
fn every_form_and_encoding_gives_the_same_configuration() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("cluster.yaml");
    let utf16 = |mark: &str, unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
        format!("{mark}{GO_CLUSTER}").encode_utf16().flat_map(unit).collect()
    };
    let json = "[\n {\"ID\": 3297041220608546238, \"Address\":\"127.0.0.1:9001\", \"Role\":0},\n \
                {\n\"ID\":17746577199845382994,\"Address\": \"[::1]:9002\", \"Role\": 2\n}\n]";
    let braces = "- {ID: 0x2dc171858c3155be, Address: 127.0.0.1:9001, Role: 0}\n\
                  - {ID: +17_746_577_199_845_382_994, Address: '[::1]:9002', Role: 2,}";
    for content in [
        format!("\u{feff}{GO_CLUSTER}").into_bytes(),
        utf16("\u{feff}", u16::to_le_bytes),
        utf16("\u{feff}", u16::to_be_bytes),
        utf16("", u16::to_le_bytes),
        GO_CLUSTER.replace('\n', "\r\n").into(),
        GO_CLUSTER.replace('\n', "\r").into(),
        GO_CLUSTER.replace('\n', "\t# a: b\n").into(),
        GO_CLUSTER.replace("- ", "-\n  ").into(),
        GO_CLUSTER.replace("Role: 0", "Labels:\n    Role: 2\n  Racks:\n  - a\n  Role: 0").into(),
        format!("%YAML 1.1\n--- # ours\n{GO_CLUSTER}...\n").into(),
        json.into(),
        braces.into(),
    ] {
        fs::write(&path, &content).unwrap();
        let shown = String::from_utf8_lossy(&content);
        assert_eq!(read_configuration(&path).unwrap().unwrap(), servers(), "{shown}");
        assert_eq!(read_servers(&path).unwrap().unwrap(), servers(), "{shown}");
    }
}

#[test]
fn slips_that_leave_addresses_to_try_are_refused_in_a_configuration() {
    for (text, line, cause) in [
        (GO_CLUSTER.replacen("ID", "Id", 1), 1, "exactly these capitals"),
        (GO_CLUSTER.replace("Role: 2", "role: 2"), 6, "exactly these capitals"),
        (GO_CLUSTER.replace("Role: 2", "Rolle: 2"), 6, "would be a voter"),
        (GO_CLUSTER.replace("Role: 2", "#Role: 2"), 4, "has no \"Role\""),
        (GO_CLUSTER.replace("3297041220608546238", "0"), 1, "the id 0"),
        (GO_CLUSTER.replace("ID: 3297041220608546238", ""), 1, "has no \"ID\""),
        (GO_CLUSTER.replacen("- ", "-", 1), 1, "a space is missing"),
        (GO_CLUSTER.replacen("- ", "  ", 1), 4, "a dash is missing"),
        (GO_CLUSTER.replace("\n- ", "\n  "), 4, "twice"),
        (GO_CLUSTER.replace("\n- ", "\n#- "), 5, "twice"),
        (GO_CLUSTER.replace("\n- ", "\n---\n- "), 5, "after the end"),
    ] {
        assert!(parse_servers(&text).is_ok(), "{text}");
        let (found, problem) = parse_configuration(&text).unwrap_err();
        assert!(found == line && problem.contains(cause), "{text}: {found}: {problem}");
    }
    assert_eq!(parse_configuration("- ID: 1\n  Address: a:1").unwrap()[0].role, Role::Voter);
}

#[test]
fn a_server_does_not_take_the_id_0_from_its_own_file() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("info.yaml");
    for text in [GO_INFO.replace("ID", "id"), GO_INFO.replace("3297041220608546238", "0"), GO_CLUSTER.into()]
    {
        fs::write(&path, &text).unwrap();
        assert!(read_server(&path).is_err(), "{text}");
    }
}

#[test]
fn wrong_content_is_refused_with_its_line() {
    for (text, line) in [
        ("blah", 1),
        ("- ID: 1\n  Role: 0\n", 1),
        ("- ID: 1\n- ID: 2\n  Address: a:1\n", 1),
        ("- Address: a:1\n  ID: -1\n", 2),
        ("- Address: a:1\n  ID: 010\n", 2),
        ("- Address: a:1\n  ID: 3.297041220608546e18\n", 2),
        ("- ID: 1\n  Address: 'a':1\n", 2),
        ("- ID: 1\n  Address: &first a:1\n", 2),
        ("[{ID: 1, Address: a:1}\n{ID: 2}]", 2),
        ("[{ID: 1, Address: a:1},\n", 2),
        ("- Address: a:1\n  ID: 18446744073709551616\n", 2),
        ("- Address: a:1\n  Role: 3\n", 2),
        ("- Address: 'a:1\n", 1),
        ("- Address: \"a\\n\"\n", 1),
        ("- ID: 1\n  Address: a\tb:1\n", 2),
        ("{ID: 1}", 1),
    ] {
        assert_eq!(parse_servers(text).unwrap_err().0, line, "{text:?}");
    }
}

#[test]
fn every_printable_address_survives_and_no_other_damages_the_file() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("cluster.yaml");
    let texts =
        ["10:20", "it's:1", "@dqlite-1", "a b:1", "node-1.example:9", "-x:1", "# y:1", "ü:1", ":", "1"];
    let server = |address: &&str| Server { id: 1, address: (*address).into(), role: Role::Standby };
    let written: Vec<Server> = texts.iter().map(server).collect();
    let strange = ["a:1\n- ID: 9", "", "\0"].iter().map(server);
    write_servers(&path, &written.iter().cloned().chain(strange).collect::<Vec<_>>()).unwrap();
    assert_eq!(read_servers(&path).unwrap().unwrap(), written);
}
