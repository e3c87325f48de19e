//! A limit with `charge = "debt"` takes its cost even from a check that is denied. That check is
//! decided anew if it comes again, but its debt must be charged once. So the debt has a request id
//! of its own.

use alloc::borrow::Cow;

use crate::charge::Charge;
use crate::session::{RequestId, Sessions, TextId};

/// The charges of a request, without the debt that a denied try of it has paid.
#[inline]
pub(super) fn unpaid<'c>(
    charges: &'c [Charge],
    id: RequestId,
    sessions: &Sessions,
) -> Cow<'c, [Charge]> {
    let mut unpaid = Cow::Borrowed(charges);
    if let Some(debt) = id_of_debt(charges, id)
        && let Ok(Some(_)) = sessions.text_ids.peek(debt)
    {
        for charge in unpaid.to_mut().iter_mut().filter(|charge| is_debt(charge)) {
            charge.cost = 0;
        }
    }
    unpaid
}

/// Remembers that a denied try has paid the debt among these charges.
pub(super) fn note_denial(charges: &[Charge], id: RequestId, sessions: &mut Sessions) {
    if let Some(debt) = id_of_debt(charges, id) {
        sessions.mark_done(RequestId::Text(debt), None);
    }
}

/// The id under which the debt of a request is remembered. `None`: the request has no debt, or no
/// text id.
///
/// A caller may use the id of a denied request for another request, so the name depends on the
/// request too.
#[inline]
fn id_of_debt(charges: &[Charge], id: RequestId) -> Option<TextId> {
    let RequestId::Text(mut id) = id else { return None };
    id.name[4] ^= 1;
    for (byte, request_byte) in id.name.iter_mut().zip(id.request.to_le_bytes()) {
        *byte ^= request_byte;
    }
    charges.iter().any(is_debt).then_some(id)
}

fn is_debt(charge: &Charge) -> bool {
    charge.on.is_debt() && charge.cost > 0
}
