//! Works out which rows a mistake has changed, and whether later commits stand in the way of reverting them.
//!
//! | module | job |
//! |---|---|
//! | `catalog` | the schema of one state |
//! | `table` | the columns of a table, and how its rows are identified |
//! | `difference` | the keys of the rows in which two states may differ |
//! | `ledger` | a temporary database with the changed rows and their conflicts |
//! | `mistake` | fills the ledger from the states before and after the mistake |
//! | `parts` | joins the ledgers of several ranges of commits |
//! | `later_commits` | checks each later commit against the ledger |
//! | `identity` | notices rows, tables and columns that have taken the place of others |
//! | `later_work` | lists the later commits whose effect on the reverted rows nobody can know |
//! | `keyless` | follows the rows of a table without a key through a VACUUM |
//! | `foreign_keys` | lists foreign keys, and finds the violations that an undo would cause |

mod catalog;
mod difference;
pub mod foreign_keys;
mod identity;
mod keyless;
mod later_commits;
mod later_work;
mod ledger;
mod mistake;
mod parts;
mod table;

pub use catalog::{Catalog, TableRole, module_of};
pub use difference::{KeptState, OpenState, StateDifference};
pub use later_commits::judge;
pub use later_work::{LaterEffect, LaterWork};
pub use ledger::{Action, Detour, Obstacle, RowChange};
pub use mistake::{AffectedTable, Mistake, MistakePart, settings_of};
pub use table::Table;
