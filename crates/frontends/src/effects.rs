//! What a request has changed, as JSON. The HTTP port has it in its answers, and the binary one in
//! trailers.

use serde::{Deserialize, Serialize};
use tollkeeper_engine::billing::adjustment::LimitAdjustment;
use tollkeeper_engine::billing::totals::{TotalsPosting, from_epoch_secs};
use tollkeeper_engine::kinds::finite;
use tollkeeper_policy::{Handle, Limit, SkippedLimit, format_time};
use tollkeeper_service::Requests;

/// What a request has changed.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Effects {
    /// Whether its id was known, so that it has changed nothing now. Absent if not.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub repeated: bool,
    /// For an adjustment, what it has changed on each limit when it first came.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changes: Option<Vec<LimitChange>>,
    /// For a report that has skipped some limits, the limits that have counted the report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub charged: Option<Vec<String>>,
    /// The limits that could not use a report.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<SkippedLimitReport>,
}

/// A limit that could not use a report.
#[derive(Debug, Serialize, Deserialize)]
pub struct SkippedLimitReport {
    /// The limit, with its window.
    pub limit: String,
    /// The attribute that is missing or invalid.
    pub attribute: String,
    /// A human-readable description of the problem.
    pub message: String,
}

/// The answer to a report or an adjustment.
#[derive(Serialize)]
pub struct AmendResponse {
    /// How many counters it concerns.
    pub counters: usize,
    /// The policy that has found them.
    pub policy_version: String,
    /// What it has changed.
    #[serde(flatten)]
    pub effects: Effects,
}

/// What an adjustment has changed on one limit.
#[derive(Debug, Serialize, Deserialize)]
pub struct LimitChange {
    /// The limit, with its window.
    pub limit: String,
    /// By how much the units that count against the quota have changed.
    pub quota: i64,
    /// What was left afterwards. `None` if the quota is unlimited.
    pub remaining: Option<u64>,
    /// `None` if no total has changed.
    pub total: Option<TotalChange>,
}

/// How a total has changed.
#[derive(Debug, Serialize, Deserialize)]
pub struct TotalChange {
    /// By how much.
    pub units: i64,
    /// When its window opens. `None`: it is the customer's next one.
    pub from: Option<String>,
    /// When that ends.
    pub to: Option<String>,
    /// Whether the units correct an earlier total, which is final.
    pub carried: bool,
}

impl Effects {
    /// The effects of the request with this index, which must have its outcome.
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
