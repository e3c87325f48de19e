//! Tells the log and the console that this node [answers by itself](crate::check::FallbackDecider).
//!
//! The log here is the node's text output, not the log of a cluster.

use tollkeeper_engine::local::LocalStats;

use crate::OutcomeCounts;

/// The log has one line in this many seconds.
const LOG_INTERVAL_SECONDS: u64 = 10;

/// The console tells of a local answer for this many seconds.
const RECENT_SECONDS: u64 = 60;

/// What the log and the console say.
pub const LOCAL_FALLBACK_MESSAGE: &str = "checks get local answers, so a limit may admit more than its \
                                 quota: look for a lost majority, distant nodes, a slow disk or \
                                 a full table";

/// What the log and the console have said about local answers. Times are seconds of uptime.
#[derive(Default)]
pub(super) struct FallbackMonitor {
    seen: OutcomeCounts,
    recent_until: u64,
    logged: OutcomeCounts,
    suppressed_until: u64,
}

impl FallbackMonitor {
    /// Notes the counts. If a line is due in the log, returns the allows and denials since the last
    /// one.
    pub(super) fn update(&mut self, stats: &LocalStats, now: u64) -> Option<OutcomeCounts> {
        let counts = OutcomeCounts { allowed: stats.allowed, denied: stats.denied, undecided: 0 };
        if core::mem::replace(&mut self.seen, counts) != counts {
            self.recent_until = now + RECENT_SECONDS;
        }

        if counts == self.logged || now < self.suppressed_until {
            return None;
        }

        self.suppressed_until = now + LOG_INTERVAL_SECONDS;
        let before = core::mem::replace(&mut self.logged, counts);
        Some(counts.since(before))
    }

    /// Whether the console should still show that this node has answered by itself.
    pub(super) fn is_recent(&self, now: u64) -> bool {
        now < self.recent_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_has_every_answer_in_few_lines_and_the_console_forgets() {
        let (mut answers, mut lines) = (FallbackMonitor::default(), Vec::new());
        for now in 0..200_u64 {
            let seconds = now.clamp(4, 19) - 4;
            let stats =
                LocalStats { allowed: 100 * seconds, denied: seconds, ..Default::default() };
            lines.extend(answers.update(&stats, now).map(|new| (now, [new.allowed, new.denied])));
            assert_eq!(answers.is_recent(now), (5..79).contains(&now), "{now}");
        }
        assert_eq!(lines, [(5, [100, 1]), (15, [1000, 10]), (25, [400, 4])]);
    }
}
