//! Makes retries and late refunds safe.
//!
//! A request with a caller-chosen idempotency key is charged once, however often it is sent. A
//! refund that states the time of its charge goes to that charge's window.

use core::num::NonZeroU32;
use std::sync::OnceLock;

use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::key::KeySpace;
use tollkeeper_engine::session::{IdempotencyKey, IdempotencyTtls, RequestId};
use tollkeeper_engine::time::{Nanos, Timestamp, UtcTime};
use tollkeeper_policy::Handle;

use crate::Core;

use super::request::{Operation, Requests, fingerprint};

/// The maximum length of a caller-chosen idempotency key.
pub const REQUEST_ID_BYTES_MAX: usize = 255;

/// How far a caller's clock may be ahead.
const CLOCK_SKEW_MAX: Nanos = Nanos::from_secs(300);

/// The maximum age of a charge that a refund may name. No total is retained for longer.
const AGE_MAX: Nanos = Nanos::from_secs(3660 * 86_400);

/// An idempotency key as the caller sent it.
#[derive(Clone, Copy, Debug)]
pub struct RawIdempotencyKey<'a> {
    pub principal: &'a str,
    pub text: &'a [u8],
}

/// The reason that an adjustment's charge time is rejected.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum BadChargeTime {
    /// Caller: the adjustment adds units.
    #[error("a charge time is only valid for a refund: omit the time, or send negative units")]
    NotRefund,
    /// Caller: no total can contain that time.
    #[error("the time of the charge is in the future, or more than ten years ago")]
    OutOfRange,
}

/// The part of the service that attaches idempotency keys to requests, and times to refunds.
#[derive(Clone, Copy)]
pub struct Idempotency<'a> {
    pub(super) core: &'a Core,
    pub(super) key_space: &'a KeySpace,
    pub(super) ttls: &'a OnceLock<IdempotencyTtls>,
}

impl Idempotency<'_> {
    /// Sets how long keys are remembered. Only the first call has an effect.
    pub fn set_ttls(self, ttls: IdempotencyTtls) {
        let _ = self.ttls.set(ttls);
    }

    /// Attaches an idempotency key, scoped to the principal and API, to the request at `index`. A
    /// peek ignores the key.
    #[inline(never)]
    pub fn set_key(
        self,
        requests: &mut Requests,
        index: usize,
        handle: &Handle,
        chosen: RawIdempotencyKey<'_>,
    ) {
        let space = self.key_space;
        let principal = chosen.principal.as_bytes();
        let hash = space
            .key([principal, handle.api().as_bytes(), chosen.text])
            .to_words()
            .map(u64::to_le_bytes);
        let is_adjustment = match *requests.item(index).operation() {
            Operation::Amend { amend, .. } => amend.is_adjustment(),
            _ => false,
        };
        let ttls = self.ttls.get().copied().unwrap_or_default();
        let ttl = if is_adjustment { ttls.adjustments } else { ttls.requests };
        // `hash` identifies the key, and `request_hash` detects its reuse for a different request.
        // `owner` only selects the queue that stores the key, so principals whose 16 bits collide
        // share a queue but no keys. All three are keyed hashes.
        let chosen = RequestId::Key(IdempotencyKey {
            hash: core::array::from_fn(|position| hash.as_flattened()[position]),
            request_hash: fingerprint(requests.item(index), handle, space),
            ttl_secs: ttl.as_secs_ceil() as u32,
            owner: space.key_of_one(principal).short() as u16,
            is_adjustment,
        });

        requests.item_mut(index).set_chosen_id(chosen);
    }

    /// Returns an adjustment that adds `by` units, or refunds units if `by` is negative. `charged`
    /// is the wall time of the charge to refund.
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

        // `charged_at` is in cluster time, which refills quotas. `charged_second` is the same
        // moment in calendar time, which dates totals.
        let ago = now.calendar() - charged;
        let charged_at = Timestamp::from_nanos(now.time.as_nanos().saturating_sub(ago.get()));
        Ok(Amend::dated_refund(units, charged_at, NonZeroU32::new(to_epoch_secs(charged))))
    }
}
