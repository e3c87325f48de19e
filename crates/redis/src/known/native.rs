//! What each known script does, on the keys and values that its Lua uses. So a script that has
//! changed a little goes on with the same counters.
//!
//! Where the Lua uses its caller's time, these functions use ours. A stored time may come from any
//! script, and so from any clock.

use tollkeeper_engine::store::{Call, Kind, Program, QuotaUsage, StoreError};

use crate::commands;
use crate::draft::{Draft, KeyId};
use crate::legacy::format_3_keys;
use crate::reply::{Reply, general};
use crate::stored::{self, SECOND, seconds};

use super::keys::{Failure, Keys, NOT_A_NUMBER, number, text};

/// The longest wait of @fastify/rate-limit: the largest exact integer of JavaScript.
const BACKOFF_MAX: i64 = (1 << 53) - 1;

/// The largest rate, burst or cost of a bucket. Products of such numbers stay finite.
const FLOAT_MAX: f64 = 1e19;

/// The reply, and the usage if the script has a quota.
type Decided = Result<(Reply, Option<QuotaUsage>), Failure>;

/// Runs the call of a known script, unless it clears keys. The draft has the call's project already.
/// Returns the reply, and the usage if the script has a quota.
pub(crate) fn run(call: &Call<'_>, draft: &mut Draft<'_>) -> (Reply, Option<QuotaUsage>) {
    let decided = match call.program {
        Program::Traefik => traefik(&mut Keys(draft), call),
        Program::Spring => spring(&mut Keys(draft), call),
        program => {
            let key = draft.open(call.names[0]);
            let other = if program.keys() == 2 { draft.open(call.names[1]) } else { key };
            count(&mut Keys(draft), [key, other], call).inspect(|(_, usage)| {
                if let Some(quota) = usage.and_then(|usage| u64::try_from(usage.quota).ok()) {
                    for opened in [key, other] {
                        draft.set_label(opened, Some(quota), None);
                    }
                }
            })
        }
    };
    match decided {
        Ok((reply, usage)) => (reply, usage.filter(|usage| usage.quota >= 0)),
        Err(Failure(error)) => (error, None),
    }
}

/// The scripts whose values say what is used.
fn count(keys: &mut Keys<'_, '_>, [key, other]: [KeyId; 2], call: &Call<'_>) -> Decided {
    let reply = match (call.program, call.numbers) {
        (Program::Express, [window, ..]) if keys.pttl(key) <= 0 => {
            keys.psetex(key, "1", window)?;
            integers([1, window])
        }
        (Program::Express | Program::ExpressEarly, [window, renews, ttl_min, ..]) => {
            let count = keys.incrby(key, 1)?;
            let ttl = keys.pttl(key);
            let is_renewed = ttl < ttl_min || renews != 0;
            integers([count, if is_renewed { keys.pexpire(key, window) } else { ttl }])
        }
        (Program::ExpressRead, _) => Reply::Array(read(keys, key)?.into()),
        (Program::Flexible, [cost, seconds, quota, ..]) => {
            let window = window(seconds)?;
            let count = keys.incrby(key, cost)?;
            let ttl = keys.pttl(key);
            let ttl = if ttl == -1 { keys.pexpire(key, window) } else { ttl };
            return Ok((integers([count, ttl]), Some(counted(count, quota))));
        }
        (Program::Fastify | Program::FastifyEarly | Program::FastifyBan, _) => {
            return fastify(keys, key, call);
        }
        (Program::FastifyRead, _) => match keys.get(key)?.map_or(Some(0.0), number) {
            Some(count) => integers([count as i64, keys.pttl(key).max(0)]),
            None => integers([]),
        },
        (Program::FastifyRefund, [window, ..]) => refund(keys, key, window)?,
        (Program::Throttler, numbers) => return throttler(keys, [key, other], numbers),
        (Program::FixedWindow, [seconds, cost, ..]) => {
            let count = keys.incrby(key, cost)?;
            if count == cost {
                keys.pexpire(key, seconds.saturating_mul(1000));
            }
            Reply::Integer(count)
        }
        (Program::MovingWindow | Program::SlidingWindow, [quota, _, cost, ..]) if cost > quota => {
            return acquired(counted(cost, quota));
        }
        (Program::MovingWindow, numbers) => return moving_window(keys, key, numbers),
        (Program::MovingWindowRead, _) => read_moving_window(keys, key, call)?,
        (Program::SlidingWindow, numbers) => return sliding_window(keys, [key, other], numbers),
        (Program::SlidingWindowRead, [seconds, ..]) => {
            _ = (keys.get(key)?, keys.get(other)?);
            slide(keys, [key, other], window(seconds)?)?;
            Reply::Array(read(keys, key)?.into_iter().chain(read(keys, other)?).collect())
        }
        _ => return Err("ERR this is not a known script".into()),
    };
    Ok((reply, None))
}

