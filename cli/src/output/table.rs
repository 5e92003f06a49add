//! Lays out rows of text in aligned columns, for the reports that the `dqlite` command prints for people.
//!
//! Cells are padded according to their display width in a terminal, not their length in bytes or characters.
//! Otherwise a name with wide characters, such as Chinese ones, would shift the columns to its right.

use unicode_width::UnicodeWidthStr;

/// Formats each row as one line, with left-aligned columns that are separated by two spaces.
pub fn aligned(rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let rows: Vec<Vec<String>> = rows.into_iter().collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let cells = |column: usize| rows.iter().filter_map(move |row| row.get(column));
    let widths: Vec<usize> =
        (0..columns).map(|column| cells(column).map(|cell| width(cell)).max().unwrap_or(0)).collect();
    let line = |row: &Vec<String>| {
        let cells =
            row.iter().zip(&widths).map(|(cell, widest)| format!("{cell}{:1$}", "", widest - width(cell)));
        format!("{}\n", cells.collect::<Vec<_>>().join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}

/// Returns the number of terminal columns that `text` occupies. A Chinese character, for example, occupies
/// two.
pub fn width(text: &str) -> usize {
    text.width()
}

#[cfg(test)]
mod tests {
    #[test]
    fn columns_are_aligned_for_characters_of_every_width() {
        let rows = [["日本", "1"], ["é", "2"], ["abcde", "3"]];
        let rows = rows.map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(super::aligned(rows), "日本   1\né      2\nabcde  3\n");
    }
}
