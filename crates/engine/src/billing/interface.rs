//! The interface between the [state](crate::state) and billing.
//!
//! Totals, credits and holds must change together, and under the right locks. [`Billing`] owns all
//! three and coordinates them. It knows nothing about sessions, reservations or commands: the state
//! passes in the table and whatever else an operation needs.
//!
//! The lock order is credits, customers, totals.
//!
//! # Payments
//!
//! The counter table cannot decide a command with [payments](crate::billing::payment) on its own,
//! so such a command goes through `Billing`, and locks only its own customers. For example, a check
//! costs 10, the plan has 3 units left, and the balance has 50. The plan pays 3 and the balance 7,
//! and the table sees only a plain charge of 3 on the plan. A refund of 8 goes in reverse: 7 to the
//! balance, and 1 to the plan.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::DerefMut;

use crate::chain::{Payers, are_linked};
use crate::charge::{Amend, CHARGES_MAX, ChainPosition, Charge};
use crate::decision::{Decision, Reading, Refusal, Verdict};
use crate::growth_budget::GrowthBudget;
use crate::key::{Key, Seed};
use crate::kinds::{CounterStorage, finite};
use crate::metered::{MemorySize, Metered, MeteredGuard, lock};
use crate::quota::Kind;
use crate::rules::{self, SharedRulesVersion};
use crate::shares::QuotaShareHolder;
use crate::table::{DecisionClock, Pinned};
use crate::time::{Nanos, Now, WindowTime};

use super::adjustment::LimitAdjustment;
use super::command::BillingCommand;
use super::credits::{CreditLedger, Credits, SavedCredits};
use super::holds::{CustomerId, SavedHolds};
use super::payment::{
    AllocationPurpose, CostAllocation, Payments, SplitChain, Statement, customer_of, has_payment,
    is_skipped_link, mark_as_correction, refund_groups, split_chains,
};
use super::totals::{
    Gap, GapCause, GapScope, SavedTotals, SeriesId, Span, TotalsEvent, TotalsPosting, Window,
    to_epoch_secs,
};
use super::totals_store::{Totals, TotalsWriter, saturating_signed};

/// The replicated billing state: usage totals, prepaid balances and holds.
pub struct Billing {
    /// Boxed, so that the lock shares no cache line with the fields that checks read.
    credits: Box<Metered<Credits>>,
    /// The balances of `credits`, and the holds. Payments use the ledger without locking `credits`.
    ledger: Arc<CreditLedger>,
    totals: TotalsWriter,
}

/// Construction and queries.
impl Billing {
    pub(crate) fn new(seed: &Seed, version: &SharedRulesVersion) -> Self {
        let credits = Credits::new(seed, SavedCredits::default(), version.clone());
        Self {
            ledger: credits.ledger(),
            credits: Box::new(Metered::new(credits)),
            totals: TotalsWriter::new(version.clone()),
        }
    }

    #[inline]
    pub(crate) fn totals(&self) -> &Totals {
        &self.totals
    }

    #[cfg(test)]
    pub(crate) fn totals_writer(&self) -> &TotalsWriter {
        &self.totals
    }

    /// Locks the credits for grants and revocations. In a cluster, only applying the log may change
    /// them.
    pub(crate) fn credits(&self) -> impl DerefMut<Target = Credits> {
        lock(&self.credits)
    }

    pub(crate) fn balance_count(&self) -> u64 {
        lock(&self.credits).customers().values().sum()
    }

    /// Returns the units of `link` that open holds withhold from a new request.
    pub(crate) fn held(&self, link: &Charge, pinned: &Pinned<'_>, now: Now) -> u64 {
        if self.totals.series_of(link.limit).is_none() {
            return 0;
        }
        let customer = customer_of(link, &self.totals);
        self.payments_for(customer, pinned).held(now).for_key(link.key, now)
    }

    /// Returns `None` if the customer has no balance.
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

/// Checks and reservations.
impl Billing {
    /// Adds the units that a check has charged to the totals.
    #[inline]
    pub(crate) fn record_check(
        &self,
        charges: &[Charge],
        readings: &[Reading],
        verdict: Verdict,
        now: &Now,
        growth_budget: &GrowthBudget,
    ) {
        if self.totals.is_in_use() {
            self.totals.post_check(charges, readings, verdict, *now, growth_budget);
        }
    }

