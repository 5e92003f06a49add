//! Declaration of planted defects, which tests switch on to prove that the simulators find them.

/// Declares an enum of defects, and the list of all of them.
macro_rules! defects {
    ($kind:ident: $($(#[$doc:meta])* $name:ident,)*) => {
        /// Defect that can be switched on.
        #[cfg_attr(not(feature = "planted-bugs"), allow(dead_code))]
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $kind {
            $($(#[$doc])* $name,)*
        }

        impl $kind {
            /// All defects.
            #[cfg(feature = "internals")]
            pub const ALL: &[$kind] = &[$($kind::$name,)*];
        }
    };
}
