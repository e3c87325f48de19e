//! Queries of the denial history, and their responses. Times are Unix seconds.
//!
//! Nodes exchange these types, so any change needs a new variant.

use serde::{Deserialize, Serialize};
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_policy::name_matches;

/// A span ends after more than this many seconds without a denial.
pub const PAUSE_MAX: u32 = 60;

/// Seconds per hour. The store is ordered by hour, and a span ends with its hour.
pub const HOUR: u32 = 3600;

/// The maximum number of sums in a response. The largest sums are kept.
pub const SUMS_MAX: u32 = 1000;

/// A filter that matches a customer by any of its hashes or attribute sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerFilter {
    /// The hashes of the customer's keys.
    pub hashes: Vec<u64>,
    /// A subject also matches if its name has all attributes of one of these lists.
    pub attributes: Vec<Vec<(String, String)>>,
}

impl CustomerFilter {
    pub fn matches(&self, hash: u64, name: &[u8]) -> bool {
        self.hashes.contains(&hash)
            || self.attributes.iter().any(|wanted| name_matches(name, wanted))
    }
}

/// The kind of cause of a denial.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum DenierKind {
    #[default]
    Limit = 0,
    /// A limit in shadow mode, which let the request pass.
    Shadow = 1,
    Rule = 2,
    /// A missing or invalid attribute.
    Attribute = 3,
}

impl DenierKind {
    /// All kinds, in the order of their discriminants.
    pub const ALL: [Self; 4] = [Self::Limit, Self::Shadow, Self::Rule, Self::Attribute];

    /// Returns the name used in the admin API and in exports.
    pub const fn name(self) -> &'static str {
        ["limit", "shadow", "rule", "attribute"][self as usize]
    }
}

/// The identity of a span within an API. Spans are listed in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DenialSpanId {
    /// The hour in which the span starts, counted from the Unix epoch.
    pub hour: u32,
    /// The subject's hash, as shown to operators. Signed in order to sort as it does in SQLite.
    pub subject: i64,
    pub denier: DenierKind,
    /// The name of the limit, rule or attribute.
    pub by: String,
    /// The policy version, signed for the same reason as `subject`.
    pub policy: i64,
    /// The time of the first denial.
    pub first: u32,
}

/// A run of denials of one subject by one cause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DenialSpan {
    pub id: DenialSpanId,
    /// The time of the last denial.
    pub last: u32,
    pub count: u64,
    /// The subject's encoded attributes. See
    /// [`name_attributes`](tollkeeper_policy::name_attributes).
    pub name: Vec<u8>,
}

impl DenialSpan {
    /// Absorbs `later` if it continues this span, and returns whether it did.
    pub fn try_merge(&mut self, later: &Self) -> bool {
        let continues = self.id.eq_ignoring_start(&later.id)
            && later.id.first <= self.last.saturating_add(PAUSE_MAX);
        if continues {
            self.last = self.last.max(later.last);
            self.count = self.count.saturating_add(later.count);
        }
        continues
    }
}

impl DenialSpanId {
    pub fn eq_ignoring_start(&self, other: &Self) -> bool {
        (self.hour, self.subject, self.denier, self.policy)
            == (other.hour, other.subject, other.denier, other.policy)
            && self.by == other.by
    }
}

/// A request for one page of spans.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SpanFilter {
    pub api: String,
    /// `None` selects all customers.
    pub whom: Option<CustomerFilter>,
    /// Selects only the spans of limits in shadow mode.
    pub is_shadow: bool,
    /// Selects spans that end at or after this time.
    pub from: u32,
    /// Selects spans that start before this time.
    pub to: u32,
    /// The cursor at which the page starts.
    pub start: DenialSpanId,
    /// The maximum number of spans.
    pub most: u32,
}

/// A request to a node's store of denial history.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum StoreQuery {
    DenialSpans(SpanFilter),
    /// The sums of all APIs, given the first hour and the number of hours per sum.
    Sums(u32, u32),
    /// Erases a customer's spans in the named API.
    Erase(String, CustomerFilter),
}

/// The number of denials by one cause in a period of one or more hours.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HourSum {
    /// The period's first hour.
    pub hour: u32,
    pub api: String,
    pub denier: DenierKind,
    pub by: String,
    /// Includes denials that are in no span.
    pub denials: u64,
}

/// One page of spans, sorted by id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DenialSpanPage {
    pub denial_spans: Vec<DenialSpan>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<DenialSpanId>,
    /// The API's denials in these hours that are in no span, because a buffer or the store was
    /// full, or a write failed.
    pub dropped: u64,
    /// The history is complete from this time on.
    pub since: u32,
}

/// The response to a [`StoreQuery`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum HistoryResponse {
    DenialSpans(DenialSpanPage),
    Sums(Vec<HourSum>),
    /// The number of spans that were erased.
    Erased(u64),
    /// The node keeps no history.
    Off,
    /// The store cannot answer, for the given reason.
    Unavailable(String),
}

impl DenialSpanPage {
    /// Merges the pages of several nodes into one page of at most `max_spans` spans, joining spans
    /// that continue each other.
    pub fn merged(pages: Vec<Self>, max_spans: usize) -> Self {
        let mut merged = Self::default();
        for page in pages {
            merged.denial_spans.extend(page.denial_spans);
            merged.next = merged.next.into_iter().chain(page.next).min();
            merged.dropped = merged.dropped.saturating_add(page.dropped);
            merged.since = merged.since.max(page.since);
        }
        merged.denial_spans.cold_sort_by(|one, other| one.id.cmp(&other.id));

        // The result is complete only up to the lowest cursor. Move all parts of that cursor's span
        // to the next page, unless this page would then be empty.
        if let Some(next) = &mut merged.next {
            let first = merged.denial_spans.first();
            if first.is_some_and(|first| first.id < *next && !first.id.eq_ignoring_start(next)) {
                next.first = 0;
            }
            merged.denial_spans.retain(|denial_span| denial_span.id < *next);
        }

        merged.denial_spans.dedup_by(|later, earlier| earlier.try_merge(later));
        if let Some(left_out) =
            merged.denial_spans.drain(max_spans.min(merged.denial_spans.len())..).next()
        {
            merged.next = Some(left_out.id);
        }
        merged
    }
}
