//! Once all faults have ended, every node soon decides again, and all nodes reach the same index.

/// The time limit until every node decides again, in ticks.
pub(in super::super) const DECIDES_WITHIN: u64 = 10_000;

/// The time limit until all requests are answered and all nodes have applied the same entries, in
/// ticks.
pub(in super::super) const SETTLES_WITHIN: u64 = 15_000;

pub(in super::super) fn decides(which: &[bool]) -> Result<(), String> {
    if which.iter().all(|decides| *decides) {
        return Ok(());
    }
    Err(format!("{DECIDES_WITHIN} ms after all faults ended, not every node decides: {which:?}"))
}

pub(in super::super) fn settles(applied: &[u64], waiting: usize) -> Result<(), String> {
    if waiting == 0 && applied.windows(2).all(|pair| pair[0] == pair[1]) {
        return Ok(());
    }
    Err(format!(
        "{SETTLES_WITHIN} ms later nodes have applied {applied:?}, and {waiting} clients wait"
    ))
}
