//! Per-thread metric counters.
//!
//! A shared atomic counter would be contended on every request. Each worker thread instead has its
//! own *cells*, which it increments with a plain load and store, and readers sum the cells on
//! demand. All accesses are relaxed, because no other data is published through a cell.
//!
//! This module imports no other Tollkeeper module, so any module may import it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// The maximum number of APIs with their own cells. Any further APIs share the last cell.
pub const APIS_MAX: usize = 256;

/// The maximum number of limits with their own cells. Limit 0 represents all inline limits.
pub const LIMITS_MAX: usize = 4096;

/// The maximum number of rules and attributes with their own cells.
pub const RULES_MAX: usize = 4096;

/// Inclusive upper bounds of the latency histogram's buckets, in nanoseconds. One extra bucket
/// counts longer durations.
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

/// A counter with a single writer and any number of readers.
#[derive(Default)]
pub struct Cell(AtomicU64);

impl Cell {
    /// Adds `by`. Only the owning thread may call this, because concurrent writers would lose
    /// updates.
    #[inline]
    pub fn add(&self, by: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(by), Ordering::Relaxed);
    }

    #[inline]
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A request counter that also selects some of the requests for sampling.
#[derive(Default)]
pub struct SampledCell {
    total: Cell,
    last_sample_count: Cell,
    /// The count at which the next sample is due. Another thread may lower it. Relaxed ordering is
    /// enough: a lost update only delays a sample.
    next_sample_count: AtomicU64,
}

impl SampledCell {
    /// Counts a request, and returns whether to sample it.
    #[inline]
    pub fn increment(&self) -> bool {
        let count = self.total.count().wrapping_add(1);
        self.total.0.store(count, Ordering::Relaxed);
        count >= self.next_sample_count.load(Ordering::Relaxed)
    }

    /// Schedules the next sample `distance` requests from now, and returns how many requests this
    /// sample represents.
    pub fn record_sample(&self, distance: u64) -> u64 {
        let count = self.total.count();
        let weight = count.wrapping_sub(self.last_sample_count.count());
        self.last_sample_count.add(weight);
        self.next_sample_count.store(count.saturating_add(distance), Ordering::Relaxed);
        weight
    }
}

/// The outcome of a check, as counted in metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub enum OutcomeLabel {
    Allow,
    Deny,
    /// Allowed because no limit applied.
    Unmatched,
    /// No exact decision was possible, so `when_unavailable` applied. A local fallback denial
    /// counts as `Deny` instead.
    Unavailable,
    Error,
}

impl OutcomeLabel {
    /// All outcomes, in the order of their cells in [`WorkerCells`].
    pub const ALL: [Self; 5] =
        [Self::Allow, Self::Deny, Self::Unmatched, Self::Unavailable, Self::Error];

    /// Returns the metric label value.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Binary,
    Admin,
    Resp,
    Http,
    Envoy,
}

impl Protocol {
    pub const ALL: [Self; 5] = [Self::Binary, Self::Admin, Self::Resp, Self::Http, Self::Envoy];

