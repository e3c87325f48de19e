//! How many cases, seeds or rounds the randomized tests try.

/// Returns `full` if `TOLLKEEPER_TEST_DOSE=full`, otherwise `usual`.
pub fn dose<T>(usual: T, full: T) -> T {
    match std::env::var("TOLLKEEPER_TEST_DOSE").as_deref() {
        Err(_) => usual,
        Ok("full") => full,
        Ok(other) => panic!("`TOLLKEEPER_TEST_DOSE` must be unset or `full`, but is `{other}`"),
    }
}
