//! Last tries that a node has answered by itself, while an earlier try may be on its way through the log
//! from any node. If this node's table comes to have its id as done, what it got is taken back.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::charge::Charge;
use crate::session::{Done, RequestId};
use crate::time::{Nanos, Timestamp};

use super::corrections::Correction;

/// The most doubts of a node. A session remembers no more ids than this.
const DOUBTS_MAX: usize = 1024;

/// A doubt ends once the node has been well for this long. No node forwards a request for longer.
const WATCHED_FOR: Nanos = Nanos::from_secs(4);

/// A request that the log may have allowed without anybody hearing of it.
#[derive(Debug)]
pub struct Doubt {
    id: RequestId,
    refunds: Vec<Charge>,
    /// The table did not have the id at this cluster time, so a charge is no older.
    since: Timestamp,
    /// Since when the node has been well, by its own time.
    well_since: Option<Timestamp>,
}

impl Doubt {
    /// A doubt about a request that was not done at the cluster time `since`.
    pub fn new(id: RequestId, refunds: Vec<Charge>, since: Timestamp) -> Self {
        Self { id, refunds, since, well_since: None }
    }
}

#[derive(Default)]
pub(super) struct Doubts(VecDeque<Doubt>);

impl Doubts {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a doubt. Returns the units that may stay charged because there is no room.
    pub(super) fn push(&mut self, doubt: Doubt) -> u64 {
        if self.0.len() == DOUBTS_MAX {
            return doubt.refunds.iter().fold(0, |sum, charge| sum.saturating_add(charge.cost));
        }
        // Two last tries with one id must not both be refunded.
        if self.0.iter().all(|known| known.id != doubt.id) {
            self.0.push_back(doubt);
        }
        0
    }

    /// Ends the doubts that are resolved, and returns what corrects them.
    pub(super) fn resolve(
        &mut self,
        done: impl Fn(RequestId) -> Option<Done>,
        is_well: bool,
        now: Timestamp,
    ) -> Vec<Correction> {
        let mut corrections = Vec::new();
        self.0.retain_mut(|doubt| {
            let Some(Done { permit, payers }) = done(doubt.id) else {
                doubt.well_since = doubt.well_since.or(Some(now)).filter(|_| is_well);
                return doubt.well_since.is_none_or(|since| now.since(since) < WATCHED_FOR);
            };
            corrections.extend(permit.map(|given| Correction::Release(given.id)));
            let paid = doubt.refunds.iter().filter(|charge| payers.has(charge) == Some(true));
            corrections.extend(paid.map(|charge| Correction::Refund(*charge, doubt.since)));
            false
        });
        corrections
    }
}
