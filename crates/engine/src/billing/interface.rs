//! [`Billing`], the interface between the [state](crate::state) and billing.
//!
//! Totals, credits and holds must change together, and under the right locks. `Billing` owns all
//! three and coordinates them. It does not know sessions, reservations or commands: the state
//! passes in the table and whatever else an operation needs.
//!
//! Locks are taken in this order: credits, customers, totals.
//!
//! # Payments
//!
//! Applies commands that have [payments](crate::billing::payment), which the table of counters
//! cannot decide by itself. Each command locks only its own customers.
//!
//! For example, a check costs 10, the plan has 3 left and the balance 50. The plan pays 3 and the
//! balance 7. The table gets only plain charges, with the cost divided: here 3 on the plan. A
//! refund of 8 goes backwards: 7 to the balance, and 1 to the plan.
//!
//! See also [chains].
//!
//! [chains]: crate::chain

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::DerefMut;

use crate::chain::{Payers, are_linked};
use crate::charge::{Amend, CHARGES_MAX, ChainPosition, Charge, LimitId};
use crate::decision::{Decision, Reading, Refusal, Verdict};
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::key::{Key, Seed};
use crate::kinds::{CounterStorage, finite};
use crate::metered::{MemorySize, Metered, MeteredGuard, lock};
use crate::quota::Kind;
use crate::shares::QuotaShareHolder;
use crate::table::{DecisionClock, Pinned};
use crate::time::{Nanos, Now, WindowTime};

use super::adjustment::LimitAdjustment;
use super::credits::{Balance, CreditLedger, Credits, SavedCredits};
use super::holds::{CustomerId, SavedHolds};
use super::payment::{
    AllocationPurpose, CostAllocation, Payments, SplitChain, Statement, customer_of, has_payment,
    refund_groups,
};
use super::totals::{
    ApiMemory, Customer, Gap, GapCause, GapScope, SavedTotals, SeriesId, Span, TotalsEvent,
    TotalsPosting, Window, to_epoch_secs,
};
use super::totals_store::{Totals, saturating_signed};

/// The largest percentage that is kept free for grants.
const GRANTS_RESERVE_PERCENT: u64 = 10;

/// The billing state of one instance: its prepaid credits, holds and usage totals.
pub struct Billing {
    // Boxed, so that the lock shares no cache line with what checks read.
    credits: Box<Metered<Credits>>,
    /// The balances of `credits`, and the holds. They are locked by customer.
    ledger: Arc<CreditLedger>,
    totals: Totals,
}

// Construction and queries.
impl Billing {
    pub(crate) fn new(seed: &Seed) -> Self {
        let credits = Credits::new(seed, SavedCredits::default());
        Self {
            ledger: credits.ledger(),
            credits: Box::new(Metered::new(credits)),
            totals: Totals::new(),
        }
    }

    /// What the limits that keep totals were charged.
    #[inline]
    pub(crate) fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Locks the prepaid balances for orders. A cluster changes them only as it applies its log.
    pub(crate) fn credits(&self) -> impl DerefMut<Target = Credits> {
        lock(&self.credits)
    }

    /// Whether reservations make [holds](crate::billing::holds). In a cluster they begin once all
    /// members know them, together with all else that data format 7 stores.
    #[inline]
    pub(crate) fn are_holds_enabled(&self) -> bool {
        self.ledger.holds.is_enabled()
    }

    /// Sets [`Billing::are_holds_enabled`]. All nodes of a cluster must do that at the same entry.
    pub(crate) fn set_holds_enabled(&self, is_enabled: bool) {
        self.ledger.holds.set_enabled(is_enabled);
        self.totals.set_format_7(is_enabled);
    }

    /// Whether any limit has totals, or had some.
    #[inline(always)]
    pub(crate) fn are_totals_in_use(&self) -> bool {
        self.totals.is_in_use()
    }

    /// Whether the current policy keeps totals for a limit.
    #[inline]
    pub(crate) fn keeps_totals(&self, limit: LimitId) -> bool {
        self.totals.series_of(limit).is_some()
    }

    pub(crate) fn balance_count(&self) -> u64 {
        lock(&self.credits).customers().values().sum()
    }

