//! Drives the requests of one socket read to their outcomes, in the same way for every frontend.
//!
//! A frontend adds and resolves its [`Requests`], and calls [`RequestPipeline::submit`]. If that
//! returns `true`, the frontend polls [`RequestPipeline::poll_log`] until it is ready. In either
//! case it then calls [`RequestPipeline::finish`].

use core::pin::Pin;
use core::task::{Context, Poll, ready};
use std::sync::Arc;

use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Now, Timestamp};

use crate::observe::tail::Caller;
use crate::{Core, LoadedPolicy, Service};

use super::consensus::PendingRequests;
use super::decide::Decider;
use super::denial_shortcut::{EarlierReads, RecentDenials};
use super::request::{Requests, ServiceView};

/// The progress of one set of [`Requests`] towards their outcomes.
pub struct RequestPipeline {
    /// The policy that the requests were resolved under. May be replaced while they wait for the
    /// log.
    pub loaded: Arc<LoadedPolicy>,
    /// When the requests were read.
    pub read_at: Timestamp,
    /// The sender of a [`RequestBatch`](crate::RequestBatch), for watchers.
    pub(super) caller: Option<Caller>,
    /// Boxed, because most requests are decided immediately and do not need this space.
    pending: Option<Box<PendingRequests>>,
}

impl RequestPipeline {
    /// Creates a pipeline under the current policy.
    pub fn new(core: &Core, read_at: Timestamp) -> Self {
        Self { loaded: core.policy.load_full(), read_at, caller: None, pending: None }
    }

    /// Submits the requests that need the log, and returns whether there were any.
    ///
    /// If so, `requests` is left empty until [`Self::poll_log`] is ready. `earlier` has the pipelines
    /// of the connection's earlier reads that have no response yet.
    #[inline]
    pub fn submit<'e, F: FnMut() -> Now>(
        &mut self,
        service: &Arc<Service>,
        requests: &mut Requests,
        earlier: impl Iterator<Item = &'e Self> + Clone,
        recent_denials: RecentDenials,
        clock: &mut DecisionClock<F>,
    ) -> bool {
        if !service.is_in_cluster() {
            return false;
        }

        let waiting = earlier.filter_map(|pipeline| Some(&pipeline.pending.as_ref()?.requests));
        let for_each_read = |visit: &mut dyn FnMut(&Requests)| waiting.clone().for_each(visit);
        let earlier_reads = EarlierReads {
            pending: waiting.clone().next().map(|_| &for_each_read as _),
            has_only_checks: waiting.clone().all(|read| !read.submission.has_other_commands),
            had_denials: !recent_denials.is_empty(),
        };
        self.pending =
            PendingRequests::submit(service, &self.loaded, requests, earlier_reads, clock);
        self.pending.is_some()
    }

    /// Calls `decide` on the pending requests if some were decided from quota shares, so that those
    /// responses need not wait for the log.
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

    /// Returns whether the requests are waiting for the log and include a check.
    #[inline]
    pub fn awaits_decision(&self) -> bool {
        let requests = self.pending.as_ref().map(|pending| &pending.requests);
        requests.is_some_and(|requests| requests.items().any(|item| item.is_check()))
    }

    /// Polls for the log's outcomes, and moves the requests back into `requests` when ready.
    pub fn poll_log(&mut self, requests: &mut Requests, context: &mut Context<'_>) -> Poll<()> {
        if let Some(pending) = &mut self.pending {
            (*requests, self.loaded) = ready!(Pin::new(&mut **pending).poll(context));
            self.pending = None;
        }
        Poll::Ready(())
    }

    /// Runs `decide`, which must call [`Decider::decide`] for all items, and records the latency of
    /// `count` requests.
    #[inline]
    pub fn finish<F: FnMut() -> Now>(
        &self,
        decider: &mut Decider,
        clock: &mut DecisionClock<F>,
        count: usize,
        decide: impl FnOnce(&mut Decider, ServiceView<'_>, &mut DecisionClock<F>),
    ) {
        let table = decider.service.state.table();
        decide(decider, ServiceView { loaded: &self.loaded, pinned: &table.pin() }, clock);
        decider.cells.record_duration(clock.refresh().time.since(self.read_at).get(), count as u64);
    }
}
