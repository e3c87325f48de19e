//! Limits with a `delay`. Their charges deny like any other, unless the caller can wait.

use tollkeeper_engine::charge::{Charge, ChargeOn};
use tollkeeper_engine::time::Nanos;
use tollkeeper_engine::turn::MaxDelay;

use super::handle::Handle;

impl Handle {
    /// Whether one of its limits has a `delay`.
    #[inline]
    pub fn delays(&self) -> bool {
        self.delays
    }

    /// Lets the charges of a resolved check wait for their turn, each for its limit's `delay` and at
    /// most for `max_delay`. `limits` has the index of each charge's limit.
    pub fn let_wait(&self, max_delay: Nanos, charges: &mut [Charge], limits: &[u16]) {
        for (charge, index) in charges.iter_mut().zip(limits) {
            if let Some(delay) =
                self.limits().get(usize::from(*index)).and_then(|limit| limit.delay)
            {
                charge.on = ChargeOn::Turn(MaxDelay::of(delay.min(max_delay)));
            }
        }
    }
}
