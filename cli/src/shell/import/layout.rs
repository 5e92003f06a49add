//! Detects the separator of a CSV file, and where its data begins, for the SQL shell's `.import`.
//!
//! CSV files vary: many spreadsheets use semicolons instead of commas, and reports often have a title above
//! the column names. A wrong guess would silently put wrong values into the table. So this module examines
//! the first rows of the file. If the file can be read in two ways, the import is refused, and the error
//! names the option that selects each way.
//!
//! # Separator
//!
//! The user can name the separator with `--separator`, and a file from Excel can name it in a first line such
//! as `sep=;`. Otherwise the first rows are parsed four times: with commas, tabs, semicolons and `|`. For
//! each separator, this module counts the fields of every row, and takes the most common count. The separator
//! *fits* if the table has that many columns. If the import creates the table, the first row supplies the
//! column names, and so determines the number of columns. If several separators fit, the winner is the one
//! that gives the most rows the right number of fields.
//!
//! For example, this file with decimal commas is imported into a new table:
//!
//! ```text
//! id;price
//! 1;2,5
//! 2;3,75
//! ```
//!
//! Split at semicolons, the first row names two columns, and each data row has two fields, so semicolons fit.
//! Split at commas, the first row names only one column, but each data row has two fields, so commas do not
//! fit. Without the line `id;price`, both separators would give two fields in every row, and the file would
//! be refused.
//!
//! # Titles
//!
//! A report may start with a line such as `Sales in March`, which must not be taken for the column names. If
//! the first row looks like such a title, for example because it has fewer fields than the rows below it, the
//! file is refused. The user then passes `--skip 1` to drop the row, or `--no-title` to confirm that the row
//! is not a title.

use std::collections::BTreeMap;

use super::CsvImportOptions;
use super::records::{CsvReader, CsvRecord};
use crate::output::progress::counted;
use crate::shell::text::{FileEncoding, LineProblem, TextReader};

/// The separators that can be detected. Each has its name for messages, and its spelling as a value of
/// `--separator`.
const SEPARATORS: [(u8, &str, &str); 4] =
    [(b',', "commas", ","), (b'\t', "tabs", "\\t"), (b';', "semicolons", ";"), (b'|', "bars", "|")];
/// Detection looks at about the first `SAMPLE_SIZE` bytes of the file, and at no more than `SAMPLE_ROWS` rows
/// after the skipped ones.
const SAMPLE_SIZE: usize = 256 << 10;
const SAMPLE_ROWS: usize = 100;

/// The result of detection: how to read a CSV file.
#[derive(Debug)]
pub struct Layout {
    pub separator: u8,
    /// The number of records to skip. They are followed by the header if the table is new, or by the first
    /// data row if the table exists.
    pub skipped: usize,
    /// Warnings about things that the user may not expect. They are printed only if the import goes ahead.
    pub remarks: Vec<LineProblem>,
}

/// The first records of a file, parsed with one candidate separator.
struct LayoutSample {
    separator: u8,
    records: Vec<CsvRecord>,
    skipped: usize,
}

/// Detects the layout of `text` without consuming any of it. `columns` are the column names of the target
/// table, and are empty if the table is new. Fails if the layout is ambiguous.
pub fn find(
    text: &mut TextReader,
    options: &CsvImportOptions,
    columns: &[String],
) -> Result<Layout, LineProblem> {
    let head = text.peek(SAMPLE_SIZE)?;
    let declared = declared_separator(head);
    let skipped = options.skipped.max(usize::from(declared.is_some()));
    let sample = |separator| LayoutSample::read(head, separator, options, skipped);
    let mut sample = match options.separator.or(declared) {
        Some(separator) => sample(separator),
        None => match choose(SEPARATORS.map(|(separator, ..)| sample(separator)), options, columns.len())? {
            Some(chosen) => chosen,
            None => sample(options.likely_separator.unwrap_or(b',')),
        },
    };
    if declared.is_some() && options.skipped > 0 && !columns.is_empty() {
        sample.skip_names_below_declaration(options, columns)?;
    }
    if !options.has_no_title {
        sample.check_title(columns)?;
    }
    Ok(Layout { separator: sample.separator, skipped: sample.skipped, remarks: sample.remarks(columns) })
}

