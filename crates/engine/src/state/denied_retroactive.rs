//! [Past use](crate::charge::ChargeOn::Retroactive) is charged even if its check is denied. That check
//! is decided anew if it comes again, but its past use must be charged once. So a session remembers
//! that, and the past use of a request with a text id has an id of its own.

use alloc::borrow::Cow;

use crate::charge::Charge;
use crate::session::{IdempotencyKey, RequestId, Sessions};

/// The charges of a request, without the past use that a denied try of it has paid.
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

/// Remembers that a denied try has paid the past use among these charges.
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

/// The id under which the past use of a request is remembered.
///
/// A caller may use the id of a denied request for another request, so the name depends on the
/// request too.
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
