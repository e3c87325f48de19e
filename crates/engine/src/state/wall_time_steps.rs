//! Remembers when wall time skipped ahead of cluster time, so that a refund finds its window.
//!
//! A client names its charge by cluster time, but fixed and calendar windows follow wall time.
//! Usually both clocks advance together, so the age of a charge says in which window it was. A
//! *skip* breaks this: wall time makes up for a downtime, follows a step of a clock, or is
//! repaired. A refund adds the skips since its charge to the age. Where they are not known exactly,
//! it adds more, and so it may give back nothing, but never gives to a later window.
//!
//! For example, a charge is 10 s old by cluster time, and wall time has skipped 60 s since. Its
//! refund goes to the window that ran 70 s ago.

use alloc::vec::Vec;

use crate::time::{Nanos, Now, Timestamp};

/// The most skips that are kept apart. Beyond that, the oldest one is added to the next.
const STEPS_MAX: usize = 32;

/// A smaller gain is the error of reading two clocks one after the other.
const NOISE: Nanos = Nanos::from_millis(1);

/// One jump of wall time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WallTimeStep {
    /// Charges from this time on were made after it.
    pub at: Timestamp,
    /// How far wall time has jumped.
    pub size: Nanos,
}

/// The latest skips, the oldest first.
#[derive(Clone, Debug, Default)]
pub struct WallTimeSteps {
    steps: Vec<WallTimeStep>,
    /// The time that was noted last. The default stands for none.
    last: Now,
}

impl WallTimeSteps {
    /// The skips, for a snapshot.
    pub fn all(&self) -> &[WallTimeStep] {
        &self.steps
    }

    /// Adds the latest skip.
    pub fn push(&mut self, step: WallTimeStep) {
        self.steps.push(step);
        if self.steps.len() > STEPS_MAX {
            let oldest = self.steps.remove(0);
            let next = &mut self.steps[0];
            next.at = next.at.max(oldest.at);
            next.size = sum(next.size, oldest.size);
        }
        debug_assert!(self.steps.len() <= STEPS_MAX, "too many skips are kept");
    }

    /// Notes the time, and records a skip if there was one since the last call. Nodes that answer
    /// from memory may have told clients a cluster time that is up to `lease` later.
    pub fn observe(&mut self, now: Now, lease: Nanos) {
        if let Some(size) = self.gain(now) {
            self.push(WallTimeStep { at: now.time.after(lease), size });
        }
        if now.time >= self.last.time {
            self.last = now;
        }
    }

    /// Notes that the clock was set. Windows have moved, so no earlier charge can be found any
    /// more. That counts as a skip from 1970 to the present.
    pub(super) fn record_clock_set(&mut self) {
        self.last = Now { time: self.last.time, ..Now::default() };
    }

    /// How far wall time has skipped between a charge and `now`.
    pub(super) fn since(&self, charged_at: Timestamp, now: Now) -> Nanos {
        let later = self.steps.iter().filter(|step| step.at > charged_at).map(|step| step.size);
        later.chain(self.gain(now)).fold(Nanos::ZERO, sum)
    }

    /// How much further than cluster time any window has come since the last note, unless slewing
    /// explains it.
    fn gain(&self, now: Now) -> Option<Nanos> {
        let last = self.last;
        let passed = now.time.since(self.last.time);
        let moved = (now.aligned() - last.aligned()).max(now.calendar() - last.calendar());
        if last == Now::default() || moved <= sum(passed.max_wall_elapsed(), NOISE) {
            return None;
        }
        Some(Nanos::new(moved.get() - passed.get()))
    }

    /// A hash that is 0 without skips.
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