fn integers<const N: usize>(numbers: [i64; N]) -> Reply {
    Reply::Array(numbers.map(Reply::Integer).into())
}

/// The reply that Redis makes of a Lua boolean.
fn boolean(value: bool) -> Reply {
    if value { Reply::Integer(1) } else { Reply::Null }
}

/// The reply that Redis makes of Lua's `tostring`.
fn decimal(number: f64) -> Reply {
    Reply::Bulk(general(number, 14).into_bytes())
}

/// `GET` and `PTTL`.
fn read(keys: &Keys<'_, '_>, key: KeyId) -> Result<[Reply; 2], Failure> {
    let value = keys.get(key)?.map_or(Reply::Null, |value| Reply::Bulk(value.to_vec()));
    Ok([value, Reply::Integer(keys.pttl(key))])
}

/// A window in milliseconds.
fn window(seconds: i64) -> Result<i64, StoreError> {
    seconds.checked_mul(1000).filter(|window| *window > 0).ok_or(StoreError::OutOfRange)
}

fn float(bits: i64) -> Result<f64, StoreError> {
    let number = f64::from_bits(bits as u64);
    (0.0..=FLOAT_MAX).contains(&number).then_some(number.abs()).ok_or(StoreError::OutOfRange)
}

fn counted(used: i64, quota: i64) -> QuotaUsage {
    QuotaUsage { used, quota, is_denied: used > quota }
}

fn acquired(usage: QuotaUsage) -> Decided {
    Ok((boolean(!usage.is_denied), Some(usage)))
}

fn fastify(keys: &mut Keys<'_, '_>, key: KeyId, call: &Call<'_>) -> Decided {
    let [window, quota, renews, doubles, ban] = call.numbers;
    let count = keys.incrby(key, 1)?;
    let ttl = keys.pttl(key);
    let denials = count.saturating_sub(quota);
    let is_new = if call.program == Program::Fastify { count == 1 } else { ttl == -1 };
    let ttl = if is_new || renews != 0 && denials > 0 {
        keys.pexpire(key, window)
    } else if doubles != 0 && denials > 0 {
        keys.pexpire(key, window.saturating_mul(1 << (denials - 1).min(53)).min(BACKOFF_MAX))
    } else {
        ttl
    };
    let banned = (call.program == Program::FastifyBan).then(|| boolean(ban != -1 && denials > ban));
    let reply = [count, ttl].map(Reply::Integer).into_iter().chain(banned).collect();
    Ok((Reply::Array(reply), Some(counted(count, quota))))
}

fn refund(keys: &mut Keys<'_, '_>, key: KeyId, window: i64) -> Result<Reply, Failure> {
    let count = keys.get(key)?.map_or(Some(0.0), number);
    let ttl = keys.pttl(key);
    let count = count.ok_or(NOT_A_NUMBER)?;
    if count > 0.0 {
        keys.write(key, Kind::String, 0..1, &[text(count - 1.0).as_bytes()]);
        let ttl = keys.pexpire(key, if ttl < 0 { window } else { ttl });
        return Ok(integers([(count - 1.0) as i64, ttl]));
    }
    Ok(integers([count as i64, ttl.max(0)]))
}

fn throttler(
    keys: &mut Keys<'_, '_>,
    [hits, block]: [KeyId; 2],
    [window, quota, block_time, ..]: [i64; 5],
) -> Decided {
    let mut used = keys.incrby(hits, 1)?;
    let mut ttl = keys.pttl(hits);
    if ttl <= 0 {
        ttl = keys.pexpire(hits, window);
    }
    if keys.get(block)?.is_none() && used > quota {
        keys.psetex(block, "1", block_time)?;
    }
    let blocked_for = keys.0.kind(block).map(|_| keys.pttl(block));
    let is_denied = blocked_for > Some(0);
    if blocked_for.is_some() && !is_denied {
        keys.0.put(block, None);
        keys.psetex(hits, "1", window)?;
        used = 1;
        ttl = window;
    }
    let reply = integers([used, ttl, is_denied.into(), blocked_for.unwrap_or(0)]);
    Ok((reply, Some(QuotaUsage { used, quota, is_denied })))
}

