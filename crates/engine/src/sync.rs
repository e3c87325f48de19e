//! The engine's synchronization primitives: atomics, locks, epochs and spin waiting.
//!
//! Under `cfg(table_model)` they come from loom, so that the model checker runs the real code. The
//! rest of the engine must import them from here.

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

// Used only by `State`, which the loom models do not cover.
#[cfg(not(table_model))]
pub(crate) use arc_swap::{ArcSwap, Guard as SwapGuard};

pub(crate) use crossbeam_epoch as epoch;

/// A frequently written value that must not invalidate the cache line of its neighbours.
#[repr(align(64))]
pub(crate) struct OwnCacheLine<T>(pub(crate) T);

impl<T> core::ops::Deref for OwnCacheLine<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.0
    }
}

/// A backoff for short waits, which spins briefly and then yields the thread.
pub(crate) struct SpinWait {
    spins: u32,
}

impl SpinWait {
    /// The number of spins before the first yield. Counters are locked for much less time than
    /// this, unless the lock holder has been descheduled, and then only yielding helps.
    const SPINS_MAX: u32 = 64;

    pub(crate) const fn new() -> Self {
        Self { spins: 0 }
    }

    /// Returns `true` once spinning has taken so long that the other thread has probably been
    /// descheduled.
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

    /// Always yields, because loom must schedule another thread to make progress.
    #[cfg(table_model)]
    pub(crate) fn wait(&mut self) {
        self.spins = Self::SPINS_MAX;
        loom::thread::yield_now();
    }
}
