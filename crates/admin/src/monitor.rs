//! Node state that the admin port reports but the service does not track.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::time::{Nanos, Timestamp, UtcTime};
use tollkeeper_frontends::PortAccess;
use tollkeeper_platform::metrics::cells::OutcomeLabel;
use tollkeeper_service::Service;

use super::bodies::CountAndRate;

/// Rates are averaged over about this period.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// One sample per second, with slack for samples that arrive early.
const SAMPLES_MAX: usize = 2 * RATE_WINDOW.as_secs() as usize;

/// The node's startup state, clock offset, certificates and recent check rates.
pub struct NodeMonitor {
    /// How far the system clock is ahead of the service's wall time.
    wall_offset_nanos: AtomicI64,
    /// Whether the node is still replaying its log. An `Acquire` load that reads false also sees
    /// the replayed state.
    pub is_replaying: AtomicBool,
    /// Whether the node's frontends are open.
    pub is_serving: AtomicBool,
    /// The admin port's access settings. All ports use the same certificates.
    port_access: Arc<PortAccess>,
    samples: Mutex<VecDeque<CheckSample>>,
}

/// Cumulative counts at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CheckSample {
    /// The node's uptime.
    pub(super) at: Timestamp,
    pub(super) checks: u64,
    pub(super) denials: u64,
}

#[derive(Debug, PartialEq)]
pub(super) struct CheckRates {
    pub(super) checks: CountAndRate,
    pub(super) denials: CountAndRate,
}

impl NodeMonitor {
    pub fn start(service: &Service, port_access: Arc<PortAccess>) -> Self {
        let sample = CheckSample::capture(service);
        Self {
            wall_offset_nanos: AtomicI64::new(0),
            is_replaying: AtomicBool::new(false),
            is_serving: AtomicBool::new(false),
            port_access,
            samples: Mutex::new(VecDeque::from([sample])),
        }
    }

    /// Records a sample, and how far the system clock is ahead of the service's wall time. Call
    /// this about once per second.
    pub fn observe(&self, service: &Service, wall_offset_nanos: i64) {
        self.wall_offset_nanos.store(wall_offset_nanos, Ordering::Relaxed);
        let mut samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        push_sample(&mut samples, CheckSample::capture(service));
    }

    /// Returns each certificate file, and when its first certificate expires.
    pub(super) fn certificates(&self) -> Vec<(&'static str, UtcTime)> {
        self.port_access.certificate_expirations()
    }

    pub(super) fn wall_offset_nanos(&self) -> i64 {
        self.wall_offset_nanos.load(Ordering::Relaxed)
    }

    pub(super) fn rates(&self, now: CheckSample) -> CheckRates {
        let samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        compute_rates(&samples, now)
    }
}

impl CheckSample {
    /// Reads the current counts. Inline checks are counted under their limit, and all others under
    /// their API.
    pub(super) fn capture(service: &Service) -> Self {
        let cells = service.cells();
        let of_all = |outcome| cells.total_checks(outcome);
        let inline = LimitId::INLINE.0;
        let inline_allow = cells.sum(|worker| &worker.limit(inline).allow);
        let inline_deny = cells.sum(|worker| &worker.limit(inline).deny);
        let checks: u64 = OutcomeLabel::ALL.into_iter().map(of_all).sum();
        Self {
            at: Timestamp::from_nanos(service.uptime().get()),
            checks: checks + inline_allow + inline_deny,
            denials: of_all(OutcomeLabel::Deny) + inline_deny,
        }
    }
}

fn rate_window() -> Nanos {
    Nanos::new(RATE_WINDOW.as_nanos() as u64)
}

/// Appends `sample`, and drops the samples that are no longer needed to cover `RATE_WINDOW`.
fn push_sample(samples: &mut VecDeque<CheckSample>, sample: CheckSample) {
    samples.push_back(sample);
    // Keep the newest sample that is at least a window old, because rates start from it.
    while samples.len() > SAMPLES_MAX
        || samples.get(1).is_some_and(|second| sample.at.since(second.at) >= rate_window())
    {
        samples.pop_front();
    }
}

fn compute_rates(samples: &VecDeque<CheckSample>, now: CheckSample) -> CheckRates {
    let first = samples.front().copied().unwrap_or(now);
    let seconds = now.at.since(first.at).get() as f64 / 1e9;
    let rate = |now: u64, then: u64| CountAndRate {
        total: now,
        per_second: if seconds > 0.0 { now.saturating_sub(then) as f64 / seconds } else { 0.0 },
    };
    CheckRates { checks: rate(now.checks, first.checks), denials: rate(now.denials, first.denials) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64, checks: u64) -> CheckSample {
        CheckSample {
            at: Timestamp::from_nanos(1 + millis * 1_000_000),
            checks,
            denials: checks / 10,
        }
    }

    #[test]
    fn a_rate_is_that_of_the_last_ten_seconds() {
        let mut samples = VecDeque::from([at(0, 0)]);
        assert_eq!(
            compute_rates(&samples, at(0, 0)).checks,
            CountAndRate { total: 0, per_second: 0.0 }
        );
        assert_eq!(
            compute_rates(&samples, at(500, 50)).checks,
            CountAndRate { total: 50, per_second: 100.0 }
        );
        // 100 a second for 20 s, then 1,000 a second for 10 s.
        for second in 1..=20 {
            push_sample(&mut samples, at(second * 1000, second * 100));
        }
        for second in 1..=10 {
            push_sample(&mut samples, at(20_000 + second * 1000, 2000 + second * 1000));
        }
        assert_eq!(
            compute_rates(&samples, at(30_000, 12_000)),
            CheckRates {
                checks: CountAndRate { total: 12_000, per_second: 1000.0 },
                denials: CountAndRate { total: 1200, per_second: 100.0 }
            }
        );
    }

    #[test]
    fn samples_are_bounded_however_often_they_come() {
        let mut samples = VecDeque::new();
        for tick in 0..10_000 {
            push_sample(&mut samples, at(tick, tick));
        }
        assert_eq!(samples.len(), SAMPLES_MAX);
    }
}
