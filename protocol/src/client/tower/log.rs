//! Throttles warnings, so that an outage does not log a line for every request.
//!
//! The first warning of each kind is logged immediately. Further ones are summarized in one line
//! every 10 seconds, with a count. This module does no I/O.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use tokio::time::Instant;

/// The minimum time between two lines for the same kind of warning.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub(super) enum Warning {
    NoDecision,
    FailedOpen,
    RefusedSetup,
    BadRequest,
    Function,
    Header,
    Secrets,
    Permit,
    Settlement,
    /// Must remain the last variant, because it determines the size of `WarningThrottle::kinds`.
    Report,
}

/// The warnings that are resolved once a request gets a decision.
const OUTAGE_WARNINGS: [Warning; 3] =
    [Warning::NoDecision, Warning::FailedOpen, Warning::RefusedSetup];

#[derive(Default)]
pub(super) struct WarningThrottle {
    kinds: [WarningState; Warning::Report as usize + 1],
}

#[derive(Default)]
struct WarningState {
    written_at: Option<Instant>,
    /// Occurrences since the last line.
    count: u64,
    /// The text of the most recent occurrence.
    text: String,
    /// Whether a line has been logged since the last recovery.
    is_active: bool,
}

impl WarningState {
    fn take_line(&mut self, now: Instant) -> Option<String> {
        if self.count == 0 || self.written_at.is_some_and(|at| now < at + LINE_INTERVAL) {
            return None;
        }

        // The text may quote a caller's input, so prevent log injection.
        let text = self.text.replace(char::is_control, "\u{fffd}");
        let line = match core::mem::take(&mut self.count) {
            1 => format!("tollkeeper: {text}"),
            count => format!("tollkeeper: {text} ({count} times since the last such line)"),
        };
        self.written_at = Some(now);
        self.is_active = true;
        Some(line)
    }
}

impl WarningThrottle {
    /// Records a warning, and returns a line to log if one is due.
    pub(super) fn warn(&mut self, kind: Warning, text: String, now: Instant) -> Option<String> {
        let warning_state = &mut self.kinds[kind as usize];
        warning_state.count += 1;
        warning_state.text = text;
        warning_state.take_line(now)
    }

    /// Returns the lines for suppressed warnings that are now due.
    pub(super) fn drain_due(&mut self, now: Instant) -> Vec<String> {
        let mut lines = Vec::new();
        for warning_state in &mut self.kinds {
            // A delayed summary does not mean that the outage is still going on.
            let was_active = warning_state.is_active;
            lines.extend(warning_state.take_line(now));
            warning_state.is_active = was_active;
        }
        lines
    }

    /// Lets the first warning of a new outage bypass the throttle.
    pub(super) fn begin_outage(&mut self) {
        let warning_state = &mut self.kinds[Warning::NoDecision as usize];
        warning_state.written_at.take_if(|_| !warning_state.is_active);
    }

    /// Returns a recovery message if an outage was logged.
    pub(super) fn end_outage(&mut self) -> Option<String> {
        if !OUTAGE_WARNINGS.iter().any(|&kind| self.kinds[kind as usize].is_active) {
            return None;
        }

        let mut count = 0;
        for kind in OUTAGE_WARNINGS {
            let warning_state = &mut self.kinds[kind as usize];
            count += core::mem::take(&mut warning_state.count);
            warning_state.is_active = false;
        }
        Some(format!("tollkeeper: decisions are back ({count} more requests had none)"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_has_one_line_in_ten_seconds_and_no_count_is_lost() {
        let (mut warning_throttle, now) = (WarningThrottle::default(), Instant::now());
        let mut warn = |kind, text: &str| warning_throttle.warn(kind, text.into(), now);
        assert_eq!(warn(Warning::NoDecision, "a\nb").unwrap(), "tollkeeper: a\u{fffd}b");
        assert_eq!([warn(Warning::NoDecision, "c"), warn(Warning::NoDecision, "d")], [None, None]);
        assert_eq!(warn(Warning::Report, "e").unwrap(), "tollkeeper: e");
        assert!(warning_throttle.drain_due(now + LINE_INTERVAL / 2).is_empty());
        let now = now + LINE_INTERVAL;
        assert_eq!(
            warning_throttle.drain_due(now),
            ["tollkeeper: d (2 times since the last such line)"]
        );
        assert_eq!(warning_throttle.warn(Warning::NoDecision, "f".into(), now), None);
        let back = "tollkeeper: decisions are back (1 more requests had none)";
        assert_eq!(
            [warning_throttle.end_outage(), warning_throttle.end_outage()],
            [Some(back.into()), None]
        );
        warning_throttle.begin_outage();
        assert_eq!(
            warning_throttle.warn(Warning::NoDecision, "g".into(), now).unwrap(),
            "tollkeeper: g"
        );
    }
}
