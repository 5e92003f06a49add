//! Limits the length of the paths that clients pass to `json_set`, `json_insert` and related SQL functions.
//!
//! These functions recursively create an object or array for each step of a path that does not exist yet.
//! SQLite limits neither the number of steps nor the length of the path. So a client could overflow the
//! stack, and crash the server, with a path such as `$.a.a.a...`.
//!
//! Every connection therefore gets wrappers that replace these functions. A wrapper fails if a path has more
//! than [`JSON_PATH_STEPS_MAX`] steps, and otherwise calls the original function. SQLite has no API for
//! calling a built-in function directly, and on the client's connection the function's name refers to the
//! wrapper. So the wrapper opens a private in-memory connection at its first call, and runs a statement such
//! as `SELECT json_set(?, ?, ?)` there.

use std::ffi::{CStr, CString, c_int, c_void};
use std::ptr;
use std::slice;
use std::sync::OnceLock;

use crate::config::JSON_PATH_STEPS_MAX;
use crate::sqlite::ffi;

/// The functions that create the missing parts of a path, including those that exist only in SQLite 3.45 and
/// later.
const CREATORS: [&CStr; 6] =
    [c"json_set", c"json_insert", c"jsonb_set", c"jsonb_insert", c"json_array_insert", c"jsonb_array_insert"];

/// The subtype that marks a value as JSON, according to SQLite's documentation of `sqlite3_value_subtype`.
const JSON: u32 = b'J' as u32;

/// The state of the wrapper for one function on one connection.
struct JsonWrapper {
    name: &'static CStr,
    /// The private connection that still has the original function. NULL until the first call.
    original: *mut ffi::sqlite3,
    /// The cached statement that calls the original function. `call_is_for` says which of that statement's
    /// arguments are JSON.
    call: *mut ffi::sqlite3_stmt,
    call_is_for: Vec<bool>,
}

impl Drop for JsonWrapper {
    fn drop(&mut self) {
        // SAFETY: this object owns the statement, which is not used again. NULL is allowed.
        unsafe { ffi::sqlite3_finalize(self.call) };
        // SAFETY: this object owns the connection, which is not used again. NULL is allowed.
        unsafe { ffi::sqlite3_close(self.original) };
    }
}

/// Replaces each function of [`CREATORS`] that this SQLite has with its wrapper, on a new connection. Returns
/// SQLite's result code.
///
/// # Safety
/// `handle` must be an open connection that no other thread uses during the call.
pub unsafe fn bound_paths(handle: *mut ffi::sqlite3) -> c_int {
    static PRESENT: OnceLock<Vec<&'static CStr>> = OnceLock::new();
    // SAFETY: guaranteed by the caller.
    let present =
        PRESENT.get_or_init(|| CREATORS.into_iter().filter(|name| unsafe { exists(handle, name) }).collect());
    for name in present {
        let bounded =
            JsonWrapper { name, original: ptr::null_mut(), call: ptr::null_mut(), call_is_for: Vec::new() };
        let bounded: *mut JsonWrapper = Box::into_raw(Box::new(bounded));
        let flags = ffi::SQLITE_UTF8
            | ffi::SQLITE_DETERMINISTIC
            | ffi::SQLITE_INNOCUOUS
            | ffi::SQLITE_SUBTYPE
            | RESULT_SUBTYPE;
        // SAFETY: the connection is open, and the name is static. SQLite calls `free` exactly once, even if
        // this call fails.
        let code = unsafe {
            ffi::sqlite3_create_function_v2(
                handle,
                name.as_ptr(),
                -1,
                flags,
                bounded.cast(),
                Some(call),
                None,
                None,
                Some(free),
            )
        };
        if code != ffi::SQLITE_OK {
            return code;
        }
    }
    ffi::SQLITE_OK
}

/// `SQLITE_RESULT_SUBTYPE`, which the bindings do not contain yet. Older versions of SQLite ignore it.
const RESULT_SUBTYPE: c_int = 0x0100_0000;

