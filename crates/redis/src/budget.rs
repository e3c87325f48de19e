//! Bounds the steps, time and memory that one command, script or transaction may use.
//!
//! Store commands are evaluated one at a time, so a long one delays all others. An evaluation first
//! runs on the thread that received it, with [`WorkBudget::fast`], which is nearly always enough.
//! Otherwise its writes are discarded, and it runs again on a dedicated thread with
//! [`WorkBudget::slow`].
//!
//! Work is measured in *steps*. A step is about one Lua instruction, or 10 ns. A time limit is
//! needed as well, because a single instruction can compare long strings or search a table whose
//! keys collide. The slow budget limits CPU time, so a busy machine does not abort scripts.
//!
//! The slow budget grows with each large key that is opened. Otherwise a command that cleans up
//! such a key would be rolled back on every attempt.

use tollkeeper_platform::clock::SystemClock;

const FAST_STEPS: u64 = 20_000;

/// Unlimited in debug builds, so that their runs are deterministic.
const FAST_NANOS: u64 = if cfg!(debug_assertions) { u64::MAX } else { 250_000 };

const FAST_BYTES: usize = 256 << 10;

/// The steps of the slow budget, before any extension.
pub const STEPS_MAX: u64 = 20_000_000;

/// The CPU time of the slow budget, before any extension. Debug builds are slower, and get more.
pub const NANOS_MAX: u64 = if cfg!(debug_assertions) { 5_000_000_000 } else { 300_000_000 };

/// The maximum memory for one evaluation's open keys and staged writes.
pub const BYTES_MAX: usize = 16 << 20;

/// The maximum memory for a Lua script or a reply, before any extension.
pub const SCRIPT_BYTES_MAX: usize = 8 << 20;

/// Large enough that a typical command never reads the clock.
const STEPS_PER_CLOCK_CHECK: u64 = 2_000;

/// How long a slow evaluation runs before it first yields the CPU. Without yields, a thread that
/// wakes for a policy check can wait for milliseconds, whatever its priority.
const FIRST_YIELD_NANOS: u64 = 500_000;
/// The minimum running time between two yields.
const YIELD_NANOS: u64 = 30_000;

/// Opening a value larger than this extends the slow budget.
pub const LARGE_KEY_BYTES: usize = 256 << 10;

/// The extension for each item of a large key: enough to load the item into a Lua table, parse it
/// and remove it.
const ITEM_STEPS: u64 = 200;
const ITEM_BYTES: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExceededResource {
    Steps,
    Time,
    Memory,
}

/// The resources that one evaluation may use. Once exceeded, a budget stays exceeded.
#[derive(Debug)]
pub struct WorkBudget {
    spent: u64,
    steps_max: u64,
    bytes_max: usize,
    nanos_max: u64,
    elapsed_nanos: u64,
    /// The last reading of the raw clock.
    last_checked_at: Option<u64>,
    /// The thread's CPU time at the start. `Some` only for the slow budget.
    cpu_start_nanos: Option<u64>,
    /// The value of `spent` at which to read the clock next.
    next_clock_check: u64,
    /// The value of `elapsed_nanos` at which to yield next.
    next_yield: u64,
    exceeded: Option<ExceededResource>,
}

impl WorkBudget {
    /// Creates the budget for a thread that has other requests to serve.
    pub fn fast() -> Self {
        Self { bytes_max: FAST_BYTES, nanos_max: FAST_NANOS, ..Self::with_steps(FAST_STEPS) }
    }

    /// Creates the full budget, for the [slow thread](crate::slow_thread).
    pub fn slow() -> Self {
        let cpu_start_nanos = Some(SystemClock::thread_cpu_nanos());
        let next_yield = FIRST_YIELD_NANOS;
        Self { nanos_max: NANOS_MAX, cpu_start_nanos, next_yield, ..Self::with_steps(STEPS_MAX) }
    }

    /// Creates a budget without a time limit.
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

    /// Charges `steps`. Fails if any resource has been exceeded, now or earlier.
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

    /// Checks the time limit, and yields the CPU if a yield is due. Elapsed time counts from the
    /// first call.
    pub fn check_clock(&mut self) {
        self.next_clock_check = self.spent.saturating_add(STEPS_PER_CLOCK_CHECK);
        if self.nanos_max < u64::MAX {
            let now = SystemClock::raw();
            self.update_elapsed(now, SystemClock::thread_cpu_nanos);
            if self.elapsed_nanos >= self.next_yield {
                std::thread::yield_now();
                // Space out the yields, so that they take at most half of the time on a busy
                // machine.
                let yielded = SystemClock::raw().saturating_sub(now);
                self.next_yield = self.elapsed_nanos + 2 * yielded + YIELD_NANOS;
            }
        }
    }

    /// Advances the elapsed time to `now`. `thread_cpu_nanos` makes a system call, so it is called
    /// only once the limit appears to be exceeded.
    fn update_elapsed(&mut self, now: u64, thread_cpu_nanos: impl FnOnce() -> u64) {
        let last_reading = self.last_checked_at.replace(now).unwrap_or(now);
        self.elapsed_nanos += now.saturating_sub(last_reading);

        // Time during which the thread was descheduled does not count against the slow budget.
        if let Some(from) = self.cpu_start_nanos.filter(|_| self.elapsed_nanos > self.nanos_max) {
            self.elapsed_nanos = thread_cpu_nanos().saturating_sub(from);
            self.next_yield = self.elapsed_nanos;
        }
        if self.elapsed_nanos > self.nanos_max {
            self.mark_exceeded(ExceededResource::Time);
        }
    }

    /// Extends the slow budget in proportion to a value's size. Other budgets are unchanged.
    ///
    /// `free` is the node's unused memory in bytes. The memory limit grows to at most half of
    /// `free`, because both a reply and its copy in Lua must fit.
    pub fn extend_for_large_key(&mut self, items: usize, bytes: usize, free: u64) {
        let is_slow = self.cpu_start_nanos.is_some();
        if !is_slow {
            return;
        }

        // Runs of equal items are stored once with a count, so `items` can far exceed the size.
        let items = items.min(bytes / 4);
        let steps = items as u64 * ITEM_STEPS + bytes as u64 / 4;
        self.steps_max = self.steps_max.saturating_add(steps);
        self.extend_time(steps.saturating_mul(NANOS_MAX / STEPS_MAX));

        let target_bytes = self.bytes_max.saturating_add(items * ITEM_BYTES + 2 * bytes);
        let available = (free / 2).try_into().unwrap_or(usize::MAX);
        self.bytes_max = target_bytes.min(available).max(self.bytes_max);
    }

    /// Formats the limit on `resource` for an error message.
    pub fn describe(&self, resource: ExceededResource) -> String {
        match resource {
            ExceededResource::Steps => format!("{} steps", self.steps_max),
            ExceededResource::Time => format!("{} ms", self.nanos_max / 1_000_000),
            ExceededResource::Memory => format!("{} bytes", self.bytes_max),
        }
    }

    /// Adds time for one-off work, such as compiling a script.
    pub fn extend_time(&mut self, nanos: u64) {
        self.nanos_max = self.nanos_max.saturating_add(nanos);
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Records `resource` as exceeded, unless another resource was exceeded first.
    pub fn mark_exceeded(&mut self, resource: ExceededResource) {
        self.exceeded.get_or_insert(resource);
    }

    pub fn exceeded(&self) -> Option<ExceededResource> {
        self.exceeded
    }

    pub fn spent(&self) -> u64 {
        self.spent
    }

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