    /// What open holds would take from a link that a new request could otherwise have.
    pub(crate) fn held(&self, link: &Charge, pinned: &Pinned<'_>, now: Now) -> u64 {
        if self.totals.series_of(link.limit).is_none() {
            return 0;
        }
        let customer = customer_of(link, &self.totals);
        self.payments_for(customer, pinned).held(now).for_key(link.key, now)
    }

    /// The statement of a balance, if its key has had a [grant](crate::billing::credits::Grant).
    pub(crate) fn statement(
        &self,
        series: SeriesId,
        key: Key,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Option<Statement> {
        self.payments_for(CustomerId::new(series, key), pinned).statement(key, now)
    }
}

// Checks and reservations.
impl Billing {
    /// Adds the billed units of a decided check to the totals.
    #[inline(always)]
    pub(crate) fn record_check(
        &self,
        charges: &[Charge],
        readings: &[Reading],
        decision: &Decision,
        growth_budget: &GrowthBudget,
    ) {
        if self.totals.is_in_use() {
            self.totals.post_check(charges, readings, decision, growth_budget);
        }
    }

    /// Decides a check without an id.
    #[inline(never)]
    pub(crate) fn check_payments<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        decision_clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
        growth_budget: &GrowthBudget,
    ) -> Result<Decision, Refusal> {
        let mut payments = self.payments(pinned, growth_budget);
        payments.lock_payers(charges);
        // Read the clock under the lock, so that no earlier owner of the lock had a later time.
        let checked =
            payments.decide(charges, AllocationPurpose::Check, decision_clock.refresh(), readings);
        if let Ok(decision) = &checked {
            self.totals.post_check(charges, readings, decision, growth_budget);
        }
        checked
    }

    /// Previews a check with payments. `peek_plain` previews the plain charges that result from
    /// dividing its costs, and runs with no customer locked.
    pub(crate) fn peek_payments(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
        readings: &mut Vec<Reading>,
        peek_plain: impl FnOnce(&[Charge], &mut Vec<Reading>) -> Result<Decision, Refusal>,
    ) -> Result<Decision, Refusal> {
        let mut cost_allocation = CostAllocation::default();
        let mut payments = self.payments(pinned, &GrowthBudget::NONE);
        payments.lock_payers(charges);
        payments.allocate(charges, AllocationPurpose::Peek, now, &mut cost_allocation)?;
        // The other limits may need the registry, whose lock comes first.
        drop(payments);

        let mut decision = peek_plain(&cost_allocation.plain, readings)?;
        cost_allocation.expand_readings(charges, readings);
        cost_allocation.choose_binding(&mut decision, charges, readings);
        Ok(decision)
    }

    /// The charges that the table would get for a check now, at the same indexes.
    pub(crate) fn plain_charges<'c>(
        &self,
        charges: &'c [Charge],
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Cow<'c, [Charge]> {
        if !has_payment(charges) {
            return Cow::Borrowed(charges);
        }
        let mut payments = self.payments(pinned, &GrowthBudget::NONE);
        payments.lock_payers(charges);
        // Callers only look ahead. If the cost cannot be divided, the check itself reports the
        // refusal when it is applied.
        payments.plain_charges(charges, now).map_or(Cow::Borrowed(charges), Cow::Owned)
    }

    /// Notes that a command was refused. Its request may still pass, and no total has its units.
    #[cold]
    pub(crate) fn record_refusal(
        &self,
        charges: &[Charge],
        refusal: Refusal,
        is_amendment: bool,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let Refusal::TableFull { limit: full_limit, .. } = refusal else { return };
        let second = to_epoch_secs(now.calendar());
        let gap = Gap { cause: GapCause::NoCapacity, span: Span::at(second) };
        // A key without a counter is likely to be made up, and gets no total for its gap.
        let growth_budget =
            if growth_budget.is_for_account { growth_budget } else { &GrowthBudget::NONE };

        for charge in
            charges.iter().filter(|charge| full_limit.is_none_or(|full| full == charge.limit))
        {
            let was_served = is_amendment || charge.on.is_retroactive() && charge.cost > 0;
            if self.totals.is_strict(charge) && !was_served {
                // The request is denied, so nothing is missing.
                continue;
            }
            let scope = GapScope::for_charge(charge, second);
            if self.totals.series_of(charge.limit).is_some()
                && (scope.total.is_some() || self.totals.marks_whole_limits())
            {
                self.totals.record_gap(scope, gap, now, growth_budget);
            }
        }
    }

    /// Moves the charges of a reservation to the current windows of their totals.
    #[inline]
    pub(crate) fn in_current_windows<'c>(
        &self,
        charges: &'c [Charge],
        now: Now,
    ) -> Cow<'c, [Charge]> {
        self.totals.in_current_windows(charges, now)
    }

    /// Adds the changes from a step of a reservation to the totals, if its `verdict` bills them.
    #[inline]
    pub(crate) fn settle(
        &self,
        changes: impl Iterator<Item = (Charge, i64)>,
        verdict: Verdict,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let billed = changes.filter(|(charge, _)| self.totals.bills(charge, verdict));
        self.totals.post_reserved(billed, now, growth_budget);
    }

    /// Adds the changes from expired reservations to the totals.
    pub(crate) fn settle_expired(&self, changes: impl Iterator<Item = (Charge, i64)>, now: Now) {
        self.totals.post_reserved(changes, now, &GrowthBudget::NONE);
    }

    /// Begins the payments of one command. No customer is locked yet.
    #[inline]
    pub(crate) fn payments<'a>(
        &'a self,
        pinned: &'a Pinned<'a>,
        growth_budget: &GrowthBudget,
    ) -> Payments<'a> {
        Payments::new(pinned, &self.ledger, &self.totals, growth_budget)
    }

    /// Locks one customer for reading.
    fn payments_for<'a>(&'a self, customer: CustomerId, pinned: &'a Pinned<'a>) -> Payments<'a> {
        let mut payments = self.payments(pinned, &GrowthBudget::NONE);
        payments.lock(core::iter::once(customer));
        payments
    }
}

