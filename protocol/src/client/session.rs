//! Sessions, which issue the idempotency keys that make retries safe.

use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;

use crate::request::RequestId;
use crate::response::SessionAnswer;

/// A source of idempotency keys (request ids), which tasks can share.
///
/// The server applies a request with a given key only once, even if the request is resent on
/// another connection.
#[derive(Debug)]
pub struct Session {
    number: u64,
    window: u32,
    idle: Duration,
    last_sequence: AtomicU64,
}

impl Session {
    pub(super) fn new(answer: &SessionAnswer) -> Self {
        Self {
            number: answer.session,
            window: answer.window,
            idle: Duration::from_nanos(answer.idle_nanos),
            last_sequence: AtomicU64::new(0),
        }
    }

    /// Returns a new idempotency key. Use the same key for every attempt of one request.
    pub fn next_id(&self) -> RequestId {
        // `Relaxed` is enough, because keys only have to be unique.
        let sequence = self.last_sequence.fetch_add(1, Ordering::Relaxed) + 1;
        RequestId { session: self.number, sequence }
    }

    /// Returns the number that the server assigned to the session.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns 0 before the first key is issued.
    pub(super) fn last_sequence(&self) -> u64 {
        self.last_sequence.load(Ordering::Relaxed)
    }

    /// Returns how many of the most recent keys the server remembers. Do not retry a request once
    /// this many newer keys have been issued.
    pub fn window(&self) -> u32 {
        self.window
    }

    /// Returns how long the session can be unused before the server may forget it.
    pub fn idle(&self) -> Duration {
        self.idle
    }
}
