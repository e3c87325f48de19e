//! Selects how each request is decided in a cluster, and builds the command batch for the requests that
//! need the log. No I/O.
//!
//! The log can decide any request, but only after a quorum has stored the entry and this node has
//! applied it. No other path waits. `PathSelector::select` returns the first `DecisionPath`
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
//! `decide.rs` implements the first path, and `local_fallback.rs` the fourth. A standalone node always
//! takes the first path, so it builds no command batch.

use tollkeeper_engine::batch::{Command, CommandBatch, LogHealth, Outcome, SubmitError};
use tollkeeper_engine::charge::{Amend, CHARGES_MAX, Charge};
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Verdict};
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::{DecisionClock, Lookahead, Pinned};
use tollkeeper_engine::time::Now;

use crate::{Consensus, Core, LoadedPolicy, Service};

use super::billing::BeforeSubmit;
use super::denial_shortcut::{ChargedKeys, EarlierReads};
use super::error::CheckError;
use super::request::{
    Attempt, DeadlineClock, Item, ItemStage, ItemView, Operation, Owner, Requests, ServiceView,
};

/// The buffers for one command batch at a time.
#[derive(Default)]
pub(super) struct CommandBuilder {
    commands: CommandBatch,
    /// The readings of a check that is decided without the log.
    readings: Vec<Reading>,
}

/// What a node must remember of a command batch that is in the log.
#[derive(Clone, Copy)]
pub(super) struct CommandSummary {
    /// Whether some requests must follow in another command batch.
    pub(super) is_partial: bool,
    /// Whether there are commands other than checks.
    pub(super) has_others: bool,
    /// Whether the node awaits the outcomes even after the callers have their responses. It does so for
    /// commands that change [totals](tollkeeper_engine::billing::totals), and for a waiting check, whose
    /// next attempt would otherwise charge it again.
    pub(super) wants_late_outcomes: bool,
    /// The time until the earliest deadline of the requests. If the commands miss that deadline, requests
    /// with more time go into the next command batch, so no request fails because of another's deadline.
    pub(super) deadline_nanos: Option<u64>,
}

impl CommandBuilder {
    pub(super) fn commands(&self) -> &CommandBatch {
        &self.commands
    }

    /// Selects a decision path for each new request, and collects the commands of those that need the
    /// log. Returns `None` if there are none. Share decisions and shortcut denials get their outcomes here.
    pub(super) fn build<F: FnMut() -> Now>(
        &mut self,
        service: &Service,
        loaded: &LoadedPolicy,
        requests: &mut Requests,
        earlier_reads: EarlierReads<'_>,
        log_health: LogHealth,
        clock: &mut DecisionClock<F>,
    ) -> Option<CommandSummary> {
        use DecisionPath::{DenialShortcut, LocalTable, Log, Share, Unavailable};

        let (log, table) = (service.log()?, service.state.table());
        let view = ServiceView { loaded, pinned: &table.pin() };
        let version = loaded.policy.log_version();
        let mut selector =
            PathSelector::new(log, &service.state, view.pinned, version, log_health, earlier_reads);
        selector.refuses_billable = service.check.leave_state.refuses_billable();
        if service.state.has_outstanding_shares() {
            prefetch_shares(service, log, requests, view);
        }

        let Self { commands, readings } = self;
        commands.clear();
        let (mut denied, mut deadline, mut is_partial) = (0, None, false);
        let mut billing = BeforeSubmit::new(service, loaded, requests);
        for index in 0..requests.len() {
            if !matches!(requests.item(index).stage(), ItemStage::New) {
                continue;
            }
            if !billing.admit(requests.item(index), commands) {
                is_partial = true;
                break;
            }
            selector.needs_name = billing.needs_name();

            let path = match requests.item(index).owner(&service.state, view) {
                Owner::Client => selector.select(requests, index, clock, readings),
                Owner::OtherApi => Err(CheckError::OtherApi),
                Owner::Unknown => {
                    requests.push_probe(index, commands);
                    is_partial = true;
                    break;
                }
            };
            match path {
                Ok(LocalTable) => {}
                Ok(Share(decision)) => requests.record_share_decision(index, decision, readings),
                Ok(DenialShortcut(decision)) => {
                    denied += 1;
                    requests.record_outcome(index, Outcome::Decided(decision), readings);
                }
                Ok(Log(command)) => {
                    requests.record_before_state(index, view.pinned, clock);
                    let item = requests.item(index);
                    billing.prepare(item, clock.now(), commands);
                    deadline = item.deadline().into_iter().chain(deadline).min();
                    let number = commands.commands.len();
                    commands.push(command, item.operands());
                    requests.item_mut(index).submit(number, selector.is_denied_by_table);
                }
                Ok(Unavailable(why)) => requests.item_mut(index).reject(CheckError::Undecided(why)),
                Err(error) => requests.item_mut(index).reject(error),
            }
        }

        billing.finish(commands);
        commands.wants_late_outcomes |=
            requests.has_attempts() && requests.items().any(ItemView::needs_late_outcome);
        if denied > 0 {
            log.count_shortcuts(denied);
        }
        (!commands.commands.is_empty()).then(|| CommandSummary {
            is_partial,
            has_others: selector.has_other_commands,
            wants_late_outcomes: commands.wants_late_outcomes,
            deadline_nanos: deadline.map(|deadline| deadline.since(clock.refresh().time).get()),
        })
    }
}

/// Prefetches what share decisions read. Each load is a chain of cache misses, so issuing them
/// together lets the CPU overlap them.
fn prefetch_shares(core: &Core, log: &dyn Consensus, requests: &Requests, view: ServiceView<'_>) {
    for charges in requests.items().map(|item| item.charges()) {
        if core.state.has_outstanding_shares_for(charges) {
            log.prefetch(charges, view.pinned);
            charges.iter().for_each(|charge| view.pinned.prefetch(charge.key));
        }
    }
}

#[derive(Debug)]
enum DecisionPath {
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
struct PathSelector<'a> {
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
    has_other_commands: bool,
    /// Whether to keep looking for denials once a request goes to the log.
    expects_denials: bool,
    /// The keys of the connection's unapplied checks. `None` until the table denies a request.
    charged_keys: Option<ChargedKeys>,
    /// Whether the table denies the last request, which nevertheless goes to the log.
    is_denied_by_table: bool,
    /// The cached result of `is_in_contact`, which takes a lock. `None` until first needed.
    is_in_contact: Option<bool>,
    log_health: LogHealth,
    /// Set by the first shortcut denial. The following requests will probably read the table too.
    lookahead: Option<Lookahead>,
    deadlines: DeadlineClock,
    /// Whether the current request must carry a customer name to the log.
    needs_name: bool,
    /// Whether this node is leaving or stopping, and so might never learn what the log has billed.
    refuses_billable: bool,
}

impl<'a> PathSelector<'a> {
    fn new(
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
    fn select<F: FnMut() -> Now>(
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
