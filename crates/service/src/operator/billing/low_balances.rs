//! Chooses the node that tells the webhook of a low balance.
//!
//! A *fall* is the moment at which a balance becomes low. Every replica finds the same falls, and
//! the leader sends them. Followers keep theirs for a while, in case the leader dies before it has
//! sent them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use tollkeeper_engine::billing::credits::{Credits, LowBalanceEvent, LowBalanceQueue};
use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::key::KeySpace;

use crate::{Core, lock};

/// How long a follower keeps a fall, in seconds.
const RETENTION_SECS: u32 = 30;

/// The falls that this node has not sent. Its lock comes after that of the credits.
#[derive(Default)]
pub(in crate::operator) struct LowBalanceSendQueue(Mutex<UnsentEvents>);

#[derive(Default)]
struct UnsentEvents {
    events: VecDeque<LowBalanceEvent>,
    /// How many of the first falls this node has had as the leader. The followers may have
    /// forgotten them, so it sends them also after it has lost the lead.
    seen_as_leader: usize,
    /// How many falls were lost for lack of room since this count was last taken.
    dropped: u64,
}

impl LowBalanceSendQueue {
    /// Takes the falls that the credits have found.
    pub(in crate::operator) fn collect(&self, credits: &mut Credits) {
        self.add(credits.drain_low_balance_events(), credits.low_balance_capacity());
    }

    /// Takes only the falls of balances that are still low. In an import, a customer's first grant
    /// may be used up and the next one unused.
    pub(in crate::operator) fn collect_still_low(
        &self,
        credits: &mut Credits,
        levels: &BTreeMap<SeriesId, u64>,
    ) {
        let mut events = credits.drain_low_balance_events();
        events.events.retain(|event| {
            match (credits.balance(event.key), levels.get(&event.series)) {
                (Some(balance), Some(level)) => {
                    balance.running(event.at).balance <= level.cast_signed()
                }
                _ => false,
            }
        });
        self.add(events, credits.low_balance_capacity());
    }

    fn add(&self, events: LowBalanceQueue, capacity: usize) {
        let mut unsent = lock(&self.0);
        unsent.events.extend(events.events);
        let surplus = unsent.events.len().saturating_sub(capacity);
        unsent.events.drain(..surplus);
        unsent.seen_as_leader = unsent.seen_as_leader.saturating_sub(surplus);
        unsent.dropped += events.dropped + surplus as u64;
    }
}

/// Hands out the falls for which this node must send notices.
#[derive(Clone, Copy)]
pub struct LowBalances<'a> {
    pub(in crate::operator) core: &'a Core,
    pub(in crate::operator) queue: &'a LowBalanceSendQueue,
}

impl LowBalances<'_> {
    /// Takes up to `count_max` falls for which this node must send notices. Every node must call it
    /// often.
    pub fn drain(self, count_max: usize) -> LowBalanceQueue {
        self.queue.collect(&mut self.core.state.credits());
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
        LowBalanceQueue { events: all, dropped: if is_follower { 0 } else { dropped } }
    }

    /// The id of a fall's notice. It is the same at all nodes, and does not show the key.
    pub fn event_id(self, event: &LowBalanceEvent) -> u128 {
        let ids = KeySpace::derive(self.core.state.seed(), [&b"low balance"[..]]);
        let [high, low] = event.key.to_words();
        let words = [high, low, u64::from(event.grant_count)].map(u64::to_le_bytes);
        let [high, low] = ids.key_of_one(words.as_flattened()).to_words();
        u128::from(high) << 64 | u128::from(low)
    }
}
