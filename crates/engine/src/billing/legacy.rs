//! Names the rules that came with data format 7, besides holds themselves and the rules for totals
//! in `billing/totals_store/legacy.rs`.
//!
//! Replicas must stay equal, so a cluster does without these rules while a member may run 0.4.0.
//! Each answer is yes once [holds have begun](Billing::have_holds_begun).

use super::credits::Books;
use super::interface::Billing;

impl Books {
    /// Whether a [grant](crate::billing::credits::Grant) notes when it was used up, and no longer
    /// counts against the maxima.
    #[inline]
    pub(crate) fn retires_used_up_grants(&self) -> bool {
        self.holds.have_begun()
    }

    /// Whether the erasure of a customer removes the name from its balance too.
    #[inline]
    pub(crate) fn erases_names(&self) -> bool {
        self.holds.have_begun()
    }

    /// Whether a balance stays when its last grant is forgotten.
    #[inline]
    pub(crate) fn keeps_empty_balances(&self) -> bool {
        self.holds.have_begun()
    }

    /// Whether one entry of the log tidies only a few balances.
    #[inline]
    pub(crate) fn tidies_in_small_steps(&self) -> bool {
        self.holds.have_begun()
    }

    /// Whether a link that is in debt denies even a cost of 0.
    #[inline]
    pub(crate) fn denies_zero_cost_in_debt(&self) -> bool {
        self.holds.have_begun()
    }

    /// Whether a refund asks the totals for what a balance no longer remembers.
    #[inline]
    pub(crate) fn refunds_by_totals(&self) -> bool {
        self.holds.have_begun()
    }

    /// Whether settled units that no window can count leave a [gap](crate::billing::totals::Gap).
    #[inline]
    pub(crate) fn notes_uncounted_settlements(&self) -> bool {
        self.holds.have_begun()
    }
}

impl Billing {
    /// Whether totals still follow the rules of 0.3.0.
    #[inline]
    pub(crate) fn has_old_rules(&self) -> bool {
        self.totals().has_old_rules()
    }

    /// Whether a late charge goes through [`Billing::charge_late`].
    #[inline]
    pub(crate) fn follows_chains_in_late_charges(&self) -> bool {
        self.totals().follows_chains_in_late_charges()
    }

    /// Whether a session remembers that a denied request was charged its
    /// [past use](crate::charge::ChargeOn::PastUse).
    #[inline]
    pub(crate) fn remembers_past_use_in_sessions(&self) -> bool {
        self.have_holds_begun()
    }

    /// Whether the refund of a revoked request leaves out the links after its last payer.
    #[inline]
    pub(crate) fn revokes_only_reached_links(&self) -> bool {
        self.have_holds_begun()
    }

    /// Whether known customers still get totals when the memory takes no more request ids.
    #[inline]
    pub(crate) fn gives_last_memory_to_money(&self) -> bool {
        self.have_holds_begun()
    }
}
