//! Finds the permits of cancelled calls, so that the frontend can release them.
//!
//! When a client disconnects from a proxy, the proxy resets the stream of its pending check and
//! never mentions that request again. If the reply is already in flight, the HTTP/2 library
//! considers the stream closed and discards the reset. The permit in that reply would then be held
//! until its lease expires.
//!
//! The connection therefore scans incoming bytes for resets before the library sees them, and this
//! module matches the resets with permits, whichever comes first. No I/O.

use std::collections::VecDeque;

use tollkeeper_engine::permit::PermitId;

/// How many replies with permits a connection remembers. This is more than can be in flight to a
/// proxy.
const REPLIES_MAX: usize = 1024;

/// How many resets of undecided calls a connection remembers.
const RESETS_MAX: usize = 1024;

/// The permits in a connection's most recent replies, by stream id.
#[derive(Default)]
pub(super) struct AcquiredPermits {
    replied: VecDeque<SentPermit>,
    /// Streams that were reset before their reply was recorded.
    reset: VecDeque<u32>,
}

struct SentPermit {
    stream: u32,
    permit: PermitId,
}

impl AcquiredPermits {
    /// Records that the reply on `stream` carries `permit`. Call this before sending the reply.
    ///
    /// Returns `false` if the stream was already reset. The caller must then release the permit.
    #[must_use]
    pub(super) fn record_reply(&mut self, stream: u32, permit: PermitId) -> bool {
        if self.reset.contains(&stream) {
            return false;
        }
        if self.replied.len() >= REPLIES_MAX {
            self.replied.pop_front();
        }
        self.replied.push_back(SentPermit { stream, permit });
        true
    }

    /// Records a reset of `stream`. If the reply carried a permit, returns that permit, which the
    /// caller must release.
    pub(super) fn record_reset(&mut self, stream: u32) -> Option<PermitId> {
        // Search from the back, because a reset arrives within one round trip of the reply.
        if let Some(index) = self.replied.iter().rposition(|sent| sent.stream == stream) {
            return self.replied.remove(index).map(|sent| sent.permit);
        }
        if self.reset.len() >= RESETS_MAX {
            self.reset.pop_front();
        }
        self.reset.push_back(stream);
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        // A reply and a reset may come in either order. Whichever is second reports the permit,
        // once.
        #[test]
        fn a_permit_is_released_once(
            steps in prop::collection::vec((any::<bool>(), 0_u32..6), 0..40),
        ) {
            let mut permits = AcquiredPermits::default();
            let (mut replied, mut reset) = (Vec::new(), Vec::new());
            for (is_reply, stream) in steps {
                let permit = PermitId([stream as u8; 16]);
                if is_reply && !replied.contains(&stream) {
                    prop_assert_eq!(permits.record_reply(stream, permit), !reset.contains(&stream));
                    replied.push(stream);
                } else if !is_reply && !reset.contains(&stream) {
                    let expected = replied.contains(&stream).then_some(permit);
                    prop_assert_eq!(permits.record_reset(stream), expected);
                    reset.push(stream);
                }
            }
        }
    }

    #[test]
    fn the_memory_of_grants_and_resets_is_bounded() {
        let mut permits = AcquiredPermits::default();
        for stream in 0..10_000 {
            assert!(permits.record_reply(stream, PermitId([0; 16])));
            let _ = permits.record_reset(stream + 100_000);
        }
        assert_eq!((permits.replied.len(), permits.reset.len()), (REPLIES_MAX, RESETS_MAX));
        assert_eq!(permits.record_reset(9_999), Some(PermitId([0; 16])));
        assert_eq!(permits.record_reset(0), None);
    }
}
