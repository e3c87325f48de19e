//! The fixed-window scripts of `@fastify/rate-limit` and the NestJS throttler.

use tollkeeper_engine::store::{Call, Program, QuotaUsage, ValueKind};

use crate::reply::{Reply, TTL_NO_EXPIRY};
use crate::staged_writes::KeyId;

use super::keys::{ErrorReply, KeyCommands, NOT_A_NUMBER, number, text};
use super::results::{ScriptResult, boolean, integers, quota_usage};

/// After this many doublings, any window exceeds `BACKOFF_MAX`.
const DOUBLINGS_MAX: i64 = 53;

const NO_BAN: i64 = -1;

/// The longest backoff of `@fastify/rate-limit`: JavaScript's `Number.MAX_SAFE_INTEGER`.
const BACKOFF_MAX: i64 = (1 << 53) - 1;

/// Counts a request. Depending on the arguments, a denial restarts the window, doubles the window,
/// or bans the client.
pub(super) fn fastify(
    key_commands: &mut KeyCommands<'_, '_>,
    key: KeyId,
    call: &Call<'_>,
) -> ScriptResult {
    let [window, quota, renews, doubles, ban] = call.numbers;
    let count = key_commands.incrby(key, 1)?;
    let ttl = key_commands.pttl(key);
    let denials = count.saturating_sub(quota);

    let is_new = if call.program == Program::Fastify { count == 1 } else { ttl == TTL_NO_EXPIRY };
    let ttl = if is_new || (renews != 0 && denials > 0) {
        key_commands.pexpire(key, window)
    } else if doubles != 0 && denials > 0 {
        let doublings = (denials - 1).min(DOUBLINGS_MAX);
        key_commands.pexpire(key, window.saturating_mul(1 << doublings).min(BACKOFF_MAX))
    } else {
        ttl
    };

    let banned =
        (call.program == Program::FastifyBan).then(|| boolean(ban != NO_BAN && denials > ban));
    let reply = [count, ttl].map(Reply::Integer).into_iter().chain(banned).collect();
    Ok((Reply::Array(reply), Some(quota_usage(count, quota))))
}

/// Refunds one request that [`fastify`] counted, and replies with the count and the TTL.
pub(super) fn refund(
    key_commands: &mut KeyCommands<'_, '_>,
    key: KeyId,
    window: i64,
) -> Result<Reply, ErrorReply> {
    let count = key_commands.get(key)?.map_or(Some(0.0), number);
    let ttl = key_commands.pttl(key);
    let count = count.ok_or(NOT_A_NUMBER)?;

    if count > 0.0 {
        key_commands.write(key, ValueKind::String, 0..1, &[text(count - 1.0).as_bytes()]);
        let ttl = key_commands.pexpire(key, if ttl < 0 { window } else { ttl });
        return Ok(integers([(count - 1.0) as i64, ttl]));
    }
    Ok(integers([count as i64, ttl.max(0)]))
}

/// Counts a request in `hits`. Exceeding the quota creates the key `block`, which denies all
/// requests until it expires.
pub(super) fn throttler(
    key_commands: &mut KeyCommands<'_, '_>,
    hits: KeyId,
    block: KeyId,
    [window, quota, block_time, ..]: [i64; 5],
) -> ScriptResult {
    let mut used = key_commands.incrby(hits, 1)?;
    let mut ttl = key_commands.pttl(hits);
    if ttl <= 0 {
        ttl = key_commands.pexpire(hits, window);
    }

    if key_commands.get(block)?.is_none() && used > quota {
        key_commands.psetex(block, "1", block_time)?;
    }
    let blocked_for = key_commands.staged.kind(block).map(|_| key_commands.pttl(block));
    let is_denied = blocked_for > Some(0);
    if blocked_for.is_some() && !is_denied {
        key_commands.staged.put(block, None);
        key_commands.psetex(hits, "1", window)?;
        used = 1;
        ttl = window;
    }

    let reply = integers([used, ttl, is_denied.into(), blocked_for.unwrap_or(0)]);
    Ok((reply, Some(QuotaUsage { used, quota, is_denied })))
}
