//! What a node knows about [totals] and the log does not: [gaps], names, and when its
//! [arrears](super::arrears) began.
//!
//! For example, a node admits 5 units while it is cut off, and later has to give up charging them.
//! A total then lacks 5 units, so a [`Note`] of that gap waits here until the log can take it. The
//! names of [customers] wait in the same way.
//!
//! [gaps]: crate::billing::totals::Gap
//! [totals]: crate::billing::totals::Total
//! [customers]: crate::billing::totals::Customer

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::billing::totals::{Cause, Concerned, Gap, NOTES_BYTES_MAX, Note, Span, Window};
use crate::billing::totals_store::Totals;
use crate::charge::{Charge, LimitId};
use crate::key::Key;
use crate::numbering::{Edition, Numbering};

use super::stats::{LocalStats, Uncharged};

/// The most names that wait for the log. Beyond that, a customer's next request brings the name.
const NAMES_MAX: usize = 16_384;

/// The most gaps of single customers that wait. Further ones concern all customers of their limits.
const GAPS_MAX: usize = 16_384;

/// How far a machine's clock may be ahead of a node that has caught up, in seconds. A clock that is
/// further ahead may be wrong.
pub const TRUSTED_LEAD_MAX: u32 = 300;

/// The stats, and the notes that wait for the log.
#[derive(Default)]
pub(super) struct Unreported {
    pub(super) stats: LocalStats,
    /// For each calendar limit, the times of all that the node has owed since it last owed nothing.
    pub(super) owed: BTreeMap<LimitId, Span>,
    gaps: BTreeMap<(Concerned, Cause), Span>,
    /// The totals that are right only if the machine's clock is. Each span leads from the node's
    /// own time to that clock's.
    dated_by_machine: BTreeMap<Concerned, Span>,
    /// The names of customers whose totals have none.
    names: BTreeMap<Key, CustomerName>,
}

/// The fields of a [`Note::Name`].
struct CustomerName {
    shown: u16,
    name: Vec<u8>,
}

/// The charges that have calendar windows.
fn calendar_charges(charges: &[Charge]) -> impl Iterator<Item = &Charge> {
    charges.iter().filter(|charge| Window::first(charge).is_some())
}

impl Unreported {
    /// Counts units that were admitted in this span, and that the node will not try to charge
    /// again.
    pub(super) fn count_lost(&mut self, reason: Uncharged, charges: &[Charge], span: Span) {
        self.stats.count_uncharged(reason, charges);
        let cause = match reason {
            // The gap was recorded where the counter was refused.
            Uncharged::NoCapacity => return,
            Uncharged::Retried => Cause::InDoubt,
            Uncharged::UnknownOutcome => Cause::MaybeUncharged,
            _ => Cause::Uncounted,
        };
        self.note_gap(charges, Gap { cause, span });
    }

    /// Gives a gap to the totals that these charges would have reached at any time in it.
    pub(super) fn note_gap(&mut self, charges: &[Charge], gap: Gap) {
        for charge in calendar_charges(charges) {
            // The log may have charged another link or window, whose total is then too high.
            let may_be_elsewhere = charge.on.link().is_some()
                || Window::at(charge, gap.span.from) != Window::at(charge, gap.span.to);
            let gap = match gap.cause {
                Cause::MaybeUncharged if may_be_elsewhere => Gap { cause: Cause::InDoubt, ..gap },
                _ => gap,
            };
            self.owe(Note::Gap(Concerned::by(charge, gap.span.from), gap));
            // The log refuses a charge once both of its windows are over.
            let total = Window::at(charge, gap.span.to).map(|window| (charge.key, window));
            self.owe(Note::Gap(Concerned { limit: charge.limit, total }, gap));
        }
    }

    /// Remembers that the clock of this machine has chosen the windows of these charges, so that
    /// [`Self::check_machine_clock`] can leave gaps if that clock was wrong.
    pub(super) fn note_dated_by_machine(&mut self, charges: &[Charge], span: Span) {
        self.note_arrears(charges, span);
        for charge in calendar_charges(charges) {
            for second in [span.from, span.to] {
                let has_capacity = self.dated_by_machine.len() < GAPS_MAX;
                let concerned = if has_capacity {
                    Concerned::by(charge, second)
                } else {
                    Concerned::all(charge.limit)
                };
                widen(&mut self.dated_by_machine, concerned, span);
            }
        }
    }