    /// Decides and books a check that has payments.
    #[inline(never)]
    pub(crate) fn check_payments<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
        growth_budget: &GrowthBudget,
    ) -> Result<Decision, Refusal> {
        let mut payments = self.payments(pinned, growth_budget);
        payments.lock_payers(charges);
        // Read the clock under the lock, so that no previous holder of the lock saw a later time.
        let checked = payments.decide(charges, AllocationPurpose::Check, clock.refresh(), readings);
        if let Ok(decision) = &checked {
            self.totals.post_check(
                charges,
                readings,
                decision.verdict,
                decision.now,
                growth_budget,
            );
        }
        checked
    }

    /// Decides like [`Self::check_payments`], but charges nothing. `peek_plain` decides the plain
    /// charges, and runs with no customer locked.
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
        // The other limits may need the registry, which comes first in the lock order.
        drop(payments);

        let mut decision = peek_plain(&cost_allocation.plain, readings)?;
        cost_allocation.expand_readings(charges, readings);
        cost_allocation.choose_binding(&mut decision, charges, readings);
        Ok(decision)
    }

    /// Returns the charges that the counter table would see for this check, at the same positions.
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
        // Callers only look ahead. If allocation fails, the check itself reports the refusal when
        // it is applied.
        payments.plain_charges(charges, now).map_or(Cow::Borrowed(charges), Cow::Owned)
    }

    /// Records a gap in the totals of a request that was refused for lack of memory, but may have
    /// been served.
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
        // A key that has no counter is probably bogus, so no total is created for its gap.
        let growth_budget =
            if growth_budget.is_for_account { growth_budget } else { &GrowthBudget::NONE };

        for charge in
            charges.iter().filter(|charge| full_limit.is_none_or(|full| full == charge.limit))
        {
            let was_served = is_amendment || charge.on.is_retroactive() && charge.cost > 0;
            if self.totals.is_strict(charge) && !was_served {
                // The request is denied, so no units are missing.
                continue;
            }
            let scope = GapScope::for_charge(charge, second);
            if self.totals.series_of(charge.limit).is_some()
                && (scope.total.is_some() || self.totals.rules_version() < rules::GAPS)
            {
                self.totals.record_gap(scope, gap, now, growth_budget);
            }
        }
    }

    /// Adds the changes from a reservation step to the totals, if they are billed under `verdict`.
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

    /// Begins one command's payments. No customer is locked yet.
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

/// The table and the growth budget for one amendment, and the buffers for its results.
pub(crate) struct AmendContext<'a> {
    pub(crate) pinned: &'a Pinned<'a>,
    pub(crate) growth_budget: &'a GrowthBudget,
    pub(crate) readings: &'a mut Vec<Reading>,
    pub(crate) adjusted: &'a mut Vec<LimitAdjustment>,
}

