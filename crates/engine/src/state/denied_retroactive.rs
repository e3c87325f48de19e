//! Keeps a retry from paying a retroactive charge twice.
//!
//! A [retroactive charge](crate::charge::ChargeOn::Retroactive) is paid even if the check that
//! carries it is denied. A denied check is decided again on retry, so the payment is recorded
//! separately: in the session for a numbered request, and under a derived idempotency key
//! otherwise.

use alloc::borrow::Cow;

use crate::charge::Charge;
use crate::session::LockedRequest;

/// Returns `charges`, with retroactive costs set to 0 if an earlier attempt has paid them.
#[inline(always)]
pub(super) fn unpaid_charges<'c>(
    charges: &'c [Charge],
    request: &LockedRequest<'_>,
) -> Cow<'c, [Charge]> {
    let mut unpaid = Cow::Borrowed(charges);
    if charges.iter().any(is_retroactive) && request.has_retroactive_charge() {
        for charge in unpaid.to_mut().iter_mut().filter(|charge| is_retroactive(charge)) {
            charge.cost = 0;
        }
    }
    unpaid
}

/// Records that a denied attempt has paid the retroactive costs in `charges`.
pub(super) fn record_denial(charges: &[Charge], request: &mut LockedRequest<'_>) {
    if charges.iter().any(is_retroactive) {
        request.record_retroactive_charge();
    }
}

#[inline]
fn is_retroactive(charge: &Charge) -> bool {
    charge.on.is_retroactive() && charge.cost > 0
}
