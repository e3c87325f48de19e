//! The moving-window and sliding-window scripts of the Python `limits` package.
//!
//! A moving window is a list with one timestamp per unit, in seconds, newest first. A sliding
//! window is a pair of counters, for the previous window and the current one.

use tollkeeper_engine::store::{Call, StoreError, ValueKind};

use crate::limiter_layout::{self, SECOND, seconds};
use crate::reply::Reply;
use crate::staged_writes::KeyId;

use super::keys::{ErrorReply, KeyCommands, NOT_A_NUMBER, number, text};
use super::results::{ScriptResult, decimal, integers, quota_usage, verdict_reply};

/// A reply format of the read script, which varies by version. Values other than these two
/// constants select the oldest time as an integer.
const OLDEST_AS_DECIMAL: i64 = 0;
const NEWEST_AS_INTEGER: i64 = 2;

/// Returns how many timestamps are at or after `start`, up to `max_count`.
fn count_since(
    key_commands: &KeyCommands<'_, '_>,
    key: KeyId,
    start: f64,
    max_count: usize,
) -> Result<usize, ErrorReply> {
    let times = key_commands.items_as(key, ValueKind::List)?;
    let mut is_valid = true;
    let count = times.partition_point(0..times.len().min(max_count), |time| {
        let time = number(time);
        is_valid &= time.is_some();
        time >= Some(start)
    });
    Ok(is_valid.then_some(count).ok_or(NOT_A_NUMBER)?)
}

pub(super) fn moving_window(
    key_commands: &mut KeyCommands<'_, '_>,
    key: KeyId,
    numbers: [i64; 5],
) -> ScriptResult {
    let [quota, length, cost, ..] = numbers;
    let now = seconds(key_commands.staged.micros());
    let window = window_millis(length)?;
    let start = now - length as f64;

    let before = count_since(key_commands, key, start, usize::MAX)?;
    let mut usage = quota_usage((before as i64).saturating_add(cost), quota);
    // Like the script, test one timestamp instead of counting. A quota of 10 and a cost of 3 leave
    // capacity for 7 old units, so deny if the eighth is still in the window. This differs from
    // counting only if callers with different clocks have left the list out of order.
    let capacity_for_old = usize::try_from(quota.saturating_sub(cost)).ok();
    usage.is_denied = capacity_for_old
        .and_then(|at| number(key_commands.staged.items(key).get(at)?))
        >= Some(start);

    // Unlike in the script, a cost of 0 leaves the expiry unchanged, because reads derive the
    // window length from the expiry.
    if !usage.is_denied && cost > 0 {
        let size = key_commands.staged.items(key).size();
        let is_long = size > key_commands.staged.thresholds.exact_bytes_max / 2;
        // The script keeps up to `quota` timestamps. A long list also drops those that have left
        // the window, so that a large quota alone cannot make the list too large.
        let length_max = if is_long { before } else { usize::MAX };
        let first_removed = length_max.min(capacity_for_old.unwrap_or(usize::MAX));
        key_commands.write(key, ValueKind::List, first_removed..usize::MAX, &[]);

        push_timestamps(key_commands, key, cost as usize, window, size)?;
        key_commands.pexpire(key, window);
    }
    verdict_reply(usage)
}

/// Prepends `units` copies of the current time to a list of size `bytes`.
///
/// In a very large list, the timestamps of the current slot are moved up to the current time, so
/// that they are stored as one run.
fn push_timestamps(
    key_commands: &mut KeyCommands<'_, '_>,
    key: KeyId,
    units: usize,
    window: i64,
    bytes: usize,
) -> Result<(), ErrorReply> {
    let now = key_commands.staged.micros();
    let thresholds = key_commands.staged.thresholds;
    let mut merged = 0;
    if bytes > thresholds.exact_bytes_max {
        let slot = limiter_layout::slot_start(now, window.saturating_mul(1000), thresholds.slots);
        merged = count_since(key_commands, key, seconds(slot), usize::MAX)?;
    }

    let time = text(seconds(now));
    let repeated = (time.as_bytes(), merged.saturating_add(units));
    key_commands.staged.splice_repeated(key, 0..merged, [repeated].into_iter());
    Ok(())
}

