//! The credit rules of data format 6 (release 0.4.0), in which a reservation is charged its
//! estimate.
//!
//! These rules apply until [holds are enabled](crate::rules::HOLDS), and to the
//! reservations that are open at that point.

use crate::quota::UNITS_MAX;

use super::balance::{Balance, Draw};
use super::change::{CreditChangeError, GRANTS_MAX};

/// The maximum number of balances that are pruned per log entry.
pub(super) const PRUNED_MAX: usize = 1024;

/// Checks the old maximums, which also count exhausted grants.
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

/// Refunds up to `units` of an estimate that was charged as the draws `reserved`. Returns the
/// number of units refunded.
pub(super) fn refund_estimate(
    balance: &mut Balance,
    units: u64,
    reserved: &mut [Draw],
    now: u32,
) -> u64 {
    // Units from grants that have since ended return to those grants, and lapse. Otherwise they
    // could turn into usable credits.
    let mut left = units;
    for draw in reserved.iter_mut().rev() {
        let lapsed = balance.undo_draws(left.min(draw.units), 0, now, |grant| {
            grant.number == draw.grant && grant.has_ended(now)
        });
        draw.units -= lapsed;
        left -= lapsed;
    }

    left -= balance.reduce_debt(left);

    // The remaining units were usable credits, so they must not lapse with an ended grant that paid
    // for another request.
    if !reserved.is_empty() {
        left -= balance.undo_draws(left, 0, now, |grant| !grant.has_ended(now));
    }
    units - left
}
