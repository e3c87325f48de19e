//! Converts a key of data format 3 to what its limiter's Lua would have stored.
//!
//! Old values have cluster time, and scripts store Unix time. A time keeps its distance from now.

use tollkeeper_engine::store::legacy::format_3::{Hits, LegacyValue};
use tollkeeper_engine::store::{ITEMS_MAX, Items, KeyLabel, StoreEntry, Value, ValueKind, micros};
use tollkeeper_engine::time::Now;

use crate::limiter_layout::{SECOND, seconds, slot_start, timestamp_key, tokens_key, used_units};
use crate::limiters::RedisLimiter;
use crate::number_text::{REDIS_DIGITS, format_general};

use super::{KeyId, StagedWrites};

/// The new form of a key. It keeps its project and its quota.
struct ConvertedKey {
    kind: ValueKind,
    items: Items,
    /// Its last millisecond of cluster time.
    expires_at: i64,
    /// The units that it has used, unless its value is that number.
    used: Option<u64>,
    timestamp_key: Option<TimestampKey>,
}

/// The second key of one of Spring's buckets. Format 3 had its time in the same key as its tokens.
struct TimestampKey {
    name: Vec<u8>,
    items: Items,
}

/// Gives an old key its new form. It is written with the draft, even if that only reads it.
pub(super) fn convert_key(
    staged: &mut StagedWrites<'_>,
    key: KeyId,
    old: &StoreEntry,
    value: &LegacyValue,
) {
    let new = convert(old, value, staged.now, staged.thresholds.slots);
    let expires_at = new.expires_at;
    let label = KeyLabel { used: new.used, ..old.label() };
    staged.charge_memory(new.items.size());
    let value = Value { kind: new.kind, items: new.items, expires_at, label };
    staged.put(key, Some(value).filter(|value| !value.items.is_empty()));

    if let Some(TimestampKey { name, items }) = new.timestamp_key {
        let other = staged.open_in(old.database(), &name);
        let label = KeyLabel { used: Some(0), ..old.label() };
        staged.put(other, Some(Value { kind: ValueKind::String, items, expires_at, label }));
    }
}

/// A missing key may be the timestamp of an old bucket of Spring. Opening that bucket creates it.
#[inline]
pub(super) fn convert_if_timestamp(staged: &mut StagedWrites<'_>, database: u8, name: &[u8]) {
    let Some(bucket) = tokens_key(name) else { return };
    if staged.peek(database, &bucket).is_some_and(|entry| splits_into_two_keys(&entry)) {
        staged.open_in(database, &bucket);
    }
}

fn convert(entry: &StoreEntry, old: &LegacyValue, now: Now, slots: usize) -> ConvertedKey {
    let unix = |at: i64| at.saturating_add(unix_micros(now) - micros(now.time));
    let mut new = ConvertedKey {
        kind: ValueKind::String,
        items: Items::default(),
        expires_at: entry.expires_at(),
        used: None,
        timestamp_key: None,
    };

    match old {
        LegacyValue::Number(number) => new.items = items_from([&number.to_string()]),
        LegacyValue::Bucket { tokens, at } => {
            new.used = entry.quota().map(|quota| used_units(quota, *tokens));
            let tokens = format_general(*tokens, REDIS_DIGITS);
            if let Some(second) = last_request_second(entry, now) {
                new.items = items_from([&tokens]);
                new.timestamp_key = Some(TimestampKey {
                    name: timestamp_key(entry.name()),
                    items: items_from([&second.to_string()]),
                });
            } else {
                new.kind = ValueKind::Hash;
                new.items = items_from(["last", &unix(*at).to_string(), "tokens", &tokens]);
            }
        }
        LegacyValue::Hits(hits) => {
            new.kind = ValueKind::List;
            new.items = hit_times(hits, micros(now.time), slots, unix);
            // A read finds the window by the expiry, which a request of cost 0 may have moved.
            let end = hits.list.back().map_or(0, |[at, _]| at.saturating_add(hits.window) / 1000);
            new.expires_at = new.expires_at.min(end);
        }
    }
    new
}

/// The list of a moving window: a time for each unit that still counts, with the newest first.
fn hit_times(hits: &Hits, now: i64, slots: usize, unix: impl Fn(i64) -> i64) -> Items {
    let first = hits.current(now).0;
    let is_merged = hits.list.len() - first > slots;
    let slot = |at: i64| if is_merged { slot_start(unix(at), hits.window, slots) } else { at };

    let mut times = Items::default();
    let mut after = hits.total;
    let mut list = hits.list.range(first..).rev().peekable();
    while let Some(&[at, mut before]) = list.next() {
        while let Some([_, earlier]) = list.next_if(|[other, _]| slot(*other) == slot(at)) {
            before = *earlier;
        }

        let units = (after.wrapping_sub(before) as usize).min(ITEMS_MAX - times.len());
        let time = format_general(seconds(unix(at)), REDIS_DIGITS);
        let end = times.len();
        times.splice_repeated(end..end, (units > 0).then_some((time.as_bytes(), units)));
        after = before;
    }
    times
}

/// For an old bucket of Spring: the Unix second of its last request. As many whole seconds have
/// begun since then as on the cluster's clock, so as many tokens have come.
pub(crate) fn last_request_second(entry: &StoreEntry, now: Now) -> Option<i64> {
    let spring = RedisLimiter::for_package("spring-cloud-gateway")?;
    match (entry.project() == spring.number()).then(|| entry.value())? {
        Err(LegacyValue::Bucket { at, .. }) => {
            Some(unix_micros(now) / SECOND - (micros(now.time) / SECOND - at / SECOND))
        }
        _ => None,
    }
}

/// Whether a key is old, and becomes two.
fn splits_into_two_keys(entry: &StoreEntry) -> bool {
    last_request_second(entry, Now::default()).is_some()
}

fn unix_micros(now: Now) -> i64 {
    (now.utc.as_nanos() / 1000) as i64
}

fn items_from<const N: usize>(texts: [&str; N]) -> Items {
    let mut items = Items::default();
    items.splice(0..0, texts.map(str::as_bytes));
    items
}
