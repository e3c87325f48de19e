//! Keeps a [`Standing`] for each member of a cluster, and leaves a gap when one is removed that may
//! owe the log something. No way of removing a node avoids this, because applying the log does it.
//!
//! For example, a node is cut off at 10:00, answers by itself, and is removed at 10:30. What it has
//! admitted is never billed, so the totals of all customers get a [`Gap`] that covers that time.

use crate::time::Now;
use crate::totals::{Cause, Duty, Gap, SavedTotals, Span, Standing, seconds_of};

use super::{Totals, lock};

/// A node that can reach the leader hears of its removal within this many seconds.
const TOLD_WITHIN_SECS: u32 = 5;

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

    pub(super) fn set_standing(&self, node: u64, standing: Standing) {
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
