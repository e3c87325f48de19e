//! Decides when a run of bad requests is evidence of a misconfiguration.
//!
//! The caller defines what is bad, such as a request without `user`. A few bad requests prove
//! nothing, so a streak must be *confirmed*:
//!
//! - If no request was ever good, by 50 bad requests after 10 seconds, or by 20 that span 40
//!   seconds.
//! - Otherwise good requests must have been the norm, and bad ones must have arrived for 60 seconds
//!   at no less than half their rate.
//!
//! Times are in seconds.

/// If no request was ever good, this many bad requests confirm a streak after [`SECONDS_MIN`].
pub(super) const REQUESTS_MIN: u64 = 50;
const SECONDS_MIN: u64 = 10;

/// With little traffic, this many bad requests suffice if they span [`LOW_TRAFFIC_SECONDS_MIN`].
pub(super) const LOW_TRAFFIC_REQUESTS_MIN: u64 = 20;
const LOW_TRAFFIC_SECONDS_MIN: u64 = 40;

/// The minimum duration of a streak that follows good requests.
const REGRESSION_SECONDS_MIN: u64 = 60;

/// Good requests count as typical if there are this many for each sporadic bad request.
const HEALTHY_RATIO: u64 = 4;

/// Up to this many good requests may have been manual tests.
const MANUAL_REQUESTS_MAX: u64 = 5;

/// A streak is not reported after this long without a bad request.
const IDLE_SECONDS_MAX: u64 = 600;

#[derive(Clone, Default)]
pub(super) struct Streak {
    good: RequestSpan,
    /// The bad requests since the last good one.
    bad: RequestSpan,
    /// The number of bad requests in unconfirmed streaks between good requests.
    sporadic: u64,
}

#[derive(Clone, Copy, Default)]
struct RequestSpan {
    requests: u64,
    first_at: u64,
    last_at: u64,
}

impl Streak {
    pub(super) fn record_good(&mut self, now: u64) {
        if self.has_been_good() && !self.is_confirmed(now) {
            self.sporadic += self.bad.requests;
        }
        self.bad = RequestSpan::default();
        self.good.add(now);
    }

    pub(super) fn record_bad(&mut self, now: u64) {
        self.bad.add(now);
    }

    pub(super) fn has_been_good_since(&self, since: u64) -> bool {
        self.has_been_good() && self.good.last_at >= since
    }

    pub(super) fn has_been_good(&self) -> bool {
        self.good.requests > 0
    }

    /// Returns whether the streak is confirmed, or would be without a few good requests that may
    /// have been manual tests.
    pub(super) fn is_suspect(&self, now: u64) -> bool {
        let without_good = Self { bad: self.bad, ..Self::default() };
        let good_were_manual = self.good.requests <= MANUAL_REQUESTS_MAX;
        self.is_confirmed(now) || (good_were_manual && without_good.is_confirmed(now))
    }

    pub(super) fn is_confirmed(&self, now: u64) -> bool {
        let Self { good, bad, sporadic } = *self;
        if bad.requests < LOW_TRAFFIC_REQUESTS_MIN || now >= bad.last_at + IDLE_SECONDS_MAX {
            return false;
        }

        if !self.has_been_good() {
            let is_long = bad.seconds() >= LOW_TRAFFIC_SECONDS_MIN;
            return is_long || (bad.requests >= REQUESTS_MIN && now >= bad.first_at + SECONDS_MIN);
        }

        let good_was_typical =
            good.requests >= REQUESTS_MIN.max(sporadic.saturating_mul(HEALTHY_RATIO));
        // Good requests also stop at night, but then no bad ones replace them.
        let bad_replaced_good = bad.requests_per_hour() >= good.requests_per_hour() / 2;
        let is_long = bad.requests >= REQUESTS_MIN && bad.seconds() >= REGRESSION_SECONDS_MIN;
        good_was_typical && bad_replaced_good && is_long
    }
}

impl RequestSpan {
    fn add(&mut self, now: u64) {
        if self.requests == 0 {
            self.first_at = now;
        }
        self.requests += 1;
        self.last_at = now;
    }

    fn seconds(self) -> u64 {
        self.last_at.saturating_sub(self.first_at)
    }

    fn requests_per_hour(self) -> u64 {
        self.requests.saturating_mul(3600) / (self.seconds() + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first and the last second with evidence, given the good and the bad requests of each.
    fn evidence(requests: fn(u64) -> [u64; 2]) -> Option<[u64; 2]> {
        let mut streak = Streak::default();
        let mut seconds = Vec::new();
        for now in 0..2000 {
            let [good, bad] = requests(now);
            (0..good).for_each(|_| streak.record_good(now));
            (0..bad).for_each(|_| streak.record_bad(now));
            seconds.extend(streak.is_confirmed(now).then_some(now));
        }
        Some([*seconds.first()?, *seconds.last()?])
    }

    #[test]
    fn evidence_needs_requests_and_time_and_ends_with_its_cause() {
        assert_eq!(evidence(|now| [u64::from(now == 30), 10]), Some([10, 29]));
        assert_eq!(evidence(|now| [0, now % 2]), Some([41, 1999]));
        assert_eq!(evidence(|now| [0, 50 * u64::from(now == 0)]), Some([10, 599]));
        assert_eq!(evidence(|now| [0, 49 * u64::from(now == 0)]), None);
    }

    #[test]
    fn after_a_trial_by_hand_a_streak_is_only_suspect() {
        let mut streak = Streak::default();
        streak.record_good(0);
        (0..100).for_each(|now| streak.record_bad(now));
        assert!(streak.is_suspect(100) && !streak.is_confirmed(100));
    }

    #[test]
    fn good_requests_that_turn_bad_are_evidence_but_not_those_that_are_rare_or_end() {
        assert_eq!(evidence(|now| if now < 100 { [9, 1] } else { [0, 10] }), Some([159, 1999]));
        assert_eq!(evidence(|now| if now < 100 { [9, 1] } else { [0, 1] }), None);
        assert_eq!(evidence(|now| [u64::from(now % 500 < 100), 10]), None);
    }
}
