//! Switches between the billing rules of release 0.4.0 and those of data format 7.
//!
//! All replicas must apply a log entry in the same way, so a cluster keeps the old rules while any
//! member may run 0.4.0. Each new rule has its own predicate, which becomes true once [holds are
//! enabled](Billing::are_holds_enabled). The switches for totals are defined in
//! `billing/totals_store/legacy.rs`.

use super::credits::CreditLedger;
use super::interface::Billing;

impl CreditLedger {
    /// Returns whether a grant records when it was exhausted, and then no longer counts towards the
    /// maximums.
    #[inline]
    pub(crate) fn retires_exhausted_grants(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Returns whether erasing a customer also removes the name from the customer's balance.
    #[inline]
    pub(crate) fn erases_names(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Returns whether a balance remains after its last grant is pruned.
    #[inline]
    pub(crate) fn keeps_empty_balances(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Returns whether each log entry prunes only a few balances.
    #[inline]
    pub(crate) fn prunes_incrementally(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Returns whether a link that is in debt denies even a cost of 0.
    #[inline]
    pub(crate) fn denies_zero_cost_in_debt(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Returns whether a refund consults the totals for what a balance no longer remembers.
    #[inline]
    pub(crate) fn refunds_by_totals(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Returns whether settled units that no window can count leave a
    /// [gap](crate::billing::totals::Gap).
    #[inline]
    pub(crate) fn records_uncounted_settlements(&self) -> bool {
        self.holds.is_enabled()
    }
}

impl Billing {
    /// Returns whether totals still follow the rules of release 0.3.0.
    #[inline]
    pub(crate) fn has_legacy_totals_rules(&self) -> bool {
        self.totals().has_legacy_rules()
    }

    /// Returns whether a late charge goes through [`Billing::charge_late`].
    #[inline]
    pub(crate) fn follows_chains_in_late_charges(&self) -> bool {
        self.totals().follows_chains_in_late_charges()
    }

    /// Returns whether a session remembers that a denied request was charged its [retroactive
    /// cost](crate::charge::ChargeOn::Retroactive).
    #[inline]
    pub(crate) fn records_retroactive_in_sessions(&self) -> bool {
        self.are_holds_enabled()
    }

    /// Returns whether the refund of a revoked request skips the links after the last one that
    /// paid.
    #[inline]
    pub(crate) fn revokes_only_reached_links(&self) -> bool {
        self.are_holds_enabled()
    }

    /// Returns whether known customers still get totals when there is no memory for more
    /// idempotency keys.
    #[inline]
    pub(crate) fn prioritizes_billing_memory(&self) -> bool {
        self.are_holds_enabled()
    }
}
