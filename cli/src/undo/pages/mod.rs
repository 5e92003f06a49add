//! Keeps several states of a database in temporary files, and lets SQLite work on each of them.
//!
//! An undo compares the database before and after many commits, and tries its changes on the newest state. A
//! copy of a large database for each of these states would take too long. So there is only one full copy,
//! the [`Mirror`]. Every other state is a [`Layer`], which stores just the pages in which it differs. All
//! files are unlinked from the start, so that not even SIGKILL leaves decrypted data behind.
//!
//! | module | job |
//! |---|---|
//! | `layer` | the trait [`Pages`], and states that share pages |
//! | `mirror` | the full copy, which follows the history commit by commit |
//! | `vfs` | opens an SQLite connection to any state |
//! | `btree` | parses the pages of SQLite's b-trees |
//! | `trees` | finds the tables and rows on the pages that a commit has written |

mod btree;
mod layer;
mod mirror;
mod trees;
mod vfs;

pub use btree::RowCell;
pub use layer::{Layer, LayerMark, Pages};
pub use mirror::{Mirror, Step, StepKind};
pub use trees::{TreeChange, TreeIndex};
pub use vfs::PageConnection;
