//! Converts the parameters of a statement, given by position or by name, into the list of values that is sent
//! to the server.
//!
//! The protocol can bind parameters only by position. To support names, the client scans the SQL text and
//! numbers the placeholders by the same rules as SQLite. For example, in `SET age = :age WHERE name = :name
//! AND age < :age`, `:age` has the number 1 and `:name` the number 2. A placeholder without a value, or a
//! value without a placeholder, is an error, so that a misspelled name does not silently bind NULL.

use std::borrow::Cow;
use std::collections::HashMap;

use super::error::Error;
use super::value::Value;
use crate::sql_tokens::next_token;

/// Highest placeholder number for which the client allocates a value. SQLite's own limit is 32,766 by
/// default, and 250,000 in Debian.
const NUMBER_MAX: usize = 1 << 20;

/// Parameters of a statement.
///
/// For positional parameters, use [`params!`](crate::params) or any other list of [`Value`]s, in the order of
/// the placeholders' numbers. For named parameters, use [`named_params!`](crate::named_params).
#[diagnostic::on_unimplemented(note = "use `params![a, b]` or `named_params! {{ \":name\": a }}`")]
pub trait Params {
    /// Returns the values in the order of the placeholder numbers in `sql`.
    fn values(&self, sql: &str) -> Result<Cow<'_, [Value]>, Error>;
}

impl<T: AsRef<[Value]>> Params for T {
    fn values(&self, _: &str) -> Result<Cow<'_, [Value]>, Error> {
        Ok(Cow::Borrowed(self.as_ref()))
    }
}

/// Named parameters of a statement, usually created with [`named_params!`](crate::named_params). If the names
/// are known only at run time, collect this type from an iterator over pairs of a name and a [`Value`].
#[derive(Debug, Clone, PartialEq, Default)]
pub struct NamedParams {
    pairs: Vec<(Cow<'static, str>, Value)>,
}

/// Builds the named parameters of a statement, for placeholders such as `:name`, `@name`, `$name` and `?1`.
///
/// Write each name exactly as in the statement, including its first character. A placeholder without a value,
/// or a value without a placeholder, makes the call fail with [`Error::Misuse`].
///
/// ```
/// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
/// let sql = "UPDATE people SET age = :age WHERE name = :name AND age < :age";
/// db.execute(sql, dqlite::named_params! { ":name": "Ada", ":age": 37 }).await?;
/// # Ok(())
/// # }
/// ```
#[macro_export]
macro_rules! named_params {
    () => { <$crate::NamedParams as ::core::default::Default>::default() };
    ($($name:literal: $value:expr),+ $(,)?) => {
        <$crate::NamedParams as ::core::iter::FromIterator<_>>::from_iter([
            $(($name, $crate::ToValue::to_value(&$value))),+
        ])
    };
}

impl<N: Into<Cow<'static, str>>> FromIterator<(N, Value)> for NamedParams {
    fn from_iter<I: IntoIterator<Item = (N, Value)>>(pairs: I) -> NamedParams {
        NamedParams { pairs: pairs.into_iter().map(|(name, value)| (name.into(), value)).collect() }
    }
}

impl Params for NamedParams {
    fn values(&self, sql: &str) -> Result<Cow<'_, [Value]>, Error> {
        let placeholders = placeholders(sql)?;
        let numbers: HashMap<&[u8], usize> = placeholders.iter().copied().collect();
        let mut values = vec![None; numbers.values().copied().max().unwrap_or(0)];
        for (name, value) in &self.pairs {
            let number = if name == "?" { None } else { numbers.get(name.as_bytes()) };
            let Some(number) = number else {
                let text = "write a name as it stands there, with its :, @ or $";
                return Err(Error::Misuse(format!("the statement has no parameter {name}: {text}")));
            };
            if values[number - 1].replace(value).is_some() {
                return Err(Error::Misuse(format!("the parameter {name} has two values")));
            }
        }
        if let Some((name, _)) = placeholders.iter().find(|(_, number)| values[number - 1].is_none()) {
            return Err(Error::Misuse(match *name {
                b"?" => "the parameter ? has no name: give it one, or use `params!`".into(),
                name => format!("the parameter {} has no value", String::from_utf8_lossy(name)),
            }));
        }
        // Gaps in the numbering, such as `?2` in a statement with only `?1` and `?3`, are bound to NULL.
        Ok(values.into_iter().map(|value| value.cloned().unwrap_or_default()).collect())
    }
}

