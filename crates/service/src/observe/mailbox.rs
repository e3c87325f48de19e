//! How a thread that decides requests hands in what it has counted. It takes a tally for a batch,
//! counts without a lock, and puts the tally back. A collector exchanges it for an empty one.

use std::sync::{Arc, Mutex};

use crate::lock;

/// Where a thread leaves its tally between two batches. The lock is held only to move a pointer.
struct Mailbox<T> {
    /// The tally for the next batch. `None` while the thread has it.
    next: Option<Box<T>>,
    /// The tally that the thread had when the collector came.
    late: Option<Box<T>>,
}

/// The mailboxes of all threads.
pub(super) struct Mailboxes<T>(Mutex<Vec<Arc<Mutex<Mailbox<T>>>>>);

impl<T> Default for Mailboxes<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

/// A thread's end of its mailbox.
pub(super) struct TallyHandle<T> {
    mailbox: Arc<Mutex<Mailbox<T>>>,
    /// Taken when a batch first needs it. Most batches do not.
    tally: Option<Box<T>>,
}

impl<T> TallyHandle<T> {
    /// The tally of this batch. `None` if the mailbox has never had one.
    #[inline]
    pub(super) fn tally(&mut self) -> Option<&mut T> {
        if self.tally.is_none() {
            self.begin_batch();
        }
        self.tally.as_deref_mut()
    }

    #[cold]
    fn begin_batch(&mut self) {
        self.tally = lock(&self.mailbox).next.take();
    }

    /// Whether this batch has taken the tally.
    #[inline]
    pub(super) fn is_taken(&self) -> bool {
        self.tally.is_some()
    }

    /// Lets the collector have what a batch has counted.
    #[inline]
    pub(super) fn end_batch(&mut self) {
        if let Some(tally) = self.tally.take() {
            let Mailbox { next, late } = &mut *lock(&self.mailbox);
            if next.is_none() {
                *next = Some(tally);
            } else {
                // `collect` has filled `next`, and has emptied `late` at the same time.
                *late = Some(tally);
            }
        }
    }
}

impl<T> Mailboxes<T> {
    /// A mailbox for one more thread.
    pub(super) fn open(&self, first: Option<Box<T>>) -> TallyHandle<T> {
        let mailbox = Arc::new(Mutex::new(Mailbox { next: first, late: None }));
        lock(&self.0).push(Arc::clone(&mailbox));
        TallyHandle { mailbox, tally: None }
    }

    /// Takes the tallies of all threads but those that `may_stay`. A tally that is in use comes
    /// with the next call.
    pub(super) fn collect(
        &self,
        may_stay: impl Fn(&T) -> bool,
        fresh: impl Fn() -> Box<T>,
        mut visit: impl FnMut(&T),
    ) {
        for mailbox in lock(&self.0).iter() {
            let stays = lock(mailbox).next.as_deref().is_some_and(&may_stay);
            let fresh = (!stays).then(&fresh);
            let drained = {
                let Mailbox { next, late } = &mut *lock(mailbox);
                [late.take(), fresh.and_then(|fresh| next.replace(fresh))]
            };
            for tally in drained.iter().flatten() {
                visit(tally);
            }
        }
    }

    /// How many threads have a mailbox.
    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        lock(&self.0).len()
    }
}
