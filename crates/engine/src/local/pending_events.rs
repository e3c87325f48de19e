//! What a node knows about [totals] and the log does not: [gaps], names, and when its
//! [arrears](super::deferred_writes) began.
//!
//! For example, a node admits 5 units while it is cut off, and later has to give up charging them.
//! A total then lacks 5 units, so a [`TotalsEvent`] of that gap waits here until the log can take it. The
//! names of [customers] wait in the same way.
//!
//! [gaps]: crate::billing::totals::Gap
//! [totals]: crate::billing::totals::Total
//! [customers]: crate::billing::totals::Customer

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::billing::totals::{
    EVENTS_BYTES_MAX, Gap, GapCause, GapScope, Span, TotalsEvent, Window,
};
use crate::billing::totals_store::Totals;
use crate::charge::{Charge, LimitId};
use crate::key::Key;
use crate::numbering::{LimitIdEpoch, LimitNumbering};

use super::stats::{LocalStats, UnchargedReason};

/// The most names that wait for the log. Beyond that, a customer's next request brings the name.
const NAMES_MAX: usize = 16_384;

/// The most gaps of single customers that wait. Further ones concern all customers of their limits.
const GAPS_MAX: usize = 16_384;

/// How far a machine's clock may be ahead of a node that has caught up, in seconds. A clock that is
/// further ahead may be wrong.
pub const TRUSTED_CLOCK_SKEW_MAX: u32 = 300;

/// The stats, and the notes that wait for the log.
#[derive(Default)]
pub(super) struct PendingEvents {
    pub(super) stats: LocalStats,
    /// For each calendar limit, the times of all that the node has owed since it last owed nothing.
    pub(super) deferred_spans: BTreeMap<LimitId, Span>,
    gaps: BTreeMap<(GapScope, GapCause), Span>,
    /// The totals that are right only if the machine's clock is. Each span leads from the node's
    /// own time to that clock's.
    machine_clock_spans: BTreeMap<GapScope, Span>,
    /// The names of customers whose totals have none.
    names: BTreeMap<Key, CustomerName>,
}

/// The fields of a [`TotalsEvent::Name`].
struct CustomerName {
    name_mask: u16,
    name: Vec<u8>,
}

/// The charges that have calendar windows.
fn calendar_charges(charges: &[Charge]) -> impl Iterator<Item = &Charge> {
    charges.iter().filter(|charge| Window::resolved_for(charge).is_some())
}

impl PendingEvents {
    /// Counts units that were admitted in this span, and that the node will not try to charge
    /// again.
    pub(super) fn record_lost(&mut self, reason: UnchargedReason, charges: &[Charge], span: Span) {
        self.stats.count_uncharged(reason, charges);
        let cause = match reason {
            // The gap was recorded where the counter was refused.
            UnchargedReason::NoCapacity => return,
            UnchargedReason::Retried => GapCause::InDoubt,
            UnchargedReason::UnknownOutcome => GapCause::MaybeUncharged,
            _ => GapCause::Uncounted,
        };
        self.record_gap(charges, Gap { cause, span });
    }

    /// Gives a gap to the totals that these charges would have reached at any time in it.
    pub(super) fn record_gap(&mut self, charges: &[Charge], gap: Gap) {
        for charge in calendar_charges(charges) {
            // The log may have charged another link or window, whose total is then too high.
            let may_be_elsewhere = charge.on.chain_position().is_some()
                || Window::at(charge, gap.span.from) != Window::at(charge, gap.span.to);
            let gap = match gap.cause {
                GapCause::MaybeUncharged if may_be_elsewhere => {
                    Gap { cause: GapCause::InDoubt, ..gap }
                }
                _ => gap,
            };
            self.enqueue(TotalsEvent::Gap(GapScope::for_charge(charge, gap.span.from), gap));
            // The log refuses a charge once both of its windows are over.
            let total = Window::at(charge, gap.span.to).map(|window| (charge.key, window));
            self.enqueue(TotalsEvent::Gap(GapScope { limit: charge.limit, total }, gap));
        }
    }

    /// Remembers that the clock of this machine has chosen the windows of these charges, so that
    /// [`Self::check_machine_clock`] can leave gaps if that clock was wrong.
    pub(super) fn record_machine_clock_use(&mut self, charges: &[Charge], span: Span) {
        self.record_deferred_span(charges, span);
        for charge in calendar_charges(charges) {
            for second in [span.from, span.to] {
                let has_capacity = self.machine_clock_spans.len() < GAPS_MAX;
                let scope = if has_capacity {
                    GapScope::for_charge(charge, second)
                } else {
                    GapScope::all(charge.limit)
                };
                widen(&mut self.machine_clock_spans, scope, span);
            }
        }
    }