/// The table and the allowance for one amendment, and the buffers for its results.
pub(crate) struct AmendContext<'a> {
    pub(crate) pinned: &'a Pinned<'a>,
    pub(crate) growth_budget: &'a GrowthBudget,
    pub(crate) readings: &'a mut Vec<Reading>,
    pub(crate) adjusted: &'a mut Vec<LimitAdjustment>,
}

// Reports, adjustments, refunds and late charges.
impl Billing {
    /// Adds the amendment of a plain charge to its total. `skipped` returns how far wall time has
    /// skipped since the charge of a refund.
    #[inline]
    pub(crate) fn record_amendment(
        &self,
        charge: &Charge,
        amend: Amend,
        skipped: impl FnOnce() -> Nanos,
        now: Now,
        growth_budget: &GrowthBudget,
    ) -> Option<TotalsPosting> {
        let total = if self.totals.is_in_use() {
            self.totals.post_amendment(charge, amend, skipped(), now, growth_budget)
        } else {
            None
        };
        self.totals.record_refund(charge, total);
        total
    }

    /// Returns the groups of charges to refund when an allowed check is revoked.
    pub(crate) fn refunds_for_revocation(
        &self,
        charges: &[Charge],
        payers: Payers,
    ) -> Vec<Vec<Charge>> {
        let mut reached = charges.to_vec();
        if self.revokes_only_reached_links() {
            reached.retain(|charge| !payers.ends_before(charge));
        }
        let mut groups = refund_groups(&reached);
        groups.retain(|paid| payers.may_have_paid(&paid[0]) == Some(true));
        groups
    }

