use super::*;
use crate::raft::{ConfiguredServer, RaftRole, ServerId, Term};
use crate::store::fs::Disk;
use std::fs;

struct Content(Vec<u8>, u64);

impl SnapshotContent for Content {
    fn size(&self) -> u64 {
        self.1
    }
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0.chunks(1000).try_for_each(|piece| out.write_all(piece))
    }
}

fn content(len: usize) -> Content {
    let bytes = (0..len).map(|i| (i / 7 % 251) as u8).collect();
    Content(bytes, len as u64)
}

const NAME: SnapshotName = SnapshotName { term: Term(1), index: Index(448), timestamp_ms: 2_902_600 };

fn point() -> SnapshotPoint {
    let server =
        ConfiguredServer { id: ServerId(1), address: "127.0.0.1:22013".into(), role: RaftRole::Voter };
    SnapshotPoint {
        index: NAME.index,
        term: NAME.term,
        configuration: Configuration { servers: vec![server] },
        configuration_index: Index(1),
    }
}

/// Returns the `.meta` file of the fixture v1_18_6-snapshot-lz4, whose configuration is padded with zeros.
fn golden_meta() -> Vec<u8> {
    let mut out = vec![1, 0, 0, 0, 0, 0, 0, 0, 0xca, 0xc0, 0x1b, 0x83, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
    out.extend([40, 0, 0, 0, 0, 0, 0, 0]);
    out.extend(point().configuration.encode());
    out
}

fn write(dir: &Path, content: &Content, compression: Compression) -> Result<(), String> {
    let fs: Arc<dyn Fs> = Arc::new(Disk);
    let cancelled = Arc::default();
    let target =
        SnapshotTarget { fs: &fs, dir, name: NAME, names: &Default::default(), cancelled: &cancelled };
    target.write(&point(), content, compression).map_err(|e| e.to_string())
}

/// Reads the whole content of a snapshot file.
fn decode_content(stored: Vec<u8>) -> Result<Vec<u8>, String> {
    let size = stored.len() as u64;
    let file = Arc::new(stored);
    let read = || {
        let content = StoredContent::of("file".into(), file, size)?;
        let mut bytes = Vec::new();
        content.open()?.read_to_end(&mut bytes)?;
        assert_eq!(bytes.len() as u64, content.size());
        io::Result::Ok(bytes)
    };
    read().map_err(|e| e.to_string())
}

fn written(compression: Compression, content: &Content) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), content, compression).unwrap();
    dir
}

#[test]
fn a_stop_ends_a_snapshot_within_a_block_however_well_it_compresses() {
    let dir = tempfile::tempdir().unwrap();
    let fs: Arc<dyn Fs> = Arc::new(Disk);
    let cancelled = Arc::<AtomicBool>::default();
    let sink = SyncingWriter::create(&fs, &dir.path().join("content"), &cancelled).unwrap();
    let mut content = ContentWriter::new(sink, Compression::Lz4, 1 << 30);
    content.write_all(&vec![0; 128 << 10]).unwrap();
    cancelled.store(true, Ordering::Relaxed);
    assert_eq!(content.write_all(&vec![0; 128 << 10]).unwrap_err().to_string(), "the node stops");
}

#[test]
fn the_metadata_is_that_of_the_c_library() {
    assert_eq!(encode_meta(&point()), golden_meta());
    assert_eq!(decode_meta(NAME, golden_meta().into()), Ok(point()));
    let longer = [golden_meta(), vec![1, 2, 3]].concat();
    assert_eq!(decode_meta(NAME, longer.into()), Ok(point()));
}

#[test]
fn every_prefix_and_every_flipped_byte_of_the_metadata_is_an_error() {
    let golden = golden_meta();
    for len in 0..golden.len() {
        assert!(decode_meta(NAME, Bytes::copy_from_slice(&golden[..len])).is_err(), "{len} bytes");
    }
    for byte in 0..golden.len() {
        let mut bytes = golden.clone();
        bytes[byte] ^= 0x10;
        assert!(decode_meta(NAME, bytes.into()).is_err(), "byte {byte}");
    }
}

#[test]
fn content_is_read_back_with_and_without_compression() {
    for compression in [Compression::Lz4, Compression::Off] {
        for len in [0, 8, 65_536, 65_537, 3_000_000] {
            let content = content(len);
            let dir = written(compression, &content);
            let found = open(&Disk, dir.path(), NAME).unwrap();
            assert_eq!(found.point, point());
            assert_eq!(found.content.size(), len as u64);
            let mut bytes = Vec::new();
            found.content.open().unwrap().read_to_end(&mut bytes).unwrap();
            assert!(bytes == content.0, "{len} bytes, {compression:?}");
            let names: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
            assert_eq!(names.len(), 2, "no temporary file stays");
        }
    }
}

#[test]
fn the_frame_has_the_settings_of_the_c_library() {
    let dir = written(Compression::Lz4, &content(200_000));
    let frame = fs::read(dir.path().join(NAME.to_string())).unwrap();
    assert_eq!(frame[..6], [0x04, 0x22, 0x4d, 0x18, 0x4c, 0x40]);
    assert_eq!(frame[6..14], 200_000u64.to_le_bytes());
}

#[test]
fn every_prefix_and_every_flipped_byte_of_a_frame_is_an_error() {
    let dir = written(Compression::Lz4, &content(2000));
    let frame = fs::read(dir.path().join(NAME.to_string())).unwrap();
    for len in LZ4_MAGIC.len()..frame.len() {
        assert!(decode_content(frame[..len].to_vec()).is_err(), "{len} bytes");
    }
    for byte in LZ4_MAGIC.len()..frame.len() {
        let mut bytes = frame.clone();
        bytes[byte] ^= 0x10;
        assert!(decode_content(bytes).is_err(), "byte {byte}");
    }
}