/// Reports, adjustments, refunds and late charges.
impl Billing {
    /// Adds the amendment of a plain charge to its total. For a refund, `wall_time_stepped` returns
    /// how far wall time has stepped forward since the charge.
    #[inline]
    pub(crate) fn record_amendment(
        &self,
        charge: &Charge,
        amend: Amend,
        wall_time_stepped: impl FnOnce() -> Nanos,
        now: Now,
        growth_budget: &GrowthBudget,
    ) -> Option<TotalsPosting> {
        let total = if self.totals.is_in_use() {
            self.totals.post_amendment(charge, amend, wall_time_stepped(), now, growth_budget)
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
        if self.totals.rules_version() >= rules::REVOKES_REACHED_LINKS {
            reached.retain(|charge| !payers.ends_before(charge));
        }
        let mut groups = refund_groups(&reached);
        groups.retain(|paid| payers.may_have_paid(&paid[0]) == Some(true));
        for group in &mut groups {
            let since =
                if has_payment(group) { rules::CORRECTIONS } else { rules::UNRECORDED_CORRECTIONS };
            if self.totals.rules_version() >= since {
                mark_as_correction(group);
            }
        }
        groups
    }

    /// Applies a report, adjustment or refund that has payments. Returns the number of limits
    /// changed.
    ///
    /// For a refund, `wall_time_stepped` returns how far wall time has stepped forward since the
    /// charge. `amend_plain` amends the charges that are not payments, and runs with the customers
    /// locked.
    #[inline(never)]
    pub(crate) fn amend_payments<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        amend: Amend,
        clock: &mut DecisionClock<F>,
        context: &mut AmendContext<'_>,
        wall_time_stepped: impl Fn(Now) -> Nanos,
        amend_plain: impl FnOnce(&[Charge], Now, &mut AmendContext<'_>) -> Result<usize, Refusal>,
    ) -> Result<usize, Refusal> {
        if charges.len() > CHARGES_MAX {
            return Err(Refusal::TooManyCharges { found: charges.len() });
        }
        let (payment_charges, others): (Vec<Charge>, Vec<Charge>) =
            charges.iter().partition(|charge| charge.is_payment());
        let mut payments = self.payments(context.pinned, context.growth_budget);
        payments.lock_payers(charges);
        // Read the clock under the lock, or a check could move the counters to the next window
        // first.
        let now = clock.refresh();

        let chains = refund_groups(&payment_charges);
        let has_debtor =
            |links: &Vec<Charge>| links.iter().any(|link| payments.can_have_debt(link));
        // Added units may become debt, so each chain needs a link that can be overdrawn.
        if matches!(amend, Amend::Add(1..)) && !chains.iter().all(has_debtor) {
            return Err(Refusal::NoGrant);
        }

        for links in chains.iter().filter(|_| amend == Amend::AddCost) {
            payments.ensure_counters(&SplitChain::current(links, now), links[0].cost, now)?;
        }

        // Amend the other charges first, because only they can still be refused.
        let mut changed = amend_plain(&others, now, context)?;

        for links in chains {
            let limit_adjustment =
                self.amend_chain(links, amend, wall_time_stepped(now), now, &mut payments);
            changed += limit_adjustment.len();
            if amend.is_adjustment() {
                context.adjusted.extend(limit_adjustment);
            }
        }

        // An amendment has one reading for each counter.
        let mut other_readings = core::mem::take(context.readings).into_iter();
        for charge in charges {
            if !matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring) {
                continue;
            }
            let reading = if charge.is_payment() {
                // The amendment is already applied, so an unreadable link must not fail it.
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

    /// Amends one split chain or single balance. Reports the links that changed, or all links if
    /// none did.
    fn amend_chain(
        &self,
        links: Vec<Charge>,
        amend: Amend,
        wall_time_stepped: Nanos,
        now: Now,
        payments: &mut Payments<'_>,
    ) -> Vec<LimitAdjustment> {
        if matches!(amend, Amend::Set(_)) {
            return Vec::new();
        }

        let by_link = links
            .iter()
            .map(|link| self.totals.amendment_delta(link, amend, wall_time_stepped, now));
        // All links are amended in one window: the latest that any link finds. `None` sorts first.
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

        // The last link of a correction returns what the log has charged it. Earlier links take only
        // what a caller's refund has displaced, and that refund may belong to a late charge.
        let skips_last_link =
            chain.is_correction() && self.totals.rules_version() >= rules::UNRECORDED_CORRECTIONS;
        let recorded = changes.len() - usize::from(skips_last_link);
        for (link, change) in chain.links.iter().zip(&changes[..recorded]) {
            self.totals.record_refund(link, change.posting);
        }
        if let [_, middle, _] = changes[..] {
            self.totals.record_next_link_refund(&chain.links[0], middle.posting);
        }
        if added.units < 0 {
            payments.record_passed_refunds(&chain, &changes, now);
            payments.record_inexact_correction(&chain, amend, &changes, now);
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

    /// Charges a request that local fallback admitted at `admitted`. Returns the number of counters
    /// changed.
    ///
    /// A later link of a chain pays only what still fits, so that an outage never raises a bill
    /// above its ceiling. The rest goes to the totals of the first link, which is passed in with a
    /// cost of 0. So is a middle link that paid nothing, which is only checked for refunds.
    #[inline(never)]
    pub(crate) fn charge_late(
        &self,
        charges: &[Charge],
        admitted: WindowTime,
        now: Now,
        context: &mut AmendContext<'_>,
    ) -> Result<usize, Refusal> {
        let pinned = context.pinned;
        let detects_all_refunds = self.totals.rules_version() >= rules::EARLY_REFUNDS;
        let mut billed = charges.to_vec();
        billed.retain(|charge| !(detects_all_refunds && is_skipped_link(charge)));
        let payers = billed.clone();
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
            for payer in payers.iter().filter(is_later_link) {
                let left = self.remaining_for(payer, admitted, pinned, now)?;
                let beyond = payer.cost.saturating_sub(left);
                if charge.on.split_chain().is_none() {
                    // Here the payers are the windows of a single link.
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

        // A counter is charged only while the window is current. The totals are always charged.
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
                if self
                    .totals
                    .post_amendment(charge, amend, Nanos::ZERO, now, &growth_budget)
                    .is_none()
                {
                    self.record_unposted_late_charge(charge, second, now);
                }
            }
            self.totals.record_early_refund_gaps(&billed, second, now, &growth_budget);
            for links in split_chains(charges).filter(|_| detects_all_refunds) {
                self.totals.record_split_chain_gaps(&links.select(charges), &billed, second, now);
            }
        }
        Ok(counters)
    }

    /// Records a gap at `second`, the time of the request, if a late charge got no total. Posting
    /// knows only the time of the log entry.
    fn record_unposted_late_charge(&self, charge: &Charge, second: u32, now: Now) {
        let scope = GapScope::for_charge(charge, second);
        if charge.cost > 0
            && scope.total.is_some()
            && self.totals.series_of(charge.limit).is_some()
            && self.totals.rules_version() >= rules::LATE_REFUSAL_TIMES
        {
            let gap = Gap { cause: GapCause::NoCapacity, span: Span::at(second) };
            let growth_budget = GrowthBudget { may_be_for_account: true, ..GrowthBudget::NONE };
            self.totals.record_gap(scope, gap, now, &growth_budget);
        }
    }

    /// Returns the units that `charge`'s limit has left in the window that contains `admitted`.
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

/// Commands, totals events, quota share holders and periodic maintenance.
impl Billing {
    pub(crate) fn apply(&self, command: BillingCommand<'_>) {
        use BillingCommand::*;

        match command {
            SetRetainedLimits(limits, now) => self.totals.set_retained_limits(limits, now),
            SetStrictLimits(limits) => self.totals.set_strict(&limits),
            SetLowThresholds(thresholds) => self.credits().set_low_thresholds(thresholds),
            RecordIdentity { api } => self.totals.record_new_identity(api),
            RecordRestore(now) => self.totals.record_restore(now),
            RecordCrash(now) => self.totals.record_crash(now),
            SyncMembers { members, proposers, before, now } => {
                self.totals.sync_members(members, before, now);
                self.totals.record_proposers(proposers, now);
            }
            Event(event, now, mut budget) => self.totals.apply_event(event, now, &mut budget),
        }
    }

    /// Decodes and applies a sequence of [`TotalsEvent`]s, stopping at the first invalid one.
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
                && self.ledger.rules_version() >= rules::ERASED_BALANCE_NAMES
            {
                lock(&self.credits).erase(key, to_epoch_secs(now.calendar()));
            }
        }
    }

    /// Adds the charges that a quota share holder has flushed to the totals.
    pub(crate) fn record_flush(&self, charges: &[Charge], now: Now, growth_budget: &GrowthBudget) {
        self.totals.post_flushed(charges, now, growth_budget);
    }

    /// Records gaps for the charges that a written-off share holder may not have flushed.
    pub(crate) fn record_write_off(
        &self,
        lost: &QuotaShareHolder,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        self.totals.record_write_off(lost, now, growth_budget);
    }

    /// Tracks the time spans in which share holders may have unflushed charges.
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

    /// Prunes balances that are due. Returns `true` if more may be due.
    #[inline]
    pub(crate) fn maintain_credits(&self, now: Now) -> bool {
        self.credits.bytes() > 0 && lock(&self.credits).prune(to_epoch_secs(now.calendar()))
    }
}

/// Queries for memory admission.
impl Billing {
    /// Returns the memory of credits and totals, without taking a lock.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.credits.bytes() + self.totals.bytes()
    }

    pub(crate) fn credit_bytes(&self) -> u64 {
        self.credits.bytes()
    }

    /// Returns whether any link of `charge`'s chain has a total for the current window.
    pub(crate) fn has_current_total(&self, charge: &Charge, charges: &[Charge], now: Now) -> bool {
        let second = to_epoch_secs(now.calendar());
        chain_of(charge, charges).any(|link| self.totals.has_total_at(link, second))
    }

    /// Returns whether any link of `charge`'s chain has totals or a balance for the customer.
    pub(crate) fn knows_customer(&self, charge: &Charge, charges: &[Charge]) -> bool {
        chain_of(charge, charges).any(|link| {
            self.totals.has_totals(link.key)
                || link.is_prepaid() && self.credits().balance(link.key).is_some()
        })
    }
}

/// Hashes, snapshots and restores.
impl Billing {
    /// Copies the billing state for [`SavedBilling::hash`], locking one part at a time.
    pub(crate) fn begin_hash(&self) -> SavedBilling {
        let totals = self.totals.snapshot();
        let credits = lock(&self.credits).balances();
        let (holds, _) = self.ledger.holds.lock_all();
        SavedBilling { totals, credits, holds }
    }

    /// Captures the balances and holds. Payments and credit changes block until the snapshot is
    /// finished or dropped.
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
    /// are replaced.
    ///
    /// Returns the old credits, so that the caller can choose when to free them.
    pub(crate) fn restore_balances(
        &self,
        RestoredBalances { credits, holds }: RestoredBalances,
    ) -> Credits {
        let old_credits = lock(&self.credits).replace(credits);
        self.ledger.holds.restore(holds);
        old_credits
    }
}

/// A copy-on-write snapshot of the billing state.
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

/// A snapshot that has captured the credits and holds, and keeps them locked until it has the
/// totals too.
pub(crate) struct PendingSnapshot<'b, Customers> {
    totals: &'b Totals,
    credits: SavedCredits,
    holds: SavedHolds,
    _locked_customers: Customers,
    _locked_credits: MeteredGuard<'b, Credits>,
}

impl<Customers> PendingSnapshot<'_, Customers> {
    /// Captures the totals, and releases the locks.
    pub(crate) fn finish(self) -> SavedBilling {
        SavedBilling { totals: self.totals.snapshot(), credits: self.credits, holds: self.holds }
    }
}

/// The credits and holds of a snapshot, ready for [`Billing::restore_balances`].
///
/// Indexing the credits is slow, so it is done here, before any lock is taken.
pub(crate) struct RestoredBalances {
    credits: Credits,
    holds: SavedHolds,
}

impl RestoredBalances {
    pub(crate) fn new(seed: &Seed, credits: SavedCredits, holds: SavedHolds) -> Self {
        Self { credits: Credits::new(seed, credits, SharedRulesVersion::latest()), holds }
    }
}

impl MemorySize for Credits {
    fn memory_size(&self) -> u64 {
        self.bytes()
    }
}

/// Returns whether a reset or SET of `charges` can only refer to a balance. If there are counters
/// too, the command applies to those and skips the balance.
pub(crate) fn targets_only_balances(charges: &[Charge]) -> bool {
    charges.iter().any(|charge| charge.quota.kind() == Kind::Prepaid)
        && charges.iter().all(|charge| charge.quota.storage() == CounterStorage::None)
}

/// Returns the charges that have the same key as `charge`, or are in its chain.
fn chain_of<'c>(charge: &'c Charge, charges: &'c [Charge]) -> impl Iterator<Item = &'c Charge> {
    charges.iter().filter(move |other| other.key == charge.key || are_linked(other, charge))
}

/// Returns whether the window that contains `admitted` is still the counter's current window.
fn is_window_current(charge: &Charge, admitted: WindowTime, now: Now) -> bool {
    let knows_window = Window::resolved_for(charge).is_none()
        || Window::charged_at(charge, to_epoch_secs(admitted.calendar)).is_some();
    knows_window && charge.quota.window_at(admitted) == charge.quota.window_at(now.into())
}
