//! Syntax of the files `config` and `credentials` of AWS, as botocore reads them for the AWS command line.
//!
//! ```text
//! [section]
//! # A comment has a line of its own.
//! name = value
//! block =
//!   name = value       a line that is indented more than the setting before it continues that setting
//! ```

use std::collections::BTreeMap;

use anyhow::{Result, anyhow};

/// Settings by their names in lower case. The value of a block begins with a line break.
pub type Section = BTreeMap<String, String>;

/// Section whose settings all others inherit.
const INHERITED: &str = "DEFAULT";

/// Returns the sections in their order. Errors name a line and never show it: it may have a secret.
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

/// Returns a setting of a block.
pub fn nested<'a>(block: &'a str, wanted: &str) -> Option<&'a str> {
    let mut settings = block.strip_prefix('\n')?.lines().filter_map(|line| line.split_once('='));
    settings.rfind(|(name, _)| name.trim() == wanted).map(|(_, value)| value.trim())
}

fn header(line: &str) -> Option<&str> {
    let (name, _) = line.strip_prefix('[')?.rsplit_once(']')?;
    (!name.is_empty()).then_some(name)
}

/// Returns headers and settings with the numbers of their first lines, without comments and indentation.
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