    /// Performs a report, an adjustment or a refund. Returns how many limits it has changed.
    ///
    /// `skipped` returns how far wall time has skipped since the charge of a refund. `amend_plain`
    /// amends the charges that are not payments, and runs with the customers locked.
    #[inline(never)]
    pub(crate) fn amend_payments(
        &self,
        charges: &[Charge],
        amend: Amend,
        now: Now,
        context: &mut AmendContext<'_>,
        skipped: impl Fn() -> Nanos,
        amend_plain: impl FnOnce(&[Charge], &mut AmendContext<'_>) -> Result<usize, Refusal>,
    ) -> Result<usize, Refusal> {
        if charges.len() > CHARGES_MAX {
            return Err(Refusal::TooManyCharges { found: charges.len() });
        }
        let (payment_charges, others): (Vec<Charge>, Vec<Charge>) =
            charges.iter().partition(|charge| charge.is_payment());
        let mut payments = self.payments(context.pinned, context.growth_budget);
        payments.lock_payers(charges);

        // Each group is the links of one chain, which are amended together.
        let chains = refund_groups(&payment_charges);
        let has_debtor =
            |links: &Vec<Charge>| links.iter().any(|link| payments.can_have_debt(link));
        // Added units may become debt, so each chain needs a link that can be overdrawn. A blocked
        // link cannot, nor can the balance of a customer who was never granted credits.
        if matches!(amend, Amend::Add(1..)) && !chains.iter().all(has_debtor) {
            return Err(Refusal::NoGrant);
        }

        for links in chains.iter().filter(|_| amend == Amend::AddCost) {
            payments.ensure_counters(&SplitChain::current(links, now), links[0].cost, now)?;
        }

        // The other charges go first, because only they can be refused.
        let mut changed = amend_plain(&others, context)?;

        for links in chains {
            let limit_adjustment = self.amend_chain(links, amend, skipped(), now, &mut payments);
            changed += limit_adjustment.len();
            if amend.is_adjustment() {
                context.adjusted.extend(limit_adjustment);
            }
        }

        // An amendment has a reading for each counter.
        let mut other_readings = core::mem::take(context.readings).into_iter();
        for charge in charges {
            if !matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring) {
                continue;
            }
            let reading = if charge.is_payment() {
                // The amendment is done, so it cannot be refused if a link is unreadable.
                payments.read_with_holds(charge, now).ok()
            } else {
                other_readings.next()
            };
            if let Some(reading) = reading {
                context.readings.push(reading);
            }
        }
        Ok(changed)
    }

    /// Amends one [split chain](crate::billing::payment). Returns an entry for each link that has
    /// changed, or for all links if none has.
    fn amend_chain(
        &self,
        links: Vec<Charge>,
        amend: Amend,
        skipped: Nanos,
        now: Now,
        payments: &mut Payments<'_>,
    ) -> Vec<LimitAdjustment> {
        let by_link =
            links.iter().filter_map(|link| self.totals.amendment_delta(link, amend, skipped, now));
        // The links are amended in one window. `None` sorts first, so a link that finds the window
        // wins over one that does not, and a later window over an earlier one.
        let Some(added) = by_link.max_by_key(|added| added.window) else { return Vec::new() };
        let before: Vec<_> = links.iter().map(|link| payments.read(link, now)).collect();

        let chain = SplitChain::new(&links, added.window);
        let units = added.units.unsigned_abs();
        let changes = if added.units < 0 {
            payments.refund(&chain, units, now)
        } else if amend == Amend::AddCost {
            payments.book_served(&chain, units, now)
        } else {
            payments.book(&chain, units, now)
        };

        for (link, change) in chain.links.iter().zip(&changes) {
            self.totals.record_refund(link, change.posting);
        }
        if let [_, middle, _] = changes[..] {
            self.totals.record_next_link_refund(&chain.links[0], middle.posting);
        }

        let has_changed = changes.iter().any(|change| change.units != 0);
        let held = payments.held(now);
        let mut limit_adjustment = Vec::new();
        for ((link, before), change) in chain.links.iter().zip(before).zip(changes) {
            let after = payments.read(link, now);
            if let Ok(before) = before
                && let Ok(mut after) = after
                && (change.units != 0 || !has_changed)
            {
                let used_change =
                    saturating_signed(after.used()) - saturating_signed(before.used());
                after.count_as_used(held.for_key(link.key, now));
                let posting = change.posting.filter(|_| self.totals.is_listed(link.limit));
                limit_adjustment.push(LimitAdjustment {
                    key: link.key.short(),
                    used_delta: used_change,
                    remaining: after.remaining(),
                    posting,
                });
            }
        }
        limit_adjustment
    }

