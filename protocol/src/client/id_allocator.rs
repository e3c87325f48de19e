//! Allocates idempotency keys from a pool of sessions, which are opened on demand.
//!
//! The server remembers only a sliding window of each session's keys. A key that may still be
//! retried must stay inside that window, so a session issues no key that would push it out.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use super::Session;
use crate::request::RequestId;

/// The maximum number of sessions per client. Each supports one window's worth of concurrent
/// requests.
const SESSIONS_MAX: usize = 16;

/// The maximum number of sessions that hold their windows for waiting checks. A wait can take
/// minutes, so the other sessions must remain available to other calls.
const PINNED_SESSIONS_MAX: usize = SESSIONS_MAX / 2;

#[derive(Debug, Default)]
pub(super) struct IdAllocator {
    sessions: Mutex<Vec<TrackedSession>>,
    freed: Notify,
}

#[derive(Debug)]
struct TrackedSession {
    session: Session,
    /// The sequence numbers of unfinished calls, which may still be retried.
    in_flight: BTreeSet<u64>,
    /// The sequence numbers that waiting checks keep between their attempts.
    pinned: BTreeSet<u64>,
    used_at: Instant,
    /// When the session was opened, or last issued a key that the server must record.
    kept_alive_at: Instant,
}

struct IssuedId {
    id: RequestId,
    /// Whether the check may be decided from a quota share, which does not record the key.
    may_go_unrecorded: bool,
}

impl TrackedSession {
    /// Returns the lowest sequence number that may be sent again.
    fn lowest_in_use(&self) -> Option<u64> {
        self.in_flight.first().into_iter().chain(self.pinned.first()).min().copied()
    }

    /// Returns `None` if the session's window is full.
    fn next_id(&mut self) -> Option<IssuedId> {
        let window = u64::from(self.session.window());
        let lowest = self.lowest_in_use();
        if lowest.is_some_and(|lowest| self.session.last_sequence() + 1 >= lowest + window) {
            return None;
        }

        let id = self.session.next_id();
        self.in_flight.insert(id.sequence);
        self.used_at = Instant::now();

        // A decision from a quota share does not keep the session alive. Send a key through the log
        // periodically, so that the session still exists when a retry needs it.
        let may_go_unrecorded = self.used_at - self.kept_alive_at < self.session.idle() / 4;
        if !may_go_unrecorded {
            self.kept_alive_at = self.used_at;
        }
        Some(IssuedId { id, may_go_unrecorded })
    }

    /// Returns whether the session has been idle for so long that the server may soon expire it.
    fn is_stale(&self) -> bool {
        self.lowest_in_use().is_none() && self.used_at.elapsed() > self.session.idle() / 2
    }
}

pub(super) enum NextId<'i> {
    Id(IdGuard<'i>),
    /// No session has a free key, but another session may be opened.
    NeedsSession,
    /// Every session's window is full, and no more sessions may be opened.
    Full,
}

/// An idempotency key that counts as in flight until the guard is dropped.
pub(super) struct IdGuard<'i> {
    ids: &'i IdAllocator,
    id: RequestId,
    may_go_unrecorded: bool,
}

impl IdGuard<'_> {
    pub(super) fn id(&self) -> RequestId {
        self.id
    }

    pub(super) fn may_go_unrecorded(&self) -> bool {
        self.may_go_unrecorded
    }
}

impl Drop for IdGuard<'_> {
    fn drop(&mut self) {
        let mut sessions = self.ids.lock();
        let is_own = |tracked: &&mut TrackedSession| tracked.session.number() == self.id.session;
        if let Some(tracked) = sessions.iter_mut().find(is_own) {
            tracked.in_flight.remove(&self.id.sequence);
        }
        drop(sessions);
        self.ids.freed.notify_one();
    }
}

/// An attempt that may have been charged, although its retry got a provisional denial. All later
/// attempts must use its id, which stays pinned until this value is dropped.
pub(super) struct Doubt {
    ids: Arc<IdAllocator>,
    pub(super) id: RequestId,
}

