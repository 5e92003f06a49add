//! Lets applications use the date, JSON and UUID types of other crates as parameters and as column values.
//!
//! Each crate (`chrono`, `jiff`, `time`, `serde_json`, `uuid`) is supported behind the Cargo feature of the
//! same name. Parameters are converted by implementations of `ToValue`. Columns are read through `serde`, so
//! that these types also work as fields of a struct.
//!
//! However, the `Deserialize` implementations of these types do not expect SQLite's formats.
//! `serde_json::Value` would take JSON text as a plain string, and no date crate reads what SQLite's
//! `datetime()` returns. So the deserializer of a column looks at the name of the Rust type that the
//! application has requested, and converts the value into the format which that type expects. The submodule
//! `moment` parses SQLite's date formats for all three date crates.

#[cfg(feature = "chrono")]
pub(super) mod chrono;
#[cfg(feature = "jiff")]
pub(super) mod jiff;
#[cfg(feature = "serde_json")]
pub(crate) mod json;
#[cfg(any(feature = "chrono", feature = "jiff", feature = "time"))]
pub(super) mod moment;
#[cfg(feature = "time")]
pub(super) mod time;

use std::any::type_name;

/// Whether `A` and `B` are the same type. This compares their names, because `TypeId` needs `'static` types
/// and the types of `serde` may have lifetimes.
pub(super) fn is<A: ?Sized, B: ?Sized>() -> bool {
    type_name::<A>() == type_name::<B>()
}

#[cfg(feature = "uuid")]
impl super::value::ToValue for uuid::Uuid {
    fn to_value(&self) -> super::value::Value {
        self.as_bytes().to_value()
    }
}