/// Whether SQLite has the SQL function `name`. This searches the list of functions instead of compiling a
/// call, because a failed compilation would write a message to the host application's error log.
///
/// # Safety
/// See [`bound_paths`].
unsafe fn exists(handle: *mut ffi::sqlite3, name: &CStr) -> bool {
    let sql = c"SELECT 1 FROM pragma_function_list WHERE name = ?".as_ptr();
    let mut statement = ptr::null_mut();
    // SAFETY: the connection is open, the text ends with a NUL, and the result is written to a local
    // variable.
    if unsafe { ffi::sqlite3_prepare_v2(handle, sql, -1, &mut statement, ptr::null_mut()) } != ffi::SQLITE_OK
    {
        // This SQLite was built without the list of functions, so assume that the function exists. If it does
        // not, calls of the wrapper fail, as calls of the function would.
        return true;
    }
    // SAFETY: the statement has one parameter, and the text is static.
    unsafe { ffi::sqlite3_bind_text(statement, 1, name.as_ptr(), -1, ffi::SQLITE_STATIC()) };
    // SAFETY: the statement was compiled above.
    let found = unsafe { ffi::sqlite3_step(statement) } == ffi::SQLITE_ROW;
    // SAFETY: the statement was compiled above, and is not used again.
    unsafe { ffi::sqlite3_finalize(statement) };
    found
}

unsafe extern "C" fn free(bounded: *mut c_void) {
    // SAFETY: `bound_paths` made the pointer with `Box::into_raw`. SQLite calls this function once.
    drop(unsafe { Box::from_raw(bounded.cast::<JsonWrapper>()) });
}

unsafe extern "C" fn call(
    context: *mut ffi::sqlite3_context,
    count: c_int,
    values: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: the user data was registered together with this function. SQLite never calls the function
    // recursively, so the reference is unique.
    let bounded = unsafe { &mut *ffi::sqlite3_user_data(context).cast::<JsonWrapper>() };
    let values = match usize::try_from(count) {
        // SAFETY: SQLite passes `count` values.
        Ok(count) if count > 0 => unsafe { slice::from_raw_parts(values, count) },
        _ => &[],
    };
    // SAFETY: the values belong to this call. The paths are the arguments at odd positions.
    if values.iter().skip(1).step_by(2).any(|path| unsafe { steps(*path) } > JSON_PATH_STEPS_MAX) {
        let text = c"JSON path has too many steps";
        // SAFETY: the context is valid and the text static.
        unsafe { ffi::sqlite3_result_error(context, text.as_ptr(), -1) };
        return;
    }
    // SAFETY: the context and the values belong to this call.
    let code = unsafe { bounded.run(context, values) };
    match code {
        ffi::SQLITE_ROW => {}
        ffi::SQLITE_NOMEM => {
            // SAFETY: the context is valid.
            unsafe { ffi::sqlite3_result_error_nomem(context) };
        }
        _ => {
            // SAFETY: the connection is open, or NULL, which this function accepts.
            let text = unsafe { ffi::sqlite3_errmsg(bounded.original) };
            // SAFETY: the context is valid, and SQLite copies the text.
            unsafe { ffi::sqlite3_result_error(context, text, -1) };
            // SAFETY: the context is valid.
            unsafe { ffi::sqlite3_result_error_code(context, code) };
        }
    }
    // SAFETY: the statement is compiled, or NULL, which both functions accept.
    unsafe { ffi::sqlite3_reset(bounded.call) };
    // SAFETY: as for `sqlite3_reset`. The bound values are copies.
    unsafe { ffi::sqlite3_clear_bindings(bounded.call) };
}

