//! Encodes and decodes the messages of dqlite's client protocol. This module uses no sockets, no clock and no
//! SQL.
//!
//! ```text
//! client -> server   u64 protocol version, then request frames
//! server -> client   one response frame per request, or a series of ROWS frames for a query
//! frame              header (8 bytes, `frame::FrameHeader`), body (whole 8-byte words)
//! ```
//!
//! The protocol is that of [C dqlite], Canonical's original implementation. So our clients work with its
//! servers, and its clients work with our servers.
//!
//! Our extensions add no request types, because early releases of C dqlite may never reply to an unknown
//! type. Instead they reuse the request CLUSTER, which normally lists the servers, with special values in its
//! `format` field. A server without the extension replies with a failure or with the list of servers, from
//! which the client learns that the extension is missing.
//!
//! Texts, SQL and blobs are byte strings and need not be valid UTF-8, because neither SQLite nor C dqlite
//! checks this. Decoded values are slices of the received frame.
//!
//! | modules | content |
//! |---|---|
//! | [`handshake`], [`frame`] | the protocol version, and the frame header |
//! | [`request`], [`response`] | all requests and responses; begin here |
//! | [`mod@tuple`], [`rows`], [`files`] | SQL values, query results, database dumps |
//! | [`role`] | whether a server votes, only replicates the log, or does neither |
//! | [`failure`], [`result_code`] | error codes and texts |
//! | [`rights`], [`access`], [`permission`] | access rights, and which request needs which right |
//! | [`options`] | extension: negotiation of optional features |
//! | [`batch`] | extension: several statements in one request |
//! | [`outcome`] | extension: finding out whether an unanswered request was committed |
//! | [`reads`] | extension: reading from followers |
//! | [`changes`] | extension: streaming the committed transactions of a database, for example to a backup |
//! | [`members`], [`address_change`] | extensions: the cluster's id, and address changes of servers |
//! | [`pages`] | extension: reading and committing database pages, for clients that run their own SQLite |
//! | [`commit_parts`] | extension: splitting a large commit of pages into several requests |
//! | [`keep`] | extension: asking a server to retain old pages that a long transaction still reads |
//! | [`token`] | optional request field: a fencing token, so that the leader can refuse stale writers |
//! | [`program`] | optional request field: the client's process name |
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

pub mod access;
pub mod address_change;
pub mod batch;
pub mod changes;
pub mod commit_parts;
pub mod failure;
pub mod files;
pub mod frame;
pub mod handshake;
pub mod keep;
pub mod members;
pub mod options;
pub mod outcome;
pub mod pages;
pub mod permission;
pub mod program;
pub mod reads;
pub mod request;
pub mod response;
pub mod result_code;
pub mod rights;
pub mod role;
pub mod rows;
pub mod token;
pub mod tuple;
