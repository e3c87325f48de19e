//! Notices that a [subject] has used a percentage of its quota: `notify` in a policy. Threads that
//! decide requests queue them here, and `node` delivers them.
//!
//! Every request that finds the percentage used queues a notice, unless this node remembers having
//! queued it. So if the queue is full, the subject's next request tries again. A notice's id
//! depends only on the counter, its limit in units, the percentage and the window, so receivers can
//! recognize repeats.
//!
//! [subject]: tollkeeper_policy::Subject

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

/// The most notices that wait for the thread that delivers them.
const QUEUED_MAX: usize = 4096;

/// The node remembers this many sets of [`SET_IDS`] ids: 2 MiB.
const SETS: usize = 1 << 15;
const SET_IDS: usize = 8;

/// A limit without fixed windows notifies once in each period of wall time. A period is as long as
/// the limit's window, but at least this many seconds.
const PERIOD_SECONDS_MIN: u64 = 60;

/// The period for limits that time does not refill.
const LEVEL_PERIOD_SECONDS: u64 = 86_400;

/// A subject has used a percentage of its quota.
#[derive(Clone, Copy, Debug)]
pub struct WebhookEvent {
    /// The same at all nodes, and whenever it is sent again.
    pub id: u128,
    /// The percentage, as the policy has it.
    pub percent: u8,
    /// Whose counter it is.
    pub subject: Subject,
    /// The counter as the request found or left it.
    pub reading: Reading,
    /// When it was read.
    pub at: UtcTime,
}

/// The queue of notices, and how their delivery goes.
pub struct WebhookEvents {
    ids: KeySpace,
    queue: OnceLock<EventQueue>,
    failure: Mutex<Option<String>>,
    /// How often the queue was full, since [`WebhookEvents::take_overflowed`].
    overflowed: AtomicU64,
    /// Notices that the receiver has taken.
    pub delivered: AtomicU64,
    /// Attempts that have failed.
    pub failed: AtomicU64,
    /// Notices that were given up.
    pub dropped: AtomicU64,
}

/// The counts of [`WebhookEvents`] at one time.
#[derive(Clone, Copy, Debug)]
pub struct WebhookCounts {
    /// Notices that the receiver has taken.
    pub delivered: u64,
    /// Attempts that have failed.
    pub failed: u64,
    /// Notices that were given up.
    pub dropped: u64,
}

struct EventQueue {
    sender: SyncSender<WebhookEvent>,
    /// The low 64 bits of the ids of notices that were queued. The high bits choose the set.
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

    /// Begins to queue notices. Only the receiver of the first call gets them.
    pub fn subscribe(&self) -> Receiver<WebhookEvent> {
        let (sender, receiver) = sync_channel(QUEUED_MAX);
        self.queue.get_or_init(|| EventQueue {
            sender,
            recent_ids: (0..SETS).map(|_| Default::default()).collect(),
        });
        receiver
    }

    /// How the delivery has gone so far.
    pub fn counts(&self) -> WebhookCounts {
        WebhookCounts {
            delivered: self.delivered.load(Ordering::Relaxed),
            failed: self.failed.load(Ordering::Relaxed),
            dropped: self.dropped.load(Ordering::Relaxed),
        }
    }

    /// Why the last notice was not delivered, or `None` if it was delivered.
    pub fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }

    /// Sets [`WebhookEvents::failure`].
    pub fn set_failure(&self, reason: Option<String>) {
        *lock(&self.failure) = reason;
    }

    /// Returns how often a notice has found the queue full since the last call.
    pub fn take_overflowed(&self) -> u64 {
        self.overflowed.swap(0, Ordering::Relaxed)
    }

    /// Forgets that a notice was queued, so that the subject's next request queues it again.
    pub fn forget(&self, id: u128) {
        let Some(queue) = self.queue.get() else { return };
        for recent_ids in &queue.recent_ids[(id >> 64) as usize % SETS] {
            // The exchange fails for a slot with another id, which must stay.
            let _ = recent_ids.compare_exchange(id as u64, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Queues a notice for each of these percentages that a counter has reached.
    pub(crate) fn check_thresholds(
        &self,
        thresholds: &[u8],
        charge: &Charge,
        reading: &Reading,
        now: Now,
        subject: &dyn Fn() -> Subject,
    ) {
        // A link of a chain that the next link pays for is used up, although it denies nothing.
        let is_passed_over = reading.is_on_standby() && !reading.fits;
        let notifies =
            !thresholds.is_empty() && (reading.effect == Effect::Enforce || is_passed_over);
        let Some(queue) = self.queue.get().filter(|_| notifies) else { return };

        // Requests with large costs are denied before the last unit is used.
        let is_used_up = !reading.fits && reading.cost <= reading.limit();
        let used = reading.percent_used();
        for &percent in thresholds.iter().filter(|threshold| **threshold <= used || is_used_up) {
            let [high, low] = charge.key.to_words();
            let words = [high, low, window_number(reading, now), percent.into(), reading.limit()];
            let [high, low] =
                self.ids.key_of_one(words.map(u64::to_le_bytes).as_flattened()).to_words();

            // Relaxed: if two threads race, a notice is sent twice, which is allowed.
            let set = &queue.recent_ids[high as usize % SETS];
            if set.iter().any(|known| known.load(Ordering::Relaxed) == low) {
                continue;
            }

            let id = u128::from(high) << 64 | u128::from(low);
            let webhook_event =
                WebhookEvent { id, percent, subject: subject(), reading: *reading, at: now.utc };
            if queue.sender.try_send(webhook_event).is_ok() {
                // The new id comes first, and the oldest one is forgotten.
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

/// A number for the window that a counter is in. Kinds without windows get periods of wall time.
fn window_number(reading: &Reading, now: Now) -> u64 {
    if let Fill::Window { opened, .. } = reading.fill {
        return opened;
    }
    let period = window_secs(&reading.quota).unwrap_or(LEVEL_PERIOD_SECONDS);
    now.utc.as_nanos() / SECOND / period.max(PERIOD_SECONDS_MIN)
}
