//! The semantics of each [`Program`] in data format 3, and the values that the programs store.
//!
//! **The behaviour of this module must not change.** The module replays old logs.
//!
//! Most programs emulate the Lua script of a rate-limiting library:
//!
//! | programs | library |
//! | --- | --- |
//! | `Express*` | rate-limit-redis |
//! | `Flexible` | rate-limiter-flexible |
//! | `Fastify*` | @fastify/rate-limit |
//! | `Throttler` | @nestjs/throttler |
//! | `FixedWindow`, `MovingWindow*`, `SlidingWindow*` | Python's `limits` |
//! | `Traefik`, `Spring` | Traefik, Spring Cloud Gateway |
//!
//! Lua uses floating point, and some replies expose every digit, so three programs use floating
//! point too. They only add, subtract, multiply, divide, round down and compare, which gives
//! identical bits on every machine.
//!
//! A `window` or `ttl` is in milliseconds, except in [`Hits`]. A parameter `now: i64` is in
//! microseconds of cluster time.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::codec::{ByteReader, ByteWriter};
use crate::store::call::ReplyField::{self, Decimal, Digits, Integer, Null};
use crate::store::call::{Call, KeyLabel, Program, QuotaUsage, StoreError, StoreReply, option};
use crate::store::{NEVER, PROJECTS_MAX, micros, millis};
use crate::time::{Now, Timestamp};

/// The memory accounted for one key, excluding its name and hit list.
const ENTRY_BYTES: usize = 160;

/// The memory accounted for each hit in a moving window.
const HIT_BYTES: usize = 32;

/// The fixed overhead accounted for a hit list.
const HIT_LIST_BYTES: usize = 160;

/// Encodes a quota that only the client knows.
const NO_QUOTA: i64 = -1;

/// What `PTTL` returns for a missing key.
const TTL_NO_KEY: i64 = -2;

/// What `PTTL` returns for a key that never expires.
const TTL_NO_EXPIRY: i64 = -1;

/// The reply form of [`Program::MovingWindowRead`] that gives the oldest hit's time as text.
const OLDEST_AS_TEXT: i64 = 0;

/// The reply form that gives the newest hit's time in seconds. Form 1 gives the oldest hit's.
const NEWEST_IN_SECONDS: i64 = 2;

/// The value of a key in format 3.
#[derive(Clone, Debug, PartialEq)]
pub enum LegacyValue {
    Number(i64),
    Bucket {
        /// The tokens left after the last request.
        tokens: f64,
        /// The time of the last request, in microseconds of cluster time.
        at: i64,
    },
    Hits(Arc<Hits>),
}

/// The log of hits (allowed requests) of a moving window. Times are microseconds of cluster time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Hits {
    pub window: i64,
    /// The running total of all units ever added. May wrap.
    pub total: i64,
    /// Each hit's time, and the value of `total` before the hit. Oldest first.
    pub list: VecDeque<[i64; 2]>,
}

impl Hits {
    /// Returns the index of the first hit still in the window at `now`, and the units in the
    /// window.
    pub fn current(&self, now: i64) -> (usize, i64) {
        let first = self.list.partition_point(|[at, _]| *at < now.saturating_sub(self.window));
        (first, self.list.get(first).map_or(0, |[_, before]| self.total.wrapping_sub(*before)))
    }
}

impl LegacyValue {
    pub(crate) fn used(&self, quota: Option<u64>, now: Timestamp) -> u64 {
        let used = match self {
            Self::Number(number) => *number,
            Self::Bucket { tokens, .. } => {
                quota.map_or(NO_QUOTA, |quota| quota as i64).saturating_sub(*tokens as i64)
            }
            Self::Hits(hits) => hits.current(micros(now)).1,
        };
        u64::try_from(used).unwrap_or_default()
    }

    pub(crate) fn bytes(&self, name: &[u8]) -> u64 {
        let beside = match self {
            Self::Hits(hits) => HIT_LIST_BYTES + hits.list.len() * HIT_BYTES,
            _ => 0,
        };
        (ENTRY_BYTES + name.len() + beside) as u64
    }
}

