//! The request ids of a [`Cluster`](super::Cluster), from sessions that it opens as it needs them.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use crate::client::Session;
use crate::request::RequestId;

/// Most sessions of one client. From each, as many requests can be in progress as the server
/// remembers.
const SESSIONS_MAX: usize = 16;

/// Gives out request ids. It never lets a request become so old that the server forgets its id.
#[derive(Debug, Default)]
pub(super) struct IdAllocator {
    sessions: Mutex<Vec<TrackedSession>>,
    /// Notified when a request no longer needs its id.
    freed: Notify,
}

#[derive(Debug)]
struct TrackedSession {
    session: Session,
    /// Sequences of requests in progress, which may be sent again.
    in_flight: BTreeSet<u64>,
    used_at: Instant,
    /// When the session was opened, or last gave out an id that the server must not forget.
    kept_alive_at: Instant,
}

struct IssuedId {
    id: RequestId,
    /// Whether the server may answer its check from memory, which does not record the id.
    may_go_unrecorded: bool,
}

impl TrackedSession {
    /// The next id. `None` if the server could then forget the oldest request in progress.
    ///
    /// An answer from memory does not count as a use of the session. So now and then an id must go
    /// through the log. Otherwise the session could be gone when a request has to be sent again.
    fn next_id(&mut self) -> Option<IssuedId> {
        let window = u64::from(self.session.window());
        let lowest = self.in_flight.first().copied();
        if lowest.is_some_and(|lowest| self.session.last_sequence() + 1 >= lowest + window) {
            return None;
        }

        let id = self.session.next_id();
        self.in_flight.insert(id.sequence);
        self.used_at = Instant::now();

        let may_go_unrecorded = self.used_at - self.kept_alive_at < self.session.idle() / 4;
        if !may_go_unrecorded {
            self.kept_alive_at = self.used_at;
        }
        Some(IssuedId { id, may_go_unrecorded })
    }

    /// Whether the server may soon forget the session.
    fn is_stale(&self) -> bool {
        self.in_flight.is_empty() && self.used_at.elapsed() > self.session.idle() / 2
    }
}

/// The result of asking for an id.
pub(super) enum NextId<'i> {
    Id(IdGuard<'i>),
    /// No session has an id left; another session can be opened.
    NeedsSession,
    /// No session has an id left, and the client has as many sessions as it may.
    Full,
}

/// An id that belongs to a request until this guard is dropped.
pub(super) struct IdGuard<'i> {
    ids: &'i IdAllocator,
    id: RequestId,
    may_go_unrecorded: bool,
}

impl IdGuard<'_> {
    pub(super) fn id(&self) -> RequestId {
        self.id
    }

    /// Whether a check with this id may be answered from memory.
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

impl IdAllocator {
    fn lock(&self) -> MutexGuard<'_, Vec<TrackedSession>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes an id from a session that has one left.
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

    /// Adds a session that the server has opened.
    pub(super) fn add_session(&self, session: Session) {
        let in_flight = BTreeSet::new();
        let now = Instant::now();
        self.lock().push(TrackedSession { session, in_flight, used_at: now, kept_alive_at: now });
    }

    /// Waits until a request no longer needs its id. It also counts if that happens between this
    /// call and the first poll.
    pub(super) fn freed(&self) -> Notified<'_> {
        self.freed.notified()
    }

    /// Removes a session that the server has forgotten.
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
}
