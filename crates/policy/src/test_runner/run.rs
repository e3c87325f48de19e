//! Runs a policy's tests step by step, on a simulated clock.
//!
//! The step `{ at = "1s", send = "GET /", times = 3, expect = "allow" }` sets the clock to one
//! second after the start, sends three requests through the engine, and checks each decision. The
//! status, headers and body are checked only for the last request.

use std::collections::HashMap;

use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now, Timestamp};

use crate::compiled::Policy;
use crate::compiled_test::{StepAction, Test, TestStep};
use crate::runtime::charge::Context;
use crate::runtime::handle::Handle;
use crate::runtime::limit::strip_window;
use crate::runtime::render::Requester;
use crate::runtime::request::Request;
use crate::runtime::resolved::{ResolveError, Resolved};
use crate::text::keywords::RuleEffect;

use super::compare::{ActualDecision, StepChecker};
use super::grants::TestGrants;
use super::report::{TestOutcome, TestReport};
use super::requests::{Buffers, DecidedRequest, StepContext};
use super::reservations::NamedReservations;

/// The maximum number of counters in one test's table.
const KEYS_MAX: u64 = 1 << 20;

/// The table is private to the test, so the seed does not need to be secret.
const SEED: Seed = Seed::new([0; 16]);

impl Policy {
    /// Runs each test on a fresh state. A test stops after its first failing step.
    pub fn run_tests(&self) -> TestReport {
        TestReport { tests: self.tests().iter().map(|test| self.run_test(test)).collect() }
    }

    fn run_test(&self, test: &Test) -> TestOutcome {
        let mut outcome = TestOutcome {
            name: test.name.clone().unwrap_or_else(|| test.api.clone()),
            source: test.source.clone(),
            line: test.line,
            passed: 0,
            failures: Vec::new(),
        };
        let Some(handle) = self.find_handle(&test.api, None) else { return outcome };

        let state = State::new(KEYS_MAX, &SEED);
        for limit in self.limits() {
            if let Some(keys_max) = limit.keys_max {
                state.table().set_limit_cap(limit.id, keys_max);
            }
        }
        handle.configure_payment_totals(&state, test.start);

        let mut run = TestRun {
            handle,
            state: &state,
            buffers: Buffers::default(),
            permits: HashMap::new(),
            reservations: NamedReservations::default(),
            grants: TestGrants::new(&state, test.start),
        };
        for step in &test.steps {
            run.run_step(step, test, &mut outcome);
            if !outcome.failures.is_empty() {
                break;
            }
        }
        outcome
    }
}

struct TestRun<'a> {
    handle: &'a Handle,
    state: &'a State,
    buffers: Buffers,
    permits: HashMap<String, PermitId>,
    reservations: NamedReservations,
    grants: TestGrants<'a>,
}