    /// Returns the metric label value.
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

/// One worker's counters for one limit.
#[derive(Default)]
pub struct LimitCells {
    /// Checks that were within this limit and were allowed.
    pub allow: Cell,
    /// Checks that were within this limit, but were denied by another.
    pub denied_elsewhere: Cell,
    pub deny: Cell,
    /// Checks that this limit would have denied if it were not in shadow mode.
    pub shadow_deny: Cell,
    /// Units charged.
    pub units: Cell,
}

/// One worker's counters.
pub struct WorkerCells {
    protocol: Protocol,
    checks: Box<[[SampledCell; OutcomeLabel::ALL.len()]; APIS_MAX]>,
    from_share: Box<[Cell]>,
    limits: Box<[LimitCells; LIMITS_MAX]>,
    rules: Box<[Cell]>,
    limit_skips: Box<[Cell]>,
    rule_skips: Box<[Cell]>,
    reports: Box<[SampledCell]>,
    durations: [Cell; DURATION_BOUNDS.len() + 1],
    /// In nanoseconds.
    pub duration_sum_nanos: Cell,
    /// Completed requests, excluding `probes`.
    pub requests: Cell,
    /// Health probes, and other GET requests to the admin port such as scrapes. These change no
    /// rate-limit counter.
    pub probes: Cell,
    pub errors: Cell,
    /// Connections closed for a protocol violation or a missed deadline.
    pub connections_dropped: Cell,
    pub auth_failures: Cell,
}

/// Allocates an array without building it on the stack. Its known length saves a check a bounds test.
fn boxed_array<T: Default, const N: usize>() -> Box<[T; N]> {
    let cells: Box<[T]> = (0..N).map(|_| T::default()).collect();
    cells.try_into().ok().expect("the slice has N elements")
}

impl WorkerCells {
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            checks: boxed_array(),
            from_share: (0..APIS_MAX).map(|_| Cell::default()).collect(),
            limits: boxed_array(),
            rules: (0..RULES_MAX).map(|_| Cell::default()).collect(),
            limit_skips: (0..LIMITS_MAX).map(|_| Cell::default()).collect(),
            rule_skips: (0..RULES_MAX).map(|_| Cell::default()).collect(),
            reports: (0..APIS_MAX).map(|_| SampledCell::default()).collect(),
            durations: Default::default(),
            duration_sum_nanos: Cell::default(),
            requests: Cell::default(),
            probes: Cell::default(),
            errors: Cell::default(),
            connections_dropped: Cell::default(),
            auth_failures: Cell::default(),
        }
    }

    /// Counts a check, and returns whether to sample it.
    #[inline]
    pub fn record_check(&self, api: usize, outcome: OutcomeLabel) -> bool {
        self.checks(api, outcome).increment()
    }

    #[inline]
    pub fn checks(&self, api: usize, outcome: OutcomeLabel) -> &SampledCell {
        &self.checks[api.min(APIS_MAX - 1)][outcome as usize]
    }

    /// Returns the cell for the checks of `api` that were allowed from a quota share.
    #[inline]
    pub fn share_decisions(&self, api: usize) -> &Cell {
        &self.from_share[api.min(APIS_MAX - 1)]
    }

    /// Returns the cell for the reports of `api`, whether or not a limit counted them.
    pub fn reports(&self, api: usize) -> &Cell {
        &self.sampled_reports(api).total
    }

    /// Returns the same cell as [`Self::reports`], for the thread that increments it.
    pub fn sampled_reports(&self, api: usize) -> &SampledCell {
        &self.reports[api.min(APIS_MAX - 1)]
    }

    /// Returns the cell for requests that `limit` skipped because an attribute was missing.
    pub fn limit_skips(&self, limit: u16) -> &Cell {
        &self.limit_skips[usize::from(limit).min(LIMITS_MAX - 1)]
    }

    /// Returns the cell for requests that `rule` skipped because an attribute was missing.
    pub fn rule_skips(&self, rule: u16) -> &Cell {
        &self.rule_skips[usize::from(rule).min(RULES_MAX - 1)]
    }

    #[inline]
    pub fn limit(&self, limit: u16) -> &LimitCells {
        &self.limits[usize::from(limit).min(LIMITS_MAX - 1)]
    }

    /// Returns the cell for checks that a rule decided. Attributes are numbered in the same range,
    /// and their cells count checks that lacked the attribute.
    #[inline]
    pub fn rule(&self, rule: u16) -> &Cell {
        &self.rules[usize::from(rule).min(RULES_MAX - 1)]
    }

    /// Records a batch of `requests` that completed after `nanos`. Each request counts with the
    /// full duration, because that is how long its client waited.
    #[inline]
    pub fn record_duration(&self, nanos: u64, requests: u64) {
        let bucket = DURATION_BOUNDS.partition_point(|&bound| bound < nanos);
        self.durations[bucket].add(requests);
        self.duration_sum_nanos.add(nanos.saturating_mul(requests));
    }
}

/// Statistics about a standalone node's snapshots, updated by the snapshot thread. All are zero
/// until a snapshot is written or restored.
#[derive(Default)]
pub struct SnapshotCells {
    pub written: AtomicU64,
    pub failed: AtomicU64,
    /// Whether the last attempt failed.
    pub is_failing: AtomicBool,
    /// When the last written or restored snapshot was taken, in nanoseconds since the Unix epoch.
    pub taken_at: AtomicU64,
    /// How long the last snapshot took, in nanoseconds.
    pub duration_nanos: AtomicU64,
    /// The size of the last snapshot.
    pub bytes: AtomicU64,
    /// How many counters changed before the last snapshot reached them, so that their old values
    /// were kept in memory.
    pub pre_images: AtomicU64,
}

