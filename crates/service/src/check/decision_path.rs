//! Selects how each request is decided.
//!
//! The log can decide any request, but only after a quorum has stored the entry and this node has
//! applied it. No other path waits. [`PathSelector::select`] returns the first [`DecisionPath`]
//! whose conditions hold:
//!
//! 1. `LocalTable`: the node is standalone, or the request changes no counter.
//! 2. `Share`: this node's quota shares cover the check. The check has no idempotency key to
//!    remember and no customer name to supply, and all earlier requests for the log are checks.
//! 3. `DenialShortcut`: this node is in contact with the leader, its table denies the request, and
//!    no unapplied request of the connection [can change the denial](super::denial_shortcut).
//! 4. `Unavailable`: the log is stalled or slower than the caller can wait, and the request can do
//!    without it.
//! 5. `Log`: all other requests.
//!
//! A request that is past its deadline or too large for the log is rejected instead.
//!
//! `decide.rs` implements the first path, `local_fallback.rs` the fourth, and `command_builder.rs`
//! the others. A standalone node always takes the first path, so it creates no selector.

use tollkeeper_engine::batch::{Command, LogHealth, SubmitError};
use tollkeeper_engine::charge::{Amend, CHARGES_MAX, Charge};
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Verdict};
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::{DecisionClock, Lookahead, Pinned};
use tollkeeper_engine::time::Now;

use crate::Consensus;

use super::deadline::DeadlineClock;
use super::denial_shortcut::{ChargedKeys, EarlierReads};
use super::error::CheckError;
use super::request::{Attempt, Item, Operation, Requests};

#[derive(Debug)]
pub(super) enum DecisionPath {
    /// Applied to this node's table, after the preceding requests.
    LocalTable,
    /// Allowed from this node's quota share, and replicated asynchronously.
    Share(Decision),
    /// Denied by this node's table, without a log entry.
    DenialShortcut(Decision),
    /// Not submitted, for this reason. The limits' `when_unavailable` applies.
    Unavailable(SubmitError),
    /// Replicated as this command, which every node applies.
    Log(Command),
}

/// The path selection state for one command batch. Requests must be passed in order.
pub(super) struct PathSelector<'a> {
    log: &'a dyn Consensus,
    state: &'a State,
    pinned: &'a Pinned<'a>,
    /// The version of the policy that the requests were resolved under.
    policy_version: u64,
    earlier_reads: EarlierReads<'a>,
    /// Whether an earlier request of this batch goes to the log.
    has_logged: bool,
    /// Whether all of the connection's unapplied commands are checks. Any other command could free
    /// units, so neither a share decision nor a shortcut denial may overtake it.
    has_only_checks: bool,
    /// Whether this batch itself has a command other than a check.
    pub(super) has_other_commands: bool,
    /// Whether to keep looking for denials once a request goes to the log.
    expects_denials: bool,
    /// The keys of the connection's unapplied checks. `None` until the table denies a request.
    charged_keys: Option<ChargedKeys>,
    /// Whether the table denies the last request, which nevertheless goes to the log.
    pub(super) is_denied_by_table: bool,
    /// The cached result of `is_in_contact`, which takes a lock. `None` until first needed.
    is_in_contact: Option<bool>,
    log_health: LogHealth,
    /// Set by the first shortcut denial. The following requests will probably read the table too.
    lookahead: Option<Lookahead>,
    deadlines: DeadlineClock,
    /// Whether the current request must carry a customer name to the log.
    pub(super) needs_name: bool,
    /// Whether this node is leaving or stopping, and so might never learn what the log has billed.
    pub(super) refuses_billable: bool,
}

impl<'a> PathSelector<'a> {
    pub(super) fn new(
        log: &'a dyn Consensus,
        state: &'a State,
        pinned: &'a Pinned<'a>,
        policy_version: u64,
        log_health: LogHealth,
        earlier_reads: EarlierReads<'a>,
    ) -> Self {
        Self {
            log,
            state,
            pinned,
            policy_version,
            earlier_reads,
            has_logged: false,
            has_only_checks: earlier_reads.has_only_checks,
            has_other_commands: false,
            expects_denials: earlier_reads.had_denials,
            charged_keys: None,
            is_denied_by_table: false,
            is_in_contact: None,
            log_health,
            lookahead: None,
            deadlines: DeadlineClock::default(),
            needs_name: false,
            refuses_billable: false,
        }
    }

