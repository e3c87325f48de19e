//! Each request id is charged once, however often the request was sent, and to whichever nodes. In
//! the end every client has an answer for each id, so the exact sum is known.

use std::collections::BTreeMap;

/// Compares the counter with the cost of each id that was charged.
pub(in super::super) fn check(used: u64, once: &BTreeMap<(usize, u64), u64>) -> Result<(), String> {
    let known: u64 = once.values().sum();
    if used == known {
        return Ok(());
    }
    Err(format!("{} request ids cost {known} units, but the counter has {used}", once.len()))
}
