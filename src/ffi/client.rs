//! Implements `dqlite_client`, the C API with which an application sends SQL to a dqlite cluster.
//!
//! The API is modelled on SQLite's own. This file has the functions that open, configure and close a client;
//! prepared statements are in [`super::statement`]. All of them are thin wrappers around [`CSession`], a
//! blocking interface to the Rust client, which finds the leader and retries after a failover. The Rust
//! client is async, and its futures are polled on the calling thread, so a `dqlite_client` needs no permanent
//! thread of its own.
//!
//! A client handle is not a real pointer, but a key into a table (see [`super::client_handles`]). A closed or
//! invalid handle therefore gives `DQLITE_MISUSE` instead of undefined behaviour.

use std::ffi::{c_char, c_int, c_uint};
use std::time::Duration;

use super::client_handles::{self, CClientError, add_client, no_object};
use super::node::NodeHandle;
use super::tls::files;
use super::{CApiError, OK, guarded, object, process, text};
use crate::client::c_session::{CSession, Interruption};
use crate::client::{Client, ClientBuilder, Database, Dialer, ReadMode, WaitingStream};
use crate::config::CALL_TIMEOUT_MS;

/// The value of `DQLITE_CLIENT_ANY_AGE` in `dqlite_client.h`.
const ANY_AGE: i64 = -1;

/// A client: a connection to one database of a cluster. It follows the leader when the leader changes.
pub struct ClientHandle {
    _opaque: (),
}

/// Calls `body` with the session of `client`, and returns the result code. An error is stored for
/// `dqlite_client_errmsg`.
pub(super) fn call(
    client: *const ClientHandle,
    body: impl FnOnce(&mut CSession, Interruption<'_>) -> Result<(), CClientError>,
) -> c_int {
    let Some(client) = client_handles::client(client) else { return no_object("client").code };
    client.call(body).map_or_else(|code| code, |()| OK)
}

/// Creates the session for a new client. Any helper thread that the session starts blocks signals.
fn new_session(database: Database) -> std::io::Result<CSession> {
    process::prepare();
    CSession::new(database, || {
        process::block_signals();
    })
}

/// The common part of the open functions: builds the Rust client with `client`, creates a session for
/// `database`, and stores the new handle in `*out`.
///
/// # Safety
/// `database` and `out` must follow the module's contract for strings and output pointers.
unsafe fn open_client(
    client: impl FnOnce() -> Result<Client, CApiError>,
    database: *const c_char,
    out: *mut *mut ClientHandle,
) -> c_int {
    guarded(|| {
        if out.is_null() {
            return Err(CApiError::misuse("client is NULL"));
        }
        // SAFETY: an output pointer, checked for NULL.
        unsafe { out.write(std::ptr::null_mut()) };
        // SAFETY: guaranteed by the caller.
        let database = unsafe { text(database, "database") }?;
        let session = new_session(client()?.database(database));
        let handle = add_client(session.map_err(|error| CApiError::error(error.to_string()))?);
        // SAFETY: an output pointer, checked for NULL.
        unsafe { out.write(handle) };
        Ok(OK)
    })
}

/// Opens the database named `database` in a cluster, and stores a new client in `*client`. Close the client
/// with dqlite_client_close.
///
/// `addresses` lists one or more servers of the cluster, separated by commas, for example
/// "10.0.0.1:9001,10.0.0.2:9001". Host names are allowed, and "@name" means an abstract Unix socket. One
/// reachable server is enough: the client learns the other servers from it and finds the leader.
///
/// This function copies its arguments and does not use the network. The client connects during the first call
/// that needs the cluster. If the database does not exist, the first write creates it.
///
/// Returns DQLITE_OK; DQLITE_MISUSE if an argument is NULL or `addresses` contains no address; or
/// DQLITE_ERROR if the system is out of file descriptors. After a failure `*client` is NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_open(
    addresses: *const c_char,
    database: *const c_char,
    client: *mut *mut ClientHandle,
) -> c_int {
    // SAFETY: the module's contract for strings.
    let create = || Ok(unsafe { client_of(addresses) }?.dialer(Dialer::waiting()).build());
    // SAFETY: the module's contract for strings and output pointers.
    unsafe { open_client(create, database, client) }
}

/// Returns a builder for a client that finds its cluster through the comma-separated `addresses`.
///
/// # Safety
/// `addresses` must follow the module's contract for strings.
unsafe fn client_of(addresses: *const c_char) -> Result<ClientBuilder, CApiError> {
    // SAFETY: guaranteed by the caller.
    let addresses = unsafe { text(addresses, "addresses") }?;
    let addresses: Vec<&str> = addresses.split(',').map(str::trim).filter(|one| !one.is_empty()).collect();
    if addresses.is_empty() {
        return Err(CApiError::misuse("addresses has no address"));
    }
    Ok(Client::builder(addresses))
}

