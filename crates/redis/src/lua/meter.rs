//! Accounts for a script's memory, and derives how often to check the clock.
//!
//! One instruction, such as a string comparison, can take time proportional to the size of its
//! operands. The hook interval therefore shrinks as the largest value grows.

use std::cell::Cell;

/// How many bytes can be allocated or copied for one step.
pub(super) const BYTES_PER_STEP: usize = 16;

/// The cost of allocating a block and later collecting it.
const STEPS_PER_BLOCK: u64 = 6;

/// The maximum number of instructions, or of calls, between clock checks.
const INTERVAL_MAX: usize = 100;

#[derive(Default)]
pub(super) struct MemoryMeter {
    /// The size of Lua's heap in bytes, including garbage.
    used: Cell<usize>,
    /// The maximum for `used`. Memory that the script holds outside Lua's heap lowers it.
    limit: Cell<usize>,
    /// Stays true until the next `begin`.
    is_exceeded: Cell<bool>,
    /// The size of the largest string, table or stack of the current run.
    largest: Cell<usize>,
    /// How many bytes the script may process between clock checks: half of its memory budget.
    bytes_per_clock_check: Cell<usize>,
    /// The cost of allocations that has not been charged to the budget yet.
    uncharged_steps: Cell<u64>,
}

impl MemoryMeter {
    /// Starts a run that may grow the heap by `bytes_max`.
    pub(super) fn begin(&self, bytes_max: usize) {
        self.limit.set(self.used.get().saturating_add(bytes_max));
        self.bytes_per_clock_check.set(bytes_max / 2);
        self.is_exceeded.set(false);
        self.largest.set(0);
        self.uncharged_steps.set(0);
    }

    /// Raises the run's allowed growth to `bytes_max`, if that is larger.
    pub(super) fn raise_limit(&self, bytes_max: usize) {
        let more = (bytes_max / 2).saturating_sub(self.bytes_per_clock_check.get());
        self.limit.set(self.limit.get().saturating_add(2 * more));
        self.bytes_per_clock_check.set(self.bytes_per_clock_check.get() + more);
    }

    /// Returns whether `bytes` more would fit. If not, also marks the limit as exceeded.
    pub(super) fn check_capacity(&self, bytes: usize) -> bool {
        let fits = self.used.get().saturating_add(bytes) <= self.limit.get();
        self.is_exceeded.set(self.is_exceeded.get() || !fits);
        fits
    }

    /// Records that a block changed from `old` to `new` bytes.
    pub(super) fn resize(&self, old: usize, new: usize) {
        self.used.set(self.used.get() + new - old);
        if new > old {
            let steps = STEPS_PER_BLOCK + (new / BYTES_PER_STEP) as u64;
            self.uncharged_steps.set(self.uncharged_steps.get() + steps);
        }
    }

    /// Counts memory outside Lua's heap against the limit.
    pub(super) fn charge_external(&self, bytes: usize) {
        self.check_capacity(bytes);
        self.limit.set(self.limit.get().saturating_sub(bytes));
    }

    pub(super) fn release_external(&self, bytes: usize) {
        self.limit.set(self.limit.get() + bytes);
    }

    /// Records a value of `bytes`, and returns the new hook interval if it has changed.
    pub(super) fn record_value_size(&self, bytes: usize) -> Option<usize> {
        if bytes <= self.largest.get() {
            return None;
        }
        let before = self.interval();
        self.largest.set(bytes);
        Some(self.interval()).filter(|&interval| interval != before)
    }

    /// Returns the number of instructions between runs of the hook.
    pub(super) fn interval(&self) -> usize {
        let bytes = self.bytes_per_clock_check.get();
        let largest = self.largest.get();
        if largest <= bytes / INTERVAL_MAX { INTERVAL_MAX } else { (bytes / largest).max(1) }
    }

    pub(super) fn take_uncharged_steps(&self) -> u64 {
        self.uncharged_steps.take()
    }

    pub(super) fn used(&self) -> usize {
        self.used.get()
    }

    pub(super) fn largest(&self) -> usize {
        self.largest.get()
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.is_exceeded.get()
    }
}
