//! The [known](super::KnownScript) scripts for the moving and sliding windows of Python's `limits`.

use tollkeeper_engine::store::{Call, StoreError, ValueKind};

use crate::limiter_layout::{self, SECOND, seconds};
use crate::reply::Reply;
use crate::staged_writes::KeyId;

use super::keys::{ErrorReply, KeyCommands, NOT_A_NUMBER, number, text};
use super::results::{ScriptResult, decimal, integers, quota_usage, verdict_reply};

// Which time a read of a moving window replies, and how. That depends on the version of the script.
// Any other form is the oldest time as an integer.
const OLDEST_AS_DECIMAL: i64 = 0;
const NEWEST_AS_INTEGER: i64 = 2;

/// How many of the first `most` times of a moving window are at `start` or later.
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

/// The list has a time in seconds for each unit, with the newest first.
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
    // The Lua does not count. With a quota of 10 and a cost of 3 there is room for 7 old units, so
    // it denies if the eighth time is still in the window. That differs from counting only if
    // callers with other clocks have left the times out of order.
    let capacity_for_old = usize::try_from(quota.saturating_sub(cost)).ok();
    usage.is_denied = capacity_for_old
        .and_then(|at| number(key_commands.staged.items(key).get(at)?))
        >= Some(start);

    // Unlike in the Lua, a cost of 0 leaves the expiry, because a read finds the window by it.
    if !usage.is_denied && cost > 0 {
        let size = key_commands.staged.items(key).size();
        let is_long = size > key_commands.staged.thresholds.exact_bytes_max / 2;
        // The Lua keeps as many times as its quota. A long list loses those that have left the
        // window, so that a large quota alone cannot overfill it.
        let length_max = if is_long { before } else { usize::MAX };
        let first_removed = length_max.min(capacity_for_old.unwrap_or(usize::MAX));
        key_commands.write(key, ValueKind::List, first_removed..usize::MAX, &[]);

        push_timestamps(key_commands, key, cost as usize, window, size)?;
        key_commands.pexpire(key, window);
    }
    verdict_reply(usage)
}

/// Puts the present time at the front of a list, once for each unit. If the list had too many
/// `bytes`, the times of the present slot become that time too.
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

/// Replies a time in the window, and how many units the window has.
pub(super) fn read_moving_window(
    key_commands: &KeyCommands<'_, '_>,
    key: KeyId,
    call: &Call<'_>,
) -> Result<Reply, ErrorReply> {
    let [callers_start, quota, form, ..] = call.numbers;
    let times = key_commands.items_as(key, ValueKind::List)?;
    let micros = |index| Some((number(times.get(index)?)? * SECOND as f64).round() as i64);

    // The call does not say how long the window is. But the key expires one window after its newest
    // time. An unknown script has stored its caller's time, so then the caller is trusted here too.
    let is_ours =
        key_commands.staged.value(key).is_some_and(|value| value.label.project == call.project);
    let start = match (micros(0), key_commands.staged.expires_at(key)) {
        (Some(newest), Some(end)) if is_ours => {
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

    // The request is as far from the window's start on the caller's clock as on ours.
    let at = callers_start.saturating_add(at.saturating_sub(start));
    let at =
        if form == OLDEST_AS_DECIMAL { decimal(seconds(at)) } else { Reply::Integer(at / SECOND) };
    Ok(Reply::Array(vec![at, Reply::Integer(used as i64)]))
}

/// A window's key lives for two windows. In the second one, it is renamed to the key of the
/// previous window.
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

pub(super) fn sliding_window(
    key_commands: &mut KeyCommands<'_, '_>,
    previous: KeyId,
    current: KeyId,
    [quota, seconds, cost, ..]: [i64; 5],
) -> ScriptResult {
    let window = window_millis(seconds)?;
    slide(key_commands, previous, current, window)?;

    // The previous window counts for the fraction of it that is still within reach.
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

/// A window in milliseconds.
pub(super) fn window_millis(seconds: i64) -> Result<i64, StoreError> {
    seconds.checked_mul(1000).filter(|window| *window > 0).ok_or(StoreError::OutOfRange)
}
