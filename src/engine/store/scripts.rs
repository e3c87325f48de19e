//! What each [`Program`] does. `tests/redis/replies.py` compares them with the real scripts in
//! Redis.
//!
//! Lua computes with floats, and some replies show every digit. So three programs decide with
//! floats too. They only add, subtract, multiply, divide, round down and compare, which gives the
//! same bits on all machines.

use alloc::sync::Arc;

use crate::engine::time::Now;

use super::call::ReplyField::{self, Decimal, Digits, Integer, Null};
use super::call::{Call, Program, QuotaUsage, StoreError, StoreReply, option};
use super::commands::OpenKey;
use super::entry::StoreValue;
use super::micros;

/// Microseconds in a second.
const SECOND: i64 = 1_000_000;

/// The longest wait of @fastify/rate-limit: the largest exact integer of JavaScript.
const BACKOFF_MAX: i64 = (1 << 53) - 1;

/// The largest rate, burst or cost of a bucket. Products of such numbers stay finite.
const FLOAT_MAX: f64 = 1e19;

type Decided = Result<(StoreReply, QuotaUsage), StoreError>;

/// Whether a call may make an existing key larger. Only a moving window grows: when it allows a
/// request, and no old one has left it. So a full store still denies, and still replaces old
/// requests with new ones. A call that changes the window's length always counts as growing.
pub(super) fn grows(call: &Call<'_>, key: &OpenKey<'_>, now: Now) -> bool {
    let (Program::MovingWindow, Some(StoreValue::Hits(hits))) = (call.program, key.value()) else {
        return false;
    };
    let ([quota, seconds, cost, ..], (gone, used)) = (call.numbers, hits.current(micros(now.time)));
    hits.window != seconds.saturating_mul(SECOND)
        || gone == 0 && !acquired(used, cost, quota).1.is_denied
}

