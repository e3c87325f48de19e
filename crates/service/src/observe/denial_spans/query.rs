//! What a node's store of denials is asked, and what it answers. Nodes send these to each other, so
//! a change needs a new variant.

use serde::{Deserialize, Serialize};
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_policy::name_matches;

/// A pause of more than this many seconds between two denials ends a span.
pub const PAUSE_MAX: u32 = 60;

/// The seconds of an hour. The store is ordered by hours, and a span ends with its hour.
pub const HOUR: u32 = 3600;

/// The customer that a query is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerFilter {
    /// The hashes of its keys.
    pub hashes: Vec<u64>,
    /// A subject is also this customer if its name has all attributes of one of these lists.
    pub attributes: Vec<Vec<(String, String)>>,
}

impl CustomerFilter {
    /// Whether a key with this hash and name is the customer's.
    pub fn matches(&self, hash: u64, name: &[u8]) -> bool {
        self.hashes.contains(&hash)
            || self.attributes.iter().any(|wanted| name_matches(name, wanted))
    }
}

/// What has denied a request.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum DenierKind {
    /// A limit.
    #[default]
    Limit = 0,
    /// A limit in shadow mode. The request has passed it.
    Shadow = 1,
    /// A rule.
    Rule = 2,
    /// An attribute that was missing or not valid.
    Attribute = 3,
}

impl DenierKind {
    /// All of them, in the order of their numbers.
    pub const ALL: [Self; 4] = [Self::Limit, Self::Shadow, Self::Rule, Self::Attribute];

    /// Its name in the API and in exports.
    pub const fn name(self) -> &'static str {
        ["limit", "shadow", "rule", "attribute"][self as usize]
    }
}

/// Identifies a denial span of an API. Denial spans are listed in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DenialSpanId {
    /// The hour in which it began, counted from the epoch.
    pub hour: u32,
    /// The hash by which people know its subject. It is signed, because SQLite orders it so.
    pub subject: i64,
    /// What has denied.
    pub denier: DenierKind,
    /// The name of that limit, rule or attribute.
    pub by: String,
    /// The version of the policy, which is signed for the same reason.
    pub policy: i64,
    /// The second of its first denial.
    pub first: u32,
}

/// Denials of one subject by one cause, without a long pause between them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DenialSpan {
    /// Who, by what, and from when.
    pub id: DenialSpanId,
    /// The second of its last denial.
    pub last: u32,
    /// How many denials there were.
    pub count: u64,
    /// The subject's name, see [`name_attributes`](tollkeeper_policy::name_attributes).
    pub name: Vec<u8>,
}

impl DenialSpan {
    /// Adds a later span to this one if it continues it, and returns whether it did.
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
    /// Whether they differ at most in their first second.
    pub fn eq_ignoring_start(&self, other: &Self) -> bool {
        (self.hour, self.subject, self.denier, self.policy)
            == (other.hour, other.subject, other.denier, other.policy)
            && self.by == other.by
    }
}

/// Which denial spans to list.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SpanFilter {
    /// The API.
    pub api: String,
    /// Only those of this customer.
    pub whom: Option<CustomerFilter>,
    /// Only those of limits in shadow mode.
    pub is_shadow: bool,
    /// Those that end at this second or later.
    pub from: u32,
    /// Those that begin before this second.
    pub to: u32,
    /// Where the page begins.
    pub start: DenialSpanId,
    /// The most denial spans of the page.
    pub most: u32,
}

/// A query for the store of each node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum StoreQuery {
    /// A page of denial spans.
    DenialSpans(SpanFilter),
    /// The sums of all APIs. The numbers are the first hour, and the hours that each sum covers.
    Sums(u32, u32),
    /// Removes the denial spans of a customer of this API.
    Erase(String, CustomerFilter),
}

/// The denials by one cause in some hours.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HourSum {
    /// The first of those hours.
    pub hour: u32,
    /// The API.
    pub api: String,
    /// What has denied.
    pub denier: DenierKind,
    /// The name of that limit, rule or attribute.
    pub by: String,
    /// How many denials there were, with those that no denial span has.
    pub denials: u64,
}

/// A page of one node's denial spans, or of those of all nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DenialSpanPage {
    /// In the order of their ids.
    pub denial_spans: Vec<DenialSpan>,
    /// Where the next page begins.
    pub next: Option<DenialSpanId>,
    /// How many denials of the API in those hours are in no span, because memory or the store was
    /// full, or a write failed.
    pub dropped: u64,
    /// The second from which on the store has denials.
    pub since: u32,
}

/// The answer to a [`StoreQuery`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum HistoryResponse {
    /// Answers [`StoreQuery::DenialSpans`].
    DenialSpans(DenialSpanPage),
    /// Answers [`StoreQuery::Sums`].
    Sums(Vec<HourSum>),
    /// How many spans [`StoreQuery::Erase`] has removed.
    Erased(u64),
    /// The node is not meant to keep denials.
    Off,
    /// Its store does not work, for this reason.
    Unavailable(String),
}

impl DenialSpanPage {
    /// Merges the pages of all nodes into one with at most `most` spans. Spans of several nodes
    /// that continue each other become one.
    pub fn merged(pages: Vec<Self>, max_spans: usize) -> Self {
        let mut merged = Self::default();
        for page in pages {
            merged.denial_spans.extend(page.denial_spans);
            merged.next = merged.next.into_iter().chain(page.next).min();
            merged.dropped = merged.dropped.saturating_add(page.dropped);
            merged.since = merged.since.max(page.since);
        }
        merged.denial_spans.cold_sort_by(|one, other| one.id.cmp(&other.id));

        if let Some(next) = &mut merged.next {
            // Move all parts of a span to the next page, unless that would leave this one empty.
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
