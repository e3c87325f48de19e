//! Acts on [notes], and records where [totals] may differ from what callers were told.
//!
//! A node is *away* while it may owe the log for answers that it gave out of contact.
//!
//! For example, a single node crashes, and starts at 10:05 from a state of 10:00. Each [series]
//! gets a [`Gap`] for those five minutes, which concerns all of its [customers]. Lost [flushes]
//! leave such gaps too. If the customer is known, only that total gets the gap.
//!
//! [totals]: crate::totals::Total
//! [notes]: crate::totals::Note
//! [series]: crate::totals::Series
//! [customers]: crate::totals::Customer
//! [flushes]: crate::memory

use alloc::vec::Vec;

use crate::allowance::Allowance;
use crate::charge::Charge;
use crate::key::Key;
use crate::memory::Shareholder;
use crate::time::{Now, UtcTime};
use crate::totals::{Cause, Concerned, Gap, Note, SavedTotals, Span, Unflushed, seconds_of};

use super::opening::TotalName;
use super::{Totals, lock};

/// The most nodes that are remembered as away. No cluster has so many members.
const AWAY_MAX: usize = 1024;

impl Totals {
    /// Applies the encoded notes of a command, up to the first that is not valid.
    pub fn take_notes(&self, mut notes: &[u8], now: Now, allowance: &mut Allowance) {
        while let Some(note) = Note::decode(&mut notes) {
            self.take_note(note, now, allowance);
        }
    }

    /// Applies one note. [`Note::Account`] changes only the allowance, for the next command.
    pub fn take_note(&self, note: Note<'_>, now: Now, allowance: &mut Allowance) {
        match note {
            Note::Name { key, shown, name } => self.set_name(key, shown, name),
            Note::Mark(limit, span) => {
                let gap = Gap { cause: Cause::Unknown, span };
                self.note_gap(Concerned::all(limit), gap, now, allowance);
            }
            Note::Erase(key) => self.erase(key),
            Note::Gap(concerned, gap) => {
                let allowance = Allowance { may_be_for_account: true, ..*allowance };
                self.note_gap(concerned, gap, now, &allowance);
            }
            Note::Account => allowance.is_for_account = true,
            Note::Standing(node, standing) => self.set_standing(node, standing),
            Note::Away(node, None) => _ = lock(&self.head).away.remove(&node),
            Note::Away(node, Some(since)) => {
                let mut head = lock(&self.head);
                if head.away.len() < AWAY_MAX && !head.series.is_empty() {
                    let earliest = head.away.entry(node).or_insert(since);
                    *earliest = since.min(*earliest);
                }
            }
        }
    }

    /// Names a customer, if it exists. `shown` has a bit for each part of the key in `name`.
    fn set_name(&self, key: Key, shown: u16, name: &[u8]) {
        // Each request of a chain brings names for links that have never paid.
        if self.with_customer(key, |_| ()).is_none() {
            return;
        }

        self.change(&mut lock(&self.head), key, |customer| {
            if let Some(customer) = customer {
                customer.shown = Some(shown);
                customer.name = name.into();
            }
        });
    }

    /// If a customer has no name, copies the name from another link of its
    /// [split chain](crate::payment). A settlement can create a customer, but brings no name.
    pub(crate) fn copy_name(&self, key: Key, links: &[Charge]) {
        let name_of = |key| {
            self.with_customer(key, |customer| Some((customer.shown?, customer.name.clone())))?
        };
        if self.with_customer(key, |customer| customer.shown) == Some(None)
            && let Some((shown, name)) = links.iter().find_map(|link| name_of(link.key))
        {
            self.set_name(key, shown, &name);
        }
    }

    fn erase(&self, key: Key) {
        let mut head = lock(&self.head);
        if let Some(erased) = self.change(&mut head, key, Option::take)
            && let Some(series) = head.series.get_mut(&erased.series)
            && self.records_edits_and_erasures()
        {
            series.record.erasures = series.record.erasures.wrapping_add(1);
        }
    }

    /// Whether a gap for these totals in this span may be recorded.
    pub fn may_record_gap(&self, Concerned { limit, total }: Concerned, span: Span) -> bool {
        self.series_of(limit).is_some()
            || total.is_some_and(|(key, window)| self.series_of_total(key, Some(window)).is_some())
            || self.has_series_that_ended_since(span.from)
    }

    /// Appends the note for a gap in a form that all members can read, unless no total could have
    /// that gap.
    pub fn encode_gap(&self, concerned: Concerned, gap: Gap, notes: &mut Vec<u8>) {
        if self.may_record_gap(concerned, gap.span) {
            self.note_that_all_know(concerned, gap).encode(notes);
        }
    }

    /// Whether one customer's total has this gap already.
    pub fn has_gap(&self, concerned: Concerned, gap: Gap) -> bool {
        let Some((key, window)) = concerned.total else { return false };
        let gap = self.gap_that_all_know(gap);
        let covers = |known: &Gap| known.cause == gap.cause && known.span.covers(gap.span);
        self.with_customer(key, |customer| customer.own_gaps(window).iter().any(covers))
            == Some(true)
    }

