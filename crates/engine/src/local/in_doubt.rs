//! Locally denied requests of which the log may still apply an earlier attempt, sent from any node.
//!
//! For example, a node forwards a check of 5 units, gets no response, and denies it. If the log
//! allows the check anyway, the caller has paid 5 units for a denial. The node therefore watches
//! its state for the request's idempotency key. If the request turns out to be completed:
//!
//! | key | action |
//! | --- | --- |
//! | session and sequence number | The denial was the last attempt, so the earlier one is undone. |
//! | text | The caller may have seen the allow. A [`Gap`] is recorded unless it retries. |

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::billing::totals::{Gap, GapCause, Span, Window, to_epoch_secs};
use crate::charge::Charge;
use crate::numbering::{LimitIdEpoch, LimitNumbering};
use crate::session::{CompletedRequest, RequestId};
use crate::time::{Nanos, Now, Timestamp, UtcTime};

use super::corrections::Correction;
use super::pending_events::PendingEvents;

/// The capacity under even the smallest memory budget. Equals the number of ids that a session
/// remembers.
const IN_DOUBT_MIN: u64 = 1024;

/// The estimated memory per request.
const IN_DOUBT_BYTES: u64 = 256;

/// How long a request is watched once the log is healthy. No node forwards a request for longer.
const IN_DOUBT_TIMEOUT: Nanos = Nanos::from_secs(4);

/// A request that the log may have allowed without the caller being told.
#[derive(Debug)]
pub struct InDoubtRequest {
    pub id: RequestId,
    pub charges: Vec<Charge>,
    /// A cluster time. With a session's id, no attempt was charged before it. With a text key, a
    /// charge after it belongs to a later attempt.
    pub at: Timestamp,
    /// The calendar time of the denial. It is later than `second` if the node's clocks disagreed,
    /// or if the request was denied again.
    pub denied_at: UtcTime,
    /// The time of the denial by which gaps are dated, in Unix seconds.
    pub second: u32,
}

impl InDoubtRequest {
    /// Returns the period in which an earlier attempt may have been sent.
    fn span(&self) -> Span {
        attempts_until(self.second)
    }

    /// Returns the same period by `denied_at`, if that is later. `second` may be outdated then.
    fn later_span(&self) -> Option<Span> {
        let denied = to_epoch_secs(self.denied_at);
        // A restored request has its `denied_at` rounded up.
        (denied.saturating_sub(self.second) > 1).then(|| attempts_until(denied))
    }

    fn record_deferred_spans(&self, pending_events: &mut PendingEvents) {
        let span = self.later_span().into_iter().fold(self.span(), Span::union);
        pending_events.record_deferred_span(&self.charges, span);
    }

    /// Records a gap if `denied_at` is in a later window than `second`, which is the only time that
    /// is stored for the next incarnation.
    fn record_gap_if_in_later_window(&self, pending_events: &mut PendingEvents) {
        let Some(span) = self.later_span() else { return };
        for charge in &self.charges {
            if Window::charged_at(charge, span.to) != Window::charged_at(charge, self.second) {
                pending_events.record_gap(&[*charge], Gap { cause: GapCause::InDoubt, span });
            }
        }
    }

    /// Returns whether the log completed the request after the denial.
    ///
    /// Cluster time alone cannot tell. A new leader that received the last entry late continues from
    /// an earlier cluster time than this node had reached, and makes up only for the wall time.
    fn is_completed_later(
        &self,
        completed: CompletedRequest,
        calendar_at: impl Fn(Timestamp) -> Option<UtcTime>,
    ) -> bool {
        completed.completed_at > self.at
            || calendar_at(completed.completed_at) > Some(self.denied_at)
    }

    fn record_gap(&self, span: Span, pending_events: &mut PendingEvents) {
        for span in core::iter::once(span).chain(self.later_span()) {
            pending_events.record_gap(&self.charges, Gap { cause: GapCause::InDoubt, span });
        }
    }

    /// Adds the corrections that undo `completed`. Records a gap if the payer or window is
    /// uncertain.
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

fn attempts_until(second: u32) -> Span {
    Span { from: second.saturating_sub(IN_DOUBT_TIMEOUT.as_secs_ceil() as u32), to: second }
}

struct InDoubtEntry {
    request: InDoubtRequest,
    /// Since when the log has been continuously healthy, on this node's clock.
    healthy_since: Option<Timestamp>,
}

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

