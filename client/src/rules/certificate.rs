//! Error for servers that cannot be asked because of a certificate: theirs, the client's, or a missing one.
//!
//! Causes are recognised by their texts, because a connect function of the application has its own errors.

/// Words before the problems that no certificate has caused.
const OTHER_PROBLEMS: &str = ". Other servers: ";

/// Returns the address and the cause in a problem "ADDRESS: TEXT", if that is a certificate.
fn refusal_in(problem: &str) -> Option<(&str, String)> {
    let (address, text) = problem.split_once(": ").filter(|(address, _)| !address.contains(' '))?;
    let text = text.trim_start_matches(&format!("cannot connect to {address}: "));
    let text = text.trim_start_matches("the connection to the server failed: ");
    // A host may have the word in its name.
    if !text.split([' ', ',', ':']).any(|word| word == "certificate") {
        return None;
    }
    let cause = match text.split_once(' ') {
        Some(("it", rest)) => format!("the server {rest}"),
        Some(("its", rest)) => format!("the server's {rest}"),
        _ => text.into(),
    };
    Some((address, cause))
}

/// Returns the text of the error if a certificate has caused one of these problems. It has each such
/// cause once, with the addresses, and then the other problems.
pub fn cause_among(problems: &[String]) -> Option<String> {
    let mut refusals: Vec<(String, &str)> = Vec::new();
    let mut others = Vec::new();
    for problem in problems {
        match refusal_in(problem) {
            Some((address, cause)) => refusals.push((cause, address)),
            None => others.push(problem.as_str()),
        }
    }
    if refusals.is_empty() {
        return None;
    }
    refusals.sort();
    let causes = refusals.chunk_by(|one, other| one.0 == other.0).map(|same| {
        let addresses: Vec<&str> = same.iter().map(|(_, address)| *address).collect();
        format!("{} (at {})", same[0].0, addresses.join(", "))
    });
    let mut text = causes.collect::<Vec<_>>().join("; ");
    if !others.is_empty() {
        text += OTHER_PROBLEMS;
        text += &others.join("; ");
    }
    Some(text)
}

/// Whether such a text names no other problem, such as a server that is down.
pub fn is_sole_cause(text: &str) -> bool {
    !text.contains(OTHER_PROBLEMS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::Cause;

    #[test]
    fn each_cause_comes_once_and_before_other_problems() {
        let problems = [
            "certificates.lan:1: cannot look up certificates.lan",
            "b:1: the connection to the server failed: it refuses the certificate",
            "a:1: cannot connect to a:1: it refuses the certificate",
            "c:1: its certificate has expired",
        ]
        .map(String::from);
        let text = |problems| cause_among(problems).map(|text| Cause::NoLeader(text).to_string());
        let causes = "the server refuses the certificate (at a:1, b:1); the server's certificate has expired \
                      (at c:1)";
        assert_eq!(text(&problems[..1]), None);
        assert_eq!(text(&problems[1..]).unwrap(), causes);
        assert_eq!(text(&problems).unwrap(), format!("{causes}. Other servers: {}", problems[0]));
        assert!(is_sole_cause(causes) && !is_sole_cause(&text(&problems).unwrap()));
    }
}
