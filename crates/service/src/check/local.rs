//! What becomes of a request that gets no exact decision: `when_unavailable` passes it, fails it,
//! or has this node decide. [`engine::local`](tollkeeper_engine::local) has the arithmetic and the
//! bound, and `corrections.rs` makes the log agree afterwards. Until then, the units that the node
//! has admitted are in *private counters*, which no other node knows.
//!
//! A decision is *exact* if the table has made it, in a cluster by the rules of the log. A local
//! answer leaves an [`Admission`], which is later settled with a [`Resolution`].

use std::sync::atomic::Ordering;

use tollkeeper_engine::billing::payment::has_payment;
use tollkeeper_engine::chain::are_linked;
use tollkeeper_engine::charge::{Amend, Charge, Sharing};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::group::{Outcome, Undecided};
use tollkeeper_engine::kinds::Fill;
use tollkeeper_engine::local::{
    Admission, Counting, Local, LocalStats, LocalTime, Part, Resolution, Uncharged,
};
use tollkeeper_engine::session::{RequestId, SessionError};
use tollkeeper_engine::table::Stamp;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_policy::{Handle, WhenUnavailable};

use crate::{Core, Emergencies, LoadedPolicy};

use super::answered::{Answered, is_charged_by_checks};
use super::billing::standing::Leave;
use super::local_state::LocalState;
use super::problem::Problem;
use super::request::{Attempt, ItemStage, ItemView, Operation, Requests, ServiceView};

/// What answers a request that got no exact decision.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fallback {
    /// It passes uncounted.
    Pass,
    /// This node decides it.
    Local,
    /// It is denied, or gets this error.
    Fail(Problem),
}

/// What this node knows about the counters of some charges.
struct KnownCounters {
    /// One for each charge.
    parts: Vec<Part>,
    /// The time for private counters.
    time: LocalTime,
    /// When the table was read.
    read_at: Now,
}

/// What private counters have decided about charges for which the table has no capacity.
pub(super) struct PrivateDecision {
    pub(super) decision: Decision,
    pub(super) readings: Vec<Reading>,
    pub(super) admission: Admission,
}

/// Answers the requests that get no exact decision.
#[derive(Clone, Copy)]
pub struct LocalAnswers<'a> {
    pub(super) core: &'a Core,
    pub(super) local: &'a LocalState,
    pub(super) leave: &'a Leave,
    pub(super) emergencies: &'a Emergencies,
}

