//! Counts who is denied, by what and when, and which requests no limit covers.

use ahash::HashMap;

use crate::engine::time::SECOND;

use super::ReplayError;

/// The most customers of a replay.
pub(super) const CUSTOMERS_MAX: usize = 20_000_000;

/// The most endpoints that are counted apart, and the most bytes of one.
const ENDPOINTS_MAX: usize = 10_000;
const ENDPOINT_BYTES_MAX: usize = 200;

/// The most steps of the timeline.
const STEPS_MAX: u64 = 120;

/// The lengths that a step can have. Longer steps are whole days. For example, a log of 90 minutes
/// gets steps of 60 s, because 30 s would make 180 of them.
const STEP_SECONDS: [u64; 13] = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 10_800, 21_600];
const DAY_SECONDS: u64 = 86_400;

/// What denies a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DenialCause {
    /// The limit with this index.
    Limit(u16),
    /// The rule with this index.
    Rule(u16),
    /// The attribute in this slot is missing or cannot be used.
    Attribute(u16),
    /// Its cost is too large, or too many limits apply.
    Invalid,
}

/// What became of a request at one cause.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestOutcome {
    /// It has passed, or something else has denied it.
    Counted,
    Denied,
    /// A limit in shadow mode would have denied it.
    WouldBeDenied,
}

/// The requests of one customer at one cause.
pub(super) struct CauseCounts {
    pub(super) cause: DenialCause,
    pub(super) requests: u64,
    pub(super) denied: u64,
    pub(super) would_deny: u64,
    /// When the first and the last request began that was denied, or would have been. They have a
    /// meaning only if [`CauseCounts::is_affected`].
    pub(super) first: u64,
    pub(super) last: u64,
}

/// One customer.
#[derive(Default)]
pub(super) struct Customer {
    pub(super) requests: u64,
    /// The number of its last request, from 1. A request counts once, however many limits it meets.
    last_request: u64,
    pub(super) causes: Vec<CauseCounts>,
}

/// The counts of one replay.
#[derive(Default)]
pub(super) struct DenialTally {
    requests: u64,
    pub(super) denied: u64,
    pub(super) delayed: u64,
    pub(super) uncovered: u64,
    /// The index of each customer. The empty name is that of requests without one.
    pub(super) names: HashMap<Box<[u8]>, u32>,
    pub(super) customers: Vec<Customer>,
    /// Requests that no limit covers. If there are very many endpoints, rare ones are forgotten.
    pub(super) endpoints: HashMap<Box<[u8]>, u64>,
    /// When the timeline begins, and the length of its steps.
    pub(super) origin: u64,
    pub(super) step: u64,
    pub(super) timeline: Vec<StepCounts>,
}

/// The requests in one step of the timeline.
#[derive(Clone, Copy, Default)]
pub(super) struct StepCounts {
    pub(super) allowed: u64,
    pub(super) denied: u64,
}

impl CauseCounts {
    fn new(cause: DenialCause) -> Self {
        Self { cause, requests: 0, denied: 0, would_deny: 0, first: u64::MAX, last: 0 }
    }

    /// Whether a request was denied, or would have been without shadow mode.
    pub(super) fn is_affected(&self) -> bool {
        self.denied + self.would_deny > 0
    }
}

impl Customer {
    pub(super) fn is_denied(&self) -> bool {
        self.causes.iter().any(|counts| counts.denied > 0)
    }
}

impl DenialTally {
    /// For requests that begin between these times.
    pub(super) fn new(first: u64, last: u64) -> Self {
        let seconds_min = (last - first) / SECOND / STEPS_MAX + 1;
        let seconds = STEP_SECONDS.into_iter().find(|seconds| *seconds >= seconds_min);
        let step = seconds.unwrap_or(seconds_min.next_multiple_of(DAY_SECONDS)) * SECOND;

        let origin = first - first % step;
        let steps = ((last - origin) / step) as usize + 1;
        Self { origin, step, timeline: vec![StepCounts::default(); steps], ..Self::default() }
    }

    /// Counts the current request for a customer, who is added if new. Returns the customer's
    /// index.
    pub(super) fn record_customer(&mut self, name: &[u8]) -> Result<u32, ReplayError> {
        let index = match self.names.get(name) {
            Some(index) => *index,
            None if self.customers.len() == CUSTOMERS_MAX => {
                return Err(ReplayError::TooManyCustomers);
            }
            None => {
                let index = self.customers.len() as u32;
                self.customers.push(Customer::default());
                self.names.insert(name.into(), index);
                index
            }
        };

        let customer = &mut self.customers[index as usize];
        let current_request = self.requests + 1;
        if customer.last_request < current_request {
            customer.requests += 1;
            customer.last_request = current_request;
        }
        Ok(index)
    }

    pub(super) fn count(
        &mut self,
        customer: u32,
        cause: DenialCause,
        request_outcome: RequestOutcome,
        time: u64,
    ) {
        let causes = &mut self.customers[customer as usize].causes;
        let known = causes.iter().position(|counts| counts.cause == cause);
        let index = known.unwrap_or(causes.len());
        if known.is_none() {
            causes.reserve_exact(1);
            causes.push(CauseCounts::new(cause));
        }

        let counts = &mut causes[index];
        counts.requests += 1;
        counts.denied += u64::from(request_outcome == RequestOutcome::Denied);
        counts.would_deny += u64::from(request_outcome == RequestOutcome::WouldBeDenied);
        if request_outcome != RequestOutcome::Counted {
            counts.first = counts.first.min(time);
            counts.last = time;
        }
    }

    pub(super) fn count_uncovered(&mut self, endpoint: &[u8]) {
        self.uncovered += 1;
        let endpoint = &endpoint[..endpoint.len().min(ENDPOINT_BYTES_MAX)];
        if let Some(count) = self.endpoints.get_mut(endpoint) {
            *count += 1;
            return;
        }

        if self.endpoints.len() == ENDPOINTS_MAX {
            let mut counts: Vec<u64> = self.endpoints.values().copied().collect();
            let (_, &mut median, _) = counts.select_nth_unstable(ENDPOINTS_MAX / 2);
            self.endpoints.retain(|_, count| *count > median);
        }
        self.endpoints.insert(endpoint.into(), 1);
    }

    /// Ends the current request.
    pub(super) fn finish_request(&mut self, time: u64, denial: Option<DenialCause>) {
        self.requests += 1;

        let step = &mut self.timeline[((time - self.origin) / self.step) as usize];
        if denial.is_some() {
            self.denied += 1;
            step.denied += 1;
        } else {
            step.allowed += 1;
        }
    }
}
