//! Words that the key Tab completes in a terminal: commands of the shell, SQL, and the tables and columns of
//! the database.

use std::time::Duration;

use dqlite::{Database, params};
use tokio::runtime::Handle;

use super::commands::command_names;

/// Time limit for the names of the database, while the user waits for the key.
const NAMES_TIMEOUT: Duration = Duration::from_secs(1);

const KEYWORDS: &str = "\
    ABORT ALTER ANALYZE AND ASC BEGIN BETWEEN CASCADE CASE CAST CHECK COLLATE COLUMN COMMIT CONFLICT \
    CONSTRAINT CREATE CROSS CURRENT_DATE CURRENT_TIME CURRENT_TIMESTAMP DEFAULT DELETE DESC DISTINCT \
    DROP ELSE END ESCAPE EXCEPT EXISTS EXPLAIN FOREIGN FROM GLOB GROUP HAVING IMMEDIATE IN INDEX INNER \
    INSERT INTERSECT INTO IS JOIN KEY LEFT LIKE LIMIT NATURAL NOT NULL NULLS OFFSET ON OR ORDER OUTER \
    OVER PARTITION PLAN PRAGMA PRIMARY QUERY RECURSIVE REFERENCES REINDEX RELEASE RENAME REPLACE \
    RETURNING ROLLBACK SAVEPOINT SELECT SET TABLE TEMPORARY THEN TRIGGER UNION UNIQUE UPDATE USING \
    VALUES VIEW VIRTUAL WHEN WHERE WINDOW WITH WITHOUT";

/// Source of the words.
pub struct Words {
    pub runtime: Handle,
    pub database: Database,
}

impl Words {
    /// Returns where the word before the cursor begins, and what it can become.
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

    /// Returns the tables, views and columns. Without an answer there are none.
    fn names(&self) -> Vec<String> {
        let sql = "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') \
                   UNION SELECT c.name FROM sqlite_master AS t, pragma_table_info(t.name) AS c \
                   WHERE t.type IN ('table', 'view')";
        let database = self.database.with_timeout(NAMES_TIMEOUT);
        let names: Vec<String> = self.runtime.block_on(database.query_as(sql, params![])).unwrap_or_default();
        // The editor would pass control characters to the terminal.
        names.into_iter().filter(|name| !name.contains(char::is_control)).collect()
    }
}

/// Returns the words that begin with the typed one, in whatever case.
fn matching(typed: &str, words: impl IntoIterator<Item = String>) -> Vec<String> {
    let begins =
        |word: &String| word.get(..typed.len()).is_some_and(|start| start.eq_ignore_ascii_case(typed));
    let mut found: Vec<String> = words.into_iter().filter(begins).collect();
    found.sort();
    found.dedup();
    found
}
