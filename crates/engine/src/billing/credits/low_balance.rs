//! Low-balance detection for prepaid credits.
//!
//! Operators want to hear that a customer is running out of credits, once, and not on every request
//! that follows. Detection is therefore edge-triggered: a balance that drops to its threshold is
//! flagged and queues one event. Only a grant that lifts the balance above the threshold clears the
//! flag. The service drains the queue and sends the notifications.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::billing::totals::SeriesId;
use crate::key::Key;
use crate::sync::{ArcSwap, AtomicU64, Mutex, MutexGuard, Ordering, PoisonError};

use super::balance::Balance;

/// The queue holds this many events, plus one for each grant.
pub(super) const BASE_QUEUE_CAPACITY: usize = 16_384;

/// A balance dropped to or below its threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LowBalanceEvent {
    /// The prepaid limit.
    pub series: SeriesId,
    /// The customer.
    pub key: Key,
    /// How many grants the customer has received. Unique among the events for one key.
    pub grant_count: u32,
    /// Credits remaining. Negative if the balance is in debt.
    pub balance: i64,
    /// Unix time in seconds.
    pub at: u32,
}

/// Events since the queue was last drained. Every replica produces the same events.
#[derive(Debug, Default)]
pub struct LowBalanceQueue {
    /// Oldest first.
    pub queue: Vec<LowBalanceEvent>,
    /// Events discarded because the queue was full.
    pub dropped: u64,
}

#[derive(Default)]
pub(super) struct LowBalanceDetector {
    /// A limit with no entry is not monitored.
    thresholds: ArcSwap<BTreeMap<SeriesId, u64>>,
    queue: Mutex<LowBalanceQueue>,
    /// Relaxed ordering is enough: no other data is published through this value.
    capacity: AtomicU64,
}

impl LowBalanceDetector {
    pub(super) fn set_thresholds(&self, thresholds: BTreeMap<SeriesId, u64>) {
        self.thresholds.store(Arc::new(thresholds));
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

    /// Flags `balance` and queues an event if it has just become low.
    ///
    /// The flag is set even if the queue is full, so a dropped event is not raised again.
    pub(super) fn check(&self, key: Key, balance: &mut Balance, now: u32) {
        let already_flagged = balance.is_low;
        if already_flagged || balance.is_tombstone() || !self.is_low(balance, now) {
            return;
        }

        balance.is_low = true;
        let mut events = self.lock_queue();
        if events.queue.len()
            >= BASE_QUEUE_CAPACITY.max(self.capacity.load(Ordering::Relaxed) as usize)
        {
            events.dropped += 1;
            return;
        }
        events.queue.push(LowBalanceEvent {
            series: balance.series,
            key,
            grant_count: balance.next_number,
            balance: balance.running(now).balance,
            at: now,
        });
    }
}
