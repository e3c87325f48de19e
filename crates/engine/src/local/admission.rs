//! What a request has added to [private counters], and so what its node owes the log.
//!
//! A node that is cut off allows a request of 5 units by itself. Its [`LocalAdmission`] remembers those
//! 5 for each counter, and the time, so that the log can charge them later to the right windows. Of
//! [chains], it remembers the links that have paid, and the first link.
//!
//! [private counters]: crate::local
//! [chains]: crate::chain

use alloc::vec::Vec;

use crate::billing::totals::{Span, Window, from_epoch_secs, to_epoch_secs};
use crate::charge::Charge;
use crate::numbering::{LimitIdEpoch, LimitNumbering};
use crate::time::Now;

/// The serial number of an admission whose units no private counter has.
pub(super) const UNCOUNTED: u64 = 0;

/// What one request has added to private counters, or the sum of several.
#[derive(Clone, Debug)]
pub struct LocalAdmission {
    /// One charge for each counter, whose cost is what was added. The first link of a chain becomes
    /// a plain charge here, and only later links stay links.
    pub(super) charges: Vec<Charge>,
    /// The first links of the chains in which a later link has paid, without a cost. They get what
    /// no longer fits the later one.
    pub(super) first_links: Vec<Charge>,
    /// When the last of its requests was admitted.
    pub(super) at: Now,
    /// The second in which the first of its requests came.
    pub(super) since: u32,
    /// Its number among the node's admissions. Private counters that were made later have none of
    /// its units. [`UNCOUNTED`]: no private counter has them.
    pub(super) serial: u64,
}

fn chain_of(charge: &Charge) -> Option<u8> {
    charge.on.chain_position().map(|position| position.chain)
}

pub(super) fn is_first_link(charge: &Charge) -> bool {
    charge.on.chain_position().is_some_and(|position| position.rank == 0)
}

impl LocalAdmission {
    /// An admission of a request with the charges `asked`, of which `paid` were made.
    pub(super) fn new(
        mut paid: Vec<Charge>,
        requested: impl Iterator<Item = Charge>,
        at: Now,
        serial: u64,
    ) -> Self {
        for charge in paid.iter_mut().filter(|charge| is_first_link(charge)) {
            *charge = charge.without_chain();
        }

        let has_fallen_back =
            |first: &Charge| paid.iter().any(|payer| chain_of(payer) == chain_of(first));
        let first_links = requested.filter(is_first_link).filter(has_fallen_back);
        let first_links = first_links.map(|first| Charge { cost: 0, ..first }).collect();
        Self { charges: paid, first_links, at, since: to_epoch_secs(at.calendar()), serial }
    }

    /// An admission that no private counter has: the repeat of a request, or
    /// [arrears](crate::local) from before the node has restarted.
    pub fn uncounted(paid: Vec<Charge>, requested: &[Charge], at: Now) -> Self {
        Self::new(paid, requested.iter().copied(), at, UNCOUNTED)
    }

    /// Notes that its request came in this second, and has waited since.
    pub fn record_requested_at(&mut self, second: u32) {
        self.since = self.since.min(second);
    }

    /// Makes the log charge it to the windows of another second. In the private counters, its units
    /// stay in the windows in which they were admitted.
    pub fn move_to(&mut self, second: u32) {
        self.at.utc = from_epoch_secs(second);
        self.since = second;
        self.serial = UNCOUNTED;
    }

    /// See [`LimitNumbering::renumber`].
    pub fn renumber(&mut self, numbering: &LimitNumbering, since: LimitIdEpoch) {
        numbering.renumber(&mut self.charges, since);
        numbering.renumber(&mut self.first_links, since);
    }

    /// Whether it has no units.
    pub fn is_empty(&self) -> bool {
        self.charges.is_empty()
    }

    /// Whether it has units of the counter of this charge.
    pub fn has_charge_for(&self, charge: &Charge) -> bool {
        self.charges.iter().any(|paid| paid.key == charge.key)
    }

    /// The seconds from its first request to its last.
    pub(super) fn span(&self) -> Span {
        Span::at(self.since).union(Span::at(to_epoch_secs(self.at.calendar())))
    }

    /// Whether it belongs to a calendar window that has not opened at this second. After an outage,
    /// the log's time may be behind that of the answers.
    pub(super) fn is_in_future_window(&self, second: u32) -> bool {
        let admitted = self.span().to;
        let mut windows = self.charges.iter().filter_map(|charge| Window::at(charge, admitted));
        admitted > second && windows.any(|window| window.opens_at > second)
    }

    /// Its charges, and then its first links.
    pub(super) fn all_charges(&self) -> Vec<Charge> {
        [&self.charges[..], &self.first_links].concat()
    }

    /// Moves some charges to an admission of their own.
    pub fn split_off(&mut self, should_move: impl Fn(&Charge) -> bool) -> Self {
        let moved = self.charges.extract_if(.., |charge| should_move(charge)).collect();
        Self {
            since: self.since,
            ..Self::new(moved, self.first_links.iter().copied(), self.at, self.serial)
        }
    }

    /// Splits it into parts that the log can charge by themselves: single counters, and whole
    /// chains.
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