/// Returns an upper bound for the number of steps in a JSON path: each step starts with a dot or a bracket.
/// Returns 0, without counting, for a path that is too short to exceed the limit.
///
/// # Safety
/// `path` must be a value that no other thread uses during the call.
unsafe fn steps(path: *mut ffi::sqlite3_value) -> usize {
    // SAFETY: guaranteed by the caller.
    let start = unsafe { ffi::sqlite3_value_text(path) };
    // SAFETY: guaranteed by the caller. Called directly after `sqlite3_value_text`, as SQLite requires.
    let len = usize::try_from(unsafe { ffi::sqlite3_value_bytes(path) }).unwrap_or(0);
    if start.is_null() || len <= JSON_PATH_STEPS_MAX {
        return 0;
    }
    // SAFETY: SQLite guarantees `len` bytes at `start`.
    let text = unsafe { slice::from_raw_parts(start, len) };
    text.iter().filter(|byte| matches!(byte, b'.' | b'[')).count()
}

impl JsonWrapper {
    /// Calls the original function with `values`, and sets its result as the result of `context`. Returns
    /// `SQLITE_ROW` on success, and otherwise an error code.
    ///
    /// # Safety
    /// `context` and `values` must be those of a running call.
    unsafe fn run(
        &mut self,
        context: *mut ffi::sqlite3_context,
        values: &[*mut ffi::sqlite3_value],
    ) -> c_int {
        // SAFETY: guaranteed by the caller.
        let is_json: Vec<bool> =
            values.iter().map(|v| unsafe { ffi::sqlite3_value_subtype(*v) } == JSON).collect();
        if self.call.is_null() || self.call_is_for != is_json {
            let code = self.compile(is_json);
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        for (number, value) in (1..).zip(values) {
            // SAFETY: the statement has this parameter, and SQLite copies the value.
            let code = unsafe { ffi::sqlite3_bind_value(self.call, number, *value) };
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        // SAFETY: the statement is compiled, and only this call uses it.
        let code = unsafe { ffi::sqlite3_step(self.call) };
        if code == ffi::SQLITE_ROW {
            // SAFETY: the statement has a row with one column, which SQLite copies.
            unsafe { ffi::sqlite3_result_value(context, ffi::sqlite3_column_value(self.call, 0)) };
            if !self.name.to_bytes().starts_with(b"jsonb") {
                // SAFETY: the context is valid.
                unsafe { ffi::sqlite3_result_subtype(context, JSON) };
            }
        }
        code
    }

    /// Compiles the SELECT that calls the original function, and opens the private connection if necessary.
    /// `is_json` says for each argument whether it is JSON. Returns SQLite's result code.
    ///
    /// SQLite marks a value as JSON with a subtype, and a bound parameter loses that subtype. So the SELECT
    /// passes each JSON argument through `json()` again.
    fn compile(&mut self, is_json: Vec<bool>) -> c_int {
        if self.original.is_null() {
            let flags = ffi::SQLITE_OPEN_READWRITE
                | ffi::SQLITE_OPEN_MEMORY
                | ffi::SQLITE_OPEN_NOMUTEX
                | ffi::SQLITE_OPEN_PRIVATECACHE;
            // SAFETY: the name ends with a NUL, and the result is written to a field of this object.
            let code =
                unsafe { ffi::sqlite3_open_v2(c":memory:".as_ptr(), &mut self.original, flags, ptr::null()) };
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        let parameters: Vec<&str> = is_json.iter().map(|json| if *json { "json(?)" } else { "?" }).collect();
        let name = self.name.to_string_lossy();
        let Ok(sql) = CString::new(format!("SELECT {name}({})", parameters.join(","))) else {
            return ffi::SQLITE_ERROR;
        };
        // SAFETY: this object owns the statement. NULL is allowed.
        unsafe { ffi::sqlite3_finalize(self.call) };
        self.call = ptr::null_mut();
        self.call_is_for = is_json;
        // SAFETY: the connection is open, the text ends with a NUL, and the result is written to a field of
        // this object.
        unsafe { ffi::sqlite3_prepare_v2(self.original, sql.as_ptr(), -1, &mut self.call, ptr::null_mut()) }
    }
}
