//! Counts checks, and passes a sample of checks and reports to policy coverage.
//!
//! `observe/activity/policy_coverage.rs` compares each sample with the limits and rules of its API
//! to find those that never apply, such as a limit per `user` when no request has a user.

use tollkeeper_platform::metrics::cells::OutcomeLabel;
use tollkeeper_policy::{Handle, RequestPart, SampleKind};

use crate::LoadedPolicy;
use crate::observe::activity::DueSample;

use super::decide::Decider;
use super::request::{ItemView, WithRequest};

/// A callback that lends each part of a request to a visitor.
type WithParts<'a> = &'a dyn Fn(&mut dyn FnMut(&RequestPart<'_>));

impl Decider {
    /// Counts a check's outcome, and samples the check if a sample is due.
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

    /// Samples an item. `outcome` is `None` for a report.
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

    /// Samples a check that was decided without being stored as an item.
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
            // Only overrides depend on the time here.
            let now = loaded.has_overrides().then(|| service.now());
            let context = loaded.context(now.unwrap_or_default());
            with_parts(&mut |part| {
                policy_coverage.observe(handle, part, sample_kind, &context, scratch)
            });
        });
    }
}
