//! The buffers that the connections of one worker thread share.

use std::sync::Arc;
use std::time::Duration;

use tollkeeper_platform::clock::LocalClock;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_protocol::limits::FRAME_BYTES_MAX;
use tollkeeper_service::{Decider, Service};

use super::session::Workspace;

/// Large enough for a partial frame and a complete one.
const INPUT_BYTES: usize = 2 * FRAME_BYTES_MAX;

/// Scratch space that a connection borrows for the duration of one poll.
pub(super) struct WorkerState {
    pub(super) workspace: Workspace,
    pub(super) clock: LocalClock,
    pub(super) input: Box<[u8]>,
    pub(super) out: Vec<u8>,
    /// The shutdown grace period, which GOAWAY announces.
    grace: Duration,
}

impl WorkerState {
    pub(super) fn new(service: Arc<Service>, grace: Duration) -> Self {
        Self {
            clock: service.clock().local(),
            workspace: Workspace::new(Decider::new(Protocol::Binary, service)),
            input: vec![0; INPUT_BYTES].into_boxed_slice(),
            out: Vec::new(),
            grace,
        }
    }

    pub(super) fn grace_millis(&self) -> u32 {
        u32::try_from(self.grace.as_millis()).unwrap_or(u32::MAX)
    }
}
