//! Finds the limits and rules that apply to no request of a log, as a server does.
//!
//! Suppose that a limit counts per `user`, but no line of the log has a user. The limit then denies
//! nobody, and the replay must say why. It collects two kinds of [`PolicyCoverage`]:
//!
//! 1. *Whether* a limit or a rule has applied. Every request confirms the rule that has answered it
//!    and the limits on which it has a cost.
//! 2. *Why* the others have not. A sampled request is examined against all limits and rules, and
//!    [`PolicyCoverage::finish_sample`] then adds the result to that of the earlier samples.

use serde::Serialize;

use crate::engine::charge::Charge;
use crate::policy::{
    AddressRole, Context, Handle, NeverApplied, PolicyCoverage, Request, RequestPart, Sample,
    SampleKind, Scratch,
};

/// Each request up to this number is a sample. After that, one in [`SAMPLE_STRIDE`] is.
const FULL_SAMPLING_MAX: u64 = 20_000;

/// The later samples are the requests 20,101, 20,202 and so on. The distance is a prime, so that
/// traffic which repeats every 10 or 100 requests is not always sampled at the same point.
const SAMPLE_STRIDE: u64 = 101;

/// A [`NeverApplied`] as the replay's output shows it.
#[derive(Serialize)]
pub(super) struct NeverAppliedRow {
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) skipped: u64,
    pub(super) cause: String,
}

/// The evidence of one replay.
pub(super) struct LogCoverage<'p> {
    api: &'p Handle,
    coverage: PolicyCoverage,
    requests: u64,
    /// The number of the last request that was a sample, counted from 1. It is 0 before the first.
    last_sampled: u64,
    scratch: Scratch,
}

impl<'p> LogCoverage<'p> {
    pub(super) fn new(api: &'p Handle) -> Self {
        Self {
            api,
            coverage: PolicyCoverage::new(api),
            requests: 0,
            last_sampled: 0,
            scratch: Scratch::default(),
        }
    }

    /// Counts a line of the log, which stands for both a check and the usage report after it.
    /// `rule` is the index of the rule that has answered the check, if any.
    pub(super) fn record_request(
        &mut self,
        request: &Request<'_>,
        rule: Option<u16>,
        context: &Context<'_>,
    ) {
        if let Some(rule) = rule {
            self.coverage.record_rule_applied(rule.into());
        }

        self.requests += 1;
        // A sample stands for all requests since the last one.
        let weight = self.requests - self.last_sampled;
        if self.requests > FULL_SAMPLING_MAX && weight < SAMPLE_STRIDE {
            return;
        }

        self.last_sampled = self.requests;

        // A caller can pick the limits of a check. A logged request leaves that to the policy.
        let part = RequestPart { request: *request, limits: None };
        let kind = SampleKind::Check;
        self.coverage.observe(self.api, &part, kind, context, &mut self.scratch);
        if self.api.counts_reports() {
            self.coverage.observe(self.api, &part, SampleKind::Report, context, &mut self.scratch);
        }

        // The time and the roles of addresses feed only `PolicyCoverage::findings`, which a replay does
        // not ask for. It needs no callback for skipped limits either: the evidence counts them.
        let sample = Sample { kind, weight, now: 0, role_of: &|_| AddressRole::Client };
        self.coverage.finish_sample(&sample, &mut |_| {});
    }

    /// Confirms the limits on which a request has a cost, whether or not it was a sample. `limits`
    /// has the index of each charge's limit.
    pub(super) fn record_charges(&mut self, charges: &[Charge], limits: &[u16]) {
        for (_, limit) in charges.iter().zip(limits).filter(|(charge, _)| charge.cost > 0) {
            self.coverage.record_limit_applied(self.api, &self.api.limits()[usize::from(*limit)]);
        }
    }

    pub(super) fn never_applied(&self) -> Vec<NeverAppliedRow> {
        let mut rows = Vec::new();
        for NeverApplied { kind, name, skipped, cause } in self.coverage.never_applied(self.api) {
            rows.push(NeverAppliedRow { kind, name, skipped, cause });
        }
        rows
    }
}
