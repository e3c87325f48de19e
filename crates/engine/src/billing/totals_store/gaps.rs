//! Applies [`TotalsEvent`]s, and records the gaps left by write-offs, crashes, restores and lost
//! nodes.
//!
//! For example, if a standalone node crashes and restarts at 10:05 from a snapshot of 10:00, every
//! series gets a [`Gap`] of five minutes for all its customers. If the affected customer is known,
//! only that customer's total gets the gap.
//!
//! # Cluster members
//!
//! Each member has a [`MemberSyncState`]. If a node is partitioned at 10:00 and removed at 10:30,
//! whatever it admitted locally is never billed, so all customers get a gap for that period. The
//! gap is recorded when the log is applied, so no method of removing a node can bypass it. If an
//! operator states that the node's process died at 10:01, the gap ends there instead.
//!
//! # Ended series
//!
//! A [`Series`] ends when its limit is removed or renamed, changes its `per`, or loses its `keep`.
//! Late charges and refunds can still correct an existing total, which they find by key. They
//! cannot create a total, because that requires finding the series by limit id. A correction that
//! would need a new total leaves a gap in every series that it may belong to.
//!
//! For example, a partitioned node admits a new customer at 10:00, and the limit is removed at
//! 10:05. The charge arrives at 10:10 and finds no total, so it leaves a gap at 10:00.

use alloc::vec::Vec;

use crate::billing::totals::{
    Gap, GapCause, GapDirection, GapScope, LastResponse, MemberContact, MemberSyncState,
    SavedTotals, Series, SeriesId, ServingState, Span, TotalsEvent, UnflushedSpans, to_epoch_secs,
};
use crate::charge::{Amend, Charge};
use crate::growth_budget::GrowthBudget;
use crate::key::Key;
use crate::rules;
use crate::shares::QuotaShareHolder;
use crate::time::{Now, UtcTime};

use super::{TotalKey, TotalsDelta, TotalsWriter, lock};

/// The maximum number of disconnected nodes that are tracked. No cluster has this many members.
const DISCONNECTED_MAX: usize = 1024;

/// A node that can reach the leader learns of its removal within this time.
const REMOVAL_NOTIFIED_WITHIN_SECS: u32 = 5;

/// How far a gap extends beyond a time of death, to allow for an imprecise time and for clock skew.
const DEATH_MARGIN_SECS: u32 = 1;

impl TotalsWriter {
    /// Applies one event. [`TotalsEvent::Account`] changes only `growth_budget`, for the next
    /// command.
    pub(crate) fn apply_event(
        &self,
        event: TotalsEvent<'_>,
        now: Now,
        growth_budget: &mut GrowthBudget,
    ) {
        match event {
            TotalsEvent::Name { key, name_mask, name } => self.set_name(key, name_mask, name),
            TotalsEvent::Mark(limit, span) => {
                let gap = Gap { cause: GapCause::Unknown, span };
                self.record_gap(GapScope::all(limit), gap, now, growth_budget);
            }
            TotalsEvent::Erase(key) => self.erase(key),
            TotalsEvent::EndGracePeriods => self.end_grace_periods(),
            TotalsEvent::Gap(scope, gap) => {
                let growth_budget = GrowthBudget { may_be_for_account: true, ..*growth_budget };
                self.record_gap(scope, gap, now, &growth_budget);
            }
            TotalsEvent::Account => growth_budget.is_for_account = true,
            TotalsEvent::SyncState(node, sync_state) => self.set_sync_state(node, sync_state),
            TotalsEvent::LastResponse(node, response) => self.set_last_response(node, response),
            TotalsEvent::Died(node, at) => {
                if let Some(known) = lock(&self.head).sync_states.get_mut(&node) {
                    // The member may have responded since the statement was checked.
                    known.contact.died_at = Some(at).filter(|at| *at >= known.last_contact());
                }
            }
            TotalsEvent::Disconnected(node, None) => {
                _ = lock(&self.head).disconnected_since.remove(&node)
            }
            TotalsEvent::Disconnected(node, Some(since)) => {
                let mut head = lock(&self.head);
                // The member's last response may have reached the log first.
                let known = head
                    .sync_states
                    .get(&node)
                    .filter(|_| self.rules_version() >= rules::MEMBER_CONTACTS);
                let since = known.map_or(since, |known| known.since.max(since));
                if head.disconnected_since.len() < DISCONNECTED_MAX && !head.series.is_empty() {
                    let earliest = head.disconnected_since.entry(node).or_insert(since);
                    *earliest = since.min(*earliest);
                }
            }
        }
    }

