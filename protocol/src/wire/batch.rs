//! Encodes and decodes batches: requests with a list of SQL statements, each with its own parameters and
//! results.
//!
//! With one request for each statement, a transaction holds the database's write lock during several round
//! trips. With BEGIN and COMMIT in a batch, the whole transaction takes one round trip.
//!
//! Every message of the client protocol is a *frame*: a header followed by a body. A batch is a variant of
//! EXEC_SQL, the ordinary request for executing SQL text. The header has a field `schema`, which selects the
//! layout of the body, and the value 128 marks a batch. A client may send a batch only if the server has
//! reported that it supports batches
//! ([`ProtocolOptions::runs_batches`](super::options::ProtocolOptions::runs_batches)).
//!
//! ```text
//!            name        type   body
//! request    EXEC_SQL       8   u64 database id, u64 n, n x { u64 changes, text sql, blob parameters }
//! response   RESULTS      170   the frames of all statements, in order
//! response   FAILED_AT    171   u64 position of the failed statement, counted from 0
//! ```
//!
//! `parameters` holds the values of the statement's parameters, encoded as [`Schema::V1`]. `changes` is the
//! number of rows that the client expects the statement to change, or 2^64-1 for any number. The statement
//! fails if it changes a different number of rows.
//!
//! If all statements succeed, the response is RESULTS. Its body contains complete frames, with their headers.
//! A statement that has result columns contributes ROWS frames, which carry its rows. Every statement then
//! contributes one RESULT frame, which carries the last row id and the number of changed rows.
//!
//! The first failure ends the request, and rolls back a transaction that began in the batch. The server then
//! sends FAILED_AT, which identifies the statement, followed by FAILURE, the usual error response.

use bytes::{BufMut, Bytes, BytesMut};

use super::frame::{self, FrameHeader, HEADER_SIZE, TooLarge};
use super::request::{EncodeError, RequestType};
use super::response::{self, ClusterFormat, ExecResult, Response, ResponseError, ResponseType};
use super::rows::ReceivedRows;
use super::tuple::{self, Schema, WireParams, WireValue};
use crate::codec::{Reader, Truncated, Writer};

/// Value of the header field `schema` that turns EXEC_SQL into a batch. C dqlite numbers its own schemas
/// upwards from 0, so a clash is unlikely.
pub const BATCH_SCHEMA: u8 = 128;
const ANY_CHANGES: u64 = u64::MAX;

/// One statement of a batch.
#[derive(Debug, Clone)]
pub struct BatchStatement {
    /// SQL text of one statement.
    pub sql: Bytes,
    /// Values of the statement's parameters.
    pub params: WireParams,
    /// Number of rows that the statement must change, or `None` for any number.
    pub expected_changes: Option<u64>,
}

/// The body of a batch request, as an iterator over its statements. The statements are decoded one at a time,
/// because a list of them would need several times the memory of the request.
#[derive(Debug, Clone)]
pub struct BatchRequest {
    /// Database id.
    pub db: u64,
    remaining: u64,
    body: Reader,
}

impl BatchRequest {
    /// Builds a batch of these statements for the database with id 0.
    pub fn of(statements: &[BatchStatement]) -> BatchRequest {
        let mut body = BytesMut::new();
        for BatchStatement { sql, params, expected_changes } in statements {
            put_statement(&mut body, sql, *expected_changes, |out| params.encode(Schema::V1, out))
                .expect("a decoded tuple fits schema 1");
        }
        BatchRequest { db: 0, remaining: statements.len() as u64, body: Reader::new(body.freeze()) }
    }

    /// Decodes the start of the body, and checks that all announced statements are present.
    pub(super) fn decode(body: &mut Reader) -> Result<BatchRequest, Truncated> {
        let batch = BatchRequest { db: body.u64()?, remaining: body.u64()?, body: body.clone() };
        (0..batch.remaining).try_for_each(|_| decode_statement(body).map(drop))?;
        Ok(batch)
    }

    pub(super) fn encode_body(&self, out: &mut BytesMut) {
        out.put_u64_le(self.db);
        out.put_u64_le(self.remaining);
        out.put_slice(self.body.rest());
    }
}

impl Iterator for BatchRequest {
    type Item = BatchStatement;

    fn next(&mut self) -> Option<BatchStatement> {
        self.remaining = self.remaining.checked_sub(1)?;
        decode_statement(&mut self.body).ok()
    }
}

fn decode_statement(body: &mut Reader) -> Result<BatchStatement, Truncated> {
    let expected_changes = Some(body.u64()?).filter(|changes| *changes != ANY_CHANGES);
    let sql = body.text()?;
    let params = WireParams::decode(Schema::V1, &mut Reader::new(body.blob()?))?;
    Ok(BatchStatement { sql, params, expected_changes })
}

