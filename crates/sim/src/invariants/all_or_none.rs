//! Invariant: a check is charged on all of its limits or on none.
//!
//! Most checks charge `TwinBefore` first and `TwinAfter` last, and the rest charge neither, so the
//! two counters must be equal.

/// Compares the usage of `TwinBefore` with that of `TwinAfter`.
pub(in super::super) fn check(first: u64, last: u64) -> Result<(), String> {
    if first == last {
        return Ok(());
    }
    Err(format!(
        "checks were charged in part: {first} units on the first counter, {last} on the last"
    ))
}