    fn set_name(&self, key: Key, name_mask: u16, name: &[u8]) {
        // Requests on a chain also carry names for links that have never paid.
        if self.with_customer(key, |_| ()).is_none() {
            return;
        }

        self.update_customer(&mut lock(&self.head), key, |customer| {
            if let Some(customer) = customer {
                customer.name_mask = Some(name_mask);
                customer.name = name.into();
            }
        });
    }

    /// Gives an unnamed customer the name recorded for another link of its split chain. A
    /// settlement can create a customer, but carries no name.
    pub(crate) fn copy_name(&self, key: Key, links: &[Charge]) {
        let name_of = |key| {
            self.with_customer(key, |customer| Some((customer.name_mask?, customer.name.clone())))?
        };
        if self.with_customer(key, |customer| customer.name_mask) == Some(None)
            && let Some((name_mask, name)) = links.iter().find_map(|link| name_of(link.key))
        {
            self.set_name(key, name_mask, &name);
        }
    }

    fn erase(&self, key: Key) {
        let mut head = lock(&self.head);
        if let Some(erased) = self.update_customer(&mut head, key, Option::take)
            && let Some(series) = head.series.get_mut(&erased.series)
            && self.rules_version() >= rules::SERIES_EDITS
        {
            series.record.erasures = series.record.erasures.wrapping_add(1);
        }
    }

    /// Records `gap`. If `scope` is a single total that does not exist, creates it with no units.
    #[cold]
    pub(crate) fn record_gap(
        &self,
        scope: GapScope,
        gap: Gap,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let gap = self.compatible_gap(gap);
        let mut head = lock(&self.head);
        if self.rules_version() < rules::GAPS {
            return self.record_gap_as_format_5(&mut head, scope.limit, gap, now);
        }

        let current_series = self.series_of(scope.limit);
        let Some((key, window)) = scope.total else {
            if let Some(id) = current_series {
                self.record_gap_in_predecessors(&mut head, id, gap);
            }
            match current_series.and_then(|id| head.series.get_mut(&id)) {
                Some(series) => series.record.gaps.insert(gap),
                None => self.record_gap_in_ended_series(&mut head, None, gap),
            }
            return;
        };

        let Some(series) = self.series_of_total(key, Some(window)).or(current_series) else {
            return self.record_gap_in_ended_series(&mut head, Some(key), gap);
        };
        let name = TotalKey { series, key, window };
        if self.create_total(&mut head, name, gap, now, growth_budget).is_none() {
            return;
        }

        self.update_customer(&mut head, key, |customer| {
            if let Some(customer) = customer {
                customer.record_gap(window, gap);
            }
        });
    }

    /// Records that `share_holders` may admit units on the basis of the log entry at `now`, and
    /// forgets all other holders.
    pub(crate) fn sync_share_holders(&self, share_holders: &[QuotaShareHolder], now: Now) {
        if self.rules_version() < rules::UNFLUSHED_SPANS {
            return;
        }

        let mut head = lock(&self.head);
        // Snapshots store unflushed spans only if there is a series.
        let share_holders = if head.series.is_empty() { &[] } else { share_holders };

        head.unflushed
            .retain(|id, _| share_holders.iter().any(|share_holder| share_holder.id == *id));
        for share_holder in share_holders {
            let unflushed = head.unflushed.entry(share_holder.id).or_default();
            unflushed.record_entry(share_holder.flushed_at, share_holder.lease.0, now);
        }
    }

    /// Records gaps, on each limit that `lost` had a share of, for the units that it may not have
    /// flushed.
    pub(crate) fn record_write_off(
        &self,
        lost: &QuotaShareHolder,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let unflushed = lock(&self.head).unflushed.remove(&lost.id);
        let mut spans: Vec<Span> = unflushed.iter().flat_map(UnflushedSpans::spans).collect();
        if spans.is_empty() {
            // The lease ended under the rules of format 5, or before any limit was retained.
            spans.push(span_around_last_flush(lost, now));
        }

        for span in spans {
            let gap = Gap { cause: GapCause::WriteOff, span };
            for share in lost.shares() {
                self.record_gap(GapScope::all(share.limit), gap, now, growth_budget);
            }
        }
    }

    /// Records a standalone node's crash as a gap in every series, from the last applied command
    /// until `now`.
    pub(crate) fn record_crash(&self, now: UtcTime) {
        record_loss(&mut lock(&self.head), GapCause::Crash, to_epoch_secs(now));
    }

