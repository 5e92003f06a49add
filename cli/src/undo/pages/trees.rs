//! Finds the tables and rows that a commit may have changed, from the numbers of the pages that it wrote.
//!
//! A backup records pages, not rows. Comparing whole tables after each commit would take seconds per commit
//! in a large database. So [`TreeIndex`] knows the parent of every page of every table, and does work only in
//! proportion to the size of the commit:
//!
//! 1. It marks each written page and its ancestors as *suspect*. Below a page that is not suspect, nothing
//!    has changed.
//! 2. It walks the table's new b-tree from the root, but does not enter a page that was in the old b-tree and
//!    is not suspect. Such a page is *kept*.
//! 3. It walks the old b-tree, and does not enter kept pages. This also finds pages that the commit has freed
//!    without writing them.
//!
//! Every changed row is then on a page that one of the walks has entered. For example, the root page 2 has
//! the leaves 5, 6 and 7, and a commit writes page 6. Pages 6 and 2 are suspect, and 5 and 7 are kept. Only
//! the cells in which the old and the new page 6 differ are reported.
//!
//! The result may also name unchanged rows, such as those that a split has moved to another page. The caller
//! reads both versions of each row with SQL.

use std::collections::{BTreeMap, HashSet};

use anyhow::Result;

use super::btree::{RowCell, TreeReader, malformed};
use super::layer::Pages;

#[derive(Clone, Copy, Default)]
struct PageEntry {
    /// The id of the b-tree to which the page belongs, or 0.
    tree: u32,
    /// The page that points to this one. All later pages of an overflow chain have the first as their parent.
    parent: u32,
    /// Equals [`TreeIndex::suspect`] or [`TreeIndex::kept`] if the last step has given the page that status.
    status: u32,
}

#[derive(Clone, Copy)]
struct Tree {
    id: u32,
    root: u32,
    /// The number of its pages, without overflow pages.
    size: usize,
}

/// The position of each page in the b-trees of one state. It needs 12 bytes of memory per page.
#[derive(Clone, Default)]
pub struct TreeIndex {
    /// The entries by page number.
    entries: Vec<PageEntry>,
    trees: BTreeMap<String, Tree>,
    last_id: u32,
    steps: u32,
}

/// The b-tree pages of one table that a step has removed, added or changed, in ascending order.
pub struct TreeChange {
    old_pages: Vec<u32>,
    new_pages: Vec<u32>,
    /// The number of pages that the b-tree had before the step.
    old_size: usize,
}

impl TreeChange {
    pub fn page_count(&self) -> usize {
        self.old_pages.len().max(self.new_pages.len())
    }

    /// Returns whether the step has changed or removed at least half of the pages that the b-tree had.
    pub fn is_wide(&self) -> bool {
        2 * self.old_pages.len() >= self.old_size
    }
}

/// Walks the b-tree at `root`, and returns the b-tree pages that it has entered. `enters` is called with each
/// page and its parent, and decides whether the walk goes on below that page.
fn walk(reader: &TreeReader, root: u32, mut enters: impl FnMut(u32, u32) -> bool) -> Result<Vec<u32>> {
    let mut visited = 0;
    let mut enters = |number: u32, parent: u32| {
        visited += 1;
        if visited > reader.size() || !(1..=reader.size()).contains(&number) {
            return Err(malformed());
        }
        Ok(enters(number, parent))
    };
    let mut entered = Vec::new();
    let mut pending = if enters(root, 0)? { vec![root] } else { Vec::new() };
    while let Some(number) = pending.pop() {
        entered.push(number);
        let page = reader.page(number)?;
        for child in page.children()?.into_iter().rev() {
            if enters(child, number)? {
                pending.push(child);
            }
        }
        for row in page.rows()? {
            if let Some(first) = row.overflow
                && enters(first, number)?
            {
                for later in &row.overflow_pages()?[1..] {
                    enters(*later, first)?;
                }
            }
        }
    }
    entered.sort_unstable();
    Ok(entered)
}

impl TreeIndex {
    fn suspect(&self) -> u32 {
        self.steps.wrapping_mul(2)
    }

    fn kept(&self) -> u32 {
        self.suspect() + 1
    }

