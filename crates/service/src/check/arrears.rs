//! Pays what this node owes the log, and hands the rest to its next run.
//!
//! An [`Instalment`] is one [group] of arrears on its way to the log. A *run* lasts from a start
//! of the process to its end.
//!
//! [group]: tollkeeper_engine::group::Group

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tollkeeper_engine::billing::totals::{Cause, Concerned, Gap, Note, Span, seconds_of};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::group::{Group, LogHealth, Outcomes, Undecided};
use tollkeeper_engine::local::{Instalment, Local};

use crate::{Consensus, Core, Service};

use super::local_state::LocalState;

/// How long the task waits before it looks again whether the log takes corrections.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// How often an idle task looks whether its service is gone.
const IDLE: Duration = Duration::from_secs(60);

/// An instalment on its way through the log. If this is dropped, its outcomes count as unknown.
struct Paying<'a> {
    arrears: Arrears<'a>,
    instalment: Option<Instalment>,
}

impl Paying<'_> {
    fn finish(&mut self, outcomes: Result<&Outcomes, Undecided>) {
        let Some(instalment) = self.instalment.take() else { return };
        let Arrears { core, local } = self.arrears;
        let now = outcomes.map_or_else(|_| core.now(), |outcomes| outcomes.now);
        local.lock().note_paid(instalment, outcomes, local.own_time(core, now));
    }
}

impl Drop for Paying<'_> {
    fn drop(&mut self) {
        self.finish(Err(Undecided::Unknown));
    }
}

/// Whether the log is likely to take what this node sends.
pub(super) fn is_well(log: &dyn Consensus) -> bool {
    log.log_health(None) == LogHealth::Well && log.is_in_contact()
}

/// What this node owes the log: the corrections and notes that follow from answers which it gave
/// without the log.
#[derive(Clone, Copy)]
pub struct Arrears<'a> {
    pub(super) core: &'a Core,
    pub(super) local: &'a LocalState,
}

impl<'a> Arrears<'a> {
    /// Locks what this node owes, with the numbers that limits have now.
    pub(super) fn lock(self) -> MutexGuard<'a, Local> {
        let mut local = self.local.lock();
        local.follow(self.core.loaded().policy.numbering());
        local
    }

    /// Acts on a note about totals: at once on a single node, and else as soon as the log takes it.
    #[cold]
    pub(super) fn note(self, note: Note<'_>) {
        if self.core.is_in_cluster() {
            self.lock().owe(note);
            self.local.announce_arrears();
        } else {
            self.core.state.totals().take_note(note, self.core.now(), &mut self.core.allowance());
        }
    }

    /// Sends one group of corrections. Returns true if the next may follow without a pause: this
    /// group was full, and the log has performed it.
    async fn pay_one_group(self, log: &dyn Consensus) -> bool {
        // This comes first, so that the log refuses the instalment if the policy changes meanwhile.
        let version = self.core.loaded().policy.log_version();
        let Some(instalment) = self.next_instalment(log) else { return false };
        let is_full = instalment.is_full();
        let reply = (!instalment.group.commands.is_empty())
            .then(|| log.perform(&instalment.group, version, None, None));
        let mut paying = Paying { arrears: self, instalment: Some(instalment) };
        let Some(reply) = reply else { return false };

        let performed = reply.await.unwrap_or(Err(Undecided::Unknown));
        paying.finish(performed.as_ref().map(|applied| &applied.outcomes).map_err(|cause| *cause));
        performed.is_ok() && is_full
    }

    fn next_instalment(self, log: &dyn Consensus) -> Option<Instalment> {
        let is_well = is_well(log);
        let now = self.core.now();
        let loaded = self.core.loaded();
        let window_of = |id| {
            let (_, limit) = loaded.policy.api_limits().find(|(_, limit)| limit.id == id)?;
            limit.capacity.window_for_all(now.calendar())
        };

        let mut local = self.lock();
        local.resolve_in_doubt(
            |id| self.core.state.done(id),
            is_well,
            self.local.own_time(self.core, now),
        );
        if !is_well {
            return None;
        }
        Some(local.pay(self.core.state.totals(), log.takes_late_charges(), now, window_of))
    }

    /// Resolves once this node may have fallen into arrears, at once if that was since the last
    /// call.
    pub async fn arisen(self) {
        self.local.in_arrears.notified().await;
    }

    /// For each limit with totals, when its totals would be wrong if this node were lost now.
    pub fn totals_at_risk(self) -> BTreeMap<LimitId, Span> {
        let mut at_risk = self.lock().at_risk(seconds_of(self.core.now().calendar()));
        at_risk.retain(|limit, span| {
            self.core.state.totals().may_record_gap(Concerned::all(*limit), *span)
        });
        at_risk
    }

    /// What the next run owes if this one is lost with these totals at risk.
    pub fn after_loss(self, at_risk: &BTreeMap<LimitId, Span>) -> Group {
        let mut notes = Vec::new();
        for (&limit, &span) in at_risk {
            Note::Gap(Concerned::all(limit), Gap { cause: Cause::NodeLost, span })
                .encode(&mut notes);
        }
        let mut group = Group::default();
        group.push_notes(&notes);
        self.lock().push_edition(&mut group);
        group
    }

    /// Waits until this node owes nothing that it can pay now, and no answer waits for its outcome.
    pub async fn wait_until_paid(self) {
        while self.core.log().is_some_and(|log| self.is_busy(log)) {
            sleep(RETRY_AFTER).await;
        }
    }

    fn is_busy(self, log: &dyn Consensus) -> bool {
        let is_well = is_well(log);
        let local = self.local.lock();
        local.awaits_log() || (is_well && local.is_settling())
    }

    /// Takes all arrears, for the next run. [`keep_correcting`] must have ended.
    pub fn take(self) -> Vec<Group> {
        let at_risk = self.totals_at_risk();
        let gaps = self.after_loss(&at_risk);
        let mut local = self.lock();
        let lost = (local.awaits_log() && !at_risk.is_empty()).then_some(gaps);
        local.take_arrears(self.core.state.totals()).into_iter().chain(lost).collect()
    }

    /// Takes over arrears of an earlier run.
    pub fn resume(self, arrears: &Group) {
        self.lock().resume(arrears);
        self.local.announce_arrears();
    }
}

/// Sends corrections to the log whenever it takes them, until the service is dropped. It waits
/// for a lock that frontends hold for each local answer, so it must not share a thread with
/// Raft.
pub async fn keep_correcting(service: Weak<Service>) {
    while let Some(service) = service.upgrade() {
        let Some(log) = service.log() else { return };
        let is_idle = |local: &Local| !local.has_corrections() && !local.has_notes();
        if is_idle(&service.check.local.lock()) {
            let wake = Arc::clone(&service.check.local.wake);
            drop(service);
            // After a wake-up and after a timeout alike, the loop looks again.
            let _ = timeout(IDLE, wake.notified()).await;
        } else if !service.arrears().pay_one_group(log).await {
            sleep(RETRY_AFTER).await;
        }
    }
}
