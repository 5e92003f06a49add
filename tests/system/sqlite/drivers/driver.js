// Executes the orders of driver_connection.py with better-sqlite3.
const readline = require("readline");
const Database = require("better-sqlite3");

// SQLite 3.53.2 can report CORRUPT for a sound local file, after PRAGMA auto_vacuum. Both sides must then agree.
const CODES = { ERROR: 1, BUSY: 5, LOCKED: 6, CORRUPT: 11, CONSTRAINT: 19 };
const databases = [];
const cursors = [];

function execute({ action, connection, text }) {
  if (action === "start" || action === "close") {
    cursors[connection]?.return();
    cursors[connection] = undefined;
  }
  if (action === "connect") {
    // Otherwise it refuses to write while a cursor is open.
    databases[connection] = new Database(text).unsafeMode();
  } else if (action === "all") {
    const statement = databases[connection].prepare(text);
    if (statement.reader) return statement.raw().all();
    statement.run();
  } else if (action === "start") {
    cursors[connection] = databases[connection].prepare(text).raw().iterate();
  } else if (action === "next") {
    const row = cursors[connection]?.next().value;
    if (row) return [row];
  }
  return [];
}

readline.createInterface(process.stdin).on("line", (line) => {
  try {
    console.log(JSON.stringify({ rows: execute(JSON.parse(line)), code: 0 }));
  } catch (error) {
    const code = CODES[error.code?.split("_")[1]];
    if (!code) throw error;
    console.log(JSON.stringify({ rows: null, code }));
  }
});
