//! Balances under the rules of data format 6, where a reservation is charged its estimate. They
//! apply until [holds have begun](crate::state::State::are_holds_enabled), and to the reservations
//! that are open then.

use crate::quota::UNITS_MAX;

use super::balance::{Balance, Draw};
use super::change::{CreditChangeError, GRANTS_MAX};

/// The most balances that are tidied at one entry of the log.
pub(super) const PRUNED_MAX: usize = 1024;

/// Checks the maxima that count used-up [grants](crate::billing::credits::Grant) too.
pub(super) fn check_capacity(
    balance: &Balance,
    amount: u64,
    now: u32,
) -> Result<(), CreditChangeError> {
    if balance.grants.len() >= GRANTS_MAX {
        Err(CreditChangeError::TooManyRetained)
    } else if balance.running(now).granted > UNITS_MAX - amount {
        Err(CreditChangeError::TooManyUnits)
    } else {
        Ok(())
    }
}

/// Gives back up to `units` of a reservation whose draws are `reserved`, and returns how many.
pub(super) fn refund_estimate(
    balance: &mut Balance,
    units: u64,
    reserved: &mut [Draw],
    now: u32,
) -> u64 {
    // Units from grants that have since ended go back there, and lapse. Otherwise they could turn
    // into live credits.
    let mut left = units;
    for draw in reserved.iter_mut().rev() {
        let lapsed = balance.undo_draws(left.min(draw.units), 0, now, |grant| {
            grant.number == draw.grant && grant.has_ended(now)
        });
        draw.units -= lapsed;
        left -= lapsed;
    }

    left -= balance.reduce_debt(left);

    // The other units were live credits. They must not lapse with an ended grant that has paid for
    // another request.
    if !reserved.is_empty() {
        left -= balance.undo_draws(left, 0, now, |grant| !grant.has_ended(now));
    }
    units - left
}
