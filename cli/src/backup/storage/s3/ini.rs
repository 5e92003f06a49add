//! Parses the INI syntax of the AWS files `~/.aws/config` and `~/.aws/credentials`.
//!
//! INI has no standard, and a parser that read these files differently from the AWS CLI could send a backup
//! to the wrong server. So this parser follows botocore, the library on which the AWS CLI is built. The
//! module `profile` interprets the result.
//!
//! ```text
//! [default]
//! # A comment must be on a line of its own.
//! region = eu-west-1
//! s3 =
//!   addressing_style = path
//! ```
//!
//! A line that is indented further than the preceding setting is part of that setting's value. A value that
//! consists of such lines is called a *block*, and holds nested settings. In the example, `s3` is a block
//! with the nested setting `addressing_style`.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow};

/// The settings of one section, by their names in lower case. The value of a block consists of its nested
/// lines, and starts with a line break.
pub type Section = BTreeMap<String, String>;

/// Name of the section whose settings all other sections inherit.
const INHERITED: &str = "DEFAULT";

/// Parses a file, and returns its sections in order. An error gives the line number but never quotes the
/// line, which may contain a secret.
pub fn parse(text: &str) -> Result<Vec<(String, Section)>> {
    let mut sections: Vec<(String, Section)> = Vec::new();
    let mut current = None;
    for (number, line) in statements(text) {
        let (first, rest) = line.split_at(line.find('\n').unwrap_or(line.len()));
        if let Some(name) = header(first) {
            current = sections.iter().position(|(known, _)| known == name).or_else(|| {
                sections.push((name.into(), Section::new()));
                Some(sections.len() - 1)
            });
            continue;
        }
        let wrong = |what| anyhow!("line {number} {what}");
        let section = &mut sections[current.ok_or_else(|| wrong("is before the first [section]"))?].1;
        let setting = first.split_once(['=', ':']).filter(|(name, _)| !name.is_empty());
        let (name, value) = setting.ok_or_else(|| wrong("is neither a [section] nor NAME = VALUE"))?;
        let value = format!("{}{rest}", value.trim());
        if value.starts_with('\n') && !value.lines().skip(1).all(|line| line.contains('=')) {
            return Err(wrong("begins a block whose lines are not all NAME = VALUE"));
        }
        if section.insert(name.trim().to_lowercase(), value.clone()).is_some_and(|old| old != value) {
            return Err(wrong("gives a setting a second value"));
        }
    }
    let inherited = sections.extract_if(.., |(name, _)| name == INHERITED).next().unwrap_or_default().1;
    for (_, section) in &mut sections {
        *section = inherited.clone().into_iter().chain(std::mem::take(section)).collect();
    }
    Ok(sections)
}

/// Returns the nested setting `wanted` from the value of a block.
pub fn nested<'a>(block: &'a str, wanted: &str) -> Option<&'a str> {
    let mut settings = block.strip_prefix('\n')?.lines().filter_map(|line| line.split_once('='));
    settings.rfind(|(name, _)| name.trim() == wanted).map(|(_, value)| value.trim())
}

fn header(line: &str) -> Option<&str> {
    let (name, _) = line.strip_prefix('[')?.rsplit_once(']')?;
    (!name.is_empty()).then_some(name)
}

/// Splits a file into section headers and settings, each with the number of its first line. Joins
/// continuation lines to their setting, and removes comments and indentation.
fn statements(text: &str) -> Vec<(usize, String)> {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let mut statements: Vec<(usize, String)> = Vec::new();
    let mut setting_indent = None;
    for (number, line) in (1..).zip(text.split(['\n', '\r'])) {
        let content = line.trim();
        if content.is_empty() || content.starts_with(['#', ';']) {
            continue;
        }
        let indent = line.chars().take_while(|c| c.is_whitespace()).count();
        match statements.last_mut() {
            Some((_, setting)) if setting_indent.is_some_and(|outer| indent > outer) => {
                setting.push('\n');
                setting.push_str(content);
            }
            _ => {
                setting_indent = header(content).is_none().then_some(indent);
                statements.push((number, content.into()));
            }
        }
    }
    statements
}