pub(crate) fn encode(
    out: &mut Vec<u8>,
    name: &[u8],
    old: &LegacyValue,
    expires_at: i64,
    label: KeyLabel,
) {
    let (kind, numbers): (u8, &[i64]) = match old {
        LegacyValue::Number(number) => (1, &[*number]),
        LegacyValue::Bucket { tokens, at } => (2, &[tokens.to_bits() as i64, *at]),
        LegacyValue::Hits(hits) => (3, &[hits.window, hits.total, hits.list.len() as i64]),
    };

    out.extend([kind, label.project]);
    out.write_short_bytes(name);
    out.extend(expires_at.to_le_bytes());
    out.extend(label.quota.map_or(NO_QUOTA, |quota| quota as i64).to_le_bytes());
    for number in numbers {
        out.extend(number.to_le_bytes());
    }

    if let LegacyValue::Hits(hits) = old {
        for number in hits.list.iter().flatten() {
            out.extend(number.to_le_bytes());
        }
    }
}

/// Decodes one key as its name, value, expiry and label. Returns `None` if the input is truncated
/// or invalid.
pub(crate) fn decode<'a>(bytes: &mut &'a [u8]) -> Option<(&'a [u8], LegacyValue, i64, KeyLabel)> {
    let [kind, project] = bytes.read_array()?;
    let name = bytes.read_short_bytes()?;
    let mut next = || bytes.read_i64();
    let expires_at = next()?;
    let quota = u64::try_from(next()?).ok();

    let value = match kind {
        1 => LegacyValue::Number(next()?),
        2 => {
            let tokens =
                Some(f64::from_bits(next()? as u64)).filter(|tokens| tokens.is_finite())?;
            LegacyValue::Bucket { tokens, at: next()? }
        }
        3 => {
            let mut hits = Hits { window: next()?, total: next()?, list: VecDeque::new() };
            for _ in 0..next()? {
                hits.list.push_back([next()?, next()?]);
            }
            LegacyValue::Hits(Arc::new(hits))
        }
        _ => return None,
    };

    let label = KeyLabel { project, quota, used: None };
    (usize::from(project) < PROJECTS_MAX).then_some((name, value, expires_at, label))
}

#[derive(Clone, Debug, PartialEq)]
pub struct LegacyEntry {
    pub value: LegacyValue,
    /// The last millisecond of cluster time in which the key exists, or [`NEVER`].
    pub expires_at: i64,
}

/// A working copy of one key for the duration of a call. Its methods mirror Redis commands.
pub struct OpenKey {
    /// `None` if the key is missing or has expired.
    pub entry: Option<LegacyEntry>,
    /// Milliseconds of cluster time.
    now: i64,
}

impl OpenKey {
    pub fn new(entry: Option<LegacyEntry>, now: Timestamp) -> Self {
        Self { entry: entry.filter(|entry| entry.expires_at >= millis(now)), now: millis(now) }
    }

    fn value(&self) -> Option<&LegacyValue> {
        self.entry.as_ref().map(|entry| &entry.value)
    }

    fn number(&self) -> Result<Option<i64>, StoreError> {
        match self.value() {
            None => Ok(None),
            Some(LegacyValue::Number(number)) => Ok(Some(*number)),
            Some(_) => Err(StoreError::WrongType),
        }
    }

    /// Implements `GET`.
    fn text(&self) -> Result<ReplyField, StoreError> {
        Ok(self.number()?.map_or(ReplyField::Null, ReplyField::Digits))
    }

    /// Implements `PTTL`.
    fn ttl(&self) -> i64 {
        match &self.entry {
            None => TTL_NO_KEY,
            Some(entry) if entry.expires_at == NEVER => TTL_NO_EXPIRY,
            Some(entry) => entry.expires_at - self.now,
        }
    }

