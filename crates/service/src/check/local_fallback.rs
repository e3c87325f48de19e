//! Handles requests that cannot get an exact decision.
//!
//! A decision is *exact* if the table made it, in a cluster under the rules of the log. That is
//! impossible if the log is unavailable, or if the table has no capacity for a new key. The limits'
//! `when_unavailable` then selects whether to fail open, fail closed or decide locally.
//!
//! Failing open removes all protection, and failing closed takes the API down. Every node holds all
//! counters, so it can do better. It must not charge its table outside the log, though, or the
//! replicas would diverge. Locally admitted units therefore go to *fallback counters*, which no
//! other node sees. A request passes if the table's usage, the fallback units and the cost fit
//! together. [`tollkeeper_engine::local`] has the arithmetic and the bound on over-admission.
//!
//! Each local decision yields a [`LocalAdmission`], which must later be reconciled with a
//! [`Resolution`]. `reconciliation.rs` does that, and brings the log in line with what callers were
//! told.

use std::sync::atomic::Ordering;

use tollkeeper_engine::batch::{Outcome, SubmitError};
use tollkeeper_engine::billing::payment::has_payment;
use tollkeeper_engine::chain::are_linked;
use tollkeeper_engine::charge::{Amend, Charge, CostSharing};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::kinds::Fill;
use tollkeeper_engine::local::{
    CountMode, LocalAdmission, LocalCharge, LocalFallback, LocalStats, LocalTime, Resolution,
    UnchargedReason,
};
use tollkeeper_engine::session::{RequestId, SessionError};
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_policy::{Handle, WhenUnavailable};

use crate::{Core, LoadedPolicy, OutageOverrides};

use super::billing::member_sync::LeaveState;
use super::error::CheckError;
use super::local_state::LocalState;
use super::request::{Attempt, ItemStage, ItemView, Operation, Requests, ServiceView};
use super::unreconciled::{UnreconciledRequest, is_charged_by_checks};

/// The treatment of a request that got no exact decision.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fallback {
    /// The request passes without being counted.
    FailOpen,
    /// This node decides the request on its fallback counters.
    Local,
    /// The request is denied, or gets this error.
    Fail(CheckError),
}

/// A request's counters as this node knows them.
struct CounterView {
    /// One entry per charge.
    charges: Vec<LocalCharge>,
    /// The time to use for fallback counters.
    time: LocalTime,
    /// When the table was read.
    read_at: Now,
}

/// The fallback counters' decision on charges for which the table has no capacity.
pub(super) struct FallbackDecision {
    pub(super) decision: Decision,
    pub(super) readings: Vec<Reading>,
    pub(super) admission: LocalAdmission,
}

/// The part of the service that makes local fallback decisions.
#[derive(Clone, Copy)]
pub struct FallbackDecider<'a> {
    pub(super) core: &'a Core,
    pub(super) local: &'a LocalState,
    pub(super) leave_state: &'a LeaveState,
    pub(super) outage_overrides: &'a OutageOverrides,
}

