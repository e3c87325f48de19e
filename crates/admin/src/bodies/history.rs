//! Past denials and totals.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tollkeeper_engine::billing::totals::GapDirection;
use tollkeeper_service::observe::denial_spans::DenierKind;

/// The body of a query about the history.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryQuery {
    /// The API.
    pub api: String,
    /// The customer. Empty: all customers.
    pub attributes: Map<String, Value>,
    /// Only what reaches this time or a later one.
    pub from: Option<String>,
    /// Only what begins before this time.
    pub to: Option<String>,
    /// Only what limits in shadow mode would have denied.
    pub shadow: bool,
    /// About how many rows the page may have.
    pub limit: Option<u32>,
    /// The `next` of the page before.
    pub after: Option<String>,
    /// Only the totals whose last day is in this month.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub month: Option<String>,
    /// Only the final totals that ended after this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_after: Option<String>,
    /// Only the totals of this limit, or of this window of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_name: Option<String>,
    /// Erase nothing if some units are not final.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub only_if_final: bool,
}

/// What was erased.
#[derive(Serialize, Deserialize)]
pub struct EraseResponse {
    /// How many totals.
    pub totals: usize,
    /// The units of those that were not final.
    #[serde(default)]
    pub units_not_final: u64,
    /// How many balances have lost the name and their grants' reasons. `None`: a node is too old
    /// for that, so they keep both.
    #[serde(default)]
    pub balances: Option<usize>,
    /// The account that was erased along with the key that the query names.
    #[serde(default)]
    pub account: Option<String>,
    /// How many denial spans, at all nodes together.
    pub denials: u64,
    /// The nodes that may still have some.
    pub missing: Vec<MissingNode>,
}

/// A denial span: denials of one subject by one cause, with at most a minute between them.
#[derive(Serialize, Deserialize)]
pub struct DenialRow {
    /// The attributes of the subject that the client may see.
    pub key: Map<String, Value>,
    /// Stands for all attributes, as `@hash=…`.
    pub hash: String,
    /// What has denied.
    pub by: DenierKind,
    /// The name of that limit, rule or attribute.
    pub name: String,
    /// The first denial.
    pub first: String,
    /// The last denial.
    pub last: String,
    /// How many there were.
    pub count: u64,
    /// The policy that was in force.
    pub policy_version: String,
}

/// A node whose denials are not in an answer.
#[derive(Serialize, Deserialize, PartialEq)]
pub struct MissingNode {
    /// Its number. A single node has number 0.
    pub node: u64,
    /// Why.
    pub why: String,
}

/// A page of denial spans. It may be empty and still have a `next`.
#[derive(Serialize, Deserialize)]
pub struct DenialList {
    /// By hour, and within an hour by subject.
    pub denials: Vec<DenialRow>,
    /// The attributes that `log_attrs` lists.
    pub attributes: Vec<String>,
    /// How many denials of the API in those hours are in no denial span, for lack of capacity.
    pub dropped: u64,
    /// Before this time, some node has kept no denials.
    pub since: String,
    /// The nodes whose denials are missing.
    pub missing: Vec<MissingNode>,
    /// Where the next page begins.
    pub next: Option<String>,
}

/// What one customer was charged on one limit in one window.
#[derive(Serialize, Deserialize)]
pub struct TotalRow {
    /// The same at all nodes, and in every export.
    pub id: String,
    /// The limit, with its window.
    pub limit: String,
    /// The attributes of the key that the client may see.
    pub key: Map<String, Value>,
    /// Stands for all attributes, as `@hash=…`.
    pub hash: String,
    /// When the window has opened.
    pub from: String,
    /// When it ends.
    pub to: String,
    /// What the limit counts.
    pub meter: String,
    /// How much of that was charged.
    pub units: i64,
    /// Whether it can no longer change.
    #[serde(rename = "final")]
    pub is_final: bool,
    /// Whether it has no gaps.
    #[serde(rename = "complete")]
    pub is_complete: bool,
    /// The part of its units that corrects earlier totals.
    #[serde(default)]
    pub carried: i64,
    /// When its units may differ from what callers were told.
    #[serde(default)]
    pub gaps: Vec<GapRow>,
    /// The part of its units that was reserved, and that nobody settled.
    #[serde(default)]
    pub estimated: i64,
    /// The direction of all its gaps together. `None`: it has none.
    #[serde(default)]
    pub direction: Option<String>,
}

/// A time in which totals may lack units, or have too many.
#[derive(Serialize, Deserialize)]
pub struct GapRow {
    /// Its first second.
    pub from: String,
    /// The first second after it.
    pub to: String,
    /// Why.
    pub cause: String,
    /// Whether totals may be `too_low`, `too_high` or `both`.
    #[serde(default = "unknown_direction")]
    pub direction: String,
}

/// A server of 0.4.0 names no direction.
fn unknown_direction() -> String {
    GapDirection::Both.name().to_owned()
}

/// A gap in which customers of a limit may have been served who have no total.
#[derive(Serialize, Deserialize)]
pub struct LimitGap {
    /// The limit, with its window.
    pub limit: String,
    /// The gap.
    #[serde(flatten)]
    pub gap: GapRow,
}

/// A page of totals.
#[derive(Serialize, Deserialize)]
pub struct TotalList {
    /// Those of one key follow each other, the oldest first.
    pub totals: Vec<TotalRow>,
    /// The gaps that also concern customers without a total. Only the first page has them.
    #[serde(default)]
    pub gaps: Vec<LimitGap>,
    /// The nodes that may still owe these totals units or gaps, each with since when it has been
    /// away.
    #[serde(default)]
    pub away: BTreeMap<u64, String>,
    /// If a `month` is not closed yet: when it is expected to be.
    #[serde(default)]
    pub final_at: Option<String>,
    /// With `ended_after`: its value for the next call, once all pages are read.
    #[serde(default)]
    pub next_ended_after: Option<String>,
    /// If `ended_after` reaches back further than `keep`: rows that ended before this time are
    /// gone.
    #[serde(default)]
    pub expired_before: Option<String>,
    /// Why a bill from these totals may lack units that no gap shows.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The attributes that `log_attrs` lists.
    pub attributes: Vec<String>,
    /// Where the next page begins.
    pub next: Option<String>,
}
