//! All or nothing: a check of several limits is charged on all of them or on none. Most checks of
//! the simulation charge `TwinBefore` first and `TwinAfter` last, and the others charge neither. So
//! these two counters must always be equal.

/// Compares the units on `TwinBefore` with those on `TwinAfter`.
pub(in super::super) fn check(first: u64, last: u64) -> Result<(), String> {
    if first == last {
        return Ok(());
    }
    Err(format!(
        "checks were charged in part: {first} units on the first counter, {last} on the last"
    ))
}
