//! Connection timeouts. This module reads no clock.
//!
//! A connection only stores its deadline, and one task per worker checks all deadlines
//! periodically. Reads and writes therefore need no timers of their own.

use std::cell::{Cell, RefCell};
use std::task::{Context, Waker};
use std::time::Duration;

use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_protocol::limits::{
    FRAME_MILLIS_MAX, HANDSHAKE_MILLIS_MAX, IDLE_MILLIS_MAX, STALL_MILLIS_MAX,
};

/// How long a connection keeps reading after GOAWAY, to reject requests that were in flight.
const LINGER: Duration = Duration::from_millis(100);

/// The time at which a connection stops waiting for its client.
#[derive(Clone)]
pub(super) struct Deadline {
    expires_at: Cell<Timestamp>,
    pub(super) wait_state: Cell<WaitState>,
    has_expired: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

/// What a connection is waiting for, which determines the timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitState {
    Hello,
    /// The connection is idle.
    Frame,
    RestOfFrame,
    /// The socket does not accept more replies.
    ClientToRead,
    /// GOAWAY has been sent.
    ClientToLeave,
}

impl Deadline {
    pub(super) fn new(now: Timestamp) -> Self {
        let deadline = Self {
            expires_at: Cell::new(now),
            wait_state: Cell::new(WaitState::Hello),
            has_expired: Cell::new(false),
            waker: RefCell::new(None),
        };
        deadline.restart(WaitState::Hello, now);
        deadline
    }

    pub(super) fn restart(&self, wait_state: WaitState, now: Timestamp) {
        let millis = match wait_state {
            WaitState::Hello => HANDSHAKE_MILLIS_MAX,
            WaitState::Frame => IDLE_MILLIS_MAX,
            WaitState::RestOfFrame => FRAME_MILLIS_MAX,
            WaitState::ClientToRead => STALL_MILLIS_MAX,
            WaitState::ClientToLeave => LINGER.as_millis() as u64,
        };
        self.wait_state.set(wait_state);
        self.expires_at.set(now.after(Nanos::from_millis(millis)));
    }

    /// Restarts the timeout only if the state changes, so that trickling bytes cannot extend it.
    pub(super) fn wait_for(&self, wait_state: WaitState, now: Timestamp) {
        if self.wait_state.get() != wait_state {
            self.restart(wait_state, now);
        }
    }

    pub(super) fn remaining(&self, now: Timestamp) -> Duration {
        Duration::from_nanos(self.expires_at.get().since(now).get())
    }

    /// Wakes the connection if the deadline has passed.
    pub(super) fn check(&self, now: Timestamp) {
        if self.expires_at.get() <= now {
            self.has_expired.set(true);
            self.wake();
        }
    }

    pub(super) fn wake(&self) {
        if let Some(waker) = self.waker.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }

    #[inline]
    pub(super) fn take_expired(&self) -> bool {
        self.has_expired.replace(false)
    }

    #[inline]
    pub(super) fn is_lingering(&self) -> bool {
        self.wait_state.get() == WaitState::ClientToLeave
    }

    pub(super) fn set_waker(&self, context: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            *waker = Some(context.waker().clone());
        }
    }
}