impl Doubt {
    pub(super) fn new(ids: Arc<IdAllocator>, id: RequestId) -> Self {
        ids.pin(id);
        Self { ids, id }
    }
}

impl Drop for Doubt {
    fn drop(&mut self) {
        self.ids.unpin(self.id);
    }
}

impl IdAllocator {
    fn lock(&self) -> MutexGuard<'_, Vec<TrackedSession>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn try_acquire(&self) -> NextId<'_> {
        let mut sessions = self.lock();
        sessions.retain(|session| !session.is_stale());
        match sessions.iter_mut().find_map(TrackedSession::next_id) {
            Some(IssuedId { id, may_go_unrecorded }) => {
                NextId::Id(IdGuard { ids: self, id, may_go_unrecorded })
            }
            None if sessions.len() >= SESSIONS_MAX => NextId::Full,
            None => NextId::NeedsSession,
        }
    }

    pub(super) fn add_session(&self, session: Session) {
        let (in_flight, pinned) = (BTreeSet::new(), BTreeSet::new());
        let now = Instant::now();
        self.lock().push(TrackedSession {
            session,
            in_flight,
            pinned,
            used_at: now,
            kept_alive_at: now,
        });
    }

    /// Keeps `id` inside its session's window until [`unpin`](Self::unpin), if that session is one
    /// of the oldest `PINNED_SESSIONS_MAX`. Otherwise the server may forget the id.
    fn pin(&self, id: RequestId) {
        let mut sessions = self.lock();
        let mut oldest = sessions.iter_mut().take(PINNED_SESSIONS_MAX);
        if let Some(tracked) = oldest.find(|tracked| tracked.session.number() == id.session) {
            tracked.pinned.insert(id.sequence);
        }
    }

    fn unpin(&self, id: RequestId) {
        for tracked in
            self.lock().iter_mut().filter(|tracked| tracked.session.number() == id.session)
        {
            tracked.pinned.remove(&id.sequence);
        }
        self.freed.notify_one();
    }

    /// Returns a future that completes when a key is freed, even if that happens before the first
    /// poll.
    pub(super) fn freed(&self) -> Notified<'_> {
        self.freed.notified()
    }

    pub(super) fn remove_session(&self, session: u64) {
        self.lock().retain(|tracked| tracked.session.number() != session);
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::response::SessionAnswer;

    #[test]
    fn a_busy_session_sends_an_id_through_the_log_before_it_is_idle() {
        let id_allocator = IdAllocator::default();
        let idle = Duration::from_secs(40_000);
        let idle_nanos = idle.as_nanos() as u64;
        id_allocator.add_session(Session::new(&SessionAnswer {
            session: 1,
            window: 4,
            idle_nanos,
        }));
        let next_id = || match id_allocator.try_acquire() {
            NextId::Id(issued) => (issued.id().sequence, issued.may_go_unrecorded()),
            _ => panic!("the session has ids left"),
        };
        assert_eq!([next_id(), next_id()], [(1, true), (2, true)]);
        id_allocator.lock()[0].kept_alive_at -= idle / 4;
        assert_eq!([next_id(), next_id()], [(3, false), (4, true)]);
    }

    #[test]
    fn pinned_ids_leave_sessions_for_other_calls() {
        let ids = IdAllocator::default();
        for _ in 0..10 * SESSIONS_MAX {
            match ids.try_acquire() {
                NextId::Id(guard) => ids.pin(guard.id()),
                NextId::NeedsSession => {
                    let session = ids.lock().len() as u64;
                    let answer = SessionAnswer { session, window: 4, idle_nanos: 1 << 50 };
                    ids.add_session(Session::new(&answer));
                }
                NextId::Full => panic!("other calls would stall"),
            }
        }
        assert_eq!(ids.lock().len(), PINNED_SESSIONS_MAX + 1);

        ids.unpin(RequestId { session: 0, sequence: 1 });
        let NextId::Id(guard) = ids.try_acquire() else { panic!("an id is free") };
        assert_eq!(guard.id(), RequestId { session: 0, sequence: 5 });
    }
}