    /// Starts watching `request`, or records a gap if there is no capacity.
    pub(super) fn push(&mut self, request: InDoubtRequest, pending_events: &mut PendingEvents) {
        request.record_deferred_spans(pending_events);

        // Keep one entry per id, so that a request is not refunded twice.
        if let Some(InDoubtEntry { request: known, .. }) = self.by_id.get_mut(&request.id) {
            if let RequestId::Key(_) = request.id {
                known.at = known.at.max(request.at);
                known.denied_at = known.denied_at.max(request.denied_at);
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
            request.record_deferred_spans(pending_events);
        }
    }

    pub(super) fn renumber(&mut self, numbering: &LimitNumbering, since: LimitIdEpoch) {
        for InDoubtEntry { request, .. } in self.by_id.values_mut() {
            numbering.renumber(&mut request.charges, since);
        }
    }

    /// Removes a request, to be stored for the next incarnation.
    pub(super) fn pop(&mut self, pending_events: &mut PendingEvents) -> Option<InDoubtRequest> {
        let (_, InDoubtEntry { request, .. }) = self.by_id.pop_first()?;
        request.record_gap_if_in_later_window(pending_events);
        Some(request)
    }

    /// Removes the requests that have been resolved or have timed out, and returns their
    /// corrections.
    pub(super) fn resolve(
        &mut self,
        find_completed: impl Fn(RequestId) -> Option<CompletedRequest>,
        calendar_at: impl Fn(Timestamp) -> Option<UtcTime>,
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
                // The charge belongs to a later attempt.
                RequestId::Key(_) if request.is_completed_later(find_completed, &calendar_at) => {}
                // Wait, so that a replay that the caller was not told about can be revoked.
                RequestId::Key(_) if is_watched => return true,
                // The caller has retried, and has seen the allow.
                RequestId::Key(_) if find_completed.replays > 0 => {}
                RequestId::Key(_) => request.record_gap(request.span(), pending_events),
            }
            false
        });
        corrections
    }
}

#[cfg(test)]
mod tests {
    use crate::charge::LimitId;
    use crate::key::Key;
    use crate::kinds::{Boundaries, Period};
    use crate::quota::Quota;
    use crate::session::IdempotencyKey;
    use crate::state::WallTimeSteps;

    use super::*;

    fn at(time_millis: u64, wall_millis: u64) -> Now {
        let time = Timestamp::from_nanos(time_millis * 1_000_000);
        Now::new(time, UtcTime::from_nanos(wall_millis * 1_000_000))
    }

    /// Regression: the gap had only the node's outdated time.
    #[test]
    fn a_gap_also_has_the_later_time_of_the_denial() {
        let day = Boundaries { opens_at: 0, ends_at: 86_400, next_ends_at: 172_800 };
        let quota = Quota::calendar(9, Period::Day, day).unwrap();
        let charges = vec![Charge::new(Key::from_words([1, 2]), quota, 1, LimitId(1))];
        let id = RequestId::Key(IdempotencyKey {
            hash: Default::default(),
            request_hash: 1,
            ttl_secs: 600,
            owner: 0,
            is_adjustment: false,
        });
        let Now { time, utc: denied_at, .. } = at(10_000, 90_000_000);
        let (mut requests, mut events) = (InDoubtRequests::new(0), PendingEvents::default());
        requests.push(InDoubtRequest { id, charges, at: time, denied_at, second: 10 }, &mut events);

        // From here on, only gaps add to the spans.
        events.deferred_spans.clear();
        for now in [at(12_000, 90_002_000), at(20_000, 90_010_000)] {
            let found = |_| Some(CompletedRequest::default());
            requests.resolve(found, |_| None, true, now, &mut events);
        }
        assert_eq!(events.deferred_spans[&LimitId(1)], Span { from: 6, to: 90_000 });
    }

    /// Regression: a successful retry looked like an earlier attempt after an election that had lost
    /// cluster time, and left a gap.
    #[test]
    fn only_a_charge_before_the_denial_leaves_a_gap() {
        let day = Boundaries { opens_at: 0, ends_at: 86_400, next_ends_at: 172_800 };
        let quota = Quota::calendar(9, Period::Day, day).unwrap();
        let charges = vec![Charge::new(Key::from_words([1, 2]), quota, 1, LimitId(1))];
        let id = RequestId::Key(IdempotencyKey {
            hash: Default::default(),
            request_hash: 1,
            ttl_secs: 600,
            owner: 0,
            is_adjustment: false,
        });
        // The old leader's last entry is at 10 s, and the new leader's first is 0.5 s behind.
        let mut steps = WallTimeSteps::default();
        for entry in [at(9_000, 9_000), at(10_000, 10_000), at(10_010, 10_510), at(12_000, 12_500)]
        {
            steps.observe(entry, Nanos::from_secs(3));
        }

        for (denied, completed, has_gap) in [
            (at(10_400, 10_400), 9_950, true),
            (at(10_400, 10_400), 10_020, false),
            (at(10_600, 10_600), 10_020, true),
            (at(11_000, 11_500), 10_900, true),
            (at(11_000, 11_500), 11_100, false),
        ] {
            let (mut requests, mut events) = (InDoubtRequests::new(0), PendingEvents::default());
            let (charges, denied_at) = (charges.clone(), denied.utc);
            let request = InDoubtRequest { id, charges, at: denied.time, denied_at, second: 10 };
            requests.push(request, &mut events);
            let completed_at = at(completed, 0).time;
            let found = |_| Some(CompletedRequest { completed_at, ..CompletedRequest::default() });
            for now in [at(12_000, 12_500), at(20_000, 20_500)] {
                requests.resolve(found, |time| steps.calendar_at(time), true, now, &mut events);
            }
            assert!(requests.is_empty());
            assert_eq!(events.has_gaps(), has_gap, "{denied:?}, completed at {completed} ms");
        }
    }
}
