//! Works out which rows a mistake has changed, and whether later commits stand in the way of reverting them.
//!
//! | module | job |
//! |---|---|
//! | `catalog` | the schema of one state |
//! | `table` | the columns of a table, and how its rows are identified |
//! | `difference` | the keys of the rows in which two states may differ |
//! | `ledger` | a temporary database with the changed rows and their conflicts |
//! | `mistake` | fills the ledger from the states before and after the mistake |
//! | `later_commits` | checks each later commit against the ledger |
//! | `keyless` | follows the rows of a table without a key through a VACUUM |
//! | `foreign_keys` | lists foreign keys, and finds the violations that an undo would cause |

mod catalog;
mod difference;
pub mod foreign_keys;
mod keyless;
mod later_commits;
mod ledger;
mod mistake;
mod table;

pub use catalog::{Catalog, TableRole};
pub use difference::StateDifference;
pub use later_commits::judge;
pub use ledger::{Action, Obstacle, RowChange};
pub use mistake::{AffectedTable, Mistake, StateOfMistake};
pub use table::Table;
