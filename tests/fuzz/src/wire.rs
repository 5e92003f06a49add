//! Bytes from clients and other servers: what can be decoded is encoded again to a message with the same
//! meaning.

use bytes::{Buf, Bytes, BytesMut};
use dqlite::internals::db::check_command;
use dqlite::internals::raft::message::{Message, SnapshotData};
use dqlite::internals::wire::files::{FilesDecoder, FilesPart};
use dqlite::internals::wire::frame::{FrameHeader, HEADER_SIZE};
use dqlite::internals::wire::handshake::{self, Protocol};
use dqlite::internals::wire::raft;
use dqlite::internals::wire::raft_decoder::{Decoded, MessageDecoder};
use dqlite::internals::wire::request::Request;
use dqlite::internals::wire::response::{ClusterFormat, Response};
use dqlite::internals::wire::rows::RowsStep;
use std::io::Read;

/// Takes the next frame with its complete body.
fn next_frame(bytes: &mut Bytes) -> Option<(FrameHeader, Bytes)> {
    let header = FrameHeader::decode(*bytes.first_chunk::<HEADER_SIZE>()?);
    bytes.advance(HEADER_SIZE);
    let size = usize::try_from(header.body_size()).ok().filter(|size| *size <= bytes.len())?;
    Some((header, bytes.split_to(size)))
}

/// Connection of a client: the version of the protocol and requests.
pub fn requests(bytes: &[u8]) {
    let mut bytes = Bytes::copy_from_slice(bytes);
    let Some(word) = bytes.first_chunk::<{ handshake::SIZE }>() else { return };
    let _ = Protocol::decode(*word).map(|protocol| assert_eq!(protocol.encode(), *word));
    bytes.advance(handshake::SIZE);
    while let Some((header, body)) = next_frame(&mut bytes) {
        let _ = header.request_size();
        match Request::decode(header, body) {
            Ok(request) => assert_lasts(&request),
            Err(error) => drop((error.to_string(), error.failure())),
        }
    }
}

/// Checks that another encoding changes no request. Parameters that a client may not send cannot be encoded.
fn assert_lasts(request: &Request) {
    let mut first = BytesMut::new();
    let mut second = BytesMut::new();
    if request.encode(&mut first).is_err() {
        return;
    }
    let (header, body) = next_frame(&mut first.clone().freeze()).expect("a complete frame");
    let again = Request::decode(header, body).expect("an encoded request can be decoded");
    again.encode(&mut second).expect("a request can be encoded twice");
    assert_eq!(first, second, "{request:?}");
}

/// Responses, as a client receives them.
pub fn responses(bytes: &[u8]) {
    let mut bytes = Bytes::copy_from_slice(bytes);
    while let Some((header, body)) = next_frame(&mut bytes) {
        for format in [ClusterFormat::V0, ClusterFormat::V1] {
            if let Ok(Response::Rows(mut rows)) = Response::decode(header, body.clone(), format) {
                let _ = rows.size();
                let _ = rows.end();
                let mut row = Vec::new();
                while let Ok(RowsStep::Row) = rows.step(&mut row) {
                    assert_eq!(row.len(), rows.columns.len());
                    row.clear();
                }
            }
        }
        if let Some(mut decoder) = FilesDecoder::new(header) {
            let mut received = BytesMut::from(&body[..]);
            while let Ok(part) = decoder.next(&mut received) {
                if matches!(part, FilesPart::End | FilesPart::Incomplete) {
                    break;
                }
            }
        }
    }
}

/// Messages of another server.
pub fn messages(bytes: &[u8]) {
    let mut decoder = MessageDecoder::new(BytesMut::from(bytes));
    while let Ok(Some(decoded)) = decoder.next_message() {
        let message = match decoded {
            Decoded::Message(message) => message,
            Decoded::Snapshot(head) => {
                let payload = decoder.take(head.payload_size());
                if payload.len() as u64 != head.payload_size() {
                    return;
                }
                head.complete_with_snapshot(SnapshotData::new(payload.freeze()))
            }
        };
        if let Message::AppendEntries(append) = &message {
            append.entries.iter().for_each(|entry| drop(check_command(&entry.payload)));
        }
        let first = bytes_of(message);
        let mut again = MessageDecoder::new(BytesMut::from(&first[..]));
        match again.next_message() {
            Ok(Some(Decoded::Message(message))) => assert_eq!(first, bytes_of(message)),
            Ok(Some(Decoded::Snapshot(_))) => {}
            other => panic!("an encoded message cannot be decoded: {other:?}"),
        }
    }
}

fn bytes_of(message: Message) -> Vec<u8> {
    let encoded = raft::encode(message);
    let parts = std::iter::once(&encoded.head).chain(&encoded.payloads);
    let mut bytes: Vec<u8> = parts.flatten().copied().collect();
    if let Some(snapshot) = encoded.snapshot {
        snapshot.open().unwrap().read_to_end(&mut bytes).unwrap();
    }
    bytes
}
