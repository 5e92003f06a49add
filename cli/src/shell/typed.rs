//! Statements in the lines that a shell reads.

use dqlite::sql_text::{is_blank, split_first};

/// Beginnings and ends of what can have several lines: texts, names and comments. The first is none.
const QUOTES: [(&str, &str); 6] = [("", ""), ("'", "'"), ("\"", "\""), ("`", "`"), ("[", "]"), ("/*", "*/")];

/// Lines whose last statement is not complete yet. The whole text is searched only if the last line has a
/// semicolon that can end a statement. Otherwise the time for a long text would grow with its square.
#[derive(Default)]
pub struct Typed {
    text: String,
    /// Beginning of the text, name or comment that continues in the next line, if there is one.
    open: &'static str,
    /// Whether there is more than semicolons and comments.
    has_statement: bool,
    may_end: bool,
}

impl Typed {
    /// Whether nothing is left but semicolons and complete comments.
    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Adds one or more lines.
    pub fn push(&mut self, lines: &str) {
        self.text.push_str(lines);
        self.text.push('\n');
        let added = format!("{}{lines}\n", self.open);
        // Behind a plus there is no CREATE TRIGGER, so that each semicolon outside of quotes is an end.
        let (mut probe, mut start) = (format!("+{added}"), 0);
        while let Some((statement, _)) = split_first(&probe[start..]) {
            start += statement.len() - 1;
            probe.replace_range(start..=start, "+");
            self.may_end = true;
        }
        let closes = |end: &str| split_first(&format!("{}{end};", &probe[start..])).is_some();
        self.open = QUOTES.iter().find(|(_, end)| closes(end)).map_or("", |(begin, _)| begin);
        if !self.has_statement {
            self.forget_blank(&added);
        }
    }

    /// Removes the first complete statement and returns it.
    pub fn next_complete(&mut self) -> Option<String> {
        if !self.may_end {
            return None;
        }
        if let Some((statement, _)) = split_first(&self.text) {
            let end = statement.len();
            return Some(self.text.drain(..end).collect());
        }
        self.may_end = false;
        self.forget_blank(&self.text.clone());
        None
    }

    /// Removes the last statement, which needs no semicolon, and returns it.
    pub fn take_last(&mut self) -> Option<String> {
        let text = std::mem::take(self).text;
        (!text.is_empty()).then_some(text)
    }

    /// Forgets everything if there is no statement up to the end of this text, which is the last part.
    fn forget_blank(&mut self, end: &str) {
        if is_blank(end) {
            *self = Typed::default();
        } else {
            self.has_statement = !is_blank(&format!("{end}*/"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    /// Statements that are complete after each of the lines, and what is left.
    fn statements(lines: &[&str]) -> (Vec<Vec<String>>, String) {
        let mut typed = Typed::default();
        let found = lines.iter().map(|line| {
            typed.push(line);
            std::iter::from_fn(|| typed.next_complete()).collect()
        });
        (found.collect(), typed.text)
    }

    /// Expected result: that of a search in everything that was typed.
    fn searched(lines: &[&str]) -> (Vec<Vec<String>>, String) {
        let mut text = String::new();
        let found = lines.iter().map(|line| {
            text += &format!("{line}\n");
            let mut complete = Vec::new();
            while let Some((statement, rest)) = split_first(&text) {
                complete.push(statement.to_owned());
                text = rest.to_owned();
            }
            if is_blank(&text) {
                text.clear();
            }
            complete
        });
        (found.collect(), text)
    }

    #[test]
    fn statements_are_complete_at_the_same_line_as_in_the_whole_text() {
        let parts = [
            "a",
            ";",
            ";",
            "'",
            "\"",
            "`",
            "[",
            "]",
            "--",
            "-",
            "/*",
            "*/",
            "/",
            "*",
            " ",
            "é",
            "CREATE ",
            "TRIGGER ",
            "CREATE TRIGGER ",
            "; END",
            "\n",
            "\r",
            "$a(",
            ")",
            "\u{b}",
            "\u{feff}",
        ];
        let mut random = 1_u64;
        for _ in 0..20_000 {
            let lines: Vec<String> = (0..4)
                .map(|_| {
                    let next = |_| {
                        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                        parts[(random >> 33) as usize % parts.len()]
                    };
                    (0..6).map(next).collect()
                })
                .collect();
            let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
            assert_eq!(statements(&lines), searched(&lines), "{lines:?}");
        }
    }

    #[test]
    fn a_text_of_many_lines_with_semicolons_takes_linear_time() {
        let begun = Instant::now();
        let lines = [&["INSERT INTO a VALUES ('"][..], &["a;b{}"; 50_000], &["');"]].concat();
        let (found, rest) = statements(&lines);
        assert_eq!((found.concat().len(), rest.as_str()), (1, ""));
        assert!(begun.elapsed() < Duration::from_secs(20), "{:?}", begun.elapsed());
    }
}
