//! Makes the log agree with answers that this node gave without it.
//!
//! A request may be on its way through the log when the node answers it. When its outcome comes:
//!
//! | the node | the log | what follows |
//! | --- | --- | --- |
//! | allowed | allowed | the private units go, because the table has them |
//! | allowed | denied, or did not perform it | its windows are charged afterwards |
//! | denied | allowed | a refund |
//! | either | never says | nothing more is charged, unless a request id makes that safe |
//!
//! A permit or a reservation that the log gave is always ended, because nobody was told of it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::group::{Group, Outcome, Outcomes, Outlook, Undecided};
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::local::{Admission, Correction, Doubt, Fate, Local, Uncharged};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Now;
use tollkeeper_engine::totals::Note;

use crate::{Consensus, GroupReply, Service};

use super::local::{LocalAnswer, fate_of};
use super::problem::Problem;
use super::request::{Operation, Requests};

/// The most commands and charges in one group of corrections.
const GROUP_PARTS_MAX: usize = 1024;

/// How long the task waits before it looks again whether the log takes corrections.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// How often an idle task looks whether its service is gone.
const IDLE: Duration = Duration::from_secs(60);

/// A request whose caller got an answer before the log had decided it.
pub(super) struct Overtaken {
    /// The index of its command in the group.
    number: usize,
    id: Option<RequestId>,
    /// Its charges, if it is a check and the caller was told that it is denied.
    denied: Vec<Charge>,
    admission: Option<Admission>,
    /// What to look for if an earlier try with its id may be in the log.
    doubt: Option<Doubt>,
}

impl Service {
    /// Describes an item that this node has just answered, and that its client will not send again.
    /// `number` is the index of its command. `told` is `None` if it got neither an allow nor a denial.
    pub(super) fn overtaken(
        &self,
        requests: &Requests,
        index: usize,
        number: usize,
        told: Option<Verdict>,
        admission: Option<Admission>,
    ) -> Overtaken {
        let (item, id) = (&requests.items[index], requests.id(index));
        let charges = requests.operands(index).charges;
        // The log keeps what a limit charges for a denial, and ends a reservation as a whole.
        let is_denied = told == Some(Verdict::Deny) && item.step.is_none();
        let denied = if is_denied { charges.to_vec() } else { Vec::new() };
        let has_permit = |charge: &Charge| charge.quota.storage() == CounterStorage::Permits;
        let is_check = !matches!(item.operation, Operation::Amend { .. });
        let doubt =
            id.filter(|_| is_check && (is_denied || charges.iter().any(has_permit))).map(|id| {
                let is_sure =
                    |charge: &&Charge| is_refundable(charge) && charge.effect == Effect::Enforce;
                let refunds = denied.iter().filter(is_sure).copied().collect();
                Doubt::new(id, refunds, self.clock.sweep_time(0).time)
            });
        Overtaken { number, id, denied, admission, doubt }
    }

    /// Settles the answer to an item that is not on its way through the log.
    pub(super) fn settle(
        &self,
        requests: &Requests,
        index: usize,
        problem: Problem,
        answer: LocalAnswer,
        now: Now,
    ) {
        let fate = fate_of(requests, index, problem);
        if !matches!(fate, Fate::Owed(Some(_))) {
            self.check.local.lock().settle(answer.admission, fate, self.own_time(now));
            return self.check.local.wake.notify_one();
        }
        let overtaken =
            self.overtaken(requests, index, 0, Some(answer.verdict), Some(answer.admission));
        self.reconcile(vec![overtaken], Err(Undecided::Unknown));
    }

    /// Waits for the outcomes of requests that were answered before them.
    pub(super) async fn await_overtaken(
        self: Arc<Self>,
        requests: Vec<Overtaken>,
        reply: GroupReply,
    ) {
        let performed = reply.await.unwrap_or(Err(Undecided::Unknown));
        self.reconcile(
            requests,
            performed.as_ref().map(|applied| &applied.outcomes).map_err(|why| *why),
        );
    }

