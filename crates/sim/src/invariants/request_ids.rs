//! Invariant: a check with an idempotency key is charged exactly once, however often and wherever
//! it is retried.
//!
//! Clients retry until they get a reply, so the exact sum is known at the end of a run.

use std::collections::BTreeMap;

pub(in super::super) fn check(used: u64, once: &BTreeMap<(usize, u64), u64>) -> Result<(), String> {
    let known: u64 = once.values().sum();
    if used == known {
        return Ok(());
    }
    Err(format!("{} request ids cost {known} units, but the counter has {used}", once.len()))
}
