//! Prints query results as aligned tables, for the SQL shell's output modes `table`, `box`, `column` and
//! `markdown`.
//!
//! A column should be as wide as its widest value, but a result may be too large to hold in memory. So this
//! module buffers only the first 500 rows, or fewer if they reach 16 MiB, and computes the column widths from
//! those rows. Later rows are printed as they arrive. A later value that is wider than its column is printed
//! in full, and only its own line is misaligned.

use std::io::{self, Write};

use crate::output::table::width;

/// The column widths are fixed as soon as `MEASURED_ROWS` rows or `MEASURED_SIZE` bytes are buffered.
const MEASURED_ROWS: usize = 500;
const MEASURED_SIZE: usize = 16 << 20;

/// The appearance of a table. `Box`, `Column` and `Markdown` look like the modes of the same names in
/// `sqlite3`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    Table,
    Box,
    Column,
    Markdown,
}

/// The strings from which one output line is drawn: the left edge, the fill character, the divider between
/// two columns, and the right edge.
type Rule = [&'static str; 4];

impl Style {
    /// Returns the horizontal lines above the header, below the header, and below the last row. `None` means
    /// that the style has no such line.
    fn rules(self) -> [Option<Rule>; 3] {
        match self {
            Style::Table => [Some(["+-", "-", "-+-", "-+"]); 3],
            Style::Box => {
                [["┌─", "─", "─┬─", "─┐"], ["├─", "─", "─┼─", "─┤"], ["└─", "─", "─┴─", "─┘"]].map(Some)
            }
            Style::Column => [None, Some(["", "-", "  ", ""]), None],
            Style::Markdown => [None, Some(["|-", "-", "-|-", "-|"]), None],
        }
    }

    fn around_cells(self) -> Rule {
        match self {
            Style::Table | Style::Markdown => ["| ", " ", " | ", " |"],
            Style::Box => ["│ ", " ", " │ ", " │"],
            Style::Column => ["", " ", "  ", ""],
        }
    }
}

/// Prints one query result as an aligned table. A cell may contain several lines of text.
pub struct Grid {
    style: Style,
    names: Vec<Vec<u8>>,
    has_header: bool,
    /// The rows that are buffered until the column widths are known. `waiting_size` is their total size in
    /// bytes.
    waiting: Vec<Vec<Vec<u8>>>,
    waiting_size: usize,
    widths: Vec<usize>,
    /// Whether rows are separated by a horizontal or empty line. The styles `Box` and `Column` do this if a
    /// buffered cell has several lines.
    is_divided: bool,
    printed: usize,
}

impl Grid {
    /// Starts a table with the column names `names`, which are printed only if `has_header` is true.
    pub fn new(style: Style, names: Vec<Vec<u8>>, has_header: bool) -> Grid {
        Grid {
            style,
            names,
            has_header,
            waiting: Vec::new(),
            waiting_size: 0,
            widths: Vec::new(),
            is_divided: false,
            printed: 0,
        }
    }

    /// Adds a row. The row is printed at once if the column widths are known, and is buffered otherwise.
    pub fn row(&mut self, out: &mut impl Write, cells: Vec<Vec<u8>>) -> io::Result<()> {
        if !self.widths.is_empty() {
            return self.print(out, &cells);
        }
        self.waiting_size += cells.iter().map(Vec::len).sum::<usize>();
        self.waiting.push(cells);
        let waits = self.waiting.len() < MEASURED_ROWS && self.waiting_size < MEASURED_SIZE;
        if waits { Ok(()) } else { self.begin(out) }
    }

    /// Prints any rows that are still buffered, and the bottom line of the table.
    pub fn end(mut self, out: &mut impl Write) -> io::Result<()> {
        if self.widths.is_empty() {
            self.begin(out)?;
        }
        self.rule(out, self.style.rules()[2])
    }

    /// Computes the column widths from the names and the buffered rows, and then prints the header and those
    /// rows.
    fn begin(&mut self, out: &mut impl Write) -> io::Result<()> {
        let rows = std::mem::take(&mut self.waiting);
        let widest = |column: usize| {
            let cells = rows.iter().chain([&self.names]).map(|row| &row[column]);
            cells.flat_map(|cell| lines(cell)).map(line_width).max().unwrap_or(0)
        };
        self.widths = (0..self.names.len()).map(widest).collect();
        self.is_divided = matches!(self.style, Style::Box | Style::Column)
            && rows.iter().flatten().any(|cell| cell.contains(&b'\n'));
        if self.has_header {
            let [above, below, _] = self.style.rules();
            self.rule(out, above)?;
            self.cells(out, &self.names, matches!(self.style, Style::Box | Style::Markdown))?;
            self.rule(out, below)?;
        }
        for row in &rows {
            self.print(out, row)?;
        }
        Ok(())
    }

    fn print(&mut self, out: &mut impl Write, cells: &[Vec<u8>]) -> io::Result<()> {
        match self.style {
            _ if !self.is_divided || self.printed == 0 => {}
            Style::Column => writeln!(out)?,
            style => self.rule(out, style.rules()[1])?,
        }
        self.printed += 1;
        self.cells(out, cells, false)
    }

    fn rule(&self, out: &mut impl Write, rule: Option<Rule>) -> io::Result<()> {
        let Some([left, filling, gap, right]) = rule else { return Ok(()) };
        let parts: Vec<_> = self.widths.iter().map(|width| filling.repeat(*width)).collect();
        writeln!(out, "{left}{}{right}", parts.join(gap))
    }

    /// Prints one row, which takes as many output lines as its tallest cell.
    fn cells(&self, out: &mut impl Write, cells: &[Vec<u8>], is_centered: bool) -> io::Result<()> {
        let [left, filling, gap, right] = self.style.around_cells();
        let cells: Vec<Vec<&[u8]>> = cells.iter().map(|cell| lines(cell).collect()).collect();
        for line in 0..cells.iter().map(Vec::len).max().unwrap_or(1) {
            for (column, (cell, widest)) in cells.iter().zip(&self.widths).enumerate() {
                let part = cell.get(line).copied().unwrap_or_default();
                let space = widest.saturating_sub(line_width(part));
                let before = if is_centered { space / 2 } else { 0 };
                write!(out, "{}{}", if column == 0 { left } else { gap }, filling.repeat(before))?;
                out.write_all(part)?;
                out.write_all(filling.repeat(space - before).as_bytes())?;
            }
            writeln!(out, "{right}")?;
        }
        Ok(())
    }
}

fn lines(cell: &[u8]) -> impl Iterator<Item = &[u8]> {
    cell.split(|byte| *byte == b'\n')
}

fn line_width(line: &[u8]) -> usize {
    width(&String::from_utf8_lossy(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_table_is_written_before_its_end() {
        let mut out = Vec::new();
        let mut grid = Grid::new(Style::Table, vec!["a".into()], true);
        for number in 0..MEASURED_ROWS {
            grid.row(&mut out, vec![number.to_string().into()]).unwrap();
        }
        grid.row(&mut out, vec!["wider than the others".into()]).unwrap();
        assert!(String::from_utf8(out).unwrap().ends_with("| 499 |\n| wider than the others |\n"));
    }
}
