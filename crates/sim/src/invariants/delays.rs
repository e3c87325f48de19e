//! Invariant: delayed requests start no faster than their limit allows, and in order of arrival.

use tollkeeper_engine::decision::Decision;

use super::super::history::RequestedCharges;
use super::super::limits::{Limit, QUEUES};
use super::over_admission::check_intervals;

/// How far a delay may differ in true time, because of clock error.
const DRIFT_PER_MILLE: u64 = 2;

struct DelayedCheck {
    /// Which of `QUEUES` the check charged.
    queues: [bool; 2],
    called_at: u64,
    replied_at: u64,
    delay: u64,
    /// The cluster time at which the delay ends.
    starts_at: u64,
}

#[derive(Default)]
pub(in super::super) struct Delays(Vec<DelayedCheck>);

impl Delays {
    pub(in super::super) fn record_allowed(
        &mut self,
        requested: &RequestedCharges,
        decision: &Decision,
        (called_at, replied_at): (u64, u64),
    ) {
        let (queues, delay) =
            (QUEUES.map(|queue| requested.cost_of(queue) > 0), decision.delay.get());
        let starts_at = decision.now.time.as_nanos() + delay;
        if queues.contains(&true) {
            self.0.push(DelayedCheck { queues, called_at, replied_at, delay, starts_at });
        }
    }

    pub(in super::super) fn check(&self) -> Result<(), String> {
        for (index, queue) in QUEUES.into_iter().enumerate() {
            let starts = self.0.iter().filter(|delayed| delayed.queues[index]).map(|delayed| {
                let drift = delayed.delay * DRIFT_PER_MILLE / 1000;
                (
                    delayed.called_at + delayed.delay - drift,
                    delayed.replied_at + delayed.delay + drift,
                    1,
                )
            });
            check_intervals(&queue, Limit::bound(queue).unwrap(), starts.collect())?;
        }
        for later in &self.0 {
            let is_earlier = |candidate: &&DelayedCheck| {
                candidate.queues == later.queues && candidate.replied_at < later.called_at
            };
            if let Some(earlier) = self
                .0
                .iter()
                .filter(is_earlier)
                .find(|candidate| candidate.starts_at > later.starts_at)
            {
                let (first, second) = (earlier.called_at, later.called_at);
                return Err(format!("the request of {second} ns starts before that of {first} ns"));
            }
        }
        Ok(())
    }
}