    /// Sets the value and keeps the expiry.
    fn put(&mut self, value: LegacyValue) -> &mut LegacyEntry {
        let entry = self
            .entry
            .get_or_insert(LegacyEntry { value: LegacyValue::Number(0), expires_at: NEVER });
        entry.value = value;
        entry
    }

    /// Implements `INCRBY`.
    fn add(&mut self, units: i64) -> Result<i64, StoreError> {
        let sum = self.number()?.unwrap_or(0).checked_add(units).ok_or(StoreError::Overflow)?;
        self.put(LegacyValue::Number(sum));
        Ok(sum)
    }

    /// Implements `PSETEX`.
    fn set(&mut self, number: i64, ttl: i64) -> Result<(), StoreError> {
        if ttl <= 0 {
            return Err(StoreError::OutOfRange);
        }
        self.set_if(number, ttl, 0);
        Ok(())
    }

    /// Implements `SET` with options. Returns `false` if `NX` or `XX` prevented the write.
    fn set_if(&mut self, number: i64, ttl: i64, options: i64) -> bool {
        let forbidding = if self.entry.is_some() { option::NX } else { option::XX };
        if options & forbidding != 0 {
            return false;
        }

        let entry = self.put(LegacyValue::Number(number));
        if ttl > 0 {
            self.expire(ttl);
        } else if options & option::KEEPTTL == 0 {
            entry.expires_at = NEVER;
        }
        true
    }

    /// Implements `PEXPIRE`. Returns `ttl`, which most scripts include in their reply.
    fn expire(&mut self, ttl: i64) -> i64 {
        match &mut self.entry {
            Some(entry) if ttl > 0 => {
                entry.expires_at = self.now.saturating_add(ttl).min(NEVER - 1)
            }
            entry => *entry = None,
        }
        ttl
    }

    /// Implements `PEXPIRE` with options. Returns whether the key exists and meets the conditions.
    fn expire_if(&mut self, ttl: i64, options: i64) -> bool {
        let met = match self.ttl() {
            TTL_NO_KEY => return false,
            TTL_NO_EXPIRY => option::NX | option::LT,
            old if ttl > old => option::XX | option::GT,
            old if ttl < old => option::XX | option::LT,
            _ => option::XX,
        };

        let is_met = options & !met == 0;
        if is_met {
            self.expire(ttl);
        }
        is_met
    }
}

/// One second in microseconds.
const SECOND: i64 = 1_000_000;

/// The longest backoff of @fastify/rate-limit: JavaScript's `Number.MAX_SAFE_INTEGER`.
const BACKOFF_MAX: i64 = (1 << 53) - 1;

/// The maximum rate, burst or cost of a bucket, chosen so that products stay finite.
const FLOAT_MAX: f64 = 1e19;

type LimiterResult = Result<(StoreReply, QuotaUsage), StoreError>;

/// Returns whether `call` may make an existing key larger.
///
/// Only a moving window grows, and only if it allows a request while no old hit has expired. A full
/// store can therefore still deny requests and replace expired hits. A call that changes the window
/// length always counts as growth.
pub(crate) fn grows(call: &Call<'_>, key: &OpenKey, now: Now) -> bool {
    let Some(LegacyValue::Hits(hits)) = key.value() else { return false };
    if call.program != Program::MovingWindow {
        return false;
    }

    let [quota, seconds, cost, ..] = call.numbers;
    let (expired, used) = hits.current(micros(now.time));
    let (_, usage) = decide_cost(used, cost, quota);
    hits.window != seconds.saturating_mul(SECOND) || expired == 0 && !usage.is_denied
}

