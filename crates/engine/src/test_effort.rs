//! How many cases, seeds or rounds the randomized tests try. `TOLLKEEPER_TEST_EFFORT` names the tier.

/// Returns `quick` for `cargo test` and `.ci/run`, and `landing` or `full` for parts of `.ci/long`.
pub fn tiered<T>(quick: T, landing: T, full: T) -> T {
    match std::env::var("TOLLKEEPER_TEST_EFFORT").as_deref() {
        Err(_) => quick,
        Ok("landing") => landing,
        Ok("full") => full,
        Ok(other) => {
            panic!("`TOLLKEEPER_TEST_EFFORT` must be unset, `landing` or `full`, but is `{other}`")
        }
    }
}

/// Like [`tiered`], for a test whose usual effort is quick enough for both of the first tiers.
pub fn test_effort<T: Copy>(usual: T, full: T) -> T {
    tiered(usual, usual, full)
}
