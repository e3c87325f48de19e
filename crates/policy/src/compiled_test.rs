//! The compiled form of a policy's `[[test]]` tables, which `test_runner` executes.

use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::time::{Nanos, UtcTime};

use crate::runtime::identities::Identities;
use crate::text::document::ReservationOp;

/// One `[[test]]` of a policy.
#[derive(Clone, Debug)]
pub struct Test {
    pub(crate) name: Option<String>,
    pub(crate) source: String,
    pub(crate) line: usize,
    pub(crate) api: String,
    pub(crate) start: UtcTime,
    pub(crate) identities: Identities,
    pub(crate) steps: Vec<TestStep>,
}

impl Test {
    /// Its name, if it has one.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// The API that it tests.
    pub fn api(&self) -> &str {
        &self.api
    }

    /// The line on which it begins, from 1.
    pub fn line(&self) -> usize {
        self.line
    }

    /// Passes the request of each step that sends one to `take`.
    #[cfg(test)]
    pub(crate) fn for_each_check(
        &self,
        visit: &mut dyn FnMut(&crate::Request<'_>, &crate::Context<'_>),
    ) {
        let context = crate::Context { identities: Some(&self.identities), ..Default::default() };
        for step in self.steps.iter().filter(|step| matches!(step.action, StepAction::Send { .. }))
        {
            let values: Vec<_> = step.values.iter().map(Option::as_deref).collect();
            visit(&crate::Request { values: &values, costs: &step.costs }, &context);
        }
    }

    /// The number of requests that it sends.
    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub(crate) fn requests(&self) -> u64 {
        self.steps.iter().map(|step| step.times).sum()
    }
}

/// One step: a request that is sent one or more times, or a change of what an earlier one charged.
#[derive(Clone, Debug)]
pub(crate) struct TestStep {
    pub(crate) line: usize,
    pub(crate) at: Nanos,
    pub(crate) action: StepAction,
    pub(crate) reservation: Option<ReservationStep>,
    /// The step in a few words, for reports.
    pub(crate) description: String,
    pub(crate) values: Vec<Option<Vec<u8>>>,
    pub(crate) costs: Vec<u64>,
    pub(crate) times: u64,
    pub(crate) expect: Option<Expected>,
    pub(crate) status: Option<u16>,
    /// Expected values, by the header's index in the handle. `None`: the header must be missing.
    pub(crate) headers: Vec<(usize, Option<String>)>,
    /// Units that limits must have left, by the name of a limit or of one of its windows.
    pub(crate) remaining: Vec<(String, u64)>,
    /// The inner `None`: there must be no body.
    pub(crate) body: Option<Option<String>>,
    /// The expected [delay](tollkeeper_engine::delay) of the request, in whole milliseconds.
    pub(crate) delay: Option<Nanos>,
}

/// What a step does with a reservation. Amounts are by the index of the meter.
#[derive(Clone, Debug)]
pub(crate) struct ReservationStep {
    pub(crate) verb: ReservationOp,
    pub(crate) name: String,
    pub(crate) costs: Vec<Option<u64>>,
    pub(crate) at_least: Vec<Option<u64>>,
    pub(crate) granted: Vec<Option<u64>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StepAction {
    /// Sends the request. The permit that it gets has this name in later steps.
    Send { permit: Option<String> },
    /// Reports the request as answered.
    Report,
    /// Prolongs, settles or cancels a reservation.
    FollowUp,
    /// Releases the permit with this name.
    Release(String),
    /// Changes the counter that the request has in a limit, or in one of its windows.
    Adjust(AdjustStep),
    /// Gives credits to the customer of the request.
    Grant(GrantStep),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AdjustStep {
    pub(crate) limit: String,
    pub(crate) amend: Amend,
    /// Whether later links of the limit's split chain stay as they are.
    pub(crate) is_single_limit: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GrantStep {
    /// The index of the prepaid limit in the handle.
    pub(crate) limit: usize,
    pub(crate) amount: u64,
    /// Counted from the start of the test.
    pub(crate) expires: Option<Nanos>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    Allow,
    /// Allowed, and this link of a chain has paid.
    PaidBy(String),
    /// Denied by anything, by a limit or rule, or by one window of a limit.
    Deny(Option<String>),
    /// Allowed by a rule.
    Bypass,
}
