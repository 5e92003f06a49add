//! Types of other crates as parameters and in rows, each behind the feature with the name of its crate.
//!
//! They are read through `serde`, so that they also work as fields of a struct. But their own forms for
//! `serde` are not those of SQLite: `serde_json::Value` takes every text for a string, and no crate reads
//! what `datetime()` returns. So the deserializer of a cell looks at the name of the type that is asked for.

#[cfg(feature = "chrono")]
mod chrono;
#[cfg(feature = "jiff")]
mod jiff;
#[cfg(feature = "serde_json")]
pub(super) mod json;
#[cfg(any(feature = "chrono", feature = "jiff", feature = "time"))]
mod moment;
#[cfg(feature = "time")]
pub(super) mod time;

use std::any::type_name;

/// Whether two types are the same. `TypeId` cannot tell: the types of `serde` may have lifetimes.
pub(super) fn is<A: ?Sized, B: ?Sized>() -> bool {
    type_name::<A>() == type_name::<B>()
}

/// Returns a date or time in the form that `T` reads, if `T` is a type of chrono or jiff and the cell has
/// one that fits.
#[cfg(any(feature = "chrono", feature = "jiff"))]
pub(super) fn time_as_text<T>(cell: &super::row::Cell) -> Option<String> {
    let forms = [
        #[cfg(feature = "chrono")]
        chrono::form::<T>(),
        #[cfg(feature = "jiff")]
        jiff::form::<T>(),
    ];
    let form = forms.into_iter().flatten().next()?;
    moment::Moment::of(cell, form).map(|moment| moment.text(form))
}

#[cfg(feature = "uuid")]
impl super::ToValue for uuid::Uuid {
    fn to_value(&self) -> super::Value {
        self.as_bytes().to_value()
    }
}