/// Returns the separator that the first line declares, if that line has Excel's form `sep=;`. The line may be
/// quoted, or padded with further separators.
fn declared_separator(head: &[u8]) -> Option<u8> {
    let line = head.split(|byte| matches!(byte, b'\r' | b'\n')).next()?;
    let line = line.strip_prefix(b"\"").and_then(|line| line.strip_suffix(b"\"")).unwrap_or(line);
    match line.split_at_checked(4)? {
        (key, [separator, padding @ ..]) if key.eq_ignore_ascii_case(b"sep=") => {
            padding.iter().all(|byte| byte == separator).then_some(*separator)
        }
        _ => None,
    }
}

/// Returns the sample with the best [`LayoutSample::rank`]. Returns `None` if the table has one column or no
/// separator is plausible. Fails if two separators are tied for the best rank.
fn choose(
    samples: [LayoutSample; 4],
    options: &CsvImportOptions,
    columns: usize,
) -> Result<Option<LayoutSample>, LineProblem> {
    if columns == 1 {
        return Ok(None);
    }
    let rank = |sample: &LayoutSample| sample.rank(columns, options.likely_separator);
    let Some(best) = samples.iter().filter_map(rank).max() else { return Ok(None) };
    let mut equal = samples.into_iter().filter(|sample| rank(sample) == Some(best));
    let chosen = equal.next();
    let other = equal.next();
    let (Some(one), Some(other)) = (&chosen, &other) else { return Ok(chosen) };
    let describe = |sample: &LayoutSample| SEPARATORS.into_iter().find(|known| known.0 == sample.separator);
    let [(_, name, option), (_, other_name, other_option)] =
        [one, other].map(|sample| describe(sample).unwrap_or(SEPARATORS[0]));
    let text = format!(
        "the separator is not clear: {name} fit as well as {other_name}. Use --separator '{option}' or \
         --separator '{other_option}'"
    );
    Err(LineProblem { line: one.rows().next().map_or(1, |(_, row)| row.line), text })
}

