//! Builds the command batch for the requests that need the log. No I/O.

use tollkeeper_engine::batch::{CommandBatch, LogHealth, Outcome};
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::Now;

use crate::{Consensus, Core, LoadedPolicy, Service};

use super::billing::BeforeSubmit;
use super::decision_path::{DecisionPath, PathSelector};
use super::denial_shortcut::EarlierReads;
use super::error::CheckError;
use super::request::{ItemStage, ItemView, Owner, Requests, ServiceView};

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
