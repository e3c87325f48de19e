//! Counts that threads keep for metrics. Any module may import this file. It imports none of
//! ours.
//!
//! Each worker thread has counts of its own, and no other thread writes them. So counting is a load
//! and a store, without an atomic addition. The totals over all threads are computed when somebody
//! asks for them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// The most APIs that have counts of their own. Any further ones share the last.
pub const APIS_MAX: usize = 256;

/// The most limits that have counts of their own. Limit 0 stands for all inline limits.
pub const LIMITS_MAX: usize = 4096;

/// The most rules and attributes that have counts of their own.
pub const RULES_MAX: usize = 4096;

/// Upper bounds of the histogram's buckets, in nanoseconds. A further bucket counts longer
/// durations.
pub const DURATION_BOUNDS: [u64; 16] = [
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    100_000_000,
    1_000_000_000,
];

/// A count that only one thread writes.
#[derive(Default)]
pub struct Cell(AtomicU64);

impl Cell {
    /// Adds `by`. Only the thread that owns the cell may call this.
    #[inline]
    pub fn add(&self, by: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(by), Ordering::Relaxed);
    }

    /// The count so far.
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A count of requests, some of which its thread examines as samples.
#[derive(Default)]
pub struct SampledCell {
    total: Cell,
    /// The count at the last sample.
    last_sample_count: Cell,
    /// The count at which the next sample is due. Another thread may lower it. Relaxed: if that is
    /// lost, a sample comes later.
    next_sample_count: AtomicU64,
}

impl SampledCell {
    /// Counts a request, and returns whether a sample is due.
    #[inline(always)]
    pub fn increment(&self) -> bool {
        let count = self.total.count().wrapping_add(1);
        self.total.0.store(count, Ordering::Relaxed);
        count >= self.next_sample_count.load(Ordering::Relaxed)
    }

    /// Returns how many requests this sample stands for. The next is due after `distance` more.
    pub fn record_sample(&self, distance: u64) -> u64 {
        let count = self.total.count();
        let weight = count.wrapping_sub(self.last_sample_count.count());
        self.last_sample_count.add(weight);
        self.next_sample_count.store(count.saturating_add(distance), Ordering::Relaxed);
        weight
    }
}

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub enum OutcomeLabel {
    /// The check passed.
    Allow,
    /// The check was denied.
    Deny,
    /// The check passed because no limit applied to it.
    Unmatched,
    /// There was no exact decision, and `when_unavailable` answered. A local denial is a `Deny`.
    Unavailable,
    /// The check was answered with an error.
    Error,
}

impl OutcomeLabel {
    /// All outcomes, in the order of their cells in [`WorkerCells`].
    pub const ALL: [Self; 5] =
        [Self::Allow, Self::Deny, Self::Unmatched, Self::Unavailable, Self::Error];

    /// The value of the label in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
            Self::Unmatched => "unmatched",
            Self::Unavailable => "unavailable",
            Self::Error => "error",
        }
    }
}

/// The protocol of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The binary protocol.
    Binary,
    /// The admin frontend's HTTP.
    Admin,
    /// The Redis protocol.
    Resp,
    /// The HTTP frontend.
    Http,
    /// Envoy's rate limit service.
    Envoy,
}

impl Protocol {
    /// All protocols.
    pub const ALL: [Self; 5] = [Self::Binary, Self::Admin, Self::Resp, Self::Http, Self::Envoy];

    /// The value of the label in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Binary => "binary",
            Self::Admin => "admin",
            Self::Resp => "resp",
            Self::Http => "http",
            Self::Envoy => "envoy",
        }
    }
}

/// Counts of one limit.
#[derive(Default)]
pub struct LimitCells {
    /// Checks that had enough units left in this limit, and were allowed.
    pub allow: Cell,
    /// Checks that had enough units left in this limit, but that another limit denied.
    pub denied_elsewhere: Cell,
    /// Checks that this limit denied.
    pub deny: Cell,
    /// Checks that this limit would have denied if it were not in shadow mode.
    pub shadow_deny: Cell,
    /// Units charged.
    pub units: Cell,
}

