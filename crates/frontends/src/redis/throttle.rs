//! Parses redis-cell's `CL.THROTTLE`, and the `DEL` that resets its buckets.
//!
//! `CL.THROTTLE ann 15 30 60` takes one unit from the bucket `ann`, which holds 16 units and
//! refills 30 every 60 seconds. The command carries its own quota, so the policy is not involved.

use tollkeeper_engine::charge::{Amend, Charge, LimitId};
use tollkeeper_engine::key::{Key, KeySpace};
use tollkeeper_engine::quota::{Quota, UNITS_MAX, WINDOW_MAX};
use tollkeeper_engine::time::{Nanos, SECOND};
use tollkeeper_redis::request::{AtomicUnit, flag, put_command};
use tollkeeper_service::{Intent, RequestBatch, Service};

use super::KEY_BYTES_MAX;
use super::error::{CommandError, ThrottleError};
use super::parse::Arguments;
use super::queue::{QueuedReply, ReplyQueue};

/// A number with this many digits cannot overflow an `i64`.
const SAFE_DIGITS_MAX: usize = 18;

/// How much of an invalid number an error message quotes.
const EXCERPT_BYTES_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
struct ThrottleParams {
    /// The burst minus one.
    max_burst: i64,
    /// Units per period.
    count: i64,
    /// In seconds.
    period: i64,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Throttle {
    /// A charge. With a cost of 0 it only reads the counter.
    Consume(Charge),
    /// A negative quantity, which returns this many units to the bucket.
    Refund(Charge, u64),
}

/// A cache of the connection's last quota. Building a quota is slow, and most clients send the same
/// parameters every time.
#[derive(Default)]
pub(super) struct LastQuota(Option<(ThrottleParams, Quota)>);

impl LastQuota {
    fn quota(&mut self, throttle_params: ThrottleParams) -> Result<Quota, ThrottleError> {
        if let Some((last, quota)) = self.0
            && last == throttle_params
        {
            return Ok(quota);
        }

        let ThrottleParams { max_burst, count, period } = throttle_params;
        if count == 0 || period == 0 {
            return Err(ThrottleError::ZeroRate);
        }
        let burst = in_range("max_burst", max_burst, 0, UNITS_MAX - 1)? + 1;
        let units = in_range("count per period", count, 1, UNITS_MAX)?;
        let seconds = in_range("period", period, 1, WINDOW_MAX.get() / SECOND)?;
        let quota = Quota::bucket(units, Nanos::from_secs(seconds), burst);
        let quota = quota.map_err(ThrottleError::Quota)?;
        self.0 = Some((throttle_params, quota));
        Ok(quota)
    }
}

/// Parses `CL.THROTTLE key max_burst count period [quantity]`.
pub(super) fn parse(
    arguments: Arguments<'_>,
    space: &KeySpace,
    last: &mut LastQuota,
) -> Result<Throttle, ThrottleError> {
    if arguments.len() != 5 && arguments.len() != 6 {
        return Err(ThrottleError::Usage);
    }
    let key = key(arguments.get(1), space)?;
    let throttle_params = ThrottleParams {
        max_burst: integer(arguments.get(2))?,
        count: integer(arguments.get(3))?,
        period: integer(arguments.get(4))?,
    };
    let quantity = if arguments.len() == 6 { integer(arguments.get(5))? } else { 1 };

    let quota = last.quota(throttle_params)?;
    let cost = in_range("quantity", quantity.saturating_abs(), 0, UNITS_MAX)?;
    if quantity < 0 {
        return Ok(Throttle::Refund(Charge::new(key, quota, 0, LimitId::INLINE), cost));
    }
    Ok(Throttle::Consume(Charge::new(key, quota, cost, LimitId::INLINE)))
}

/// Deletes each key from the store, and resets the bucket of the same name.
///
/// Adds two items per key to `batch`: a zero-cost check that shows whether the bucket was in use,
/// and the reset.
pub(super) fn delete(
    arguments: Arguments<'_>,
    service: &Service,
    database: u8,
    batch: &mut RequestBatch,
    queue: &mut ReplyQueue,
) -> Result<QueuedReply, CommandError> {
    if arguments.len() < 2 {
        return Err(CommandError::argument_count(arguments));
    }

    let first = batch.len();
    // `DEL` does not know the key's quota. This quota refills so slowly that any used counter still
    // shows usage.
    let quota = Quota::bucket(1, WINDOW_MAX, UNITS_MAX).map_err(ThrottleError::Quota)?;

    let mut commands = Vec::new();
    for name in arguments.iter_from(1) {
        put_command(&mut commands, [b"del", name]);
        let charge =
            Charge::new(service.inline().bucket.key_of_one(name), quota, 0, LimitId::INLINE);
        // Not a peek, because in a cluster a peek would run after the reset.
        batch.inline(&[charge], Intent::Charge);
        batch.amend_inline(charge, Amend::Set(0), None);
    }

    let unit = AtomicUnit { flags: flag::TRANSACTION, database, watched: &[], commands: &commands };
    unit.encode(&mut queue.store.units);
    Ok(QueuedReply::Deleted { first, keys: arguments.len() - 1 })
}

fn key(name: &[u8], space: &KeySpace) -> Result<Key, ThrottleError> {
    if name.len() > KEY_BYTES_MAX {
        let found = name.len();
        return Err(ThrottleError::KeyTooLong { found });
    }
    Ok(space.key_of_one(name))
}

fn integer(text: &[u8]) -> Result<i64, ThrottleError> {
    // The fast path: nearly all numbers are a few digits.
    if (1..=SAFE_DIGITS_MAX).contains(&text.len()) && text.iter().all(u8::is_ascii_digit) {
        return Ok(text.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0')));
    }
    let number = core::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| {
        let text = String::from_utf8_lossy(&text[..text.len().min(EXCERPT_BYTES_MAX)]);
        ThrottleError::NotInteger { found: text.into_owned() }
    })
}

fn in_range(name: &'static str, found: i64, min: u64, max: u64) -> Result<u64, ThrottleError> {
    match u64::try_from(found) {
        Ok(number) if (min..=max).contains(&number) => Ok(number),
        _ => Err(ThrottleError::OutOfRange { name, min, max, found }),
    }
}
