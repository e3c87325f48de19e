//! Tells the service what became of the costs in a call, so that it can warn of limits that fail to
//! count them. It changes no decision.
//!
//! A gateway in front of a language model calls twice for each request: before it, to ask whether
//! it may pass, and after the response, with the model's tokens as the cost. The second call looks
//! like any check. If it brings 500 tokens and an ordinary limit has 200 left, it is denied and
//! charges nothing, although the tokens were used. The limit has *dropped* that cost.

use std::hash::{DefaultHasher, Hash, Hasher};

use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::quota::Quota;
use tollkeeper_policy::{Handle, Limit};
use tollkeeper_service::observe::activity::GatewayCheck;
use tollkeeper_service::{PartOutcome, RequestBatch, Service};

use super::parse;
use super::proto::{RateLimitDescriptor, RateLimitRequest};
use super::reply::OutcomeIndex;

/// Notes the checks of a decided call. `outcomes` has one entry for each descriptor.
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

/// Whether a limit adds up the costs of checks, and charges nothing of a cost that does not fit.
/// That is not so with `charge = "debt"`, which charges such a cost as past use, nor for a limit
/// that only usage reports charge.
fn may_drop_costs(limit: &Limit, reading: &Reading) -> bool {
    let adds_up =
        !matches!(reading.quota, Quota::Cap(_) | Quota::Blocked(_) | Quota::Concurrent(_));
    adds_up && !limit.charging.is_retroactive() && !limit.charging.counts_reports()
}

/// Identifies who is limited, so that the service can pair the calls before and after a response: a
/// gateway sends the same entries in both. It hashes their values, such as `acme` of `tenant=acme`.
fn subject_hash(descriptor: &RateLimitDescriptor) -> u64 {
    let mut hasher = DefaultHasher::new();
    for entry in &descriptor.entries {
        entry.value.hash(&mut hasher);
    }
    hasher.finish()
}
