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

/// Their lengths in seconds. Longer ones are whole days.
const STEPS: [u64; 13] = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 10_800, 21_600];

/// What denies a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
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
pub(super) enum Outcome {
    /// It has passed, or something else has denied it.
    Counted,
    Denied,
    /// A limit in shadow mode would have denied it.
    WouldBeDenied,
}

/// The requests of one customer at one cause.
pub(super) struct Counts {
    pub(super) cause: Cause,
    pub(super) requests: u64,
    pub(super) denied: u64,
    pub(super) would_deny: u64,
    /// When the first and the last of those two kinds began.
    pub(super) first: u64,
    pub(super) last: u64,
}

/// One customer.
#[derive(Default)]
pub(super) struct Customer {
    pub(super) requests: u64,
    last_request: u64,
    pub(super) causes: Vec<Counts>,
}

/// The counts of one replay.
#[derive(Default)]
pub(super) struct Tally {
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
    /// Allowed and denied requests in each step.
    pub(super) timeline: Vec<[u64; 2]>,
}

impl Tally {
    /// For requests that begin between these times.
    pub(super) fn new(first: u64, last: u64) -> Self {
        let least = (last - first) / SECOND / STEPS_MAX + 1;
        let step = SECOND
            * STEPS
                .into_iter()
                .find(|step| *step >= least)
                .unwrap_or(least.next_multiple_of(86_400));
        let origin = first - first % step;
        Self {
            origin,
            step,
            timeline: vec![[0; 2]; ((last - origin) / step) as usize + 1],
            ..Self::default()
        }
    }

    /// The index of a customer, who has made the current request.
    pub(super) fn customer(&mut self, name: &[u8]) -> Result<u32, ReplayError> {
        let index = match self.names.get(name) {
            Some(index) => *index,
            None if self.customers.len() == CUSTOMERS_MAX => {
                return Err(ReplayError::TooManyCustomers);
            }
            None => {
                self.customers.push(Customer::default());
                *self.names.entry(name.into()).or_insert(self.customers.len() as u32 - 1)
            }
        };
        let customer = &mut self.customers[index as usize];
        customer.requests += u64::from(customer.last_request <= self.requests);
        customer.last_request = self.requests + 1;
        Ok(index)
    }

    pub(super) fn count(&mut self, customer: u32, cause: Cause, outcome: Outcome, time: u64) {
        let causes = &mut self.customers[customer as usize].causes;
        let index = causes.iter().position(|counts| counts.cause == cause).unwrap_or_else(|| {
            causes.reserve_exact(1);
            causes.push(Counts {
                cause,
                requests: 0,
                denied: 0,
                would_deny: 0,
                first: u64::MAX,
                last: 0,
            });
            causes.len() - 1
        });
        let counts = &mut causes[index];
        counts.requests += 1;
        counts.denied += u64::from(outcome == Outcome::Denied);
        counts.would_deny += u64::from(outcome == Outcome::WouldBeDenied);
        if outcome != Outcome::Counted {
            counts.first = counts.first.min(time);
            counts.last = time;
        }
    }

    pub(super) fn count_uncovered(&mut self, endpoint: &[u8]) {
        self.uncovered += 1;
        let endpoint = &endpoint[..endpoint.len().min(ENDPOINT_BYTES_MAX)];
        if let Some(count) = self.endpoints.get_mut(endpoint) {
            return *count += 1;
        }
        if self.endpoints.len() == ENDPOINTS_MAX {
            let mut counts: Vec<u64> = self.endpoints.values().copied().collect();
            let median = *counts.select_nth_unstable(ENDPOINTS_MAX / 2).1;
            self.endpoints.retain(|_, count| *count > median);
        }
        self.endpoints.insert(endpoint.into(), 1);
    }

    /// Ends the current request.
    pub(super) fn finish(&mut self, time: u64, is_denied: bool) {
        self.requests += 1;
        self.denied += u64::from(is_denied);
        self.timeline[((time - self.origin) / self.step) as usize][usize::from(is_denied)] += 1;
    }
}
