//! Determines the gap that removing a member leaves, and ends the gap at a stated time of death.
//!
//! The cluster cannot tell a dead member from a partitioned one that still serves requests, so a
//! silent member's gap lasts until its removal. An operator who knows when the process died can
//! state that time. The leader checks the statement against what the cluster has observed, and
//! replicates it before the removal, whose entry then records the shorter gap.

use tollkeeper_engine::billing::totals::{
    GapCause, Span, TotalsEvent, from_epoch_secs, to_epoch_secs,
};
use tollkeeper_engine::time::{Nanos, Now, SECOND, UtcTime};
use tollkeeper_policy::format_time;

use crate::{Consensus, Core};

use super::absence_detector::AbsenceDetector;

/// How far a time of death may be ahead of the cluster's wall time. The gap's margin covers this.
const CLOCK_SKEW_MAX: Nanos = Nanos::from_secs(1);

/// The reason that a time of death was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeOfDeathError {
    #[error("node {0} is running; omit the time of death to remove it without a gap")]
    Running(u64),
    #[error(
        "the time of death {} is in the future: the cluster's time is {}",
        format_time(*.died_at),
        format_time(*.now)
    )]
    InFuture { died_at: UtcTime, now: UtcTime },
    #[error(
        "node {node} cannot have died at {}, because its last contact with the cluster was at {}",
        format_time(*.died_at),
        format_time(*.last_contact)
    )]
    BeforeLastContact { node: u64, died_at: UtcTime, last_contact: UtcTime },
    #[error("the time of death was not recorded, and node {0} is still a member; try again")]
    NotRecorded(u64),
    #[error(
        "an earlier time of death was not withdrawn, and node {0} is still a member; try again"
    )]
    NotWithdrawn(u64),
}

/// A handle for the billing side of one member's removal. Use it on the leader.
#[derive(Clone, Copy)]
pub struct Removal<'a> {
    pub(in crate::check) core: &'a Core,
    pub(in crate::check) detector: AbsenceDetector<'a>,
    pub(in crate::check) node: u64,
}

impl Removal<'_> {
    /// Returns the gap that the removal would leave, assuming that a running member flushes its
    /// deferred writes first.
    ///
    /// # Errors
    ///
    /// Fails if `died_at` is refused.
    pub fn check(self, died_at: Option<UtcTime>) -> Result<Option<Span>, TimeOfDeathError> {
        let Some(log) = self.core.log() else { return Ok(None) };
        let second = died_at.map(|died_at| self.check_death(log, died_at)).transpose()?;
        Ok(self.span(second).filter(|_| !self.is_running(log)))
    }

    /// Replicates that the member's process died at `died_at`.
    ///
    /// # Errors
    ///
    /// Fails if `died_at` is refused, or if the log did not record it.
    pub async fn record_death(self, died_at: UtcTime) -> Result<(), TimeOfDeathError> {
        let Some(log) = self.core.log() else { return Ok(()) };
        let second = self.check_death(log, died_at)?;
        let member_sync = self.detector.member_sync;
        // Without a sync state, no limit keeps totals.
        let Some(known) = member_sync.state_of(self.node) else { return Ok(()) };

        let response = self.detector.unrecorded_response(log, self.node, &known);
        let mut events =
            Vec::from_iter(response.map(|response| TotalsEvent::LastResponse(self.node, response)));
        events.push(TotalsEvent::Died(self.node, second));
        let is_recorded = member_sync.commit_events(log, &events).await
            && member_sync.state_of(self.node).is_none_or(|known| known.contact.died_at.is_some());
        if is_recorded {
            return Ok(());
        }
        // A peer may have recorded a later contact meanwhile.
        self.check_death(log, died_at)?;
        Err(TimeOfDeathError::NotRecorded(self.node))
    }

    /// Withdraws the time of death that a failed removal has recorded, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if the log did not record the withdrawal.
    pub async fn withdraw_death(self) -> Result<(), TimeOfDeathError> {
        let Some(log) = self.core.log() else { return Ok(()) };
        if self.recorded_death().is_some() {
            self.detector.member_sync.commit_events(log, &[TotalsEvent::Died(self.node, 0)]).await;
        }
        match self.recorded_death() {
            Some(_) => Err(TimeOfDeathError::NotWithdrawn(self.node)),
            None => Ok(()),
        }
    }

    /// Returns the gap that removing the member now would leave.
    pub fn expected_gap(self) -> Option<Span> {
        self.span(self.recorded_death())
    }

    /// Waits until the gap of a completed removal is recorded, and returns the gap as the totals
    /// list it, merged with any adjacent gap. Returns `expected` if the log does not respond.
    pub async fn recorded_gap(self, expected: Span) -> Span {
        let Some(log) = self.core.log() else { return expected };
        // The first entry after the membership change records the gap.
        self.detector.member_sync.commit_events(log, &[]).await;

        let head = self.core.state.totals().lock_head();
        let gaps = head.series.values().flat_map(|series| series.record.gaps.all());
        let spans = gaps.filter(|gap| gap.cause == GapCause::NodeLost).map(|gap| gap.span);
        let overlapping = spans.filter(|span| span.from <= expected.to && expected.from <= span.to);
        overlapping.reduce(Span::union).unwrap_or(expected)
    }

    fn recorded_death(self) -> Option<u32> {
        self.detector.member_sync.state_of(self.node)?.contact.died_at
    }

    fn span(self, died_at: Option<u32>) -> Option<Span> {
        let totals = self.core.state.totals();
        if !totals.is_in_use() {
            return None;
        }

        let now = to_epoch_secs(self.core.now().calendar());
        totals.lock_head().removal_span(self.node, died_at, now)
    }

    fn is_running(self, log: &dyn Consensus) -> bool {
        log.connectivity().get(&self.node) == Some(&true) && log.incarnation_of(self.node).is_some()
    }

    /// Validates `died_at`, and returns the second of calendar time at which the gap may end.
    fn check_death(self, log: &dyn Consensus, died_at: UtcTime) -> Result<u32, TimeOfDeathError> {
        let node = self.node;
        if self.is_running(log) {
            return Err(TimeOfDeathError::Running(node));
        }

        // Cluster time lags for a while after all nodes were down, and a gap that ended at that
        // time would be too short.
        let now = self.core.now();
        if died_at > now.utc.after(CLOCK_SKEW_MAX) {
            return Err(TimeOfDeathError::InFuture { died_at, now: now.utc });
        }

        // The operator reads a system clock, and the cluster's wall time can differ from that. This
        // machine's clock may also be the wrong one, so use whichever makes the gap longer.
        let ahead = now.utc - log.system_clock();
        let utc = died_at.after(ahead).min(now.utc);
        let second = to_epoch_secs(Now { utc, ..now }.calendar());

        let known = self.detector.member_sync.state_of(node);
        let in_log = known.map(|known| known.last_contact());
        let observed = log.last_response(node).map(|response| response.at);
        let observed = observed.filter(|at| *at <= to_epoch_secs(now.calendar()));
        match in_log.max(observed) {
            Some(last_contact) if second < last_contact => {
                // Convert to the earliest whole second that would be accepted.
                let earliest = from_epoch_secs(last_contact).as_nanos().saturating_sub(ahead.get());
                let last_contact = UtcTime::from_nanos(earliest.next_multiple_of(SECOND));
                Err(TimeOfDeathError::BeforeLastContact { node, died_at, last_contact })
            }
            _ => Ok(second),
        }
    }
}
