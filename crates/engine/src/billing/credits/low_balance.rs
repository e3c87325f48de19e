//! Notices when a [`Balance`] becomes low, and queues a [`LowBalanceEvent`] for it. A balance falls only once,
//! until a grant lifts it above its level again.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::billing::totals::SeriesId;
use crate::key::Key;
use crate::sync::{ArcSwap, AtomicU64, Mutex, MutexGuard, Ordering, PoisonError};

use super::balance::Balance;

/// So many falls can wait to be taken, and one more for each
/// [grant](crate::billing::credits::Grant).
pub(super) const BASE_QUEUE_CAPACITY: usize = 16_384;

/// A balance that has fallen to the level at which its limit counts it as low.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LowBalanceEvent {
    /// The limit.
    pub series: SeriesId,
    /// The customer.
    pub key: Key,
    /// How many grants the customer has had. No two falls of a key have the same number.
    pub grant_count: u32,
    /// The units that were left after the fall.
    pub balance: i64,
    /// The second of the fall.
    pub at: u32,
}

/// The falls since somebody last took them. Each replica finds the same ones.
#[derive(Debug, Default)]
pub struct LowBalanceQueue {
    /// The falls, the oldest first.
    pub events: Vec<LowBalanceEvent>,
    /// How many further falls did not fit into the list.
    pub dropped: u64,
}

#[derive(Default)]
pub(super) struct LowBalanceDetector {
    thresholds: ArcSwap<BTreeMap<SeriesId, u64>>,
    queue: Mutex<LowBalanceQueue>,
    /// Relaxed: it is read by itself.
    capacity: AtomicU64,
}

impl LowBalanceDetector {
    pub(super) fn set_thresholds(&self, levels: BTreeMap<SeriesId, u64>) {
        self.thresholds.store(Arc::new(levels));
    }

    pub(super) fn set_capacity(&self, capacity: usize) {
        self.capacity.store(capacity as u64, Ordering::Relaxed);
    }

    pub(super) fn lock_queue(&self) -> MutexGuard<'_, LowBalanceQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_low(&self, balance: &Balance, now: u32) -> bool {
        let level = self.thresholds.load().get(&balance.series).copied();
        level.is_some_and(|level| balance.running(now).balance <= level.cast_signed())
    }

    /// Records a fall if the balance has just become low.
    pub(super) fn check(&self, key: Key, balance: &mut Balance, now: u32) {
        let has_fallen_before = balance.is_low;
        if has_fallen_before || balance.is_tombstone() || !self.is_low(balance, now) {
            return;
        }

        balance.is_low = true;
        let mut events = self.lock_queue();
        if events.events.len()
            >= BASE_QUEUE_CAPACITY.max(self.capacity.load(Ordering::Relaxed) as usize)
        {
            events.dropped += 1;
            return;
        }
        events.events.push(LowBalanceEvent {
            series: balance.series,
            key,
            grant_count: balance.next_number,
            balance: balance.running(now).balance,
            at: now,
        });
    }
}