/// Like dqlite_client_open, but for a cluster that uses TLS (see dqlite_node_set_tls).
///
/// `certificate` and `key` are the paths of PEM files. They hold either the cluster's own certificate and
/// key, or a client certificate that the cluster accepts and its key. The client reloads the files when they
/// change.
///
/// Returns the same codes as dqlite_client_open. Also returns DQLITE_ERROR if a file cannot be used or the
/// library was built without TLS.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_open_tls(
    addresses: *const c_char,
    database: *const c_char,
    certificate: *const c_char,
    key: *const c_char,
    client: *mut *mut ClientHandle,
) -> c_int {
    let create = || {
        // SAFETY: the module's contract for strings.
        let builder = unsafe { client_of(addresses) }?;
        // SAFETY: the module's contract for strings.
        let (certificate, key) = unsafe { files(certificate, key) }?;
        let dialer = Dialer::encrypted(certificate, key, WaitingStream::new).map_err(CApiError::error)?;
        Ok(builder.dialer(dialer).build())
    };
    // SAFETY: the module's contract for strings and output pointers.
    unsafe { open_client(create, database, client) }
}

/// Like dqlite_client_open, but finds the cluster through `node`, a node in this process.
///
/// The client asks that node for the leader, and connects to other servers in the same way as the node does.
/// It uses TLS if dqlite_node_set_tls was called, and the connect function if dqlite_node_set_connect_func
/// was called. Call those two functions before this one. The connect function must stay valid until the
/// client is closed.
///
/// The client may be opened before the node is started, and may stay open after the node has stopped.
///
/// Returns the same codes as dqlite_client_open.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_open_node(
    node: *mut NodeHandle,
    database: *const c_char,
    client: *mut *mut ClientHandle,
) -> c_int {
    let create = || {
        // SAFETY: the module's contract for handles.
        let node = unsafe { object(node.cast_const()) }?.node()?;
        let connect = node.connect();
        let address = node.address();
        let dialer = Dialer::of_node(connect, address.to_owned(), node.bind_address(), WaitingStream::new);
        Ok(Client::builder([address]).dialer(dialer).build())
    };
    // SAFETY: the module's contract for strings and output pointers.
    unsafe { open_client(create, database, client) }
}

/// Opens a reader, and stores it in `*reader`. A reader is a second, read-only client for the database of
/// `client`, whose statements do not have to run on the leader.
///
/// The reader's statements run on the local copy of the database at the first server in the address list, or
/// at the node that was passed to dqlite_client_open_node. If that server cannot answer, another server does.
/// `max_age_ms` says how stale a result may be:
///
/// * 0: the result includes every commit that was acknowledged before the call, as on the leader.
/// * A positive number: the result includes every commit that was acknowledged at least that many
///   milliseconds before the call.
/// * DQLITE_CLIENT_ANY_AGE: the result may come from any committed state. This works even if the cluster has
///   no leader or has lost its majority.
///
/// In all cases, the reader never sees a state older than one that `client` or another of its readers has
/// read or written. Statements that write return DQLITE_ERROR. If the database does not exist, all statements
/// return DQLITE_ERROR.
///
/// The reader starts with the timeout of `client`. The two may be used by different threads, and may be
/// closed in any order.
///
/// Returns DQLITE_OK; DQLITE_MISUSE if `reader` is NULL or `max_age_ms` is any other negative number; or
/// DQLITE_ERROR if the system is out of file descriptors. After a failure `*reader` is NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_open_reader(
    client: *mut ClientHandle,
    max_age_ms: i64,
    reader: *mut *mut ClientHandle,
) -> c_int {
    let mut opened = std::ptr::null_mut();
    let code = call(client, |session, _| {
        let mode = match max_age_ms {
            _ if reader.is_null() => return Err(CClientError::misuse("reader is NULL")),
            ANY_AGE => ReadMode::AnyAge,
            0.. => ReadMode::MaxAge(Duration::from_millis(max_age_ms.unsigned_abs())),
            _ => return Err(CClientError::misuse("max_age_ms is negative, and not DQLITE_CLIENT_ANY_AGE")),
        };
        let session = new_session(session.database().with_read_mode(mode));
        opened = add_client(session.map_err(|error| CApiError::error(error.to_string()))?);
        Ok(())
    });
    if !reader.is_null() {
        // SAFETY: an output pointer, checked for NULL.
        unsafe { reader.write(opened) };
    }
    code
}

/// Closes a client. An open transaction is rolled back, and a call that another thread is making with the
/// client is interrupted. Afterwards, the only valid operation on the client's statements is
/// dqlite_client_finalize. Passing NULL does nothing.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_close(client: *mut ClientHandle) {
    guarded(|| {
        let Some(connected) = client_handles::client(client) else { return Ok(()) };
        client_handles::remove(client);
        let mut session = loop {
            // Interrupt repeatedly. Another thread may just be entering a call, and would then miss the first
            // interrupt.
            connected.interrupter.interrupt();
            if let Some(session) = connected.session.try_lock_for(Duration::from_millis(1)) {
                break session;
            }
        };
        drop(session.take());
        Ok(())
    })
}

