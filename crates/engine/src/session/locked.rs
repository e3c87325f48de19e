//! Access to the stored result of one request.
//!
//! A command holds its [`LockedRequest`] from the lookup until it has recorded the result. A
//! duplicate on another connection therefore waits, and is then recognized as a replay.

use crate::chain::Payers;
use crate::charge::Charge;
use crate::decision::Reading;
use crate::decision::Verdict;
use crate::metered::MeteredGuard;
use crate::sync::{AtomicU64, MutexGuard, Ordering};
use crate::time::Timestamp;

use super::record::SessionRecord;
use super::shard::SessionShard;
use super::{
    CompletedRequest, IdempotencyKey, IdempotencyKeys, IssuedPermit, PERMITS_MAX, RequestId,
    SessionError, WINDOW,
};

/// A request id, with a lock on the data that says whether the request has completed.
pub struct LockedRequest<'s> {
    lock: RequestLock<'s>,
}

enum RequestLock<'s> {
    Numbered { session: LockedSession<'s>, sequence: u64 },
    Key { keys: MeteredGuard<'s, IdempotencyKeys>, key: IdempotencyKey },
}

struct LockedSession<'s> {
    id: u64,
    shard: MutexGuard<'s, SessionShard>,
    /// The session's index in `shard`, or `None` if there is no such session.
    index: Option<usize>,
    /// The memory use of all sessions.
    total_bytes: &'s AtomicU64,
}

impl LockedSession<'_> {
    #[inline]
    fn record(&self) -> Option<&SessionRecord> {
        Some(self.shard.at(self.index?))
    }

    #[inline]
    fn record_mut(&mut self) -> Option<&mut SessionRecord> {
        Some(self.shard.at_mut(self.index?))
    }

    /// Applies a change that may alter the session's memory use.
    fn resize(&mut self, change: impl FnOnce(&mut SessionRecord)) {
        let Some(record) = self.record_mut() else { return };
        let before = record.bytes();
        change(record);
        let growth = record.bytes().wrapping_sub(before);
        // All threads share this counter, so write it only if it changes.
        if growth != 0 {
            self.total_bytes.fetch_add(growth, Ordering::Relaxed);
        }
    }
}

impl<'s> LockedRequest<'s> {
    #[inline]
    pub(super) fn numbered(
        shard: MutexGuard<'s, SessionShard>,
        total_bytes: &'s AtomicU64,
        session: u64,
        sequence: u64,
    ) -> Self {
        let index = shard.index_of(session);
        let session = LockedSession { id: session, shard, index, total_bytes };
        Self { lock: RequestLock::Numbered { session, sequence } }
    }

    pub(super) fn with_key(keys: MeteredGuard<'s, IdempotencyKeys>, key: IdempotencyKey) -> Self {
        Self { lock: RequestLock::Key { keys, key } }
    }

    #[inline]
    pub fn id(&self) -> RequestId {
        match self.lock {
            RequestLock::Numbered { ref session, sequence } => {
                RequestId::Numbered { session: session.id, sequence }
            }
            RequestLock::Key { key, .. } => RequestId::Key(key),
        }
    }

    /// Switches to the request `id` if it belongs to the locked session. Returns whether it does.
    #[inline]
    pub(super) fn try_advance_to(&mut self, id: &RequestId) -> bool {
        if let RequestLock::Numbered { session: locked, sequence: current } = &mut self.lock
            && let RequestId::Numbered { session, sequence } = *id
            && locked.id == session
        {
            *current = sequence;
            return true;
        }
        false
    }

    /// Returns the store of idempotency keys and this request's key, or `None` for a numbered
    /// request.
    #[inline]
    pub(crate) fn keys(&mut self) -> Option<(&mut IdempotencyKeys, IdempotencyKey)> {
        match &mut self.lock {
            RequestLock::Numbered { .. } => None,
            RequestLock::Key { keys, key } => Some((keys, *key)),
        }
    }

    /// Returns the stored result, or `None` if the request has not completed. Marks the session as
    /// used.
    #[inline(always)]
    pub fn find(&mut self, now: Timestamp) -> Result<Option<CompletedRequest>, SessionError> {
        let (session, sequence) = match &mut self.lock {
            RequestLock::Numbered { session, sequence } => (session, *sequence),
            RequestLock::Key { keys, key } => return keys.find(*key, now),
        };
        let record = session.record_mut().ok_or(SessionError::Unknown)?;
        record.used_at = record.used_at.max(now);
        let lowest = record.lowest();
        if sequence < lowest {
            return Err(SessionError::Stale { lowest });
        }
        Ok(record.completed_request(sequence))
    }

