//! Converts a key of data format 3 to what its limiter's Lua would have stored.
//!
//! Old values have cluster time, and scripts store Unix time. A time keeps its distance from now.

use crate::engine::store::frozen::{Hits, OldValue};
use crate::engine::store::{ITEMS_MAX, Items, Kind, StoreEntry, micros};
use crate::engine::time::Now;

use super::projects::RedisLimiter;
use super::reply::general;

/// Microseconds in a second.
pub(super) const SECOND: i64 = 1_000_000;

/// The slots of a moving window. If it has more requests, all of one slot get the time of the last,
/// and count a little longer. So the converted key, at 26 bytes a time, fits one entry of the log.
const SLOTS: usize = if cfg!(test) { 200 } else { 12_000 };

/// How the names of Spring's two keys end. The old program had only the first.
const TOKENS: &[u8] = b"tokens";
const TIMESTAMP: &[u8] = b"timestamp";

/// The new form of a key. It keeps its project and its quota.
pub(super) struct Converted {
    pub(super) kind: Kind,
    pub(super) items: Items,
    /// Its last millisecond of cluster time.
    pub(super) expires_at: i64,
    /// The units that it has used, unless its value is that number.
    pub(super) used: Option<u64>,
    /// The name and the item of another string, which has a part of the old value.
    pub(super) beside: Option<(Vec<u8>, Items)>,
}

pub(super) fn convert(entry: &StoreEntry, old: &OldValue, now: Now) -> Converted {
    let unix = |at: i64| at.saturating_add(unix_micros(now) - micros(now.time));
    let mut new = Converted {
        kind: Kind::String,
        items: Items::default(),
        expires_at: entry.expires_at(),
        used: None,
        beside: None,
    };
    match old {
        OldValue::Number(number) => new.items = items_of([&number.to_string()]),
        OldValue::Bucket { tokens, at } => {
            new.used = entry.quota().map(|quota| used_of(quota, *tokens));
            let tokens = general(*tokens, 17);
            if let Some(second) = second_of(entry, now) {
                new.items = items_of([&tokens]);
                new.beside = Some((stamp_of(entry.name()), items_of([&second.to_string()])));
            } else {
                new.kind = Kind::Hash;
                new.items = items_of(["last", &unix(*at).to_string(), "tokens", &tokens]);
            }
        }
        OldValue::Hits(hits) => {
            (new.kind, new.items) = (Kind::List, times_of(hits, micros(now.time), unix));
            // A read finds the window by the expiry, which a request of cost 0 may have moved.
            let end = hits.list.back().map_or(0, |[at, _]| at.saturating_add(hits.window) / 1000);
            new.expires_at = new.expires_at.min(end);
        }
    }
    new
}

/// The list of a moving window: a time for each unit that still counts, with the newest first.
fn times_of(hits: &Hits, now: i64, unix: impl Fn(i64) -> i64) -> Items {
    let first = hits.current(now).0;
    let is_merged = hits.list.len() - first > SLOTS;
    let slot = |at: i64| if is_merged { slot_of(unix(at), hits.window) } else { at };
    let (mut times, mut after) = (Items::default(), hits.total);
    let mut list = hits.list.range(first..).rev().peekable();
    while let Some(&[at, mut before]) = list.next() {
        while let Some([_, earlier]) = list.next_if(|[other, _]| slot(*other) == slot(at)) {
            before = *earlier;
        }
        let units = (after.wrapping_sub(before) as usize).min(ITEMS_MAX - times.len());
        let (time, end) = (general(seconds(unix(at)), 17), times.len());
        times.splice_repeated(end..end, (units > 0).then_some((time.as_bytes(), units)));
        after = before;
    }
    times
}

/// Where the slot of a time begins. All three are microseconds.
pub(super) fn slot_of(at: i64, window: i64) -> i64 {
    at.saturating_sub(at.rem_euclid((window / SLOTS as i64).max(1)))
}

/// For an old bucket of Spring: the Unix second of its last request. As many whole seconds have
/// begun since then as on the cluster's clock, so as many tokens have come.
pub(super) fn second_of(entry: &StoreEntry, now: Now) -> Option<i64> {
    let spring = RedisLimiter::of_package("spring-cloud-gateway")?;
    match (entry.project() == spring.number()).then(|| entry.value())? {
        Err(OldValue::Bucket { at, .. }) => {
            Some(unix_micros(now) / SECOND - (micros(now.time) / SECOND - at / SECOND))
        }
        _ => None,
    }
}

/// Whether a key is old, and becomes two.
pub(super) fn has_two_keys(entry: &StoreEntry) -> bool {
    second_of(entry, Now::default()).is_some()
}

/// The name of the key for the time of one of Spring's buckets.
pub(super) fn stamp_of(name: &[u8]) -> Vec<u8> {
    [name.strip_suffix(TOKENS).unwrap_or(name), TIMESTAMP].concat()
}

/// The name of the old key that may hold the value of a missing one.
pub(super) fn holder_of(name: &[u8]) -> Option<Vec<u8>> {
    name.strip_suffix(TIMESTAMP).map(|front| [front, TOKENS].concat())
}

/// The units that operators see as used of a bucket.
pub(super) fn used_of(quota: u64, tokens: f64) -> u64 {
    quota.saturating_add_signed((tokens as i64).saturating_neg())
}

/// Microseconds as the seconds that a moving window has.
pub(super) fn seconds(micros: i64) -> f64 {
    micros as f64 / SECOND as f64
}

fn unix_micros(now: Now) -> i64 {
    (now.utc.as_nanos() / 1000) as i64
}

fn items_of<const N: usize>(texts: [&str; N]) -> Items {
    let mut items = Items::default();
    items.splice(0..0, texts.map(str::as_bytes));
    items
}