/// Runs `call` on its keys. Sets `usage` if the call has a quota; a negative quota means none.
pub fn run(
    call: &Call<'_>,
    [key, other]: &mut [OpenKey; 2],
    now: Now,
    usage: &mut Option<QuotaUsage>,
) -> Result<StoreReply, StoreError> {
    let time = micros(now.time);
    let wall = (now.utc.as_nanos() / 1000) as i64;
    let mut decided = |(reply, quota_usage): (StoreReply, QuotaUsage)| {
        *usage = Some(quota_usage).filter(|quota_usage| quota_usage.quota >= 0);
        reply
    };

    Ok(match (call.program, call.numbers) {
        (Program::Add, [units, ..]) => key.add(units)?.into(),
        (Program::Get, _) => StoreReply::One(key.text()?),
        (Program::Set, [number, ttl, options, ..]) => {
            StoreReply::One(if key.set_if(number, ttl, options) { ReplyField::Ok } else { Null })
        }
        // `Clear` never reaches this point. It needs all keys, so the store handles it.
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
            let count = key.add(1)?;
            let ttl = key.ttl();
            integers([count, if ttl < ttl_min || renews != 0 { key.expire(window) } else { ttl }])
        }
        (Program::ExpressRead, _) => StoreReply::list(&[key.text()?, Integer(key.ttl())]),
        (Program::Flexible, numbers) => decided(flexible(key, numbers)?),
        (Program::Fastify | Program::FastifyEarly | Program::FastifyBan, _) => {
            decided(fastify(key, call)?)
        }
        (Program::FastifyRefund, [window, ..]) if key.number()? > Some(0) => {
            let count = key.add(-1)?;
            let ttl = key.ttl();
            integers([count, key.expire(if ttl < 0 { window } else { ttl })])
        }
        (Program::FastifyRead | Program::FastifyRefund, _) => {
            integers([key.number()?.unwrap_or(0), key.ttl().max(0)])
        }
        (Program::Throttler, numbers) => decided(throttler(key, other, numbers)?),
        (Program::FixedWindow, [seconds, cost, ..]) => fixed_window(key, seconds, cost)?,
        (Program::MovingWindow | Program::SlidingWindow, [quota, _, cost, ..]) if cost > quota => {
            decided(decide_cost(0, cost, quota))
        }
        (Program::MovingWindow, numbers) => decided(moving_window(key, numbers, time)?),
        (Program::MovingWindowRead, numbers) => read_moving_window(key, numbers, time)?,
        (Program::SlidingWindow, numbers) => decided(sliding_window(key, other, numbers)?),
        (Program::SlidingWindowRead, [seconds, ..]) => read_sliding_window(key, other, seconds)?,
        (Program::Traefik, numbers) => decided(traefik(key, numbers, time)?),
        (Program::Spring, numbers) => decided(spring(key, numbers, time)?),
    })
}

fn integers<const N: usize>(numbers: [i64; N]) -> StoreReply {
    StoreReply::list(&numbers.map(Integer))
}

/// Converts a Lua boolean to a reply as Redis does.
fn boolean(value: bool) -> ReplyField {
    if value { Integer(1) } else { Null }
}

/// Converts a window from seconds to milliseconds.
fn window(seconds: i64) -> Result<i64, StoreError> {
    seconds.checked_mul(1000).filter(|window| *window > 0).ok_or(StoreError::OutOfRange)
}

fn float(bits: i64) -> Result<f64, StoreError> {
    let number = f64::from_bits(bits as u64);
    // `abs` normalizes -0 to 0, because machines disagree about which zero is smaller.
    (0.0..=FLOAT_MAX).contains(&number).then_some(number.abs()).ok_or(StoreError::OutOfRange)
}

fn counter_usage(used: i64, quota: i64) -> QuotaUsage {
    QuotaUsage { used, quota, is_denied: used > quota }
}

/// Decides a request for `cost` units when `before` are used, and replies as `limits` does.
fn decide_cost(before: i64, cost: i64, quota: i64) -> (StoreReply, QuotaUsage) {
    let usage = counter_usage(before.saturating_add(cost), quota);
    (StoreReply::One(boolean(!usage.is_denied)), usage)
}

fn flexible(key: &mut OpenKey, [cost, seconds, quota, ..]: [i64; 5]) -> LimiterResult {
    let window = window(seconds)?;
    let count = key.add(cost)?;
    key.expire_if(window, option::NX);
    Ok((integers([count, key.ttl()]), counter_usage(count, quota)))
}

