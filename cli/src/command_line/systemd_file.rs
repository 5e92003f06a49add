//! Reads a file of variables as systemd's `EnvironmentFile=` does.
//!
//! `dqlite status` takes the cluster from `/etc/default/dqlite`, so it must understand every file with which
//! systemd starts the node. The syntax is that of systemd.exec(5), and differs from that of a shell or of a
//! `.env` file. For example, `A=it's #1` is valid and has the value `it's #1`. There are no errors: systemd
//! skips a line that it does not understand.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

const LINE_ENDS: [char; 2] = ['\n', '\r'];
const BLANKS: [char; 2] = [' ', '\t'];

/// Returns the variables of `text`. The last value of a name counts.
pub fn parse(text: &str) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    let mut rest = text.chars().peekable();
    while rest.peek().is_some() {
        let mut name = String::new();
        while let Some(sign) = rest.next().filter(|sign| !LINE_ENDS.contains(sign)) {
            if sign == '=' && !name.trim_start().starts_with(['#', ';']) {
                variables.insert(name.trim().into(), value(&mut rest));
                break;
            }
            name.push(sign);
        }
    }
    variables
}

/// Reads a value up to the end of its last line: any number of quoted parts, and then unquoted text.
fn value(rest: &mut Peekable<Chars>) -> String {
    let mut value = String::new();
    while let Some(start) = rest.next_if(|sign| BLANKS.contains(sign) || ['\'', '"'].contains(sign)) {
        match start {
            '\'' => value.extend(rest.by_ref().take_while(|sign| *sign != '\'')),
            '"' => {
                while let Some(sign) = rest.next().filter(|sign| *sign != '"') {
                    match rest.next_if(|next| sign == '\\' && "\"\\`$\n".contains(*next)) {
                        Some('\n') => {}
                        escaped => value.push(escaped.unwrap_or(sign)),
                    }
                }
            }
            _ => {}
        }
    }
    // Blanks at the end of the line do not count, unless they are quoted or escaped.
    let mut length = value.len();
    while let Some(sign) = rest.next().filter(|sign| !LINE_ENDS.contains(sign)) {
        match sign {
            '\\' => value.extend(rest.next().filter(|next| !LINE_ENDS.contains(next))),
            _ => value.push(sign),
        }
        if !BLANKS.contains(&sign) {
            length = value.len();
        }
    }
    value.truncate(length);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_that_which_systemd_gives_to_the_node() {
        for (text, expected) in [
            ("  A = a:1, b:1  \r\n", "a:1, b:1"),
            ("A=\"a:1,\n  b:1\"\nB=1", "a:1,\n  b:1"),
            ("A='a:1,\nB=1'", "a:1,\nB=1"),
            ("A=a:1,\\\nb:1", "a:1,b:1"),
            ("A=\"a:1,\\\nb:1\"", "a:1,b:1"),
            ("A=it's #1", "it's #1"),
            ("B=it's\nA=1", "1"),
            (r#"A='x '"'"' y' z"#, "x ' yz"),
            (r#"A="\"\\\x""#, r#""\\x"#),
            ("A=x\\  \n", "x "),
            ("A=old\n[section]\nA=new\n# A=\"comment\n ; A=comment\nexport A=shell", "new"),
            ("A=\"unclosed", "unclosed"),
            ("A=\nB=1", ""),
        ] {
            assert_eq!(parse(text)["A"], expected, "{text:?}");
        }
    }
}
