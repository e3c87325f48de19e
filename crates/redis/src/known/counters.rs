//! The [known](super::Known) scripts of @fastify/rate-limit and of NestJS' throttler, which count
//! in a fixed window.

use tollkeeper_engine::store::{Call, Program, QuotaUsage, ValueKind};

use crate::draft::KeyId;
use crate::reply::{Reply, TTL_NO_EXPIRY};

use super::keys::{ErrorReply, Keys, NOT_A_NUMBER, number, text};
use super::results::{Decided, boolean, counted, integers};

/// With more doublings, any window is beyond [`BACKOFF_MAX`].
const DOUBLINGS_MAX: i64 = 53;

/// The value of `ban` with which no client is banned.
const NO_BAN: i64 = -1;

/// The longest wait of @fastify/rate-limit: the largest exact integer of JavaScript.
const BACKOFF_MAX: i64 = (1 << 53) - 1;

/// Counts a request. A denial may renew the window, double it, or ban the client.
pub(super) fn fastify(keys: &mut Keys<'_, '_>, key: KeyId, call: &Call<'_>) -> Decided {
    let [window, quota, renews, doubles, ban] = call.numbers;
    let count = keys.incrby(key, 1)?;
    let ttl = keys.pttl(key);
    let denials = count.saturating_sub(quota);

    let is_new = if call.program == Program::Fastify { count == 1 } else { ttl == TTL_NO_EXPIRY };
    let ttl = if is_new || (renews != 0 && denials > 0) {
        keys.pexpire(key, window)
    } else if doubles != 0 && denials > 0 {
        let doublings = (denials - 1).min(DOUBLINGS_MAX);
        keys.pexpire(key, window.saturating_mul(1 << doublings).min(BACKOFF_MAX))
    } else {
        ttl
    };

    let banned =
        (call.program == Program::FastifyBan).then(|| boolean(ban != NO_BAN && denials > ban));
    let reply = [count, ttl].map(Reply::Integer).into_iter().chain(banned).collect();
    Ok((Reply::Array(reply), Some(counted(count, quota))))
}

/// Takes back one request that [`fastify`] has counted.
pub(super) fn refund(
    keys: &mut Keys<'_, '_>,
    key: KeyId,
    window: i64,
) -> Result<Reply, ErrorReply> {
    let count = keys.get(key)?.map_or(Some(0.0), number);
    let ttl = keys.pttl(key);
    let count = count.ok_or(NOT_A_NUMBER)?;

    if count > 0.0 {
        keys.write(key, ValueKind::String, 0..1, &[text(count - 1.0).as_bytes()]);
        let ttl = keys.pexpire(key, if ttl < 0 { window } else { ttl });
        return Ok(integers([(count - 1.0) as i64, ttl]));
    }
    Ok(integers([count as i64, ttl.max(0)]))
}

/// Counts a request in `hits`. Beyond the quota, the key `block` denies all until it expires.
pub(super) fn throttler(
    keys: &mut Keys<'_, '_>,
    hits: KeyId,
    block: KeyId,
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
    let blocked_for = keys.draft.kind(block).map(|_| keys.pttl(block));
    let is_denied = blocked_for > Some(0);
    if blocked_for.is_some() && !is_denied {
        keys.draft.put(block, None);
        keys.psetex(hits, "1", window)?;
        used = 1;
        ttl = window;
    }

    let reply = integers([used, ttl, is_denied.into(), blocked_for.unwrap_or(0)]);
    Ok((reply, Some(QuotaUsage { used, quota, is_denied })))
}
