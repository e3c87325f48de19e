//! Acts on [notes], and records where [totals] may differ from what callers were told.
//!
//! A node is *away* while it may owe the log for answers that it gave out of contact.
//!
//! For example, a single node crashes, and starts at 10:05 from a state of 10:00. Each [series]
//! gets a [`Gap`] for those five minutes, which concerns all of its [customers]. Lost [flushes]
//! leave such gaps too. If the customer is known, only that total gets the gap.
//!
//! # Cluster members
//!
//! Keeps a [`Standing`] for each member of a cluster, and leaves a gap when one is removed that may
//! owe the log something. No way of removing a node avoids this, because applying the log does it.
//!
//! For example, a node is cut off at 10:00, answers by itself, and is removed at 10:30. What it has
//! admitted is never billed, so the totals of all customers get a [`Gap`] that covers that time.
//!
//! # Ended series
//!
//! What a [`Series`] still takes after it has ended, because its limit was removed or renamed, has
//! another `per`, or has lost its `keep`.
//!
//! A late charge or a refund finds an existing total by its key, and corrects it. But a new total
//! finds its series by the number of its limit, and an ended series has no such number any more. So
//! it gets no new total. A correction that would need one leaves a gap in each series that it may
//! have been meant for.
//!
//! For example, a node that is cut off admits 5 units for a new customer at 10:00, and the limit is
//! removed at 10:05. The charge arrives at 10:10 and finds no total, so it leaves a [`Gap`] for
//! 10:00.
//!
//! [totals]: crate::billing::totals::Total
//! [notes]: crate::billing::totals::Note
//! [series]: crate::billing::totals::Series
//! [customers]: crate::billing::totals::Customer
//! [flushes]: crate::memory

use alloc::vec::Vec;

use crate::allowance::Allowance;
use crate::billing::totals::{
    Cause, Concerned, Direction, Duty, Gap, Note, SavedTotals, Series, SeriesId, Span, Standing,
    Unflushed, seconds_of,
};
use crate::charge::{Amend, Charge};
use crate::key::Key;
use crate::memory::Shareholder;
use crate::time::{Now, UtcTime};

use super::{TotalName, Totals, Units, lock};

/// The most nodes that are remembered as away. No cluster has so many members.
const AWAY_MAX: usize = 1024;

/// A node that can reach the leader hears of its removal within this many seconds.
const TOLD_WITHIN_SECS: u32 = 5;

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
    /// [split chain](crate::billing::payment). A settlement can create a customer, but brings no
    /// name.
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

impl Totals {
    /// Notes who the members are at the log entry with the time `now`. They may have changed at any
    /// time since `before`, the second of the previous entry. If that is 0, `now` stands for it.
    pub fn follow_members(&self, members: &[u64], before: u32, now: Now) {
        if !self.is_in_use() || !self.tracks_standings() {
            return;
        }
        let mut head = lock(&self.head);
        // A snapshot stores standings only if there is a series.
        if head.series.is_empty() {
            return;
        }

        let now = seconds_of(now.calendar());
        let of_new_member =
            Standing { since: if before == 0 { now } else { before }, duty: Duty::Serving };
        for member in members {
            let standing = head.standings.entry(*member).or_insert(of_new_member);
            // A repair of the clock may have set the time back.
            standing.since = standing.since.min(now);
        }
        while let Some(&node) = head.standings.keys().find(|node| !members.contains(node)) {
            note_removal(&mut head, node, now);
        }
    }

    fn set_standing(&self, node: u64, standing: Standing) {
        let mut head = lock(&self.head);
        let Some(known) = head.standings.get_mut(&node) else { return };
        // The leader may ask a node to leave just after that node has said that it has left or
        // stopped. The node's own word stands.
        if standing.duty == Duty::Leaving && known.duty != Duty::Serving {
            return;
        }

        *known = standing;
        if standing.duty.is_over() {
            head.away.remove(&node);
        }
    }
}

impl Totals {
    /// Leaves a gap for a late charge or a refund that has found no total.
    #[cold]
    pub(super) fn note_missed_correction(&self, key: Key, amend: Amend, missed: Units, now: Now) {
        let Some(window) = missed.window.filter(|_| missed.units != 0) else { return };
        let (cause, time) = match amend {
            Amend::Late(admitted) => (Cause::Uncounted, admitted.calendar),
            _ if self.has_totals(key) => (Cause::InDoubt, now.calendar()),
            // None of the units that it refunds were billed.
            _ => return,
        };

        let span = Span::at(seconds_of(time)).moved_into(window);
        self.mark_ended_series(&mut lock(&self.head), Some(key), Gap { cause, span });
    }

    pub(super) fn has_series_that_ended_since(&self, second: u32) -> bool {
        self.records_gaps_of_ended_series()
            && lock(&self.head).series.values().any(|series| has_ended_since(series, second))
    }

    /// Records the gap of all customers of a limit in the series that it had before, with other
    /// keys.
    pub(super) fn mark_predecessors(&self, head: &mut SavedTotals, id: SeriesId, gap: Gap) {
        if !self.records_gaps_of_ended_series() {
            return;
        }

        let Some(present) = head.series.get(&id) else { return };
        let api = present.api.clone();
        let limit = present.limit.clone();
        for series in head.series.values_mut() {
            if has_ended_since(series, gap.span.from) && series.api == api && series.limit == limit
            {
                series.record.gaps.insert(gap);
            }
        }
    }

    /// Records the gap of a limit that is not kept: for the customer with `key`, who lacks the
    /// total, or for all customers if there is no key.
    pub(super) fn mark_ended_series(&self, head: &mut SavedTotals, key: Option<Key>, gap: Gap) {
        if !self.records_gaps_of_ended_series() {
            return;
        }

        let own_series = key.and_then(|key| self.with_customer(key, |customer| customer.series));
        let may_be_too_high = gap.cause.direction() != Direction::TooLow;
        for (id, series) in &mut head.series {
            let was_kept_then = has_ended_since(series, gap.span.from);
            let is_concerned = match own_series {
                // If the limit is kept again, its gap `not_kept` covers only missing units.
                Some(own) => own == *id && (was_kept_then || may_be_too_high),
                None => was_kept_then,
            };
            if !is_concerned {
                continue;
            }
            match key {
                Some(_) => series.record.refused.insert(gap),
                None => series.record.gaps.insert(gap),
            }
        }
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

/// Forgets a node. If it may still owe the log, each series that was kept during that time gets a
/// gap.
fn note_removal(head: &mut SavedTotals, node: u64, now: u32) {
    let may_owe = head.standings.remove(&node).filter(|standing| !standing.duty.is_over());
    let away = head.away.remove(&node);
    let Some(since) = may_owe.map(|standing| standing.since).into_iter().chain(away).min() else {
        return;
    };

    let span = Span { from: since.min(now), to: now.saturating_add(TOLD_WITHIN_SECS) };
    for series in head.series.values_mut() {
        if series.ended_at.is_none_or(|ended_at| ended_at >= span.from) {
            series.record.gaps.insert(Gap { cause: Cause::NodeLost, span });
        }
    }
}

fn has_ended_since(series: &Series, second: u32) -> bool {
    series.ended_at.is_some_and(|ended_at| ended_at >= second)
}
