//! The engine's state during a replay, and the requests that are still running in it.
//!
//! The log's times drive the clock. A request that begins at 12:00:00 and takes 3 s is checked at
//! 12:00:00. If it is allowed, it runs until 12:00:03. Then its permit is released, and its usage
//! report is charged: the costs that are known only afterwards, such as a language model's tokens.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::config::KEYS_MAX_HIGHEST;
use crate::engine::batch::{Command, CommandDetails, Operands, Outcome};
use crate::engine::charge::{Amend, Charge};
use crate::engine::decision::{Decision, Reading, Verdict};
use crate::engine::key::Seed;
use crate::engine::permit::PermitId;
use crate::engine::state::State;
use crate::engine::table::{DecisionClock, SweepCursor, Table};
use crate::engine::time::{Nanos, Now, Timestamp, UtcTime};
use crate::policy::Handle;

use super::ReplayError;

/// The most requests that run at once. To make room, the one that would end next is ended early.
const IN_FLIGHT_MAX: usize = 1 << 20;

/// After so many checks, some counters that are fresh again are freed.
const SWEEP_CHECKS: u64 = 4096;

/// A request, as the engine gets it.
#[derive(Clone, Copy)]
pub(super) struct Call<'c> {
    pub(super) charges: &'c [Charge],
    /// How long it runs if it is allowed, in nanoseconds.
    pub(super) duration: u64,
    /// What its usage report charges when it ends.
    pub(super) report: &'c [Charge],
}

/// What is left to do when an allowed request ends.
struct InFlightRequest {
    permit: Option<PermitId>,
    report: Vec<Charge>,
}

/// All counters of one replay.
pub(super) struct Counters {
    state: State,
    /// The table of `state`. A replay never replaces it.
    table: Arc<Table>,
    details: CommandDetails,
    /// When the log begins, and how far it has come, in nanoseconds since 1970.
    origin: u64,
    time: u64,
    checks: u64,
    /// By the time at which each request ends, and then by the number of its check.
    in_flight: BTreeMap<(u64, u64), InFlightRequest>,
    cursor: SweepCursor,
}

impl Counters {
    pub(super) fn new(origin: u64, seed: &Seed) -> Self {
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

    /// Keeps the totals that the split chains and balances of an API need.
    pub(super) fn with_billing(self, handle: &Handle) -> Self {
        handle.configure_payment_totals(&self.state, self.now().utc);
        self
    }

    fn now(&self) -> Now {
        Now::new(Timestamp::from_nanos(self.time - self.origin + 1), UtcTime::from_nanos(self.time))
    }

    /// Advances the clock to `time`, unless it is later already.
    fn advance_to(&mut self, time: u64) {
        self.time = self.time.max(time);
        self.table.advance_to(self.now());
    }

    fn apply(&mut self, command: Command, charges: &[Charge]) -> Result<Outcome, ReplayError> {
        let operands = Operands { charges, ..Operands::default() };
        let mut decision_clock = DecisionClock::at(self.now());
        match self.state.apply(
            command,
            operands,
            &self.table.pin(),
            &mut decision_clock,
            &mut self.details,
        ) {
            Outcome::Refused(refusal) => Err(ReplayError::Refused(refusal)),
            outcome => Ok(outcome),
        }
    }

    /// Begins to load the counters of these charges.
    pub(super) fn prefetch(&self, charges: &[Charge]) {
        let pinned = self.table.pin();
        for charge in charges {
            pinned.prefetch(charge.key);
        }
    }

    /// Ends the requests that have ended by then, and decides a new one.
    pub(super) fn check(&mut self, time: u64, call: &Call<'_>) -> Result<Decision, ReplayError> {
        self.complete_requests(time)?;
        self.advance_to(time);

        self.checks += 1;
        if self.checks.is_multiple_of(SWEEP_CHECKS) {
            let now = self.now();
            self.state.sweep(&mut self.cursor, || now);
        }

        let check = Command::Check { charges: call.charges.len() as u16, id: None };
        let decision = match self.apply(check, call.charges)? {
            Outcome::Decided(decision) => decision,
            _ => Decision::plain(Verdict::Deny, None, self.now()),
        };

        let permit = decision.permit.map(|permit| permit.id);
        let has_work_at_end = permit.is_some() || !call.report.is_empty();
        if decision.verdict == Verdict::Allow && has_work_at_end {
            let end = self.time + decision.delay.get() + call.duration;
            self.in_flight.insert(
                (end, self.checks),
                InFlightRequest { permit, report: call.report.to_vec() },
            );
        }
        Ok(decision)
    }

    /// Releases the permits and charges the reports of the requests that have ended by this time.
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

    /// Takes the request that ends first, with its end, if it has ended or must make room.
    fn pop_completed(&mut self, time: u64) -> Option<(u64, InFlightRequest)> {
        let is_full = self.in_flight.len() >= IN_FLIGHT_MAX;
        let first = self.in_flight.first_entry()?;
        let (end, _) = *first.key();
        (is_full || end <= time).then(|| (end, first.remove()))
    }

    /// The readings of the last check.
    pub(super) fn readings(&mut self) -> &mut [Reading] {
        &mut self.details.readings
    }

    /// The units that a counter has in use after this time, if nothing is charged until then.
    pub(super) fn used_after(&self, charge: &Charge, span: Nanos) -> Result<u64, ReplayError> {
        let later = self.now().after(span);
        self.table.advance_to(later);
        let fill = self.table.pin().read(charge, later).map_err(ReplayError::Refused)?;
        Ok(charge.quota.limit() - charge.quota.remaining(fill))
    }
}
