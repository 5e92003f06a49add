//! Builds a clear error message when the client cannot reach a cluster because of a TLS certificate.
//!
//! A failed search for the leader yields one error text for each server. If the cause is a certificate, a
//! message such as "no leader found" would mislead the operator, and retrying would not help. The certificate
//! may be the server's or the client's, or one side may lack a certificate altogether. So this module picks
//! out the certificate errors, merges identical ones, and puts them first: "CAUSE (at ADDRESS, ADDRESS).
//! Other servers: …".
//!
//! Certificate errors are recognised by the word "certificate" in their text, because the application may
//! supply its own connect function with its own error types.

use crate::values::cannot_connect;
use crate::wire::rights::GIVES_NO_RIGHTS;

/// Separates the certificate errors in a message from the errors with other causes.
const OTHER_PROBLEMS: &str = ". Other nodes: ";

/// Splits an error text of the form "ADDRESS: TEXT" into the address and the cause. Returns `None` unless the
/// cause is a certificate.
fn refusal_in(problem: &str) -> Option<(&str, String)> {
    let (address, text) = problem.split_once(": ").filter(|(address, _)| !address.contains(' '))?;
    let text = text.trim_start_matches(&cannot_connect(address));
    let text = text.trim_start_matches("the connection to the node failed: ");
    // Match only the whole word, because a host name may contain "certificate".
    if !text.split([' ', ',', ':']).any(|word| word == "certificate") {
        return None;
    }
    let cause = match text.split_once(' ') {
        Some(("it", rest)) => format!("the node {rest}"),
        Some(("its", rest)) => format!("the node's {rest}"),
        _ => text.into(),
    };
    Some((address, cause))
}

/// Combines the errors of several servers into one message, or returns `None` if no certificate caused any of
/// them. The message has each certificate error once, with the affected addresses, followed by the other
/// errors.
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

/// Returns whether a message from [`cause_among`] has only certificate errors, and no other error such as a
/// server that is down.
pub fn is_sole_cause(text: &str) -> bool {
    !text.contains(OTHER_PROBLEMS)
}

/// Returns whether a server has accepted the client's certificate, but has no rights on record for it. The
/// message then has its own remedy, and advice to check the certificate would mislead.
pub fn lacks_rights(text: &str) -> bool {
    text.contains(GIVES_NO_RIGHTS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::Cause;

    #[test]
    fn each_cause_comes_once_and_before_other_problems() {
        let problems = [
            "certificates.lan:1: cannot look up certificates.lan",
            "b:1: the connection to the node failed: it refuses the certificate",
            "a:1: cannot connect to a:1: it refuses the certificate",
            "c:1: its certificate has expired",
        ]
        .map(String::from);
        let text = |problems| cause_among(problems).map(|text| Cause::NoLeader(text).to_string());
        let causes = "the node refuses the certificate (at a:1, b:1); the node's certificate has expired \
                      (at c:1)";
        assert_eq!(text(&problems[..1]), None);
        assert_eq!(text(&problems[1..]).unwrap(), causes);
        assert_eq!(text(&problems).unwrap(), format!("{causes}. Other nodes: {}", problems[0]));
        assert!(is_sole_cause(causes) && !is_sole_cause(&text(&problems).unwrap()));
    }
}
