//! Invariant: a Redis key is linearizable, whichever leader runs the scripts.
//!
//! No two increments return the same sum, a later increment returns a higher sum, and the key
//! includes every acknowledged increment.

use tollkeeper_engine::store::Store;
use tollkeeper_engine::time::Timestamp;

pub(in super::super) const SUM_KEY: &[u8] = b"sum";

/// An increment of [`SUM_KEY`] by one.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Addition {
    pub(in super::super) called_at: u64,
    pub(in super::super) replied_at: u64,
    /// The value in the reply. `None` if the outcome is unknown.
    pub(in super::super) sum: Option<i64>,
}

pub(in super::super) fn check(
    store: &Store,
    now: Timestamp,
    all: &[Addition],
) -> Result<(), String> {
    let stored =
        store.get(store.location(0, SUM_KEY), 0, SUM_KEY).map_or(0, |entry| entry.used(now));
    let mut known: Vec<_> = all.iter().filter(|addition| addition.sum.is_some()).collect();
    known.sort_by_key(|addition| addition.sum);
    let mut called_at = 0;
    for (before, addition) in known.iter().zip(known.iter().skip(1)) {
        called_at = before.called_at.max(called_at);
        if before.sum == addition.sum || addition.replied_at < called_at {
            return Err(format!("{addition:?} cannot follow {before:?}, or an earlier one"));
        }
    }
    let highest = known.last().and_then(|addition| addition.sum).unwrap_or(0) as u64;
    if !(highest..=all.len() as u64).contains(&stored) || store.serials().applied == 0 {
        let (count, serials) = (all.len(), store.serials());
        return Err(format!(
            "{count} additions heard up to {highest}; the key has {stored}, after {serials:?}"
        ));
    }
    Ok(())
}
