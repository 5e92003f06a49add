//! Files that a node or a program finds at its start.

use crc_fast::{CrcAlgorithm, Digest};
use dqlite::internals::db::Snapshot;
use dqlite::internals::member::server::files::ManagedServerFiles;
use dqlite::internals::store::{AutoRecovery, DataDirectory, DirectoryInspection, LoadedState, RepairPlan};
use dqlite::{ServerStore, YamlStore};
use std::path::Path;
use tempfile::TempDir;

/// Files of an input; more make no difference.
const FILES_MAX: usize = 8;

/// Creates a directory. `run.sh` chooses a place in memory for it.
pub fn directory() -> TempDir {
    tempfile::tempdir().unwrap()
}

/// Files of an input: `u8 length, name | u32 length, content`, repeated.
fn unpack(mut bytes: &[u8]) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    while let Some((size, rest)) = bytes.split_first() {
        let Some((name, rest)) = rest.split_at_checked(usize::from(*size)) else { break };
        let Some((size, rest)) = rest.split_first_chunk() else { break };
        let (content, rest) = rest.split_at(rest.len().min(u32::from_le_bytes(*size) as usize));
        let is_name = |name: &&str| !name.is_empty() && !name.contains(['/', '\0']) && !name.starts_with('.');
        if let Some(name) = std::str::from_utf8(name).ok().filter(is_name) {
            files.push((name.to_owned(), content.to_vec()));
        }
        if files.len() == FILES_MAX {
            break;
        }
        bytes = rest;
    }
    files
}

fn crc(bytes: &[u8]) -> [u8; 4] {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Cksum);
    digest.update(bytes);
    (!(digest.finalize() as u32)).to_le_bytes()
}

fn word(bytes: &[u8], at: usize) -> Option<usize> {
    bytes.get(at..)?.first_chunk().map(|word| u32::from_le_bytes(*word) as usize)
}

/// Corrects the checksums of a segment: a change after a wrong one is never looked at. Returns `None` at the
/// end of what has the form of a batch.
fn correct_segment(content: &mut [u8]) -> Option<()> {
    let mut begin = 8;
    loop {
        let headers = begin + 16;
        let count = word(content, begin + 8)?;
        let data =
            headers.checked_add(count.checked_mul(16)?).filter(|data| count > 0 && *data <= content.len())?;
        let sizes = (0..count).map(|entry| word(content, headers + entry * 16 + 12).unwrap_or_default());
        let end = data + sizes.sum::<usize>();
        let head = crc(content.get(begin + 8..data)?);
        let data = crc(content.get(data..end)?);
        content[begin..begin + 4].copy_from_slice(&head);
        content[begin + 4..begin + 8].copy_from_slice(&data);
        begin = end;
    }
}

fn load(directory: &Path) -> Option<LoadedState> {
    DataDirectory::open(directory).ok()?.lock().ok()?.load(AutoRecovery::On).ok()
}

/// Repairs a directory. Afterwards a start loses nothing and keeps what the plan has announced, or no further
/// repair is possible.
fn repair(directory: &Path) {
    let Ok(plan) = RepairPlan::plan(directory) else { return };
    let announced = plan.last_index;
    let steps = plan.steps.clone();
    plan.run().unwrap_or_else(|error| panic!("{error} in {steps:?}"));
    match DirectoryInspection::of(directory).unwrap().contents {
        Ok(contents) => {
            assert!(!contents.is_lossy(), "{:?} after {steps:?}", contents.notes);
            assert_eq!(contents.last_index, announced, "after {steps:?}");
        }
        Err(error) => assert!(RepairPlan::plan(directory).is_err(), "{error} after {steps:?}"),
    }
}

/// Data directory. The lowest bit of the first byte asks for correct checksums, and the next one for a repair
/// before the start.
pub fn data_directory(bytes: &[u8]) {
    let Some((options, bytes)) = bytes.split_first() else { return };
    let corrects = options & 1 != 0;
    let repairs = options & 2 != 0;
    let directory = directory();
    for (name, mut content) in unpack(bytes) {
        if corrects && name.ends_with(".meta") && content.len() > 16 {
            let sum = crc(&content[16..]);
            content[8..12].copy_from_slice(&sum);
        } else if corrects {
            correct_segment(&mut content);
        }
        std::fs::write(directory.path().join(name), content).unwrap();
    }
    if repairs {
        repair(directory.path());
    }
    let inspection = DirectoryInspection::of(directory.path());
    let Some(first) = load(directory.path()) else { return };
    // The inspection also reads the configurations, which a start does after it has loaded the directory.
    if let Ok(expected) = inspection.unwrap().contents {
        let loaded = (first.first_index, first.next_index().0);
        assert_eq!((expected.first_index, expected.last_index.0 + 1), loaded);
    }
    if let Some(snapshot) = &first.snapshot {
        let _ = Snapshot::read_from(&mut &snapshot.content[..]).map(|snapshot| snapshot.check());
    }
    let second = load(directory.path()).expect("a directory that was loaded can be loaded again");
    assert_eq!((second.term, second.voted_for), (first.term, first.voted_for));
    assert_eq!((second.first_index, &second.entries), (first.first_index, &first.entries));
}

/// Files with addresses of servers: `cluster.yaml` of the client, and those of `dqlite_server`.
pub fn server_lists(bytes: &[u8]) {
    let directory = directory();
    let path = directory.path().join("cluster.yaml");
    std::fs::write(&path, bytes).unwrap();
    let store = YamlStore::new(path);
    if let Ok(mut servers) = store.load()
        && store.save(&servers).is_ok()
    {
        // No file can contain such an address, so it is left out.
        servers.retain(|server| !server.address.chars().any(char::is_control));
        assert_eq!(store.load().unwrap(), servers);
    }
    for name in ["server-info", "node-store"] {
        std::fs::write(directory.path().join(name), bytes).unwrap();
    }
    let files = ManagedServerFiles::new(directory.path());
    let _ = files.server_info();
    if let Ok(Some(servers)) = files.node_store()
        && files.write_node_store(&servers).is_ok()
    {
        assert_eq!(files.node_store().unwrap(), Some(servers));
    }
}