fn put_statement<E>(
    out: &mut BytesMut,
    sql: &[u8],
    expected_changes: Option<u64>,
    params: impl FnOnce(&mut BytesMut) -> Result<(), E>,
) -> Result<(), E> {
    out.put_u64_le(expected_changes.map_or(ANY_CHANGES, |changes| changes.min(ANY_CHANGES - 1)));
    out.put_text(sql);
    out.put_u64_le(0);
    let start = out.len();
    params(out)?;
    let size = (out.len() - start) as u64;
    out[start - size_of::<u64>()..start].copy_from_slice(&size.to_le_bytes());
    Ok(())
}

/// Appends a batch request to `out`. Each statement is given as its SQL text, its parameters, and the number
/// of rows that it must change. Leaves `out` unchanged after an error.
pub fn encode_request<'a, P>(
    statements: impl ExactSizeIterator<Item = (&'a str, P, Option<u64>)>,
    out: &mut BytesMut,
) -> Result<(), EncodeError>
where
    P: ExactSizeIterator<Item = WireValue<&'a [u8]>> + Clone,
{
    super::request::encode(RequestType::ExecSql, BATCH_SCHEMA, out, |out| {
        out.put_u64_le(0);
        out.put_u64_le(statements.len() as u64);
        for (sql, params, changes) in statements {
            put_statement(out, sql.as_bytes(), changes, |out| tuple::encode_params(Schema::V1, params, out))?;
        }
        Ok(())
    })
}

/// Starts a RESULTS frame in `out`, and returns its offset for [`end_results`].
pub fn begin_results(out: &mut BytesMut) -> usize {
    frame::begin(out)
}

/// Completes a RESULTS frame, after the caller has appended the frames of the last statement.
pub fn end_results(out: &mut BytesMut, start: usize) -> Result<(), TooLarge> {
    frame::end(out, start, ResponseType::Results as u8, 0)
}

/// Appends FAILED_AT for the statement at `position`, counted from 0.
pub fn failed_at(out: &mut BytesMut, position: u64) {
    response::put(out, ResponseType::FailedAt, 0, |out| out.put_u64_le(position));
}

/// Result of one statement in RESULTS.
#[derive(Debug, Clone)]
pub struct StatementResult {
    /// The ROWS frames of the statement. Empty if the statement has no columns.
    pub rows: Vec<ReceivedRows>,
    /// The connection's last insert id and number of changed rows after the statement.
    pub counters: ExecResult,
}

pub(super) fn decode_results(body: &mut Reader) -> Result<Vec<StatementResult>, ResponseError> {
    let mut results = Vec::new();
    let mut rows = Vec::new();
    while body.remaining() > 0 || !rows.is_empty() {
        let header = FrameHeader::decode(body.u64()?.to_le_bytes());
        let truncated = Truncated { offset: body.offset() - HEADER_SIZE };
        let frame = body.take(usize::try_from(header.body_size()).map_err(|_| truncated)?)?;
        match ResponseType::from_u8(header.kind) {
            Some(ResponseType::Rows) => rows.push(ReceivedRows::decode(Reader::new(frame))?),
            Some(ResponseType::Result) => {
                let Response::Result(counters) = Response::decode(header, frame, ClusterFormat::V1)? else {
                    unreachable!("the header has this type");
                };
                results.push(StatementResult { rows: std::mem::take(&mut rows), counters });
            }
            _ => return Err(ResponseError::UnknownType { kind: header.kind }),
        }
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::request::Request;

    #[test]
    fn a_batch_is_read_back_and_every_shorter_body_is_an_error() {
        let values = [WireValue::Integer(7), WireValue::Text(&b"seven"[..])];
        let statements = [("BEGIN", &values[..0], None), ("UPDATE t SET a = ?, b = ?", &values[..], Some(1))];
        let mut out = BytesMut::new();
        let encoded =
            statements.iter().map(|(sql, params, changes)| (*sql, params.iter().copied(), *changes));
        encode_request(encoded, &mut out).unwrap();
        let header = FrameHeader::decode(*out.first_chunk().unwrap());
        let body = out.clone().freeze().split_off(HEADER_SIZE);
        for size in 0..body.len() {
            assert!(Request::decode(header, body.slice(..size)).is_err(), "{size}");
        }
        let Ok(Request::Batch(batch)) = Request::decode(header, body) else { panic!("no batch") };
        let decoded: Vec<_> = batch.collect();
        let shape: Vec<_> = decoded.iter().map(|each| (each.params.len(), each.expected_changes)).collect();
        assert_eq!(shape, [(0, None), (2, Some(1))]);
        let mut again = BytesMut::new();
        Request::Batch(BatchRequest::of(&decoded)).encode(&mut again).unwrap();
        assert_eq!(again, out);
    }
}
