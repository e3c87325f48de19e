//! How long a connection waits for its client. It reads no clock.

use std::cell::{Cell, RefCell};
use std::task::{Context, Waker};
use std::time::Duration;

use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_protocol::limits::{
    FRAME_MILLIS_MAX, HANDSHAKE_MILLIS_MAX, IDLE_MILLIS_MAX, STALL_MILLIS_MAX,
};

/// How long a connection stays open after GOAWAY. Requests that the client sent before it read the
/// GOAWAY get an error reply in this time.
const LINGER: Duration = Duration::from_millis(100);

/// What a connection waits for, and until when. The worker checks all deadlines of its thread now
/// and then, so no read or write needs a timer of its own.
#[derive(Clone)]
pub(super) struct Deadline {
    expires_at: Cell<Timestamp>,
    pub(super) wait_state: Cell<WaitState>,
    has_expired: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitState {
    /// The client's HELLO.
    Hello,
    /// The first byte of the next frame.
    Frame,
    /// The rest of a frame that has begun.
    RestOfFrame,
    /// The client reads its replies.
    ClientToRead,
    /// The client leaves after GOAWAY.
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

    /// Starts to wait for something, with all the time that it may take.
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

    /// Goes on waiting for something. The deadline changes only if the connection waited for
    /// something else before.
    pub(super) fn wait_for(&self, wait_state: WaitState, now: Timestamp) {
        if self.wait_state.get() != wait_state {
            self.restart(wait_state, now);
        }
    }

    /// The time until the deadline.
    pub(super) fn remaining(&self, now: Timestamp) -> Duration {
        Duration::from_nanos(self.expires_at.get().since(now).get())
    }

    /// Wakes the connection if its deadline has passed.
    pub(super) fn check(&self, now: Timestamp) {
        if self.expires_at.get() <= now {
            self.has_expired.set(true);
            self.wake();
        }
    }

    /// Wakes the connection.
    pub(super) fn wake(&self) {
        if let Some(waker) = self.waker.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }

    /// Whether the deadline has passed since the last call.
    #[inline]
    pub(super) fn take_expired(&self) -> bool {
        self.has_expired.replace(false)
    }

    /// Whether the client has had its GOAWAY, and only has to leave.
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