/// The counts of one worker thread.
pub struct WorkerCells {
    protocol: Protocol,
    checks: Box<[[SampledCell; OutcomeLabel::ALL.len()]]>,
    from_share: Box<[Cell]>,
    limits: Box<[LimitCells]>,
    rules: Box<[Cell]>,
    limit_skips: Box<[Cell]>,
    rule_skips: Box<[Cell]>,
    reports: Box<[SampledCell]>,
    durations: [Cell; DURATION_BOUNDS.len() + 1],
    /// Sum of all durations, in nanoseconds.
    pub duration_sum: Cell,
    /// Answered requests, except `probes`.
    pub requests: Cell,
    /// Answered health probes, and other GET requests at the admin port, such as scrapes of the
    /// metrics. They change no counter.
    pub probes: Cell,
    /// Requests answered with an error.
    pub errors: Cell,
    /// Connections that were closed because they broke the protocol or missed a deadline.
    pub connections_dropped: Cell,
    /// Wrong tokens and passwords.
    pub auth_failures: Cell,
}

impl WorkerCells {
    /// The protocol of this thread's requests.
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            checks: (0..APIS_MAX).map(|_| Default::default()).collect(),
            from_share: (0..APIS_MAX).map(|_| Cell::default()).collect(),
            limits: (0..LIMITS_MAX).map(|_| LimitCells::default()).collect(),
            rules: (0..RULES_MAX).map(|_| Cell::default()).collect(),
            limit_skips: (0..LIMITS_MAX).map(|_| Cell::default()).collect(),
            rule_skips: (0..RULES_MAX).map(|_| Cell::default()).collect(),
            reports: (0..APIS_MAX).map(|_| SampledCell::default()).collect(),
            durations: Default::default(),
            duration_sum: Cell::default(),
            requests: Cell::default(),
            probes: Cell::default(),
            errors: Cell::default(),
            connections_dropped: Cell::default(),
            auth_failures: Cell::default(),
        }
    }

    /// Counts one check of an API, and returns whether a sample is due.
    #[inline]
    pub fn record_check(&self, api: usize, outcome: OutcomeLabel) -> bool {
        self.checks(api, outcome).increment()
    }

    /// The checks of an API with this outcome.
    #[inline]
    pub fn checks(&self, api: usize, outcome: OutcomeLabel) -> &SampledCell {
        &self.checks[api.min(APIS_MAX - 1)][outcome as usize]
    }

    /// How many of an API's allowed checks were answered from memory.
    #[inline]
    pub fn share_decisions(&self, api: usize) -> &Cell {
        &self.from_share[api.min(APIS_MAX - 1)]
    }

    /// The number of reports for an API, whether a limit has counted them or not.
    pub fn reports(&self, api: usize) -> &Cell {
        &self.sampled_reports(api).total
    }

    /// The same, for the thread that counts them.
    pub fn sampled_reports(&self, api: usize) -> &SampledCell {
        &self.reports[api.min(APIS_MAX - 1)]
    }

    /// The number of requests that a limit has skipped for a missing attribute.
    pub fn limit_skips(&self, limit: u16) -> &Cell {
        &self.limit_skips[usize::from(limit).min(LIMITS_MAX - 1)]
    }

    /// The same for a rule.
    pub fn rule_skips(&self, rule: u16) -> &Cell {
        &self.rule_skips[usize::from(rule).min(RULES_MAX - 1)]
    }

    /// The counts of a limit, by its number.
    #[inline]
    pub fn limit(&self, limit: u16) -> &LimitCells {
        &self.limits[usize::from(limit).min(LIMITS_MAX - 1)]
    }

    /// The number of checks that a rule answered, or that lacked an attribute, by its number.
    #[inline]
    pub fn rule(&self, rule: u16) -> &Cell {
        &self.rules[usize::from(rule).min(RULES_MAX - 1)]
    }

    /// Adds the durations of `requests` that were answered together after `nanos`. Each counts with
    /// the whole time, because that is how long its client waited.
    #[inline]
    pub fn record_duration(&self, nanos: u64, requests: u64) {
        let bucket = DURATION_BOUNDS.partition_point(|&bound| bound < nanos);
        self.durations[bucket].add(requests);
        self.duration_sum.add(nanos.saturating_mul(requests));
    }
}

