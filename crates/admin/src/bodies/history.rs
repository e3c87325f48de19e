//! Bodies of the `/v1/history/*` endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};
use tollkeeper_service::observe::denial_spans::DenierKind;

/// A request to list totals or denials, or to erase a customer.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryQuery {
    pub api: String,
    /// Selects one customer. Empty selects all.
    #[serde(deserialize_with = "deserialize_attributes")]
    pub attributes: Map<String, Value>,
    /// Selects rows that extend to this time or later.
    pub from: Option<String>,
    /// Selects rows that begin before this time.
    pub to: Option<String>,
    /// Lists shadow-mode denials instead of enforced ones.
    pub shadow: bool,
    /// The approximate page size.
    pub limit: Option<u32>,
    /// The `next` cursor of the previous page.
    pub after: Option<String>,
    /// Selects the totals whose last day is in this month, such as `2026-11`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub month: Option<String>,
    /// Selects the final totals whose windows ended after this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_after: Option<String>,
    /// Selects the totals of one limit, or of one of its windows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_name: Option<String>,
    /// Refuses to erase a customer who has totals that are not final.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub only_if_final: bool,
}

/// Counts of what was erased.
#[derive(Serialize, Deserialize)]
pub struct EraseResponse {
    pub totals: usize,
    /// Units in erased totals that were not final yet.
    pub units_not_final: u64,
    /// The number of balances whose name and grant reasons were erased.
    pub balances: usize,
    /// The account that was erased along with the named identity.
    pub account: Option<String>,
    /// The number of denial spans, on all nodes.
    pub denials: u64,
    /// Nodes that may still have the customer's denials.
    pub missing: Vec<MissingNode>,
}

/// A denial span: the denials of one subject by one cause, at most a minute apart.
#[derive(Serialize, Deserialize)]
pub struct DenialRow {
    /// Empty unless the caller has the `admin` permission.
    pub key: Map<String, Value>,
    /// Stands for all attributes, as `@hash=…`.
    pub hash: String,
    pub by: DenierKind,
    /// The name of the limit, rule or attribute that caused the denials.
    pub name: String,
    pub first: String,
    pub last: String,
    pub count: u64,
    pub policy_version: String,
}

/// A node whose denial history could not be reached.
#[derive(Serialize, Deserialize, PartialEq)]
pub struct MissingNode {
    /// 0 for a standalone node.
    pub node: u64,
    pub why: String,
}

/// A limit, rule or attribute whose denials a search by customer cannot attribute to the customer.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct UnsearchedCause {
    pub by: DenierKind,
    pub name: String,
    /// Its denials of all customers in the hours of the query. 0 if the number is unknown.
    pub denials: u64,
    pub why: String,
}

/// A page of denial spans. An empty page may still have a `next`.
#[derive(Serialize, Deserialize)]
pub struct DenialList {
    /// Sorted by hour, then by subject.
    pub denials: Vec<DenialRow>,
    /// The attributes that a row's `key` may contain.
    pub attributes: Vec<String>,
    /// The API's denials in these hours that were not recorded for lack of capacity.
    pub dropped: u64,
    /// Before this time, at least one node's history is incomplete.
    pub since: String,
    pub missing: Vec<MissingNode>,
    /// Only on the first page.
    pub unsearched: Vec<UnsearchedCause>,
    pub next: Option<String>,
}

/// One customer's usage of one limit in one window.
#[derive(Serialize, Deserialize)]
pub struct TotalRow {
    /// A stable id, which is the same on all nodes and in every export.
    pub id: String,
    /// The limit's name, with its window.
    pub limit: String,
    pub key: Map<String, Value>,
    /// Stands for all attributes, as `@hash=…`.
    pub hash: String,
    pub from: String,
    pub to: String,
    pub meter: String,
    pub units: i64,
    /// Whether the row can no longer change.
    #[serde(rename = "final")]
    pub is_final: bool,
    /// Whether `gaps` is empty.
    #[serde(rename = "complete")]
    pub is_complete: bool,
    /// The part of `units` that corrects earlier windows, which were already final.
    pub carried: i64,
    pub gaps: Vec<GapRow>,
    /// The part of `units` that comes from reservations that were never settled.
    pub estimated: i64,
    /// The combined direction of `gaps`. `None` if the total is complete.
    pub direction: Option<String>,
}

/// A period in which a total may differ from what was served.
#[derive(Serialize, Deserialize)]
pub struct GapRow {
    pub from: String,
    /// Exclusive.
    pub to: String,
    pub cause: String,
    /// How the total may be wrong: `too_low`, `too_high` or `both`.
    pub direction: String,
}

/// A gap in which a limit may have served customers who have no total.
#[derive(Serialize, Deserialize)]
pub struct LimitGap {
    pub limit: String,
    #[serde(flatten)]
    pub gap: GapRow,
}

#[derive(Serialize, Deserialize)]
pub struct TotalList {
    /// The totals of one key are adjacent, oldest first.
    pub totals: Vec<TotalRow>,
    /// Gaps that may affect customers who have no row. Only on the first page.
    pub gaps: Vec<LimitGap>,
    /// Disconnected nodes that may have deferred writes for the period, and since when.
    pub away: BTreeMap<u64, String>,
    /// With `month`, when the last row is expected to become final. `None` if all are final.
    pub final_at: Option<String>,
    /// With `ended_after`, the value to send in the next poll, after reading all pages.
    pub next_ended_after: Option<String>,
    /// Set if `ended_after` reaches back beyond the retention period. Rows that ended before this
    /// time are gone.
    pub expired_before: Option<String>,
    /// Reasons why an invoice may lack units although no gap shows it.
    pub warnings: Vec<String>,
    /// The attributes that a row's `key` may contain.
    pub attributes: Vec<String>,
    pub next: Option<String>,
}

fn deserialize_attributes<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Map<String, Value>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}
