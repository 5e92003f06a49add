//! Types of other crates as parameters and in rows, each behind the feature with the name of its crate.
//!
//! They are read through `serde`, so that they also work as fields of a struct. But their own forms for
//! `serde` are not those of SQLite: `serde_json::Value` takes every text for a string, and no crate reads
//! what `datetime()` returns. So the deserializer of a cell looks at the name of the type that is asked for.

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

/// Whether two types are the same. `TypeId` cannot tell: the types of `serde` may have lifetimes.
pub(super) fn is<A: ?Sized, B: ?Sized>() -> bool {
    type_name::<A>() == type_name::<B>()
}

#[cfg(feature = "uuid")]
impl super::value::ToValue for uuid::Uuid {
    fn to_value(&self) -> super::value::Value {
        self.as_bytes().to_value()
    }
}
