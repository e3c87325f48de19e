//! Requests with an id that a node has denied by itself, while an earlier try may be on its way
//! through the log from any node. What follows if this node's table comes to have the id as done:
//!
//! | id | what follows |
//! | --- | --- |
//! | of a session | This was its last try, so what the earlier one got is taken back. |
//! | a text | Its caller may have heard of the earlier try. Unless it asks again, there is a gap. |
//!
//! For example, a node forwards a check of 5 units, hears nothing, and denies it. The log has
//! allowed it all the same, so the caller has paid 5 units for a denial.
//!
//! An id is *done* once the log has performed its request. A [`Gap`] tells those who read a billing
//! total that it may be wrong.
//!
//! A node is *well* while it is in contact and the log is likely to take what it sends.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::billing::totals::{Gap, GapCause, Span, Window, to_epoch_secs};
use crate::charge::Charge;
use crate::numbering::{LimitIdEpoch, LimitNumbering};
use crate::session::{CompletedRequest, RequestId};
use crate::time::{Nanos, Now, Timestamp};

use super::corrections::Correction;
use super::pending_events::PendingEvents;

/// A node can watch at least this many in-doubt requests. A session remembers no more ids than
/// this.
const IN_DOUBT_MIN: u64 = 1024;

/// An estimate of the memory that one in-doubt request takes.
const IN_DOUBT_BYTES: u64 = 256;

/// A request is no longer in doubt once the node has been well for this long. No node forwards a
/// request for longer.
const IN_DOUBT_TIMEOUT: Nanos = Nanos::from_secs(4);

/// A request that the log may have allowed without anybody hearing of it.
#[derive(Debug)]
pub struct InDoubtRequest {
    /// The id that all tries of the request share.
    pub id: RequestId,
    /// What it would have been charged.
    pub charges: Vec<Charge>,
    /// A cluster time. If the id belongs to a session, no try was charged before this time. If the
    /// id is a text, a charge after this time belongs to a later try.
    pub at: Timestamp,
    /// The second of the denial.
    pub second: u32,
}

impl InDoubtRequest {
    /// When an earlier try may have been sent.
    fn span(&self) -> Span {
        Span {
            from: self.second.saturating_sub(IN_DOUBT_TIMEOUT.as_secs_ceil() as u32),
            to: self.second,
        }
    }

    fn record_gap(&self, span: Span, pending_events: &mut PendingEvents) {
        pending_events.record_gap(&self.charges, Gap { cause: GapCause::InDoubt, span });
    }

    /// Takes back what an earlier try has got.
    fn undo(
        &self,
        completed: CompletedRequest,
        now: Now,
        pending_events: &mut PendingEvents,
        corrections: &mut Vec<Correction>,
    ) {
        if let Some(issued) = completed.permit {
            corrections.push(Correction::Release(issued.id));
        }

        let charged_within = self.span().union(Span::at(to_epoch_secs(now.calendar())));
        let mut paid = Vec::new();
        for charge in &self.charges {
            let may_have_paid = completed.payers.may_have_paid(charge);
            if may_have_paid == Some(true) && !completed.payers.ends_before(charge) {
                paid.push(*charge);
            }

            let knows_window = Window::at(charge, self.second)
                .is_none_or(|window| Span::from_window(window).covers(charged_within));
            if may_have_paid.is_none() || !knows_window {
                self.record_gap(charged_within, pending_events);
            }
        }

        corrections.extend(Correction::refunds(&paid, self.at, self.span()));
    }
}

struct InDoubtEntry {
    request: InDoubtRequest,
    /// Since when the node has been well, by its own clock.
    healthy_since: Option<Timestamp>,
}

/// The requests that a node watches for an earlier try.
pub(super) struct InDoubtRequests {
    by_id: BTreeMap<RequestId, InDoubtEntry>,
    capacity: usize,
}

impl InDoubtRequests {
    pub(super) fn new(bytes_max: u64) -> Self {
        let capacity = (bytes_max / IN_DOUBT_BYTES).max(IN_DOUBT_MIN) as usize;
        Self { by_id: BTreeMap::new(), capacity }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn push(&mut self, request: InDoubtRequest, pending_events: &mut PendingEvents) {
        pending_events.record_deferred_span(&request.charges, request.span());

        // Two last tries with one id must not both be refunded.
        if let Some(InDoubtEntry { request: known, .. }) = self.by_id.get_mut(&request.id) {
            if let RequestId::Key(_) = request.id {
                known.at = known.at.max(request.at);
            }
        } else if self.by_id.len() < self.capacity {
            self.by_id.insert(request.id, InDoubtEntry { request, healthy_since: None });
        } else {
            pending_events.stats.count_unrefunded(&request.charges);
            request.record_gap(request.span(), pending_events);
        }
    }

    pub(super) fn record_deferred_spans(&self, pending_events: &mut PendingEvents) {
        for InDoubtEntry { request, .. } in self.by_id.values() {
            pending_events.record_deferred_span(&request.charges, request.span());
        }
    }

    pub(super) fn renumber(&mut self, numbering: &LimitNumbering, since: LimitIdEpoch) {
        for InDoubtEntry { request, .. } in self.by_id.values_mut() {
            numbering.renumber(&mut request.charges, since);
        }
    }

    pub(super) fn pop(&mut self) -> Option<InDoubtRequest> {
        self.by_id.pop_first().map(|(_, in_doubt_entry)| in_doubt_entry.request)
    }

    /// Stops watching the requests that are resolved, and returns their corrections.
    pub(super) fn resolve(
        &mut self,
        find_completed: impl Fn(RequestId) -> Option<CompletedRequest>,
        is_healthy: bool,
        now: Now,
        pending_events: &mut PendingEvents,
    ) -> Vec<Correction> {
        let mut corrections = Vec::new();
        self.by_id.retain(|id, InDoubtEntry { request, healthy_since }| {
            if !is_healthy {
                *healthy_since = None;
                return true;
            }

            let since = *healthy_since.get_or_insert(now.time);
            let is_watched = now.time.since(since) < IN_DOUBT_TIMEOUT;
            let Some(find_completed) = find_completed(*id) else { return is_watched };

            match id {
                RequestId::Numbered { .. } => {
                    request.undo(find_completed, now, pending_events, &mut corrections)
                }
                // The charge is that of a later try.
                RequestId::Key(_) if find_completed.completed_at > request.at => {}
                // A repeat that its caller was not told of is revoked meanwhile.
                RequestId::Key(_) if is_watched => return true,
                // The caller has asked again, and has heard of the allow.
                RequestId::Key(_) if find_completed.replays > 0 => {}
                RequestId::Key(_) => request.record_gap(request.span(), pending_events),
            }
            false
        });
        corrections
    }
}
