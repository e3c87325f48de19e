//! Invariants of waiting for a permit.
//!
//! - Callers hold no more permits than the limit allows (`permits`). Only a check that has not waited
//!   may fall back or fail open, and it gets no permit.
//! - No attempt is submitted for a caller that was denied or has left, so a permit that such a caller
//!   has won ends with its lease. Without failures, a node releases it for a parked check.
//! - A check is charged once if it was allowed, and never twice. A denied check is not charged, unless
//!   one of its attempts was in doubt (section 5.11 of `SPEC.md`).
//! - No waiter stays parked at a healthy node whose counter has room.
//! - Each wait ends by its delay, plus a margin.
//!
//! `wait_clients` checks the last two at every tick, and states their tolerances.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use tollkeeper_engine::batch::{AppliedBatch, Command, CommandBatch, Outcome};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_service::Service;

use crate::wait_calls::{Check, Frontend};

/// What a caller was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Allowed(Option<PermitId>),
    Denied,
    /// The caller left, or got no exact decision.
    Unknown,
}

#[derive(Debug)]
pub(crate) struct CheckRecord {
    check: Check,
    /// The node of each attempt that awaits its outcome.
    pub(crate) in_log_at: Vec<usize>,
    /// The true time of the last submission, in nanoseconds.
    pub(crate) submitted_at: u64,
    /// How many attempts had no outcome yet when the check went on, or never got one.
    attempts_in_doubt: u64,
    /// The permits that the log has granted to the check.
    granted: BTreeSet<[u8; 16]>,
    ending: Option<Ending>,
}

#[derive(Default)]
pub(crate) struct WaitModel {
    /// By the check's counter of the limit `once`.
    checks: BTreeMap<Key, CheckRecord>,
    released: BTreeSet<[u8; 16]>,
}

impl WaitModel {
    pub(crate) fn record(&self, key: Key) -> &CheckRecord {
        &self.checks[&key]
    }

    pub(crate) fn units_in_log(&self, node: usize) -> u64 {
        let attempts = |record: &CheckRecord| {
            record.in_log_at.iter().filter(|other| **other == node).count() as u64
        };
        self.checks.values().map(|record| attempts(record) * record.check.cost).sum()
    }

    pub(crate) fn on_arrival(&mut self, key: Key, check: Check) {
        let record = CheckRecord {
            check,
            in_log_at: Vec::new(),
            submitted_at: 0,
            attempts_in_doubt: 0,
            granted: BTreeSet::new(),
            ending: None,
        };
        self.checks.insert(key, record);
    }

    /// Returns the check that `batch` is an attempt of. No batch has more than one.
    fn attempted(&mut self, batch: &CommandBatch) -> Option<&mut CheckRecord> {
        let [Command::Check { .. }] = batch.commands[..] else { return None };
        let charge = batch.charges.iter().find(|charge| self.checks.contains_key(&charge.key))?;
        self.checks.get_mut(&charge.key)
    }

    pub(crate) fn on_submit(
        &mut self,
        node: usize,
        batch: &CommandBatch,
        now: u64,
    ) -> Result<(), String> {
        let Some(record) = self.attempted(batch) else { return Ok(()) };
        record.attempts_in_doubt += u64::from(!record.in_log_at.is_empty());
        record.in_log_at.push(node);
        record.submitted_at = now;
        match record.ending {
            Some(_) => Err(format!("node {node} submits a check that has ended: {record:?}")),
            None => Ok(()),
        }
    }

    pub(crate) fn on_outcome(&mut self, node: usize, batch: &CommandBatch, is_unknown: bool) {
        if let Some(record) = self.attempted(batch)
            && let Some(position) = record.in_log_at.iter().position(|other| *other == node)
        {
            record.in_log_at.remove(position);
            record.attempts_in_doubt += u64::from(is_unknown);
        }
    }

    /// Records that a client did not learn the outcome of an attempt.
    pub(crate) fn on_unknown_outcome(&mut self, key: Key) {
        self.checks.get_mut(&key).unwrap().attempts_in_doubt += 1;
    }

    pub(crate) fn on_restart(&mut self, node: usize) {
        for record in self.checks.values_mut() {
            record.attempts_in_doubt +=
                record.in_log_at.extract_if(.., |other| *other == node).count() as u64;
        }
    }

