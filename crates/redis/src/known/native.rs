//! What each [known](super::Known) script does, on the keys and values that its Lua uses. So a
//! script that has changed a little goes on with the same counters.
//!
//! Where the Lua uses its caller's time, these functions use ours. A stored time may come from any
//! script, and so from any clock.

use tollkeeper_engine::store::{Call, Program, QuotaUsage};

use crate::draft::{Draft, KeyId};
use crate::reply::{Reply, TTL_NO_EXPIRY};

use super::buckets::{spring, traefik};
use super::counters::{fastify, refund, throttler};
use super::keys::{ErrorReply, Keys, number};
use super::results::{Decided, allowed_or_not, counted, integers};
use super::windows::{moving_window, read_moving_window, slide, sliding_window, window_millis};

/// Runs the call of a known script, unless it clears keys. The draft has the call's project
/// already. Returns the reply, and the usage if the script has a quota.
pub(crate) fn run(call: &Call<'_>, draft: &mut Draft<'_>) -> (Reply, Option<QuotaUsage>) {
    let decided = match call.program {
        Program::Traefik => traefik(&mut Keys { draft }, call),
        Program::Spring => spring(&mut Keys { draft }, call),
        _ => count_and_label(&mut Keys { draft }, call),
    };
    match decided {
        Ok((reply, usage)) => (reply, usage.filter(|usage| usage.quota >= 0)),
        Err(ErrorReply(error)) => (error, None),
    }
}

/// Runs a script that counts, and tells operators the quota of its keys.
fn count_and_label(keys: &mut Keys<'_, '_>, call: &Call<'_>) -> Decided {
    let key = keys.draft.open(call.names[0]);
    let other = if call.program.keys() == 2 { keys.draft.open(call.names[1]) } else { key };
    let (reply, usage) = count(keys, key, other, call)?;

    if let Some(quota) = usage.and_then(|usage| u64::try_from(usage.quota).ok()) {
        keys.draft.set_label(key, Some(quota), None);
        keys.draft.set_label(other, Some(quota), None);
    }
    Ok((reply, usage))
}

/// The scripts whose values say what is used.
fn count(keys: &mut Keys<'_, '_>, key: KeyId, other: KeyId, call: &Call<'_>) -> Decided {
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
        (Program::ExpressRead, _) => Reply::Array(value_and_ttl(keys, key)?.into()),
        (Program::Flexible, [cost, seconds, quota, ..]) => {
            let window = window_millis(seconds)?;
            let count = keys.incrby(key, cost)?;
            let ttl = keys.pttl(key);
            let ttl = if ttl == TTL_NO_EXPIRY { keys.pexpire(key, window) } else { ttl };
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
        (Program::Throttler, numbers) => return throttler(keys, key, other, numbers),
        (Program::FixedWindow, [seconds, cost, ..]) => {
            let count = keys.incrby(key, cost)?;
            if count == cost {
                keys.pexpire(key, seconds.saturating_mul(1000));
            }
            Reply::Integer(count)
        }
        (Program::MovingWindow | Program::SlidingWindow, [quota, _, cost, ..]) if cost > quota => {
            return allowed_or_not(counted(cost, quota));
        }
        (Program::MovingWindow, numbers) => return moving_window(keys, key, numbers),
        (Program::MovingWindowRead, _) => read_moving_window(keys, key, call)?,
        (Program::SlidingWindow, numbers) => return sliding_window(keys, key, other, numbers),
        (Program::SlidingWindowRead, [seconds, ..]) => {
            // A key of another type must fail before anything changes.
            keys.get(key)?;
            keys.get(other)?;
            slide(keys, key, other, window_millis(seconds)?)?;
            Reply::Array(
                value_and_ttl(keys, key)?.into_iter().chain(value_and_ttl(keys, other)?).collect(),
            )
        }
        _ => return Err("ERR this is not a known script".into()),
    };
    Ok((reply, None))
}

/// `GET` and `PTTL`.
fn value_and_ttl(keys: &Keys<'_, '_>, key: KeyId) -> Result<[Reply; 2], ErrorReply> {
    let value = keys.get(key)?.map_or(Reply::Null, |value| Reply::Bulk(value.to_vec()));
    Ok([value, Reply::Integer(keys.pttl(key))])
}
