//! Converts format 3 values to what the limiters' own Lua scripts would have stored. A key is
//! converted when it is first opened.
//!
//! Format 3 values hold cluster time, whereas scripts store Unix time. The conversion preserves
//! each time's distance from now.

use tollkeeper_engine::store::legacy::format_3::{Hits, LegacyValue};
use tollkeeper_engine::store::{ITEMS_MAX, Items, KeyLabel, StoreEntry, Value, ValueKind, micros};
use tollkeeper_engine::time::Now;

use crate::limiter_layout::{SECOND, seconds, slot_start, timestamp_key, tokens_key, used_units};
use crate::limiters::RedisLimiter;
use crate::number_text::{REDIS_DIGITS, format_general};

use super::{KeyId, StagedWrites};

struct ConvertedKey {
    kind: ValueKind,
    items: Items,
    /// In milliseconds of cluster time.
    expires_at: i64,
    /// The units used, or `None` if the value itself gives the usage.
    used: Option<u64>,
    timestamp_key: Option<TimestampKey>,
}

/// The second key of a Spring Cloud Gateway bucket. Format 3 kept the time in the tokens key.
struct TimestampKey {
    name: Vec<u8>,
    items: Items,
}

/// Stages the converted value of `key`, and of its timestamp key if it has one. The conversion is
/// written even if the unit only reads the key.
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

/// Converts the bucket that the missing key `name` belongs to, if any, which creates `name`.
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
            // Readers derive the window from the expiry, which a request of cost 0 may have moved.
            let end = hits.list.back().map_or(0, |[at, _]| at.saturating_add(hits.window) / 1000);
            new.expires_at = new.expires_at.min(end);
        }
    }
    new
}

/// Returns one Unix timestamp per unit in the window, newest first. With more than `slots` hits,
/// the hits in a slot share the slot's latest timestamp.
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

/// Returns the Unix second of the last request if `entry` is a format 3 bucket of Spring Cloud
/// Gateway.
///
/// As many second boundaries have passed since then as in cluster time, so the bucket refills by
/// the same amount.
pub(crate) fn last_request_second(entry: &StoreEntry, now: Now) -> Option<i64> {
    let spring = RedisLimiter::for_package("spring-cloud-gateway")?;
    match (entry.project() == spring.number()).then(|| entry.value())? {
        Err(LegacyValue::Bucket { at, .. }) => {
            Some(unix_micros(now) / SECOND - (micros(now.time) / SECOND - at / SECOND))
        }
        _ => None,
    }
}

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