/// Counts of snapshots, written by the thread that writes snapshots. All are zero until a snapshot
/// is written or restored.
#[derive(Default)]
pub struct SnapshotCells {
    /// Snapshots written.
    pub written: AtomicU64,
    /// Snapshots that could not be written.
    pub failed: AtomicU64,
    /// Whether the last attempt has failed.
    pub is_failing: AtomicBool,
    /// Time of the last snapshot, written or restored, in nanoseconds since 1970.
    pub taken_at: AtomicU64,
    /// How long the last one took, in nanoseconds.
    pub duration: AtomicU64,
    /// Size of the last one.
    pub bytes: AtomicU64,
    /// Counters that changed before the last snapshot had reached them, so that their old values
    /// were kept in memory.
    pub pre_images: AtomicU64,
}

/// The counts of all threads.
#[derive(Default)]
pub struct Cells {
    workers: Mutex<Vec<Arc<WorkerCells>>>,
    /// What was counted under a number before it passed to another name.
    reset_baseline: OnceLock<WorkerCells>,
    /// Counts of snapshots.
    pub snapshots: SnapshotCells,
}

impl Cells {
    /// Counts for a new service. It has no worker threads yet.
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Creates the counts of one more worker thread, whose requests all use `protocol`.
    pub fn register_worker(&self, protocol: Protocol) -> Arc<WorkerCells> {
        let worker = Arc::new(WorkerCells::new(protocol));
        self.lock_workers().push(Arc::clone(&worker));
        worker
    }

    /// The total of a count over all threads.
    pub fn sum(&self, cell: impl Fn(&WorkerCells) -> &Cell) -> u64 {
        let reset_baseline =
            self.reset_baseline.get().map_or(0, |reset_baseline| cell(reset_baseline).count());
        self.sum_where(|_| true, cell).saturating_sub(reset_baseline)
    }

    /// Lets a total begin at zero again. Only one thread at a time may restart totals.
    pub fn reset(&self, cell: impl Fn(&WorkerCells) -> &Cell) {
        if let count @ 1.. = self.sum(&cell) {
            cell(self.reset_baseline.get_or_init(|| WorkerCells::new(Protocol::Admin))).add(count);
        }
    }

    /// Restarts all totals of a limit.
    pub fn reset_limit(&self, limit: u16) {
        self.reset(|worker| &worker.limit(limit).allow);
        self.reset(|worker| &worker.limit(limit).denied_elsewhere);
        self.reset(|worker| &worker.limit(limit).deny);
        self.reset(|worker| &worker.limit(limit).shadow_deny);
        self.reset(|worker| &worker.limit(limit).units);
        self.reset(|worker| worker.limit_skips(limit));
    }

    /// The number of checks that a limit has decided, with any outcome.
    pub fn matched(&self, limit: u16) -> u64 {
        self.sum(|worker| &worker.limit(limit).allow)
            + self.sum(|worker| &worker.limit(limit).denied_elsewhere)
            + self.sum(|worker| &worker.limit(limit).deny)
            + self.sum(|worker| &worker.limit(limit).shadow_deny)
    }

    /// Makes the next request of an API a sample, in each of its cells.
    pub fn request_samples(&self, api: usize) {
        for worker in self.lock_workers().iter() {
            let checks = worker.checks[api.min(APIS_MAX - 1)].iter();
            for cell in checks.chain([worker.sampled_reports(api)]) {
                cell.next_sample_count.store(0, Ordering::Relaxed);
            }
        }
    }

    /// Restarts all totals of an API, unless it shares them.
    pub fn reset_api(&self, api: usize) {
        if api < APIS_MAX - 1 {
            for outcome in OutcomeLabel::ALL {
                self.reset(|worker| &worker.checks(api, outcome).total);
            }
            self.reset(|worker| worker.share_decisions(api));
            self.reset(|worker| worker.reports(api));
        }
    }

