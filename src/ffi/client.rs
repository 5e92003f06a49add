//! `dqlite_client`: C API of the client, a thin layer above [`CSession`]. The functions for statements are in
//! [`super::statement`].
//!
//! Handles are numbers, see [`super::objects`], so these functions accept every pointer as a handle.

use std::ffi::{c_char, c_int, c_uint};
use std::time::Duration;

use super::node::NodeHandle;
use super::objects::{self, Problem, add_client, no_object};
use super::tls::files;
use super::{Failure, OK, guarded, object, process, text};
use crate::client::c_session::{CSession, Interruption};
use crate::client::{Client, ClientBuilder, Database, Dialer, ReadMode, WaitingStream};
use crate::config::CALL_TIMEOUT_MS;

/// Value of `DQLITE_CLIENT_ANY_AGE`.
const ANY_AGE: i64 = -1;

/// A connection to one database of a cluster.
pub struct ClientHandle {
    _opaque: (),
}

/// Calls a function with the session of a client, and stores the error if it fails.
pub(super) fn call(
    client: *const ClientHandle,
    body: impl FnOnce(&mut CSession, Interruption<'_>) -> Result<(), Problem>,
) -> c_int {
    let Some(client) = objects::client(client) else { return no_object("client").code };
    client.call(body).map_or_else(|code| code, |()| OK)
}

/// Creates the session of a client, whose threads take no signals.
fn new_session(database: Database) -> std::io::Result<CSession> {
    process::prepare();
    CSession::new(database, || _ = process::block_signals())
}

/// Opens the client and stores its handle.
///
/// # Safety
/// `database` and `out` must follow the module's contract for texts and output pointers.
unsafe fn open_client(
    client: impl FnOnce() -> Result<Client, Failure>,
    database: *const c_char,
    out: *mut *mut ClientHandle,
) -> c_int {
    guarded(|| {
        if out.is_null() {
            return Err(Failure::misuse("client is NULL"));
        }
        // SAFETY: an output pointer, checked for NULL.
        unsafe { out.write(std::ptr::null_mut()) };
        // SAFETY: guaranteed by the caller.
        let database = unsafe { text(database, "database") }?;
        let session = new_session(client()?.database(database));
        let handle = add_client(session.map_err(|error| Failure::error(error.to_string()))?);
        // SAFETY: an output pointer, checked for NULL.
        unsafe { out.write(handle) };
        Ok(OK)
    })
}

/// Opens a database of a cluster. `addresses` has the addresses of one or more of its servers, separated by
/// commas: "10.0.0.1:9001,10.0.0.2:9001". Host names are allowed, and "@name" is an abstract Unix socket. One
/// server that can be reached is enough: the client learns the others and finds the leader.
///
/// The function copies its arguments and does not wait for the network: the first call connects. The first
/// write creates the database. Close the client with dqlite_client_close.
///
/// Returns DQLITE_OK; DQLITE_MISUSE if an argument is NULL or there is no address; DQLITE_ERROR if the system
/// has no more file descriptors. `*client` is NULL after a failure.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_open(
    addresses: *const c_char,
    database: *const c_char,
    client: *mut *mut ClientHandle,
) -> c_int {
    // SAFETY: the module's contract for texts.
    let create = || Ok(unsafe { client_of(addresses) }?.dialer(Dialer::waiting()).build());
    // SAFETY: the module's contract for texts and output pointers.
    unsafe { open_client(create, database, client) }
}

/// Returns the settings of a client that finds its cluster by these addresses.
///
/// # Safety
/// `addresses` must follow the module's contract for texts.
unsafe fn client_of(addresses: *const c_char) -> Result<ClientBuilder, Failure> {
    // SAFETY: guaranteed by the caller.
    let addresses = unsafe { text(addresses, "addresses") }?;
    let addresses: Vec<&str> = addresses.split(',').map(str::trim).filter(|one| !one.is_empty()).collect();
    if addresses.is_empty() {
        return Err(Failure::misuse("addresses has no address"));
    }
    Ok(Client::builder(addresses))
}

