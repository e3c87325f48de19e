//! Aliases that keep code written against the first release compiling.
//!
//! Each alias must be at its original path, so each module invokes the macro for its own aliases.
//! The aliases are hidden from the documentation. They are not `#[deprecated]`, because that would
//! break builds that use `-D warnings`.

/// Expands to the aliases that belong in the given module or `impl` block.
macro_rules! old_names {
    (permit) => {
        #[doc(hidden)]
        pub use ParseIdError as PermitIdError;
    };
    (response) => {
        #[doc(hidden)]
        pub use {
            PrepareAnswer as Prepared, Provenance as Witness,
            encode_prepare_answer as encode_prepared,
        };
    };
    (status) => {
        impl Actor {
            #[doc(hidden)]
            #[allow(non_upper_case_globals)]
            pub const Us: Self = Self::Authors;
        }
    };
    (client) => {
        #[doc(hidden)]
        pub use crate::response::SetAnswer as SetDone;
    };
    (CheckArgs) => {
        /// Sets the costs by position, in the order of the handle's meters. Unlike costs set with
        /// [`Self::cost`], these are not remapped when a policy change reorders the meters.
        #[doc(hidden)]
        pub fn costs(mut self, costs: impl Into<Vec<u64>>) -> Self {
            self.positional_costs = costs.into();
            self
        }
    };
}