    /// Leaves gaps if the cluster's second `now` shows that the machine's clock was wrong.
    pub(super) fn check_machine_clock(&mut self, now: u32) {
        for (scope, Span { from, to }) in core::mem::take(&mut self.machine_clock_spans) {
            let has_opened = scope.total.is_none_or(|(_, window)| window.opens_at <= now);
            if has_opened && to.saturating_sub(now) > TRUSTED_CLOCK_SKEW_MAX {
                let span = Span { from: from.min(now), to: now };
                self.enqueue(TotalsEvent::Gap(scope, Gap { cause: GapCause::InDoubt, span }));
            }
        }
    }

    /// Leaves gaps, because this process ends before it could check the machine's clock.
    pub(super) fn record_unverified_clock_gaps(&mut self) {
        for (scope, span) in core::mem::take(&mut self.machine_clock_spans) {
            self.enqueue(TotalsEvent::Gap(scope, Gap { cause: GapCause::InDoubt, span }));
        }
    }

    /// Notes that the totals of these charges depend on something that only this node knows.
    pub(super) fn record_deferred_span(&mut self, charges: &[Charge], span: Span) {
        for charge in calendar_charges(charges) {
            widen(&mut self.deferred_spans, charge.limit, span);
        }
    }

    /// Queues a note for the log. Gaps of the same totals and cause are joined.
    pub(super) fn enqueue(&mut self, event: TotalsEvent<'_>) {
        match event {
            TotalsEvent::Name { key, name_mask, name } if self.names.len() < NAMES_MAX => {
                self.names.insert(key, CustomerName { name_mask, name: name.into() });
            }
            TotalsEvent::Gap(scope, Gap { cause, span }) => {
                let has_capacity =
                    self.gaps.len() < GAPS_MAX || self.gaps.contains_key(&(scope, cause));
                let scope = if has_capacity { scope } else { GapScope::all(scope.limit) };
                widen(&mut self.gaps, (scope, cause), span);
                widen(&mut self.deferred_spans, scope.limit, span);
            }
            TotalsEvent::Mark(limit, span) => self.enqueue(TotalsEvent::Gap(
                GapScope::all(limit),
                Gap { cause: GapCause::Unknown, span },
            )),
            // These would be out of date when the log takes them.
            TotalsEvent::Disconnected(..) | TotalsEvent::SyncState(..) => {}
            TotalsEvent::Name { .. } | TotalsEvent::Erase(_) | TotalsEvent::Account => {}
        }
    }

    pub(super) fn renumber(&mut self, numbering: &LimitNumbering, since: LimitIdEpoch) {
        let current =
            |old: GapScope| GapScope { limit: numbering.current_id(old.limit, since), ..old };
        for (limit, span) in core::mem::take(&mut self.deferred_spans) {
            widen(&mut self.deferred_spans, numbering.current_id(limit, since), span);
        }
        for ((scope, cause), span) in core::mem::take(&mut self.gaps) {
            widen(&mut self.gaps, (current(scope), cause), span);
        }
        for (scope, span) in core::mem::take(&mut self.machine_clock_spans) {
            widen(&mut self.machine_clock_spans, current(scope), span);
        }
    }

    pub(super) fn has_gaps(&self) -> bool {
        !self.gaps.is_empty()
    }

    pub(super) fn has_events(&self) -> bool {
        self.has_gaps() || !self.names.is_empty() || !self.machine_clock_spans.is_empty()
    }

    /// Encodes gaps into `notes` and forgets them, until `notes` is full.
    pub(super) fn drain_gaps(&mut self, totals: &Totals, events: &mut Vec<u8>) {
        while events.len() < EVENTS_BYTES_MAX
            && let Some(((scope, cause), span)) = self.gaps.pop_first()
        {
            totals.encode_gap(scope, Gap { cause, span }, events);
        }
    }

    /// Like [`PendingEvents::drain_gaps`], for the notes that must follow all gaps and charges.
    pub(super) fn drain_trailing_events(&mut self, events: &mut Vec<u8>) {
        while events.len() < EVENTS_BYTES_MAX
            && let Some((key, CustomerName { name_mask, name })) = self.names.pop_first()
        {
            TotalsEvent::Name { key, name_mask, name: &name }.encode(events);
        }
    }
}

/// Extends the span of `key` to cover `span`. For example, 10 to 20 and 50 to 60 make 10 to 60.
fn widen<K: Ord>(spans: &mut BTreeMap<K, Span>, key: K, span: Span) {
    let known = spans.entry(key).or_insert(span);
    *known = known.union(span);
}
