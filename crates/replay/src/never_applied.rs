//! Finds the limits and rules that applied to no logged request, as a running server does.
//!
//! If a limit counts per `user` and no line has a user, the limit denies nobody, and the replay
//! must say why. [`PolicyCoverage`] collects two kinds of data:
//!
//! 1. *Whether* a limit or rule applied. Every request records the rule that decided it and the
//!    limits on which it had a cost.
//! 2. *Why* the others did not apply. Sampled requests are examined against every limit and rule,
//!    and [`PolicyCoverage::finish_sample`] accumulates the results.

use serde::Serialize;
use tollkeeper_engine::charge::Charge;
use tollkeeper_policy::{
    AddressRole, Context, Handle, NeverApplied, PolicyCoverage, Request, RequestPart, Sample,
    SampleKind, Scratch,
};

/// Every request up to this count is sampled.
const FULL_SAMPLING_MAX: u64 = 20_000;

/// After [`FULL_SAMPLING_MAX`], one request in this many is sampled. The stride is prime to avoid
/// aliasing with traffic that repeats every 10 or 100 requests.
const SAMPLE_STRIDE: u64 = 101;

/// The serializable form of [`NeverApplied`].
#[derive(Serialize)]
pub(crate) struct NeverAppliedRow {
    /// `limit` or `rule`.
    pub(crate) kind: &'static str,
    pub(crate) name: String,
    pub(crate) skipped: u64,
    pub(crate) cause: String,
}

/// The coverage of a policy by the logs. Whether a limit or rule applied is exact; skip counts and
/// causes are sampled.
pub(crate) struct LogCoverage<'p> {
    api: &'p Handle,
    coverage: PolicyCoverage,
    requests: u64,
    /// The number of the last sampled request, counting from 1, or 0 if there is none.
    last_sampled: u64,
    scratch: Scratch,
}

impl<'p> LogCoverage<'p> {
    pub(crate) fn new(api: &'p Handle) -> Self {
        Self {
            api,
            coverage: PolicyCoverage::new(api),
            requests: 0,
            last_sampled: 0,
            scratch: Scratch::default(),
        }
    }

    /// Records a log line, which represents both a check and its usage report. `rule` is the index
    /// of the rule that decided the check, if any.
    pub(crate) fn record_request(
        &mut self,
        request: &Request<'_>,
        rule: Option<u16>,
        context: &Context<'_>,
    ) {
        if let Some(rule) = rule {
            self.coverage.record_rule_applied(rule.into());
        }

        self.requests += 1;
        // A sample represents all requests since the previous sample.
        let weight = self.requests - self.last_sampled;
        if self.requests > FULL_SAMPLING_MAX && weight < SAMPLE_STRIDE {
            return;
        }

        self.last_sampled = self.requests;

        // Unlike a live caller, a logged request cannot select limits.
        let part = RequestPart { request: *request, limits: None };
        let kind = SampleKind::Check;
        self.coverage.observe(self.api, &part, kind, context, &mut self.scratch);
        if self.api.counts_reports() {
            self.coverage.observe(self.api, &part, SampleKind::Report, context, &mut self.scratch);
        }

        // Only `PolicyCoverage::findings` uses `now` and `role_of`, and a replay never calls it.
        // The callback is empty because the coverage already counts skipped limits.
        let sample = Sample { kind, weight, now: 0, role_of: &|_| AddressRole::Client };
        self.coverage.finish_sample(&sample, &mut |_| {});
    }

    /// Marks the limits with a non-zero cost as applied, whether or not the request was sampled.
    /// `limits` holds the limit index of each charge.
    pub(crate) fn record_charges(&mut self, charges: &[Charge], limits: &[u16]) {
        for (_, limit) in charges.iter().zip(limits).filter(|(charge, _)| charge.cost > 0) {
            self.coverage.record_limit_applied(self.api, &self.api.limits()[usize::from(*limit)]);
        }
    }

    pub(crate) fn never_applied(&self) -> Vec<NeverAppliedRow> {
        let mut rows = Vec::new();
        for NeverApplied { kind, name, skipped, cause } in self.coverage.never_applied(self.api) {
            rows.push(NeverAppliedRow { kind, name, skipped, cause });
        }
        rows
    }
}