impl LocalAnswers<'_> {
    /// Sets how long checks on the HTTP and Redis ports wait for the log. Only the first call
    /// counts.
    pub fn set_answer_within(self, longest: Nanos) {
        let _ = self.local.answer_within.set(longest);
    }

    /// Gives local answers this much memory, before the ports open.
    pub fn set_private_bytes(self, bytes_max: u64) {
        *self.local.lock() = Local::new(bytes_max);
        self.local.latest_nanos.store(0, Ordering::Relaxed);
    }

    /// What this node has answered by itself.
    pub fn stats(self) -> LocalStats {
        self.local.lock().stats()
    }

    /// Forgets the private units of counters that were set or cleared.
    pub fn reset_private(self, charges: &[Charge]) {
        for &charge in charges {
            if self.local.reset.try_send(charge).is_err() {
                self.local.lock().reset(&[charge]);
            }
        }
    }

    /// Frees private counters in which nothing counts any more. Call it about once a second.
    pub fn sweep_private(self) {
        self.local.lock().sweep(self.local.own_time(self.core, self.core.now()));
    }

    /// Answers an item that gets no exact decision. After [`Fallback::Local`] it has an outcome.
    /// The first call for an item also returns what its caller is told, which the log must come to
    /// agree with.
    #[cold]
    pub(super) fn answer_inexactly(
        self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        problem: Problem,
        now: Now,
    ) -> (Fallback, Option<Answered>) {
        let mut fallback = self.fallback(requests.item(index), view.loaded, problem);
        let mut local = None;
        if let Fallback::Local = fallback {
            local = self.answer_locally(requests, index, view, problem, now);
            if !matches!(requests.items[index].stage, ItemStage::Performed(_)) {
                fallback = self.fallback(requests.item(index), view.loaded, problem);
            }
        }

        let is_caller_error =
            matches!(fallback, Fallback::Fail(problem) if problem.is_caller_error());
        let is_reconciled = core::mem::replace(&mut requests.items[index].is_reconciled, true);
        if !is_reconciled
            && matches!(problem, Problem::Undecided(Undecided::Unknown | Undecided::Slow))
            // A client without a session can still get exact answers.
            && !matches!(requests.items[index].operation, Operation::OpenSession { .. })
            && let Some(within) = requests.submission.log_wait_max
            && let Some(log) = self.core.log()
        {
            log.note_miss(within);
        }
        if is_caller_error
            || !requests.item(index).is_charged()
            || (is_reconciled && local.is_none())
        {
            return (fallback, None);
        }

        let is_denied = requests.item(index).is_check() && requests.item(index).has_fallback();
        let (verdict, admission) = local.unzip();
        let told = match fallback {
            Fallback::Local => verdict,
            Fallback::Pass => Some(Verdict::Allow),
            Fallback::Fail(_) => is_denied.then_some(Verdict::Deny),
        };
        let mut answered =
            Answered::new(self.core, requests.item(index), view.loaded, told, admission, now);
        // A node that leaves sends its callers to the others. If it watched for their earlier
        // tries, it would never be free of arrears.
        if matches!(fallback, Fallback::Fail(Problem::Undecided(Undecided::Stopping)))
            && self.leave.refuses_billable()
        {
            answered.is_last_attempt = false;
        }
        (fallback, Some(answered))
    }

    /// What answers an item that has this problem.
    fn fallback(self, item: ItemView<'_>, loaded: &LoadedPolicy, problem: Problem) -> Fallback {
        let stored = item.stored();
        let is_report = matches!(stored.operation, Operation::Amend { amend: Amend::AddCost, .. });
        let Some(handle) = item.handle(loaded).filter(|_| item.has_fallback()) else {
            return Fallback::Fail(problem);
        };
        if let Some(RequestId::Text(id)) = item.id()
            && self.core.state.is_reused(id)
        {
            return Fallback::Fail(Problem::BadId(SessionError::Reused));
        }

        // A node that leaves could never bill what it admits.
        if (self.leave.refuses_billable() || self.core.peers().is_removed())
            && item.concerns_totals(self.core.state.totals())
        {
            return Fallback::Fail(problem);
        }

        match problem {
            Problem::Undecided(Undecided::NoQuorum | Undecided::Slow)
                if !is_report && let Some(answer) = self.emergencies.answer(handle.api()) =>
            {
                if answer == WhenUnavailable::Deny {
                    return Fallback::Fail(Problem::DeniedInEmergency);
                }
                return Fallback::Pass;
            }
            // The client no longer waits, or must send another request.
            Problem::Undecided(Undecided::Late)
            | Problem::Resolve(_)
            | Problem::BadId(_)
            | Problem::StaleHandle(_) => return Fallback::Fail(problem),
            Problem::Undecided(_) if stored.attempt == Attempt::NotLast => {
                return Fallback::Fail(problem);
            }
            _ if problem.is_caller_error() => return Fallback::Fail(problem),
            _ => {}
        }

        let charges = item.operands().charges;
        let mut settings = charges.iter().map(|charge| item.when_unavailable(loaded, charge));
        let may_decide = stored.local.is_none();
        if is_report {
            // Only the log can divide a payment. The caller gets an error, and can send it again.
            let counts = may_decide
                && !has_payment(charges)
                && settings.any(|setting| setting == WhenUnavailable::Local);
            return if counts { Fallback::Local } else { Fallback::Fail(problem) };
        }

        // The strictest setting among the item's limits wins.
        match settings.max() {
            Some(WhenUnavailable::Deny) => Fallback::Fail(problem),
            _ if charges.iter().any(|charge| is_unpayable(item, handle, charge, loaded)) => {
                Fallback::Fail(problem)
            }
            Some(WhenUnavailable::Local) if may_decide => Fallback::Local,
            _ => Fallback::Pass,
        }
    }

    /// Decides an item by this node's table and its private counters, and gives it that outcome.
    /// The caller must settle the admission. `None`: the table cannot be read for it.
    ///
    /// An allowed reservation gets no outcome, because it has no receipt. Nor does a report that
    /// its client will send again.
    #[cold]
    fn answer_locally(
        self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        problem: Problem,
        now: Now,
    ) -> Option<(Verdict, Admission)> {
        requests.items[index].local = Some(problem);
        let item = &requests.items[index];
        let id = requests.item(index).id();
        let is_report = matches!(item.operation, Operation::Amend { .. });
        let is_reservation = item.step.is_some();
        let is_final = requests.item(index).is_last_attempt();

        // The lock comes before the table is read. Units leave a private counter only once the
        // table has them.
        let mut local = self.local.lock();
        let is_repeated =
            id.is_some_and(|id| local.has_admitted(id) || self.core.state.done(id).is_some());
        let counting = if is_repeated || is_reservation || !requests.item(index).is_charged() {
            Counting::Peek
        } else if is_report {
            Counting::Report
        } else {
            Counting::Check
        };
        let charges = requests.item(index).operands().charges;
        let KnownCounters { mut parts, time, read_at: now } =
            self.read_counters(charges, view, now)?;
        for part in &mut parts {
            let setting = requests.item(index).when_unavailable(view.loaded, &part.charge);
            part.is_waived = setting != WhenUnavailable::Local;
        }
        let mut readings = Vec::new();
        let (mut decision, mut admission) = local.decide(&parts, counting, time, &mut readings);

        let repeats_chosen_id =
            is_repeated && !is_reservation && matches!(id, Some(RequestId::Text(_)));
        if is_repeated {
            decision = Decision::allowed_again(now, &mut readings);
            if repeats_chosen_id {
                // Another node may have denied the first try, and be about to refund it.
                let paying = paying_charges(charges, &readings, is_report);
                admission = Admission::uncounted(paying, charges, time.now);
            }
        } else if let Some(id) =
            id.filter(|_| decision.verdict == Verdict::Allow && !is_reservation)
        {
            local.note_admitted(id);
        }
        let verdict = decision.verdict;
        if !is_report {
            local.count_answer(verdict);
        }

        let outcome = if repeats_chosen_id {
            Some(Outcome::Repeated(decision))
        } else if is_report {
            is_final.then_some(Outcome::Amended(parts.len()))
        } else if is_reservation && verdict == Verdict::Allow {
            None
        } else {
            Some(Outcome::Decided(Decision { now, ..decision }))
        };
        if let Some(outcome) = outcome {
            requests.outcomes.push(outcome, &readings);
            requests.items[index].stage = ItemStage::Performed(requests.outcomes.list.len() - 1);
        }
        Some((verdict, admission))
    }

    /// Reads this node's table, with what it has admitted from memory and not flushed. Returns
    /// `None` if the table cannot be read for these charges.
    fn read_counters(
        self,
        charges: &[Charge],
        view: ServiceView<'_>,
        now: Now,
    ) -> Option<KnownCounters> {
        // The order of these reads matters. The clock jumps before the node counts as caught up, so
        // the clock is read later. The table gets units before they count as flushed, so the table
        // is read later too.
        let is_early = self.core.log().is_some_and(|log| !log.has_caught_up());
        let unflushed = |charge| self.core.log().map_or(0, |log| log.unflushed(charge));
        let unflushed: Vec<u64> = charges.iter().map(unflushed).collect();
        let now = if self.core.has_jumping_time() { self.core.now() } else { now };

        // No entry moves the table's horizon while the node is alone.
        view.pinned.table().reach(now);
        let mut readings = Vec::new();
        let wholes: Vec<Charge> = charges.iter().map(as_whole).collect();
        self.core.state.peek(&wholes, view.pinned, &mut Stamp::at(now), &mut readings).ok()?;

        let parts = charges.iter().zip(readings).zip(unflushed).map(|((charge, known), units)| {
            let mut fill = charge.quota.with_units(known.fill, units, now);
            // Only the reading of a balance has its units.
            let charge = Charge { quota: known.quota, ..*charge };
            let has_holds = charge.on.split_chain().is_some() && self.core.state.have_holds_begun();
            let held = has_holds.then(|| self.core.state.held(&charge, view.pinned, now));
            if let Fill::Level { used } = &mut fill {
                // A balance was read with its holds.
                *used = used.saturating_sub(held.unwrap_or(0));
            }
            Part { charge, known: Reading { fill, ..known }, is_waived: false, held }
        });
        Some(KnownCounters {
            parts: parts.collect(),
            time: LocalTime { now: self.local.own_time(self.core, now), is_early },
            read_at: now,
        })
    }

    /// Decides the charges of an item for which the table has no capacity, while its other limits
    /// go on. Returns `None`, and counts nothing, if the charges deny the item or cannot be read.
    pub(super) fn admit_without_capacity(
        self,
        charges: &[Charge],
        counting: Counting,
        view: ServiceView<'_>,
        now: Now,
    ) -> Option<PrivateDecision> {
        let mut local = self.local.lock();
        let mut readings = Vec::new();
        let KnownCounters { parts, time, .. } = self.read_counters(charges, view, now)?;
        let (peeked, _) = local.decide(&parts, Counting::Peek, time, &mut readings);
        if peeked.verdict != Verdict::Allow && counting != Counting::Report {
            return None;
        }

        let (decision, admission) = local.decide(&parts, counting, time, &mut readings);
        Some(PrivateDecision { decision, readings, admission })
    }

    /// Completes an item that went on without some limits, because those were full.
    #[cold]
    pub(super) fn finish_without_capacity(self, requests: &mut Requests, index: usize, now: Now) {
        let passes = match requests.items[index].stage {
            ItemStage::Counted(outcome) => requests.show_private(index, outcome),
            stage => matches!(stage, ItemStage::FailedOpen(_)),
        };

        let mut local = self.local.lock();
        let now = self.local.own_time(self.core, now);
        let is_check = !matches!(requests.items[index].operation, Operation::Amend { .. });
        let is_counted = requests.items[index].local.is_some();
        for (number, admission) in requests.take_private(index).enumerate() {
            let resolution = if passes {
                Resolution::Uncharged(Uncharged::NoCapacity)
            } else {
                Resolution::Withdrawn
            };
            local.settle(admission, resolution, now);
            if passes && is_check && !is_counted && number == 0 {
                local.count_answer(Verdict::Allow);
            }
        }
    }
}