/// How many of the first `most` times of a moving window are at `start` or later.
fn since(keys: &Keys<'_, '_>, key: KeyId, start: f64, most: usize) -> Result<usize, Failure> {
    let times = keys.items_as(key, Kind::List)?;
    let mut is_valid = true;
    let count = times.partition_point(0..times.len().min(most), |time| {
        let time = number(time);
        is_valid &= time.is_some();
        time >= Some(start)
    });
    Ok(is_valid.then_some(count).ok_or(NOT_A_NUMBER)?)
}

/// The list has a time in seconds for each unit, with the newest first.
fn moving_window(keys: &mut Keys<'_, '_>, key: KeyId, numbers: [i64; 5]) -> Decided {
    let [quota, length, cost, ..] = numbers;
    let now = seconds(keys.0.micros());
    let window = window(length)?;
    let start = now - length as f64;
    let before = since(keys, key, start, usize::MAX)?;
    let mut usage = counted((before as i64).saturating_add(cost), quota);
    // The Lua reads only this time. That differs if callers with other clocks have left disorder.
    let last = usize::try_from(quota.saturating_sub(cost)).ok();
    usage.is_denied = last.and_then(|at| number(keys.0.items(key).get(at)?)) >= Some(start);
    // Unlike in the Lua, a cost of 0 leaves the expiry, because a read finds the window by it.
    if !usage.is_denied && cost > 0 {
        let size = keys.0.items(key).size();
        let exact_bytes_max = keys.0.sizes.exact_bytes_max;
        // The Lua keeps as many times as its quota. A long list loses those that have left the window, so
        // that a large quota alone cannot overfill it.
        let kept = if size > exact_bytes_max / 2 { before } else { usize::MAX };
        keys.write(key, Kind::List, kept.min(last.unwrap_or(kept))..usize::MAX, &[]);
        let slots = keys.0.sizes.slots;
        let slot = seconds(stored::slot_of(keys.0.micros(), window.saturating_mul(1000), slots));
        let merged = if size > exact_bytes_max { since(keys, key, slot, usize::MAX)? } else { 0 };
        let time = text(now);
        let units = merged.saturating_add(cost as usize);
        keys.0.splice_repeated(key, 0..merged, [(time.as_bytes(), units)].into_iter());
        keys.pexpire(key, window);
    }
    acquired(usage)
}

fn read_moving_window(keys: &Keys<'_, '_>, key: KeyId, call: &Call<'_>) -> Result<Reply, Failure> {
    let [callers_start, quota, form, ..] = call.numbers;
    let times = keys.items_as(key, Kind::List)?;
    let micros = |index| Some((number(times.get(index)?)? * SECOND as f64).round() as i64);
    // The call does not say how long the window is. But the key expires one window after its newest
    // time. An unknown script has stored its caller's time, so then the caller is trusted here too.
    let is_ours = keys.0.value(key).is_some_and(|value| value.label.project == call.project);
    let start = match (micros(0), keys.0.expires_at(key)) {
        (Some(newest), Some(end)) if is_ours => {
            let length = (end as f64 / 1e3 - seconds(newest)).round() as i64;
            keys.0.micros().saturating_sub(length.saturating_mul(SECOND))
        }
        _ => callers_start,
    };
    let used = since(keys, key, seconds(start), usize::try_from(quota).unwrap_or(0))?;
    let Some(at) = used.checked_sub(1).and_then(|last| micros(if form == 2 { 0 } else { last }))
    else {
        return Ok(if form == 0 { Reply::Null } else { integers([]) });
    };
    // The request is as far from the window's start on the caller's clock as on ours.
    let at = callers_start.saturating_add(at.saturating_sub(start));
    let at = if form == 0 { decimal(seconds(at)) } else { Reply::Integer(at / SECOND) };
    Ok(Reply::Array(vec![at, Reply::Integer(used as i64)]))
}

/// A window's key lives for two windows. In the second one, it is renamed to the key of the
/// previous window.
fn slide(keys: &mut Keys<'_, '_>, [last, this]: [KeyId; 2], window: i64) -> Result<(), Failure> {
    let ttl = keys.pttl(this);
    if (1..window).contains(&ttl) {
        keys.0.put(last, keys.0.value(this).cloned());
        keys.psetex(this, "0", ttl.saturating_add(window))?;
    }
    Ok(())
}

