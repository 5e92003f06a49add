//! Deletes a database on behalf of a holder of `dqlite run --lock`, unless that holder has lost its lock.
//!
//! Only SQL can delete a database, and SQL requests carry no fencing token. Checking the token on another
//! connection would leave a race: the machine could freeze after the check, and delete the database long
//! after a successor has started.
//!
//! So the SQL is sent on a connection that has presented the token in a LOCK request. The leader registers
//! such a connection, even if it does not grant the lock, and closes it before a successor starts
//! (`src/db/fencing.rs`). A deletion that arrives later is therefore never executed.

use bytes::Bytes;

use super::PageSession;
use crate::pages::call::PageCall;
use crate::pages::channel::{PageChannel, until};
use crate::pages::error::{BUSY, Error, IOERR_WRITE, UNKNOWN};
use crate::pages::now;
use crate::values::RoundTripError;
use crate::wire::failure::{DATABASE_LOCKED, FENCED, VERSION_OLD};
use crate::wire::pages::{Operation, Version, Wants};
use crate::wire::request::{Request, Sql};
use crate::wire::tuple::{Schema, WireParams};

/// Time in microseconds for which one attempt waits for another writer.
const WRITER_WAIT_US: u64 = 100_000;

impl PageSession {
    /// Deletes the database from the cluster. Fails if the session's fencing token belongs to a former
    /// holder. No transaction may be open.
    pub fn delete_database(&self) -> Result<(), Error> {
        let not_deleted = |reason: String| self.error(IOERR_WRITE, format_args!("not deleted: {reason}"));
        let mut call = PageCall::new(&self.database, None, self.options.timeout);
        let mut channel = loop {
            match self.prepare_deletion(&mut call) {
                Ok(channel) => break channel,
                Err(error) if error.says(FENCED) => return Err(not_deleted(self.fenced_reason())),
                Err(RoundTripError::Refused(error))
                    if error.code & 0xff != BUSY && !error.ends_connection() =>
                {
                    return Err(not_deleted(error.message));
                }
                Err(error) => {
                    call.retry_after(error).map_err(|last| not_deleted(self.failures.unavailable(&last)))?
                }
            }
        };
        match channel.call(&exec("COMMIT"), &mut until(now() + self.options.timeout)) {
            Ok(_) => Ok(()),
            Err(RoundTripError::Refused(error)) if !error.ends_connection() => {
                Err(not_deleted(error.message))
            }
            Err(error) => Err(self.error(
                UNKNOWN,
                format_args!("it may have been deleted, and `dqlite database list` tells: {error}"),
            )),
        }
    }

    /// Returns a registered connection to the leader, with a deletion that lacks only its COMMIT.
    fn prepare_deletion(&self, call: &mut PageCall) -> Result<PageChannel, RoundTripError> {
        let request = |operation| self.database.request_for(self.token.as_ref(), operation, Wants::default());
        let lock = |wait_us| request(Operation::Lock { held: Version::NONE, wait_us });
        call.attempt(|channel, wait| channel.send_for(self.program, &lock(WRITER_WAIT_US), wait))?;
        let mut channel = call.take_channel().expect("a successful attempt keeps its channel");
        let wait = &mut until(now() + self.options.timeout);
        let name = Bytes::copy_from_slice(self.database.name());
        channel.call(&request(Operation::Unlock), wait)?;
        channel.call(&Request::Open { name, flags: 0, vfs: Bytes::new() }, wait)?;
        channel.call(&exec("BEGIN IMMEDIATE"), wait)?;
        // A node that has lost and regained the leadership since the first LOCK has dropped the registration,
        // so register again. From here on, such a loss also ends the transaction.
        match channel.call(&lock(0), wait) {
            Err(error) if !error.says(VERSION_OLD) && !error.says(DATABASE_LOCKED) => return Err(error),
            _ => {}
        }
        channel.call(&exec("PRAGMA delete_database"), wait)?;
        Ok(channel)
    }
}

fn exec(sql: &'static str) -> Request {
    Request::ExecSql(Sql { db: 0, sql: sql.into(), schema: Schema::V0, params: WireParams::none() })
}