impl Params for &NamedParams {
    fn values(&self, sql: &str) -> Result<Cow<'_, [Value]>, Error> {
        (**self).values(sql)
    }
}

/// Returns each placeholder of a statement with its number, counted from 1. `?N` has the number N. A bare
/// `?`, and a name at its first use, get the highest number so far plus one.
fn placeholders(sql: &str) -> Result<Vec<(&[u8], usize)>, Error> {
    let mut text = sql.as_bytes();
    let mut found = Vec::new();
    let mut highest = 0;
    let mut named = HashMap::new();
    while let Some(token) = next_token(&mut text) {
        let name = token.text();
        let number = match name {
            b"?" => highest + 1,
            [b'?', digits @ ..] => {
                let digits = String::from_utf8_lossy(digits);
                let number = digits.parse().ok().filter(|number| (1..=NUMBER_MAX).contains(number));
                number.ok_or_else(|| {
                    Error::Misuse(format!("the number of parameter ?{digits} is out of range"))
                })?
            }
            [b':' | b'@' | b'$' | b'#', _, ..] => *named.entry(name).or_insert(highest + 1),
            _ => continue,
        };
        highest = highest.max(number);
        found.push((name, number));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TERMS: [&str; 16] = [
        "?",
        "?1",
        "?3",
        "?07",
        ":a",
        "@a",
        "$a",
        ":A",
        ":é",
        "#a",
        "$a::b(c'd)",
        ":1",
        "':a ?'",
        "/* :b */ 1",
        "1 AS \"@c\"",
        "1 AS a$b -- ?\n",
    ];

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn placeholders_have_the_numbers_that_sqlite_gives_them(
            terms in prop::collection::vec(prop::sample::select(&TERMS[..]), 1..8)
        ) {
            let sql = format!("SELECT {}", terms.join(","));
            let sqlite = rusqlite::Connection::open_in_memory()?;
            let mut statement = sqlite.prepare(&sql)?;
            let numbers: Vec<usize> = placeholders(&sql)?.into_iter().map(|(_, number)| number).collect();
            prop_assert_eq!(numbers.iter().copied().max().unwrap_or(0), statement.parameter_count());
            for number in 1..=statement.parameter_count() {
                statement.raw_bind_parameter(number, -(number as i64))?;
            }
            let mut rows = statement.raw_query();
            let row = rows.next()?.unwrap();
            let values = (0..terms.len()).filter_map(|column| row.get::<_, i64>(column).ok());
            let bound = values.filter_map(|value| usize::try_from(-value).ok());
            prop_assert_eq!(numbers, bound.collect::<Vec<_>>());
        }
    }

    #[test]
    fn every_placeholder_needs_one_value_and_every_value_a_placeholder() {
        let values = crate::named_params! { ":b": 2, "?4": 4, "@a": 1 };
        assert_eq!(*values.values("SELECT @a, :b, @a, ?4, ?1").unwrap(), crate::params![1, 2, None::<u8>, 4]);
        for (sql, values, words) in [
            ("SELECT :a, :b", crate::named_params! { ":a": 1 }, ":b has no value"),
            ("SELECT :a", crate::named_params! { "a": 1 }, "no parameter a:"),
            ("SELECT ':a'", crate::named_params! { ":a": 1 }, "no parameter :a"),
            ("SELECT :a, ?1", crate::named_params! { ":a": 1, "?1": 1 }, "two values"),
            ("SELECT :a, ?", crate::named_params! { ":a": 1 }, "has no name"),
            ("SELECT ?0", crate::named_params! {}, "out of range"),
            ("SELECT ?99999999999", crate::named_params! {}, "out of range"),
        ] {
            assert!(matches!(values.values(sql), Err(Error::Misuse(text)) if text.contains(words)), "{sql}");
        }
    }
}