fn sliding_window(
    keys: &mut Keys<'_, '_>,
    [last, this]: [KeyId; 2],
    [quota, seconds, cost, ..]: [i64; 5],
) -> Decided {
    let window = window(seconds)?;
    slide(keys, [last, this], window)?;
    let share = keys.get_number(last)?.unwrap_or(0.0) * keys.pttl(last).max(0) as f64;
    let before = (share / window as f64).floor() + keys.get_number(this)?.unwrap_or(0.0);
    let usage = counted((before.ceil() as i64).saturating_add(cost), quota);
    match keys.0.kind(this) {
        _ if usage.is_denied => {}
        Some(_) => _ = keys.incrby(this, cost)?,
        None => keys.psetex(this, &cost.to_string(), window.saturating_mul(2))?,
    }
    acquired(usage)
}

/// Tells operators what a bucket has used.
fn of_bucket(draft: &mut Draft<'_>, key: KeyId, [tokens, burst]: [f64; 2]) -> QuotaUsage {
    draft.set_label(key, Some(burst as u64), Some(stored::used_of(burst as u64, tokens)));
    QuotaUsage { used: (burst - tokens) as i64, quota: burst as i64, is_denied: false }
}

/// A request may borrow its token. Traefik then delays it until the token has come.
fn traefik(keys: &mut Keys<'_, '_>, call: &Call<'_>) -> Decided {
    let [rate, burst, delay_max, ttl, _] = call.numbers;
    let now = keys.0.micros() as f64;
    let rate = float(rate)?;
    let burst = float(burst)?;
    let delay_max = float(delay_max)?;
    let key = keys.0.open(call.names[0]);
    let is_large = keys.0.kind(key) == Some(Kind::LargeHash);
    let fields = keys.items_as(key, if is_large { Kind::LargeHash } else { Kind::Hash })?;
    // The Lua goes by the order of the fields, and not by their names.
    let field = |at| fields.get(at).and_then(number).ok_or(NOT_A_NUMBER);
    let (last, tokens) = if fields.len() == 4 { (field(1)?, field(3)?) } else { (0.0, 0.0) };
    let left = (tokens + rate * (now - last).max(0.0)).min(burst) - 1.0;
    let delay = if left < 0.0 { -left / rate } else { 0.0 };
    let is_denied = delay > delay_max;
    let tokens = if is_denied { (left + 1.0).min(burst) } else { left };
    let texts = [now, tokens].map(text);
    let new = [b"last", texts[0].as_bytes(), b"tokens", texts[1].as_bytes()];
    if fields.is_empty() || !is_large && fields.range(0..5).step_by(2).eq([new[0], new[2]]) {
        keys.write(key, Kind::Hash, 0..4, &new);
    } else {
        let words = [&[&b"hset"[..], call.names[0]][..], &new].concat();
        commands::call(keys.0, &words).map_err(|error| Failure(Reply::Error(error)))?;
    }
    keys.pexpire(key, ttl.saturating_mul(1000));
    let reply = Reply::Array(vec![Reply::Bulk(b"true".to_vec()), decimal(delay), decimal(tokens)]);
    Ok((reply, Some(QuotaUsage { is_denied, ..of_bucket(keys.0, key, [tokens, burst]) })))
}

/// Tokens come once in each whole second.
fn spring(keys: &mut Keys<'_, '_>, call: &Call<'_>) -> Decided {
    let [rate, burst, cost, ..] = call.numbers;
    let now = (keys.0.micros() / SECOND) as f64;
    let rate = float(rate)?;
    let burst = float(burst)?;
    let cost = float(cost)?;
    if rate == 0.0 && burst > 0.0 {
        return Err(StoreError::OutOfRange.into());
    }
    let key = keys.0.open(call.names[0]);
    let stamp = match call.names[1] {
        b"" => keys.0.open(&stored::stamp_of(call.names[0])),
        name => keys.0.open(name),
    };
    // A conversion knows the name of the second key only if it is the usual one.
    let old =
        || format_3_keys::second_of(&keys.0.peek(keys.0.database, call.names[0])?, keys.0.now);
    let tokens = keys.get_number(key)?.unwrap_or(burst);
    let last = keys.get_number(stamp)?.or_else(|| Some(old()? as f64)).unwrap_or(0.0);
    let found = (tokens + (now - last).max(0.0) * rate).min(burst);
    let is_denied = found < cost;
    let tokens = if is_denied { found } else { found - cost };
    let ttl = ((burst / rate * 2.0) as i64).saturating_mul(1000);
    if ttl > 0 {
        keys.psetex(key, &text(tokens), ttl)?;
        keys.psetex(stamp, &text(now), ttl)?;
        keys.0.set_label(stamp, Some(burst as u64), Some(0));
    }
    let reply = integers([(!is_denied).into(), tokens as i64]);
    Ok((reply, Some(QuotaUsage { is_denied, ..of_bucket(keys.0, key, [tokens, burst]) })))
}