    /// The fast path of [`Self::find`] and [`Self::mark_completed`], for a numbered request that is
    /// valid and new. Calls `check`, which issues no permit, and completes the request if it is allowed.
    /// Returns `None` for any other request, or if `check` does.
    #[inline(always)]
    pub(crate) fn try_check_once(
        &mut self,
        now: Timestamp,
        check: impl FnOnce() -> Option<Verdict>,
    ) -> Option<Verdict> {
        let RequestLock::Numbered { session, sequence } = &mut self.lock else { return None };
        let sequence = *sequence;
        let record = session.record_mut()?;
        if sequence <= record.highest
            && (sequence < record.lowest() || record.is_completed(sequence))
        {
            return None;
        }
        record.used_at = record.used_at.max(now);

        let verdict = check()?;
        if verdict == Verdict::Allow && !record.try_mark_completed(sequence) {
            self.mark_completed_slow(None);
        }
        Some(verdict)
    }

    /// Looks up the result without changing any state, so a replica may call it outside the log.
    /// Returns `None` for an invalid id too.
    pub fn peek(&self) -> Option<CompletedRequest> {
        match &self.lock {
            RequestLock::Numbered { session, sequence } => {
                let record = session.record().filter(|record| *sequence >= record.lowest())?;
                record.completed_request(*sequence)
            }
            RequestLock::Key { keys, key } => keys.peek(*key).ok()?,
        }
    }

    /// Records that the request was charged. Call [`Self::find`] first.
    #[inline(always)]
    pub fn mark_completed(&mut self, permit: Option<IssuedPermit>) {
        if permit.is_none()
            && let RequestLock::Numbered { session, sequence } = &mut self.lock
            && session.record_mut().is_some_and(|record| record.try_mark_completed(*sequence))
        {
            return;
        }
        self.mark_completed_slow(permit);
    }

    #[cold]
    fn mark_completed_slow(&mut self, permit: Option<IssuedPermit>) {
        match &mut self.lock {
            RequestLock::Numbered { session, sequence } => {
                session.resize(|record| record.mark_completed(*sequence, permit));
            }
            RequestLock::Key { keys, key } => keys.mark_completed(*key, permit),
        }
    }

    /// Records that a denied attempt has paid the request's
    /// [retroactive](crate::charge::ChargeOn::Retroactive) costs, so that a retry does not pay them
    /// again. Call [`Self::find`] first.
    pub(crate) fn record_retroactive_charge(&mut self) {
        match &mut self.lock {
            RequestLock::Numbered { session, sequence } => {
                session.resize(|record| record.record_retroactive_charge(*sequence));
            }
            RequestLock::Key { keys, key } => keys.mark_completed(retroactive_key(*key), None),
        }
    }

    /// Returns whether an earlier, denied attempt has paid the retroactive costs. Call
    /// [`Self::find`] first.
    pub(crate) fn has_retroactive_charge(&self) -> bool {
        match &self.lock {
            RequestLock::Numbered { session, sequence } => {
                session.record().is_some_and(|record| record.has_retroactive_charge(*sequence))
            }
            RequestLock::Key { keys, key } => {
                matches!(keys.peek(retroactive_key(*key)), Ok(Some(_)))
            }
        }
    }

    pub(crate) fn record_replay(&mut self) {
        if let Some((keys, key)) = self.keys() {
            keys.record_replay(key);
        }
    }

    /// Records which links of the request's fallback chains paid, so that a replay reports the same
    /// links.
    #[inline]
    pub(crate) fn record_payers(&mut self, charges: &[Charge], readings: &[Reading]) {
        if charges.iter().any(|charge| charge.on.chain_position().is_some()) {
            self.store_payers(Payers::from_readings(charges, readings));
        }
    }

    fn store_payers(&mut self, payers: Payers) {
        match &mut self.lock {
            RequestLock::Numbered { session, sequence } => session.resize(|record| {
                if payers != Payers::default() || !record.payers.is_empty() {
                    record.payers.resize(WINDOW as usize, Payers::default());
                    record.payers[(*sequence % WINDOW) as usize] = payers;
                }
            }),
            RequestLock::Key { keys, key } => keys.record_payers(*key, payers),
        }
    }

    /// Returns whether the session would need more memory to remember another permit.
    pub(crate) fn grows_by_permit(&self) -> bool {
        let RequestLock::Numbered { session, .. } = &self.lock else { return false };
        session.record().is_some_and(|record| record.permits.len() < PERMITS_MAX)
    }
}

/// Derives the key under which a denied request's payment is recorded. The key includes the request
/// hash, because a caller may reuse a denied request's idempotency key for a different request.
fn retroactive_key(mut id: IdempotencyKey) -> IdempotencyKey {
    id.hash[4] ^= 1;
    for (byte, request_byte) in id.hash.iter_mut().zip(id.request_hash.to_le_bytes()) {
        *byte ^= request_byte;
    }
    id
}
