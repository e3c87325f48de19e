//! The fast path for simple checks on a standalone node.
//!
//! Storing a request in [`Requests`](crate::Requests) takes longer than deciding it, so a *direct
//! check* goes straight to the table. A direct check is not a peek, has no idempotency key or
//! deadline, and its response contains only the decision.
//!
//! Anything unusual, such as a matching rule, a missing value or tight memory, returns `None`
//! without charging. The caller must then use the general path in `decide.rs`.

use core::iter::zip;
use core::slice::from_ref;

use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Retry, Verdict, binding_index};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::permit::Permit;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::table::{DecisionClock, Lookahead};
use tollkeeper_engine::time::Now;
use tollkeeper_platform::metrics::cells::OutcomeLabel;
use tollkeeper_policy::{Context, Handle, Request, SingleLimit};

use super::billing::totals::add_direct_to_totals;
use super::counting::verdict_label;
use super::decide::Decider;
use super::new_keys::decide_new_key;
use super::request::{AppliedCharges, Requests, ServiceView, WithRequest};

/// The direct checks of one socket read. They must be decided in the order in which they were
/// added.
#[derive(Default)]
pub struct DirectChecks {
    charges: Vec<Charge>,
    /// For each charge, the index of its limit in the handle.
    limits: Vec<u16>,
    lookahead: Lookahead,
    /// The readings of the most recently decided check.
    readings: Vec<Reading>,
}

/// One check's range of charges in [`DirectChecks`].
#[derive(Clone, Copy, Debug)]
pub struct DirectCheck {
    start: u32,
    end: u32,
}

/// A direct check, together with the request that it was resolved from.
pub struct DirectRequest<'a> {
    pub check: DirectCheck,
    pub handle: &'a Handle,
    /// Parses the request again, for logs and webhook events.
    pub with_request: WithRequest<'a>,
}

#[derive(Clone, Copy, Debug)]
pub struct DirectOutcome {
    pub verdict: Verdict,
    /// The index of the binding limit in the handle.
    pub binding: Option<u16>,
    pub retry: Retry,
    pub permit: Option<Permit>,
    /// Whether a local fallback counter decided, because the table has no capacity for the key.
    pub is_local: bool,
    pub now: Now,
}

impl DirectChecks {
    #[inline]
    pub fn clear(&mut self) {
        self.charges.clear();
        self.limits.clear();
        self.lookahead = Lookahead::default();
    }

    /// Adds a check for a handle that has a [`Handle::single_limit`].
    #[inline(always)]
    pub fn add_one(&mut self, single: &SingleLimit, key: Key) -> DirectCheck {
        let start = self.charges.len() as u32;
        let charge = self.charges.push_mut(Charge::PLACEHOLDER);
        charge.quota = single.quota;
        charge.key = key;
        charge.cost = single.cost;
        charge.limit = single.limit;
        self.limits.push(single.limit_index);
        DirectCheck { start, end: start + 1 }
    }

    /// Makes a check from the charges that `append` adds. Returns `None` if `append` fails or adds
    /// none.
    #[inline(always)]
    fn add(
        &mut self,
        append: impl FnOnce(&mut Vec<Charge>, &mut Vec<u16>) -> Option<()>,
    ) -> Option<DirectCheck> {
        let from = self.charges.len();
        if append(&mut self.charges, &mut self.limits).is_some() && self.charges.len() > from {
            return Some(DirectCheck { start: from as u32, end: self.charges.len() as u32 });
        }
        self.charges.truncate(from);
        self.limits.truncate(from);
        None
    }
}