    /// Records that this state replaces a later one. Every series gets a gap from the last applied
    /// command until the state serves again.
    pub(crate) fn record_restore(&self, now: UtcTime) {
        let mut head = lock(&self.head);

        // The old cluster's deferred writes and unflushed units are lost too.
        let disconnected_since = core::mem::take(&mut head.disconnected_since);
        head.sync_states.clear();
        let unflushed = core::mem::take(&mut head.unflushed);
        let admitted_from =
            unflushed.values().flat_map(UnflushedSpans::spans).map(|span| span.from);
        if let Some(since) = disconnected_since.into_values().chain(admitted_from).min() {
            record_loss(&mut head, GapCause::Restore, since);
        }

        record_loss(&mut head, GapCause::Restore, to_epoch_secs(now));
        head.is_restored = !head.series.is_empty();
    }
}

impl TotalsWriter {
    /// Starts tracking new members, and records a gap for each removed member that may have had
    /// deferred writes.
    ///
    /// Membership may have changed at any time since `before`, the time of the previous log entry.
    /// If `before` is 0, `now` is used instead.
    pub(crate) fn sync_members(&self, members: &[u64], before: u32, now: Now) {
        if !self.is_in_use() || self.rules_version() < rules::SYNC_STATES {
            return;
        }
        let mut head = lock(&self.head);
        // Snapshots store sync states only if there is a series.
        if head.series.is_empty() {
            return;
        }

        let now = to_epoch_secs(now.calendar());
        let since = if before == 0 { now } else { before };
        let of_new_member = MemberSyncState::new(since, ServingState::Serving);
        for member in members {
            let sync_state = head.sync_states.entry(*member).or_insert(of_new_member);
            // A clock repair may have moved time backwards.
            sync_state.clamp_to(now);
        }
        while let Some(&node) = head.sync_states.keys().find(|node| !members.contains(node)) {
            record_removal(&mut head, node, now);
        }
    }

    /// Records that the log entry at `now` has command batches from `nodes`.
    pub(crate) fn record_proposers(&self, nodes: &[u64], now: Now) {
        if self.rules_version() < rules::MEMBER_CONTACTS {
            return;
        }
        let mut head = lock(&self.head);
        for node in nodes {
            if let Some(known) = head.sync_states.get_mut(node) {
                known.contact.proposed_at = to_epoch_secs(now.calendar());
            }
        }
    }

    fn set_last_response(&self, node: u64, LastResponse { at, flushed_until }: LastResponse) {
        let mut head = lock(&self.head);
        let Some(known) = head.sync_states.get_mut(&node) else { return };
        let flushed_until = flushed_until.min(at);
        known.since = known.since.max(flushed_until);
        known.contact.responded_at = known.contact.responded_at.max(at);
        known.contact.died_at.take_if(|died_at| *died_at < at);
        if let Some(since) = head.disconnected_since.get_mut(&node) {
            *since = flushed_until.max(*since);
        }
    }

    fn set_sync_state(&self, node: u64, sync_state: MemberSyncState) {
        let mut head = lock(&self.head);
        let Some(known) = head.sync_states.get_mut(&node) else { return };
        // The leader may ask a node to leave just after the node reported that it has left or
        // stopped. The node's report takes precedence.
        if sync_state.serving_state == ServingState::Leaving
            && known.serving_state != ServingState::Serving
        {
            return;
        }

        // Every state but `Leaving` comes from the node itself, which is therefore alive.
        let is_from_leader = sync_state.serving_state == ServingState::Leaving;
        let died_at = known.contact.died_at.filter(|_| is_from_leader);
        *known =
            MemberSyncState { contact: MemberContact { died_at, ..known.contact }, ..sync_state };
        if sync_state.serving_state.has_stopped_serving() {
            head.disconnected_since.remove(&node);
        }
    }
}

impl TotalsWriter {
    /// Records a gap for a correction that has no total to go to, because its limit is no longer
    /// retained.
    #[cold]
    pub(super) fn record_missed_correction(
        &self,
        key: Key,
        amend: Amend,
        missed: TotalsDelta,
        now: Now,
    ) {
        let Some(window) = missed.window.filter(|_| missed.units != 0) else { return };
        let (cause, time) = match amend {
            Amend::Late(admitted) => (GapCause::Uncounted, admitted.calendar),
            _ if self.has_totals(key) => (GapCause::InDoubt, now.calendar()),
            // None of the refunded units were billed.
            _ => return,
        };

        let span = Span::at(to_epoch_secs(time)).clamp_to(window);
        self.record_gap_in_ended_series(&mut lock(&self.head), Some(key), Gap { cause, span });
    }