/// Runs a call on its keys. Sets `usage` if the call has a quota.
pub(super) fn run(
    call: &Call<'_>,
    [key, other]: &mut [OpenKey<'_>; 2],
    now: Now,
    usage: &mut Option<QuotaUsage>,
) -> Result<StoreReply, StoreError> {
    let (time, wall) = (micros(now.time), (now.utc.as_nanos() / 1000) as i64);
    let mut decided = |(reply, found): (StoreReply, QuotaUsage)| {
        *usage = Some(found).filter(|found| found.quota >= 0);
        reply
    };
    Ok(match (call.program, call.numbers) {
        (Program::Add, [units, ..]) => key.add(units)?.into(),
        (Program::Get, _) => StoreReply::One(key.text()?),
        (Program::Set, [number, ttl, options, ..]) => {
            StoreReply::One(if key.set_if(number, ttl, options) { ReplyField::Done } else { Null })
        }
        // `Clear` never gets here: the store does it, because it needs all keys.
        (Program::Delete | Program::Clear, _) => i64::from(key.entry.take().is_some()).into(),
        (Program::Exists, _) => i64::from(key.entry.is_some()).into(),
        (Program::Expire, [ttl, options, ..]) => i64::from(key.expire_if(ttl, options)).into(),
        (Program::TimeToLive, [unit, ..]) => match key.ttl() {
            ttl @ 0.. if unit > 1 => (ttl.saturating_add(unit / 2) / unit).into(),
            ttl => ttl.into(),
        },
        (Program::Time, _) => StoreReply::list(&[Digits(wall / SECOND), Digits(wall % SECOND)]),
        (Program::Express, [window, ..]) if key.ttl() <= 0 => {
            key.set(1, window)?;
            integers([1, window])
        }
        (Program::Express | Program::ExpressEarly, [window, renews, ttl_min, ..]) => {
            let (count, ttl) = (key.add(1)?, key.ttl());
            integers([count, if ttl < ttl_min || renews != 0 { key.expire(window) } else { ttl }])
        }
        (Program::ExpressRead, _) => StoreReply::list(&[key.text()?, Integer(key.ttl())]),
        (Program::Flexible, numbers) => decided(flexible(key, numbers)?),
        (Program::Fastify | Program::FastifyEarly | Program::FastifyBan, _) => {
            decided(fastify(key, call)?)
        }
        (Program::FastifyRefund, [window, ..]) if key.number()? > Some(0) => {
            let (count, ttl) = (key.add(-1)?, key.ttl());
            integers([count, key.expire(if ttl < 0 { window } else { ttl })])
        }
        (Program::FastifyRead | Program::FastifyRefund, _) => {
            integers([key.number()?.unwrap_or(0), key.ttl().max(0)])
        }
        (Program::Throttler, numbers) => decided(throttler(key, other, numbers)?),
        (Program::FixedWindow, [seconds, cost, ..]) => {
            let count = key.add(cost)?;
            if count == cost {
                key.expire(seconds.saturating_mul(1000));
            }
            count.into()
        }
        (Program::MovingWindow | Program::SlidingWindow, [quota, _, cost, ..]) if cost > quota => {
            decided(acquired(0, cost, quota))
        }
        (Program::MovingWindow, numbers) => decided(moving_window(key, numbers, time)?),
        (Program::MovingWindowRead, numbers) => read_moving_window(key, numbers, time)?,
        (Program::SlidingWindow, numbers) => decided(sliding_window(key, other, numbers)?),
        (Program::SlidingWindowRead, [seconds, ..]) => {
            slide(key, other, window(seconds)?)?;
            StoreReply::list(&[
                key.text()?,
                Integer(key.ttl()),
                other.text()?,
                Integer(other.ttl()),
            ])
        }
        (Program::Traefik, numbers) => decided(traefik(key, numbers, time)?),
        (Program::Spring, numbers) => decided(spring(key, numbers, time)?),
    })
}

fn integers<const N: usize>(numbers: [i64; N]) -> StoreReply {
    StoreReply::list(&numbers.map(Integer))
}

/// The reply that Redis makes of a Lua boolean.
fn boolean(value: bool) -> ReplyField {
    if value { Integer(1) } else { Null }
}

/// A window in milliseconds.
fn window(seconds: i64) -> Result<i64, StoreError> {
    seconds.checked_mul(1000).filter(|window| *window > 0).ok_or(StoreError::OutOfRange)
}

fn float(bits: i64) -> Result<f64, StoreError> {
    let number = f64::from_bits(bits as u64);
    // `abs` turns -0 into 0, because machines disagree about which zero is smaller.
    (0.0..=FLOAT_MAX).contains(&number).then_some(number.abs()).ok_or(StoreError::OutOfRange)
}

fn counted(used: i64, quota: i64) -> QuotaUsage {
    QuotaUsage { used, quota, is_denied: used > quota }
}

fn acquired(before: i64, cost: i64, quota: i64) -> (StoreReply, QuotaUsage) {
    let usage = counted(before.saturating_add(cost), quota);
    (StoreReply::One(boolean(!usage.is_denied)), usage)
}

fn flexible(key: &mut OpenKey<'_>, [cost, seconds, quota, ..]: [i64; 5]) -> Decided {
    let window = window(seconds)?;
    let count = key.add(cost)?;
    key.expire_if(window, option::NX);
    Ok((integers([count, key.ttl()]), counted(count, quota)))
}

fn fastify(key: &mut OpenKey<'_>, call: &Call<'_>) -> Decided {
    let [window, quota, renews, doubles, ban] = call.numbers;
    let count = key.add(1)?;
    let denials = count.saturating_sub(quota);
    let is_new = if call.program == Program::Fastify { count == 1 } else { key.ttl() == -1 };
    let ttl = if is_new || renews != 0 && denials > 0 {
        key.expire(window)
    } else if doubles != 0 && denials > 0 {
        key.expire(window.saturating_mul(1 << (denials - 1).min(53)).min(BACKOFF_MAX))
    } else {
        key.ttl()
    };
    let banned = (call.program == Program::FastifyBan).then(|| boolean(ban != -1 && denials > ban));
    Ok((
        StoreReply::List([Some(Integer(count)), Some(Integer(ttl)), banned, None]),
        counted(count, quota),
    ))
}

fn throttler(
    hits: &mut OpenKey<'_>,
    block: &mut OpenKey<'_>,
    [window, quota, block_time, ..]: [i64; 5],
) -> Decided {
    let mut used = hits.add(1)?;
    let mut ttl = if hits.ttl() <= 0 { hits.expire(window) } else { hits.ttl() };
    if block.number()?.is_none() && used > quota {
        block.set(1, block_time)?;
    }
    let blocked_for = if block.entry.is_some() { block.ttl() } else { 0 };
    let is_denied = blocked_for > 0;
    if block.entry.take_if(|_| !is_denied).is_some() {
        hits.set(1, window)?;
        (used, ttl) = (1, window);
    }
    Ok((
        integers([used, ttl, is_denied.into(), blocked_for]),
        QuotaUsage { used, quota, is_denied },
    ))
}

fn moving_window(key: &mut OpenKey<'_>, [quota, seconds, cost, ..]: [i64; 5], now: i64) -> Decided {
    let window = window(seconds)?;
    if key.entry.is_none() && cost > 0 {
        key.put(StoreValue::Hits(Arc::default()));
    }
    let hits = match key.entry.as_mut().map(|entry| &mut entry.value) {
        None => return Ok(acquired(0, cost, quota)),
        Some(StoreValue::Hits(hits)) => Arc::make_mut(hits),
        Some(_) => return Err(StoreError::WrongType),
    };
    hits.window = window.saturating_mul(1000);
    let (first, before) = hits.current(now);
    hits.list.drain(..first);
    if hits.list.capacity() / 3 > hits.list.len() {
        hits.list.shrink_to_fit();
    }
    let (reply, usage) = acquired(before, cost, quota);
    if !usage.is_denied {
        if cost > 0 {
            hits.list.push_back([now, hits.total]);
            hits.total = hits.total.wrapping_add(cost);
        }
        key.expire(window);
    }
    Ok((reply, usage))
}

fn read_moving_window(
    key: &OpenKey<'_>,
    [callers_start, quota, form, ..]: [i64; 5],
    now: i64,
) -> Result<StoreReply, StoreError> {
    let nothing = if form == 0 { StoreReply::One(Null) } else { StoreReply::list(&[]) };
    let hits = match key.value() {
        None => return Ok(nothing),
        Some(StoreValue::Hits(hits)) => hits,
        Some(_) => return Err(StoreError::WrongType),
    };
    let (first, used) = hits.current(now);
    let hit = if form == 2 { hits.list.back() } else { hits.list.get(first) };
    let Some([at, _]) = hit.filter(|_| used > 0) else { return Ok(nothing) };
    // The request is as far from the window's start on the caller's clock as on ours.
    let at = callers_start.saturating_add(at.saturating_sub(now.saturating_sub(hits.window)));
    let at = if form == 0 { Decimal(at as f64 / SECOND as f64) } else { Integer(at / SECOND) };
    Ok(StoreReply::list(&[at, Integer(used.min(quota))]))
}

/// A window's key lives for two windows. In the second one, its count moves to the key of the
/// previous window.
fn slide(last: &mut OpenKey<'_>, this: &mut OpenKey<'_>, window: i64) -> Result<(), StoreError> {
    let ttl = this.ttl();
    if (1..window).contains(&ttl) {
        last.set(this.number()?.unwrap_or(0), ttl)?;
        this.set(0, ttl.saturating_add(window))?;
    }
    Ok(())
}

fn sliding_window(
    last: &mut OpenKey<'_>,
    this: &mut OpenKey<'_>,
    [quota, seconds, cost, ..]: [i64; 5],
) -> Decided {
    let window = window(seconds)?;
    slide(last, this, window)?;
    let share = last.number()?.unwrap_or(0) as f64 * last.ttl().max(0) as f64 / window as f64;
    let before = (share.floor() as i64).saturating_add(this.number()?.unwrap_or(0));
    let (reply, usage) = acquired(before, cost, quota);
    match this.entry {
        _ if usage.is_denied => {}
        Some(_) => _ = this.add(cost)?,
        None => this.set(cost, window.saturating_mul(2))?,
    }
    Ok((reply, usage))
}

/// The tokens in a bucket. `refill` says how many have come since a time.
fn tokens(key: &OpenKey<'_>, burst: f64, refill: impl Fn(i64) -> f64) -> Result<f64, StoreError> {
    match key.value() {
        None => Ok(burst),
        Some(StoreValue::Bucket { tokens, at }) => Ok((tokens + refill(*at)).min(burst)),
        Some(_) => Err(StoreError::WrongType),
    }
}

fn of_bucket(tokens: f64, burst: f64) -> QuotaUsage {
    QuotaUsage { used: (burst - tokens) as i64, quota: burst as i64, is_denied: false }
}

/// A request may borrow its token. Traefik then delays it until the token has come.
fn traefik(key: &mut OpenKey<'_>, [rate, burst, delay_max, ttl, _]: [i64; 5], now: i64) -> Decided {
    let (rate, burst, delay_max) = (float(rate)?, float(burst)?, float(delay_max)?);
    let left = tokens(key, burst, |at| rate * now.saturating_sub(at).max(0) as f64)? - 1.0;
    let delay = if left < 0.0 { -left / rate } else { 0.0 };
    let is_denied = delay > delay_max;
    let tokens = if is_denied { (left + 1.0).min(burst) } else { left };
    key.put(StoreValue::Bucket { tokens, at: now });
    key.expire(ttl.saturating_mul(1000));
    let reply = StoreReply::list(&[ReplyField::True, Decimal(delay), Decimal(tokens)]);
    Ok((reply, QuotaUsage { is_denied, ..of_bucket(tokens, burst) }))
}

/// Tokens come once in each whole second.
fn spring(key: &mut OpenKey<'_>, [rate, burst, cost, ..]: [i64; 5], now: i64) -> Decided {
    let (rate, burst, cost) = (float(rate)?, float(burst)?, float(cost)?);
    if rate == 0.0 && burst > 0.0 {
        return Err(StoreError::OutOfRange);
    }
    let found = tokens(key, burst, |at| rate * (now / SECOND - at / SECOND).max(0) as f64)?;
    let is_denied = found < cost;
    let tokens = if is_denied { found } else { found - cost };
    let ttl = (burst / rate * 2.0) as i64;
    if ttl > 0 {
        key.put(StoreValue::Bucket { tokens, at: now });
        key.expire(ttl.saturating_mul(1000));
    }
    let reply = integers([(!is_denied).into(), tokens as i64]);
    Ok((reply, QuotaUsage { is_denied, ..of_bucket(tokens, burst) }))
}
