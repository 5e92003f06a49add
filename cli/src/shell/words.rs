//! Splits the arguments of the SQL shell's dot commands into words, and expands backslash escapes.
//!
//! Arguments are separated by whitespace, and quotes allow spaces within one argument, as in
//! `.import "my data.csv" towns`. Escapes such as `\t` are expanded in a separate step, which only some
//! commands use, for example `.separator`. A backslash in a file name therefore stays as it is.

use anyhow::{Context, Result};

/// Splits `line` at whitespace. A word in single or double quotes may contain whitespace, and a doubled quote
/// within such a word stands for one quote. Fails if a quote is not closed.
pub fn words(line: &str) -> Result<Vec<String>> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let mut word = String::new();
        if first == '"' || first == '\'' {
            while let Some(inside) = rest.strip_prefix(first) {
                let (part, after) =
                    inside.split_once(first).with_context(|| format!("a quote is never closed: {line}"))?;
                word += part;
                word.push(first);
                rest = after;
            }
            word.pop();
        } else {
            let (part, after) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
            word = part.to_owned();
            rest = after;
        }
        words.push(word);
        rest = rest.trim_start();
    }
    Ok(words)
}

/// Replaces `\t`, `\n`, `\r`, `\\` and octal escapes such as `\037` by their characters. Any other backslash
/// is kept.
pub fn unescaped(word: &str) -> String {
    let mut text = String::new();
    let mut rest = word;
    while let Some((before, escape)) = rest.split_once('\\') {
        let digits = escape.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
        let (character, size) = match (escape.bytes().next(), u8::from_str_radix(&escape[..digits], 8)) {
            (_, Ok(code)) => (char::from(code), digits),
            (Some(b't'), _) => ('\t', 1),
            (Some(b'n'), _) => ('\n', 1),
            (Some(b'r'), _) => ('\r', 1),
            (Some(b'\\'), _) => ('\\', 1),
            _ => ('\\', 0),
        };
        text += before;
        text.push(character);
        rest = &escape[size..];
    }
    text + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_keep_spaces_in_a_word() {
        assert_eq!(words(r#".a  'b c' "d""e" '' it's"#).unwrap(), [".a", "b c", "d\"e", "", "it's"]);
        assert!(words(".a 'b").is_err());
    }

    #[test]
    fn unknown_escapes_stay_as_they_are() {
        assert_eq!(unescaped(r"\t\r\n\037\\t\N\"), "\t\r\n\x1f\\t\\N\\");
    }
}
