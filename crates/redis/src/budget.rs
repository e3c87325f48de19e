//! How much work a command, a transaction or a script may do.
//!
//! Each is first tried where it arrives, with [`WorkBudget::fast`]. Nearly all end within that. The
//! others change nothing, and are tried again on a thread of their own with [`WorkBudget::slow`].
//!
//! Steps end nearly all work that is too long. The clock ends the rest: one instruction of Lua can
//! compare two long strings, or search a table whose keys collide. The slow budget counts only the
//! time in which the thread ran, so a busy machine ends no script.
//!
//! The slow budget grows with each large key that is opened. A cleanup that exceeded it would be
//! undone, and so never finish.

use tollkeeper_platform::clock::SystemClock;

/// The steps of a first try. A step is about one instruction of Lua, or 10 ns.
const FAST_STEPS: u64 = 20_000;

/// The time of a first try. Debug builds have no limit, so that each of their runs is the same.
const FAST_NANOS: u64 = if cfg!(debug_assertions) { u64::MAX } else { 250_000 };

/// The memory of a script's first try.
const FAST_BYTES: usize = 256 << 10;

/// The most steps of a command.
pub const STEPS_MAX: u64 = 20_000_000;

/// The most time of a command, in nanoseconds. Debug builds are slower, and get more.
pub const NANOS_MAX: u64 = if cfg!(debug_assertions) { 5_000_000_000 } else { 300_000_000 };

/// The most that a command may write.
pub const BYTES_MAX: usize = 16 << 20;

/// The most memory of a script.
pub const SCRIPT_BYTES_MAX: usize = 8 << 20;

/// The clock is read once in so many steps, so a usual command never reads it.
const STEPS_PER_CLOCK_CHECK: u64 = 2_000;

/// Long work offers its processor to others after the first time, and then this often. Otherwise a
/// thread that wakes for a check of a policy can wait for milliseconds, whatever its priority.
const FIRST_YIELD_NANOS: u64 = 500_000;
const YIELD_NANOS: u64 = 30_000;

/// A key with more bytes is large.
pub const LARGE_KEY_BYTES: usize = 256 << 10;

/// What each item of a large key adds to the slow budget: enough to read it into a table of Lua, to
/// take it apart, and to remove it.
const ITEM_STEPS: u64 = 200;
const ITEM_BYTES: usize = 128;

/// The resource that was used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExceededResource {
    /// The steps.
    Steps,
    /// The time.
    Time,
    /// The memory.
    Memory,
}

/// What is left for one command. Once it is exceeded, it stays so.
#[derive(Debug)]
pub struct WorkBudget {
    spent: u64,
    steps_max: u64,
    bytes_max: usize,
    nanos_max: u64,
    /// The time so far.
    elapsed_nanos: u64,
    /// The raw time of the last reading.
    last_checked_at: Option<u64>,
    /// For how long the thread had worked when a slow budget began. `None` for any other.
    cpu_start_nanos: Option<u64>,
    /// The clock is read again once so many steps are spent.
    next_clock_check: u64,
    /// It yields once it has taken so many nanoseconds.
    next_yield: u64,
    exceeded: Option<ExceededResource>,
}

impl WorkBudget {
    /// For a thread that has other requests to serve.
    pub fn fast() -> Self {
        Self { bytes_max: FAST_BYTES, nanos_max: FAST_NANOS, ..Self::with_steps(FAST_STEPS) }
    }

    /// All that a command may use, on the [slow](crate::slow) thread.
    pub fn slow() -> Self {
        let cpu_start_nanos = Some(SystemClock::thread_cpu_nanos());
        let next_yield = FIRST_YIELD_NANOS;
        Self { nanos_max: NANOS_MAX, cpu_start_nanos, next_yield, ..Self::with_steps(STEPS_MAX) }
    }

    /// So many steps, with all the memory and any time.
    pub fn with_steps(steps_max: u64) -> Self {
        Self {
            spent: 0,
            steps_max,
            bytes_max: SCRIPT_BYTES_MAX,
            nanos_max: u64::MAX,
            elapsed_nanos: 0,
            last_checked_at: None,
            cpu_start_nanos: None,
            next_clock_check: STEPS_PER_CLOCK_CHECK,
            next_yield: u64::MAX,
            exceeded: None,
        }
    }

    /// Counts steps.
    ///
    /// # Errors
    /// The budget is exceeded, so the work must end.
    #[inline]
    pub fn spend(&mut self, steps: u64) -> Result<(), ExceededResource> {
        self.spent = self.spent.saturating_add(steps);
        if self.spent > self.steps_max {
            self.mark_exceeded(ExceededResource::Steps);
        } else if self.spent >= self.next_clock_check {
            self.check_clock();
        }
        self.exceeded.map_or(Ok(()), Err)
    }

