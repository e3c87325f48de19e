//! Checks that a node without a cluster decides straight on its table, without storing their
//! requests. They skip [`Requests`](crate::Requests), which takes more time than the decision.
//!
//! A direct check is charged, has no id or deadline, and its answer shows only the decision.
//! Whatever else happens to it (a rule answers, a value is missing, memory is tight) charges
//! nothing here, and the caller takes the general way.
//!
//! The *general way* stores the request, and decides it in `decide.rs`.

use core::slice::from_ref;

use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading, Retry, Verdict, binding_index};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::permit::Permit;
use tollkeeper_engine::table::{DecisionClock, Lookahead};
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Context, Handle, Request, SingleLimit};

use super::billing::totals::add_direct_to_totals;
use super::counting::verdict_label;
use super::decide::Decider;
use super::request::{AppliedCharges, ServiceView, WithRequest};

/// The direct checks of one read. They must be decided in the order in which they were added.
#[derive(Default)]
pub struct DirectChecks {
    charges: Vec<Charge>,
    /// For each charge, the index of its limit in the handle.
    limits: Vec<u16>,
    lookahead: Lookahead,
    /// The readings of the check that was decided last.
    readings: Vec<Reading>,
}

/// Where the charges of one check are in [`DirectChecks`].
#[derive(Clone, Copy, Debug)]
pub struct DirectCheck {
    start: u32,
    end: u32,
}

/// A direct check with the request that it was made from.
pub struct DirectRequest<'a> {
    /// Where the check's charges are.
    pub check: DirectCheck,
    /// The handle that it asks.
    pub handle: &'a Handle,
    /// Parses its request again, for logs and notices.
    pub with_request: WithRequest<'a>,
}

/// The outcome of a direct check.
#[derive(Clone, Copy, Debug)]
pub struct DirectOutcome {
    /// Whether the request may pass.
    pub verdict: Verdict,
    /// The index in the handle of the binding limit.
    pub binding: Option<u16>,
    /// When the same request would pass.
    pub retry: Retry,
    /// The permit, if the check was given one.
    pub permit: Option<Permit>,
    /// The time of the decision.
    pub now: Now,
}

impl DirectChecks {
    /// Removes all checks. Their memory is reused.
    #[inline]
    pub fn clear(&mut self) {
        self.charges.clear();
        self.limits.clear();
        self.lookahead = Lookahead::default();
    }

    /// Adds a check of a handle that has a [`Handle::single_limit`].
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

    /// Runs `append`, and makes a check of the charges that it appends. If it fails or appends
    /// none, there is no check.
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
    pub fn resolve_plain<'v>(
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

    /// Resolves a request and adds it to `checks`. `None`: it must take the general way.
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
        // If a rule answers the request or no limit matches it, it has no charges.
        checks.add(|charges, limits| {
            let resolved = handle.resolve(request, context, &mut self.scratch, charges, limits);
            resolved
                .is_ok_and(|resolved| {
                    resolved.unusable_attribute.is_none() && !resolved.is_unbilled
                })
                .then_some(())
        })
    }

    /// Decides a check, counts it, and passes its outcome to `take`. `None`: the table refuses it,
    /// and nothing was charged.
    ///
    /// The three arms do the same. The first two are compiled for one charge: they have no loops,
    /// and copy no reading.
    #[inline(always)]
    pub fn decide_direct<F: FnMut() -> Now>(
        &mut self,
        checks: &mut DirectChecks,
        request: DirectRequest<'_>,
        view: ServiceView<'_>,
        decision_clock: &mut DecisionClock<F>,
        f: impl FnOnce(DirectOutcome),
    ) -> Option<()> {
        let DirectRequest { check, handle, with_request } = request;
        let DirectChecks { charges, limits, lookahead, readings } = checks;
        let range = check.start as usize..check.end as usize;
        let now = decision_clock.now();

        view.pinned.look_ahead(charges, range.end, lookahead, now);
        let charges = charges.get(range.clone())?;
        let limits = limits.get(range)?;
        if !self.memory_gate.has_ample_memory(&self.service.state, charges.len(), view.pinned) {
            return None;
        }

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

        let decision = view.pinned.check(charges, decision_clock, readings).ok()?;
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

    #[inline(always)]
    fn finish_direct(
        &mut self,
        applied_charges: AppliedCharges<'_>,
        limits: &[u16],
        decision: &Decision,
        view: ServiceView<'_>,
    ) -> DirectOutcome {
        let Decision { verdict, binding, permit, now, .. } = *decision;
        if self.cells.record_check(applied_charges.handle.api_number(), verdict_label(verdict)) {
            self.sample_direct(
                applied_charges.handle,
                applied_charges.with_request,
                verdict_label(verdict),
                view.loaded,
            );
        }
        self.count_charges(applied_charges, limits, decision, view.loaded);

        let retry =
            match (verdict, binding.and_then(|binding| applied_charges.readings.get(binding))) {
                (Verdict::Allow, _) => Retry::Now,
                // A copy, so that only this branch needs the reading in memory.
                (Verdict::Deny, Some(reading)) => { *reading }.retry(),
                (Verdict::Deny, None) => Retry::Never,
            };
        let binding = binding.and_then(|binding| limits.get(binding).copied());
        DirectOutcome { verdict, binding, retry, permit, now }
    }
}

/// The decision of a check that has only this reading, and no permit.
#[inline(always)]
fn decision_from_reading(reading: &Reading, now: Now) -> Decision {
    let verdict = if reading.passes() { Verdict::Allow } else { Verdict::Deny };
    Decision::plain(verdict, binding_index(verdict, from_ref(reading)), now)
}
