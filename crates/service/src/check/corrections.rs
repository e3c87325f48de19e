//! Reconciles the log with each answer that this node gave without it: at once, or when the
//! request's outcome comes. `answered.rs` has the rules.

use std::sync::Arc;

use tollkeeper_engine::billing::payment::refund_by_link;
use tollkeeper_engine::billing::totals::{Cause, Concerned, Gap, Note, Span, seconds_of};
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::group::{Details, Group, Outcomes, Undecided};
use tollkeeper_engine::local::{Correction, Resolution, Uncharged};
use tollkeeper_engine::numbering::Edition;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Now;

use crate::{GroupReply, Service, lock};

use super::answered::{Answered, Logged};
use super::arrears::Arrears;
use super::problem::Problem;
use super::request::ItemView;

/// Requests that were answered while they are on their way through the log. If this is dropped,
/// their outcomes count as unknown.
pub(super) struct Overtaken {
    service: Arc<Service>,
    /// Each request with the index of its command in the group.
    requests: Vec<(usize, Answered)>,
}

impl Overtaken {
    /// `asked` is the second of calendar time in which the requests were sent to the log.
    pub(super) fn new(
        service: Arc<Service>,
        mut requests: Vec<(usize, Answered)>,
        asked: u32,
    ) -> Self {
        let mut local = service.arrears().lock();
        for (_, request) in &mut requests {
            request.span.from = request.span.from.min(asked);
            request.renumber(local.numbering());
            local.begin_wait(&request.billable, request.span);
        }
        drop(local);
        service.check.local.announce_arrears();
        Self { service, requests }
    }

    /// Waits for the outcomes of the requests, and acts on them.
    pub(super) fn follow(self, reply: GroupReply) -> impl Future<Output = ()> {
        Following(Some((self, reply))).run()
    }

    async fn await_outcomes(&mut self, reply: &mut GroupReply) {
        let performed = reply.await.unwrap_or(Err(Undecided::Unknown));
        self.reconcile(performed.as_ref().map(|applied| &applied.outcomes).map_err(|cause| *cause));
    }

    fn reconcile(&mut self, outcomes: Result<&Outcomes, Undecided>) {
        let Self { service, requests } = self;
        let mut local = service.arrears().lock();
        let now = service.check.local.own_time(service, service.now());
        for (number, request) in requests.drain(..) {
            request.reconcile(Logged::of(outcomes, number), &mut local, now);
            local.end_wait();
        }
        service.check.local.announce_arrears();
    }
}

impl Drop for Overtaken {
    fn drop(&mut self) {
        if !self.requests.is_empty() {
            self.reconcile(Err(Undecided::Unknown));
        }
    }
}

/// A wait for outcomes on a frontend's thread. That thread ends with its last connection when the
/// node stops, so the wait then moves to one that lasts.
struct Following(Option<(Overtaken, GroupReply)>);

impl Following {
    async fn run(mut self) {
        if let Some((overtaken, reply)) = &mut self.0 {
            overtaken.await_outcomes(reply).await;
        }
        self.0 = None;
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        if let Some((mut overtaken, mut reply)) = self.0.take()
            && let Some(runtime) = overtaken.service.check.local.lasting.get().cloned()
        {
            let service = Arc::clone(&overtaken.service);
            let wait = async move { overtaken.await_outcomes(&mut reply).await };
            lock(&service.check.local.moved_waits).spawn_on(wait, &runtime);
        }
    }
}

impl Arrears<'_> {
    /// Names the runtime that waits for outcomes after the frontends have ended. Only the first
    /// call counts.
    pub fn set_lasting_runtime(self, runtime: tokio::runtime::Handle) {
        let _ = self.local.lasting.set(runtime);
    }

    /// Ends the waits on that runtime. Their outcomes count as unknown.
    pub async fn give_up_outcomes(self) {
        let mut waits = core::mem::take(&mut *lock(&self.local.moved_waits));
        waits.shutdown().await;
    }

    /// Acts on the answer to an item that is not on its way through the log.
    pub(super) fn settle(self, mut answered: Answered, problem: Problem, now: Now) {
        let mut local = self.lock();
        let now = self.local.own_time(self.core, now);
        if let Problem::Refused(Refusal::TableFull { limit: full, .. }) = problem {
            answered.lacks_memory = true;
            // Whoever has refused the counter has noted its gap.
            answered.billable.retain(|charge| full.is_some_and(|full| full != charge.limit));
            if let Some(admission) = answered.admission.take() {
                local.settle(admission, Resolution::Uncharged(Uncharged::NoCapacity), now)
            }
        }

        if !self.core.is_in_cluster() {
            drop(local);
            return self.settle_alone(answered);
        }

        let is_unknown = matches!(problem, Problem::Undecided(Undecided::Unknown));
        let logged = if is_unknown { Logged::Unknown } else { Logged::Nothing };
        answered.reconcile(logged, &mut local, now);
        self.local.announce_arrears();
    }

    /// A single node charges nothing afterwards, so all that it has served leaves a gap.
    fn settle_alone(self, mut answered: Answered) {
        answered.admission = None;
        for charge in &answered.billable {
            if let Some(cause) = answered.cause_of_gap(charge, Logged::Nothing) {
                let gap = Gap { cause, span: answered.span };
                self.note(Note::Gap(Concerned::by(charge, answered.span.to), gap));
            }
        }
        self.core.state.totals().take_notes(
            &answered.names,
            self.core.now(),
            &mut self.core.allowance(),
        );
    }

    /// Takes a check out of the totals. It was allowed at the time `charged`, and is denied after
    /// all.
    pub(super) fn unbill(self, item: ItemView<'_>, edition: Edition, charged: Now) {
        let loaded = self.core.loaded();
        let totals = self.core.state.totals();
        let span = Span::at(seconds_of(charged.calendar()));
        let is_exact = item.local_problem().is_none();

        let mut refunds = Vec::new();
        for (charge, reading) in item.operands().charges.iter().zip(item.readings()) {
            if totals.series_of(loaded.policy.numbering().current(charge.limit, edition)).is_none()
                || (!reading.pays() && charge.on.split_chain().is_none())
                || charge.on.is_afterwards()
            {
                continue;
            }
            if is_exact {
                refunds.push(*charge);
            } else {
                let gap = Gap { cause: Cause::InDoubt, span };
                self.note(Note::Gap(Concerned::by(charge, span.to), gap));
            }
        }

        if !item.is_repeated() {
            refund_by_link(&mut refunds, item.operands().charges, item.readings());
        }

        let corrections = match item.id() {
            Some(RequestId::Text(id)) if is_exact => {
                vec![Correction::Revoke {
                    charges: refunds,
                    id,
                    span,
                    is_repeat: item.is_repeated(),
                }]
            }
            _ => Correction::refunds(&refunds, charged.time, span).collect(),
        };
        if self.core.is_in_cluster() {
            for correction in corrections {
                self.lock().correct(correction);
            }
            return self.local.announce_arrears();
        }

        let mut group = Group::default();
        for correction in &corrections {
            correction.push_to(&mut group, totals);
        }
        self.core.state.apply_group(
            &group,
            self.core.now(),
            |_| None,
            None,
            &mut Details::default(),
        );
    }
}