impl FallbackDecider<'_> {
    /// Sets how long checks on the HTTP and Redis ports wait for the log. Only the first call has
    /// an effect.
    pub fn set_decision_timeout(self, longest: Nanos) {
        let _ = self.local.decision_timeout.set(longest);
    }

    /// Sets the memory for fallback counters. This discards all fallback state, so call it before
    /// the ports open.
    pub fn set_counter_bytes_max(self, bytes_max: u64) {
        *self.local.lock() = LocalFallback::new(bytes_max);
        self.local.latest_nanos.store(0, Ordering::Relaxed);
    }

    pub fn stats(self) -> LocalStats {
        self.local.lock().stats()
    }

    /// Discards the fallback units of counters that were set or cleared.
    pub fn reset_counters(self, charges: &[Charge]) {
        for &charge in charges {
            self.local.reset(charge);
        }
    }

    /// Frees fallback counters that no longer hold any units. Call this about once per second.
    pub fn sweep_counters(self) {
        self.local.lock().sweep(self.local.fallback_time(self.core, self.core.now()));
    }

    /// Applies the fallback to the request at `index`. After [`Fallback::Local`], the request has
    /// an outcome.
    ///
    /// The first call for a charged request also returns a record of what its client is told. The
    /// caller must reconcile that record with the log.
    #[cold]
    pub(super) fn handle_unavailable(
        self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        error: CheckError,
        now: Now,
    ) -> (Fallback, Option<UnreconciledRequest>) {
        let mut fallback = self.choose_fallback(requests.item(index), view.loaded, error);
        let mut local = None;
        if let Fallback::Local = fallback {
            local = self.decide_locally(requests, index, view, error, now);
            if !matches!(requests.item(index).stage(), ItemStage::Applied(_)) {
                fallback = self.choose_fallback(requests.item(index), view.loaded, error);
            }
        }

        let is_caller_error = matches!(fallback, Fallback::Fail(error) if error.is_caller_error());
        let is_reconciled = !requests.item_mut(index).begin_reconciliation();
        if !is_reconciled
            && matches!(error, CheckError::Undecided(SubmitError::UnknownOutcome | SubmitError::SlowLog))
            // A client without a session can still get exact decisions, so this is not a missed
            // deadline.
            && !matches!(requests.item(index).operation(), Operation::OpenSession { .. })
            && let Some(within) = requests.log_wait_max()
            && let Some(log) = self.core.log()
        {
            log.record_deadline_miss(within);
        }
        if is_caller_error
            || !requests.item(index).is_charging()
            || (is_reconciled && local.is_none())
        {
            return (fallback, None);
        }

        let is_denied = requests.item(index).is_check() && requests.item(index).has_fallback();
        let (verdict, admission) = local.unzip();
        let sent_verdict = match fallback {
            Fallback::Local => verdict,
            Fallback::FailOpen => Some(Verdict::Allow),
            Fallback::Fail(_) => is_denied.then_some(Verdict::Deny),
        };
        let mut request = UnreconciledRequest::new(
            self.core,
            requests.item(index),
            view.loaded,
            sent_verdict,
            admission,
            now,
        );
        if let Fallback::Fail(error) = fallback {
            request.is_last_attempt &= !self.calls_for_resend(error, requests.item(index).id());
        }
        (fallback, Some(request))
    }

    /// Returns whether a caller sends even its last attempt again after `error`. The node must not
    /// undo such a request, because the next attempt may be allowed.
    fn calls_for_resend(self, error: CheckError, id: Option<RequestId>) -> bool {
        let is_numbered = matches!(id, Some(RequestId::Numbered { .. }));
        match error {
            CheckError::StaleHandle(_) => is_numbered,
            // A leaving node sends all callers to other nodes. If it tracked their earlier attempts,
            // it would never finish flushing.
            CheckError::Undecided(SubmitError::Stopping) => {
                is_numbered || self.leave_state.refuses_billable()
            }
            _ => false,
        }
    }

    /// Selects the fallback from the error, any outage override, and the limits'
    /// `when_unavailable`.
    fn choose_fallback(
        self,
        item: ItemView<'_>,
        loaded: &LoadedPolicy,
        error: CheckError,
    ) -> Fallback {
        let is_report = matches!(item.operation(), Operation::Amend { amend: Amend::AddCost, .. });
        let Some(handle) = item.handle(loaded).filter(|_| item.has_fallback()) else {
            return Fallback::Fail(error);
        };
        if let Some(RequestId::Key(id)) = item.id()
            && self.core.state.is_reused(id)
        {
            return Fallback::Fail(CheckError::BadId(SessionError::Reused));
        }

        if item.is_waiting(loaded) {
            return Fallback::Fail(error);
        }

        // A node that is leaving could never bill what it admits.
        if (self.leave_state.refuses_billable() || self.core.peers().is_removed())
            && item.affects_totals(self.core.state.totals())
        {
            return Fallback::Fail(error);
        }

        match error {
            CheckError::Undecided(SubmitError::NoQuorum | SubmitError::SlowLog)
                if !is_report && let Some(answer) = self.outage_overrides.get(handle.api()) =>
            {
                if answer == WhenUnavailable::Deny {
                    return Fallback::Fail(CheckError::DeniedByOutageOverride);
                }
                return Fallback::FailOpen;
            }
            // The client has stopped waiting, or must send a different request.
            CheckError::Undecided(SubmitError::DeadlineExceeded)
            | CheckError::Resolve(_)
            | CheckError::BadId(_)
            | CheckError::StaleHandle(_) => return Fallback::Fail(error),
            CheckError::Undecided(_) if item.attempt() == Attempt::NotLast => {
                return Fallback::Fail(error);
            }
            _ if error.is_caller_error() => return Fallback::Fail(error),
            _ => {}
        }

        let charges = item.charges();
        let mut settings = charges.iter().map(|charge| item.when_unavailable(loaded, charge));
        let may_decide = !item.has_fallen_back();
        if is_report {
            // Only the log can split a payment. The caller gets an error, and can retry.
            let counts = may_decide
                && !has_payment(charges)
                && settings.any(|setting| setting == WhenUnavailable::Local);
            return if counts { Fallback::Local } else { Fallback::Fail(error) };
        }

        // The strictest setting among the request's limits wins.
        let setting = settings.max();
        let fails_closed = setting == Some(WhenUnavailable::Deny)
            || charges.iter().any(|charge| is_unpayable(item, handle, charge, loaded));
        match setting {
            _ if fails_closed && !handle.allows_all(&loaded.context(self.core.now())) => {
                Fallback::Fail(error)
            }
            Some(WhenUnavailable::Local) if may_decide && !fails_closed => Fallback::Local,
            _ => Fallback::FailOpen,
        }
    }

    /// Decides a request from the table and the fallback counters, and stores the outcome. The
    /// caller must reconcile the admission. Returns `None` if the table cannot be read for the
    /// request.
    ///
    /// An allowed reservation gets no outcome, because it has no receipt. Neither does a report
    /// that the client will retry.
    #[cold]
    fn decide_locally(
        self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        error: CheckError,
        now: Now,
    ) -> Option<(Verdict, LocalAdmission)> {
        requests.item_mut(index).begin_local_decision(error);
        requests.restore_always_charges(index, view.loaded);
        let item = requests.item(index);
        let id = requests.item(index).id();
        let is_report = matches!(item.operation(), Operation::Amend { .. });
        let is_reservation = item.has_step();
        let is_final = requests.item(index).is_last_attempt();

        // Lock before reading the table. Units leave a fallback counter only after the table has
        // them, so this order cannot miss any.
        let mut local = self.local.lock();
        let is_repeated = id.is_some_and(|id| {
            local.has_admitted(id) || self.core.state.completed_request(id).is_some()
        });
        let count_mode = if is_repeated || is_reservation || !requests.item(index).is_charging() {
            CountMode::Peek
        } else if is_report {
            CountMode::Report
        } else {
            CountMode::Check
        };
        let charges = requests.item(index).charges();
        let CounterView { charges: mut local_charges, time, read_at: now } =
            self.read_counters(charges, view, now)?;
        for local_charge in &mut local_charges {
            let setting = requests.item(index).when_unavailable(view.loaded, &local_charge.charge);
            local_charge.fails_open = setting != WhenUnavailable::Local;
        }
        let mut readings = Vec::new();
        let (mut decision, mut admission) =
            local.decide(&local_charges, count_mode, time, &mut readings);

        let replays_idempotency_key =
            is_repeated && !is_reservation && matches!(id, Some(RequestId::Key(_)));
        if is_repeated {
            decision = Decision::replayed(now, &mut readings);
            if replays_idempotency_key {
                // Another node may have denied the first attempt, and be about to refund it.
                let paying = paying_charges(charges, &readings, is_report);
                admission = LocalAdmission::uncounted(paying, charges, time.now);
            }
        } else if let Some(id) =
            id.filter(|_| decision.verdict == Verdict::Allow && !is_reservation)
        {
            local.record_admitted(id);
        }
        let verdict = decision.verdict;
        if !is_report {
            local.record_decision(verdict);
        }

        let outcome = if replays_idempotency_key {
            Some(Outcome::Replayed(decision))
        } else if is_report {
            is_final.then_some(Outcome::Amended(local_charges.len()))
        } else if is_reservation && verdict == Verdict::Allow {
            None
        } else {
            Some(Outcome::Decided(Decision { now, ..decision }))
        };
        if let Some(outcome) = outcome {
            requests.record_outcome(index, outcome, &readings);
        }
        Some((verdict, admission))
    }

    /// Reads the table, and adds the units that this node admitted from its quota shares but has
    /// not flushed. Returns `None` if the table cannot be read for these charges.
    fn read_counters(
        self,
        charges: &[Charge],
        view: ServiceView<'_>,
        now: Now,
    ) -> Option<CounterView> {
        // The order of these reads matters. The clock jumps before the node counts as caught up, so
        // read the clock after that flag. Units reach the table before they count as flushed, so
        // read the table after the unflushed units.
        let is_stale = self.core.log().is_some_and(|log| !log.has_caught_up());
        let unflushed = |charge| self.core.log().map_or(0, |log| log.unflushed(charge));
        let unflushed: Vec<u64> = charges.iter().map(unflushed).collect();
        let now = if self.core.can_time_jump() { self.core.now() } else { now };

        // No log entry advances the table's horizon while the node is partitioned.
        view.pinned.table().advance_to(now);
        let mut readings = Vec::new();
        let unsplit: Vec<Charge> = charges.iter().map(as_unsplit).collect();
        self.core
            .state
            .peek(&unsplit, view.pinned, &mut DecisionClock::at(now), &mut readings)
            .ok()?;

        let local_charges =
            charges.iter().zip(readings).zip(unflushed).map(|((charge, known), units)| {
                let mut fill = charge.quota.with_units(known.fill, units, now);
                // For a balance, only the reading's quota contains the available units.
                let charge = Charge { quota: known.quota, ..*charge };
                let held = charge
                    .on
                    .split_chain()
                    .map(|_| self.core.state.held(&charge, view.pinned, now));
                if let Fill::Level { used } = &mut fill {
                    // The reading of a balance includes its holds.
                    *used = used.saturating_sub(held.unwrap_or(0));
                }
                LocalCharge {
                    charge,
                    replicated: Reading { fill, ..known },
                    fails_open: false,
                    held,
                }
            });
        Some(CounterView {
            charges: local_charges.collect(),
            time: LocalTime { now: self.local.fallback_time(self.core, now), is_stale },
            read_at: now,
        })
    }

    /// Uses the fallback counters for the charges that the table has no capacity for. The request's
    /// other limits are decided as usual.
    ///
    /// Returns `None`, and counts nothing, if the charges deny the request or cannot be read.
    pub(super) fn admit_without_capacity(
        self,
        charges: &[Charge],
        count_mode: CountMode,
        view: ServiceView<'_>,
        now: Now,
    ) -> Option<FallbackDecision> {
        let mut local = self.local.lock();
        let mut readings = Vec::new();
        let CounterView { charges: local_charges, time, .. } =
            self.read_counters(charges, view, now)?;
        let is_check = count_mode != CountMode::Report;
        // A denial would charge these limits, and the caller decides it again.
        if is_check && charges.iter().any(Charge::counts_denials) {
            let (peeked, _) = local.decide(&local_charges, CountMode::Peek, time, &mut readings);
            if peeked.verdict == Verdict::Deny {
                return None;
            }
        }

        let (decision, admission) = local.decide(&local_charges, count_mode, time, &mut readings);
        let is_denied = is_check && decision.verdict == Verdict::Deny;
        (!is_denied).then_some(FallbackDecision { decision, readings, admission })
    }

    /// Keeps the units from `admit_without_capacity` if the request passed, and withdraws them
    /// otherwise.
    #[cold]
    pub(super) fn finish_without_capacity(self, requests: &mut Requests, index: usize, now: Now) {
        let passes = match *requests.item(index).stage() {
            ItemStage::Counted(outcome) => requests.merge_fallback_readings(index, outcome),
            stage => matches!(stage, ItemStage::FailedOpen(_)),
        };

        let mut local = self.local.lock();
        let now = self.local.fallback_time(self.core, now);
        let is_check = !matches!(requests.item(index).operation(), Operation::Amend { .. });
        let is_counted = requests.item(index).has_fallen_back();
        for (number, admission) in requests.drain_fallback_admissions(index).enumerate() {
            let resolution = if passes {
                Resolution::Uncharged(UnchargedReason::NoCapacity)
            } else {
                Resolution::Withdrawn
            };
            local.reconcile(admission, resolution, now);
            if passes && is_check && !is_counted && number == 0 {
                local.record_decision(Verdict::Allow);
            }
        }
    }
}

