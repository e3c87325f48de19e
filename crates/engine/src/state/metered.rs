//! Mutexes for the parts of the state outside the table: sessions, reservations, credits and Redis
//! keys. Each publishes the size of its part, so that `headroom.rs` adds them up without a lock.
//!
//! `Lock` is implemented for boxes because `State` boxes its mutexes, to keep them off the cache
//! lines that checks read.

use alloc::boxed::Box;
use core::ops::{Deref, DerefMut};

use crate::billing::credits::Credits;
use crate::reservation::Reservations;
use crate::session::Sessions;
use crate::store::Store;
use crate::sync::{AtomicU64, Mutex, MutexGuard, Ordering, PoisonError};

/// Something that knows how much memory it takes.
pub(super) trait Measured {
    fn measure(&self) -> u64;
}

impl Measured for Sessions {
    fn measure(&self) -> u64 {
        self.bytes()
    }
}

impl Measured for Reservations {
    fn measure(&self) -> u64 {
        self.bytes()
    }
}

impl Measured for Credits {
    fn measure(&self) -> u64 {
        self.bytes()
    }
}

impl Measured for Store {
    fn measure(&self) -> u64 {
        self.bytes()
    }
}

/// A mutex, metered or not. Poison is ignored: a release build aborts on a panic, so no thread
/// lives to see a half-changed value.
pub(super) trait Lock {
    type Guard<'a>
    where
        Self: 'a;

    fn locked(&self) -> Self::Guard<'_>;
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
pub(super) struct Metered<T> {
    value: Mutex<T>,
    bytes: AtomicU64,
}

impl<T: Measured> Metered<T> {
    pub(super) fn new(value: T) -> Self {
        Self { bytes: AtomicU64::new(value.measure()), value: Mutex::new(value) }
    }

    /// The bytes of the value as of the last unlock. Relaxed: no other read depends on this one.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl<T: Measured> Lock for Box<Metered<T>> {
    type Guard<'a>
        = MeteredGuard<'a, T>
    where
        T: 'a;

    fn locked(&self) -> Self::Guard<'_> {
        let value = self.value.lock().unwrap_or_else(PoisonError::into_inner);
        MeteredGuard { value, bytes: &self.bytes }
    }
}

pub(super) struct MeteredGuard<'a, T: Measured> {
    value: MutexGuard<'a, T>,
    bytes: &'a AtomicU64,
}

impl<T: Measured> Deref for MeteredGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: Measured> DerefMut for MeteredGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T: Measured> Drop for MeteredGuard<'_, T> {
    fn drop(&mut self) {
        self.bytes.store(self.value.measure(), Ordering::Relaxed);
    }
}
