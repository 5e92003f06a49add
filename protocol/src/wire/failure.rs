//! Lists the errors that a node itself returns to clients, each with its code and its exact text.
//!
//! Existing clients compare both codes and texts to decide what to do, so these must never change. Errors
//! that come from SQLite carry SQLite's extended result code and message, and are not listed here.
//!
//! For example, the applications Juju, LXD and Incus retry a transaction only if the error text contains
//! "database is locked". So the text of every error with the code `SQLITE_BUSY`, or one of its extended
//! codes, begins with these words. A compile-time assertion checks this for the list, and
//! [`with_required_words`] adds the words to SQLite's own messages.
//!
//! Names in capitals, such as OPEN or EXEC, are the requests of [`super::request`].

use super::result_code::*;

/// Code for a database that DUMP does not find. This is not a code of SQLite.
pub const CODE_NOT_FOUND: u64 = 1002;
/// Code for a request that cannot be decoded. This is not a code of SQLite.
pub const CODE_PARSE: u64 = 1005;
/// Code for a commit whose outcome the leader cannot determine any more. This is not a code of SQLite.
pub const CODE_FORGOTTEN: u64 = 1010;
/// `SQLITE_IOERR_NOT_LEADER`, defined by dqlite.
pub const CODE_NOT_LEADER: u64 = IOERR | 40 << 8;
/// `SQLITE_IOERR_LEADERSHIP_LOST`, defined by dqlite. The outcome of the request is unknown.
pub const CODE_LEADERSHIP_LOST: u64 = IOERR | 41 << 8;

/// An error response with a fixed code and text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{text} (code {code})")]
pub struct Failure {
    /// Code in the FAILURE response.
    pub code: u64,
    /// Message in the FAILURE response.
    pub text: &'static str,
}

/// Words with which the text for `SQLITE_BUSY` and for its extended codes must begin.
const LOCKED: &str = "database is locked";

const fn has_required_words(code: u64, text: &str) -> bool {
    let text = text.as_bytes();
    let words = LOCKED.as_bytes();
    let mut same = 0;
    while same < text.len() && same < words.len() && text[same] == words[same] {
        same += 1;
    }
    code & 0xff != BUSY || same == words.len()
}

/// Returns SQLite's error message `text`, with "database is locked" in front if clients expect these words
/// for `code` and the message lacks them.
pub fn with_required_words(code: u64, text: String) -> String {
    if has_required_words(code, &text) { text } else { format!("{LOCKED}: {text}") }
}