    /// Ends the budget if its time is over. The time begins with the first reading.
    pub fn check_clock(&mut self) {
        self.next_clock_check = self.spent.saturating_add(STEPS_PER_CLOCK_CHECK);
        if self.nanos_max < u64::MAX {
            let now = SystemClock::raw();
            self.update_elapsed(now, SystemClock::thread_cpu_nanos);
            if self.elapsed_nanos >= self.next_yield {
                std::thread::yield_now();
                // On a busy machine, it gives away at most half of its time.
                let yielded = SystemClock::raw().saturating_sub(now);
                self.next_yield = self.elapsed_nanos + 2 * yielded + YIELD_NANOS;
            }
        }
    }

    /// `worked` takes a system call, so it is asked only once the time that has passed is too much.
    fn update_elapsed(&mut self, now: u64, worked: impl FnOnce() -> u64) {
        let last_reading = self.last_checked_at.replace(now).unwrap_or(now);
        self.elapsed_nanos += now.saturating_sub(last_reading);

        if let Some(from) = self.cpu_start_nanos.filter(|_| self.elapsed_nanos > self.nanos_max) {
            self.elapsed_nanos = worked().saturating_sub(from);
            self.next_yield = self.elapsed_nanos;
        }
        if self.elapsed_nanos > self.nanos_max {
            self.mark_exceeded(ExceededResource::Time);
        }
    }

    /// Adds to a slow budget what it takes to work through a large key with so many `items` and
    /// `bytes`. The node has `free` bytes of memory, which a reply and its copy in Lua must share.
    pub fn extend_for_large_key(&mut self, items: usize, bytes: usize, free: u64) {
        let is_slow = self.cpu_start_nanos.is_some();
        if !is_slow {
            return;
        }

        // Equal items are stored once, with their count.
        let items = items.min(bytes / 4);
        let steps = items as u64 * ITEM_STEPS + bytes as u64 / 4;
        self.steps_max = self.steps_max.saturating_add(steps);
        self.extend_time(steps.saturating_mul(NANOS_MAX / STEPS_MAX));

        let target_bytes = self.bytes_max.saturating_add(items * ITEM_BYTES + 2 * bytes);
        let available = (free / 2).try_into().unwrap_or(usize::MAX);
        self.bytes_max = target_bytes.min(available).max(self.bytes_max);
    }

    /// What it allows of a resource, for people.
    pub fn describe(&self, resource: ExceededResource) -> String {
        match resource {
            ExceededResource::Steps => format!("{} steps", self.steps_max),
            ExceededResource::Time => format!("{} ms", self.nanos_max / 1_000_000),
            ExceededResource::Memory => format!("{} bytes", self.bytes_max),
        }
    }

    /// Adds time for work that later commands need not repeat.
    pub fn extend_time(&mut self, nanos: u64) {
        self.nanos_max = self.nanos_max.saturating_add(nanos);
    }

    /// The memory that a script may use.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Ends the budget, unless it has ended before.
    pub fn mark_exceeded(&mut self, resource: ExceededResource) {
        self.exceeded.get_or_insert(resource);
    }

    /// The resource that was used up first.
    pub fn exceeded(&self) -> Option<ExceededResource> {
        self.exceeded
    }

    /// The steps so far.
    pub fn spent(&self) -> u64 {
        self.spent
    }

    /// The steps that are left.
    pub fn remaining(&self) -> u64 {
        self.steps_max.saturating_sub(self.spent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: beside busy processes, a script failed after 4 ms of work.
    #[test]
    fn only_the_time_in_which_the_thread_ran_ends_a_full_budget() {
        let mut budget =
            WorkBudget { nanos_max: 300_000_000, cpu_start_nanos: Some(0), ..WorkBudget::slow() };
        for second in 0..=100 {
            budget.update_elapsed(second * 1_000_000_000, || second * 3_000_000);
            assert_eq!(budget.spend(1), Ok(()));
        }
        budget.update_elapsed(101_000_000_000, || 301_000_000);
        assert_eq!(budget.spend(1), Err(ExceededResource::Time));
    }

    #[test]
    fn a_large_key_adds_to_the_full_budget_but_no_more_memory_than_is_free() {
        let (mut quick, mut full) = (WorkBudget::fast(), WorkBudget::slow());
        [&mut quick, &mut full]
            .into_iter()
            .for_each(|budget| budget.extend_for_large_key(1 << 20, 1 << 26, 1 << 26));
        assert_eq!((quick.remaining(), quick.bytes_max()), (FAST_STEPS, FAST_BYTES));
        assert_eq!((full.remaining(), full.bytes_max()), (STEPS_MAX + (216 << 20), 1 << 25));
    }
}
