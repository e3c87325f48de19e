//! Decides when bad requests in a row are evidence of a mistake. Times are seconds.
//!
//! The caller says what is bad, such as a request without the attribute `user`. If no request has
//! ever been good, 50 bad ones are evidence after 10 seconds, and so are 20 that span 40 seconds.
//! After good requests it takes more: these must have been the usual case, and bad ones must have
//! come for 60 seconds, at half their rate or more.

/// A streak is evidence with this many requests, once it is this old.
pub(super) const REQUESTS_MIN: u64 = 50;
const SECONDS_MIN: u64 = 10;

/// Under light traffic, fewer requests are enough if they are spread over this time.
pub(super) const LOW_TRAFFIC_REQUESTS_MIN: u64 = 20;
const LOW_TRAFFIC_SECONDS_MIN: u64 = 40;

/// After good requests, a streak must last this long.
const REGRESSION_SECONDS_MIN: u64 = 60;

/// Good requests were usual if there were this many for each bad one.
const HEALTHY_RATIO: u64 = 4;

/// So few good requests may have been trials by hand.
const MANUAL_REQUESTS_MAX: u64 = 5;

/// A streak is no evidence any more if it has not grown for this long.
const IDLE_SECONDS_MAX: u64 = 600;

/// The bad requests since the last good one.
#[derive(Clone, Default)]
pub(super) struct Streak {
    good: RequestSpan,
    bad: RequestSpan,
    /// The requests of earlier streaks that were no evidence.
    sporadic: u64,
}

/// Some requests, with the times of the first and the last.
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

    pub(super) fn has_been_good(&self) -> bool {
        self.good.requests > 0
    }

    /// Whether it is evidence, or would be without a few good requests, such as an operator's own.
    pub(super) fn is_suspect(&self, now: u64) -> bool {
        let without_good = Self { bad: self.bad, ..Self::default() };
        let good_were_trials = self.good.requests <= MANUAL_REQUESTS_MAX;
        self.is_confirmed(now) || (good_were_trials && without_good.is_confirmed(now))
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

        let was_usual = good.requests >= REQUESTS_MIN.max(sporadic.saturating_mul(HEALTHY_RATIO));
        // At night the good requests end too, but no bad ones take their place.
        let has_replaced_them = bad.requests_per_hour() >= good.requests_per_hour() / 2;
        let is_long = bad.requests >= REQUESTS_MIN && bad.seconds() >= REGRESSION_SECONDS_MIN;
        was_usual && has_replaced_them && is_long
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
