//! A hash of the state, by which replicas compare theirs. To begin it takes no longer for a large
//! state than for a small one. Any thread can finish it, while the state changes.

use alloc::sync::Arc;

use crate::billing::SavedBilling;
use crate::store::Store;
use crate::table::{PreparedSnapshot, Snapshot, Table};
use crate::time::Now;

use super::{State, lock};

/// The state of one instant, to be hashed. No snapshot can begin until its counters are read.
pub struct PendingHash {
    now: Now,
    counters: Snapshot<Arc<Table>>,
    hashes_limits: bool,
    store: Store,
    billing: SavedBilling,
    /// The hash of the parts that always know theirs.
    others: u64,
}

impl State {
    /// The hash of the state. Returns `None` while a snapshot is written. The rules of
    /// [`Table::hash`] apply.
    pub fn hash(&self, now: Now) -> Option<u64> {
        self.begin_hash(now)?.finish(|| true)
    }

    /// Begins [`State::hash`].
    pub fn begin_hash(&self, now: Now) -> Option<PendingHash> {
        let table = self.table.load_full();
        table.reach(now);
        let changes_max = self.budget.before_images_max(&table);
        let hashes_limits = table.hashes_limits();
        let counters = PreparedSnapshot::take(table)?.begin(changes_max);

        let store = lock(&self.store).clone();
        let shareholders = self.registry().hash() ^ self.skips().hash();
        let ids = lock(&self.sessions).text_ids.hash();
        let others = shareholders ^ ids ^ lock(&self.reservations).hash();
        let billing = self.billing.begin_hash();
        Some(PendingHash { now, counters, hashes_limits, store, billing, others })
    }
}

impl PendingHash {
    /// Computes the hash. It often calls `goes_on` while it reads the counters, and drops that
    /// once a snapshot can begin. `None`: it has said no, or too many counters changed meanwhile.
    pub fn finish(self, mut goes_on: impl FnMut() -> bool) -> Option<u64> {
        let counters = self.counters.hash(self.now, self.hashes_limits, &mut goes_on)?;
        drop(goes_on);

        let money = self.billing.hash();
        Some(counters.wrapping_add(self.store.hash(self.now.time)) ^ self.others ^ money)
    }
}
