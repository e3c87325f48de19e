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
pub(super) struct Meter {
    /// The bytes of the interpreter, with garbage.
    used: Cell<usize>,
    /// What `used` may reach. What the script has outside the interpreter lowers it.
    limit: Cell<usize>,
    /// The script has asked for more than the limit.
    is_full: Cell<bool>,
    /// The largest string, table or stack that the script has.
    largest: Cell<usize>,
    /// The instructions between two readings of the clock may work through so many bytes.
    bytes_per_reading: Cell<usize>,
    /// The steps of allocations that have not been taken from the budget yet.
    unpaid: Cell<u64>,
}

impl Meter {
    /// Begins a script. What the interpreter has now does not count against it.
    pub(super) fn begin(&self, bytes_max: usize) {
        self.limit.set(self.used.get().saturating_add(bytes_max));
        self.bytes_per_reading.set(bytes_max / 2);
        self.is_full.set(false);
        self.largest.set(0);
        self.unpaid.set(0);
    }

    /// Lets the script have `bytes_max`, if that is more than it began with.
    pub(super) fn raise(&self, bytes_max: usize) {
        let more = (bytes_max / 2).saturating_sub(self.bytes_per_reading.get());
        self.limit.set(self.limit.get().saturating_add(2 * more));
        self.bytes_per_reading.set(self.bytes_per_reading.get() + more);
    }

    /// Whether there is room for so many more bytes. If not, the script must end.
    pub(super) fn admits(&self, bytes: usize) -> bool {
        let fits = self.used.get().saturating_add(bytes) <= self.limit.get();
        self.is_full.set(self.is_full.get() || !fits);
        fits
    }

    /// Counts a block that has changed its size.
    pub(super) fn resize(&self, old: usize, new: usize) {
        self.used.set(self.used.get() + new - old);
        if new > old {
            let steps = STEPS_PER_BLOCK + (new / BYTES_PER_STEP) as u64;
            self.unpaid.set(self.unpaid.get() + steps);
        }
    }

    /// Counts bytes that stay outside the interpreter until the script ends.
    pub(super) fn count_outside(&self, bytes: usize) {
        self.admits(bytes);
        self.limit.set(self.limit.get().saturating_sub(bytes));
    }

    /// Takes back bytes that [`Meter::count_outside`] has counted.
    pub(super) fn release_outside(&self, bytes: usize) {
        self.limit.set(self.limit.get() + bytes);
    }

    /// Notes a value's size, and returns the interval if that has changed.
    pub(super) fn notice(&self, bytes: usize) -> Option<usize> {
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
        let bytes = self.bytes_per_reading.get();
        let largest = self.largest.get();
        if largest <= bytes / INTERVAL_MAX { INTERVAL_MAX } else { (bytes / largest).max(1) }
    }

    /// The steps of allocations since the last call.
    pub(super) fn take_unpaid(&self) -> u64 {
        self.unpaid.take()
    }

    pub(super) fn used(&self) -> usize {
        self.used.get()
    }

    pub(super) fn largest(&self) -> usize {
        self.largest.get()
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full.get()
    }
}
