//! Counts a replay's decisions by customer, by cause and over time, in bounded memory.

use ahash::HashMap;
use tollkeeper_engine::time::SECOND;

use crate::ReplayError;

pub(crate) const CUSTOMERS_MAX: usize = 20_000_000;

/// How many uncovered endpoints are tracked at once.
const ENDPOINTS_MAX: usize = 10_000;
const ENDPOINT_BYTES_MAX: usize = 200;

/// The approximate maximum number of steps in the timeline.
const STEPS_MAX: u64 = 120;

/// The possible step lengths. Longer steps are whole days. A 90-minute log gets 60 s steps, because
/// 30 s would need 180 steps.
const STEP_SECONDS: [u64; 13] = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 10_800, 21_600];
const DAY_SECONDS: u64 = 86_400;

/// Something that can deny a request. The numbers index the API's limits, rules and slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DenialCause {
    Limit(u16),
    Rule(u16),
    /// A required attribute is missing or invalid.
    Attribute(u16),
    /// The cost is too large, or too many limits apply.
    Invalid,
}

/// The effect of one cause on one request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    /// The limit applied, and was not the one that denied the request.
    Counted,
    Denied,
    /// The limit is in shadow mode, and would have denied the request.
    WouldBeDenied,
}

/// The counts for one customer and one cause.
pub(crate) struct CauseCounts {
    pub(crate) cause: DenialCause,
    pub(crate) requests: u64,
    pub(crate) denied: u64,
    pub(crate) would_deny: u64,
    /// `first` and `last` are the start times of the first and last denied request, including
    /// shadow mode, in Unix nanoseconds. Only valid if [`CauseCounts::is_affected`].
    pub(crate) first: u64,
    pub(crate) last: u64,
}

#[derive(Default)]
pub(crate) struct Customer {
    pub(crate) requests: u64,
    /// The number of the customer's last request, counting from 1. Ensures that a request with
    /// several limits counts once.
    last_request: u64,
    pub(crate) causes: Vec<CauseCounts>,
}

#[derive(Default)]
pub(crate) struct DenialTally {
    requests: u64,
    pub(crate) denied: u64,
    pub(crate) delayed: u64,
    pub(crate) uncovered: u64,
    /// Maps a customer's encoded name to its index in `customers`. Requests without a customer have
    /// the empty name.
    pub(crate) names: HashMap<Box<[u8]>, u32>,
    pub(crate) customers: Vec<Customer>,
    /// Requests per uncovered endpoint. Counts can be too low after an eviction.
    pub(crate) endpoints: HashMap<Box<[u8]>, u64>,
    /// The start of the timeline, in Unix nanoseconds.
    pub(crate) origin: u64,
    /// The length of a timeline step, in nanoseconds.
    pub(crate) step: u64,
    pub(crate) timeline: Vec<StepCounts>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct StepCounts {
    pub(crate) allowed: u64,
    pub(crate) denied: u64,
}

impl CauseCounts {
    fn new(cause: DenialCause) -> Self {
        Self { cause, requests: 0, denied: 0, would_deny: 0, first: u64::MAX, last: 0 }
    }

    pub(crate) fn is_affected(&self) -> bool {
        self.denied + self.would_deny > 0
    }
}

impl Customer {
    pub(crate) fn is_denied(&self) -> bool {
        self.causes.iter().any(|counts| counts.denied > 0)
    }
}

impl DenialTally {
    /// Creates a tally for requests that start between `first` and `last`, in Unix nanoseconds.
    pub(crate) fn new(first: u64, last: u64) -> Self {
        let seconds_min = (last - first) / SECOND / STEPS_MAX + 1;
        let seconds = STEP_SECONDS.into_iter().find(|seconds| *seconds >= seconds_min);
        let step = seconds.unwrap_or(seconds_min.next_multiple_of(DAY_SECONDS)) * SECOND;

        let origin = first - first % step;
        let steps = ((last - origin) / step) as usize + 1;
        Self { origin, step, timeline: vec![StepCounts::default(); steps], ..Self::default() }
    }

    /// Counts the current request for the customer, at most once, and returns the customer's index.
    pub(crate) fn record_customer(&mut self, name: &[u8]) -> Result<u32, ReplayError> {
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

    pub(crate) fn count(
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
            // There may be millions of customers, so avoid spare capacity.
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

    /// Counts a request that no limit covers. When the map is full, evicts the endpoints whose
    /// count is at most the median.
    pub(crate) fn count_uncovered(&mut self, endpoint: &[u8]) {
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

    /// Adds the current request to the totals and the timeline. Call it once per request, last.
    pub(crate) fn finish_request(&mut self, time: u64, denial: Option<DenialCause>) {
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