impl Decider {
    /// Adds a request to `checks` if [`Handle::resolve_fast`] can resolve it.
    #[inline(always)]
    pub fn resolve_fast<'v>(
        &mut self,
        checks: &mut DirectChecks,
        handle: &Handle,
        value: impl Fn(u16) -> Option<&'v [u8]>,
        costs: &[u64],
        now: Now,
    ) -> Option<DirectCheck> {
        let calendar = now.calendar();
        let scratch = &mut self.scratch;
        checks.add(
            #[inline(always)]
            |charges, limits| handle.resolve_fast(value, costs, calendar, scratch, charges, limits),
        )
    }

    /// Resolves a request with the full resolver, and adds it to `checks`. Returns `None` if the
    /// request needs the general path.
    pub fn resolve_direct(
        &mut self,
        checks: &mut DirectChecks,
        handle: &Handle,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Option<DirectCheck> {
        if handle.slots().declares_attributes() || handle.limits().has_payments() {
            return None;
        }
        // A request has no charges if a rule decides it or no limit matches.
        checks.add(|charges, limits| {
            let resolved =
                handle.resolve(request, context, &mut self.scratch, charges, limits).ok()?;
            // Only the general path adds the retry time of a block that ends. A cost of 0 fits any
            // quota, so no such block is missed.
            let has_timed_block = context.overrides.is_some()
                && zip(&charges[resolved.charges()], &limits[resolved.limits()]).any(
                    |(charge, limit)| {
                        matches!(charge.quota, Quota::Blocked(_))
                            && handle
                                .block_end(*limit, 0, request, context, &mut self.scratch)
                                .is_some()
                    },
                );
            let needs_gap = resolved.is_unbilled || resolved.is_unbillable;
            (resolved.unusable_attribute.is_none() && !needs_gap && !has_timed_block).then_some(())
        })
    }

    /// Prefetches the totals that the checks of one read will add to. Does nothing in a cluster,
    /// where another thread applies them.
    #[inline]
    pub fn prefetch_totals(&self, checks: &DirectChecks, requests: &Requests) {
        let totals = self.service.state.totals();
        if totals.is_in_use() && !self.service.is_in_cluster() {
            totals.prefetch_totals(&checks.charges);
            totals.prefetch_totals(&requests.charges);
        }
    }

    /// Decides and records a check, and passes the outcome to `f`. Returns `None`, and charges
    /// nothing, if memory is tight, or if the table refuses the check and it needs the general fallback.
    #[inline(always)]
    pub fn decide_direct<F: FnMut() -> Now>(
        &mut self,
        checks: &mut DirectChecks,
        request: DirectRequest<'_>,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
        f: impl FnOnce(DirectOutcome),
    ) -> Option<()> {
        let DirectRequest { check, handle, with_request } = request;
        let DirectChecks { charges, limits, lookahead, readings } = checks;
        let range = check.start as usize..check.end as usize;
        let now = clock.now();

        view.pinned.look_ahead(charges, range.end, lookahead, now);
        let charges = charges.get(range.clone())?;
        let limits = limits.get(range)?;
        if !self.memory_gate.has_ample_memory(&self.service.state, charges.len(), view.pinned) {
            return None;
        }

        // These two cases are equivalent to the general one below. They are specialized for one
        // charge, so they have no loops and copy no reading.
        if let [charge] = charges {
            if let Some(reading) = view.pinned.try_one_bucket(charge, now) {
                let applied_charges =
                    AppliedCharges { handle, charges, readings: &[reading], with_request };
                f(self.finish_direct(
                    applied_charges,
                    limits,
                    &decision_from_reading(&reading, now),
                    view,
                ));
                return Some(());
            }
            if let Some(reading) = &view.pinned.try_one_other(charge, now) {
                let applied_charges =
                    AppliedCharges { handle, charges, readings: from_ref(reading), with_request };
                if handle.limits().has_totals() {
                    add_direct_to_totals(
                        &self.service,
                        &self.memory_gate,
                        applied_charges,
                        limits,
                        &decision_from_reading(reading, now),
                        view.loaded,
                    );
                }
                f(self.finish_direct(
                    applied_charges,
                    limits,
                    &decision_from_reading(reading, now),
                    view,
                ));
                return Some(());
            }
        }

        let decision = match view.pinned.check(charges, clock, readings) {
            Ok(decision) => decision,
            Err(Refusal::TableFull { .. }) => {
                let applied_charges =
                    AppliedCharges { handle, charges, readings: &[], with_request };
                return self.decide_without_capacity(applied_charges, limits, view, now).map(f);
            }
            Err(_) => return None,
        };
        let applied_charges = AppliedCharges { handle, charges, readings, with_request };
        if handle.limits().has_totals() {
            add_direct_to_totals(
                &self.service,
                &self.memory_gate,
                applied_charges,
                limits,
                &decision,
                view.loaded,
            );
        }
        f(self.finish_direct(applied_charges, limits, &decision, view));
        Some(())
    }

    /// Decides a check that the table has refused, if it has only one charge.
    #[inline(never)]
    fn decide_without_capacity(
        &mut self,
        refused: AppliedCharges<'_>,
        limits: &[u16],
        view: ServiceView<'_>,
        now: Now,
    ) -> Option<DirectOutcome> {
        let [charge] = refused.charges else { return None };
        let (decision, reading) =
            decide_new_key(&self.service, refused.handle, charge, None, view.pinned, now)?;
        let applied_charges = AppliedCharges { readings: &[reading], ..refused };
        let label = if reading.fits { OutcomeLabel::Unavailable } else { OutcomeLabel::Deny };
        let outcome = self.finish_with_label(applied_charges, limits, &decision, label, view);
        Some(DirectOutcome { is_local: true, ..outcome })
    }

    #[inline(always)]
    fn finish_direct(
        &mut self,
        applied_charges: AppliedCharges<'_>,
        limits: &[u16],
        decision: &Decision,
        view: ServiceView<'_>,
    ) -> DirectOutcome {
        let label = verdict_label(decision.verdict);
        self.finish_with_label(applied_charges, limits, decision, label, view)
    }

    #[inline(always)]
    fn finish_with_label(
        &mut self,
        applied_charges: AppliedCharges<'_>,
        limits: &[u16],
        decision: &Decision,
        label: OutcomeLabel,
        view: ServiceView<'_>,
    ) -> DirectOutcome {
        let Decision { verdict, binding, permit, now, .. } = *decision;
        if self.cells.record_check(applied_charges.handle.api_number(), label) {
            self.sample_direct(
                applied_charges.handle,
                applied_charges.with_request,
                label,
                view.loaded,
            );
        }
        self.count_charges(applied_charges, limits, decision, view.loaded);

        let retry =
            match (verdict, binding.and_then(|binding| applied_charges.readings.get(binding))) {
                (Verdict::Allow, _) => Retry::Now,
                // Copy here, so that only this branch needs the reading in memory.
                (Verdict::Deny, Some(reading)) => { *reading }.retry(),
                (Verdict::Deny, None) => Retry::Never,
            };
        let binding = binding.and_then(|binding| limits.get(binding).copied());
        DirectOutcome { verdict, binding, retry, permit, is_local: false, now }
    }
}

/// Returns the decision of a check with one reading and no permit.
#[inline(always)]
fn decision_from_reading(reading: &Reading, now: Now) -> Decision {
    let verdict = if reading.passes() { Verdict::Allow } else { Verdict::Deny };
    Decision::plain(verdict, binding_index(verdict, from_ref(reading)), now)
}