    pub(crate) fn on_applied(&mut self, batch: &CommandBatch, applied: &AppliedBatch) {
        if let [Outcome::Decided(decision) | Outcome::Replayed(decision)] =
            applied.outcomes.list[..]
            && let Some(record) = self.attempted(batch)
        {
            record.granted.extend(decision.permit.map(|permit| permit.id.0));
        }
        for command in &batch.commands {
            if let Command::Release(permit) | Command::ReleaseOnClose { permit, .. } = command {
                self.released.insert(permit.0);
            }
        }
    }

    pub(crate) fn on_ending(&mut self, key: Key, ending: Ending) {
        let record = self.checks.get_mut(&key).unwrap();
        record.attempts_in_doubt += u64::from(!record.in_log_at.is_empty());
        record.ending = Some(ending);
    }

    /// Checks a node's final state, one lease after the last caller has finished.
    pub(crate) fn check(&self, service: &Service, is_mild: bool) -> Result<(), String> {
        let (waiters, _) = service.permit_queue().stats();
        if waiters > 0 {
            return Err(format!("{waiters} waiters outlive their callers"));
        }
        for record in self.checks.values() {
            let CheckRecord { check, attempts_in_doubt: in_doubt, .. } = *record;
            let Some(ending) = record.ending else {
                return Err(format!("a check never ends: {record:?}"));
            };
            let (once, tries) = match ending {
                Ending::Allowed(_) => (1..=1, 1..=1 + in_doubt),
                Ending::Denied if in_doubt == 0 => (0..=0, 0..=1),
                Ending::Denied | Ending::Unknown => (0..=1, 0..=1 + in_doubt),
            };
            for (limit, times) in [("slots", 0..=0), ("once", once), ("tries", tries)] {
                let units = times.start() * check.cost..=times.end() * check.cost;
                if let Some(used) = check.used(service, limit).filter(|used| !units.contains(used))
                {
                    return Err(format!("`{limit}` has {used} units, not {units:?}: {record:?}"));
                }
            }

            let is_released = record.granted.iter().all(|permit| self.released.contains(permit));
            if is_mild && check.frontend != Frontend::Binary && !is_released {
                return Err(format!("a permit that no caller holds is not released: {record:?}"));
            }
        }
        Ok(())
    }
}

/// What a campaign must have exercised. All but the last concern checks that have waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Situation {
    Allowed,
    AllowedAtFollower,
    AllowedAfterElection,
    AllowedAfterPolicyChange,
    /// Only a binary client can change nodes.
    AllowedAtOtherNode,
    TimedOut,
    Left,
    LeftDuringAttempt,
    FellBackOnArrival,
}

const SITUATIONS: [Situation; 9] = [
    Situation::Allowed,
    Situation::AllowedAtFollower,
    Situation::AllowedAfterElection,
    Situation::AllowedAfterPolicyChange,
    Situation::AllowedAtOtherNode,
    Situation::TimedOut,
    Situation::Left,
    Situation::LeftDuringAttempt,
    Situation::FellBackOnArrival,
];

/// How often each situation occurred, for parked checks and for binary checks.
#[derive(Clone, Copy, Default)]
pub(crate) struct WaitTally([[u64; 2]; SITUATIONS.len()]);

impl WaitTally {
    pub(crate) fn count(&mut self, situation: Situation, frontend: Frontend) {
        self.0[situation as usize][usize::from(frontend == Frontend::Binary)] += 1;
    }

    pub(crate) fn add(&mut self, other: &Self) {
        let pairs = self.0.iter_mut().flatten().zip(other.0.iter().flatten());
        pairs.for_each(|(sum, count)| *sum += count);
    }

    /// Returns whether waiters of both kinds were allowed.
    pub(crate) fn has_winners(&self) -> bool {
        !self.0[Situation::Allowed as usize].contains(&0)
    }

    /// Returns the situations that did not occur for both kinds of check.
    pub(crate) fn missing(&self) -> Vec<Situation> {
        let is_missing = |situation: &Situation| {
            let [parked, binary] = self.0[*situation as usize];
            binary == 0 || parked == 0 && *situation != Situation::AllowedAtOtherNode
        };
        SITUATIONS.into_iter().filter(is_missing).collect()
    }
}

impl fmt::Debug for WaitTally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = SITUATIONS.iter().zip(self.0);
        f.debug_map().entries(counts.filter(|(_, counts)| *counts != [0; 2])).finish()
    }
}
