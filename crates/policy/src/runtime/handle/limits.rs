//! The limits of one handle, and which features any of them uses. A check skips the others.

use tollkeeper_engine::charge::{Charge, ChargeOn};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::time::Nanos;

use crate::runtime::attributes::request::{Facts, LimitLookup};
use crate::runtime::collections::bit_set::BitSet;
use crate::runtime::collections::deref_to_slice::deref_to_slice;
use crate::runtime::limit::Limit;

/// All limits that may apply to the requests of a handle, ordered by name and window.
#[derive(Clone)]
pub struct Limits {
    pub(crate) list: Box<[Limit]>,
    follows_calendar: bool,
    has_notifications: bool,
    has_totals: bool,
    has_delays: bool,
    has_shares: bool,
    has_chains: bool,
    has_payments: bool,
    /// For each limit of the API its index in this handle.
    pub(crate) by_api_index: Box<[Option<u16>]>,
}

impl Limits {
    pub(crate) fn new(list: Vec<Limit>, by_api_index: Box<[Option<u16>]>) -> Self {
        Self {
            follows_calendar: list.iter().any(|limit| limit.capacity.calendar.is_some()),
            has_notifications: list.iter().any(|limit| !limit.alerts.notify.is_empty()),
            has_totals: list.iter().any(|limit| limit.retention.keep.is_some()),
            has_delays: list.iter().any(|limit| limit.charging.delay.is_some()),
            has_shares: list.iter().any(|limit| limit.share.is_some()),
            has_chains: list.iter().any(|limit| limit.chain.is_in_chain()),
            has_payments: list.iter().any(Limit::is_payment),
            list: list.into(),
            by_api_index,
        }
    }

    /// The indexes of the limits that a client means by `name`, see [`Limit::is_named`].
    pub fn named(&self, name: &str) -> impl Iterator<Item = u16> {
        let limits = self.iter().zip(0..);
        limits
            .filter(move |(limit, _)| limit.is_named(name) && !name.ends_with('.'))
            .map(|(_, index)| index)
    }

    /// Whether some limit has `keep`.
    #[inline(always)]
    pub fn has_totals(&self) -> bool {
        self.has_totals
    }

    /// Whether some limit has `notify`.
    #[inline]
    pub fn has_notifications(&self) -> bool {
        self.has_notifications
    }

    /// Whether some limit has a [share](Limit::share), so that a cluster may answer from memory.
    #[inline]
    pub fn has_shares(&self) -> bool {
        self.has_shares
    }

    /// Whether some limit has calendar windows, so that [`Handle::resolve`](crate::Handle::resolve)
    /// needs the time.
    #[inline]
    pub fn follows_calendar(&self) -> bool {
        self.follows_calendar
    }

    /// Whether some limit has a `delay`.
    #[inline]
    pub fn has_delays(&self) -> bool {
        self.has_delays
    }

    /// Lets the charges of a resolved check wait for their turn, each for its limit's `delay` and
    /// at most for `max_delay`. Without this they deny like any other. `limits` has the index of
    /// each charge's limit.
    pub fn apply_delays(&self, max_delay: Nanos, charges: &mut [Charge], limits: &[u16]) {
        for (charge, index) in charges.iter_mut().zip(limits) {
            let Some(limit) = self.get(usize::from(*index)) else { continue };
            if let Some(delay) = limit.charging.delay {
                charge.on = ChargeOn::Delay(MaxDelay::new(delay.min(max_delay)));
            }
        }
    }

    /// Whether some limit has `otherwise`, is named by one, or is prepaid.
    #[inline]
    pub fn has_chains(&self) -> bool {
        self.has_chains
    }

    /// Whether some limit is split or prepaid.
    #[inline]
    pub fn has_payments(&self) -> bool {
        self.has_payments
    }
}

deref_to_slice!(Limits, Limit);

impl LimitLookup for Limits {
    fn any_applies(&self, numbers: &BitSet, facts: &Facts<'_>) -> bool {
        self.iter().any(|limit| numbers.contains(limit.number) && limit.applies_to(facts))
    }
}