fn fastify(key: &mut OpenKey, call: &Call<'_>) -> LimiterResult {
    let [window, quota, renews, doubles, ban] = call.numbers;
    let count = key.add(1)?;
    let denials = count.saturating_sub(quota);
    let is_new =
        if call.program == Program::Fastify { count == 1 } else { key.ttl() == TTL_NO_EXPIRY };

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
        counter_usage(count, quota),
    ))
}

fn throttler(
    hits: &mut OpenKey,
    block: &mut OpenKey,
    [window, quota, block_time, ..]: [i64; 5],
) -> LimiterResult {
    let mut used = hits.add(1)?;
    let mut ttl = if hits.ttl() <= 0 { hits.expire(window) } else { hits.ttl() };
    if block.number()?.is_none() && used > quota {
        block.set(1, block_time)?;
    }

    let blocked_for = if block.entry.is_some() { block.ttl() } else { 0 };
    let is_denied = blocked_for > 0;
    if block.entry.take_if(|_| !is_denied).is_some() {
        hits.set(1, window)?;
        used = 1;
        ttl = window;
    }
    Ok((
        integers([used, ttl, is_denied.into(), blocked_for]),
        QuotaUsage { used, quota, is_denied },
    ))
}

fn fixed_window(key: &mut OpenKey, seconds: i64, cost: i64) -> Result<StoreReply, StoreError> {
    let count = key.add(cost)?;
    if count == cost {
        key.expire(seconds.saturating_mul(1000));
    }
    Ok(count.into())
}

fn moving_window(
    key: &mut OpenKey,
    [quota, seconds, cost, ..]: [i64; 5],
    now: i64,
) -> LimiterResult {
    let window = window(seconds)?;
    if key.entry.is_none() && cost > 0 {
        key.put(LegacyValue::Hits(Arc::default()));
    }
    let hits = match key.entry.as_mut().map(|entry| &mut entry.value) {
        None => return Ok(decide_cost(0, cost, quota)),
        Some(LegacyValue::Hits(hits)) => Arc::make_mut(hits),
        Some(_) => return Err(StoreError::WrongType),
    };

    hits.window = window.saturating_mul(1000);
    let (first, before) = hits.current(now);
    hits.list.drain(..first);
    if hits.list.capacity() / 3 > hits.list.len() {
        hits.list.shrink_to_fit();
    }

    let (reply, usage) = decide_cost(before, cost, quota);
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
    key: &OpenKey,
    [callers_start, quota, form, ..]: [i64; 5],
    now: i64,
) -> Result<StoreReply, StoreError> {
    let nothing =
        if form == OLDEST_AS_TEXT { StoreReply::One(Null) } else { StoreReply::list(&[]) };
    let hits = match key.value() {
        None => return Ok(nothing),
        Some(LegacyValue::Hits(hits)) => hits,
        Some(_) => return Err(StoreError::WrongType),
    };

    let (first, used) = hits.current(now);
    let hit = if form == NEWEST_IN_SECONDS { hits.list.back() } else { hits.list.get(first) };
    let Some([at, _]) = hit.filter(|_| used > 0) else { return Ok(nothing) };

    // Translate to the caller's clock, keeping the hit's offset from the start of the window.
    let at = callers_start.saturating_add(at.saturating_sub(now.saturating_sub(hits.window)));
    let at = if form == OLDEST_AS_TEXT {
        Decimal(at as f64 / SECOND as f64)
    } else {
        Integer(at / SECOND)
    };
    Ok(StoreReply::list(&[at, Integer(used.min(quota))]))
}

/// Rotates a sliding window. A window's key lives for two window lengths, and during the second its
/// count moves from `this` to `last`.
fn slide(last: &mut OpenKey, this: &mut OpenKey, window: i64) -> Result<(), StoreError> {
    let ttl = this.ttl();
    if (1..window).contains(&ttl) {
        last.set(this.number()?.unwrap_or(0), ttl)?;
        this.set(0, ttl.saturating_add(window))?;
    }
    Ok(())
}

