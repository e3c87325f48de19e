//! Reports the costs of decided calls to the service, which warns about limits that drop costs.
//! This module never changes a decision.
//!
//! An LLM gateway calls twice per request: beforehand for admission, and afterwards with the tokens
//! used as the cost. The second call looks like any other check. If it carries 500 tokens and an
//! ordinary limit has 200 left, it is denied and charges nothing, although the tokens were used.
//! The limit has *dropped* that cost.

use std::hash::{DefaultHasher, Hash, Hasher};

use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::quota::Quota;
use tollkeeper_policy::{Handle, Limit};
use tollkeeper_service::observe::activity::GatewayCheck;
use tollkeeper_service::{PartOutcome, RequestBatch, Service};

use super::parse;
use super::proto::{RateLimitDescriptor, RateLimitRequest};
use super::reply::OutcomeIndex;

/// Records the checks of a decided call. `outcomes` has one entry per descriptor.
pub(super) fn record_checks(
    service: &Service,
    batch: &RequestBatch,
    handle: &Handle,
    message: &RateLimitRequest,
    outcomes: &[OutcomeIndex],
) {
    for (descriptor, outcome) in message.descriptors.iter().zip(outcomes) {
        let OutcomeIndex::Part { check, part } = *outcome else { continue };
        let PartOutcome::Decided { readings, limits, .. } = batch.part(check, part) else {
            continue;
        };
        let cost = parse::requested_cost(message, descriptor).unwrap_or(1);

        for (reading, index) in readings.iter().zip(limits) {
            let Some(limit) = handle.limits().get(usize::from(*index)) else { continue };
            if may_drop_costs(limit, reading) {
                let check = GatewayCheck { limit: limit.id, cost, passed: reading.passes() };
                service.activity().record_gateway_check(check, || subject_hash(descriptor));
            }
        }
    }
}

/// Returns whether the limit accumulates the costs of checks, and charges nothing for a cost that
/// does not fit. False with `charge = "debt"`, and for limits that only reports charge.
fn may_drop_costs(limit: &Limit, reading: &Reading) -> bool {
    let is_cumulative =
        !matches!(reading.quota, Quota::Cap(_) | Quota::Blocked(_) | Quota::Concurrent(_));
    is_cumulative && !limit.charging.is_retroactive() && !limit.charging.counts_reports()
}

/// Hashes the entries' values, so that the service can pair the calls before and after a response.
/// A gateway sends the same entries in both.
fn subject_hash(descriptor: &RateLimitDescriptor) -> u64 {
    let mut hasher = DefaultHasher::new();
    for entry in &descriptor.entries {
        entry.value.hash(&mut hasher);
    }
    hasher.finish()
}
