//! Invariants of local fallback.
//!
//! - Beyond what the log admits, each incarnation of a node admits at most one extra quota.
//! - A caller that stays within its limit is not denied.
//! - The log charges no request twice.
//! - Locally admitted units are charged afterwards, or counted as uncharged.
//!
//! Except on the route with quota shares, each request also charges its own counter of the limit
//! `once`. The readings of that counter show what the log did with the request.

use std::collections::{BTreeMap, BTreeSet};

use tollkeeper_engine::batch::{AppliedBatch, Command, CommandBatch, Outcome};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::local::{LocalStats, UnchargedReason};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::{Now, SECOND, Timestamp};
use tollkeeper_service::Service;

use super::super::fallback_clients::resolve_charges;
use super::super::limits::Bound;
use super::over_admission::check_intervals;

#[derive(Debug)]
pub(in super::super) struct Violation(pub(in super::super) String);

/// A node and its boot count.
pub(in super::super) type Incarnation = (usize, u64);

/// A path of the policy in `fallback_clients`, named after its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in super::super) enum Route {
    Bucket,
    Sliding,
    Fixed,
    Day,
    Tiny,
    Memory,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in super::super) enum Caller {
    /// Sends about three times its quota.
    Greedy,
    /// Stays within a third of its quota.
    Modest,
    /// Exhausts a counter that the operator resets periodically.
    ResetTarget,
    /// Resets the counter of `ResetTarget`.
    Operator,
    /// Sends one burst above the quota of the limit with shares. Each burst is a new user.
    Bursting(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum DecidedBy {
    Log,
    Share,
    LocalFallback,
    /// No limit decided the request.
    Undecided,
}

#[derive(Clone, Copy, Debug)]
pub(in super::super) struct CallResponse {
    pub(in super::super) verdict: Option<Verdict>,
    pub(in super::super) decided_by: DecidedBy,
}

/// A request, and the node's state at its latest attempt.
#[derive(Clone, Debug)]
pub(in super::super) struct Call {
    pub(in super::super) number: u64,
    pub(in super::super) route: Route,
    pub(in super::super) user: Caller,
    pub(in super::super) id: Option<RequestId>,
    /// Whether the node knows that a local decision is final.
    pub(in super::super) is_last_attempt: bool,
    /// The key of the counter that only this request charges.
    request_key: Key,
    route_key: Key,
    first_called_at: Option<u64>,
    pub(in super::super) called_at: u64,
    /// The usage in the node's table, and whether the node had caught up.
    observed: (u64, bool),
    /// The day according to the node's clock.
    day: u64,
    wall_step: u64,
}

impl Call {
    pub(in super::super) fn new(
        number: u64,
        route: Route,
        user: Caller,
        id: Option<RequestId>,
    ) -> Self {
        let (request_key, observed) = (Key::from_words([0, 0]), (0, false));
        Self {
            number,
            route,
            user,
            id,
            is_last_attempt: true,
            request_key,
            route_key: request_key,
            first_called_at: None,
            called_at: 0,
            observed,
            day: 0,
            wall_step: 0,
        }
    }

    pub(in super::super) fn record_attempt(
        &mut self,
        service: &Service,
        at: u64,
        has_caught_up: bool,
    ) {
        let ([request_key, route_charge], now) = (resolve_charges(service, self), service.now());
        let used = service
            .read_counter(route_charge.unwrap(), now)
            .and_then(|reading| reading.fill.used());
        (self.request_key, self.called_at, self.observed) = (
            request_key.map_or(self.request_key, |request_key| request_key.key),
            at,
            (used.unwrap_or(0), has_caught_up),
        );
        self.route_key = route_charge.map_or(self.route_key, |route_charge| route_charge.key);
        self.day = now.calendar().as_nanos() / (86_400 * SECOND);
        self.wall_step = wall_step(now, at);
        self.first_called_at.get_or_insert(at);
    }
}

/// Returns how far window time is ahead of a monotonic time, in tenths of a second.
///
/// The value changes when wall time steps over a downtime. Such a step ends one clock-aligned
/// window early, and starts another in its middle.
fn wall_step(now: Now, steady_nanos: u64) -> u64 {
    now.aligned().as_nanos().wrapping_sub(steady_nanos) / (SECOND / 10)
}

impl Route {
    fn quota(self) -> u64 {
        match self {
            Self::Day => 30,
            Self::Tiny => 3,
            Self::Memory => 16,
            _ => 6,
        }
    }

    /// Returns the admission bound. An interval can span two fixed windows, which doubles their
    /// bound.
    fn bound(self) -> Bound {
        let (burst, window_nanos) = match self {
            Self::Fixed => (2 * self.quota(), SECOND * 99 / 100),
            Self::Day | Self::Tiny => (self.quota(), 86_400 * SECOND),
            _ => (self.quota(), SECOND),
        };
        Bound { burst, units: self.quota(), window_nanos, is_per_window: self != Self::Bucket }
    }
}

/// What the log did with one request.
#[derive(Default)]
struct LogRecord {
    /// The last position in the log that touched the request's counter, and the usage there.
    used: ((u64, u64), u64),
    /// The true time at which the log first allowed the request.
    allowed_at: Option<u64>,
    timestamp: Now,
    permit: Option<PermitId>,
    /// Whether a check (index 0) or an amendment (index 1) ended with an unknown outcome.
    unknown: [bool; 2],
}

struct CompletedCall {
    call: Call,
    incarnation: Incarnation,
    response: CallResponse,
    is_final: bool,
    replied_at: u64,
}

#[derive(Default)]
pub(in super::super) struct FallbackModel {
    logged: BTreeMap<Key, LogRecord>,
    released: BTreeSet<[u8; 16]>,
    completed: Vec<CompletedCall>,
    /// The true times at which each node applied a reset.
    resets: BTreeMap<usize, Vec<u64>>,
    /// The true time at which each node last applied a command to each counter.
    changed: BTreeMap<(usize, Key), u64>,
    /// The latest timestamp that any node has applied.
    time: Timestamp,
}

impl FallbackModel {
    pub(in super::super) fn on_call(&mut self, call: &Call) {
        self.logged.entry(call.request_key).or_default();
    }

    pub(in super::super) fn on_unknown_outcome(&mut self, batch: &CommandBatch) {
        for (command, operands) in batch.iter() {
            for charge in operands.charges {
                let is_amendment = matches!(command, Command::Amend { .. });
                self.logged
                    .entry(charge.key)
                    .and_modify(|log_record| log_record.unknown[usize::from(is_amendment)] = true);
            }
        }
    }

    pub(in super::super) fn on_applied(
        &mut self,
        node: usize,
        batch: &CommandBatch,
        applied: &AppliedBatch,
        now: u64,
    ) -> Result<(), Violation> {
        self.time = self.time.max(applied.outcomes.now.time);
        for (number, (command, operands)) in batch.iter().enumerate() {
            match command {
                Command::Release(permit) => _ = self.released.insert(permit.0),
                Command::Amend { amend: Amend::Set(_), .. } => {
                    self.resets.entry(node).or_default().push(now)
                }
                _ => {}
            }
            for (Charge { key, .. }, reading) in
                operands.charges.iter().zip(applied.outcomes.readings(number))
            {
                self.changed.insert((node, *key), now);
                let Some(log_record) = self.logged.get_mut(key) else { continue };
                let (place, used) = (
                    (applied.index, u64::from(applied.position) + number as u64),
                    reading.fill.used().unwrap(),
                );
                log_record.used = log_record.used.max((place, used));
                if let Outcome::Decided(decision) = applied.outcomes.list[number]
                    && decision.verdict == Verdict::Allow
                {
                    log_record.allowed_at.get_or_insert(now);
                    log_record.timestamp = applied.outcomes.now;
                    log_record.permit = decision.permit.map(|permit| permit.id);
                }
                if used > 1 {
                    return Err(Violation(format!(
                        "a request is charged twice at {place:?}, by {command:?}"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Records the response to one attempt, and checks it.
    pub(in super::super) fn on_response(
        &mut self,
        call: &Call,
        incarnation: Incarnation,
        response: CallResponse,
        is_final: bool,
        now: u64,
    ) -> Result<(), Violation> {
        self.completed.push(CompletedCall {
            call: call.clone(),
            incarnation,
            response,
            is_final,
            replied_at: now,
        });
        let wrong = match (response.decided_by, response.verdict) {
            (DecidedBy::Undecided, Some(_)) => Some("passes without a decision"),
            (DecidedBy::Log, Some(Verdict::Deny)) if self.has_exhausted_quota(call) => None,
            (_, Some(Verdict::Deny)) if call.user == Caller::Modest => {
                Some("keeps to a third, and is denied")
            }
            (DecidedBy::LocalFallback, Some(Verdict::Allow)) => {
                self.allow_violation(call, incarnation, now)
            }
            (DecidedBy::LocalFallback, Some(Verdict::Deny)) => {
                self.denial_violation(call, incarnation, now)
            }
            _ => None,
        };
        wrong.map_or(Ok(()), |wrong| {
            Err(Violation(format!("{call:?} {wrong} at {incarnation:?}: {response:?}")))
        })
    }

    /// Returns whether the log has allowed the caller a full quota within one sliding window.
    ///
    /// Even a modest caller can get there, if its retries pile up or cluster time pauses while all
    /// nodes are down.
    fn has_exhausted_quota(&self, call: &Call) -> bool {
        let is_recent = |log_record: &LogRecord| {
            log_record.allowed_at.is_some()
                && self.time.since(log_record.timestamp.time).get() <= SECOND * 65 / 64
        };
        let matching = self.completed.iter().filter(|completed_call| {
            (
                completed_call.call.route,
                completed_call.call.user,
                completed_call.response.decided_by,
            ) == (Route::Sliding, call.user, DecidedBy::Log)
                && completed_call.response.verdict == Some(Verdict::Allow)
                && is_recent(&self.logged[&completed_call.call.request_key])
        });
        call.route == Route::Sliding && matching.count() as u64 >= call.route.quota()
    }

    /// Counts the distinct requests of this user and route that `incarnation` allowed without the
    /// log.
    fn admitted_locally<'a>(
        &'a self,
        call: &'a Call,
        incarnation: Incarnation,
        predicate: impl Fn(&CompletedCall) -> bool,
    ) -> u64 {
        let matching = self.completed.iter().filter(|completed_call| {
            (completed_call.incarnation, completed_call.call.route, completed_call.call.user)
                == (incarnation, call.route, call.user)
        });
        let matching = matching.filter(|completed_call| {
            completed_call.response.decided_by != DecidedBy::Log
                && completed_call.response.verdict == Some(Verdict::Allow)
        });
        matching
            .filter(|completed_call| predicate(completed_call))
            .map(|completed_call| completed_call.call.number)
            .collect::<BTreeSet<_>>()
            .len() as u64
    }

    /// Returns why a local allow was wrong, if it was.
    fn allow_violation(
        &self,
        call: &Call,
        incarnation: Incarnation,
        now: u64,
    ) -> Option<&'static str> {
        let is_used_up =
            call.route == Route::Day && call.observed.1 && call.observed.0 >= call.route.quota();
        // Check only immediate responses, because a refund may arrive after the table was read.
        if call.id.is_none() && is_used_up && now <= call.called_at + SECOND / 1000 {
            return Some("passes although the table shows it as used up");
        }
        let is_recent = |completed_call: &CompletedCall| {
            completed_call.call.called_at + SECOND * 99 / 100 > now
        };
        (call.route == Route::Memory
            && self.admitted_locally(call, incarnation, is_recent) > call.route.quota())
        .then_some("passes beside what was admitted from memory")
    }

    /// Returns why a local denial was wrong, if it was.
    fn denial_violation(
        &self,
        call: &Call,
        incarnation: Incarnation,
        now: u64,
    ) -> Option<&'static str> {
        // The node's state may change while a request waits, and other responses from this tick may
        // not be recorded yet.
        let is_immediate = now <= call.called_at + SECOND / 1000;
        if call.route == Route::Day
            && is_immediate
            && !call.observed.1
            && self.admitted_locally(call, incarnation, |_| true) == 0
        {
            return Some("is denied by a table that may be old");
        }
        let reset_at =
            *self.resets.get(&incarnation.0)?.last().filter(|at| **at < call.called_at)?;
        let since = self.admitted_locally(call, incarnation, |completed_call| {
            completed_call.replied_at >= reset_at
        });
        let is_unchanged = self
            .changed
            .get(&(incarnation.0, call.route_key))
            .is_none_or(|at| *at < call.called_at);
        let has_capacity = is_unchanged && call.observed.0 + since < call.route.quota();
        (call.route == Route::Tiny && is_immediate && has_capacity)
            .then_some("is denied for units from before a reset")
    }

    /// Checks that the log and each incarnation separately stayed within the quota.
    pub(in super::super) fn check_bound(&self) -> Result<(), Violation> {
        let (mut shares, mut seen) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
        for CompletedCall { call, incarnation, response, replied_at, .. } in &self.completed {
            let LogRecord { allowed_at, timestamp, .. } = self.logged[&call.request_key];
            let is_local = response.decided_by == DecidedBy::LocalFallback && allowed_at.is_none();
            let by = is_local.then_some(*incarnation);
            // After a deferred charge, the log treats the idempotency key as completed.
            let is_replay =
                response.decided_by == DecidedBy::Log && allowed_at.is_none() && call.id.is_some();
            if response.verdict == Some(Verdict::Allow)
                && call.route != Route::Tiny
                && !is_replay
                && seen.insert((call.number, by))
            {
                let (from, step_offset) = match by {
                    Some(_) => (call.called_at, call.wall_step),
                    None => (
                        call.first_called_at.unwrap(),
                        wall_step(timestamp, timestamp.time.as_nanos()),
                    ),
                };
                let era = if call.route == Route::Fixed { step_offset } else { call.day };
                let admission = (from, allowed_at.unwrap_or(0).max(*replied_at), 1);
                shares.entry((call.route, call.user, by, era)).or_default().push(admission);
            }
        }
        shares
            .into_iter()
            .try_for_each(|(share, admitted)| check_intervals(&share, share.0.bound(), admitted))
            .map_err(Violation)
    }

    /// Checks that a node that ran to the end has reconciled its local decisions with the log, and
    /// that `stats` accounts for every unit.
    pub(in super::super) fn check_incarnation(
        &self,
        incarnation: Incarnation,
        stats: LocalStats,
    ) -> Result<(), Violation> {
        let local = || {
            self.completed.iter().filter(|completed_call| {
                completed_call.incarnation == incarnation
                    && completed_call.response.decided_by == DecidedBy::LocalFallback
            })
        };
        let is_one_day = self
            .completed
            .iter()
            .all(|completed_call| completed_call.call.day == self.completed[0].call.day);
        let has_dropped = stats.uncharged[UnchargedReason::Dropped as usize] > 0;
        let mut missing = BTreeSet::new();
        for CompletedCall { call, response, is_final, .. } in
            local().filter(|completed_call| completed_call.call.route != Route::Memory)
        {
            let LogRecord {
                used: (_, used),
                permit,
                unknown: [check_is_lost, amendment_is_lost],
                ..
            } = self.logged[&call.request_key];
            let is_known = call.is_last_attempt
                && *is_final
                && !amendment_is_lost
                && (!check_is_lost || call.id.is_some());
            let wrong = match response.verdict {
                Some(Verdict::Deny) if is_known && used > 0 && stats.unrefunded == 0 => {
                    "stays charged"
                }
                Some(Verdict::Allow) if is_known && used == 0 && is_one_day && !has_dropped => {
                    "is not charged"
                }
                _ if is_known
                    && !has_dropped
                    && permit.is_some_and(|permit| !self.released.contains(&permit.0)) =>
                {
                    "keeps its permit"
                }
                verdict => {
                    missing.extend(
                        (verdict == Some(Verdict::Allow) && used == 0 && is_one_day)
                            .then_some(call.number),
                    );
                    continue;
                }
            };
            return Err(Violation(format!(
                "{call:?} {wrong} after {response:?} at {incarnation:?}, {stats:?}"
            )));
        }
        let by_reason = stats.uncharged.iter().sum::<u64>()
            - stats.uncharged[UnchargedReason::UnalignedWindow as usize];
        // A request with an idempotency key may be a replay, which counts nothing.
        let (mut min_units, mut with_id) = (0, BTreeSet::new());
        for CompletedCall { call, .. } in
            local().filter(|completed_call| completed_call.response.verdict == Some(Verdict::Allow))
        {
            match call.id {
                Some(id) => _ = with_id.insert(id),
                None => min_units += if call.route == Route::Memory { 1 } else { 2 },
            }
        }
        let admitted = min_units..=min_units + 2 * with_id.len() as u64;
        let counted = stats.charged + stats.uncharged.iter().sum::<u64>();
        if stats.pending > 0 || by_reason < missing.len() as u64 || !admitted.contains(&counted) {
            return Err(Violation(format!(
                "{incarnation:?} admitted {admitted:?} units, the table lacks {missing:?}, and it counts {stats:?}"
            )));
        }
        Ok(())
    }
}
