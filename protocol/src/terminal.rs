//! Escapes untrusted text before it is printed to a terminal or a log.
//!
//! Database names, addresses and error messages can be chosen by clients or by other servers. If such a text
//! were printed as it is, its control characters could move the cursor, forge a log line, or reorder what an
//! operator sees. This module replaces these characters by visible escapes.

/// Returns `text` in a form that is safe to print on one line of a terminal. Characters that a terminal
/// executes, or that break or reorder the line, become escapes such as `\n` and `\u{1b}`.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if is_active(c) { c.escape_default().to_string() } else { c.to_string() }).collect()
}

/// Returns whether a terminal would act on a character instead of showing it. These are the control
/// characters, and Unicode's line separators and bidirectional controls.
pub fn is_active(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