    fn reconcile(&self, requests: Vec<Overtaken>, outcomes: Result<&Outcomes, Undecided>) {
        let (mut local, now) = (self.check.local.lock(), self.own_time(self.now()));
        for request in requests {
            let Overtaken { number, id, .. } = request;
            let outcome = outcomes.map(|outcomes| outcomes.list.get(number).copied());
            // A late charge marks its id as done. That must not be taken for an earlier try.
            let id_may_charge = request.denied.is_empty() || id.is_none();
            let fate = match outcome {
                Ok(Some(Outcome::Decided(decision)))
                    if decision.verdict == Verdict::Deny && id_may_charge =>
                {
                    Fate::Denied(id)
                }
                Ok(Some(Outcome::Decided(_) | Outcome::Repeated(_) | Outcome::Amended(_))) => {
                    Fate::Charged
                }
                _ if !id_may_charge => Fate::Uncharged(Uncharged::Retried),
                Err(Undecided::Unknown) if id.is_none() => {
                    Fate::Uncharged(Uncharged::UnknownOutcome)
                }
                _ => Fate::Owed(id),
            };
            match (outcomes, outcome) {
                (Ok(outcomes), Ok(Some(Outcome::Decided(decision))))
                    if decision.verdict == Verdict::Allow =>
                {
                    undo(&mut local, &request, outcomes);
                }
                _ => request.doubt.into_iter().for_each(|doubt| local.doubt(doubt)),
            }
            request.admission.into_iter().for_each(|admission| local.settle(admission, fate, now));
        }
        self.check.local.wake.notify_one();
    }

    /// Sends corrections to the log whenever it takes them, until the service is dropped. It waits for a
    /// lock that frontends hold for each local answer, so it must not share a thread with Raft.
    pub async fn keep_correcting(service: Weak<Self>) {
        while let Some(service) = service.upgrade() {
            let Some(log) = service.log() else { return };
            let is_idle = |local: &Local| !local.has_corrections() && !local.has_notes();
            if is_idle(&service.check.local.lock()) {
                let wake = Arc::clone(&service.check.local.wake);
                drop(service);
                let _ = timeout(IDLE, wake.notified()).await;
            } else if !service.correct(log).await {
                sleep(RETRY_AFTER).await;
            }
        }
    }

    /// Sends one group of corrections. Returns whether it was full, and the log has performed it.
    async fn correct(&self, log: &dyn Consensus) -> bool {
        let (mut group, now) = (Group::default(), self.now());
        let is_well = log.outlook(None) == Outlook::Well && log.is_in_contact();
        let (corrections, notes) = {
            let mut local = self.check.local.lock();
            let done = |id| self.state.done(id);
            local.resolve_doubts(done, is_well, self.own_time(now).time);
            let most = if is_well { GROUP_PARTS_MAX } else { 0 };
            let corrections = local.take_corrections(most, log.takes_late_charges());
            let is_kept = |limit| self.state.totals().series_of(limit).is_some();
            (corrections, if is_well { local.take_notes(is_kept) } else { Vec::new() })
        };
        corrections.iter().for_each(|correction| correction.push_to(&mut group));
        group.push_notes(&notes);
        if group.commands.is_empty() {
            return false;
        }
        let reply = log.perform(&group, self.loaded().policy.version(), None, None);
        let performed = reply.await.unwrap_or(Err(Undecided::Unknown));
        let outcomes = performed.as_ref().map(|applied| &applied.outcomes).map_err(|why| *why);
        let now = self.own_time(outcomes.map_or(now, |outcomes| outcomes.now));
        let mut local = self.check.local.lock();
        for (number, correction) in corrections.into_iter().enumerate() {
            let outcome =
                outcomes.and_then(|all| all.list.get(number).copied().ok_or(Undecided::Unknown));
            local.note_outcome(correction, outcome, now);
        }
        let mut unsent = if outcomes.is_ok() { &[][..] } else { &notes };
        while let Some(note) = Note::decode(&mut unsent) {
            local.owe(note);
        }
        outcomes.is_ok() && group.commands.len() + group.charges.len() >= GROUP_PARTS_MAX
    }
}

/// Whether an allowed check takes units of this charge that a denied one does not.
fn is_refundable(charge: &Charge) -> bool {
    matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring)
        && charge.cost > 0
        && !charge.counts_denials()
        && !charge.on.is_afterwards()
}

/// Takes back what the log has given to a request that it allowed, and that its caller was not told of.
fn undo(local: &mut Local, request: &Overtaken, outcomes: &Outcomes) {
    if let Some(receipt) = outcomes.receipt(request.number) {
        local.correct(Correction::Cancel(receipt.id));
    }
    if let Some(Outcome::Decided(decision)) = outcomes.list.get(request.number)
        && let Some(permit) = decision.permit
    {
        local.correct(Correction::Release(permit.id));
    }
    for (charge, reading) in request.denied.iter().zip(outcomes.readings(request.number)) {
        if is_refundable(charge) && reading.pays() {
            local.correct(Correction::Refund(*charge, outcomes.now.time));
        }
    }
}
