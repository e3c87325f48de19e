//! Passes *tallies*, the statistics that each worker accumulates, to a collector without locking
//! for each event.
//!
//! A worker takes its tally out of its mailbox on first use in a batch, and puts it back when the
//! batch ends. The collector swaps in an empty tally, and does all allocation and merging outside
//! the mailbox's lock.

use std::sync::{Arc, Mutex};

use crate::lock;

struct Mailbox<T> {
    /// The tally for the worker's next batch. `None` while the worker has it.
    next: Option<Box<T>>,
    /// A tally that the worker returned after the collector had already supplied a new one.
    late: Option<Box<T>>,
}

/// The collector's end, with one mailbox per worker.
pub(super) struct Mailboxes<T>(Mutex<Vec<Arc<Mutex<Mailbox<T>>>>>);

impl<T> Default for Mailboxes<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

/// A worker's end of its mailbox.
pub(super) struct TallyHandle<T> {
    mailbox: Arc<Mutex<Mailbox<T>>>,
    /// Taken lazily, because most batches do not need it.
    tally: Option<Box<T>>,
}

impl<T> TallyHandle<T> {
    /// Returns this batch's tally, or `None` if the collector has not supplied one.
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

    #[inline]
    pub(super) fn is_taken(&self) -> bool {
        self.tally.is_some()
    }

    /// Puts the tally back for the collector.
    #[inline]
    pub(super) fn end_batch(&mut self) {
        if let Some(tally) = self.tally.take() {
            let Mailbox { next, late } = &mut *lock(&self.mailbox);
            if next.is_none() {
                *next = Some(tally);
            } else {
                // `collect` filled `next` and emptied `late` at the same time, so nothing is
                // overwritten.
                *late = Some(tally);
            }
        }
    }
}

impl<T> Mailboxes<T> {
    /// Adds a mailbox, which is never removed.
    pub(super) fn open(&self, first: Option<Box<T>>) -> TallyHandle<T> {
        let mailbox = Arc::new(Mutex::new(Mailbox { next: first, late: None }));
        lock(&self.0).push(Arc::clone(&mailbox));
        TallyHandle { mailbox, tally: None }
    }

    /// Visits each worker's tally and replaces it, unless `should_skip` returns true. A tally that
    /// is in use is visited by the next call.
    pub(super) fn collect(
        &self,
        should_skip: impl Fn(&T) -> bool,
        fresh: impl Fn() -> Box<T>,
        mut visit: impl FnMut(&T),
    ) {
        for mailbox in lock(&self.0).iter() {
            let is_skipped = lock(mailbox).next.as_deref().is_some_and(&should_skip);
            let fresh = (!is_skipped).then(&fresh);
            let drained = {
                let Mailbox { next, late } = &mut *lock(mailbox);
                [late.take(), fresh.and_then(|fresh| next.replace(fresh))]
            };
            for tally in drained.iter().flatten() {
                visit(tally);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        lock(&self.0).len()
    }
}
