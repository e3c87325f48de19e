//! What this node knows about usage totals and the log does not: gaps, customer names, and the
//! periods that its deferred writes cover.
//!
//! A [`Gap`] marks a period in which a total may be wrong, for example because the node abandoned a
//! deferred charge. Gaps are merged or widened to bound memory, but never dropped.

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

/// Further names are dropped. The customer's next request supplies the name again.
const NAMES_MAX: usize = 16_384;

/// Further gaps apply to all customers of their limit.
const GAPS_MAX: usize = 16_384;

const DAY_SECS: u32 = 86_400;

/// How many seconds a machine's clock may be ahead of a caught-up node's wall time and still be
/// trusted.
pub const TRUSTED_CLOCK_SKEW_MAX: u32 = 300;

#[derive(Default)]
pub(super) struct PendingEvents {
    pub(super) stats: LocalStats,
    /// For each calendar limit, the period covered by all deferred writes since the node last had
    /// none.
    pub(super) deferred_spans: BTreeMap<LimitId, Span>,
    /// The key ends with the day on which a gap for all customers starts, or with 0.
    gaps: BTreeMap<(GapScope, GapCause, u32), Span>,
    /// The totals that are correct only if the machine's clock is. Each span runs from the node's
    /// own time to that clock's.
    machine_clock_spans: BTreeMap<GapScope, Span>,
    /// The names of customers whose totals have none yet.
    names: BTreeMap<Key, CustomerName>,
}

struct CustomerName {
    name_mask: u16,
    name: Vec<u8>,
}

fn calendar_charges(charges: &[Charge]) -> impl Iterator<Item = &Charge> {
    charges.iter().filter(|charge| Window::resolved_for(charge).is_some())
}

impl PendingEvents {
    /// Counts units admitted in `span` that this node will not try to charge again. Records a gap
    /// for them, unless the reason is `NoCapacity`.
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

    /// Records `gap` on each calendar charge, in the windows at both ends of its span.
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
            // The log refuses a charge once both of its windows have ended.
            let total = Window::at(charge, gap.span.to).map(|window| (charge.key, window));
            self.enqueue(TotalsEvent::Gap(GapScope { limit: charge.limit, total }, gap));
        }
    }

    /// Records that the machine's clock chose the windows of `charges`, for `check_machine_clock`.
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

    /// Records gaps if the machine's clock proves to have been too far ahead of the cluster's
    /// `now`.
    pub(super) fn check_machine_clock(&mut self, now: u32) {
        for (scope, Span { from, to }) in core::mem::take(&mut self.machine_clock_spans) {
            let has_opened = scope.total.is_none_or(|(_, window)| window.opens_at <= now);
            if has_opened && to.saturating_sub(now) > TRUSTED_CLOCK_SKEW_MAX {
                let span = Span { from: from.min(now), to: now };
                self.enqueue(TotalsEvent::Gap(scope, Gap { cause: GapCause::InDoubt, span }));
            }
        }
    }

    /// Records gaps for all uses of the machine's clock, because the process is ending before it
    /// could check that clock.
    pub(super) fn record_unverified_clock_gaps(&mut self) {
        for (scope, span) in core::mem::take(&mut self.machine_clock_spans) {
            self.enqueue(TotalsEvent::Gap(scope, Gap { cause: GapCause::InDoubt, span }));
        }
    }

    /// Records that the totals of `charges` depend on information that only this node has.
    pub(super) fn record_deferred_span(&mut self, charges: &[Charge], span: Span) {
        for charge in calendar_charges(charges) {
            widen(&mut self.deferred_spans, charge.limit, span);
        }
    }

    /// Queues an event. Gaps with the same scope and cause are merged.
    ///
    /// Gaps for all customers must also start on the same day. One of them may be dated by a wrong
    /// clock, and no window bounds the merged gap.
    pub(super) fn enqueue(&mut self, event: TotalsEvent<'_>) {
        match event {
            TotalsEvent::Name { key, name_mask, name } if self.names.len() < NAMES_MAX => {
                self.names.insert(key, CustomerName { name_mask, name: name.into() });
            }
            TotalsEvent::Gap(scope, Gap { cause, span }) => {
                let has_capacity =
                    self.gaps.len() < GAPS_MAX || self.gaps.contains_key(&(scope, cause, 0));
                let scope = if has_capacity { scope } else { GapScope::all(scope.limit) };
                let day = if scope.total.is_none() { span.from / DAY_SECS } else { 0 };
                widen(&mut self.gaps, (scope, cause, day), span);
                widen(&mut self.deferred_spans, scope.limit, span);
            }
            TotalsEvent::Mark(limit, span) => self.enqueue(TotalsEvent::Gap(
                GapScope::all(limit),
                Gap { cause: GapCause::Unknown, span },
            )),
            // These would be out of date by the time that they are replicated.
            TotalsEvent::Disconnected(..)
            | TotalsEvent::SyncState(..)
            | TotalsEvent::LastResponse(..)
            | TotalsEvent::EndGracePeriods
            | TotalsEvent::Died(..) => {}
            TotalsEvent::Name { .. } | TotalsEvent::Erase(_) | TotalsEvent::Account => {}
        }
    }

    pub(super) fn renumber(&mut self, numbering: &LimitNumbering, since: LimitIdEpoch) {
        let current =
            |old: GapScope| GapScope { limit: numbering.current_id(old.limit, since), ..old };
        for (limit, span) in core::mem::take(&mut self.deferred_spans) {
            widen(&mut self.deferred_spans, numbering.current_id(limit, since), span);
        }
        for ((scope, cause, day), span) in core::mem::take(&mut self.gaps) {
            widen(&mut self.gaps, (current(scope), cause, day), span);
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

    /// Moves gaps into `events`, encoded, until `events` is full.
    pub(super) fn drain_gaps(&mut self, totals: &Totals, events: &mut Vec<u8>) {
        while events.len() < EVENTS_BYTES_MAX
            && let Some(((scope, cause, _), span)) = self.gaps.pop_first()
        {
            totals.encode_gap(scope, Gap { cause, span }, events);
        }
    }

    /// Like `drain_gaps`, for the events that must follow all gaps and charges.
    pub(super) fn drain_trailing_events(&mut self, events: &mut Vec<u8>) {
        while events.len() < EVENTS_BYTES_MAX
            && let Some((key, CustomerName { name_mask, name })) = self.names.pop_first()
        {
            TotalsEvent::Name { key, name_mask, name: &name }.encode(events);
        }
    }
}

fn widen<K: Ord>(spans: &mut BTreeMap<K, Span>, key: K, span: Span) {
    let known = spans.entry(key).or_insert(span);
    *known = known.union(span);
}
