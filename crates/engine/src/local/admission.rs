//! The record of what a local decision charged, and when, so that the log can later charge the
//! right windows.

use alloc::vec::Vec;

use crate::billing::totals::{Span, Window, from_epoch_secs, to_epoch_secs};
use crate::charge::Charge;
use crate::numbering::{LimitIdEpoch, LimitNumbering};
use crate::time::Now;

/// The serial of an admission whose units are in no fallback counter.
pub(super) const UNCOUNTED: u64 = 0;

/// The units that one request added to the fallback counters, or the sum of several requests.
#[derive(Clone, Debug)]
pub struct LocalAdmission {
    /// One charge per counter, with the added units as its cost. A chain's first link is stored as
    /// a plain charge.
    pub(super) charges: Vec<Charge>,
    /// The first limit of each chain in which a later limit paid, with a cost of 0. Units that no
    /// longer fit the payer go to this limit's total.
    pub(super) first_links: Vec<Charge>,
    /// The middle limit of each split chain in which it was skipped and the last limit paid, with a
    /// cost of 0. The log checks whether a refund has reached this limit first.
    pub(super) skipped_links: Vec<Charge>,
    /// When the latest request was admitted.
    pub(super) at: Now,
    /// When the requests were served, which dates their gaps. `at` may be earlier, because the time
    /// of a node that is catching up is outdated.
    pub(super) span: Span,
    /// The sequence number of the decision, or `UNCOUNTED`. Fallback counters created later hold
    /// none of these units.
    pub(super) serial: u64,
}

fn chain_of(charge: &Charge) -> Option<u8> {
    charge.on.chain_position().map(|position| position.chain)
}

fn rank_of(charge: &Charge) -> Option<u8> {
    charge.on.chain_position().map(|position| position.rank)
}

pub(super) fn is_first_link(charge: &Charge) -> bool {
    rank_of(charge) == Some(0)
}

impl LocalAdmission {
    /// Creates the admission of a request that made the charges `paid` out of `requested`.
    pub(super) fn new(
        mut paid: Vec<Charge>,
        requested: impl Iterator<Item = Charge> + Clone,
        at: Now,
        serial: u64,
    ) -> Self {
        for charge in paid.iter_mut().filter(|charge| is_first_link(charge)) {
            *charge = charge.without_chain();
        }

        let has_fallen_back =
            |first: &Charge| paid.iter().any(|payer| chain_of(payer) == chain_of(first));
        let first_links = requested.clone().filter(is_first_link).filter(has_fallen_back);
        let first_links = first_links.map(|first| Charge { cost: 0, ..first }).collect();

        let is_skipped = |middle: &Charge| {
            let mut payers = paid.iter().filter(|payer| chain_of(payer) == chain_of(middle));
            middle.on.split_chain().is_some()
                && rank_of(middle) == Some(1)
                && payers.clone().any(|payer| rank_of(payer) > Some(1))
                && payers.all(|payer| payer.on != middle.on)
        };
        let skipped_links = requested.filter(is_skipped);
        let skipped_links = skipped_links.map(|middle| Charge { cost: 0, ..middle }).collect();

        let span = Span::at(to_epoch_secs(at.calendar()));
        Self { charges: paid, first_links, skipped_links, at, span, serial }
    }

    /// Returns an admission whose units are in no fallback counter: a repeated request, or a
    /// deferred write from an earlier incarnation.
    pub fn uncounted(paid: Vec<Charge>, requested: &[Charge], at: Now) -> Self {
        Self::new(paid, requested.iter().copied(), at, UNCOUNTED)
    }

    /// Records that the request arrived as early as `second`.
    pub fn record_requested_at(&mut self, second: u32) {
        self.span.from = self.span.from.min(second);
    }

    /// Records that the request was served during `span`, without changing its windows.
    pub fn record_served_during(&mut self, span: Span) {
        self.span = span;
    }

    /// Makes the log charge the windows of `second` instead. In the fallback counters, the units
    /// stay in their original windows.
    pub fn move_to(&mut self, second: u32) {
        self.at.utc = from_epoch_secs(second);
        self.span = Span::at(second);
        self.serial = UNCOUNTED;
    }

    pub fn renumber(&mut self, numbering: &LimitNumbering, since: LimitIdEpoch) {
        numbering.renumber(&mut self.charges, since);
        numbering.renumber(&mut self.first_links, since);
        numbering.renumber(&mut self.skipped_links, since);
    }

    pub fn is_empty(&self) -> bool {
        self.charges.is_empty()
    }

    pub fn has_charge_for(&self, charge: &Charge) -> bool {
        self.charges.iter().any(|paid| paid.key == charge.key)
    }

    /// Returns the Unix second that determines the windows of the units.
    pub(super) fn second(&self) -> u32 {
        to_epoch_secs(self.at.calendar())
    }

    /// Whether any units belong to a calendar window that opens after `second`. After an outage,
    /// the log's time may lag the time of local decisions.
    pub(super) fn is_in_future_window(&self, second: u32) -> bool {
        let admitted = self.second();
        let mut windows = self.charges.iter().filter_map(|charge| Window::at(charge, admitted));
        admitted > second && windows.any(|window| window.opens_at > second)
    }

    pub(super) fn all_charges(&self) -> Vec<Charge> {
        [&self.charges[..], &self.first_links].concat()
    }

    /// Moves the matching charges to a new admission.
    pub fn split_off(&mut self, should_move: impl Fn(&Charge) -> bool) -> Self {
        let moved = self.charges.extract_if(.., |charge| should_move(charge)).collect();
        let unpaid = self.first_links.iter().chain(&self.skipped_links).copied();
        Self { span: self.span, ..Self::new(moved, unpaid, self.at, self.serial) }
    }

    /// Splits the admission into parts that the log can charge independently: single counters and
    /// whole chains.
    pub(super) fn into_parts(mut self) -> impl Iterator<Item = Self> {
        core::iter::from_fn(move || {
            let next = *self.charges.first()?;
            Some(self.split_off(|charge| match chain_of(&next) {
                None => charge.key == next.key,
                chain => chain_of(charge) == chain,
            }))
        })
    }
}
