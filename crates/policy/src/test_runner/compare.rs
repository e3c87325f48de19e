//! Compares the results of a test step with its expectations.
//!
//! Each expected value is one *assertion*, so a step with `expect = "deny"` and `status = 429` has
//! two. An assertion either counts as passed, or adds a [`TestFailure`] to the test's outcome.

use tollkeeper_engine::decision::Verdict;

use crate::compiled_test::{Expected, ReservationStep, TestStep};
use crate::runtime::handle::Handle;
use crate::runtime::render::RenderedReply;

use super::report::{TestFailure, TestOutcome};
use super::reservations::NamedReservations;

/// A recorder of one step's passed and failed assertions.
pub(super) struct StepChecker<'a> {
    pub(super) step: &'a TestStep,
    /// Counts from 1.
    pub(super) repetition: u64,
    pub(super) outcome: &'a mut TestOutcome,
}

impl StepChecker<'_> {
    pub(super) fn check_reply(&mut self, handle: &Handle, rendered: &RenderedReply) {
        if let Some(expected) = self.step.status {
            self.check_value("status", &rendered.status().to_string(), &expected.to_string());
        }
        for (index, expected) in &self.step.headers {
            let found = rendered.header(*index);
            let name = handle.header_names().nth(*index).unwrap_or_default();
            self.check_value(name, &display_value(found), &display_value(expected.as_deref()));
        }
        if let Some(expected) = &self.step.body {
            self.check_value(
                "body",
                &display_value(rendered.body()),
                &display_value(expected.as_deref()),
            );
        }
    }

    pub(super) fn check_granted(&mut self, handle: &Handle, reservations: &NamedReservations) {
        let Some(ReservationStep { name, granted, .. }) = &self.step.reservation else { return };
        for (meter, expected) in handle.meters().iter().zip(granted) {
            if let Some(expected) = expected {
                let found = reservations.granted(name, meter).to_string();
                self.check_value(&format!("granted {meter}"), &found, &expected.to_string());
            }
        }
    }

    pub(super) fn check_value(&mut self, field: &str, found: &str, expected: &str) {
        if found == expected {
            self.outcome.passed += 1;
        } else {
            self.fail(field, found.to_owned(), expected.to_owned());
        }
    }

    pub(super) fn fail(&mut self, field: &str, actual: String, expected: String) {
        self.outcome.failures.push(TestFailure {
            line: self.step.line,
            send: self.step.description.clone(),
            repetition: (self.repetition, self.step.times),
            field: field.to_owned(),
            actual,
            expected,
        });
    }
}

fn display_value(value: Option<&str>) -> String {
    value.map_or_else(|| "(none)".to_owned(), |value| format!("{value:?}"))
}

/// A decision in the terms of a step's `expect`.
pub(super) struct ActualDecision<'a> {
    pub(super) verdict: Verdict,
    pub(super) bypassed: bool,
    /// The name of the binding limit or the code of the rule. Empty if there is neither.
    pub(super) limit: &'a str,
    pub(super) window: &'a str,
    /// The description of an unusable attribute that caused the denial.
    pub(super) request_error: Option<String>,
    /// The limits in fallback chains that paid.
    pub(super) payers: Vec<&'a str>,
}

impl core::fmt::Display for ActualDecision<'_> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        if let Some(reason) = &self.request_error {
            return write!(f, "deny: {reason}");
        }
        match (self.verdict, (self.limit, self.window)) {
            (Verdict::Allow, _) if self.bypassed => f.write_str("bypass"),
            (Verdict::Allow, _) if self.payers.is_empty() => f.write_str("allow"),
            (Verdict::Allow, _) => write!(f, "allow {}", self.payers.join(", ")),
            (Verdict::Deny, ("", "")) => f.write_str("deny"),
            (Verdict::Deny, (name, "")) => write!(f, "deny {name}"),
            (Verdict::Deny, (name, window)) => write!(f, "deny {name}.{window}"),
        }
    }
}

impl Expected {
    pub(super) fn matches(&self, found: &ActualDecision<'_>) -> bool {
        match (self, found.verdict) {
            (Self::Bypass, Verdict::Allow) => found.bypassed,
            (Self::PaidBy(name), Verdict::Allow) => found.payers.contains(&name.as_str()),
            (Self::Allow, Verdict::Allow) | (Self::Deny(None), Verdict::Deny) => true,
            (Self::Deny(Some(name)), Verdict::Deny) => {
                name == found.limit || name.split_once('.') == Some((found.limit, found.window))
            }
            _ => false,
        }
    }
}

impl TestStep {
    /// Formats the expected decision for a failure message.
    pub(super) fn expected(&self) -> String {
        match &self.expect {
            None => "a decision".to_owned(),
            Some(Expected::Allow) => "allow".to_owned(),
            Some(Expected::PaidBy(name)) => format!("allow {name}"),
            Some(Expected::Bypass) => "bypass".to_owned(),
            Some(Expected::Deny(None)) => "deny".to_owned(),
            Some(Expected::Deny(Some(name))) => format!("deny {name}"),
        }
    }
}