#[test]
fn a_frame_that_announces_more_than_it_can_hold_allocates_nothing() {
    let dir = written(Compression::Lz4, &content(2000));
    let mut frame = fs::read(dir.path().join(NAME.to_string())).unwrap();
    frame[6..14].copy_from_slice(&u64::MAX.to_le_bytes());
    assert!(decode_content(frame).unwrap_err().contains("more than it can hold"));
}

#[test]
fn a_frame_that_does_not_announce_its_size_is_counted() {
    let plain = content(300_000).0;
    let mut encoder = FrameEncoder::with_frame_info(FrameInfo::new().content_checksum(true), Vec::new());
    encoder.write_all(&plain).unwrap();
    let frame = encoder.finish().unwrap();
    assert!(decode_content(frame.clone()).unwrap() == plain);
    assert!(decode_content(frame[..frame.len() - 1].to_vec()).is_err());
}

#[test]
fn a_snapshot_stays_readable_when_its_name_is_taken_away() {
    for compression in [Compression::Lz4, Compression::Off] {
        let content = content(300_000);
        let dir = written(compression, &content);
        let found = open(&Disk, dir.path(), NAME).unwrap().content;
        let mut begun = found.open().unwrap();
        begun.read_exact(&mut [0; 1000]).unwrap();
        fs::remove_file(dir.path().join(NAME.to_string())).unwrap();
        for (mut reader, from) in [(begun, 1000), (found.open().unwrap(), 0)] {
            let mut bytes = Vec::new();
            reader.read_to_end(&mut bytes).unwrap();
            assert!(bytes == content.0[from..], "{compression:?}");
        }
    }
}

#[test]
fn content_of_another_size_than_announced_fails_and_leaves_nothing() {
    for compression in [Compression::Lz4, Compression::Off] {
        let dir = tempfile::tempdir().unwrap();
        let mut content = content(2000);
        content.1 = 2001;
        let error = write(dir.path(), &content, compression).unwrap_err();
        assert!(error.contains("snapshot-1-448-2902600"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}

#[test]
fn a_configuration_may_have_any_size_from_one_byte_to_the_limit() {
    let error = |size: u64| {
        let header = [META_FORMAT, 0, 1, size].map(u64::to_le_bytes).concat();
        decode_meta(NAME, header.into()).unwrap_err()
    };
    for size in [0, CONFIGURATION_SIZE_MAX + 1, u64::MAX] {
        assert_eq!(error(size), format!("configuration of {size} bytes"));
    }
    for size in [1, CONFIGURATION_SIZE_MAX] {
        assert_eq!(error(size), format!("short read: 32 bytes instead of {}", 32 + size));
    }
}

#[test]
fn a_file_that_has_changed_its_size_since_it_was_opened_is_an_error() {
    for size in [9, 11] {
        let content = StoredContent::of("file".into(), Arc::new(vec![7_u8; 10]), size).unwrap();
        let error = content.open().unwrap().read_to_end(&mut Vec::new()).unwrap_err();
        assert_eq!(error.to_string(), format!("read file: 10 bytes of content instead of {size}"));
    }
}

#[test]
fn a_read_into_an_empty_buffer_is_not_the_end_of_the_file() {
    let content = StoredContent::of("file".into(), Arc::new(vec![7_u8; 10]), 10).unwrap();
    assert_eq!(content.open().unwrap().read(&mut []).unwrap(), 0);
    assert_eq!(Complete(content.stored()).read(&mut []).unwrap(), 0);
}

/// File that records which bytes were evicted since its last sync.
struct Evictions(Arc<Mutex<Vec<(u64, u64)>>>);

impl WritableFile for Evictions {
    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Ok(())
    }
    fn evict(&self, offset: u64, size: u64) {
        self.0.lock().push((offset, size));
    }
    fn allocate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
    fn set_len(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
    fn sync_data(&self) -> io::Result<()> {
        self.sync()
    }
    fn sync(&self) -> io::Result<()> {
        self.0.lock().clear();
        Ok(())
    }
}

#[test]
fn a_durable_file_leaves_the_page_cache_unless_it_is_read_soon() {
    let dir = tempfile::tempdir().unwrap();
    let fs: Arc<dyn Fs> = Arc::new(Disk);
    for (stays_cached, expected) in [(false, vec![(0, 10)]), (true, Vec::new())] {
        let evicted = Arc::new(Mutex::new(Vec::new()));
        let created = SyncingWriter::create(&fs, &dir.path().join("file"), &Arc::default()).unwrap();
        let mut sink =
            SyncingWriter { file: Box::new(Evictions(Arc::clone(&evicted))), stays_cached, ..created };
        sink.write_all(&[7; 10]).unwrap();
        sink.finish().unwrap();
        assert_eq!(*evicted.lock(), expected);
    }
}

#[test]
fn a_large_snapshot_is_checked_to_its_last_byte_although_another_thread_reads_it() {
    let content = content(READ_AHEAD_FROM as usize);
    for compression in [Compression::Lz4, Compression::Off] {
        let dir = written(compression, &content);
        let read_all = || {
            let mut bytes = Vec::new();
            read(&Disk, dir.path(), NAME, |from| from.read_to_end(&mut bytes).map_err(|e| e.to_string()))?;
            Ok::<_, String>(bytes)
        };
        assert!(read_all().unwrap() == content.0);
        let path = dir.path().join(NAME.to_string());
        let mut stored = fs::read(&path).unwrap();
        *stored.last_mut().unwrap() ^= 1;
        fs::write(&path, stored).unwrap();
        let error = read_all().map(drop).unwrap_err();
        assert!(error.contains(&NAME.to_string()) && error.to_lowercase().contains("checksum"), "{error}");
    }
}
