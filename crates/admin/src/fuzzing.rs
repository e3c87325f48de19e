//! The fuzz target of this crate.

tollkeeper_engine::fuzz_targets! {
    /// Requests of operators to the admin port.
    admin => crate::fuzz::admin;
}