/// Opens a database of a cluster whose servers encrypt their connections, as after dqlite_node_set_tls. Is
/// otherwise like dqlite_client_open. `certificate` and `key` are PEM files: those of the cluster, or a
/// certificate of this client that the cluster accepts. The client reads them again when they have changed.
///
/// Returns the codes of dqlite_client_open, and also DQLITE_ERROR if a file cannot be used or the library was
/// built without TLS.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_open_tls(
    addresses: *const c_char,
    database: *const c_char,
    certificate: *const c_char,
    key: *const c_char,
    client: *mut *mut ClientHandle,
) -> c_int {
    let create = || {
        // SAFETY: the module's contract for texts.
        let builder = unsafe { client_of(addresses) }?;
        // SAFETY: the module's contract for texts.
        let (certificate, key) = unsafe { files(certificate, key) }?;
        let dialer = Dialer::encrypted(certificate, key, WaitingStream::new).map_err(Failure::error)?;
        Ok(builder.dialer(dialer).build())
    };
    // SAFETY: the module's contract for texts and output pointers.
    unsafe { open_client(create, database, client) }
}

/// Opens a database of the cluster to which a node of this process belongs. The client asks the node for the
/// leader, and connects to the other servers as the node does: encrypted after dqlite_node_set_tls, and with
/// the connect function of dqlite_node_set_connect_func if there is one. Set these two before this call. The
/// connect function must stay valid until the client is closed.
///
/// Returns the codes of dqlite_client_open. The client may be opened before the node is started, and may stay
/// open after the node has stopped.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_open_node(
    node: *mut NodeHandle,
    database: *const c_char,
    client: *mut *mut ClientHandle,
) -> c_int {
    let create = || {
        // SAFETY: the module's contract for handles of nodes.
        let node = unsafe { object(node.cast_const()) }?.node()?;
        let connect = node.connect();
        let address = node.address();
        let dialer = Dialer::of_node(connect, address.to_owned(), node.bind_address(), WaitingStream::new);
        Ok(Client::builder([address]).dialer(dialer).build())
    };
    // SAFETY: the module's contract for texts and output pointers.
    unsafe { open_client(create, database, client) }
}

/// Opens a second client for the database of `client`, which only reads, and needs no leader to execute its
/// statements. The first of the addresses answers from its own copy, or the node of dqlite_client_open_node;
/// if that one cannot, another server does. `max_age_ms` says how old a result may be:
///
/// * 0: it has every commit that was acknowledged before the call, as on the leader.
/// * A positive number: it has every commit that was acknowledged so many milliseconds before.
/// * DQLITE_CLIENT_ANY_AGE: any committed state, also without a leader or a majority.
///
/// The reader never sees an older state than `client` and its other readers have read or written. Statements
/// that write return DQLITE_ERROR, and so do all if the database does not exist. The reader begins with the
/// time limit of `client`. Each of the two may be used by another thread, and may be closed first.
///
/// Returns DQLITE_OK; DQLITE_MISUSE if `reader` is NULL or the age is another negative number; DQLITE_ERROR
/// if the system has no more file descriptors. `*reader` is NULL after a failure.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_open_reader(
    client: *mut ClientHandle,
    max_age_ms: i64,
    reader: *mut *mut ClientHandle,
) -> c_int {
    let mut opened = std::ptr::null_mut();
    let code = call(client, |session, _| {
        let mode = match max_age_ms {
            _ if reader.is_null() => return Err(Problem::misuse("reader is NULL")),
            ANY_AGE => ReadMode::AnyAge,
            0.. => ReadMode::MaxAge(Duration::from_millis(max_age_ms.unsigned_abs())),
            _ => return Err(Problem::misuse("max_age_ms is negative, and not DQLITE_CLIENT_ANY_AGE")),
        };
        let session = new_session(session.database().with_read_mode(mode));
        opened = add_client(session.map_err(|error| Failure::error(error.to_string()))?);
        Ok(())
    });
    if !reader.is_null() {
        // SAFETY: an output pointer, checked for NULL.
        unsafe { reader.write(opened) };
    }
    code
}

/// Closes a client. An open transaction is rolled back, and a call of another thread is interrupted. The
/// statements of the client can then only be finalized. NULL is allowed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_close(client: *mut ClientHandle) {
    guarded(|| {
        let Some(connected) = objects::client(client) else { return Ok(()) };
        objects::remove(client);
        let mut session = loop {
            // The call of another thread may be at its beginning, where it misses the first interruption.
            connected.interrupter.interrupt();
            if let Some(session) = connected.session.try_lock_for(Duration::from_millis(1)) {
                break session;
            }
        };
        drop(session.take());
        Ok(())
    })
}

/// Sets the time limit of each call in milliseconds. It includes the search for the leader, waiting for other
/// writers, and all retries. 0 restores the default of 20 seconds. An open transaction keeps the limit
/// with which it began.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_set_timeout(client: *mut ClientHandle, milliseconds: c_uint) -> c_int {
    call(client, |session, _| {
        let timeout_ms = if milliseconds == 0 { CALL_TIMEOUT_MS } else { milliseconds.into() };
        session.set_timeout(Duration::from_millis(timeout_ms));
        Ok(())
    })
}