fn sliding_window(
    last: &mut OpenKey,
    this: &mut OpenKey,
    [quota, seconds, cost, ..]: [i64; 5],
) -> LimiterResult {
    let window = window(seconds)?;
    slide(last, this, window)?;

    let share = last.number()?.unwrap_or(0) as f64 * last.ttl().max(0) as f64 / window as f64;
    let before = (share.floor() as i64).saturating_add(this.number()?.unwrap_or(0));
    let (reply, usage) = decide_cost(before, cost, quota);
    if usage.is_denied {
        return Ok((reply, usage));
    }

    if this.entry.is_some() {
        this.add(cost)?;
    } else {
        this.set(cost, window.saturating_mul(2))?;
    }
    Ok((reply, usage))
}

fn read_sliding_window(
    last: &mut OpenKey,
    this: &mut OpenKey,
    seconds: i64,
) -> Result<StoreReply, StoreError> {
    slide(last, this, window(seconds)?)?;
    Ok(StoreReply::list(&[last.text()?, Integer(last.ttl()), this.text()?, Integer(this.ttl())]))
}

/// Returns the tokens in a bucket. `refill` returns the tokens accrued since a given time.
fn tokens(key: &OpenKey, burst: f64, refill: impl Fn(i64) -> f64) -> Result<f64, StoreError> {
    match key.value() {
        None => Ok(burst),
        Some(LegacyValue::Bucket { tokens, at }) => Ok((tokens + refill(*at)).min(burst)),
        Some(_) => Err(StoreError::WrongType),
    }
}

fn bucket_usage(tokens: f64, burst: f64) -> QuotaUsage {
    QuotaUsage { used: (burst - tokens) as i64, quota: burst as i64, is_denied: false }
}

/// Runs Traefik's token bucket. A request may borrow its token, and Traefik then delays the request
/// until the token has accrued.
fn traefik(
    key: &mut OpenKey,
    [rate, burst, delay_max, ttl_secs, _]: [i64; 5],
    now: i64,
) -> LimiterResult {
    let rate = float(rate)?;
    let burst = float(burst)?;
    let delay_max = float(delay_max)?;

    let left = tokens(key, burst, |at| rate * now.saturating_sub(at).max(0) as f64)? - 1.0;
    let delay = if left < 0.0 { -left / rate } else { 0.0 };
    let is_denied = delay > delay_max;
    let tokens = if is_denied { (left + 1.0).min(burst) } else { left };

    key.put(LegacyValue::Bucket { tokens, at: now });
    key.expire(ttl_secs.saturating_mul(1000));
    let reply = StoreReply::list(&[ReplyField::True, Decimal(delay), Decimal(tokens)]);
    Ok((reply, QuotaUsage { is_denied, ..bucket_usage(tokens, burst) }))
}

/// Runs Spring Cloud Gateway's token bucket, which refills once per whole second.
fn spring(key: &mut OpenKey, [rate, burst, cost, ..]: [i64; 5], now: i64) -> LimiterResult {
    let rate = float(rate)?;
    let burst = float(burst)?;
    let cost = float(cost)?;
    if rate == 0.0 && burst > 0.0 {
        return Err(StoreError::OutOfRange);
    }

    let available = tokens(key, burst, |at| rate * (now / SECOND - at / SECOND).max(0) as f64)?;
    let is_denied = available < cost;
    let tokens = if is_denied { available } else { available - cost };

    let ttl_secs = (burst / rate * 2.0) as i64;
    if ttl_secs > 0 {
        key.put(LegacyValue::Bucket { tokens, at: now });
        key.expire(ttl_secs.saturating_mul(1000));
    }

    let reply = integers([(!is_denied).into(), tokens as i64]);
    Ok((reply, QuotaUsage { is_denied, ..bucket_usage(tokens, burst) }))
}
