//! Atomics, epochs and waiting. They come from the standard library, or from loom in the models. No
//! other file of the engine names either.

#[cfg(not(table_model))]
pub(crate) use core::sync::atomic::{AtomicBool, AtomicPtr, AtomicU32, AtomicU64, fence};

#[cfg(table_model)]
pub(crate) use loom::sync::atomic::{AtomicBool, AtomicPtr, AtomicU32, AtomicU64, fence};

pub(crate) use core::sync::atomic::Ordering;

#[cfg(table_model)]
pub(crate) use loom::sync::{Mutex, MutexGuard};
#[cfg(not(table_model))]
pub(crate) use std::sync::{Mutex, MutexGuard};

pub(crate) use std::sync::PoisonError;

// For the state, which no model uses.
#[cfg(not(table_model))]
pub(crate) use arc_swap::{ArcSwap, Guard as SwapGuard};

pub(crate) use crossbeam_epoch as epoch;

/// Waits for another thread that should be done soon: spins briefly, then yields the processor at
/// each call.
pub(crate) struct SpinWait {
    spins: u32,
}

impl SpinWait {
    /// How often it spins before the first yield. A counter is locked for much less time than this,
    /// unless the lock's owner has lost its processor. Then only yielding helps.
    const SPINS_MAX: u32 = 64;

    pub(crate) const fn new() -> Self {
        Self { spins: 0 }
    }

    /// Whether the other thread has most likely lost its processor, since spinning has taken so
    /// long.
    pub(crate) const fn is_exhausted(&self) -> bool {
        self.spins >= Self::SPINS_MAX
    }

    #[cfg(not(table_model))]
    pub(crate) fn wait(&mut self) {
        if self.is_exhausted() {
            std::thread::yield_now();
        } else {
            self.spins += 1;
            core::hint::spin_loop();
        }
    }

    /// In a model every wait is a yield, since another thread has to run.
    #[cfg(table_model)]
    pub(crate) fn wait(&mut self) {
        self.spins = Self::SPINS_MAX;
        loom::thread::yield_now();
    }
}