    /// Charges what a node has admitted by itself. A later link of a chain pays only what still
    /// fits it. The rest goes to the totals of the first link, which comes with a cost of 0.
    #[inline(never)]
    pub(crate) fn charge_late(
        &self,
        charges: &[Charge],
        admitted: WindowTime,
        now: Now,
        context: &mut AmendContext<'_>,
    ) -> Result<usize, Refusal> {
        let pinned = context.pinned;
        let mut billed = charges.to_vec();
        for charge in &mut billed {
            let Some(ChainPosition { chain, rank, .. }) = charge.on.chain_position() else {
                continue;
            };
            let is_later_link = |other: &&Charge| {
                other
                    .on
                    .chain_position()
                    .is_some_and(|position| position.chain == chain && position.rank > 0)
            };

            let mut excess = 0;
            for payer in charges.iter().filter(is_later_link) {
                let left = self.remaining_for(payer, admitted, pinned, now)?;
                let beyond = payer.cost.saturating_sub(left);
                if charge.on.split_chain().is_none() {
                    // The payers are the windows of one link.
                    excess = beyond.max(excess);
                } else if rank == 0 || payer.on == charge.on {
                    excess = beyond.saturating_add(excess);
                }
                if rank == 0 && Window::resolved_for(charge).is_none() {
                    // A quota of 0 has no windows of its own.
                    charge.quota = payer.quota;
                }
            }

            charge.cost = if rank == 0 { excess } else { charge.cost.saturating_sub(excess) };
        }

        // A counter takes the units only while their window runs. The totals take them in any case.
        let second = to_epoch_secs(admitted.calendar);
        let mut counted = Vec::new();
        for charge in &billed {
            if charge.on.chain_position().is_none_or(|position| position.rank > 0) {
                let cost = if is_window_current(charge, admitted, now) { charge.cost } else { 0 };
                let used = pinned.read(charge, now).ok().and_then(|fill| fill.used());
                let unreturned =
                    used.map_or(0, |used| self.totals.unapplied_refunds(charge, second, used));
                counted.push(Charge { cost: cost.saturating_sub(unreturned), ..*charge });
            }
        }
        let amend = Amend::Late(admitted);
        let (counters, _) =
            pinned.amend(&counted, amend, &mut DecisionClock::at(now), context.readings)?;

        let growth_budget = GrowthBudget { may_be_for_account: true, ..*context.growth_budget };
        if self.totals.is_in_use() {
            for charge in &billed {
                self.totals.post_amendment(charge, amend, Nanos::ZERO, now, &growth_budget);
            }
            self.totals.record_early_refund_gaps(&billed, second, now, &growth_budget);
        }
        Ok(counters)
    }

    /// What is left of a charge's quota in the window of its admission.
    fn remaining_for(
        &self,
        charge: &Charge,
        admitted: WindowTime,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<u64, Refusal> {
        if finite(charge.quota.limit()).is_none() {
            return Ok(u64::MAX);
        }
        if is_window_current(charge, admitted, now) {
            return Ok(charge.quota.remaining(pinned.read(charge, now)?));
        }
        Ok(self.totals.remaining_at(charge, to_epoch_secs(admitted.calendar), now))
    }
}

// Notes, shareholders and periodic maintenance.
impl Billing {
    /// Applies the encoded notes of a command, up to the first that is not valid.
    #[inline(never)]
    pub(crate) fn apply_events(
        &self,
        mut events: &[u8],
        now: Now,
        growth_budget: &mut GrowthBudget,
    ) {
        while let Some(event) = TotalsEvent::decode(&mut events) {
            self.totals.apply_event(event, now, growth_budget);
            if let TotalsEvent::Erase(key) = event
                && self.ledger.erases_names()
            {
                lock(&self.credits).erase(key, to_epoch_secs(now.calendar()));
            }
        }
    }

    /// Adds the charges that a shareholder has flushed to the totals.
    pub(crate) fn record_flush(&self, charges: &[Charge], now: Now, growth_budget: &GrowthBudget) {
        self.totals.post_flushed(charges, now, growth_budget);
    }

    /// Records gaps for the charges that a written-off shareholder may not have flushed.
    pub(crate) fn record_write_off(
        &self,
        lost: &QuotaShareHolder,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        self.totals.record_write_off(lost, now, growth_budget);
    }

    /// Tracks the time spans for which shareholders may have unflushed charges.
    #[inline]
    pub(crate) fn sync_share_holders(&self, share_holders: &[QuotaShareHolder], now: Now) {
        if self.totals.is_in_use() {
            self.totals.sync_share_holders(share_holders, now);
        }
    }

    /// Advances the totals to `now`, and removes some expired ones. `is_held` returns whether a key
    /// is a link of an open hold.
    #[inline]
    pub(crate) fn maintain_totals(&self, now: Now, is_held: &dyn Fn(Key) -> bool) {
        if self.totals.is_in_use() {
            self.totals.advance_to(now, is_held);
        }
    }