// The list includes failures that only C dqlite returns, because clients may meet and rely on any of them.
macro_rules! failures {
    ($($(#[doc = $doc:literal])+ $name:ident = $code:expr, $text:literal;)*) => {
        $($(#[doc = $doc])+
        pub const $name: Failure = Failure { code: $code, text: $text };)*

        $(const _: () = assert!(has_required_words($code, $text), $text);)*

        /// Every failure in this module's list.
        pub const ALL: &[Failure] = &[$($name),*];
    };
}

failures! {
    /// PREPARE or QUERY_SQL has a text that contains no statement. go-dqlite interprets code 0 as a broken
    /// connection.
    EMPTY_STATEMENT = 0, "empty statement";
    /// PREPARE in schema 0, or QUERY_SQL, has a text with more than one statement.
    NONEMPTY_TAIL = ERROR, "nonempty statement tail";
    /// PREPARE, EXEC, QUERY, EXEC_SQL or QUERY_SQL has a schema version above 1 in its frame header.
    UNKNOWN_SQL_SCHEMA = ERROR, "unrecognized schema version";
    /// A parameter cannot be decoded or bound.
    BIND_PARAMETERS = ERROR, "bind parameters";
    /// A statement has more parameters than the request has values left.
    MISSING_PARAMETER = ERROR, "bind parameters: the statement has more parameters than values: pass a value \
        for each, also for NULL";
    /// A text parameter has a NUL, at which the protocol would cut it.
    NUL_IN_PARAMETER = ERROR, "bind parameters: a text has a NUL character, at which it would be cut: pass \
        it as a blob";
    /// A text in a result has a NUL, at which the protocol would cut it.
    NUL_IN_RESULT = ERROR, "a text in the result has a NUL character, at which this client would cut it: \
        select it with CAST(x AS BLOB)";
    /// A DROP TABLE would run the `ON DELETE` actions of foreign keys that the client has not asked for. The
    /// node appends the name of the table that has the foreign key.
    CASCADING_DROP = ERROR, "DROP TABLE would change rows of another table, because foreign keys are on by \
        default: before the transaction, run PRAGMA foreign_keys=OFF to keep the rows, or PRAGMA \
        foreign_keys=ON to apply ON DELETE";
    /// The statement of EXEC or EXEC_SQL has returned a row.
    ROWS_YIELDED = ERROR, "rows yielded when none expected for EXEC request";
    /// The argument of `PRAGMA dqlite_wait` is not one or two numbers.
    WAIT_ARGUMENT = ERROR, "wrong use of dqlite_wait: write PRAGMA dqlite_wait='INDEX,MS' with two whole \
        numbers and no parameters, or PRAGMA dqlite_wait for the current INDEX";
    /// `PRAGMA dqlite_wait` is in a text with other statements.
    WAIT_NOT_ALONE = ERROR, "PRAGMA dqlite_wait must be the only statement of its request";
    /// `PRAGMA dqlite_wait` was sent on a connection for follower reads.
    WAIT_ON_COPY = ERROR, "PRAGMA dqlite_wait needs the leader: send it without a read mode or a greatest \
        age";
    /// `PRAGMA dqlite_wait` was sent inside a transaction.
    WAIT_IN_TRANSACTION = ERROR, "a transaction sees no later commits: end it before PRAGMA dqlite_wait";
    /// This node is still the leader after a TRANSFER.
    TRANSFER_FAILED = ERROR, "leadership transfer failed";
    /// OPEN was sent on a connection that has already opened a database.
    ALREADY_OPEN = BUSY, "database is locked: a database for this connection is already open";
    /// A statement has run into a checkpoint.
    CHECKPOINT_IN_PROGRESS = BUSY, "database is locked: checkpoint in progress";
    /// QUERY or QUERY_SQL ran a statement that writes outside a transaction, and the client did not read the
    /// rows in time. The statement was rolled back, because another writer had timed out waiting for it.
    ROWS_NOT_TAKEN = ABORT, "statement undone: its rows were not read in time, and others could not write; \
        read them as they come, or write within a transaction";
    /// The maximum number of long-running statements is already running. The client may try again.
    TOO_MANY_STATEMENTS = BUSY, "database is locked: too many statements run for long at the same time: \
        try again later";
    /// Like `TOO_MANY_STATEMENTS`, but the statement's transaction was rolled back. The client must retry the
    /// whole transaction.
    TOO_MANY_STATEMENTS_ROLLED_BACK = BUSY_SNAPSHOT, "database is locked: too many statements run for long \
        at the same time: the transaction was rolled back; retry the whole transaction later";
    /// A writer without a busy timeout has found another client's transaction open.
    DATABASE_LOCKED = BUSY, "database is locked";
    /// A writer has timed out waiting for another client's open transaction.
    LOCKED_BY_TRANSACTION = BUSY, "database is locked: the write has waited for the open transaction of \
        another client: try again when that has ended; the table dqlite_connections shows the client";
    /// A writer has timed out waiting for another client's statement, or for the transaction of a page
    /// client.
    LOCKED_BY_STATEMENT = BUSY, "database is locked: the write has waited for a statement that another \
        client is executing, or for the transaction of a SQLite program: try again when that has ended; the \
        tables dqlite_statements and dqlite_connections show it";
    /// A writer has timed out waiting for another client to read rows, either those of a write or those of a
    /// query in its transaction.
    LOCKED_BY_ROWS = BUSY, "database is locked: the write has waited for another client to read the rows of \
        its statement: try again; the table dqlite_connections shows the client";
    /// A writer has timed out waiting for earlier transactions to be committed.
    LOCKED_BY_BACKLOG = BUSY, "database is locked: the write has waited for the backlog of earlier commits: \
        try again; if this lasts, check disks and network of the nodes";
    /// A writer has timed out waiting for the node, in disk mode, to move pages from memory to its scratch
    /// file.
    LOCKED_BY_DISK = BUSY, "database is locked: the write has waited for the disk of the node to take the \
        pages of earlier transactions: try again later";
    /// So much was written during a read transaction that the node has discarded the state which the
    /// transaction reads.
    VIEW_LOST = BUSY_SNAPSHOT, "database is locked: too much was written since this read began: \
        end the transaction, repeat it";
    /// A page client's COMMIT, or its LOCK without a wait, is based on a version after which another
    /// transaction was committed.
    VERSION_OLD = BUSY_SNAPSHOT, "database is locked: another client has written since this transaction \
        began: roll it back, repeat it";
    /// A write comes with the fencing token of a former holder of `dqlite run --lock`.
    FENCED = BUSY_SNAPSHOT, "database is locked: this program has lost the lock of dqlite run, and may not \
        write any more";
    /// A page client's READ names a version that the node does not have.
    VERSION_LOST = BUSY_SNAPSHOT, "database is locked: the leader does not have the state that this \
        transaction reads any more: end the transaction, repeat it";
    /// The leader refuses a COMMIT, and cannot tell whether an earlier attempt was committed, because the
    /// commit ids that it remembers do not reach back to the commit's base version.
    FORGOTTEN = CODE_FORGOTTEN, "the leader does not remember whether this transaction was committed";
    /// A COMMIT has a wrong checksum. The connection is closed afterwards. The code makes clients send the
    /// request again on another connection.
    COMMIT_DAMAGED = CODE_NOT_LEADER, "the transaction was damaged on its way to the node, and this copy is \
        not committed: send it again on a new connection, and check that the program writes to no descriptor \
        that it has closed";
    /// READ asks for a page that was lost or changed in the node's disk or memory.
    PAGE_UNREADABLE = IOERR, "the node cannot read a page of the database: see its log";
    /// A COMMIT has more pages than a log entry can hold.
    TOO_MANY_PAGES = FULL, "database or disk is full: the transaction changes more pages than a log entry \
        can hold: divide it";
    /// A transaction needs several log entries, but some follower cannot apply such transactions.
    TOO_LARGE_FOR_OLD_SERVER = FULL, "database or disk is full: a transaction can change at most 520 MB \
        while a node runs C dqlite: upgrade all nodes, or divide it";
    /// A transaction would leave the machine too little free memory.
    TOO_LARGE_FOR_MEMORY = FULL, "database or disk is full: a transaction can take at most four fifths of \
        the free memory of the leader: provide more memory, use disk mode, or divide the transaction";
    /// A transaction would make the databases larger than the memory of some voter or stand-by allows.
    MEMORY_FULL = FULL, "database or disk is full: the databases would outgrow the memory of a node: delete \
        data, provide more memory, or use disk mode";
    /// A transaction would leave no disk space for the snapshot that later replaces its log entries.
    TOO_LARGE_FOR_DISK = FULL, "database or disk is full: a transaction above 520 MB needs free disk space \
        of twice its size and of one snapshot: provide more space, or divide the transaction";
    /// Too few voters have the disk space to store a transaction.
    FOLLOWERS_FULL = FULL, "database or disk is full: too few voters have space for the transaction in their \
        data directories: provide more space there";
    /// A transaction does not fit into the node's memory budget.
    TOO_LARGE_FOR_BUDGET = NOMEM, "out of memory: open transactions can take at most a quarter of the memory \
        budget of the node: raise the budget, use disk mode, or divide the transaction";
    /// The log entry of a COMMIT would exceed the process's limit on the size of files.
    FILE_TOO_LARGE = FULL, "database or disk is full: the transaction is larger than the files that the node \
        may write: divide it, or raise the limit of the node (ulimit -f)";
    /// A client was silent in a transaction for too long, and the node has rolled the transaction back. The
    /// client's next request gets this failure, and the connection is then closed.
    TRANSACTION_ENDED = ABORT_ROLLBACK, "the transaction was rolled back: its client was silent for too long";
    /// An operator has ended the client's transaction with END_TRANSACTION. A SQL connection is closed after
    /// this failure.
    ENDED_BY_OPERATOR = ABORT_ROLLBACK, "the transaction was rolled back: an operator has ended it, because \
        it blocked other writers";
    /// END_TRANSACTION has an id that no open transaction has.
    NO_SUCH_BLOCKER = ERROR, "no open transaction has this id: if it has ended by itself, it may be \
        committed";
    /// END_TRANSACTION names a transaction that is in a request which cannot be interrupted.
    TRANSACTION_STILL_RUNS = ERROR, "the transaction has not ended yet: it is rolled back after its current \
        request, unless that commits it";
    /// ADD, ASSIGN or REMOVE was sent while another configuration change is uncommitted.
    CHANGE_IN_PROGRESS = BUSY, "database is locked: a configuration change is already in progress";
    /// PREPARE has no memory for another statement.
    STATEMENT_NOT_ADDED = NOMEM, "stmt registry add failed";
    /// The node has not enough memory for a request or a response.
    NO_MEMORY = NOMEM, "out of memory";
    /// A request or its rows do not fit into the node's memory budget.
    OVER_BUDGET = NOMEM, "the memory budget of the node is used up: use smaller values, or try again later";
    /// The node has freed a session's memory for other clients. The session's next request gets this failure,
    /// and the connection is then closed.
    EVICTED = NOMEM, "out of memory: other clients needed the memory of this connection, which held the \
        most. Its transaction, temporary tables and statements are gone: connect again, and keep less in \
        them";
    /// A transaction would make a database larger than the limit that an administrator has set.
    OVER_SIZE_LIMIT = FULL, "database or disk is full: the database would exceed its size limit: delete \
        rows, or ask an administrator to raise it with `dqlite database limit`";
    /// A row, or the list of column names, is too large for a response.
    ROW_TOO_LARGE = TOOBIG, "row too large: select fewer columns, or parts of values with substr()";
    /// The response to a batch would be too large to be held in memory until the commit.
    RESULTS_TOO_LARGE = TOOBIG, "the results of a batch may have at most 16 MiB: select less, or use a \
        transaction of several requests";
    /// A statement of a batch demands a number of changed rows outside a transaction, where a mismatch could
    /// not be rolled back.
    DEMAND_WITHOUT_TRANSACTION = ERROR, "only a statement in a transaction can demand a number of \
        changed rows";
    /// A statement of a batch has changed another number of rows than it demands. [`unexpected_changes`]
    /// appends the numbers to the text.
    UNEXPECTED_CHANGES = CONSTRAINT, "unexpected number of changed rows";
    /// A request was cancelled before it ran, because the connection was closed or the node has stopped.
    EXEC_FAILED = IOERR, "leader exec failed";
    /// OPEN was sent on a connection that uses one of the node's last file descriptors.
    TOO_MANY_CLIENTS = CANTOPEN, "too many connections: the node needs its last descriptors for itself";
    /// The disk has no space for the log, and nothing of the request was written anywhere. Reads continue,
    /// and writes resume when there is space again. The text begins like SQLite's own text for `SQLITE_FULL`.
    DISK_FULL = FULL, "database or disk is full: no space left in the data directory of the node";
    /// A request needs a database, but the connection has none. Either OPEN was not sent, or the database was
    /// closed because the node lost the leadership. Clients compare the text.
    NO_DATABASE = NOTFOUND, "no database opened";
    /// EXEC, QUERY or FINALIZE has the id of a statement that does not exist.
    NO_STATEMENT = NOTFOUND, "no statement with the given id";
    /// DESCRIBE has a format other than 0.
    BAD_FORMAT = PROTOCOL, "bad format version";
    /// DUMP names a database that this node does not have. Clients compare the text, so its grammatical error
    /// must stay.
    NO_SUCH_DATABASE = CODE_NOT_FOUND, "database does not exists";
    /// CHANGES names a position that this node's log does not have, because the position is older than the
    /// log or belongs to another history. Clients compare code and text.
    POSITION_UNKNOWN = NOTFOUND, "the log does not have this position any more: take a new copy";
    /// The client's certificate lacks the right for a request. The name of the missing right may be appended
    /// to the text.
    NOT_PERMITTED = AUTH, "the certificate of this client does not permit this request";
    /// A statement or pragma may write, but the client's certificate permits only reading.
    MAY_ONLY_READ = READONLY, "the certificate of this client permits only reading: writing needs the right \
        read-write";
    /// A statement or pragma may write, but the connection was set up for follower reads with LOCAL.
    COPY_IS_READ_ONLY = READONLY, "this connection reads the copy of a node and cannot write: \
        write without a read mode or a greatest age";
    /// A follower read has a maximum staleness, the node's data may be older than that, and no leader replies
    /// to confirm it.
    COPY_UNCONFIRMED = CODE_NOT_LEADER, "no leader confirms that the copy of this node is new enough: \
        try another node, or accept any age";
    /// A follower read needs log entries that the node knows of but has not applied yet.
    COPY_BEHIND = CODE_NOT_LEADER, "the copy of this node is still catching up: try again, or another node";
    /// The client has seen a newer state than this node has, and the node has no leader to ask.
    COPY_OLDER_THAN_SEEN = CODE_NOT_LEADER, "the copy of this node may be older than what this client has \
        seen, and no leader answers: try another node, or a new client";
    /// A follower read was sent to a node that has stopped, or has halted after an internal error or a disk
    /// failure.
    COPY_CLOSED = CODE_NOT_LEADER, "this node has stopped working: try another node";
    /// A follower read was sent to a server that is neither a voter nor a stand-by, and so replicates no
    /// data.
    NO_COPY = CODE_NOT_LEADER, "this node keeps no copy, because it is no voter or stand-by: \
        try another node";
    /// A follower read names a database that this node does not have, and the node has no leader to ask
    /// whether the database exists.
    DATABASE_NOT_HERE = CODE_NOT_FOUND, "this node has no committed state of this database, and no leader \
        can tell whether it exists: check the name, or try another node";
    /// A follower read needs the leader's position, but the leader runs C dqlite and so lacks the request
    /// INDEX. Clients of release 0.4.0 compare the whole text.
    LEADER_TOO_OLD = ERROR, "the leader runs C dqlite or an earlier release, and cannot tell how old the \
        copy of this node is: read on the leader, or accept any age";
    /// The request type is unknown. That includes the obsolete HEARTBEAT.
    UNKNOWN_TYPE = CODE_PARSE, "unrecognized request type";
    /// The frame header has a schema version other than 0 for a request that exists only in schema 0.
    UNKNOWN_SCHEMA = CODE_PARSE, "unrecognized schema version";
    /// CLUSTER has a format that is neither 0, nor 1, nor that of a known extension.
    UNKNOWN_CLUSTER_FORMAT = CODE_PARSE, "unrecognized cluster format";
    /// A request has a header but no body. C dqlite does not reply to such a request.
    EMPTY_BODY = CODE_PARSE, "request body is empty";
    /// A request that only the leader can execute was sent to another server.
    NOT_LEADER = CODE_NOT_LEADER, "not leader";
    /// A server with a new data directory has not found or bootstrapped its cluster yet. Other servers
    /// compare the text.
    WAITS_FOR_CLUSTER = CODE_NOT_LEADER, "this server has no cluster yet and waits for the other servers";
    /// Raft has refused ADD, ASSIGN, REMOVE or TRANSFER, for example because a leadership transfer is in
    /// progress.
    SERVER_NOT_LEADER = CODE_NOT_LEADER, "server is not the leader";
    /// The node lost the leadership while the request waited for its commit. The request's changes may be
    /// committed later, or be lost.
    LEADERSHIP_LOST = CODE_LEADERSHIP_LOST, "leadership lost";
    /// The node lost the leadership while ADD, ASSIGN or REMOVE waited for its commit. The change may still
    /// be committed.
    SERVER_LOST_LEADERSHIP = CODE_LEADERSHIP_LOST, "server has lost leadership";
    /// REMOVE names an unknown server, or TRANSFER names this node, an unknown server or a server that is not
    /// a voter.
    BAD_SERVER_ID = ERROR, "server ID is not valid";
    /// ADD names a server whose id is already in the configuration.
    DUPLICATE_SERVER_ID = ERROR, "server ID already in use";
    /// ADD names a server whose address is already in the configuration.
    DUPLICATE_SERVER_ADDRESS = ERROR, "server address already in use";
    /// ASSIGN names an unknown role, or the role that the server already has.
    BAD_SERVER_ROLE = ERROR, "server role is not valid";
    /// ASSIGN names an unknown server, or TRANSFER has no target and no voter can take over.
    RESOURCE_NOT_FOUND = ERROR, "Resource not found";
    /// A server that the operation needs cannot be reached.
    NO_CONNECTION = ERROR, "no connection to remote server available";
    /// The operation was cancelled.
    CANCELED = ERROR, "operation canceled";
    /// The node is stopping.
    SHUTTING_DOWN = ERROR, "server is shutting down";
    /// The Raft core has not enough memory.
    OUT_OF_MEMORY = ERROR, "out of memory";
    /// An entry is larger than a log segment or a message can hold.
    TOO_BIG = ERROR, "data is too big";
    /// A read or write in the data directory has failed.
    IO_ERROR = ERROR, "I/O error";
    /// An argument is out of range.
    INVALID_PARAMETER = ERROR, "Invalid parameter";
    /// The node lacks the permission for a file.
    NO_ACCESS = ERROR, "No access to resource";
    /// The disk is full.
    NO_SPACE = ERROR, "Not enough disk space";
    /// A limit of the system or of Raft was reached.
    LIMIT_EXCEEDED = ERROR, "System or raft limit met or exceeded";
    /// The current state of the node does not allow the operation.
    BUSY_OPERATION = ERROR, "operation can't be performed at this time";
    /// A file name or path is too long.
    NAME_TOO_LONG = ERROR, "resource name too long";
    /// Data on disk is damaged.
    DATA_CORRUPTED = ERROR, "persisted data is corrupted";
    /// Received or stored data cannot be decoded.
    MALFORMED = ERROR, "encoded data is malformed";
    /// A cluster that already exists cannot be bootstrapped.
    CANNOT_BOOTSTRAP = ERROR, "bootstrap only works on new clusters";
    /// Any other failure.
    UNKNOWN_ERROR = ERROR, "unknown error";
}

/// Returns the text of [`UNEXPECTED_CHANGES`], followed by the actual and the expected number of rows.
pub fn unexpected_changes(found: u64, expected: u64) -> String {
    format!("{}: {found} instead of {expected}", UNEXPECTED_CHANGES.text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The codes are numbers here, so that a change of a constant fails the test.
    #[test]
    fn texts_that_clients_compare_are_verbatim() {
        for (failure, code, text) in [
            (EMPTY_STATEMENT, 0, "empty statement"),
            (NONEMPTY_TAIL, 1, "nonempty statement tail"),
            (BIND_PARAMETERS, 1, "bind parameters"),
            (ROWS_YIELDED, 1, "rows yielded when none expected for EXEC request"),
            (ALREADY_OPEN, 5, "database is locked: a database for this connection is already open"),
            (CHECKPOINT_IN_PROGRESS, 5, "database is locked: checkpoint in progress"),
            (DATABASE_LOCKED, 5, "database is locked"),
            (NO_DATABASE, 12, "no database opened"),
            (NO_STATEMENT, 12, "no statement with the given id"),
            (NO_SUCH_DATABASE, 1002, "database does not exists"),
            (UNKNOWN_SCHEMA, 1005, "unrecognized schema version"),
            (DISK_FULL, 13, "database or disk is full: no space left in the data directory of the node"),
            (NOT_LEADER, 10250, "not leader"),
            (LEADERSHIP_LOST, 10506, "leadership lost"),
        ] {
            assert_eq!(failure, Failure { code, text });
        }
    }

    #[test]
    fn every_busy_text_of_sqlite_gets_the_words_for_which_programs_retry_a_transaction() {
        let sent = |code, text: &str| with_required_words(code, text.to_owned());
        for code in [BUSY, BUSY_RECOVERY, BUSY_SNAPSHOT] {
            assert_eq!(sent(code, "cannot open savepoint"), "database is locked: cannot open savepoint");
            assert_eq!(sent(code, "database"), "database is locked: database");
            assert_eq!(sent(code, "database is locked"), "database is locked");
        }
        assert_eq!(
            sent(super::super::result_code::LOCKED, "database table is locked"),
            "database table is locked"
        );
    }

    #[test]
    fn no_failure_is_listed_twice() {
        for (i, a) in ALL.iter().enumerate() {
            assert!(!ALL[i + 1..].contains(a) || *a == UNKNOWN_SQL_SCHEMA, "{a} is listed twice");
        }
    }

    #[test]
    fn the_leadership_codes_are_extended_codes_of_ioerr() {
        assert_eq!(CODE_NOT_LEADER, 10 | 40 << 8);
        assert_eq!(CODE_LEADERSHIP_LOST, 10 | 41 << 8);
    }
}