/// The registry of all workers' counters.
#[derive(Default)]
pub struct Cells {
    workers: Mutex<Vec<Arc<WorkerCells>>>,
    /// The sums at the last reset, which happens when an id is reassigned to another name. Only a
    /// worker may write its cells, so readers subtract this baseline instead.
    reset_baseline: OnceLock<WorkerCells>,
    pub snapshots: SnapshotCells,
}

impl Cells {
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Creates the cells for a worker thread whose requests all use `protocol`.
    pub fn register_worker(&self, protocol: Protocol) -> Arc<WorkerCells> {
        let worker = Arc::new(WorkerCells::new(protocol));
        self.lock_workers().push(Arc::clone(&worker));
        worker
    }

    /// Sums a cell over all workers, since its last reset.
    pub fn sum(&self, cell: impl Fn(&WorkerCells) -> &Cell) -> u64 {
        let reset_baseline =
            self.reset_baseline.get().map_or(0, |reset_baseline| cell(reset_baseline).count());
        self.sum_where(|_| true, cell).saturating_sub(reset_baseline)
    }

    /// Resets a sum to zero. Resets must not run concurrently.
    pub fn reset(&self, cell: impl Fn(&WorkerCells) -> &Cell) {
        if let count @ 1.. = self.sum(&cell) {
            cell(self.reset_baseline.get_or_init(|| WorkerCells::new(Protocol::Admin))).add(count);
        }
    }

    pub fn reset_limit(&self, limit: u16) {
        self.reset(|worker| &worker.limit(limit).allow);
        self.reset(|worker| &worker.limit(limit).denied_elsewhere);
        self.reset(|worker| &worker.limit(limit).deny);
        self.reset(|worker| &worker.limit(limit).shadow_deny);
        self.reset(|worker| &worker.limit(limit).units);
        self.reset(|worker| worker.limit_skips(limit));
    }

    /// Returns how many checks `limit` has decided, with any outcome.
    pub fn matched(&self, limit: u16) -> u64 {
        self.sum(|worker| &worker.limit(limit).allow)
            + self.sum(|worker| &worker.limit(limit).denied_elsewhere)
            + self.sum(|worker| &worker.limit(limit).deny)
            + self.sum(|worker| &worker.limit(limit).shadow_deny)
    }

    /// Makes each of the cells of `api` sample its next request.
    pub fn request_samples(&self, api: usize) {
        for worker in self.lock_workers().iter() {
            let checks = worker.checks[api.min(APIS_MAX - 1)].iter();
            for cell in checks.chain([worker.sampled_reports(api)]) {
                cell.next_sample_count.store(0, Ordering::Relaxed);
            }
        }
    }

    /// Resets all sums for `api`, unless it shares its cells with other APIs.
    pub fn reset_api(&self, api: usize) {
        if api < APIS_MAX - 1 {
            for outcome in OutcomeLabel::ALL {
                self.reset(|worker| &worker.checks(api, outcome).total);
            }
            self.reset(|worker| worker.share_decisions(api));
            self.reset(|worker| worker.reports(api));
        }
    }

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

    pub fn checks(&self, api: usize, outcome: OutcomeLabel) -> u64 {
        self.sum(|worker| &worker.checks(api, outcome).total)
    }

    /// Returns the number of checks with `outcome`, including those of APIs that were removed from
    /// the policy.
    pub fn total_checks(&self, outcome: OutcomeLabel) -> u64 {
        let workers = self.lock_workers();
        let cells = workers.iter().flat_map(|worker| worker.checks.iter());
        cells.map(|cells| cells[outcome as usize].total.count()).fold(0, u64::wrapping_add)
    }

    /// Returns the number of decisions from quota shares, including those of APIs that were removed
    /// from the policy.
    pub fn total_share_decisions(&self) -> u64 {
        let workers = self.lock_workers();
        let cells = workers.iter().flat_map(|worker| worker.from_share.iter());
        cells.map(Cell::count).fold(0, u64::wrapping_add)
    }

    /// Returns the count in each histogram bucket, not cumulative.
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