/// Executes SQL without parameters, and ignores the rows. If the text has several statements and one of them
/// fails, none has an effect. In an open transaction, the statements before the one that fails stay.
///
/// A text with its own BEGIN or COMMIT among other statements runs as a script of sqlite3 does. Statements
/// that cannot act in a transaction, such as "PRAGMA foreign_keys" and VACUUM, run outside of one: in the
/// middle of a text, they commit what is before them. In both cases, what was committed before an error
/// stays, and the text of the error says so.
///
/// As a text of its own, "BEGIN" takes the write lock, unless the client may only read. "BEGIN DEFERRED"
/// takes it at the first write. "COMMIT" and "ROLLBACK" end a transaction, also if they fail.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_exec(client: *mut ClientHandle, sql: *const c_char) -> c_int {
    call(client, |session, interruption| {
        // SAFETY: the module's contract for texts.
        let sql = unsafe { text(sql, "sql") }?;
        Ok(session.execute(sql, interruption)?)
    })
}

/// Waits until something is committed to the database that no earlier call of this function has reported, at
/// most for `milliseconds`; with 0 it only looks. Sets `*changed` to 1 if so, and to 0 if the time is over.
/// The first call reports a change at once. So a loop that waits and then reads misses no commit, also if the
/// leader changes. One report may stand for several commits, and after a change of the leader for none.
///
/// The wait uses a second connection. A leader that runs the C library or early 0.1.0 is asked ten
/// times a second.
///
/// Returns DQLITE_OK; DQLITE_MISUSE in a transaction or if `changed` is NULL; DQLITE_CLIENT_NOT_COMMITTED if
/// the call is interrupted, or no leader responds within the time limit of dqlite_client_set_timeout.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_wait(
    client: *mut ClientHandle,
    milliseconds: c_uint,
    changed: *mut c_int,
) -> c_int {
    let mut has_changed = false;
    let code = call(client, |session, interruption| {
        if changed.is_null() {
            return Err(Problem::misuse("changed is NULL"));
        }
        has_changed = session.wait(Duration::from_millis(milliseconds.into()), interruption)?;
        Ok(())
    });
    if !changed.is_null() {
        // SAFETY: an output pointer, checked for NULL.
        unsafe { changed.write(has_changed.into()) };
    }
    code
}

/// Returns the row id of the last INSERT of this client, or 0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_last_insert_rowid(client: *mut ClientHandle) -> i64 {
    let mut id = 0;
    call(client, |session, _| {
        id = session.executed().last_insert_id;
        Ok(())
    });
    id
}

/// Returns the number of rows that the last INSERT, UPDATE or DELETE of this client has changed. The result
/// is 0 after a text with several statements.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_changes(client: *mut ClientHandle) -> i64 {
    let mut changes = 0;
    call(client, |session, _| {
        changes = i64::try_from(session.executed().rows_affected).unwrap_or(i64::MAX);
        Ok(())
    });
    changes
}

/// Interrupts the call that another thread makes with this client at this moment, if any. That call returns
/// DQLITE_CLIENT_NOT_COMMITTED or DQLITE_CLIENT_UNKNOWN, and an open transaction is lost. Allowed from every
/// thread at every time, also after the client was closed.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if the client is not open.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_interrupt(client: *mut ClientHandle) -> c_int {
    guarded(|| {
        let Some(client) = objects::client(client) else { return Ok(no_object("client").code) };
        client.interrupter.interrupt();
        Ok(OK)
    })
}

/// Returns a text in English that describes the last failure of a call for this client or one of its
/// statements. The text is "" if no call has failed. It is valid until the next call of this function or
/// until the client is closed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_errmsg(client: *mut ClientHandle) -> *const c_char {
    let Some(client) = objects::client(client) else {
        return objects::why_no_client(client).as_ptr();
    };
    guarded(|| Ok(client.shown_failure.show(&client.failure.lock().text)))
}

/// Returns the extended result code of SQLite for the last call that failed, for instance 2067 for a violated
/// UNIQUE constraint. The result is 0 if SQLite was not the reason.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_errcode(client: *mut ClientHandle) -> c_int {
    guarded(|| Ok(objects::client(client).map_or(0, |client| client.failure.lock().sql_code)))
}

#[cfg(test)]
#[path = "client_test.rs"]
mod tests;