    /// Processes some of the grants that are due. Returns whether more remain.
    #[inline]
    pub(crate) fn maintain_credits(&self, now: Now) -> bool {
        self.credits.bytes() > 0 && lock(&self.credits).prune(to_epoch_secs(now.calendar()))
    }
}

/// The memory that the rest of the state must leave free for billing, in bytes.
pub(crate) struct MemoryClaim {
    /// The whole claim, for totals and grants. It includes `unused_reserves`.
    pub(crate) bytes: u64,
    /// The unused part of the APIs' reserves for totals.
    pub(crate) unused_reserves: u64,
    /// The size of all totals below which every strict limit has memory for more.
    pub(crate) ample_totals: u64,
}

// Memory use and admission.
impl Billing {
    /// Returns the memory of credits and totals, without taking a lock.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.credits.bytes() + self.totals.bytes()
    }

    #[inline]
    pub(crate) fn totals_bytes(&self) -> u64 {
        self.totals.bytes()
    }

    /// Computes the claim for a state of at most `max` bytes. `publish` runs with the head of the
    /// totals locked, so that an older claim cannot overwrite a newer one.
    pub(crate) fn compute_claim(&self, max_bytes: u64, publish: impl FnOnce(MemoryClaim)) {
        let growth_budget = GrowthBudget { max_bytes, ..GrowthBudget::default() };
        let head = self.totals.lock_head();
        let apis = head.memory_by_api(&growth_budget);
        let unused = apis.values().map(|memory| memory.reserve.saturating_sub(memory.used)).sum();

        let balances_max = self.credits.bytes() / (Balance::BYTES + Balance::GRANT_BYTES);
        let for_grants = (balances_max * Balance::GRANT_BYTES)
            .min(growth_budget.percent_of_max(GRANTS_RESERVE_PERCENT));
        // Each API's capacity includes the memory that none has taken yet.
        let free = ApiMemory::total_capacity(&growth_budget)
            .saturating_sub(self.totals.bytes())
            .max(unused);
        let for_totals = apis.values().map(ApiMemory::billing_reserve).sum::<u64>().min(free);

        let mut ample = u64::MAX;
        if !apis.is_empty() {
            let strict = self.totals.strict_series().filter_map(|id| head.series.get(&id));
            for memory in strict.filter_map(|series| apis.get(&*series.api)) {
                let left = memory
                    .unknown_customer_threshold(TotalsHeadroom::Any)
                    .saturating_sub(memory.used);
                // The other half is for commands that pass between two looks at the memory.
                ample = ample.min(self.totals.bytes() + left / 2);
            }
        }
        publish(MemoryClaim {
            bytes: for_totals + for_grants,
            unused_reserves: unused,
            ample_totals: ample,
        });
    }

    /// Whether a charge must be refused if there is no memory for its total.
    #[inline]
    pub(crate) fn is_strict(&self, charge: &Charge) -> bool {
        self.totals.is_strict(charge)
    }

    /// Whether any link in the chain of a charge has a total for the current window.
    pub(crate) fn has_current_total(&self, charge: &Charge, charges: &[Charge], now: Now) -> bool {
        let second = to_epoch_secs(now.calendar());
        chain_of(charge, charges).any(|link| self.totals.has_total_at(link, second))
    }

    /// Whether any link in the chain of a charge has totals or a balance.
    pub(crate) fn knows_customer(&self, charge: &Charge, charges: &[Charge]) -> bool {
        chain_of(charge, charges).any(|link| {
            self.totals.has_totals(link.key)
                || link.is_prepaid() && self.credits().balance(link.key).is_some()
        })
    }

    /// Returns the bytes of a new total for a charge. `pending_bytes` were admitted but are not in
    /// use yet. `is_known` returns whether the charge may use the memory for known customers.
    ///
    /// # Errors
    /// There is no memory for the total.
    pub(crate) fn admit_total(
        &self,
        charge: &Charge,
        growth_budget: &GrowthBudget,
        pending_bytes: u64,
        is_known: impl FnOnce() -> bool,
    ) -> Result<u64, Refusal> {
        let Some(mut memory) = self.totals.api_memory(charge.limit, growth_budget) else {
            return Ok(0);
        };
        let needed = if is_known() {
            TotalsHeadroom::Known
        } else {
            // Commands that were admitted, and are not applied yet, may be those of strangers too.
            memory.used += pending_bytes;
            TotalsHeadroom::Any
        };
        if memory.headroom(growth_budget.totals) > needed {
            return Err(Refusal::TableFull { limit: Some(charge.limit), keys_max: 0 });
        }

        let first = Customer::bytes_with(1);
        Ok(if self.totals.has_totals(charge.key) { Customer::growth_max(first) } else { first })
    }
}