    /// Records a gap. A customer who has no total for it gets one without units.
    #[cold]
    pub fn note_gap(&self, concerned: Concerned, gap: Gap, now: Now, allowance: &Allowance) {
        let gap = self.gap_that_all_know(gap);
        let mut head = lock(&self.head);
        if self.marks_whole_limits() {
            return self.note_gap_as_format_5(&mut head, concerned.limit, gap, now);
        }

        let current_series = self.series_of(concerned.limit);
        let Some((key, window)) = concerned.total else {
            if let Some(id) = current_series {
                self.mark_predecessors(&mut head, id, gap);
            }
            match current_series.and_then(|id| head.series.get_mut(&id)) {
                Some(series) => series.record.gaps.insert(gap),
                None => self.mark_ended_series(&mut head, None, gap),
            }
            return;
        };

        let Some(series) = self.series_of_total(key, Some(window)).or(current_series) else {
            return self.mark_ended_series(&mut head, Some(key), gap);
        };
        let name = TotalName { series, key, window };
        if self.create_total(&mut head, name, gap, now, allowance).is_none() {
            return;
        }

        self.change(&mut head, key, |customer| {
            if let Some(customer) = customer {
                customer.note_gap(window, gap);
            }
        });
    }

    /// Notes that these shareholders may answer from memory on the basis of the log entry with the
    /// time `now`, and forgets all other shareholders.
    pub(crate) fn follow_shareholders(&self, shareholders: &[Shareholder], now: Now) {
        if !self.tracks_unflushed_spans() {
            return;
        }

        let mut head = lock(&self.head);
        // A snapshot stores shareholders only if there is a series, so none are tracked without
        // one.
        let shareholders = if head.series.is_empty() { &[] } else { shareholders };

        head.unflushed.retain(|id, _| shareholders.iter().any(|shareholder| shareholder.id == *id));
        for shareholder in shareholders {
            let unflushed = head.unflushed.entry(shareholder.id).or_default();
            unflushed.note_entry(shareholder.flushed_at, shareholder.lease.0, now);
        }
    }

    /// Gives the totals of a lost shareholder's limits a gap for what it has not flushed.
    pub(crate) fn note_write_off(&self, lost: &Shareholder, now: Now, allowance: &Allowance) {
        let unflushed = lock(&self.head).unflushed.remove(&lost.id);
        let mut spans: Vec<Span> = unflushed.iter().flat_map(Unflushed::spans).collect();
        if spans.is_empty() {
            // Its lease ended under the rules of 0.3.0, or before any limit was kept.
            spans.push(around_last_flush(lost, now));
        }

        for span in spans {
            let gap = Gap { cause: Cause::WriteOff, span };
            for share in lost.shares() {
                self.note_gap(Concerned::all(share.limit), gap, now, allowance);
            }
        }
    }

    /// Notes that a single node has crashed, and so lacks all charges from the time of this state
    /// until `now`.
    pub fn note_crash(&self, now: UtcTime) {
        note_loss(&mut lock(&self.head), Cause::Crash, seconds_of(now));
    }

    /// Notes that this state takes the place of a later one. It lacks all charges from its own time
    /// until `now`, and from then until it serves.
    pub fn note_restore(&self, now: UtcTime) {
        let mut head = lock(&self.head);

        // What a node of the old cluster owed is lost too.
        let away = core::mem::take(&mut head.away);
        head.standings.clear();
        let unflushed = core::mem::take(&mut head.unflushed);
        let admitted_from = unflushed.values().flat_map(Unflushed::spans).map(|span| span.from);
        if let Some(since) = away.into_values().chain(admitted_from).min() {
            note_loss(&mut head, Cause::Restore, since);
        }

        note_loss(&mut head, Cause::Restore, seconds_of(now));
        head.is_restored = !head.series.is_empty();
    }
}

/// Gives all totals a gap between the time of the state and `second`.
pub(super) fn note_loss(head: &mut SavedTotals, cause: Cause, second: u32) {
    let reached = if head.reached == 0 { second } else { head.reached };
    let span = Span::at(reached).joined(Span::at(second));
    for series in head.series.values_mut() {
        series.record.gaps.insert(Gap { cause, span });
    }
}

/// The span from one lease before a shareholder's last flush to at most one lease after it. This
/// assumes that the calendar has run evenly since.
fn around_last_flush(shareholder: &Shareholder, now: Now) -> Span {
    let lease = shareholder.lease.0;
    let silent_for = now.time.since(shareholder.flushed_at);
    let flushed_nanos = now.calendar().as_nanos().saturating_sub(silent_for.get());
    Span {
        from: seconds_of(UtcTime::from_nanos(flushed_nanos.saturating_sub(lease.get()))),
        to: seconds_of(UtcTime::from_nanos(flushed_nanos).after(lease.min(silent_for))),
    }
}
