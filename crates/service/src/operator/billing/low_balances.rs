//! Buffers low-balance events until they are sent as webhook events.
//!
//! Every replica produces the same events, but only the leader sends them. A follower retains its
//! events briefly, in case it becomes the leader before they were sent. An event can thus be sent
//! twice, and has the same id each time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use tollkeeper_engine::billing::credits::{Credits, LowBalanceEvent, LowBalanceQueue};
use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::key::KeySpace;

use crate::{Core, lock};

/// How long a follower retains an event.
const RETENTION_SECS: u32 = 30;

/// The events that this node has not sent. Lock order: the credits come before this queue.
#[derive(Default)]
pub(in crate::operator) struct LowBalanceSendQueue(Mutex<UnsentEvents>);

#[derive(Default)]
struct UnsentEvents {
    /// Oldest first.
    events: VecDeque<LowBalanceEvent>,
    /// The number of events at the front that this node saw as the leader. It sends these even
    /// after losing leadership, because followers may have discarded them.
    seen_as_leader: usize,
    /// Events lost to a full queue since the last drain.
    dropped: u64,
}

impl LowBalanceSendQueue {
    /// Moves the ledger's new events into this queue.
    pub(in crate::operator) fn collect(&self, credits: &mut Credits) {
        self.add(credits.drain_low_balance_events(), credits.low_balance_capacity());
    }

    /// Like `collect`, but discards events whose balance is above its threshold in `thresholds`
    /// again. In an import, an exhausted grant may be followed by an unused one.
    pub(in crate::operator) fn collect_still_low(
        &self,
        credits: &mut Credits,
        thresholds: &BTreeMap<SeriesId, u64>,
    ) {
        let mut events = credits.drain_low_balance_events();
        events.queue.retain(|event| {
            match (credits.balance(event.key), thresholds.get(&event.series)) {
                (Some(balance), Some(level)) => {
                    balance.running(event.at).balance <= level.cast_signed()
                }
                _ => false,
            }
        });
        self.add(events, credits.low_balance_capacity());
    }

    /// Appends `events`, and evicts the oldest events beyond `capacity`.
    fn add(&self, events: LowBalanceQueue, capacity: usize) {
        let mut unsent = lock(&self.0);
        unsent.events.extend(events.queue);
        let surplus = unsent.events.len().saturating_sub(capacity);
        unsent.events.drain(..surplus);
        unsent.seen_as_leader = unsent.seen_as_leader.saturating_sub(surplus);
        unsent.dropped += events.dropped + surplus as u64;
    }
}

/// A handle for draining low-balance events.
#[derive(Clone, Copy)]
pub struct LowBalances<'a> {
    pub(in crate::operator) core: &'a Core,
    pub(in crate::operator) queue: &'a LowBalanceSendQueue,
}

impl LowBalances<'_> {
    /// Removes and returns up to `count_max` events that this node must send. Every node, including
    /// followers, must call this frequently.
    pub fn drain(self, count_max: usize) -> LowBalanceQueue {
        self.queue.collect(&mut self.core.state.credits_mut());
        if !self.core.peers().is_in_contact() {
            return LowBalanceQueue::default();
        }
        let is_follower = self.core.peers().other_leader().is_some();
        let oldest = self.core.credits_time().saturating_sub(RETENTION_SECS);

        let mut unsent = lock(&self.queue.0);
        let dropped = core::mem::take(&mut unsent.dropped);
        let UnsentEvents { events, seen_as_leader, .. } = &mut *unsent;
        if is_follower {
            let expired =
                events.range(*seen_as_leader..).take_while(|event| event.at < oldest).count();
            events.drain(*seen_as_leader..*seen_as_leader + expired);
        } else {
            *seen_as_leader = events.len();
        }

        let count = count_max.min(*seen_as_leader);
        *seen_as_leader -= count;
        let all = events.drain(..count).collect();
        if events.is_empty() {
            events.shrink_to_fit();
        }
        LowBalanceQueue { queue: all, dropped: if is_follower { 0 } else { dropped } }
    }

    /// Returns an id for deduplicating `event`. The id is the same on every node and does not
    /// reveal the key.
    pub fn event_id(self, event: &LowBalanceEvent) -> u128 {
        let ids = KeySpace::derive(self.core.state.seed(), [&b"low balance"[..]]);
        let [high, low] = event.key.to_words();
        let words = [high, low, u64::from(event.grant_count)].map(u64::to_le_bytes);
        let [high, low] = ids.key_of_one(words.as_flattened()).to_words();
        u128::from(high) << 64 | u128::from(low)
    }
}
