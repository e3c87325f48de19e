//! Mutexes whose values' memory use can be read without taking the lock.
//!
//! They guard the state outside the counter table (idempotency keys, reservations, credits and
//! Redis keys), whose sizes `headroom.rs` adds up. `Lock` is implemented for boxes because `State`
//! boxes its mutexes, to keep them off the cache lines that checks read.

use alloc::boxed::Box;
use core::ops::{Deref, DerefMut};

use crate::sync::{AtomicU64, Mutex, MutexGuard, Ordering, PoisonError};

pub(crate) trait MemorySize {
    /// Returns the size in bytes. Runs at every unlock, so it must be cheap.
    fn memory_size(&self) -> u64;

    /// Returns the size that a limit of the value's own applies to, or 0 if it has no such limit.
    fn limited_size(&self) -> u64 {
        0
    }
}

/// A mutex, metered or plain, that [`lock`] accepts.
pub(crate) trait Lock {
    type Guard<'a>
    where
        Self: 'a;

    fn locked(&self) -> Self::Guard<'_>;
}

/// Locks `mutex`, ignoring poisoning. Release builds abort on panic, so no thread can observe a
/// partial update.
pub(crate) fn lock<L: Lock>(mutex: &L) -> L::Guard<'_> {
    mutex.locked()
}

impl<T> Lock for Box<Mutex<T>> {
    type Guard<'a>
        = MutexGuard<'a, T>
    where
        T: 'a;

    fn locked(&self) -> Self::Guard<'_> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct Metered<T> {
    value: Mutex<T>,
    /// The size at the last unlock. Relaxed ordering is enough: no other data is published through
    /// this value.
    bytes: AtomicU64,
    /// Like `bytes`, for [`MemorySize::limited_size`].
    limited_bytes: AtomicU64,
}

impl<T: MemorySize> Metered<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            bytes: AtomicU64::new(value.memory_size()),
            limited_bytes: AtomicU64::new(value.limited_size()),
            value: Mutex::new(value),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn limited_bytes(&self) -> u64 {
        self.limited_bytes.load(Ordering::Relaxed)
    }
}

impl<T: MemorySize> Lock for Box<Metered<T>> {
    type Guard<'a>
        = MeteredGuard<'a, T>
    where
        T: 'a;

    fn locked(&self) -> Self::Guard<'_> {
        let value = self.value.lock().unwrap_or_else(PoisonError::into_inner);
        MeteredGuard { value, metered: self }
    }
}

/// A guard that publishes the value's size when dropped.
pub(crate) struct MeteredGuard<'a, T: MemorySize> {
    value: MutexGuard<'a, T>,
    metered: &'a Metered<T>,
}

impl<T: MemorySize> Deref for MeteredGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: MemorySize> DerefMut for MeteredGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T: MemorySize> Drop for MeteredGuard<'_, T> {
    fn drop(&mut self) {
        self.metered.bytes.store(self.value.memory_size(), Ordering::Relaxed);
        self.metered.limited_bytes.store(self.value.limited_size(), Ordering::Relaxed);
    }
}