/// Whether a charge is a payment that this node cannot count, and so would serve for nothing. That
/// is so for a reservation, a chain that counts reports, and an item that it has already tried.
fn is_unpayable(
    item: ItemView<'_>,
    handle: &Handle,
    charge: &Charge,
    loaded: &LoadedPolicy,
) -> bool {
    let is_reservation = item.stored().step.is_some();
    let is_reported =
        handle.limit(charge.limit).is_some_and(|limit| limit.charging.counts_reports());
    let was_tried = item.stored().local.is_some();
    charge.is_payment()
        && (is_reservation || is_reported || was_tried)
        && item.when_unavailable(loaded, charge) == WhenUnavailable::Local
}

/// The charges whose counters an allowed check or a report takes units from, each with the units
/// that it pays. Balances are left out.
fn paying_charges(charges: &[Charge], readings: &[Reading], is_report: bool) -> Vec<Charge> {
    let payers = || charges.iter().zip(readings).filter(|(_, reading)| reading.pays());
    let mut paying = Vec::new();
    for (charge, reading) in payers() {
        if charge.cost > 0 && !charge.is_prepaid() && (is_report || is_charged_by_checks(charge)) {
            let is_divided = payers().filter(|(other, _)| are_linked(other, charge)).count() > 1;
            let cost = if is_divided { charge.part(reading) } else { charge.cost };
            paying.push(Charge { cost, ..*charge });
        }
    }
    paying
}

/// The link of a chain, as a node that decides alone reads it: each link is asked for the whole
/// cost, and for past use only for a unit.
fn as_whole(charge: &Charge) -> Charge {
    let cost = match charge.on.split_chain() {
        Some(_) if charge.on.is_past_use() => 1,
        // With any unit left it would pay a part, so no later link may pay in its place.
        Some(_) if charge.is_prepaid() => charge.cost.min(1),
        _ => charge.cost,
    };
    Charge { cost, ..charge.sharing(Sharing::Whole) }
}