impl TestRun<'_> {
    fn run_step(&mut self, step: &TestStep, test: &Test, outcome: &mut TestOutcome) {
        let utc = test.start.after(step.at);
        let now = Now::new(Timestamp::from_nanos(step.at.get()), utc);
        let context = Context { identities: Some(&test.identities), ..Context::at(utc) };
        let at = StepContext { state: self.state, context: &context, now };
        let values: Vec<Option<&[u8]>> = step.values.iter().map(Option::as_deref).collect();
        let request = Request { values: &values, costs: &step.costs };

        while self.state.reservations().is_due(now.time) {
            self.state.expire(&mut DecisionClock::at(now));
        }

        let mut step_checker = StepChecker { step, repetition: 1, outcome };
        match &step.action {
            StepAction::Send { permit } => {
                self.send(&request, permit.as_ref(), test, &at, step_checker)
            }
            StepAction::FollowUp => self.follow_up(now, step_checker),
            StepAction::Report => self.report(&request, &at, step_checker),
            StepAction::Release(name) => self.release(name, now, step_checker),
            StepAction::Grant(grant) => {
                let limit = &self.handle.limits()[grant.limit];
                let key = self.handle.key_by_attributes(limit, &request, &context);
                if let Err(error) = self.grants.apply(grant, limit, key, utc) {
                    step_checker.fail("grant", error.to_string(), "a new grant".to_owned());
                }
            }
            StepAction::Adjust(adjustment) => {
                let adjusted = self.buffers.adjust(self.handle, &request, &at, adjustment);
                if let Err(error) = adjusted {
                    step_checker.fail(
                        "adjustment",
                        error.to_string(),
                        "an adjusted counter".to_owned(),
                    );
                }
            }
        }
    }

    fn follow_up(&mut self, now: Now, mut step_checker: StepChecker<'_>) {
        let Some(step) = &step_checker.step.reservation else { return };
        match self.reservations.follow_up(step, self.handle, self.state, now) {
            Ok(_) => step_checker.check_granted(self.handle, &self.reservations),
            Err(error) => step_checker.fail(
                "reservation",
                error.to_string(),
                "an open reservation".to_owned(),
            ),
        }
    }

    fn report(
        &mut self,
        request: &Request<'_>,
        at: &StepContext<'_>,
        mut step_checker: StepChecker<'_>,
    ) {
        for _ in 0..step_checker.step.times {
            if let Err(error) = self.buffers.report(self.handle, request, at) {
                let expected = "a report that can be counted".to_owned();
                return step_checker.fail("report", error.to_string(), expected);
            }
        }
    }

    fn release(&self, name: &str, now: Now, mut step_checker: StepChecker<'_>) {
        let released = self.permits.get(name).map(|permit| {
            let command = Command::Release(*permit);
            self.state.apply_at(command, Operands::default(), now, &mut CommandDetails::default())
        });
        if released.is_none_or(|outcome| outcome == Outcome::Released(0)) {
            step_checker.fail("permit", "nothing held".to_owned(), "a permit".to_owned());
        }
    }

    fn send(
        &mut self,
        request: &Request<'_>,
        permit_name: Option<&String>,
        test: &Test,
        at: &StepContext<'_>,
        mut step_checker: StepChecker<'_>,
    ) {
        let step = step_checker.step;
        for repetition in 1..=step.times {
            step_checker.repetition = repetition;
            let reserves = step.reservation.as_ref().zip(Some(&mut self.reservations));
            let sent = match self.buffers.decide(self.handle, request, reserves, at) {
                Ok(sent) => sent,
                Err(error) => {
                    return step_checker.fail("decision", error.to_string(), step.expected());
                }
            };

            if let Some(name) = permit_name {
                match sent.decision.permit {
                    Some(permit) => drop(self.permits.insert(name.clone(), permit.id)),
                    None => {
                        let expected = format!("a permit named {name}");
                        return step_checker.fail("permit", "none".to_owned(), expected);
                    }
                }
            }

            if let Some(expected) = &step.expect {
                let found = self.actual_decision(&sent);
                if expected.matches(&found) {
                    step_checker.outcome.passed += 1;
                } else {
                    return step_checker.fail("decision", found.to_string(), step.expected());
                }
            }

            if repetition == step.times {
                let requester = Requester { request, identities: &test.identities };
                self.buffers.render(self.handle, requester, &sent);
                self.check_last_reply(&sent, &mut step_checker);
            }
        }
    }

    fn check_last_reply(&self, sent: &DecidedRequest, step_checker: &mut StepChecker<'_>) {
        let step = step_checker.step;
        step_checker.check_granted(self.handle, &self.reservations);
        step_checker.check_reply(self.handle, &self.buffers.rendered);

        if let Some(expected) = step.delay {
            let millis = |span: Nanos| format!("{}ms", span.get().div_ceil(1_000_000));
            step_checker.check_value("delay", &millis(sent.decision.delay), &millis(expected));
        }

        for (limit, expected) in &step.remaining {
            let found = self.buffers.remaining(self.handle, limit);
            let found = found.map_or("(none)".to_owned(), |found| found.to_string());
            let field = format!("remaining of {}", strip_window(limit));
            step_checker.check_value(&field, &found, &expected.to_string());
        }
    }

    fn actual_decision(&self, sent: &DecidedRequest) -> ActualDecision<'_> {
        let DecidedRequest { resolved, decision } = sent;
        let verdict = decision.verdict;
        if let Ok(Resolved { rule: Some(rule), .. }) = resolved {
            let rule = self.handle.rules().get(usize::from(*rule));
            let bypassed = rule.is_some_and(|rule| rule.effect == RuleEffect::Bypass);
            let code = rule.map_or("", |rule| &*rule.code);
            return ActualDecision {
                verdict,
                bypassed,
                limit: code,
                window: "",
                request_error: None,
                payers: Vec::new(),
            };
        }

        let limit = match resolved {
            Err(ResolveError::BadAttribute { limit, .. }) => *limit,
            _ => decision.binding.and_then(|position| self.buffers.limits.get(position)).copied(),
        };
        let limit = limit.map(|index| &self.handle.limits()[usize::from(index)]);
        ActualDecision {
            verdict,
            bypassed: false,
            limit: limit.map_or("", |limit| &limit.name),
            window: limit.map_or("", |limit| &limit.window),
            request_error: resolved.err().map(|error| error.describe(self.handle).to_string()),
            payers: self
                .handle
                .limits
                .payers(&self.buffers.limits, decision, &self.buffers.details.readings)
                .collect(),
        }
    }
}
