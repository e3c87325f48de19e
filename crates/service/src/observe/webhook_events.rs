//! Queues a webhook event when a [subject](tollkeeper_policy::Subject) reaches one of a limit's
//! `notify` thresholds. The `node` crate delivers the events.
//!
//! Every request that finds a threshold reached queues an event, unless this node recently queued
//! the same one. If the queue is full, the subject's next request therefore tries again.
//!
//! An event's id depends only on the key, quota, threshold and window. It is the same on all nodes
//! and in every retry, so receivers can discard duplicates.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, OnceLock};

use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_engine::kinds::Fill;
use tollkeeper_engine::time::{Now, SECOND, UtcTime};
use tollkeeper_policy::{Subject, window_secs};

use crate::lock;

const QUEUED_MAX: usize = 4096;

/// Recent ids are kept in a set-associative cache of this many sets of [`SET_IDS`] ids, which takes
/// 2 MiB.
const SETS: usize = 1 << 15;
const SET_IDS: usize = 8;

/// A limit without fixed windows notifies once per period of wall time. The period is the limit's
/// window length, but at least this long.
const PERIOD_SECONDS_MIN: u64 = 60;

/// The period for limits that do not refill over time.
const LEVEL_PERIOD_SECONDS: u64 = 86_400;

/// A counter reached a threshold.
#[derive(Clone, Copy, Debug)]
pub struct WebhookEvent {
    pub id: u128,
    /// The threshold, as a percentage of the quota.
    pub percent: u8,
    pub subject: Subject,
    pub reading: Reading,
    pub at: UtcTime,
}

/// The queue of events for the webhook sender, and its delivery statistics.
pub struct WebhookEvents {
    ids: KeySpace,
    /// Set once a sender has subscribed.
    queue: OnceLock<EventQueue>,
    failure: Mutex<Option<String>>,
    overflowed: AtomicU64,
    /// Events that the receiver accepted.
    pub delivered: AtomicU64,
    /// Failed delivery attempts.
    pub failed: AtomicU64,
    /// Events that were abandoned.
    pub dropped: AtomicU64,
}

/// A snapshot of the delivery statistics in [`WebhookEvents`].
#[derive(Clone, Copy, Debug)]
pub struct WebhookCounts {
    pub delivered: u64,
    pub failed: u64,
    pub dropped: u64,
}

struct EventQueue {
    sender: SyncSender<WebhookEvent>,
    /// The high half of an id selects the set, which stores the low half, newest first.
    recent_ids: Box<[[AtomicU64; SET_IDS]]>,
}

impl WebhookEvents {
    pub(crate) fn new(seed: &Seed) -> Self {
        let ids = KeySpace::derive(seed, [&b"notice"[..]]);
        Self {
            ids,
            queue: Default::default(),
            failure: Default::default(),
            overflowed: Default::default(),
            delivered: Default::default(),
            failed: Default::default(),
            dropped: Default::default(),
        }
    }

    /// Enables events, and returns their receiver. Only the first call's receiver gets events.
    pub fn subscribe(&self) -> Receiver<WebhookEvent> {
        let (sender, receiver) = sync_channel(QUEUED_MAX);
        self.queue.get_or_init(|| EventQueue {
            sender,
            recent_ids: (0..SETS).map(|_| Default::default()).collect(),
        });
        receiver
    }

    pub fn counts(&self) -> WebhookCounts {
        WebhookCounts {
            delivered: self.delivered.load(Ordering::Relaxed),
            failed: self.failed.load(Ordering::Relaxed),
            dropped: self.dropped.load(Ordering::Relaxed),
        }
    }

    /// Returns why the last event was not delivered, or `None` if it was.
    pub fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }

    pub fn set_failure(&self, reason: Option<String>) {
        *lock(&self.failure) = reason;
    }

    /// Returns how often the queue was full since the last call.
    pub fn take_overflowed(&self) -> u64 {
        self.overflowed.swap(0, Ordering::Relaxed)
    }

    /// Removes `id` from the recent ids, so that a later request raises the event again.
    pub fn forget(&self, id: u128) {
        let Some(queue) = self.queue.get() else { return };
        for recent_ids in &queue.recent_ids[(id >> 64) as usize % SETS] {
            let _ = recent_ids.compare_exchange(id as u64, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Queues an event for each threshold that `reading` has reached, unless it was queued
    /// recently.
    pub(crate) fn check_thresholds(
        &self,
        thresholds: &[u8],
        charge: &Charge,
        reading: &Reading,
        now: Now,
        subject: &dyn Fn() -> Subject,
    ) {
        // In a fallback chain, a limit whose successor pays is exhausted, although it denies
        // nothing.
        let is_passed_over = reading.is_on_standby() && !reading.fits;
        let notifies =
            !thresholds.is_empty() && (reading.effect == Effect::Enforce || is_passed_over);
        let Some(queue) = self.queue.get().filter(|_| notifies) else { return };

        // A request with a large cost is denied before the last unit is used.
        let is_used_up = !reading.fits && reading.cost <= reading.limit();
        let used = reading.percent_used();
        for &percent in thresholds.iter().filter(|threshold| **threshold <= used || is_used_up) {
            let [high, low] = charge.key.to_words();
            let words = [high, low, window_number(reading, now), percent.into(), reading.limit()];
            let [high, low] =
                self.ids.key_of_one(words.map(u64::to_le_bytes).as_flattened()).to_words();

            // Relaxed is enough: a race only sends an event twice, which is allowed.
            let set = &queue.recent_ids[high as usize % SETS];
            if set.iter().any(|known| known.load(Ordering::Relaxed) == low) {
                continue;
            }

            let id = u128::from(high) << 64 | u128::from(low);
            let webhook_event =
                WebhookEvent { id, percent, subject: subject(), reading: *reading, at: now.utc };
            if queue.sender.try_send(webhook_event).is_ok() {
                // Insert the id at the front, evicting the oldest.
                let mut moved = low;
                for slot in set {
                    moved = slot.swap(moved, Ordering::Relaxed);
                }
            } else {
                self.overflowed.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Returns a number that identifies the current deduplication period.
fn window_number(reading: &Reading, now: Now) -> u64 {
    if let Fill::Window { opened, .. } = reading.fill {
        return opened;
    }
    let period = window_secs(&reading.quota).unwrap_or(LEVEL_PERIOD_SECONDS);
    now.utc.as_nanos() / SECOND / period.max(PERIOD_SECONDS_MIN)
}
