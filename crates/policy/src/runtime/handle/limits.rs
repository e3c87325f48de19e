//! The limits of a handle.

use crate::runtime::attributes::request::{Facts, LimitLookup};
use crate::runtime::collections::bit_set::BitSet;
use crate::runtime::collections::deref_to_slice::deref_to_slice;
use crate::runtime::limit::Limit;
use crate::runtime::limit::plan::LimitsId;

/// A handle's limits, with one entry per window, ordered by name and window. Precomputed flags let
/// a check skip the features that no limit uses.
#[derive(Clone)]
pub struct Limits {
    pub(crate) list: Box<[Limit]>,
    /// Must be replaced whenever `list` changes.
    pub(crate) id: LimitsId,
    follows_calendar: bool,
    has_notifications: bool,
    has_totals: bool,
    has_delays: bool,
    has_permit_waits: bool,
    has_shares: bool,
    has_chains: bool,
    has_payments: bool,
    /// Maps a limit's index in the whole API to its index in this handle.
    pub(crate) by_api_index: Box<[Option<u16>]>,
}

impl Limits {
    pub(crate) fn new(list: Vec<Limit>, by_api_index: Box<[Option<u16>]>) -> Self {
        let has_permit_waits = list.iter().any(|limit| limit.charging.permit_wait.is_some());
        Self {
            id: LimitsId::unique(),
            follows_calendar: list.iter().any(|limit| limit.capacity.calendar.is_some()),
            has_notifications: list.iter().any(|limit| !limit.alerts.notify.is_empty()),
            has_totals: list.iter().any(|limit| limit.retention.keep.is_some()),
            has_delays: has_permit_waits || list.iter().any(|limit| limit.charging.delay.is_some()),
            has_permit_waits,
            has_shares: list.iter().any(|limit| limit.share.is_some()),
            has_chains: list.iter().any(|limit| limit.chain.is_in_chain()),
            has_payments: list.iter().any(Limit::is_payment),
            list: list.into(),
            by_api_index,
        }
    }

    /// Returns the indexes of the limits that `name` selects: all windows for `LIMIT`, or one for
    /// `LIMIT.WINDOW`.
    pub fn named(&self, name: &str) -> impl Iterator<Item = u16> {
        let limits = self.iter().zip(0..);
        limits
            .filter(move |(limit, _)| limit.is_named(name) && !name.ends_with('.'))
            .map(|(_, index)| index)
    }

    #[inline]
    pub fn has_totals(&self) -> bool {
        self.has_totals
    }

    #[inline]
    pub fn has_notifications(&self) -> bool {
        self.has_notifications
    }

    #[inline]
    pub fn has_shares(&self) -> bool {
        self.has_shares
    }

    /// Returns whether any limit has calendar windows, so that resolving a request needs the time.
    #[inline]
    pub fn follows_calendar(&self) -> bool {
        self.follows_calendar
    }

    /// Returns whether any bucket or concurrency limit has a `delay`.
    #[inline]
    pub fn has_delays(&self) -> bool {
        self.has_delays
    }

    #[inline]
    pub fn has_permit_waits(&self) -> bool {
        self.has_permit_waits
    }

    /// Returns whether any limit is in a chain. A prepaid balance counts as a chain.
    #[inline]
    pub fn has_chains(&self) -> bool {
        self.has_chains
    }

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
