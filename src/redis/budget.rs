//! How much work a command, a transaction or a script may do.
//!
//! Each is first tried where it arrives, with [`Budget::quick`]. Nearly all end within that. The
//! others change nothing, and are tried again on a thread of their own with [`Budget::full`].

use crate::clock::SystemClock;

/// The steps of a first try. A step is about one instruction of Lua.
const QUICK_STEPS: u64 = 20_000;

/// The most steps of a command.
pub const STEPS_MAX: u64 = 20_000_000;

/// The most time of a command, in nanoseconds.
pub const NANOS_MAX: u64 = 1_000_000_000;

/// The most memory of a script.
pub const BYTES_MAX: usize = 16 << 20;

/// The clock is read once in so many steps.
const STEPS_PER_READING: u64 = 50_000;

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
    /// The raw time at which it ends.
    deadline: u64,
    next_reading: u64,
    exceeded: Option<Exceeded>,
}

impl Budget {
    /// For a thread that has other requests to serve. It depends on no clock.
    pub fn quick() -> Self {
        let (deadline, next_reading) = (u64::MAX, u64::MAX);
        Self { spent: 0, steps_max: QUICK_STEPS, deadline, next_reading, exceeded: None }
    }

    /// All that a command may use.
    pub fn full() -> Self {
        let deadline = SystemClock::raw().saturating_add(NANOS_MAX);
        Self { steps_max: STEPS_MAX, deadline, next_reading: STEPS_PER_READING, ..Self::quick() }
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
            self.next_reading = self.spent + STEPS_PER_READING;
            if SystemClock::raw() > self.deadline {
                self.exceed(Exceeded::Time);
            }
        }
        self.exceeded.map_or(Ok(()), Err)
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
