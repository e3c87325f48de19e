//! The replies and usages that [known](super::KnownScript) scripts return.

use tollkeeper_engine::store::QuotaUsage;

use crate::number_text::{LUA_DIGITS, format_general};
use crate::reply::Reply;

use super::keys::ErrorReply;

/// The reply, and the usage if the script has a quota.
pub(super) type ScriptResult = Result<(Reply, Option<QuotaUsage>), ErrorReply>;

pub(super) fn integers<const N: usize>(numbers: [i64; N]) -> Reply {
    Reply::Array(numbers.map(Reply::Integer).into())
}

/// The reply that Redis makes of a Lua boolean.
pub(super) fn boolean(value: bool) -> Reply {
    if value { Reply::Integer(1) } else { Reply::Null }
}

/// The reply that Redis makes of Lua's `tostring`.
pub(super) fn decimal(number: f64) -> Reply {
    Reply::Bulk(format_general(number, LUA_DIGITS).into_bytes())
}

pub(super) fn quota_usage(used: i64, quota: i64) -> QuotaUsage {
    QuotaUsage { used, quota, is_denied: used > quota }
}

pub(super) fn verdict_reply(usage: QuotaUsage) -> ScriptResult {
    Ok((boolean(!usage.is_denied), Some(usage)))
}
