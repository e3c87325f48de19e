//! Dispatches a call of a known script to its implementation. The shortest scripts are implemented
//! here.

use tollkeeper_engine::store::{Call, Program, QuotaUsage};

use crate::reply::{Reply, TTL_NO_EXPIRY};
use crate::staged_writes::{KeyId, StagedWrites};

use super::buckets::{spring, traefik};
use super::counters::{fastify, refund, throttler};
use super::keys::{ErrorReply, KeyCommands, number};
use super::results::{ScriptResult, integers, quota_usage, verdict_reply};
use super::windows::{moving_window, read_moving_window, slide, sliding_window, window_millis};

/// Runs `call`, and returns the script's reply, with the usage if the call has a quota.
///
/// The caller handles `Program::Clear` itself, and must have set `staged.limiter`.
pub(crate) fn run(call: &Call<'_>, staged: &mut StagedWrites<'_>) -> (Reply, Option<QuotaUsage>) {
    let decided = match call.program {
        Program::Traefik => traefik(&mut KeyCommands { staged }, call),
        Program::Spring => spring(&mut KeyCommands { staged }, call),
        _ => count_and_label(&mut KeyCommands { staged }, call),
    };
    match decided {
        Ok((reply, usage)) => (reply, usage.filter(|usage| usage.quota >= 0)),
        Err(ErrorReply(error)) => (error, None),
    }
}

/// Runs a script other than a token bucket, and records the quota in the labels of its keys.
fn count_and_label(key_commands: &mut KeyCommands<'_, '_>, call: &Call<'_>) -> ScriptResult {
    let key = key_commands.staged.open(call.names[0]);
    let other =
        if call.program.key_count() == 2 { key_commands.staged.open(call.names[1]) } else { key };
    let (reply, usage) = count(key_commands, key, other, call)?;

    if let Some(quota) = usage.and_then(|usage| u64::try_from(usage.quota).ok()) {
        key_commands.staged.set_label(key, Some(quota), None);
        key_commands.staged.set_label(other, Some(quota), None);
    }
    Ok((reply, usage))
}

/// Runs a counter or window script. `other` is the second key, or equals `key` if the script has
/// only one.
fn count(
    key_commands: &mut KeyCommands<'_, '_>,
    key: KeyId,
    other: KeyId,
    call: &Call<'_>,
) -> ScriptResult {
    let reply = match (call.program, call.numbers) {
        (Program::Express, [window, ..]) if key_commands.pttl(key) <= 0 => {
            key_commands.psetex(key, "1", window)?;
            integers([1, window])
        }
        (Program::Express | Program::ExpressEarly, [window, renews, ttl_min, ..]) => {
            let count = key_commands.incrby(key, 1)?;
            let ttl = key_commands.pttl(key);
            let is_renewed = ttl < ttl_min || renews != 0;
            integers([count, if is_renewed { key_commands.pexpire(key, window) } else { ttl }])
        }
        (Program::ExpressRead, _) => Reply::Array(value_and_ttl(key_commands, key)?.into()),
        (Program::Flexible, [cost, seconds, quota, ..]) => {
            let window = window_millis(seconds)?;
            let count = key_commands.incrby(key, cost)?;
            let ttl = key_commands.pttl(key);
            let ttl = if ttl == TTL_NO_EXPIRY { key_commands.pexpire(key, window) } else { ttl };
            return Ok((integers([count, ttl]), Some(quota_usage(count, quota))));
        }
        (Program::Fastify | Program::FastifyEarly | Program::FastifyBan, _) => {
            return fastify(key_commands, key, call);
        }
        (Program::FastifyRead, _) => match key_commands.get(key)?.map_or(Some(0.0), number) {
            Some(count) => integers([count as i64, key_commands.pttl(key).max(0)]),
            None => integers([]),
        },
        (Program::FastifyRefund, [window, ..]) => refund(key_commands, key, window)?,
        (Program::Throttler, numbers) => return throttler(key_commands, key, other, numbers),
        (Program::FixedWindow, [seconds, cost, ..]) => {
            let count = key_commands.incrby(key, cost)?;
            if count == cost {
                key_commands.pexpire(key, seconds.saturating_mul(1000));
            }
            Reply::Integer(count)
        }
        (Program::MovingWindow | Program::SlidingWindow, [quota, _, cost, ..]) if cost > quota => {
            return verdict_reply(quota_usage(cost, quota));
        }
        (Program::MovingWindow, numbers) => return moving_window(key_commands, key, numbers),
        (Program::MovingWindowRead, _) => read_moving_window(key_commands, key, call)?,
        (Program::SlidingWindow, numbers) => {
            return sliding_window(key_commands, key, other, numbers);
        }
        (Program::SlidingWindowRead, [seconds, ..]) => {
            // Check both types before anything is written.
            key_commands.get(key)?;
            key_commands.get(other)?;
            slide(key_commands, key, other, window_millis(seconds)?)?;
            Reply::Array(
                value_and_ttl(key_commands, key)?
                    .into_iter()
                    .chain(value_and_ttl(key_commands, other)?)
                    .collect(),
            )
        }
        _ => return Err("ERR this is not a known script".into()),
    };
    Ok((reply, None))
}

fn value_and_ttl(key_commands: &KeyCommands<'_, '_>, key: KeyId) -> Result<[Reply; 2], ErrorReply> {
    let value = key_commands.get(key)?.map_or(Reply::Null, |value| Reply::Bulk(value.to_vec()));
    Ok([value, Reply::Integer(key_commands.pttl(key))])
}
