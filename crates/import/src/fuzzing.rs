//! The fuzz target of this crate.

use tollkeeper_policy::fuzz;

use crate::OverrunMode;

tollkeeper_engine::fuzz_targets! {
    /// Rules of envoyproxy/ratelimit.
    import => import_is_valid;
}

/// Imported rules are a valid policy, unless they are too large for one.
fn import_is_valid(input: &[u8]) {
    let Ok(text) = core::str::from_utf8(input) else { return };
    let Ok(imported) = crate::envoy(text, OverrunMode::Deny) else { return };

    if let Err(errors) = fuzz::compile_and_check(&imported.policy) {
        let known_errors = ["allowed", "more than", "could never", "tables", "matches no"];
        let is_known = known_errors.iter().any(|known| errors.contains(known));
        assert!(is_known, "what was imported is no policy:\n{errors}\n{}", imported.policy);
    }
}
