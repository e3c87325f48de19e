//! Hands the few checks and reports that are examined to `observe/activity/liveness.rs`.
//!
//! That file finds limits and rules that never apply, such as a limit per `user` when no request
//! brings a user. To *examine* a request is to compare it with each limit and rule of its API. A
//! *report* is the call by which a client tells the cost of a request afterwards.

use tollkeeper_platform::metrics::cells::OutcomeLabel;
use tollkeeper_policy::{Handle, Occasion, RequestPart};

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
        if self.cells.check(handle.api_number(), outcome) {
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
        self.sample(handle, &|take| item.with_all_parts(handle, take), outcome, loaded);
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
        let with_parts: WithParts<'_> = &|take| {
            with_request(0, &mut |request| take(&RequestPart { request: *request, limits: None }));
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
        let (occasion, cell) = match outcome {
            Some(outcome) => (Occasion::Check, worker.checks(handle.api_number(), outcome)),
            None => (Occasion::Report, worker.sampled_reports(handle.api_number())),
        };

        let due = DueSample { policy: &loaded.policy, handle, occasion, worker, cell };
        service.sampler().take_sample(&due, &mut |evidence| {
            // Only overrides need the time here.
            let now = loaded.has_overrides().then(|| service.now());
            let context = loaded.context(now.unwrap_or_default());
            with_parts(&mut |part| evidence.examine(handle, part, occasion, &context, scratch));
        });
    }
}
