//! Drives the resolved requests of one read to their outcomes, for all frontends.
//!
//! A *round* covers the requests that one read of a connection has brought.

use core::pin::Pin;
use core::task::{Context, Poll, ready};
use std::sync::Arc;

use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Now, Timestamp};

use crate::{Core, LoadedPolicy, Service};

use super::consensus::PendingRequests;
use super::decide::Decider;
use super::request::{Requests, ServiceView};

/// The way of some requests through the service: [`RequestPipeline::submit`] them, [`RequestPipeline::poll_log`] if
/// they wait, and [`RequestPipeline::finish`].
pub struct RequestPipeline {
    /// The policy by which the requests were resolved last.
    pub loaded: Arc<LoadedPolicy>,
    /// When the requests were read.
    pub began_at: Timestamp,
    /// Boxed, because most rounds are decided at once and should not reserve this space.
    pending: Option<Box<PendingRequests>>,
}

impl RequestPipeline {
    /// A round under the policy in force.
    pub fn new(core: &Core, began_at: Timestamp) -> Self {
        Self { loaded: core.policy.load_full(), began_at, pending: None }
    }

    /// Submits the requests that must go through a cluster's log. If there are some, it takes all
    /// requests until [`RequestPipeline::poll_log`] is ready, and returns true.
    #[inline]
    pub fn submit<F: FnMut() -> Now>(
        &mut self,
        service: &Arc<Service>,
        requests: &mut Requests,
        decision_clock: &mut DecisionClock<F>,
    ) -> bool {
        if service.is_in_cluster() {
            self.pending = PendingRequests::submit(service, &self.loaded, requests, decision_clock);
        }
        self.pending.is_some()
    }

    /// If some of the requests that wait were allowed from memory, runs `decide` for those.
    pub fn finish_early(
        &mut self,
        decider: &mut Decider,
        decide: impl FnOnce(&mut Requests, &mut Decider, ServiceView<'_>),
    ) {
        if let Some(pending) = &mut self.pending
            && pending.requests.submission.has_share_decisions
        {
            let table = decider.service.state.table();
            decide(
                &mut pending.requests,
                decider,
                ServiceView { loaded: &self.loaded, pinned: &table.pin() },
            );
        }
    }

    /// Whether a check waits for the log.
    #[inline]
    pub fn awaits_decision(&self) -> bool {
        let requests = self.pending.as_ref().map(|pending| &pending.requests);
        requests.is_some_and(|requests| {
            (0..requests.len()).any(|index| requests.item(index).is_check())
        })
    }

    /// Waits for the log, and gives the requests back.
    pub fn poll_log(&mut self, requests: &mut Requests, context: &mut Context<'_>) -> Poll<()> {
        if let Some(pending) = &mut self.pending {
            (*requests, self.loaded) = ready!(Pin::new(&mut **pending).poll(context));
            self.pending = None;
        }
        Poll::Ready(())
    }

    /// Runs `decide`, which calls [`Decider::decide`] for each item, and counts the duration of the
    /// round for `count` requests.
    #[inline]
    pub fn finish<F: FnMut() -> Now>(
        &self,
        decider: &mut Decider,
        decision_clock: &mut DecisionClock<F>,
        count: usize,
        decide: impl FnOnce(&mut Decider, ServiceView<'_>, &mut DecisionClock<F>),
    ) {
        let table = decider.service.state.table();
        decide(decider, ServiceView { loaded: &self.loaded, pinned: &table.pin() }, decision_clock);
        decider.cells.record_duration(
            decision_clock.refresh().time.since(self.began_at).get(),
            count as u64,
        );
    }
}