/// Returns whether `charge` is a payment that local fallback cannot count, so that the request
/// would be served for free. That is the case for a reservation, for a chain that counts reports,
/// and after a local decision has already been attempted.
fn is_unpayable(
    item: ItemView<'_>,
    handle: &Handle,
    charge: &Charge,
    loaded: &LoadedPolicy,
) -> bool {
    let is_reservation = item.has_step();
    let is_reported =
        handle.limit(charge.limit).is_some_and(|limit| limit.charging.counts_reports());
    let was_attempted = item.has_fallen_back();
    charge.is_payment()
        && (is_reservation || is_reported || was_attempted)
        && item.when_unavailable(loaded, charge) == WhenUnavailable::Local
}

/// Returns the charges that pay for an allowed check or a report, each with the units that it pays.
/// Prepaid balances are omitted.
fn paying_charges(charges: &[Charge], readings: &[Reading], is_report: bool) -> Vec<Charge> {
    let payers = || charges.iter().zip(readings).filter(|(_, reading)| reading.is_payer());
    let mut paying = Vec::new();
    for (charge, reading) in payers() {
        if charge.cost > 0 && !charge.is_prepaid() && (is_report || is_charged_by_checks(charge)) {
            let is_divided = payers().filter(|(other, _)| are_linked(other, charge)).count() > 1;
            let cost = if is_divided { charge.paid_units(reading) } else { charge.cost };
            paying.push(Charge { cost, ..*charge });
        }
    }
    paying
}

/// Returns `charge` as local fallback reads it, without spillover. Each limit in a split chain is
/// asked for the whole cost, or for one unit if the cost is retroactive.
fn as_unsplit(charge: &Charge) -> Charge {
    let cost = match charge.on.split_chain() {
        Some(_) if charge.on.is_retroactive() => 1,
        // A balance with any units left would pay a part, so no later limit may pay in its place.
        Some(_) if charge.is_prepaid() => charge.cost.min(1),
        _ => charge.cost,
    };
    Charge { cost, ..charge.with_sharing(CostSharing::Whole) }
}
