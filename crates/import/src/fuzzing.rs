//! The importer's fuzz target.

use tollkeeper_policy::fuzz;

use crate::OverrunMode;

tollkeeper_engine::fuzz_targets! {
    /// Fuzzes the import of `envoyproxy/ratelimit` rules.
    import => import_is_valid;
}

/// Asserts that an imported policy compiles, apart from known errors such as exceeding a maximum
/// size.
fn import_is_valid(input: &[u8]) {
    let Ok(text) = core::str::from_utf8(input) else { return };
    let Ok(imported) = crate::envoy(text, OverrunMode::Deny) else { return };

    if let Err(errors) = fuzz::compile_and_check(&imported.policy) {
        let known_errors = ["are allowed", "more than", "could never", "tables", "matches no"];
        let is_known = known_errors.iter().any(|known| errors.contains(known));
        assert!(is_known, "the imported policy is invalid:\n{errors}\n{}", imported.policy);
    }
}