// Hashes, snapshots and restores.
impl Billing {
    /// Copies the billing state for [`SavedBilling::hash`], locking one part at a time.
    pub(crate) fn begin_hash(&self) -> SavedBilling {
        let totals = self.totals.snapshot();
        let credits = lock(&self.credits).balances();
        let (holds, _) = self.ledger.holds.lock_all();
        SavedBilling { totals, credits, holds }
    }

    /// Begins a snapshot. Orders and payments block until it is finished or dropped.
    pub(crate) fn begin_snapshot(&self) -> PendingSnapshot<'_, impl Sized> {
        let locked_credits = lock(&self.credits);
        let (holds, locked_customers) = self.ledger.holds.lock_all();
        let credits = locked_credits.balances();
        PendingSnapshot {
            totals: &self.totals,
            credits,
            holds,
            _locked_customers: locked_customers,
            _locked_credits: locked_credits,
        }
    }

    /// Replaces the totals. This is the first step of a restore, before the table is replaced.
    pub(crate) fn restore_totals(&self, totals: SavedTotals) {
        self.totals.restore(totals);
    }

    /// Replaces the credits and holds. This is the second step of a restore, after the reservations
    /// are replaced. Returns the old credits, so that the caller chooses when to free them.
    pub(crate) fn restore_balances(
        &self,
        RestoredBalances { credits, holds }: RestoredBalances,
    ) -> Credits {
        let old_credits = lock(&self.credits).replace(credits);
        self.ledger.holds.restore(holds);
        old_credits
    }
}

/// A copy of the billing state. It shares its pages with the live state until those change.
pub(crate) struct SavedBilling {
    pub(crate) totals: SavedTotals,
    pub(crate) credits: SavedCredits,
    pub(crate) holds: SavedHolds,
}

impl SavedBilling {
    pub(crate) fn hash(&self) -> u64 {
        self.totals.hash() ^ self.credits.hash() ^ self.holds.hash()
    }
}

/// A snapshot that has the credits and holds, and keeps them locked until it has the totals too.
pub(crate) struct PendingSnapshot<'b, Customers> {
    totals: &'b Totals,
    credits: SavedCredits,
    holds: SavedHolds,
    _locked_customers: Customers,
    _locked_credits: MeteredGuard<'b, Credits>,
}

impl<Customers> PendingSnapshot<'_, Customers> {
    /// Copies the totals, and releases the locks.
    pub(crate) fn finish(self) -> SavedBilling {
        SavedBilling { totals: self.totals.snapshot(), credits: self.credits, holds: self.holds }
    }
}

/// The credits and holds of a snapshot, ready for [`Billing::restore_balances`]. Indexing the
/// credits is slow, so it happens here, before any lock is taken.
pub(crate) struct RestoredBalances {
    credits: Credits,
    holds: SavedHolds,
}

impl RestoredBalances {
    pub(crate) fn new(seed: &Seed, credits: SavedCredits, holds: SavedHolds) -> Self {
        Self { credits: Credits::new(seed, credits), holds }
    }
}

impl MemorySize for Credits {
    fn memory_size(&self) -> u64 {
        self.bytes()
    }
}

/// Whether a reset or a SET can only mean a balance. One that has other limits too leaves the
/// balance out.
pub(crate) fn are_balances(charges: &[Charge]) -> bool {
    charges.iter().any(|charge| charge.quota.kind() == Kind::Prepaid)
        && charges.iter().all(|charge| charge.quota.storage() == CounterStorage::None)
}

/// A charge, and the other links of its chain.
fn chain_of<'c>(charge: &'c Charge, charges: &'c [Charge]) -> impl Iterator<Item = &'c Charge> {
    charges.iter().filter(move |other| other.key == charge.key || are_linked(other, charge))
}

/// Whether the window in which a charge was admitted is still the current one.
fn is_window_current(charge: &Charge, admitted: WindowTime, now: Now) -> bool {
    let knows_window = Window::resolved_for(charge).is_none()
        || Window::charged_at(charge, to_epoch_secs(admitted.calendar)).is_some();
    knows_window && charge.quota.window_at(admitted) == charge.quota.window_at(now.into())
}
