//! The JSON description of what a request changed, for HTTP responses and for trailers of the
//! binary protocol.

use serde::{Deserialize, Serialize};
use tollkeeper_engine::billing::adjustment::LimitAdjustment;
use tollkeeper_engine::billing::totals::{TotalsPosting, from_epoch_secs};
use tollkeeper_engine::kinds::finite;
use tollkeeper_policy::{Handle, Limit, SkippedLimit, format_time};
use tollkeeper_service::{ItemOutcome, Requests};

use crate::limit_report::LimitReport;

/// What a request did, beyond its decision.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Effects {
    /// Whether the response is an idempotent replay, which changed nothing.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub repeated: bool,
    /// What an adjustment changed on each limit. A replay reports the original changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changes: Option<Vec<LimitChange>>,
    /// The limits that a report was charged to. Present only if others were skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub charged: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<SkippedLimitReport>,
}

/// The JSON trailer of a response in the binary protocol.
#[derive(Serialize)]
pub(crate) struct TrailerFields<'a> {
    #[serde(flatten)]
    effects: Effects,
    /// The limit that paid in each fallback chain.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    paid_by: Vec<&'a str>,
    /// Every limit that applied, as in the HTTP response.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    limits: Vec<LimitReport>,
    /// The `limits` that are on standby, or that paid in a split chain.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    links: Vec<LimitReport>,
}

/// A limit that skipped a report because an attribute was missing or invalid.
#[derive(Debug, Serialize, Deserialize)]
pub struct SkippedLimitReport {
    /// The limit's name, qualified with its window.
    pub limit: String,
    pub attribute: String,
    pub message: String,
}

/// The response to a report or an adjustment.
#[derive(Serialize)]
pub struct AmendResponse {
    /// How many counters were affected.
    pub counters: usize,
    pub policy_version: String,
    #[serde(flatten)]
    pub effects: Effects,
}

/// The effect of an adjustment on one limit.
#[derive(Debug, Serialize, Deserialize)]
pub struct LimitChange {
    /// The limit's name, qualified with its window.
    pub limit: String,
    /// The change in the units that count against the quota.
    pub quota: i64,
    /// The units left afterwards. `None` if unlimited.
    pub remaining: Option<u64>,
    /// `None` if no total changed.
    pub total: Option<TotalChange>,
}

/// The effect of an adjustment on a usage total.
#[derive(Debug, Serialize, Deserialize)]
pub struct TotalChange {
    pub units: i64,
    /// The start of the total's window. `None` means the customer's next window.
    pub from: Option<String>,
    pub to: Option<String>,
    /// Whether the units correct an earlier total that is already final.
    pub carried: bool,
}

impl Effects {
    /// Collects the effects of the request at `index`, which must have its outcome.
    pub(crate) fn for_request(requests: &Requests, handle: &Handle, index: usize) -> Self {
        let item = requests.item(index);
        let changes = item.changes(handle);
        let skipped = item.skipped_limits();
        Self {
            repeated: item.is_replay(),
            changes: changes.map(|changes| {
                changes.into_iter().map(|(limit, change)| limit_change(limit, change)).collect()
            }),
            charged: (!skipped.is_empty())
                .then(|| item.charged_limits(handle).map(Limit::qualified_name).collect()),
            skipped: skipped
                .iter()
                .filter_map(|limit| SkippedLimitReport::new(handle, *limit))
                .collect(),
        }
    }
}

impl<'a> TrailerFields<'a> {
    /// Collects the fields for the request at `index`, which must have its outcome.
    pub(crate) fn for_request(requests: &'a Requests, handle: &'a Handle, index: usize) -> Self {
        let effects = Effects::for_request(requests, handle, index);
        let ItemOutcome::Decided { decision, readings, limits } = requests.item(index).outcome()
        else {
            return Self { effects, paid_by: Vec::new(), limits: Vec::new(), links: Vec::new() };
        };

        let paid_by = handle.limits().payers(limits, decision, readings).collect();
        let limits =
            LimitReport::for_decision(handle, limits, readings, decision, effects.repeated);
        let links = limits.iter().filter(|link| link.standby || link.paid.is_some());
        Self { effects, paid_by, links: links.cloned().collect(), limits }
    }
}

impl SkippedLimitReport {
    fn new(handle: &Handle, skipped: SkippedLimit) -> Option<Self> {
        Some(Self {
            limit: handle.limits().get(usize::from(skipped.limit))?.qualified_name(),
            attribute: handle.slots().get(usize::from(skipped.slot))?.name.to_string(),
            message: skipped.error().describe(handle).to_string(),
        })
    }
}

fn limit_change(limit: &Limit, limit_adjustment: LimitAdjustment) -> LimitChange {
    let posting =
        limit_adjustment.posting.map(|TotalsPosting { window, units, is_carried }| TotalChange {
            units,
            from: window.map(|window| format_time(from_epoch_secs(window.opens_at))),
            to: window.map(|window| format_time(from_epoch_secs(window.ends_at))),
            carried: is_carried,
        });
    LimitChange {
        limit: limit.qualified_name(),
        quota: limit_adjustment.used_delta,
        remaining: finite(limit_adjustment.remaining),
        total: posting,
    }
}