    /// The total of a count over the threads of one protocol.
    pub fn sum_for_protocol(
        &self,
        protocol: Protocol,
        cell: impl Fn(&WorkerCells) -> &Cell,
    ) -> u64 {
        self.sum_where(|worker| worker.protocol == protocol, cell)
    }

    fn lock_workers(&self) -> MutexGuard<'_, Vec<Arc<WorkerCells>>> {
        self.workers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sum_where(
        &self,
        predicate: impl Fn(&WorkerCells) -> bool,
        cell: impl Fn(&WorkerCells) -> &Cell,
    ) -> u64 {
        let workers = self.lock_workers();
        let chosen = workers.iter().filter(|worker| predicate(worker));
        chosen.map(|worker| cell(worker).count()).fold(0, u64::wrapping_add)
    }

    /// The number of checks of an API with this outcome.
    pub fn checks(&self, api: usize, outcome: OutcomeLabel) -> u64 {
        self.sum(|worker| &worker.checks(api, outcome).total)
    }

    /// The number of checks with this outcome, including those of APIs that the policy no longer
    /// has.
    pub fn total_checks(&self, outcome: OutcomeLabel) -> u64 {
        let workers = self.lock_workers();
        let cells = workers.iter().flat_map(|worker| worker.checks.iter());
        cells.map(|cells| cells[outcome as usize].total.count()).fold(0, u64::wrapping_add)
    }

    /// The number of answers from memory, including those of APIs that the policy no longer has.
    pub fn total_share_decisions(&self) -> u64 {
        let workers = self.lock_workers();
        let cells = workers.iter().flat_map(|worker| worker.from_share.iter());
        cells.map(Cell::count).fold(0, u64::wrapping_add)
    }

    /// How many requests of a protocol fall into each bucket of the histogram.
    pub fn durations(&self, protocol: Protocol) -> [u64; DURATION_BOUNDS.len() + 1] {
        core::array::from_fn(|bucket| {
            self.sum_for_protocol(protocol, |worker| &worker.durations[bucket])
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_include_all_threads() {
        let cells = Cells::new();
        let (one, two) =
            (cells.register_worker(Protocol::Binary), cells.register_worker(Protocol::Admin));
        one.record_check(3, OutcomeLabel::Deny);
        two.record_check(3, OutcomeLabel::Deny);
        two.limit(7).units.add(5);
        one.share_decisions(3).add(4);
        two.share_decisions(APIS_MAX).add(2);
        assert_eq!(cells.sum(|worker| worker.share_decisions(3)), 4);
        assert_eq!(cells.total_share_decisions(), 6);
        assert_eq!(cells.checks(3, OutcomeLabel::Deny), 2);
        assert_eq!(cells.checks(3, OutcomeLabel::Allow), 0);
        assert_eq!(cells.sum(|worker| &worker.limit(7).units), 5);
        assert_eq!(cells.sum_for_protocol(Protocol::Admin, |worker| &worker.limit(7).units), 5);
        assert_eq!(cells.sum_for_protocol(Protocol::Binary, |worker| &worker.limit(7).units), 0);
    }

    #[test]
    fn samples_stand_for_all_checks_before_them() {
        let cells = Cells::new();
        let worker = cells.register_worker(Protocol::Binary);
        let cell = worker.checks(3, OutcomeLabel::Allow);
        let weight = || cell.increment().then(|| cell.record_sample(3));
        assert_eq!([(); 5].map(|()| weight()), [Some(1), None, None, Some(3), None]);
        cells.request_samples(3);
        assert_eq!(weight(), Some(2));
    }

    #[test]
    fn a_duration_counts_in_the_bucket_that_holds_it() {
        let cells = Cells::new();
        let worker = cells.register_worker(Protocol::Binary);
        worker.record_duration(1_000, 2);
        worker.record_duration(1_001, 1);
        worker.record_duration(u64::MAX, 1);
        let durations = cells.durations(Protocol::Binary);
        assert_eq!((durations[0], durations[1], durations[16]), (2, 1, 1));
    }
}
