//! Scales the number of cases, seeds or rounds in randomized tests by the tier in
//! `TOLLKEEPER_TEST_EFFORT`.

/// Returns the value for the current tier. `cargo test` and `.ci/run` use `quick`, and parts of
/// `.ci/long` use `landing` or `full`.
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

/// Returns `full` in the full tier, and `usual` in the others.
pub fn test_effort<T: Copy>(usual: T, full: T) -> T {
    tiered(usual, usual, full)
}