    /// Moves the index from the state `old` to the state `new`, which differ only in the `written` pages.
    /// `roots` has the root page in `new` of each table to follow. Returns the tables that may have changed.
    ///
    /// A table that is no longer in `roots` is forgotten, and is not in the result.
    pub fn advance(
        &mut self,
        old: &dyn Pages,
        new: &dyn Pages,
        written: &[u32],
        roots: &BTreeMap<String, u32>,
    ) -> Result<BTreeMap<String, TreeChange>> {
        self.steps += 1;
        self.entries.resize(self.entries.len().max(new.size() as usize + 1), PageEntry::default());
        self.forget_other_trees(roots);
        self.mark_suspects(written);
        let mut changes = BTreeMap::new();
        let mut removed = Vec::new();
        let mut added = Vec::new();
        for (name, root) in roots {
            let former = self.trees.get(name).copied();
            if former.is_some_and(|tree| {
                tree.root == *root && self.entries[*root as usize].status != self.suspect()
            }) {
                continue;
            }
            self.last_id += u32::from(former.is_none());
            let id = former.map_or(self.last_id, |tree| tree.id);
            let suspect = self.suspect();
            let kept = self.kept();
            let new_pages = walk(&TreeReader::new(new)?, *root, |number, parent| {
                let entry = &mut self.entries[number as usize];
                let is_kept = entry.tree == id && entry.status != suspect;
                if is_kept {
                    *entry = PageEntry { tree: id, parent, status: kept };
                } else {
                    added.push((number, PageEntry { tree: id, parent, status: suspect }));
                }
                !is_kept
            })?;
            let mut old_pages = Vec::new();
            if let Some(former) = former {
                old_pages = walk(&TreeReader::new(old)?, former.root, |number, _| {
                    let is_kept = self.entries[number as usize].status == kept;
                    if !is_kept {
                        removed.push(number);
                    }
                    !is_kept
                })?;
            }
            let old_size = former.map_or(0, |tree| tree.size);
            let size = (old_size + new_pages.len()).saturating_sub(old_pages.len());
            self.trees.insert(name.clone(), Tree { id, root: *root, size });
            changes.insert(name.clone(), TreeChange { old_pages, new_pages, old_size });
        }
        // A page may have moved from one table to another, so all removals come first.
        for number in removed {
            self.entries[number as usize] = PageEntry::default();
        }
        for (number, entry) in added {
            self.entries[number as usize] = entry;
        }
        Ok(changes)
    }

    fn forget_other_trees(&mut self, roots: &BTreeMap<String, u32>) {
        let count = self.trees.len();
        self.trees.retain(|name, _| roots.contains_key(name));
        if self.trees.len() < count {
            let ids: HashSet<u32> = self.trees.values().map(|tree| tree.id).collect();
            for entry in self.entries.iter_mut().filter(|entry| !ids.contains(&entry.tree)) {
                *entry = PageEntry::default();
            }
        }
    }

    fn mark_suspects(&mut self, written: &[u32]) {
        let suspect = self.suspect();
        for mut number in written.iter().copied() {
            while let Some(entry) = self.entries.get_mut(number as usize)
                && entry.status != suspect
            {
                entry.status = suspect;
                number = entry.parent;
            }
        }
    }

    /// Calls `visit` with the old or the new cell of each row that may have changed. `change` must come from
    /// the last call of [`TreeIndex::advance`].
    pub fn each_changed_row(
        &self,
        old: &dyn Pages,
        new: &dyn Pages,
        change: &TreeChange,
        mut visit: impl FnMut(&RowCell) -> Result<()>,
    ) -> Result<()> {
        let old = TreeReader::new(old)?;
        let new = TreeReader::new(new)?;
        let has_kept_overflow = |row: &RowCell| {
            row.overflow.is_none_or(|first| self.entries[first as usize].status == self.kept())
        };
        let sides = [(&old, &change.old_pages), (&new, &change.new_pages)];
        for ((reader, numbers), (other_reader, other_numbers)) in [(sides[0], sides[1]), (sides[1], sides[0])]
        {
            for number in numbers {
                let page = reader.page(*number)?;
                let other = other_numbers
                    .binary_search(number)
                    .ok()
                    .map(|_| other_reader.page(*number))
                    .transpose()?;
                let other_rows = other.as_ref().map(|other| other.rows()).transpose()?.unwrap_or_default();
                let unchanged: HashSet<&[u8]> = other_rows.iter().map(|row| row.bytes).collect();
                for row in page.rows()? {
                    if !(unchanged.contains(row.bytes) && has_kept_overflow(&row)) {
                        visit(&row)?;
                    }
                }
            }
        }
        Ok(())
    }
}
