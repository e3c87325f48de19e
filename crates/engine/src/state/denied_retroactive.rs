//! Keeps a retry from paying a retroactive charge twice.
//!
//! A [retroactive charge](crate::charge::ChargeOn::Retroactive) is paid even if the check that
//! carries it is denied. A denied check is decided again on retry, so the payment is recorded
//! separately: in the session for a numbered request, and under a derived idempotency key
//! otherwise.

use alloc::borrow::Cow;

use crate::charge::Charge;
use crate::session::{IdempotencyKey, RequestId, Sessions};

/// Returns `charges`, with retroactive costs set to 0 if an earlier attempt has paid them.
#[inline]
pub(super) fn unpaid_charges<'c>(
    charges: &'c [Charge],
    id: RequestId,
    sessions: &Sessions,
) -> Cow<'c, [Charge]> {
    let mut unpaid = Cow::Borrowed(charges);
    if charges.iter().any(is_retroactive) && is_paid(id, sessions) {
        for charge in unpaid.to_mut().iter_mut().filter(|charge| is_retroactive(charge)) {
            charge.cost = 0;
        }
    }
    unpaid
}

/// Records that a denied attempt has paid the retroactive costs in `charges`.
pub(super) fn record_denial(charges: &[Charge], id: RequestId, sessions: &mut Sessions) {
    if !charges.iter().any(is_retroactive) {
        return;
    }
    match id {
        RequestId::Key(id) => sessions.mark_completed(RequestId::Key(retroactive_key(id)), None),
        RequestId::Numbered { session, sequence } => {
            sessions.record_retroactive_charge(session, sequence)
        }
    }
}

fn is_paid(id: RequestId, sessions: &Sessions) -> bool {
    match id {
        RequestId::Key(id) => {
            matches!(sessions.idempotency_keys.peek(retroactive_key(id)), Ok(Some(_)))
        }
        RequestId::Numbered { session, sequence } => {
            sessions.has_retroactive_charge(session, sequence)
        }
    }
}

/// Derives the key under which the payment is recorded. The key includes the request hash, because
/// a caller may reuse a denied request's idempotency key for a different request.
fn retroactive_key(mut id: IdempotencyKey) -> IdempotencyKey {
    id.hash[4] ^= 1;
    for (byte, request_byte) in id.hash.iter_mut().zip(id.request_hash.to_le_bytes()) {
        *byte ^= request_byte;
    }
    id
}

fn is_retroactive(charge: &Charge) -> bool {
    charge.on.is_retroactive() && charge.cost > 0
}