/// Returns the most frequent of `numbers`, or 0 if there are none. The highest number wins a tie.
fn most_frequent(numbers: impl Iterator<Item = usize>) -> usize {
    let mut counts = BTreeMap::new();
    for number in numbers {
        *counts.entry(number).or_insert(0) += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map_or(0, |(number, _)| number)
}

/// Returns the fields of `record` for comparison with column names: trimmed, in lower case, and without
/// trailing empty fields.
fn as_names(record: &CsvRecord) -> Vec<Vec<u8>> {
    record.fields[..record.width()].iter().map(|field| field.trim_ascii().to_ascii_lowercase()).collect()
}

/// Checks whether `record` consists of the names in `columns`. Returns `Some(true)` if the order is the same,
/// `Some(false)` if the order differs, and `None` if the record has other content.
fn has_names(record: &CsvRecord, columns: &[String]) -> Option<bool> {
    let mut found = as_names(record);
    let mut names: Vec<_> = columns.iter().map(|name| name.as_bytes().to_ascii_lowercase()).collect();
    let is_in_order = found == names;
    found.sort();
    names.sort();
    (!names.is_empty() && found == names).then_some(is_in_order)
}

impl LayoutSample {
    fn read(head: &[u8], separator: u8, options: &CsvImportOptions, skipped: usize) -> LayoutSample {
        let mut records = Vec::new();
        // Ignore errors here. They are reported when the whole file is read.
        if let Ok(text) = TextReader::new(head, FileEncoding::Bytes) {
            let mut reader = CsvReader::new(text, separator, options.quotes);
            let wanted = skipped.saturating_add(SAMPLE_ROWS);
            records.extend(std::iter::from_fn(|| reader.next().ok().flatten()).take(wanted));
            // Drop the last record, because the end of the sample may have cut it short.
            if head.len() >= SAMPLE_SIZE && records.len() > 1 {
                records.pop();
            }
        }
        LayoutSample { separator, records, skipped }
    }

    /// Returns the non-blank records after the skipped ones, each with its index in `records`.
    fn rows(&self) -> impl Iterator<Item = (usize, &CsvRecord)> {
        self.records.iter().enumerate().skip(self.skipped).filter(|(_, record)| !record.is_blank())
    }

    /// Rates how well this sample's separator fits, or returns `None` if the separator is not plausible.
    /// `columns` is the column count of the table, or 0 for a new table. `likely` is the separator that the
    /// user's settings suggest.
    ///
    /// A greater tuple is a better fit. Its elements are, in order of importance:
    ///
    /// 1. Whether the most frequent number of fields is the expected number, and is more than one.
    /// 2. The percentage of rows that have the most frequent number of fields, and no malformed quotes.
    /// 3. Whether this separator is the `likely` one.
    /// 4. The most frequent number of fields.
    ///
    /// If another separator is `likely`, this separator is plausible only if it fits every row.
    fn rank(&self, columns: usize, likely: Option<u8>) -> Option<(bool, usize, bool, usize)> {
        // For an existing table, also rate the last skipped line. That line is often the header, which is
        // good evidence because it contains no decimal commas.
        let first = self.skipped.saturating_sub(usize::from(columns > 0));
        let first = if first < self.records.len() { first } else { 0 };
        let rows: Vec<_> = self.records[first..].iter().filter(|record| !record.is_blank()).collect();
        let usual = most_frequent(rows.iter().map(|row| row.fields.len()));
        let wanted = if columns > 0 { columns } else { rows.first()?.fields.len() };
        let is_usual = |row: &&&CsvRecord| {
            row.fields.len() == usual && (row.flaw.is_none() || row.has_space_before_quote)
        };
        let percent = 100 * rows.iter().filter(is_usual).count() / rows.len().max(1);
        let is_even = rows.len() > 2 && rows[rows.len() / 2..].iter().all(|row| is_usual(&row));
        let fits = usual > 1 && usual == wanted;
        let is_possible = match likely {
            Some(likely) if likely != self.separator => fits && percent == 100,
            _ => fits || columns == 0 && wanted > 1 || usual > 1 && (is_even || percent == 100),
        };
        let percent = if usual > 1 { percent } else { 0 };
        is_possible.then_some((fits, percent, likely == Some(self.separator), usual))
    }

    /// Resolves what `--skip` means for a file that starts with a `sep=` line. `sqlite3` counts that line,
    /// but Excel hides it, so the user may not have counted it.
    ///
    /// If the first record after the skipped ones has the table's column names, the user meant to skip that
    /// header, and it is skipped too. Otherwise `--skip 1` is ambiguous and is refused.
    fn skip_names_below_declaration(
        &mut self,
        options: &CsvImportOptions,
        columns: &[String],
    ) -> Result<(), LineProblem> {
        if self.records.get(self.skipped).is_some_and(|record| has_names(record, columns).is_some()) {
            self.skipped += 1;
        } else if options.skipped == 1 {
            let text = "--skip 1 may mean the line sep= or the line below it. Use --skip 2 if line 2 \
                contains the column names, or omit --skip if line 2 contains data";
            return Err(LineProblem { line: 2, text: text.into() });
        }
        Ok(())
    }

    /// Fails if the first row after the skipped ones looks like a title instead of a header or a data row.
    ///
    /// For a new table, the first row looks like a title in any of these cases:
    ///
    /// * It has fewer fields than most rows below it have values.
    /// * Its number of fields is unusual for the file, and a blank line follows.
    /// * At least half of its fields are empty, and it has fewer values than most rows below it.
    ///
    /// For an existing table, the first row must fail to match the table's column count. In addition, either
    /// the table's column names appear further down and not in a skipped line, or the first row's number of
    /// fields is unusual for the file and a blank line follows.
    fn check_title(&self, columns: &[String]) -> Result<(), LineProblem> {
        let rows: Vec<_> = self.rows().collect();
        let [(position, first), below @ ..] = &rows[..] else { return Ok(()) };
        // A space before a quote makes a row split at the wrong places, so its number of fields means
        // nothing. That flaw is reported when the whole file is read.
        if rows.iter().any(|(_, row)| row.has_space_before_quote) {
            return Ok(());
        }
        let count = first.fields.len();
        let filled = first.filled();
        let usual = most_frequent(below.iter().map(|(_, row)| row.fields.len()));
        let width = most_frequent(below.iter().map(|(_, row)| row.width()));
        let stands_apart = count != usual && self.records.get(position + 1).is_some_and(CsvRecord::is_blank);
        let is_full = |(_, row): &&(usize, &CsvRecord)| row.width() >= width && 2 * row.filled() > width;
        let names = below.iter().find(|(_, row)| has_names(row, columns).is_some());
        let (beginning, is_title) = if columns.is_empty() {
            // Spreadsheets pad a title line with separators, so a title has many empty fields. But a header
            // such as `,value` is no title: pandas leaves the name of the first column empty.
            let is_sparse = 2 * filled <= count && filled < width && (count, first.width()) != (2, 2);
            (below.iter().find(is_full), count < width || stands_apart || is_sparse)
        } else if names.is_some() && (filled != columns.len() || count != columns.len()) {
            (names, !self.records.iter().take(*position).any(|row| has_names(row, columns).is_some()))
        } else {
            (below.iter().find(is_full), stands_apart && count != columns.len() && usual > 1)
        };
        if !is_title || first.flaw.is_some() {
            return Ok(());
        }
        let Some((above, row)) = beginning else { return Ok(()) };
        let remedy = match columns {
            [] => format!("If that is the header, use --skip {above}"),
            _ => format!("If that is the header, use --skip {}; if it is a row, --skip {above}", above + 1),
        };
        let otherwise = match count {
            1 if columns.is_empty() => "If the file has only one column, use --separator none",
            _ => "If there is no title, use --no-title",
        };
        let text = format!(
            "this line looks like a title above the header: it has {}, and line {} has {}. {remedy}. \
             {otherwise}",
            counted(filled as u64, "value"),
            row.line,
            row.filled()
        );
        Err(LineProblem { line: first.line, text })
    }

    /// Returns warnings about a header whose order differs from the table's, a header that will be imported
    /// as data, and spaces after the separators.
    fn remarks(&self, columns: &[String]) -> Vec<LineProblem> {
        let mut remarks = Vec::new();
        let mut remark =
            |record: &CsvRecord, text: String| remarks.push(LineProblem { line: record.line, text });
        let skipped = self.records.iter().take(self.skipped);
        if let Some(names) = skipped.into_iter().find(|record| has_names(record, columns) == Some(false)) {
            let text = "these names are in another order than the columns of the table. Values are \
                        imported by their position, and not by these names";
            remark(names, text.into());
        }
        let Some((position, first)) = self.rows().next() else { return remarks };
        if has_names(first, columns).is_some() {
            let text = "this line has the names of the columns, and is imported as a row";
            remark(first, format!("{text}. To leave the line out, use --skip {}", position + 1));
        }
        if first.fields.len() > 1 && first.fields[1..].iter().all(|field| field.starts_with(b" ")) {
            remark(first, "a space follows each separator. Such spaces are part of names and values".into());
        }
        remarks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(file: &str, options: &CsvImportOptions, columns: &str) -> Result<(char, usize), LineProblem> {
        let columns: Vec<String> = columns.split_whitespace().map(str::to_owned).collect();
        let mut text = TextReader::new(file.as_bytes(), FileEncoding::Detected).unwrap();
        let found = find(&mut text, options, &columns);
        found.map(|found| (found.separator as char, found.skipped))
    }

    fn skip(skipped: usize) -> CsvImportOptions {
        CsvImportOptions { skipped, ..CsvImportOptions::default() }
    }

    #[test]
    fn the_separator_is_the_one_that_divides_all_rows_alike() {
        for (file, skipped, columns, expected) in [
            ("id;price\n1;2,5\n2;3,75\n", 0, "", (';', 0)),
            ("id;price\n1;2,5\n2;3,75\n", 1, "a b", (';', 1)),
            ("id\tname\n1\tSmith, J.; Doe, J.\n", 0, "", ('\t', 0)),
            ("\"a,b\"|\"c\"\n", 0, "", ('|', 0)),
            ("1;a;x\n2;b;y\n", 0, "a b", (';', 0)),
            ("id,tags\n1,a;b;c\n2,d;e;f\n", 0, "", (',', 0)),
            ("note\na;b\nc\nd\n", 0, "", (',', 0)),
            ("a;b\nc;d\n", 0, "note", (',', 0)),
            (",value\n0,a\n1,b\n", 0, "", (',', 0)),
            ("a,b\n1,2,\n3,4,\n", 0, "", (',', 0)),
            ("sep=;\na;b,c\n", 0, "", (';', 1)),
            ("sep=;\nA;B\n1;2\n", 1, "a b", (';', 2)),
            ("sep=;\nA;B\n1;2\n", 2, "a b", (';', 2)),
            ("Report\n\nid;note\n1;a\n", 2, "", (';', 2)),
            ("", 0, "a b", (',', 0)),
        ] {
            assert_eq!(layout(file, &skip(skipped), columns).unwrap(), expected, "{file:?}");
        }
    }

    #[test]
    fn a_file_that_can_be_read_in_two_ways_is_refused_with_the_option() {
        for (file, skipped, columns, expected) in [
            ("1;2,5\n2;3,75\n", 0, "a b", "--separator ';'"),
            ("Report\n\nid,note\n1,a\n", 0, "", "line 3 has 2. If that is the header, use --skip 2"),
            ("Report\nid;note\n1;a\n", 0, "", "--skip 1"),
            ("Report,,\n,,\nid,a,b\n1,2,3\n4,5,6\n", 0, "", "--skip 2"),
            ("Sales, March, 2024\n\nid,note\n1,a\n", 0, "", "--skip 2"),
            ("Report,\n,\nid,note\n1,a\n", 1, "id note", "use --skip 3"),
            ("Report\n\n1,a\n2,b\n", 0, "id note", "if it is a row, --skip 2"),
            ("name\nSmith, J.\nDoe, J.\n", 0, "", "--separator none"),
            ("sep=,\nx,y\n1,2\n", 1, "a b", "--skip 2"),
        ] {
            let problem = layout(file, &skip(skipped), columns).unwrap_err();
            let refusal = format!("{}: {}", problem.line, problem.text);
            assert!(refusal.contains(expected), "{file:?}: {refusal}");
        }
    }

    #[test]
    fn the_mode_of_the_shell_settles_a_tie_and_yields_to_a_clear_file() {
        let csv = CsvImportOptions { likely_separator: Some(b','), ..skip(0) };
        assert_eq!(layout("1,a;b\n", &csv, "a b").unwrap(), (',', 0));
        assert_eq!(layout("a;b\n1;2\n", &csv, "").unwrap(), (';', 0));
        let tabs = CsvImportOptions { likely_separator: Some(b'\t'), ..skip(0) };
        assert_eq!(layout("name\nSmith, J.\nDoe, J.\n", &tabs, "").unwrap(), ('\t', 0));
    }
}
