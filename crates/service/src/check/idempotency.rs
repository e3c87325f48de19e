//! Makes retries and late refunds safe. A request with an id that its caller has chosen is charged
//! once, however often it is sent. A refund with the time of its charge finds that charge's window.

use core::num::NonZeroU32;
use std::sync::OnceLock;

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::key::KeySpace;
use tollkeeper_engine::session::{IdempotencyKey, IdempotencyTtls, RequestId};
use tollkeeper_engine::time::{Nanos, Timestamp, UtcTime};
use tollkeeper_policy::Handle;

use crate::Core;

use super::error::CheckError;
use super::request::{Attempt, Intent, Operation, Requests, fingerprint};

/// The most bytes of a request id that a caller chooses.
pub const REQUEST_ID_BYTES_MAX: usize = 255;

/// How far the clock of a caller may be ahead.
const CLOCK_SKEW_MAX: Nanos = Nanos::from_secs(300);

/// The greatest age of a charge that a refund may name. No total is kept for longer.
const AGE_MAX: Nanos = Nanos::from_secs(3660 * 86_400);

/// A request id that a caller has chosen.
#[derive(Clone, Copy, Debug)]
pub struct RawIdempotencyKey<'a> {
    /// Who the caller is.
    pub principal: &'a str,
    /// The id as the caller has sent it.
    pub text: &'a [u8],
}

/// Why an adjustment cannot have the time of a charge.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum BadChargeTime {
    /// Caller: the adjustment adds units.
    #[error("only a refund has the time of a charge: leave that out, or give negative units")]
    NotRefund,
    /// Caller: no total can have that time.
    #[error("the time of the charge is in the future, or more than ten years ago")]
    OutOfRange,
    /// Operator: a member of the cluster does not know refunds with a time.
    #[error("{}", SubmitError::UnsupportedByMember.describe())]
    OutdatedNode,
}

/// Gives requests the ids and times that make it safe to repeat or refund them.
#[derive(Clone, Copy)]
pub struct Idempotency<'a> {
    pub(super) core: &'a Core,
    pub(super) key_space: &'a KeySpace,
    pub(super) ttls: &'a OnceLock<IdempotencyTtls>,
}

impl Idempotency<'_> {
    /// Sets how long the ids of this node's requests are remembered. Only the first call counts.
    pub fn set_ttls(self, lifetimes: IdempotencyTtls) {
        let _ = self.ttls.set(lifetimes);
    }

    /// Gives an item an id, so that it is charged once. A peek needs none. `index` must be that of
    /// the last item, because an error removes all items from `index` on.
    ///
    /// # Errors
    /// A member of the cluster may be too old for ids that callers choose.
    #[inline(never)]
    pub fn set_key(
        self,
        requests: &mut Requests,
        index: usize,
        handle: &Handle,
        chosen: RawIdempotencyKey<'_>,
    ) -> Result<(), CheckError> {
        // The totals own the flag that says whether a member may still run 0.3.0.
        if self.core.state.totals().has_legacy_rules() {
            requests.remove_last(index);
            return Err(CheckError::Undecided(SubmitError::UnsupportedByMember));
        }

        let space = self.key_space;
        let principal = chosen.principal.as_bytes();
        let hash = space
            .key([principal, handle.api().as_bytes(), chosen.text])
            .to_words()
            .map(u64::to_le_bytes);
        let is_adjustment = match requests.items[index].operation {
            Operation::Amend { amend, .. } => amend.is_adjustment(),
            _ => false,
        };
        let lifetimes = self.ttls.get().copied().unwrap_or_default();
        let lasts = if is_adjustment { lifetimes.adjustments } else { lifetimes.requests };
        // `name`, `request` and `owner` are keyed hashes. `name` identifies the id, and `request`
        // shows if it is reused for another request. `owner` only chooses the queue in which the id
        // is kept: principals whose 16 bits collide share a queue, but no ids.
        let chosen = RequestId::Key(IdempotencyKey {
            hash: core::array::from_fn(|position| hash.as_flattened()[position]),
            request_hash: fingerprint(requests.item(index), handle, space),
            ttl_secs: lasts.as_secs_ceil() as u32,
            owner: space.key_of_one(principal).short() as u16,
            is_adjustment,
        });

        match &mut requests.items[index].operation {
            Operation::Check { intent, .. } if intent.charges() => {
                *intent = Intent::ChargeOnce(chosen)
            }
            Operation::Amend { id, .. } => *id = Some(chosen),
            _ => {}
        }
        requests.items[index].is_id_optional = false;
        // The caller may act on any answer, and never ask again. Without `Attempt::Last`, a node
        // that answers without the log would leave the charge to a retry.
        requests.item_mut(index).set_attempt(Attempt::Last);
        Ok(())
    }

    /// The adjustment that adds `by` units, or gives units back if that is negative. `charged` is
    /// the wall time of the charge that it refunds.
    ///
    /// # Errors
    /// See [`BadChargeTime`].
    pub fn adjustment(self, by: i64, charged: Option<UtcTime>) -> Result<Amend, BadChargeTime> {
        let units = by.unsigned_abs();
        let Some(charged) = charged else {
            return Ok(if by < 0 { Amend::Subtract(units) } else { Amend::Add(units) });
        };

        let now = self.core.now();
        if by > 0 {
            return Err(BadChargeTime::NotRefund);
        }
        if charged - now.calendar() > CLOCK_SKEW_MAX || now.calendar() - charged > AGE_MAX {
            return Err(BadChargeTime::OutOfRange);
        }
        if self.core.state.totals().has_legacy_rules() {
            return Err(BadChargeTime::OutdatedNode);
        }

        // `charged_at` is in cluster time, by which quotas refill. `charged_on` is the same moment
        // in seconds of calendar time, by which totals are dated.
        let ago = now.calendar() - charged;
        Ok(Amend::Refund {
            units,
            charged_at: Timestamp::from_nanos(now.time.as_nanos().saturating_sub(ago.get())),
            charged_second: NonZeroU32::new(to_epoch_secs(charged)),
        })
    }
}
