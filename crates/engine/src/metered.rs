//! Mutexes for the parts of the state outside the table: sessions, reservations, credits and Redis
//! keys. Each publishes the size of its part, so that `headroom.rs` adds them up without a lock.
//!
//! `Lock` is implemented for boxes because `State` boxes its mutexes, to keep them off the cache
//! lines that checks read.

use alloc::boxed::Box;
use core::ops::{Deref, DerefMut};

use crate::sync::{AtomicU64, Mutex, MutexGuard, Ordering, PoisonError};

/// Something that knows how much memory it takes.
pub(crate) trait MemorySize {
    fn memory_size(&self) -> u64;
}

/// A mutex, metered or not. Poison is ignored: a release build aborts on a panic, so no thread
/// lives to see a half-changed value.
pub(crate) trait Lock {
    type Guard<'a>
    where
        Self: 'a;

    fn locked(&self) -> Self::Guard<'_>;
}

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

/// A mutex that notes the size of its value whenever it is unlocked.
pub(crate) struct Metered<T> {
    value: Mutex<T>,
    bytes: AtomicU64,
}

impl<T: MemorySize> Metered<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { bytes: AtomicU64::new(value.memory_size()), value: Mutex::new(value) }
    }

    /// The bytes of the value as of the last unlock. Relaxed: no other read depends on this one.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl<T: MemorySize> Lock for Box<Metered<T>> {
    type Guard<'a>
        = MeteredGuard<'a, T>
    where
        T: 'a;

    fn locked(&self) -> Self::Guard<'_> {
        let value = self.value.lock().unwrap_or_else(PoisonError::into_inner);
        MeteredGuard { value, bytes: &self.bytes }
    }
}

pub(crate) struct MeteredGuard<'a, T: MemorySize> {
    value: MutexGuard<'a, T>,
    bytes: &'a AtomicU64,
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
        self.bytes.store(self.value.memory_size(), Ordering::Relaxed);
    }
}