    /// Returns the path for the request at `index`. If the path includes a decision, `readings`
    /// receives the decision's readings.
    #[inline(always)]
    pub(super) fn select<F: FnMut() -> Now>(
        &mut self,
        requests: &Requests,
        index: usize,
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<DecisionPath, CheckError> {
        let item = requests.item(index);
        if self.refuses_billable && item.affects_totals(self.state.totals()) {
            return Err(CheckError::Undecided(SubmitError::Stopping));
        }
        if !item.changes_state() {
            return Ok(DecisionPath::LocalTable);
        }

        let charges = item.charges();
        let command = item.command();
        let has_shares = self.state.has_outstanding_shares_for(charges);
        if self.deadlines.has_expired(&item, clock) {
            return Err(CheckError::Undecided(SubmitError::DeadlineExceeded));
        }
        if charges.len() > CHARGES_MAX {
            // Refuse here, because no node could apply such a command.
            return Err(CheckError::Refused(Refusal::TooManyCharges { found: charges.len() }));
        }

        let is_check_needing_no_id =
            matches!(command, Command::Check { id, .. } if id.is_none() || item.is_id_optional());
        if has_shares
            && self.has_only_checks
            && !self.needs_name
            && is_check_needing_no_id
            && let Some(decision) =
                self.log.try_allow(charges, self.policy_version, clock.now(), readings)
        {
            return Ok(DecisionPath::Share(decision));
        }

        self.is_denied_by_table = false;
        if (self.expects_denials || !self.has_logged)
            && self.has_only_checks
            && (is_check_needing_no_id || matches!(command, Command::Reservation { id: None, .. }))
            && !charges.iter().any(Charge::counts_denials)
            && let Ok(decision) = self.state.peek(charges, self.pinned, clock, readings)
            && decision.verdict == Verdict::Deny
            && self.accepts_denial(requests, index, readings, decision.now)
        {
            return Ok(DecisionPath::DenialShortcut(decision));
        }

        if self.log_health != LogHealth::Healthy
            && let Some(cause) = log_bypass_reason(self.log_health, &item, charges)
        {
            return Ok(DecisionPath::Unavailable(cause));
        }

        self.has_logged = true;
        if !matches!(command, Command::Check { .. }) {
            self.has_only_checks = false;
            self.has_other_commands = true;
        }
        if let Some(charged_keys) = &mut self.charged_keys
            && !self.is_denied_by_table
        {
            charged_keys.insert(charges);
        }
        Ok(DecisionPath::Log(command))
    }

    /// Returns whether the table's denial of the request at `index` may be sent without the log.
    #[inline(never)]
    fn accepts_denial(
        &mut self,
        requests: &Requests,
        index: usize,
        readings: &[Reading],
        now: Now,
    ) -> bool {
        let item = requests.item(index);
        let charges = item.charges();
        // A bucket with a new quota must go through the log once. Until then it refills at the old
        // rate.
        if charges.iter().any(|charge| self.pinned.would_convert(charge, now))
            || !*self.is_in_contact.get_or_insert_with(|| self.log.is_in_contact())
        {
            return false;
        }

        self.expects_denials = true;
        let lookahead = self.lookahead.get_or_insert_default();
        self.pinned.look_ahead(requests.charges(), item.charges_end() + 1, lookahead, now);
        if !self.has_logged && self.earlier_reads.pending.is_none() {
            return true;
        }

        let charged_keys = self
            .charged_keys
            .get_or_insert_with(|| ChargedKeys::collect(self.earlier_reads, requests));
        self.is_denied_by_table = charged_keys.may_affect_denial(charges, readings);
        !self.is_denied_by_table
    }
}

/// Returns the reason to keep a request out of an unhealthy log, or `None` if a late decision is
/// better than none.
#[cold]
fn log_bypass_reason(
    log_health: LogHealth,
    item: &Item,
    charges: &[Charge],
) -> Option<SubmitError> {
    let (LogHealth::Late(cause) | LogHealth::Stalled(cause)) = log_health else { return None };
    // A retroactive cost belongs to a request that was already served, and only window limits can
    // be charged afterwards. So it waits for a log that is merely late.
    let has_retroactive_cost =
        charges.iter().any(|charge| charge.on.is_retroactive() && charge.cost > 0);
    let is_stalled = matches!(log_health, LogHealth::Stalled(_));
    let bypasses_log = match item.operation() {
        Operation::Check { .. } => is_stalled || !has_retroactive_cost,
        Operation::Amend { amend: Amend::AddCost, .. } => is_stalled,
        Operation::CheckInline(_) | Operation::OpenSession { .. } => {
            item.attempt() == Attempt::NotLast
        }
        _ => false,
    };
    bypasses_log.then_some(cause)
}

#[cfg(test)]
mod tests;
