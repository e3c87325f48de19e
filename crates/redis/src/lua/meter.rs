//! Counts the memory of an interpreter, and says how often a script must stop to read the clock.

use std::cell::Cell;

/// A [step](crate::budget) makes, copies or compares so many bytes.
pub(super) const BYTES_PER_STEP: usize = 16;

/// The steps of allocating a block of memory, and of collecting it later.
const STEPS_PER_BLOCK: u64 = 6;

/// The most instructions, and the most calls, between two readings of the clock.
const INTERVAL_MAX: usize = 100;

/// What an interpreter and its current script use.
#[derive(Default)]
pub(super) struct MemoryMeter {
    /// The bytes of the interpreter, with garbage.
    used: Cell<usize>,
    /// What `used` may reach. What the script has outside the interpreter lowers it.
    limit: Cell<usize>,
    /// The script has asked for more than the limit.
    is_exceeded: Cell<bool>,
    /// The largest string, table or stack that the script has.
    largest: Cell<usize>,
    /// The instructions between two readings of the clock may work through so many bytes.
    bytes_per_clock_check: Cell<usize>,
    /// The steps of allocations that have not been taken from the budget yet.
    uncharged_steps: Cell<u64>,
}

impl MemoryMeter {
    /// Begins a script. What the interpreter has now does not count against it.
    pub(super) fn begin(&self, bytes_max: usize) {
        self.limit.set(self.used.get().saturating_add(bytes_max));
        self.bytes_per_clock_check.set(bytes_max / 2);
        self.is_exceeded.set(false);
        self.largest.set(0);
        self.uncharged_steps.set(0);
    }

    /// Lets the script have `bytes_max`, if that is more than it began with.
    pub(super) fn raise_limit(&self, bytes_max: usize) {
        let more = (bytes_max / 2).saturating_sub(self.bytes_per_clock_check.get());
        self.limit.set(self.limit.get().saturating_add(2 * more));
        self.bytes_per_clock_check.set(self.bytes_per_clock_check.get() + more);
    }

    /// Whether there is room for so many more bytes. If not, the script must end.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        let fits = self.used.get().saturating_add(bytes) <= self.limit.get();
        self.is_exceeded.set(self.is_exceeded.get() || !fits);
        fits
    }

    /// Counts a block that has changed its size.
    pub(super) fn resize(&self, old: usize, new: usize) {
        self.used.set(self.used.get() + new - old);
        if new > old {
            let steps = STEPS_PER_BLOCK + (new / BYTES_PER_STEP) as u64;
            self.uncharged_steps.set(self.uncharged_steps.get() + steps);
        }
    }

    /// Counts bytes that stay outside the interpreter until the script ends.
    pub(super) fn charge_external(&self, bytes: usize) {
        self.has_capacity(bytes);
        self.limit.set(self.limit.get().saturating_sub(bytes));
    }

    /// Takes back bytes that [`MemoryMeter::charge_external`] has counted.
    pub(super) fn release_external(&self, bytes: usize) {
        self.limit.set(self.limit.get() + bytes);
    }

    /// Notes a value's size, and returns the interval if that has changed.
    pub(super) fn record_value_size(&self, bytes: usize) -> Option<usize> {
        if bytes <= self.largest.get() {
            return None;
        }
        let before = self.interval();
        self.largest.set(bytes);
        Some(self.interval()).filter(|&interval| interval != before)
    }

    /// The instructions between two readings of the clock. One of them can work through a whole
    /// value, so they are fewer for a script with large values.
    pub(super) fn interval(&self) -> usize {
        let bytes = self.bytes_per_clock_check.get();
        let largest = self.largest.get();
        if largest <= bytes / INTERVAL_MAX { INTERVAL_MAX } else { (bytes / largest).max(1) }
    }

    /// The steps of allocations since the last call.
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
