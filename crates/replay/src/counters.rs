//! Drives a private engine state on the clock of the logs.
//!
//! Some of a request's effects happen when the request ends. A request that starts at 12:00:00 and
//! takes 3 s is checked at 12:00:00. If it is allowed, then at 12:00:03 its permit is released and
//! its usage report is charged. The report holds the costs that are only known afterwards, such as
//! an LLM's tokens. These effects are queued by end time, and applied before the next check.

use std::collections::BTreeMap;
use std::sync::Arc;

use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::{DecisionClock, SweepCursor, Table};
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime};
use tollkeeper_node::config::KEYS_MAX_HIGHEST;
use tollkeeper_policy::Handle;

use crate::ReplayError;

/// At this many requests in flight, the request that ends first is completed early. This bounds
/// memory.
const IN_FLIGHT_MAX: usize = 1 << 20;

/// The number of checks between sweep steps, which reclaim fresh counters.
const SWEEP_CHECKS: u64 = 4096;

/// A logged request, resolved to charges.
#[derive(Clone, Copy)]
pub(crate) struct ResolvedRequest<'c> {
    pub(crate) charges: &'c [Charge],
    /// In nanoseconds.
    pub(crate) duration: u64,
    /// The charges to apply when the request ends.
    pub(crate) report: &'c [Charge],
}

/// The work that remains for the end of an allowed request.
struct InFlightRequest {
    permit: Option<PermitId>,
    report: Vec<Charge>,
}

pub(crate) struct Counters {
    state: State,
    /// The table of `state`. Safe to cache, because a replay never replaces the table.
    table: Arc<Table>,
    details: CommandDetails,
    /// The start of the first request, in Unix nanoseconds. Engine timestamps count from here.
    origin: u64,
    /// The current time in Unix nanoseconds. Never moves backwards.
    time: u64,
    checks: u64,
    /// Keyed by end time, then by check number to break ties.
    in_flight: BTreeMap<(u64, u64), InFlightRequest>,
    cursor: SweepCursor,
}

impl Counters {
    pub(crate) fn new(origin: u64, seed: &Seed) -> Self {
        let state = State::new(KEYS_MAX_HIGHEST, seed);
        let table = Arc::clone(&state.table());
        Self {
            state,
            table,
            details: Default::default(),
            origin,
            time: origin,
            checks: 0,
            in_flight: Default::default(),
            cursor: Default::default(),
        }
    }

    /// Configures the usage totals that the API's spillover chains and prepaid balances need.
    pub(crate) fn with_billing(self, handle: &Handle) -> Self {
        handle.configure_payment_totals(&self.state, self.now().utc);
        self
    }

    fn now(&self) -> Now {
        Now::new(Timestamp::from_nanos(self.time - self.origin + 1), UtcTime::from_nanos(self.time))
    }

    fn advance_to(&mut self, time: u64) {
        self.time = self.time.max(time);
        self.table.advance_to(self.now());
    }

    fn apply(&mut self, command: Command, charges: &[Charge]) -> Result<Outcome, ReplayError> {
        let operands = Operands { charges, ..Operands::default() };
        let mut clock = DecisionClock::at(self.now());
        match self.state.apply(command, operands, &self.table.pin(), &mut clock, &mut self.details)
        {
            Outcome::Refused(refusal) => Err(ReplayError::Refused(refusal)),
            outcome => Ok(outcome),
        }
    }

    pub(crate) fn prefetch(&self, charges: &[Charge]) {
        let pinned = self.table.pin();
        for charge in charges {
            pinned.prefetch(charge.key);
        }
    }

    /// Completes the requests that have ended by `time`, then decides `resolved_request`.
    pub(crate) fn check(
        &mut self,
        time: u64,
        resolved_request: &ResolvedRequest<'_>,
    ) -> Result<Decision, ReplayError> {
        self.complete_requests(time)?;
        self.advance_to(time);

        self.checks += 1;
        if self.checks.is_multiple_of(SWEEP_CHECKS) {
            let now = self.now();
            self.state.sweep(&mut self.cursor, || now);
        }

        let check = Command::Check { charges: resolved_request.charges.len() as u16, id: None };
        let decision = match self.apply(check, resolved_request.charges)? {
            Outcome::Decided(decision) => decision,
            _ => Decision::plain(Verdict::Deny, None, self.now()),
        };

        let permit = decision.permit.map(|permit| permit.id);
        let has_work_at_end = permit.is_some() || !resolved_request.report.is_empty();
        if decision.verdict == Verdict::Allow && has_work_at_end {
            let end = self.time + decision.delay.get() + resolved_request.duration;
            self.in_flight.insert(
                (end, self.checks),
                InFlightRequest { permit, report: resolved_request.report.to_vec() },
            );
        }
        Ok(decision)
    }

    fn complete_requests(&mut self, time: u64) -> Result<(), ReplayError> {
        while let Some((end, InFlightRequest { permit, report })) = self.pop_completed(time) {
            self.advance_to(end.min(time));
            if let Some(permit) = permit {
                self.apply(Command::Release(permit), &[])?;
            }

            let charges = report.len() as u16;
            if charges > 0 {
                self.apply(Command::Amend { charges, amend: Amend::AddCost, id: None }, &report)?;
            }
        }
        Ok(())
    }

    fn pop_completed(&mut self, time: u64) -> Option<(u64, InFlightRequest)> {
        let is_full = self.in_flight.len() >= IN_FLIGHT_MAX;
        let first = self.in_flight.first_entry()?;
        let (end, _) = *first.key();
        (is_full || end <= time).then(|| (end, first.remove()))
    }

    /// Returns one reading for each charge of the last check.
    pub(crate) fn readings(&mut self) -> &mut [Reading] {
        &mut self.details.readings
    }

    /// Returns how many units of the charge's counter will be in use after `span`, assuming no
    /// further charges.
    pub(crate) fn used_after(&self, charge: &Charge, span: Nanos) -> Result<u64, ReplayError> {
        let later = self.now().after(span);
        self.table.advance_to(later);
        let fill = self.table.pin().read(charge, later).map_err(ReplayError::Refused)?;
        Ok(charge.quota.limit() - charge.quota.remaining(fill))
    }
}
