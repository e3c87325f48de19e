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

use super::books::Books;
use super::corrections::Correction;

/// A node has room for at least so many doubts. A session remembers no more ids than this.
const DOUBTS_MIN: u64 = 1024;

/// About what one takes.
const DOUBT_BYTES: u64 = 256;

/// A doubt ends once the node has been well for this long. No node forwards a request for longer.
const WATCHED_FOR: Nanos = Nanos::from_secs(4);

/// A request that the log may have allowed without anybody hearing of it.
#[derive(Debug)]
pub struct Doubt {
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

impl Doubt {
    /// When an earlier try may have been sent.
    fn span(&self) -> Span {
        Span {
            from: self.second.saturating_sub(WATCHED_FOR.as_secs_ceil() as u32),
            to: self.second,
        }
    }

    fn leave_gap(&self, span: Span, books: &mut Books) {
        books.note_gap(&self.charges, Gap { cause: Cause::InDoubt, span });
    }

    /// Takes back what an earlier try has got.
    fn undo(&self, done: Done, now: Now, books: &mut Books, corrections: &mut Vec<Correction>) {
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
                self.leave_gap(charged, books);
            }
        }
        corrections.extend(Correction::refunds(&paid, self.at, self.span()));
    }
}

pub(super) struct Doubts {
    /// Each with the time since which the node has been well, by its own clock.
    all: BTreeMap<RequestId, (Doubt, Option<Timestamp>)>,
    most: usize,
}

impl Doubts {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { all: BTreeMap::new(), most: (bytes_max / DOUBT_BYTES).max(DOUBTS_MIN) as usize }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn push(&mut self, doubt: Doubt, books: &mut Books) {
        books.note_debt(&doubt.charges, doubt.span());
        // Two last tries with one id must not both be refunded.
        if let Some((known, _)) = self.all.get_mut(&doubt.id) {
            if let RequestId::Text(_) = doubt.id {
                known.at = known.at.max(doubt.at);
            }
        } else if self.all.len() < self.most {
            self.all.insert(doubt.id, (doubt, None));
        } else {
            books.figures.count_unrefunded(&doubt.charges);
            doubt.leave_gap(doubt.span(), books);
        }
    }

    pub(super) fn note_debts(&self, books: &mut Books) {
        self.all.values().for_each(|(doubt, _)| books.note_debt(&doubt.charges, doubt.span()));
    }

    pub(super) fn pop(&mut self) -> Option<Doubt> {
        self.all.pop_first().map(|(_, (doubt, _))| doubt)
    }

    /// Ends the doubts that are resolved, and returns what corrects them.
    pub(super) fn resolve(
        &mut self,
        done: impl Fn(RequestId) -> Option<Done>,
        is_well: bool,
        now: Now,
        books: &mut Books,
    ) -> Vec<Correction> {
        let mut corrections = Vec::new();
        self.all.retain(|id, (doubt, well_since)| {
            *well_since = well_since.or(Some(now.time)).filter(|_| is_well);
            let is_watched = well_since.is_none_or(|since| now.time.since(since) < WATCHED_FOR);
            match (id, is_well.then(|| done(*id)).flatten()) {
                (_, None) => return is_watched,
                (RequestId::Numbered { .. }, Some(done)) => {
                    doubt.undo(done, now, books, &mut corrections)
                }
                (RequestId::Text(_), Some(done)) if done.at > doubt.at => {}
                // A repeat that its caller was not told of is revoked meanwhile.
                (RequestId::Text(_), Some(_)) if is_watched => return true,
                (RequestId::Text(_), Some(done)) if done.repeats > 0 => {}
                (RequestId::Text(_), Some(_)) => doubt.leave_gap(doubt.span(), books),
            }
            false
        });
        corrections
    }
}
