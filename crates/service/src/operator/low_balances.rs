//! Chooses the node that tells the webhook of a low balance.
//!
//! A *fall* is the moment at which a balance becomes low. Every replica finds the same falls, and
//! the leader sends them. Followers keep theirs for a while, in case the leader dies before it has
//! sent them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use tollkeeper_engine::credits::{Credits, Fall, Falls};
use tollkeeper_engine::key::KeySpace;
use tollkeeper_engine::totals::SeriesId;

use crate::{Service, lock};

/// How long a follower keeps a fall, in seconds.
const KEPT_FOR_SECS: u32 = 30;

/// The most falls that wait.
const WAITING_MAX: usize = 16_384;

/// The falls that this node has not sent. Its lock comes after that of the credits.
#[derive(Default)]
pub(super) struct LowBalances(Mutex<UnsentFalls>);

#[derive(Default)]
struct UnsentFalls {
    falls: VecDeque<Fall>,
    dropped: u64,
}

impl LowBalances {
    /// Takes the falls that the credits have found.
    pub(super) fn collect(&self, credits: &mut Credits) {
        self.add(credits.take_falls());
    }

    /// Takes only the falls of balances that are still low. In an import, a customer's first grant
    /// may be used up and the next one full.
    pub(super) fn collect_lasting(&self, credits: &mut Credits, levels: &BTreeMap<SeriesId, u64>) {
        let mut falls = credits.take_falls();
        falls.all.retain(|fall| {
            match (credits.balances().get(fall.key), levels.get(&fall.series)) {
                (Some(balance), Some(level)) => {
                    balance.running(fall.at).balance <= level.cast_signed()
                }
                _ => false,
            }
        });
        self.add(falls);
    }

    fn add(&self, falls: Falls) {
        let mut unsent = lock(&self.0);
        unsent.falls.extend(falls.all);
        let surplus = unsent.falls.len().saturating_sub(WAITING_MAX);
        unsent.falls.drain(..surplus);
        unsent.dropped += falls.dropped + surplus as u64;
    }
}

impl Service {
    /// Takes up to `count_max` falls for which this node must send notices. Every node must call it
    /// often.
    pub fn take_low_balances(&self, count_max: usize) -> Falls {
        self.operator.low_balances.collect(&mut self.state.credits());
        if !self.peers().is_in_contact() {
            return Falls::default();
        }
        let is_follower = self.peers().other_leader().is_some();
        let oldest = self.credits_time().saturating_sub(KEPT_FOR_SECS);

        let mut unsent = lock(&self.operator.low_balances.0);
        let dropped = core::mem::take(&mut unsent.dropped);
        if is_follower {
            unsent.falls.retain(|fall| fall.at >= oldest);
            return Falls::default();
        }
        let count = unsent.falls.len().min(count_max);
        let all = unsent.falls.drain(..count).collect();
        Falls { all, dropped }
    }

    /// The id of a fall's notice. It is the same at all nodes, and does not show the key.
    pub fn notice_id(&self, fall: &Fall) -> u128 {
        let ids = KeySpace::derive(self.state.seed(), [&b"low balance"[..]]);
        let [high, low] = fall.key.words();
        let words = [high, low, u64::from(fall.grants)].map(u64::to_le_bytes);
        let [high, low] = ids.key_of_one(words.as_flattened()).words();
        u128::from(high) << 64 | u128::from(low)
    }
}
