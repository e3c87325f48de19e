//! Counts the decisions that each simulated customer receives. The demo verifies the cluster
//! against these counts, which are independent of the cluster's own records.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::IgnoredAny;

/// The window over which `Tally::peak_allowed` is measured. Must match `rate` in `shop.toml`.
pub(super) const PEAK_WINDOW: Duration = Duration::from_secs(10);

/// The fields of a `/v1/check` response that the demo uses.
#[derive(Default, Deserialize)]
pub(super) struct CheckResponse {
    decision: String,
    pub(super) limits: Vec<LimitNumbers>,
    pub(super) permit: Option<String>,
    error: Option<IgnoredAny>,
    /// Whether the node decided by local fallback.
    #[serde(default)]
    local: bool,
}

#[derive(Clone, Deserialize)]
pub(super) struct LimitNumbers {
    pub(super) name: String,
    pub(super) window: Option<String>,
    /// `None`, like `remaining`, if the limit never denies.
    #[serde(rename = "limit")]
    pub(super) quota: Option<u64>,
    remaining: Option<u64>,
}

/// One customer's counts.
#[derive(Clone, Default)]
pub(super) struct Tally {
    pub(super) customer: &'static str,
    pub(super) allowed: u64,
    pub(super) denied: u64,
    /// Allowed requests that the cluster did not decide: local fallback or fail open.
    pub(super) inexact: u64,
    /// Requests that timed out without a decision. The cluster may have charged them.
    pub(super) unanswered: u64,
    /// The maximum number of requests allowed within one `PEAK_WINDOW`.
    pub(super) peak_allowed: u64,
    /// The usage in the last exact allow.
    pub(super) limits: Vec<LimitNumbers>,
    /// When each allowed request of the last `PEAK_WINDOW` was first sent.
    recent: VecDeque<Instant>,
}

impl CheckResponse {
    pub(super) fn allows(&self) -> bool {
        self.decision == "allow"
    }

    /// Returns whether the response is an error without a decision, which should be retried.
    pub(super) fn is_undecided(&self) -> bool {
        self.error.is_some() && !self.allows() && !self.local
    }
}

impl LimitNumbers {
    pub(super) fn used(&self) -> Option<u64> {
        Some(self.quota?.saturating_sub(self.remaining?))
    }

    /// Returns a value from 0 to 1, which is 0 for a limit that never denies.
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

    /// Counts a response that arrived `waited` after the first attempt at `sent_at`.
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

        // A request is decided at some point between its call and its response, so it counts only
        // for windows that contain both.
        let answered_at = sent_at + waited;
        self.recent.push_back(sent_at);
        self.recent.retain(|sent_at| answered_at - *sent_at < PEAK_WINDOW);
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

            let within = |from| allowed.iter().filter(|call| call.start >= from && call.end < from + PEAK_WINDOW).count();
            let busiest = allowed.iter().map(|call| within(call.start)).max().unwrap_or(0);
            prop_assert_eq!((tally.allowed, tally.peak_allowed), (allowed.len() as u64, busiest as u64));
        }
    }
}
