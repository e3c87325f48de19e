//! Local answers keep their bound, deny nobody wrongly, and leave the table with each unit at most
//! once.
//!
//! Every request but those that may be answered from memory also charges the limit `once` on a
//! counter of its own. So the readings of the log say what has become of each.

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

/// What has broken the invariant.
#[derive(Debug)]
pub(in super::super) struct Violation(pub(in super::super) String);

/// A node and its boot.
pub(in super::super) type Incarnation = (usize, u64);

/// The limit that a request is for, besides `once`.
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
    /// Asks for far more than the quota.
    Greedy,
    /// Asks for a third of it.
    Modest,
    /// Is reset now and then.
    ResetTarget,
    /// Stands for the operator who does that.
    Operator,
    /// Asks for more than the quota at once, and never again.
    Bursting(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum DecidedBy {
    Log,
    Share,
    LocalFallback,
    /// No limit has decided.
    Undecided,
}

#[derive(Clone, Copy, Debug)]
pub(in super::super) struct CallResponse {
    pub(in super::super) verdict: Option<Verdict>,
    pub(in super::super) decided_by: DecidedBy,
}

/// A request, as of its present try.
#[derive(Clone, Debug)]
pub(in super::super) struct Call {
    pub(in super::super) number: u64,
    pub(in super::super) route: Route,
    pub(in super::super) user: Caller,
    pub(in super::super) id: Option<RequestId>,
    /// Whether the node knows that a local answer is final.
    pub(in super::super) is_last_attempt: bool,
    request_key: Key,
    /// The counter of its route.
    route_key: Key,
    first_called_at: Option<u64>,
    pub(in super::super) called_at: u64,
    /// What the node's table showed as used, and whether the node had caught up.
    observed: (u64, bool),
    /// The day by the node's clock.
    day: u64,
    /// See [`wall_step`].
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

/// How far wall time is ahead of a steady time, in tenths of a second. It changes when a downtime
/// is skipped, which ends one window by the clock early and begins another in its middle.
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

    fn bound(self) -> Bound {
        let (burst, window_nanos) = match self {
            // A second may contain parts of two windows.
            Self::Fixed => (2 * self.quota(), SECOND * 99 / 100),
            Self::Day | Self::Tiny => (self.quota(), 86_400 * SECOND),
            _ => (self.quota(), SECOND),
        };
        Bound { burst, units: self.quota(), window_nanos, is_per_window: self != Self::Bucket }
    }
}

/// What the log has done on the counter of one request.
#[derive(Default)]
struct LogRecord {
    /// The place in the log of the last command, and the units used after it.
    used: ((u64, u64), u64),
    /// When a node first applied a check that allowed it.
    allowed_at: Option<u64>,
    /// The time of that check.
    timestamp: Now,
    permit: Option<PermitId>,
    /// Whether a node has not learnt the outcome of a check, and of an amendment.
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
    /// When each node has applied resets.
    resets: BTreeMap<usize, Vec<u64>>,
    /// When each node has last applied a command to a counter.
    changed: BTreeMap<(usize, Key), u64>,
    /// The latest cluster time of an entry.
    time: Timestamp,
}

impl FallbackModel {
    pub(in super::super) fn on_call(&mut self, call: &Call) {
        self.logged.entry(call.request_key).or_default();
    }

    /// A node has not learnt the outcome of a group.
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

    /// A node has applied a group. No request may be charged twice.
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

    /// Whether a caller was told by the log, within one sliding window, that a whole quota is
    /// allowed. Then it has not kept to a third: its retries have piled up, or cluster time stood
    /// still with all nodes down.
    fn has_exhausted_quota(&self, call: &Call) -> bool {
        let is_recent = |log_record: &LogRecord| {
            log_record.allowed_at.is_some()
                && self.time.since(log_record.timestamp.time).get() <= SECOND * 65 / 64
        };
        let matching = self.completed.iter().filter(|answered| {
            (answered.call.route, answered.call.user, answered.response.decided_by)
                == (Route::Sliding, call.user, DecidedBy::Log)
                && answered.response.verdict == Some(Verdict::Allow)
                && is_recent(&self.logged[&answered.call.request_key])
        });
        call.route == Route::Sliding && matching.count() as u64 >= call.route.quota()
    }

    /// The requests of one user and route that a run has allowed without the log, each once.
    fn admitted_locally<'a>(
        &'a self,
        call: &'a Call,
        incarnation: Incarnation,
        predicate: impl Fn(&CompletedCall) -> bool,
    ) -> u64 {
        let matching = self.completed.iter().filter(|answered| {
            (answered.incarnation, answered.call.route, answered.call.user)
                == (incarnation, call.route, call.user)
        });
        let matching = matching.filter(|answered| {
            answered.response.decided_by != DecidedBy::Log
                && answered.response.verdict == Some(Verdict::Allow)
        });
        matching
            .filter(|answered| predicate(answered))
            .map(|answered| answered.call.number)
            .collect::<BTreeSet<_>>()
            .len() as u64
    }

    fn allow_violation(
        &self,
        call: &Call,
        incarnation: Incarnation,
        now: u64,
    ) -> Option<&'static str> {
        let is_used_up =
            call.route == Route::Day && call.observed.1 && call.observed.0 >= call.route.quota();
        // A refund may have come since the table was read.
        if call.id.is_none() && is_used_up && now <= call.called_at + SECOND / 1000 {
            return Some("passes although the table shows it as used up");
        }
        let is_recent =
            |answered: &CompletedCall| answered.call.called_at + SECOND * 99 / 100 > now;
        (call.route == Route::Memory
            && self.admitted_locally(call, incarnation, is_recent) > call.route.quota())
        .then_some("passes beside what was admitted from memory")
    }

    fn denial_violation(
        &self,
        call: &Call,
        incarnation: Incarnation,
        now: u64,
    ) -> Option<&'static str> {
        // The node may have changed while the request waited, and answers of this tick may be
        // missing.
        let is_at_once = now <= call.called_at + SECOND / 1000;
        if call.route == Route::Day
            && is_at_once
            && !call.observed.1
            && self.admitted_locally(call, incarnation, |_| true) == 0
        {
            return Some("is denied by a table that may be old");
        }
        let reset_at =
            *self.resets.get(&incarnation.0)?.last().filter(|at| **at < call.called_at)?;
        let since =
            self.admitted_locally(call, incarnation, |answered| answered.replied_at >= reset_at);
        let is_as_seen = self
            .changed
            .get(&(incarnation.0, call.route_key))
            .is_none_or(|at| *at < call.called_at);
        let has_capacity = is_as_seen && call.observed.0 + since < call.route.quota();
        (call.route == Route::Tiny && is_at_once && has_capacity)
            .then_some("is denied for units from before a reset")
    }

    /// The log and each run of a node admit one limit each.
    pub(in super::super) fn check_bound(&self) -> Result<(), Violation> {
        let (mut shares, mut seen) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
        for CompletedCall { call, incarnation, response, replied_at, .. } in &self.completed {
            let LogRecord { allowed_at, timestamp, .. } = self.logged[&call.request_key];
            let by = Some(*incarnation).filter(|_| {
                response.decided_by == DecidedBy::LocalFallback && allowed_at.is_none()
            });
            // A late charge makes the log take a request id for done.
            let is_repeat =
                response.decided_by == DecidedBy::Log && allowed_at.is_none() && call.id.is_some();
            if response.verdict == Some(Verdict::Allow)
                && call.route != Route::Tiny
                && !is_repeat
                && seen.insert((call.number, by))
            {
                let (from, skipped) = match by {
                    Some(_) => (call.called_at, call.wall_step),
                    None => (
                        call.first_called_at.unwrap(),
                        wall_step(timestamp, timestamp.time.as_nanos()),
                    ),
                };
                let era = if call.route == Route::Fixed { skipped } else { call.day };
                let admission = (from, allowed_at.unwrap_or(0).max(*replied_at), 1);
                shares.entry((call.route, call.user, by, era)).or_default().push(admission);
            }
        }
        shares
            .into_iter()
            .try_for_each(|(share, admitted)| check_intervals(&share, share.0.bound(), admitted))
            .map_err(Violation)
    }

    /// What a run that has lasted to the end has answered by itself is in the table, or counted.
    pub(in super::super) fn check_incarnation(
        &self,
        incarnation: Incarnation,
        stats: LocalStats,
    ) -> Result<(), Violation> {
        let local = || {
            self.completed.iter().filter(|answered| {
                answered.incarnation == incarnation
                    && answered.response.decided_by == DecidedBy::LocalFallback
            })
        };
        let is_one_day =
            self.completed.iter().all(|answered| answered.call.day == self.completed[0].call.day);
        let has_dropped = stats.uncharged[UnchargedReason::Dropped as usize] > 0;
        let mut missing = BTreeSet::new();
        for CompletedCall { call, response, is_final, .. } in
            local().filter(|answered| answered.call.route != Route::Memory)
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
        // A request with an id may have been done before, and counted nothing.
        let (mut min_units, mut with_id) = (0, BTreeSet::new());
        for CompletedCall { call, .. } in
            local().filter(|answered| answered.response.verdict == Some(Verdict::Allow))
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
