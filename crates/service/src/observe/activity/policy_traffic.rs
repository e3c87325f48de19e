//! Reports how requests fare under the active policy, for `policy apply --strict` and `--watch`.
//!
//! A bad policy may break one small API, so checks are counted per API. A request for an API that
//! the policy lacks never becomes a check, so requests are also counted per protocol.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use tollkeeper_platform::metrics::cells::{Cells, OutcomeLabel, Protocol};
use tollkeeper_policy::{Policy, version_text};

/// How many samples are kept. There is one per second.
const SAMPLES_MAX: usize = 60;

/// One node's traffic under its active policy. Nodes exchange this type.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PolicyTraffic {
    /// The policy's version, as 16 hex digits.
    pub version: String,
    /// The counts since the node started.
    pub total: TrafficCounts,
    /// The counts of the last minute, or since the policy's activation if that is later.
    pub recent: TrafficCounts,
    /// For each API, the attributes that the policy reads and that recent requests had.
    pub attributes: BTreeMap<String, Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficCounts {
    /// Checks, which fail if they are denied or invalid. An outage is not the policy's fault, so
    /// unavailability does not count as a failure.
    pub apis: BTreeMap<String, RequestCounts>,
    /// Requests on each port, which fail if they get an error response.
    pub protocols: BTreeMap<String, RequestCounts>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    pub requests: u64,
    pub failed: u64,
}

impl TrafficCounts {
    pub(super) fn capture(cells: &Cells, policy: &Policy) -> Self {
        let mut counts = Self::default();
        for api in policy.handles().iter().filter(|handle| handle.class().is_none()) {
            let checks = |outcome| cells.checks(api.api_number(), outcome);
            let failed = checks(OutcomeLabel::Deny) + checks(OutcomeLabel::Error);
            let requests = OutcomeLabel::ALL.into_iter().map(checks).sum();
            if requests > 0 {
                counts.apis.insert(api.api().to_owned(), RequestCounts { requests, failed });
            }
        }
        for protocol in Protocol::ALL {
            let requests = cells.sum_for_protocol(protocol, |worker| &worker.requests);
            let failed = cells.sum_for_protocol(protocol, |worker| &worker.errors);
            counts.protocols.insert(protocol.name().to_owned(), RequestCounts { requests, failed });
        }
        counts
    }

    /// Returns the increase in each count since `earlier`, or 0 for a count that has decreased.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut increase = self.clone();
        let groups =
            [(&mut increase.apis, &earlier.apis), (&mut increase.protocols, &earlier.protocols)];
        for (later, earlier) in groups {
            for (name, counts) in later {
                let before = earlier.get(name).copied().unwrap_or_default();
                counts.requests = counts.requests.saturating_sub(before.requests);
                counts.failed = counts.failed.saturating_sub(before.failed);
            }
        }
        increase
    }

    pub fn merge(&mut self, other: &Self) {
        for (sums, more) in [(&mut self.apis, &other.apis), (&mut self.protocols, &other.protocols)]
        {
            for (name, counts) in more {
                let sum = sums.entry(name.clone()).or_default();
                sum.requests = sum.requests.saturating_add(counts.requests);
                sum.failed = sum.failed.saturating_add(counts.failed);
            }
        }
    }
}

/// The cumulative counts of the last minute under the active policy, oldest first.
pub(crate) struct TrafficSamples(VecDeque<TrafficCounts>);

impl Default for TrafficSamples {
    fn default() -> Self {
        Self(VecDeque::from([TrafficCounts::default()]))
    }
}

impl TrafficSamples {
    /// Takes a sample. Call it once per second.
    pub(super) fn observe(&mut self, cells: &Cells, policy: &Policy) {
        self.0.push_back(TrafficCounts::capture(cells, policy));
        self.0.drain(..self.0.len().saturating_sub(SAMPLES_MAX));
    }

    /// Discards the samples from before the activation of `policy`.
    pub(crate) fn reset(&mut self, cells: &Cells, policy: &Policy) {
        self.0.clear();
        self.observe(cells, policy);
    }

    /// Returns the report, without its attributes.
    pub(super) fn report(&self, cells: &Cells, policy: &Policy) -> PolicyTraffic {
        let total = TrafficCounts::capture(cells, policy);
        let recent = self.0.front().map(|oldest| total.since(oldest)).unwrap_or_default();
        let version = version_text(policy.version());
        PolicyTraffic { version, total, recent, attributes: BTreeMap::new() }
    }
}
