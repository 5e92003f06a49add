//! Provides Tab completion for the interactive SQL shell.
//!
//! The candidates are the shell's own commands (such as `.tables`), SQL keywords, and the names of the
//! database's tables, views and columns. The names are queried from the cluster each time that Tab is
//! pressed, so they follow schema changes. That query has a short timeout, so an unreachable cluster cannot
//! freeze the line editor for long.

use std::time::Duration;

use dqlite::{Database, params};
use tokio::runtime::Handle;

use super::commands::command_names;

/// The time limit for querying the names in the schema. It is short, because the user is waiting after
/// pressing Tab.
const NAMES_TIMEOUT: Duration = Duration::from_secs(1);

const KEYWORDS: &str = "\
    ABORT ALTER ANALYZE AND ASC BEGIN BETWEEN CASCADE CASE CAST CHECK COLLATE COLUMN COMMIT CONFLICT \
    CONSTRAINT CREATE CROSS CURRENT_DATE CURRENT_TIME CURRENT_TIMESTAMP DEFAULT DELETE DESC DISTINCT \
    DROP ELSE END ESCAPE EXCEPT EXISTS EXPLAIN FOREIGN FROM GLOB GROUP HAVING IMMEDIATE IN INDEX INNER \
    INSERT INTERSECT INTO IS JOIN KEY LEFT LIKE LIMIT NATURAL NOT NULL NULLS OFFSET ON OR ORDER OUTER \
    OVER PARTITION PLAN PRAGMA PRIMARY QUERY RECURSIVE REFERENCES REINDEX RELEASE RENAME REPLACE \
    RETURNING ROLLBACK SAVEPOINT SELECT SET TABLE TEMPORARY THEN TRIGGER UNION UNIQUE UPDATE USING \
    VALUES VIEW VIRTUAL WHEN WHERE WINDOW WITH WITHOUT";

/// Finds the completions for one database.
pub struct WordCompleter {
    pub runtime: Handle,
    pub database: Database,
}

impl WordCompleter {
    /// Completes the word that ends at the byte offset `cursor` in `line`. Returns the offset at which that
    /// word starts, and the possible replacements.
    pub fn complete(&self, line: &str, cursor: usize) -> (usize, Vec<String>) {
        let typed = &line[..cursor];
        if typed.starts_with('.') && !typed.contains(' ') {
            return (0, matching(typed, command_names().map(str::to_owned)));
        }
        let start = typed
            .rfind(|c: char| !c.is_alphanumeric() && c != '_')
            .map_or(0, |end| end + typed[end..].chars().next().map_or(0, char::len_utf8));
        let word = &typed[start..];
        let mut found = matching(word, self.names());
        if !typed.starts_with('.') && !word.is_empty() {
            let is_lower = word.chars().all(|c| !c.is_uppercase());
            let keywords =
                KEYWORDS.split(' ').map(|word| if is_lower { word.to_lowercase() } else { word.into() });
            found.extend(matching(word, keywords));
            if let [only] = &mut found[..]
                && KEYWORDS.split_whitespace().any(|word| word.eq_ignore_ascii_case(only))
            {
                only.push(' ');
            }
        }
        (start, found)
    }

    /// Returns the names of all tables, views and columns. Returns no names if the query fails or times out.
    fn names(&self) -> Vec<String> {
        let sql = "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') \
                   UNION SELECT c.name FROM sqlite_master AS t, pragma_table_info(t.name) AS c \
                   WHERE t.type IN ('table', 'view')";
        let database = self.database.with_timeout(NAMES_TIMEOUT);
        let names: Vec<String> = self.runtime.block_on(database.query_as(sql, params![])).unwrap_or_default();
        // Omit names with control characters, because the line editor would send them to the terminal
        // unescaped.
        names.into_iter().filter(|name| !name.contains(char::is_control)).collect()
    }
}

/// Returns the `words` that start with `typed`, ignoring ASCII case. The result is sorted and has no
/// duplicates.
fn matching(typed: &str, words: impl IntoIterator<Item = String>) -> Vec<String> {
    let begins =
        |word: &String| word.get(..typed.len()).is_some_and(|start| start.eq_ignore_ascii_case(typed));
    let mut found: Vec<String> = words.into_iter().filter(begins).collect();
    found.sort();
    found.dedup();
    found
}
