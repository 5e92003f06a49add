//! Provides the macro `defects!`, which declares an enum of deliberate bugs that tests can switch on.
//!
//! This project tests its Raft code, its SQLite VFS and the layer between them with simulators that inject
//! random failures. A simulator that reports nothing might simply be unable to see bugs. So each of these
//! layers contains known bugs behind switches, and tests check that the simulator detects every one of them.
//! The macro generates the enum of switches for one layer, and a list of all its variants for those tests.
//! The switches have an effect only in builds with the cargo feature `planted-bugs`.

/// Declares an enum named `$kind` with one variant for each deliberate bug, and a constant `ALL` that lists
/// the variants.
macro_rules! defects {
    ($kind:ident: $($(#[$doc:meta])* $name:ident,)*) => {
        /// Deliberate bug that a test can switch on.
        #[cfg_attr(not(feature = "planted-bugs"), allow(dead_code))]
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $kind {
            $($(#[$doc])* $name,)*
        }

        impl $kind {
            /// Every variant, so that a test can try each bug in turn.
            #[cfg(feature = "internals")]
            pub const ALL: &[$kind] = &[$($kind::$name,)*];
        }
    };
}