    /// Records `gap` in the ended series that had the same API and limit name as series `id`, and
    /// were live when the gap began or later.
    pub(super) fn record_gap_in_predecessors(
        &self,
        head: &mut SavedTotals,
        id: SeriesId,
        gap: Gap,
    ) {
        if self.rules_version() < rules::ENDED_SERIES_GAPS {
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

    /// Records a gap whose limit has no series now, in every ended series that the gap may belong
    /// to. `key` is the customer that lacks a total, or `None` for all customers.
    pub(super) fn record_gap_in_ended_series(
        &self,
        head: &mut SavedTotals,
        key: Option<Key>,
        gap: Gap,
    ) {
        if self.rules_version() < rules::ENDED_SERIES_GAPS {
            return;
        }

        let own_series = key.and_then(|key| self.with_customer(key, |customer| customer.series));
        let may_be_too_high = gap.cause.direction() != GapDirection::TooLow;
        for (id, series) in &mut head.series {
            let was_kept_then = has_ended_since(series, gap.span.from);
            let is_in_scope = match own_series {
                // If the limit is retained again, its `NotKept` gap covers only missing units.
                Some(series_id) => series_id == *id && (was_kept_then || may_be_too_high),
                None => was_kept_then,
            };
            if !is_in_scope {
                continue;
            }
            match key {
                Some(_) => series.record.refused.insert(gap),
                None => series.record.gaps.insert(gap),
            }
        }
    }
}

/// Records a gap in every series, between the last applied command and `second`.
pub(super) fn record_loss(head: &mut SavedTotals, cause: GapCause, second: u32) {
    let last_applied_second =
        if head.last_applied_second == 0 { second } else { head.last_applied_second };
    let span = Span::at(last_applied_second).union(Span::at(second));
    for series in head.series.values_mut() {
        series.record.gaps.insert(Gap { cause, span });
    }
}

/// Returns the span within one lease of the holder's last flush. Assumes that calendar time has
/// advanced steadily since that flush.
fn span_around_last_flush(share_holder: &QuotaShareHolder, now: Now) -> Span {
    let lease = share_holder.lease.0;
    let silent_for = now.time.since(share_holder.flushed_at);
    let flushed_nanos = now.calendar().as_nanos().saturating_sub(silent_for.get());
    Span {
        from: to_epoch_secs(UtcTime::from_nanos(flushed_nanos.saturating_sub(lease.get()))),
        to: to_epoch_secs(UtcTime::from_nanos(flushed_nanos).after(lease.min(silent_for))),
    }
}

impl SavedTotals {
    /// Returns the span of the gap that removing `node` at `now` leaves, or `None` if the node has
    /// no deferred writes. The gap ends early if the node's process died at `died_at`.
    pub fn removal_span(&self, node: u64, died_at: Option<u32>, now: u32) -> Option<Span> {
        let known = self.sync_states.get(&node);
        let serving_since = known
            .filter(|known| !known.serving_state.has_stopped_serving())
            .map(|known| known.since);
        let disconnected_since = self.disconnected_since.get(&node).copied();
        let from = serving_since.into_iter().chain(disconnected_since).min()?.min(now);

        let contact = known.map(|known| known.contact).unwrap_or_default();
        let to = match died_at {
            Some(died_at) => died_at.max(contact.proposed_at).saturating_add(DEATH_MARGIN_SECS),
            None => now.saturating_add(REMOVAL_NOTIFIED_WITHIN_SECS),
        };
        Some(Span { from, to: to.max(from) })
    }
}

/// Forgets `node`. If it may have had deferred writes, records a gap in every series that was live
/// during that time.
fn record_removal(head: &mut SavedTotals, node: u64, now: u32) {
    let died_at = head.sync_states.get(&node).and_then(|known| known.contact.died_at);
    let span = head.removal_span(node, died_at, now);
    head.sync_states.remove(&node);
    head.disconnected_since.remove(&node);
    let Some(span) = span else { return };

    for series in head.series.values_mut() {
        if series.ended_at.is_none_or(|ended_at| ended_at >= span.from) {
            series.record.gaps.insert(Gap { cause: GapCause::NodeLost, span });
        }
    }
}

pub(super) fn has_ended_since(series: &Series, second: u32) -> bool {
    series.ended_at.is_some_and(|ended_at| ended_at >= second)
}
