//! Requests with an id that a node has denied by itself, while an earlier try may be on its way through the
//! log from any node. What follows if this node's table comes to have the id as done:
//!
//! | id | what follows |
//! | --- | --- |
//! | of a session | This was its last try, so what the earlier one got is taken back. |
//! | a text | Its caller may have heard of the earlier try, or may ask again. Unless it does, there is a gap. |

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::charge::Charge;
use crate::session::{Done, RequestId};
use crate::time::{Nanos, Now, Timestamp};
use crate::totals::{Cause, Gap, Span, Window, seconds_of};

use super::corrections::Correction;
use super::ledger::Ledger;

/// A node has room for at least so many doubts. A session remembers no more ids than this.
const IN_DOUBT_MIN: u64 = 1024;

/// About what one takes.
const IN_DOUBT_BYTES: u64 = 256;

/// A doubt ends once the node has been well for this long. No node forwards a request for longer.
const WATCHED_FOR: Nanos = Nanos::from_secs(4);

/// A request that the log may have allowed without anybody hearing of it.
#[derive(Debug)]
pub struct InDoubtRequest {
    /// Its id.
    pub id: RequestId,
    /// What it would have been charged.
    pub charges: Vec<Charge>,
    /// With an id of a session: a charge is no older than this cluster time. With a text: a later charge
    /// is that of a later try.
    pub at: Timestamp,
    /// The second of the denial.
    pub second: u32,
}

impl InDoubtRequest {
    /// When an earlier try may have been sent.
    fn span(&self) -> Span {
        Span {
            from: self.second.saturating_sub(WATCHED_FOR.as_secs_ceil() as u32),
            to: self.second,
        }
    }

    fn leave_gap(&self, span: Span, ledger: &mut Ledger) {
        ledger.note_gap(&self.charges, Gap { cause: Cause::InDoubt, span });
    }

    /// Takes back what an earlier try has got.
    fn undo(&self, done: Done, now: Now, ledger: &mut Ledger, corrections: &mut Vec<Correction>) {
        corrections.extend(done.permit.map(|given| Correction::Release(given.id)));
        let charged = self.span().joined(Span::at(seconds_of(now.calendar())));
        let mut paid = Vec::new();
        for charge in &self.charges {
            let has_paid = done.payers.has(charge);
            if has_paid == Some(true) {
                paid.push(*charge);
            }
            let knows_window = Window::at(charge, self.second)
                .is_none_or(|window| Span::of(window).covers(charged));
            if has_paid.is_none() || !knows_window {
                self.leave_gap(charged, ledger);
            }
        }
        corrections.extend(Correction::refunds(&paid, self.at, self.span()));
    }
}

pub(super) struct InDoubtRequests {
    /// Each with the time since which the node has been well, by its own clock.
    all: BTreeMap<RequestId, (InDoubtRequest, Option<Timestamp>)>,
    most: usize,
}

impl InDoubtRequests {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { all: BTreeMap::new(), most: (bytes_max / IN_DOUBT_BYTES).max(IN_DOUBT_MIN) as usize }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn push(&mut self, in_doubt_request: InDoubtRequest, ledger: &mut Ledger) {
        ledger.note_debt(&in_doubt_request.charges, in_doubt_request.span());
        // Two last tries with one id must not both be refunded.
        if let Some((known, _)) = self.all.get_mut(&in_doubt_request.id) {
            if let RequestId::Text(_) = in_doubt_request.id {
                known.at = known.at.max(in_doubt_request.at);
            }
        } else if self.all.len() < self.most {
            self.all.insert(in_doubt_request.id, (in_doubt_request, None));
        } else {
            ledger.stats.count_unrefunded(&in_doubt_request.charges);
            in_doubt_request.leave_gap(in_doubt_request.span(), ledger);
        }
    }

    pub(super) fn note_debts(&self, ledger: &mut Ledger) {
        for (in_doubt_request, _) in self.all.values() {
            ledger.note_debt(&in_doubt_request.charges, in_doubt_request.span())
        }
    }

    pub(super) fn pop(&mut self) -> Option<InDoubtRequest> {
        self.all.pop_first().map(|(_, (in_doubt_request, _))| in_doubt_request)
    }

    /// Ends the doubts that are resolved, and returns what corrects them.
    pub(super) fn resolve(
        &mut self,
        done: impl Fn(RequestId) -> Option<Done>,
        is_well: bool,
        now: Now,
        ledger: &mut Ledger,
    ) -> Vec<Correction> {
        let mut corrections = Vec::new();
        self.all.retain(|id, (in_doubt_request, well_since)| {
            *well_since = well_since.or(Some(now.time)).filter(|_| is_well);
            let is_watched = well_since.is_none_or(|since| now.time.since(since) < WATCHED_FOR);
            match (id, is_well.then(|| done(*id)).flatten()) {
                (_, None) => return is_watched,
                (RequestId::Numbered { .. }, Some(done)) => {
                    in_doubt_request.undo(done, now, ledger, &mut corrections)
                }
                (RequestId::Text(_), Some(done)) if done.at > in_doubt_request.at => {}
                // A repeat that its caller was not told of is revoked meanwhile.
                (RequestId::Text(_), Some(_)) if is_watched => return true,
                (RequestId::Text(_), Some(done)) if done.repeats > 0 => {}
                (RequestId::Text(_), Some(_)) => {
                    in_doubt_request.leave_gap(in_doubt_request.span(), ledger)
                }
            }
            false
        });
        corrections
    }
}
