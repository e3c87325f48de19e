//! A deterministic watch channel for openraft.
//!
//! Tokio's watch channel wakes receivers in random order, which would make simulation runs
//! irreproducible. This channel wakes receivers in the order in which they first waited.
//!
//! openraft starts and cancels about a hundred waits per log entry. To make that cheap, a receiver
//! stays registered between waits, and each wait only sets a flag.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::task::{Poll, Waker};

use openraft::async_runtime::watch::{self, RecvError, SendError, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};

pub struct Watch;

struct Shared<T> {
    value: RwLock<T>,
    /// The number of changes so far. Incremented only while `value` is write-locked.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    /// One listener for each receiver that has ever waited, in order of registration.
    listeners: Mutex<Vec<Arc<Listener>>>,
}

/// The waker of the task in which a receiver last waited.
struct Listener {
    waker: Waker,
    is_waiting: AtomicBool,
}

/// A guard that marks the receiver as no longer waiting when a `changed` future is dropped.
struct WaitGuard<'r, T>(&'r mut Receiver<T>);

impl<T> Drop for WaitGuard<'_, T> {
    fn drop(&mut self) {
        if let Some(listener) = &self.0.listener {
            listener.is_waiting.store(false, Ordering::Relaxed);
        }
    }
}

pub struct Sender<T>(Arc<Shared<T>>);

pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    /// The last version that this receiver has observed.
    seen: u64,
    listener: Option<Arc<Listener>>,
}

impl<T> Shared<T> {
    fn read(&self) -> RwLockReadGuard<'_, T> {
        self.value.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn receiver(self: &Arc<Self>, seen: u64) -> Receiver<T> {
        self.receivers.fetch_add(1, Ordering::AcqRel);
        Receiver { shared: Arc::clone(self), seen, listener: None }
    }

    fn listeners(&self) -> MutexGuard<'_, Vec<Arc<Listener>>> {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_all(&self) {
        for listener in self.listeners().iter() {
            // Pairs with the `SeqCst` store in `poll_changed`. `version` and `senders` are also
            // updated and polled with `SeqCst`, so either this swap sees the flag or the receiver
            // sees the update.
            if listener.is_waiting.swap(false, Ordering::SeqCst) {
                listener.waker.wake_by_ref();
            }
        }
    }
}

impl<T> Receiver<T> {
    fn poll_changed(&mut self, waker: &Waker) -> Poll<Result<(), RecvError>> {
        // Register before checking the version, so that no change is missed.
        match &self.listener {
            Some(listener) if listener.waker.will_wake(waker) => {
                listener.is_waiting.store(true, Ordering::SeqCst)
            }
            _ => self.listen(waker),
        }

        // Load `senders` before `version`, so that the last value is delivered before the channel
        // is reported as closed.
        let is_closed = self.shared.senders.load(Ordering::SeqCst) == 0;
        let version = self.shared.version.load(Ordering::SeqCst);
        if core::mem::replace(&mut self.seen, version) != version {
            return Poll::Ready(Ok(()));
        }
        if is_closed { Poll::Ready(Err(RecvError(()))) } else { Poll::Pending }
    }

    fn listen(&mut self, waker: &Waker) {
        self.stop_listening();
        let listener =
            Arc::new(Listener { waker: waker.clone(), is_waiting: AtomicBool::new(true) });
        self.shared.listeners().push(Arc::clone(&listener));
        self.listener = Some(listener);
    }

    fn stop_listening(&mut self) {
        if let Some(registered) = self.listener.take() {
            self.shared.listeners().retain(|listener| !Arc::ptr_eq(listener, &registered));
        }
    }
}

impl watch::Watch for Watch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let shared = Arc::new(Shared {
            value: RwLock::new(init),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            listeners: Mutex::default(),
        });
        let receiver = shared.receiver(0);
        (Sender(shared), receiver)
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::AcqRel);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.wake_all();
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<Watch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Acquire) == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|known| {
            *known = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write().unwrap_or_else(PoisonError::into_inner);
        let is_modified = modify(&mut value);
        if is_modified {
            self.0.version.fetch_add(1, Ordering::SeqCst);
        }
        drop(value);
        if is_modified {
            self.0.wake_all();
        }
        is_modified
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        self.0.receiver(self.0.version.load(Ordering::Acquire))
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.receiver(self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.stop_listening();
        self.shared.receivers.fetch_sub(1, Ordering::AcqRel);
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<Watch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        let wait_guard = WaitGuard(self);
        poll_fn(|context| wait_guard.0.poll_changed(context.waker())).await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.read();
        // The read lock excludes senders, so this version belongs to `value`.
        self.seen = self.shared.version.load(Ordering::Acquire);
        value
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Wake};

    use super::*;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn only_the_task_that_waits_now_is_woken() {
        let (sender, mut receiver) = <Watch as watch::Watch>::channel(0);
        let tasks = [(); 2].map(|()| Arc::new(Wakes::default()));
        let wakers = tasks.clone().map(Waker::from);
        let wakes = || tasks.each_ref().map(|task| task.0.swap(0, Ordering::SeqCst));
        let [mut first, mut second] = wakers.each_ref().map(Context::from_waker);

        assert!(pin!(receiver.changed()).poll(&mut first).is_pending());
        sender.send(1).unwrap();
        assert_eq!(wakes(), [0, 0]);
        assert!(pin!(receiver.changed()).poll(&mut first).is_ready());

        let mut changed = Box::pin(receiver.changed());
        assert!(changed.as_mut().poll(&mut second).is_pending());
        sender.send(2).unwrap();
        drop(sender);
        assert_eq!(wakes(), [0, 1]);
        assert!(matches!(changed.as_mut().poll(&mut second), Poll::Ready(Ok(()))));
        drop(changed);
        assert!(matches!(pin!(receiver.changed()).poll(&mut second), Poll::Ready(Err(_))));
        assert_eq!(receiver.shared.listeners().len(), 1);
    }
}
