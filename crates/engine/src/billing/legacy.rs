//! Names the rules that came with data format 7, besides holds themselves and the rules for totals
//! in `billing/totals_store/legacy.rs`.
//!
//! Replicas must stay equal, so a cluster does without these rules while a member may run 0.4.0.
//! Each answer is yes once [holds have begun](Billing::are_holds_enabled).

use super::credits::CreditLedger;
use super::interface::Billing;

impl CreditLedger {
    /// Whether a [grant](crate::billing::credits::Grant) notes when it was used up, and no longer
    /// counts against the maxima.
    #[inline]
    pub(crate) fn retires_exhausted_grants(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Whether the erasure of a customer removes the name from its balance too.
    #[inline]
    pub(crate) fn erases_names(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Whether a balance stays when its last grant is forgotten.
    #[inline]
    pub(crate) fn keeps_empty_balances(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Whether one entry of the log tidies only a few balances.
    #[inline]
    pub(crate) fn prunes_incrementally(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Whether a link that is in debt denies even a cost of 0.
    #[inline]
    pub(crate) fn denies_zero_cost_in_debt(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Whether a refund asks the totals for what a balance no longer remembers.
    #[inline]
    pub(crate) fn refunds_by_totals(&self) -> bool {
        self.holds.is_enabled()
    }

    /// Whether settled units that no window can count leave a [gap](crate::billing::totals::Gap).
    #[inline]
    pub(crate) fn records_uncounted_settlements(&self) -> bool {
        self.holds.is_enabled()
    }
}

impl Billing {
    /// Whether totals still follow the rules of 0.3.0.
    #[inline]
    pub(crate) fn has_old_rules(&self) -> bool {
        self.totals().has_legacy_rules()
    }

    /// Whether a late charge goes through [`Billing::charge_late`].
    #[inline]
    pub(crate) fn follows_chains_in_late_charges(&self) -> bool {
        self.totals().follows_chains_in_late_charges()
    }

    /// Whether a session remembers that a denied request was charged its
    /// [past use](crate::charge::ChargeOn::Retroactive).
    #[inline]
    pub(crate) fn records_retroactive_in_sessions(&self) -> bool {
        self.are_holds_enabled()
    }

    /// Whether the refund of a revoked request leaves out the links after its last payer.
    #[inline]
    pub(crate) fn revokes_only_reached_links(&self) -> bool {
        self.are_holds_enabled()
    }

    /// Whether known customers still get totals when the memory takes no more request ids.
    #[inline]
    pub(crate) fn prioritizes_billing_memory(&self) -> bool {
        self.are_holds_enabled()
    }
}