    /// Leaves gaps if the cluster's second `now` shows that the machine's clock was wrong.
    pub(super) fn check_machine_clock(&mut self, now: u32) {
        for (concerned, Span { from, to }) in core::mem::take(&mut self.dated_by_machine) {
            let has_opened = concerned.total.is_none_or(|(_, window)| window.opens_at <= now);
            if has_opened && to.saturating_sub(now) > TRUSTED_LEAD_MAX {
                let span = Span { from: from.min(now), to: now };
                self.owe(Note::Gap(concerned, Gap { cause: Cause::InDoubt, span }));
            }
        }
    }

    /// Leaves gaps, because this process ends before it could check the machine's clock.
    pub(super) fn doubt_machine_clock(&mut self) {
        for (concerned, span) in core::mem::take(&mut self.dated_by_machine) {
            self.owe(Note::Gap(concerned, Gap { cause: Cause::InDoubt, span }));
        }
    }

    /// Notes that the totals of these charges depend on something that only this node knows.
    pub(super) fn note_arrears(&mut self, charges: &[Charge], span: Span) {
        for charge in calendar_charges(charges) {
            widen(&mut self.owed, charge.limit, span);
        }
    }

    /// Queues a note for the log. Gaps of the same totals and cause are joined.
    pub(super) fn owe(&mut self, note: Note<'_>) {
        match note {
            Note::Name { key, shown, name } if self.names.len() < NAMES_MAX => {
                self.names.insert(key, CustomerName { shown, name: name.into() });
            }
            Note::Gap(concerned, Gap { cause, span }) => {
                let has_capacity =
                    self.gaps.len() < GAPS_MAX || self.gaps.contains_key(&(concerned, cause));
                let concerned =
                    if has_capacity { concerned } else { Concerned::all(concerned.limit) };
                widen(&mut self.gaps, (concerned, cause), span);
                widen(&mut self.owed, concerned.limit, span);
            }
            Note::Mark(limit, span) => {
                self.owe(Note::Gap(Concerned::all(limit), Gap { cause: Cause::Unknown, span }))
            }
            // These would be out of date when the log takes them.
            Note::Away(..) | Note::Standing(..) => {}
            Note::Name { .. } | Note::Erase(_) | Note::Account => {}
        }
    }

    pub(super) fn renumber(&mut self, numbering: &Numbering, since: Edition) {
        let current =
            |old: Concerned| Concerned { limit: numbering.current(old.limit, since), ..old };
        for (limit, span) in core::mem::take(&mut self.owed) {
            widen(&mut self.owed, numbering.current(limit, since), span);
        }
        for ((concerned, cause), span) in core::mem::take(&mut self.gaps) {
            widen(&mut self.gaps, (current(concerned), cause), span);
        }
        for (concerned, span) in core::mem::take(&mut self.dated_by_machine) {
            widen(&mut self.dated_by_machine, current(concerned), span);
        }
    }

    pub(super) fn has_gaps(&self) -> bool {
        !self.gaps.is_empty()
    }

    pub(super) fn has_notes(&self) -> bool {
        self.has_gaps() || !self.names.is_empty() || !self.dated_by_machine.is_empty()
    }

    /// Encodes gaps into `notes` and forgets them, until `notes` is full.
    pub(super) fn take_gaps(&mut self, totals: &Totals, notes: &mut Vec<u8>) {
        while notes.len() < NOTES_BYTES_MAX
            && let Some(((concerned, cause), span)) = self.gaps.pop_first()
        {
            totals.encode_gap(concerned, Gap { cause, span }, notes);
        }
    }

    /// Like [`Unreported::take_gaps`], for the notes that must follow all gaps and charges.
    pub(super) fn take_last_notes(&mut self, notes: &mut Vec<u8>) {
        while notes.len() < NOTES_BYTES_MAX
            && let Some((key, CustomerName { shown, name })) = self.names.pop_first()
        {
            Note::Name { key, shown, name: &name }.encode(notes);
        }
    }
}

/// Extends the span of `key` to cover `span`. For example, 10 to 20 and 50 to 60 make 10 to 60.
fn widen<K: Ord>(spans: &mut BTreeMap<K, Span>, key: K, span: Span) {
    let known = spans.entry(key).or_insert(span);
    *known = known.joined(span);
}
