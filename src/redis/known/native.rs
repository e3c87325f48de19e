//! What each known script does, on the keys and values that its Lua uses.

use crate::engine::store::{Call, QuotaUsage};
use crate::redis::draft::Draft;
use crate::redis::reply::Reply;

/// Runs the call of a known script, unless it clears keys. The draft has the call's project already.
/// Returns the reply, and the usage if the script has a quota.
pub(in crate::redis) fn run(_: &Call<'_>, _: &mut Draft<'_>) -> (Reply, Option<QuotaUsage>) {
    (Reply::Null, None)
}
