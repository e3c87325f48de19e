//! What one customer was told. The demo judges the cluster by this, and not by the cluster's
//! records.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::IgnoredAny;

/// The span in which [`Tally::peak_allowed`] counts. It is the window of `rate` in `shop.toml`.
pub(super) const SPAN: Duration = Duration::from_secs(10);

/// The fields that the demo reads in the answer to a check.
#[derive(Default, Deserialize)]
pub(super) struct CheckResponse {
    decision: String,
    pub(super) limits: Vec<LimitNumbers>,
    pub(super) permit: Option<String>,
    error: Option<IgnoredAny>,
    #[serde(default)]
    local: bool,
}

#[derive(Clone, Deserialize)]
pub(super) struct LimitNumbers {
    pub(super) name: String,
    pub(super) window: Option<String>,
    /// Absent if the limit never denies, like `remaining`.
    #[serde(rename = "limit")]
    pub(super) quota: Option<u64>,
    remaining: Option<u64>,
}

#[derive(Clone, Default)]
pub(super) struct Tally {
    pub(super) customer: &'static str,
    pub(super) allowed: u64,
    pub(super) denied: u64,
    /// Those of the allowed requests that a node let pass without the cluster.
    pub(super) inexact: u64,
    /// Requests that the customer has given up. The cluster may have charged them.
    pub(super) unanswered: u64,
    /// The most requests that were allowed within one [`SPAN`].
    pub(super) peak_allowed: u64,
    /// The limits as they stood after the last exact allow.
    pub(super) limits: Vec<LimitNumbers>,
    /// When the allowed requests of the last span were first sent.
    recent: VecDeque<Instant>,
}

impl CheckResponse {
    pub(super) fn allows(&self) -> bool {
        self.decision == "allow"
    }

    /// Whether it denies only for lack of a decision, so that the caller should ask again.
    pub(super) fn is_undecided(&self) -> bool {
        self.error.is_some() && !self.allows() && !self.local
    }
}

impl LimitNumbers {
    pub(super) fn used(&self) -> Option<u64> {
        Some(self.quota?.saturating_sub(self.remaining?))
    }

    /// From 0 to 1. It is 0 for a limit that never denies.
    pub(super) fn used_fraction(&self) -> f64 {
        self.used().unwrap_or(0) as f64 / self.quota.unwrap_or(1).max(1) as f64
    }
}

impl Tally {
    pub(super) fn new(customer: &'static str) -> Self {
        Self { customer, ..Self::default() }
    }

    pub(super) fn limit(&self, name: &str) -> Option<&LimitNumbers> {
        self.limits.iter().find(|limit| limit.name == name)
    }

    /// Counts an answer that came `waited` after the request was first sent.
    pub(super) fn add(&mut self, answer: CheckResponse, sent_at: Instant, waited: Duration) {
        if !answer.allows() {
            self.denied += 1;
            return;
        }

        self.allowed += 1;
        if answer.error.is_some() {
            self.inexact += 1;
        } else {
            self.limits = answer.limits;
        }

        // A request is charged at some time between its sending and its answer. So it counts for a
        // span only if both lie within it.
        let answered_at = sent_at + waited;
        self.recent.push_back(sent_at);
        self.recent.retain(|sent_at| answered_at - *sent_at < SPAN);
        self.peak_allowed = self.peak_allowed.max(self.recent.len() as u64);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_busiest_span_is_that_of_a_search_through_all(
            steps in prop::collection::vec((0..4u64, 0..4u64, any::<bool>()), 0..60)
        ) {
            let mut tally = Tally::new("ada");
            let mut now = Instant::now();
            let mut allowed = Vec::new();
            for (pause, wait, allows) in steps {
                let sent_at = now + Duration::from_secs(pause);
                now = sent_at + Duration::from_secs(wait);
                let decision = if allows { "allow" } else { "deny" }.to_owned();
                tally.add(CheckResponse { decision, ..CheckResponse::default() }, sent_at, now - sent_at);
                allowed.extend(allows.then_some(sent_at..now));
            }

            let within = |from| allowed.iter().filter(|call| call.start >= from && call.end < from + SPAN).count();
            let busiest = allowed.iter().map(|call| within(call.start)).max().unwrap_or(0);
            prop_assert_eq!((tally.allowed, tally.peak_allowed), (allowed.len() as u64, busiest as u64));
        }
    }
}
