//! Hands the few checks and reports that are examined to `observe/activity/policy_coverage.rs`.
//!
//! That file finds limits and rules that never apply, such as a limit per `user` when no request
//! brings a user. To *examine* a request is to compare it with each limit and rule of its API. A
//! *report* is the call by which a client tells the cost of a request afterwards.

use tollkeeper_platform::metrics::cells::OutcomeLabel;
use tollkeeper_policy::{Handle, RequestPart, SampleKind};

use crate::LoadedPolicy;
use crate::observe::activity::DueSample;

use super::decide::Decider;
use super::request::{ItemView, WithRequest};

/// Passes each request of a check or a report to a function.
type WithParts<'a> = &'a dyn Fn(&mut dyn FnMut(&RequestPart<'_>));

impl Decider {
    /// Counts the outcome of a check, and examines the check if that is due.
    #[inline(always)]
    pub(super) fn count_check(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        outcome: OutcomeLabel,
        loaded: &LoadedPolicy,
    ) {
        if self.cells.record_check(handle.api_number(), outcome) {
            self.sample_item(item, Some(outcome), loaded);
        }
    }

    /// Examines an item. `outcome` is that of a check, or `None` if the item is a report.
    #[cold]
    #[inline(never)]
    pub(super) fn sample_item(
        &mut self,
        item: ItemView<'_>,
        outcome: Option<OutcomeLabel>,
        loaded: &LoadedPolicy,
    ) {
        let Some(handle) = item.handle(loaded) else { return };
        self.sample(handle, &|visit| item.with_all_parts(handle, visit), outcome, loaded);
    }

    /// Examines a direct check.
    #[cold]
    #[inline(never)]
    pub(super) fn sample_direct(
        &mut self,
        handle: &Handle,
        with_request: WithRequest<'_>,
        outcome: OutcomeLabel,
        loaded: &LoadedPolicy,
    ) {
        let with_parts: WithParts<'_> = &|visit| {
            with_request(0, &mut |request| visit(&RequestPart { request: *request, limits: None }));
        };
        self.sample(handle, with_parts, Some(outcome), loaded);
    }

    fn sample(
        &mut self,
        handle: &Handle,
        with_parts: WithParts<'_>,
        outcome: Option<OutcomeLabel>,
        loaded: &LoadedPolicy,
    ) {
        let Self { service, cells: worker, scratch, .. } = self;
        let (sample_kind, cell) = match outcome {
            Some(outcome) => (SampleKind::Check, worker.checks(handle.api_number(), outcome)),
            None => (SampleKind::Report, worker.sampled_reports(handle.api_number())),
        };

        let due = DueSample { policy: &loaded.policy, handle, sample_kind, worker, cell };
        service.sampler().sample(&due, &mut |policy_coverage| {
            // Only overrides need the time here.
            let now = loaded.has_overrides().then(|| service.now());
            let context = loaded.context(now.unwrap_or_default());
            with_parts(&mut |part| {
                policy_coverage.observe(handle, part, sample_kind, &context, scratch)
            });
        });
    }
}
