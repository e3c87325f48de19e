//! How much work a command, a transaction or a script may do.
//!
//! Each is first tried where it arrives, with [`Budget::quick`]. Nearly all end within that. The
//! others change nothing, and are tried again on a thread of their own with [`Budget::full`].
//!
//! Steps end nearly all work that is too long. The clock ends the rest: one instruction of Lua can
//! compare two long strings, or search a table whose keys collide.

use crate::clock::SystemClock;

/// The steps of a first try. A step is about one instruction of Lua, or 10 ns.
const QUICK_STEPS: u64 = 20_000;

/// The time of a first try. Builds for tests have no limit, so that each of their runs is the same.
const QUICK_NANOS: u64 = if cfg!(debug_assertions) { u64::MAX } else { 250_000 };

/// The memory of a script's first try.
const QUICK_BYTES: usize = 256 << 10;

/// The most steps of a command.
pub const STEPS_MAX: u64 = 20_000_000;

/// The most time of a command, in nanoseconds. Builds for tests are slower, and get more.
pub const NANOS_MAX: u64 = if cfg!(debug_assertions) { 5_000_000_000 } else { 300_000_000 };

/// The most that a command may write.
pub const BYTES_MAX: usize = 16 << 20;

/// The most memory of a script.
pub const SCRIPT_BYTES_MAX: usize = 8 << 20;

/// The clock is read once in so many steps, so a usual command never reads it.
const STEPS_PER_READING: u64 = 2_000;

/// Long work offers its processor to others after the first time, and then this often. Otherwise a
/// thread that wakes for a check of a policy can wait for milliseconds, whatever its priority.
const FIRST_YIELD_NANOS: u64 = 500_000;
const YIELD_NANOS: u64 = 30_000;

/// No work takes longer between two readings. The thread has not run, and that is not the command's fault.
const NANOS_PER_READING_MAX: u64 = 100_000_000;

/// The part of a budget that was used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exceeded {
    /// The steps.
    Steps,
    /// The time.
    Time,
    /// The memory.
    Memory,
}

/// What is left for one command. Once it is exceeded, it stays so.
#[derive(Debug)]
pub struct Budget {
    spent: u64,
    steps_max: u64,
    bytes_max: usize,
    nanos_max: u64,
    nanos: u64,
    /// The raw time of the last reading.
    read_at: Option<u64>,
    next_reading: u64,
    /// It yields once it has taken so many nanoseconds.
    next_yield: u64,
    exceeded: Option<Exceeded>,
}

impl Budget {
    /// For a thread that has other requests to serve.
    pub fn quick() -> Self {
        Self { bytes_max: QUICK_BYTES, nanos_max: QUICK_NANOS, ..Self::of_steps(QUICK_STEPS) }
    }

    /// All that a command may use.
    pub fn full() -> Self {
        Self { nanos_max: NANOS_MAX, next_yield: FIRST_YIELD_NANOS, ..Self::of_steps(STEPS_MAX) }
    }

    /// So many steps, with all the memory and any time.
    pub fn of_steps(steps_max: u64) -> Self {
        Self {
            spent: 0,
            steps_max,
            bytes_max: SCRIPT_BYTES_MAX,
            nanos_max: u64::MAX,
            nanos: 0,
            read_at: None,
            next_reading: STEPS_PER_READING,
            next_yield: u64::MAX,
            exceeded: None,
        }
    }

    /// Counts steps.
    ///
    /// # Errors
    /// The budget is exceeded, so the work must end.
    #[inline]
    pub fn spend(&mut self, steps: u64) -> Result<(), Exceeded> {
        self.spent = self.spent.saturating_add(steps);
        if self.spent > self.steps_max {
            self.exceed(Exceeded::Steps);
        } else if self.spent >= self.next_reading {
            self.read_clock();
        }
        self.exceeded.map_or(Ok(()), Err)
    }

    /// Ends the budget if its time is over. The time begins with the first reading.
    pub fn read_clock(&mut self) {
        self.next_reading = self.spent.saturating_add(STEPS_PER_READING);
        if self.nanos_max < u64::MAX {
            let now = SystemClock::raw();
            self.handle_time(now);
            if self.nanos >= self.next_yield {
                std::thread::yield_now();
                // On a busy machine, it gives away at most half of its time.
                let given = SystemClock::raw().saturating_sub(now);
                self.next_yield = self.nanos + 2 * given + YIELD_NANOS;
            }
        }
    }

    fn handle_time(&mut self, now: u64) {
        let passed = now.saturating_sub(self.read_at.replace(now).unwrap_or(now));
        self.nanos += passed.min(NANOS_PER_READING_MAX);
        if self.nanos > self.nanos_max {
            self.exceed(Exceeded::Time);
        }
    }

    /// Adds time for work that later commands need not repeat.
    pub fn extend(&mut self, nanos: u64) {
        self.nanos_max = self.nanos_max.saturating_add(nanos);
    }

    /// The memory that a script may use.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Ends the budget, unless it has ended before.
    pub fn exceed(&mut self, part: Exceeded) {
        self.exceeded.get_or_insert(part);
    }

    /// The part that was used up first.
    pub fn exceeded(&self) -> Option<Exceeded> {
        self.exceeded
    }

    /// The steps so far.
    pub fn spent(&self) -> u64 {
        self.spent
    }

    /// The steps that are left.
    pub fn left(&self) -> u64 {
        self.steps_max.saturating_sub(self.spent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_ends_a_budget_but_one_long_pause_does_not() {
        let mut budget = Budget { nanos_max: 300_000_000, ..Budget::full() };
        for millis in [7_000, 7_050, 60_000, 60_100, 60_150] {
            budget.handle_time(millis * 1_000_000);
            assert_eq!(budget.spend(1), Ok(()));
        }
        budget.handle_time(60_151_000_000);
        assert_eq!(budget.spend(1), Err(Exceeded::Time));
    }
}
