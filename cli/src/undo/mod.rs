//! Implements `dqlite undo`, which reverts one mistake in a database, and keeps all other changes.
//!
//! Restoring a backup discards everything that was committed after the mistake. Copying rows back by hand
//! misses what the mistake's triggers and foreign keys did, and can overwrite later work. But a continuous
//! backup has the pages of every commit, so it knows exactly what the mistake has changed, and what every
//! later commit has. The command works in these steps:
//!
//! 1. With `--was-true`, it replays the history into a local copy of the database, and finds the commit at
//!    which the query turned false.
//! 2. It replays the history again. At the mistake, it records the changed rows in a *ledger*. It checks each
//!    later commit against the ledger, up to the present. The local copy then equals the live database.
//! 3. It tries the undo on the local copy, compares the result with the earlier state, shows it, and asks.
//! 4. It takes the write lock, checks the commits that were made meanwhile, reverts the mistake on the local
//!    copy, and commits the changed pages. The nodes execute no SQL.
//!
//! # Submodules
//!
//! Each module uses only those that are listed after it.
//!
//! | module | job |
//! |---|---|
//! | `command` | the options, and the order of the steps |
//! | `report`, `script` | print the plan and its conflicts, for people, as JSON or as SQL |
//! | `commit` | step 4 |
//! | `draft` | reverts the mistake on the local copy, and checks the result |
//! | `revert` | reverts the rows of one table |
//! | `rowids` | finds references to a rowid that a later row has taken |
//! | `computed` | checks generated columns and index entries |
//! | `full_text` | restores and checks full-text indexes |
//! | `review` | step 2 |
//! | `search` | step 1 |
//! | `history` | replays the commits of the backup and of the leader's log |
//! | `rows` | the ledger, and the rules for conflicts |
//! | `pages` | the local copy and its earlier states |
//! | `value` | the values of rows |

mod command;
mod commit;
mod computed;
mod draft;
mod full_text;
mod history;
mod pages;
mod report;
mod revert;
mod review;
mod rowids;
mod rows;
mod script;
mod search;
mod value;

pub use command::run;