/// Sets the timeout for each call on this client, in milliseconds. The timeout covers finding the leader,
/// waiting for other writers, and all retries. 0 restores the default of 20 seconds. An open transaction
/// keeps the timeout that was in force when it began.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_set_timeout(client: *mut ClientHandle, milliseconds: c_uint) -> c_int {
    call(client, |session, _| {
        let timeout_ms = if milliseconds == 0 { CALL_TIMEOUT_MS } else { milliseconds.into() };
        session.set_timeout(Duration::from_millis(timeout_ms));
        Ok(())
    })
}

/// Executes one or more SQL statements that have no parameters, and discards any rows that they return.
///
/// Several statements in one string are atomic: if one fails, none has an effect. There are three exceptions:
///
/// - In an open transaction, the statements before the failing one keep their effect.
/// - A string that has its own BEGIN or COMMIT among other statements runs like a script in the sqlite3
///   shell. After an error, a transaction that the string has begun and would have ended is rolled back.
/// - Some statements do not work inside a transaction, such as "PRAGMA foreign_keys" and VACUUM, and so run
///   outside of one. In the middle of a string, such a statement commits the statements before it.
///
/// In the last two cases, whatever was committed before an error stays committed, and the error message says
/// so.
///
/// A string that is just "BEGIN" starts a transaction and takes the write lock at once, unless the client is
/// read-only. "BEGIN DEFERRED" takes the write lock at the first write. "COMMIT" and "ROLLBACK" end the
/// transaction even if they fail.
///
/// Returns DQLITE_OK, or one of the error codes described at the top of this file.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_exec(client: *mut ClientHandle, sql: *const c_char) -> c_int {
    call(client, |session, interruption| {
        // SAFETY: the module's contract for strings.
        let sql = unsafe { text(sql, "sql") }?;
        Ok(session.execute(sql, interruption)?)
    })
}

/// Waits for a commit to the database that no earlier call of this function has reported. Waits at most
/// `milliseconds`; with 0 the function only checks. Sets `*changed` to 1 if there is such a commit, and to 0
/// if the time ran out.
///
/// The first call reports a change immediately. So a loop that calls this function and then reads the
/// database misses no commit, even if the leader changes. One report may stand for several commits. After a
/// change of the leader, there may be a report without any commit.
///
/// The function uses a second connection to the leader. If the leader runs C dqlite, the function polls ten
/// times a second.
///
/// Returns DQLITE_OK; DQLITE_MISUSE if a transaction is open or `changed` is NULL; or
/// DQLITE_CLIENT_NOT_COMMITTED if the call is interrupted or no leader responds within the timeout of
/// dqlite_client_set_timeout.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_wait(
    client: *mut ClientHandle,
    milliseconds: c_uint,
    changed: *mut c_int,
) -> c_int {
    let mut has_changed = false;
    let code = call(client, |session, interruption| {
        if changed.is_null() {
            return Err(CClientError::misuse("changed is NULL"));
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

/// Returns the rowid of the most recent INSERT on this client, or 0 if there has been none.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_last_insert_rowid(client: *mut ClientHandle) -> i64 {
    let mut id = 0;
    call(client, |session, _| {
        id = session.executed().last_insert_id;
        Ok(())
    });
    id
}

/// Returns the number of rows that the most recent INSERT, UPDATE or DELETE on this client changed. Returns 0
/// after a string with several statements was executed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_changes(client: *mut ClientHandle) -> i64 {
    let mut changes = 0;
    call(client, |session, _| {
        changes = i64::try_from(session.executed().rows_affected).unwrap_or(i64::MAX);
        Ok(())
    });
    changes
}

/// Interrupts the call that another thread is currently making with this client, if there is one. The
/// interrupted call returns DQLITE_CLIENT_NOT_COMMITTED or DQLITE_CLIENT_UNKNOWN, and an open transaction is
/// lost.
///
/// Any thread may call this function at any time, even after the client was closed.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if the client is not open.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_interrupt(client: *mut ClientHandle) -> c_int {
    guarded(|| {
        let Some(client) = client_handles::client(client) else { return Ok(no_object("client").code) };
        client.interrupter.interrupt();
        Ok(OK)
    })
}

/// Returns an English message that describes the most recent failed call on this client or on one of its
/// statements. Returns "" if no call has failed.
///
/// The string is valid until this function is called again on the client, or until the client is closed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_errmsg(client: *mut ClientHandle) -> *const c_char {
    let Some(client) = client_handles::client(client) else {
        return client_handles::why_no_client(client).as_ptr();
    };
    guarded(|| Ok(client.shown_failure.show(&client.failure.lock().text)))
}

/// Returns SQLite's extended result code for the most recent failed call, for example
/// SQLITE_CONSTRAINT_UNIQUE (2067). Returns 0 if the failure did not come from SQLite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_errcode(client: *mut ClientHandle) -> c_int {
    guarded(|| Ok(client_handles::client(client).map_or(0, |client| client.failure.lock().sql_code)))
}

#[cfg(test)]
#[path = "client_test.rs"]
mod tests;
