//! The results of known scripts, and Redis's conversions from Lua values to replies.

use tollkeeper_engine::store::QuotaUsage;

use crate::number_text::{LUA_DIGITS, format_general};
use crate::reply::Reply;

use super::keys::ErrorReply;

/// A script's reply, with the quota usage if the script knows the quota.
pub(super) type ScriptResult = Result<(Reply, Option<QuotaUsage>), ErrorReply>;

pub(super) fn integers<const N: usize>(numbers: [i64; N]) -> Reply {
    Reply::Array(numbers.map(Reply::Integer).into())
}

/// Converts a Lua boolean: `true` is 1 and `false` is null.
pub(super) fn boolean(value: bool) -> Reply {
    if value { Reply::Integer(1) } else { Reply::Null }
}

/// Formats a number like Lua's `tostring`.
pub(super) fn decimal(number: f64) -> Reply {
    Reply::Bulk(format_general(number, LUA_DIGITS).into_bytes())
}

pub(super) fn quota_usage(used: i64, quota: i64) -> QuotaUsage {
    QuotaUsage { used, quota, is_denied: used > quota }
}

/// Returns the result of a script that replies `true` to allow and `false` to deny.
pub(super) fn verdict_reply(usage: QuotaUsage) -> ScriptResult {
    Ok((boolean(!usage.is_denied), Some(usage)))
}
