//! Rows in aligned columns. The first rows decide the widths, so that a result of any size can be printed.

use std::io::{self, Write};

use crate::output::table::width;

/// Number of rows, and their size in bytes, from which the widths are found.
const MEASURED_ROWS: usize = 500;
const MEASURED_SIZE: usize = 16 << 20;

/// Look of a grid. All but the first are those of sqlite3.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    Table,
    Box,
    Column,
    Markdown,
}

/// Left edge, filling, gap between two columns and right edge of a line.
type Rule = [&'static str; 4];

impl Style {
    /// Returns the rules above the names, below them, and below the last row.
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

/// Writer of one result. A cell can have several lines.
pub struct Grid {
    style: Style,
    names: Vec<Vec<u8>>,
    has_header: bool,
    /// Rows that wait for the widths, and their size in bytes.
    waiting: Vec<Vec<Vec<u8>>>,
    waiting_size: usize,
    widths: Vec<usize>,
    /// Whether there is a line between rows, because some have several lines.
    is_divided: bool,
    printed: usize,
}

impl Grid {
    pub fn new(style: Style, names: Vec<Vec<u8>>, has_header: bool) -> Grid {
        let (waiting, widths) = Default::default();
        Grid { style, names, has_header, waiting, waiting_size: 0, widths, is_divided: false, printed: 0 }
    }

    pub fn row(&mut self, out: &mut impl Write, cells: Vec<Vec<u8>>) -> io::Result<()> {
        if !self.widths.is_empty() {
            return self.print(out, &cells);
        }
        self.waiting_size += cells.iter().map(Vec::len).sum::<usize>();
        self.waiting.push(cells);
        let waits = self.waiting.len() < MEASURED_ROWS && self.waiting_size < MEASURED_SIZE;
        if waits { Ok(()) } else { self.begin(out) }
    }

    pub fn end(mut self, out: &mut impl Write) -> io::Result<()> {
        if self.widths.is_empty() {
            self.begin(out)?;
        }
        self.rule(out, self.style.rules()[2])
    }

    /// Finds the widths and writes the rows that wait for them.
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
        rows.iter().try_for_each(|row| self.print(out, row))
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

    /// Writes a row, which has as many lines as its highest cell.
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
