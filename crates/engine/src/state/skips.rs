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
const SKIPS_MAX: usize = 32;

/// A smaller gain is the error of reading two clocks one after the other.
const NOISE: Nanos = Nanos::from_millis(1);

/// One jump of wall time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Skip {
    /// Charges from this time on were made after it.
    pub at: Timestamp,
    /// How far wall time has jumped.
    pub span: Nanos,
}

/// The latest skips, the oldest first.
#[derive(Clone, Debug, Default)]
pub struct Skips {
    all: Vec<Skip>,
    /// The time that was noted last. The default stands for none.
    last: Now,
}

impl Skips {
    /// The skips, for a snapshot.
    pub fn all(&self) -> &[Skip] {
        &self.all
    }

    /// Adds the latest skip.
    pub fn push(&mut self, skip: Skip) {
        self.all.push(skip);
        if self.all.len() > SKIPS_MAX {
            let oldest = self.all.remove(0);
            let next = &mut self.all[0];
            next.at = next.at.max(oldest.at);
            next.span = sum(next.span, oldest.span);
        }
        debug_assert!(self.all.len() <= SKIPS_MAX, "too many skips are kept");
    }

    /// Notes the time, and records a skip if there was one since the last call. Nodes that answer
    /// from memory may have told clients a cluster time that is up to `lease` later.
    pub fn note(&mut self, now: Now, lease: Nanos) {
        if let Some(span) = self.gain(now) {
            self.push(Skip { at: now.time.after(lease), span });
        }
        if now.time >= self.last.time {
            self.last = now;
        }
    }

    /// Notes that the clock was set. Windows have moved, so no earlier charge can be found any
    /// more. That counts as a skip from 1970 to the present.
    pub(super) fn note_clock_set(&mut self) {
        self.last = Now { time: self.last.time, ..Now::default() };
    }

    /// How far wall time has skipped between a charge and `now`.
    pub(super) fn since(&self, charged_at: Timestamp, now: Now) -> Nanos {
        let later = self.all.iter().filter(|skip| skip.at > charged_at).map(|skip| skip.span);
        later.chain(self.gain(now)).fold(Nanos::ZERO, sum)
    }

    /// How much further than cluster time any window has come since the last note, unless slewing
    /// explains it.
    fn gain(&self, now: Now) -> Option<Nanos> {
        let last = self.last;
        let passed = now.time.since(self.last.time);
        let moved = (now.aligned() - last.aligned()).max(now.calendar() - last.calendar());
        if last == Now::default() || moved <= sum(passed.on_wall_max(), NOISE) {
            return None;
        }
        Some(Nanos::new(moved.get() - passed.get()))
    }

    /// A hash that is 0 without skips.
    pub(super) fn hash(&self) -> u64 {
        let words = self.all.iter().flat_map(|skip| [skip.at.as_nanos(), skip.span.get()]);
        words.fold(0, |hash, word| hash.rotate_left(7) ^ word)
    }
}

fn sum(one: Nanos, other: Nanos) -> Nanos {
    Nanos::new(one.get().saturating_add(other.get()))
}

#[cfg(test)]
mod tests;