/// Replies with a timestamp and the number of units in the window.
pub(super) fn read_moving_window(
    key_commands: &KeyCommands<'_, '_>,
    key: KeyId,
    call: &Call<'_>,
) -> Result<Reply, ErrorReply> {
    let [callers_start, quota, form, ..] = call.numbers;
    let times = key_commands.items_as(key, ValueKind::List)?;
    let micros = |index| Some((number(times.get(index)?)? * SECOND as f64).round() as i64);

    // The call omits the window length, but the key expires one window after its newest timestamp.
    // If an unknown script wrote the key, the timestamps are in the caller's time, so use the
    // caller's window start.
    let is_written_natively =
        key_commands.staged.value(key).is_some_and(|value| value.label.project == call.project);
    let start = match (micros(0), key_commands.staged.expires_at(key)) {
        (Some(newest), Some(end)) if is_written_natively => {
            let length = (end as f64 / 1e3 - seconds(newest)).round() as i64;
            key_commands.staged.micros().saturating_sub(length.saturating_mul(SECOND))
        }
        _ => callers_start,
    };

    let used = count_since(key_commands, key, seconds(start), usize::try_from(quota).unwrap_or(0))?;
    let index =
        used.checked_sub(1).map(|oldest| if form == NEWEST_AS_INTEGER { 0 } else { oldest });
    let Some(at) = index.and_then(micros) else {
        return Ok(if form == OLDEST_AS_DECIMAL { Reply::Null } else { integers([]) });
    };

    // Convert to the caller's clock, preserving the offset from the window's start.
    let at = callers_start.saturating_add(at.saturating_sub(start));
    let at =
        if form == OLDEST_AS_DECIMAL { decimal(seconds(at)) } else { Reply::Integer(at / SECOND) };
    Ok(Reply::Array(vec![at, Reply::Integer(used as i64)]))
}

/// Moves the current counter to `previous` if its window has ended. A counter lives for two
/// windows, so its window has ended once its TTL is less than `window`.
pub(super) fn slide(
    key_commands: &mut KeyCommands<'_, '_>,
    previous: KeyId,
    current: KeyId,
    window: i64,
) -> Result<(), ErrorReply> {
    let ttl = key_commands.pttl(current);
    if (1..window).contains(&ttl) {
        key_commands.staged.put(previous, key_commands.staged.value(current).cloned());
        key_commands.psetex(current, "0", ttl.saturating_add(window))?;
    }
    Ok(())
}

/// Charges `cost` if it fits. The previous counter is weighted by the fraction of its window that
/// still overlaps.
pub(super) fn sliding_window(
    key_commands: &mut KeyCommands<'_, '_>,
    previous: KeyId,
    current: KeyId,
    [quota, seconds, cost, ..]: [i64; 5],
) -> ScriptResult {
    let window = window_millis(seconds)?;
    slide(key_commands, previous, current, window)?;

    let weighted = key_commands.get_number(previous)?.unwrap_or(0.0)
        * key_commands.pttl(previous).max(0) as f64;
    let before =
        (weighted / window as f64).floor() + key_commands.get_number(current)?.unwrap_or(0.0);
    let usage = quota_usage((before.ceil() as i64).saturating_add(cost), quota);

    match key_commands.staged.kind(current) {
        _ if usage.is_denied => {}
        Some(_) => _ = key_commands.incrby(current, cost)?,
        None => key_commands.psetex(current, &cost.to_string(), window.saturating_mul(2))?,
    }
    verdict_reply(usage)
}

/// Converts a window length to milliseconds. Fails if the length is not positive or overflows.
pub(super) fn window_millis(seconds: i64) -> Result<i64, StoreError> {
    seconds.checked_mul(1000).filter(|window| *window > 0).ok_or(StoreError::OutOfRange)
}
