//! Records forward steps of wall time, so that a refund finds the window of its charge.
//!
//! A client identifies its charge by cluster time, but fixed and calendar windows follow wall time.
//! The two clocks normally advance together, so the age of a charge determines its window. That
//! fails when wall time *steps*: to make up for downtime, to follow a system clock, or in a repair.
//!
//! A refund therefore adds the steps since its charge to the age. For example, if a charge is 10 s
//! old in cluster time and wall time has since stepped by 60 s, the refund goes to the window of 70
//! s ago. Inexact steps are overestimated, so a refund may return nothing, but never goes to a
//! later window.

use alloc::vec::Vec;

use crate::time::{Nanos, Now, Timestamp, UtcTime};

/// The maximum number of recorded steps. Beyond it, the two oldest are merged.
const STEPS_MAX: usize = 32;

/// A smaller gain is attributed to reading the two clocks one after the other.
const NOISE: Nanos = Nanos::from_millis(1);

/// One forward step of wall time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WallTimeStep {
    /// Charges at or after this cluster time were made after the step.
    pub at: Timestamp,
    pub size: Nanos,
}

/// The most recent wall time steps, oldest first.
#[derive(Clone, Debug, Default)]
pub struct WallTimeSteps {
    steps: Vec<WallTimeStep>,
    /// The time last observed, or the default if there is none.
    last: Now,
    /// The cluster time since which no step was observed. Not part of the replicated state.
    steady_since: Timestamp,
}

impl WallTimeSteps {
    pub fn all(&self) -> &[WallTimeStep] {
        &self.steps
    }

    pub fn push(&mut self, step: WallTimeStep) {
        self.steps.push(step);
        if self.steps.len() > STEPS_MAX {
            let oldest = self.steps.remove(0);
            let next = &mut self.steps[0];
            next.at = next.at.max(oldest.at);
            next.size = sum(next.size, oldest.size);
        }
        debug_assert!(self.steps.len() <= STEPS_MAX, "too many wall time steps are kept");
    }

    /// Records a step if one has occurred since the last call. Share holders may already have given
    /// clients a cluster time up to `lease` later than `now`, so the step is dated that much later.
    pub fn observe(&mut self, now: Now, lease: Nanos) {
        let gain = self.gain(now);
        if gain.is_some() || self.last == Now::default() {
            self.steady_since = now.time;
        }
        if let Some(size) = gain {
            self.push(WallTimeStep { at: now.time.after(lease), size });
        }
        if now.time >= self.last.time {
            self.last = now;
        }
    }

    /// Returns the calendar time at the past cluster time `time`, unless wall time may have stepped
    /// since.
    pub fn calendar_at(&self, time: Timestamp) -> Option<UtcTime> {
        let age = self.last.time.since(time);
        let nanos = self.last.calendar().as_nanos().checked_sub(age.get())?;
        (self.steady_since..=self.last.time).contains(&time).then(|| UtcTime::from_nanos(nanos))
    }

    /// Records that the clock was set. Windows have moved and earlier charges can no longer be
    /// located, so this counts as a step from 1970 to the present.
    pub(super) fn record_clock_set(&mut self) {
        self.last = Now { time: self.last.time, ..Now::default() };
    }

    /// Returns how far wall time has stepped between `charged_at` and `now`.
    pub fn since(&self, charged_at: Timestamp, now: Now) -> Nanos {
        let later = self.steps.iter().filter(|step| step.at > charged_at).map(|step| step.size);
        later.chain(self.gain(now)).fold(Nanos::ZERO, sum)
    }

    /// Returns how much further any window's time has advanced than cluster time since the last
    /// observation, or `None` if slewing explains the difference.
    fn gain(&self, now: Now) -> Option<Nanos> {
        let last = self.last;
        let passed = now.time.since(self.last.time);
        let moved = (now.aligned() - last.aligned()).max(now.calendar() - last.calendar());
        if last == Now::default() || moved <= sum(passed.max_wall_elapsed(), NOISE) {
            return None;
        }
        Some(Nanos::new(moved.get() - passed.get()))
    }

    /// Returns a hash of the steps, which is 0 if there are none.
    pub(super) fn hash(&self) -> u64 {
        let words = self.steps.iter().flat_map(|step| [step.at.as_nanos(), step.size.get()]);
        words.fold(0, |hash, word| hash.rotate_left(7) ^ word)
    }
}

fn sum(one: Nanos, other: Nanos) -> Nanos {
    Nanos::new(one.get().saturating_add(other.get()))
}

#[cfg(test)]
mod tests;
