//! Reports in the server log and the console that this node uses [local
//! fallback](crate::check::FallbackDecider). Times are seconds of uptime.

use tollkeeper_engine::local::LocalStats;

use crate::OutcomeCounts;

const LOG_INTERVAL_SECONDS: u64 = 10;

/// How long the alarm lasts after the last local decision.
const RECENT_SECONDS: u64 = 60;

/// The text of the alarm and the log line.
pub const LOCAL_FALLBACK_MESSAGE: &str = "checks are decided by local fallback, so a limit may \
    admit more than its quota: look for quorum loss, high latency between nodes, a slow disk or \
    a full counter table";

#[derive(Default)]
pub(super) struct FallbackMonitor {
    seen: OutcomeCounts,
    recent_until: u64,
    logged: OutcomeCounts,
    suppressed_until: u64,
}

impl FallbackMonitor {
    /// Returns the local decisions since the last log line, if a new line is due.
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
