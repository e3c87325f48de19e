//! Finds the calls that a client gave up, so that the frontend can release their permits.
//!
//! When a client leaves a proxy, the proxy resets the stream of the check that it has sent, and
//! sends nothing about that request later. If our reply was already on its way, the HTTP/2 library
//! regards the stream as closed and drops the reset. The permit in that reply would then stay taken
//! until its lease ends. So the connection looks for resets in the bytes that arrive, before the
//! library gets them, and this file matches them with the permits. No I/O.

use std::collections::VecDeque;

use tollkeeper_engine::permit::PermitId;

/// The most replies with permits that a connection remembers. Fewer can be on their way to a proxy.
const REPLIES_MAX: usize = 1024;

/// The most resets that a connection remembers, for calls that are not decided yet.
const RESETS_MAX: usize = 1024;

/// The permits in the latest replies, by the stream of their call.
#[derive(Default)]
pub(super) struct AcquiredPermits {
    replied: VecDeque<SentPermit>,
    /// Streams that were reset before their reply was known.
    reset: VecDeque<u32>,
}

struct SentPermit {
    stream: u32,
    permit: PermitId,
}

impl AcquiredPermits {
    /// Records a reply with a permit before it is sent. Returns false if the client has given the
    /// call up; the caller then releases the permit.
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

    /// Records the reset of a stream. Returns the permit in its reply, which the caller releases.
    pub(super) fn record_reset(&mut self, stream: u32) -> Option<PermitId> {
        // Searches from the end, because a reset arrives within a round trip of the reply.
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
