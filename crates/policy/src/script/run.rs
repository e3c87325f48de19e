//! Runs tests. Each has a state of its own, and ends at the first step with an unexpected result.

use std::collections::HashMap;

use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Verdict};
use tollkeeper_engine::group::{Command, Details, Operands, Outcome};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::Stamp;
use tollkeeper_engine::time::{Nanos, Now, Timestamp};
use tollkeeper_engine::turn::MaxDelay;

use crate::compiled::Policy;
use crate::runtime::charge::Context;
use crate::runtime::handle::Handle;
use crate::runtime::limit::without_window;
use crate::runtime::render::{Rendered, Requester};
use crate::runtime::request::Request;
use crate::runtime::resolve::{ResolveError, Resolved, Scratch};
use crate::text::words::RuleEffect;

use super::error::StepError;
use super::grants::TestGrants;
use super::report::{TestFailure, TestOutcome, TestReport};
use super::reservations::NamedReservations;
use super::test::{AdjustStep, Expected, ReservationStep, StepAction, Test, TestStep};

/// The most counters in the table of one test.
const KEYS_MAX: u64 = 1 << 20;

/// The table is private to the test, so the seed need not be secret.
const SEED: Seed = Seed::new([0; 16]);

impl Policy {
    /// Runs every test.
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
        let Some(handle) = self.handle_of(&test.api, None) else { return outcome };
        let state = State::new(KEYS_MAX, &SEED);
        for limit in self.limits() {
            if let Some(keys_max) = limit.keys_max {
                state.table().set_limit_cap(limit.id, keys_max);
            }
        }
        handle.keep_payment_totals(&state, test.start);
        let mut run = Run {
            handle,
            state: &state,
            buffers: Buffers::default(),
            permits: HashMap::new(),
            reservations: NamedReservations::default(),
            grants: TestGrants::new(&state, test.start),
        };
        for step in &test.steps {
            run.step(step, test, &mut outcome);
            if !outcome.failures.is_empty() {
                break;
            }
        }
        outcome
    }
}

/// The state of one test.
struct Run<'a> {
    handle: &'a Handle,
    state: &'a State,
    buffers: Buffers,
    permits: HashMap<String, PermitId>,
    reservations: NamedReservations,
    grants: TestGrants<'a>,
}

#[derive(Default)]
struct Buffers {
    scratch: Scratch,
    charges: Vec<Charge>,
    limits: Vec<u16>,
    details: Details,
    rendered: Rendered,
}

/// The state and the time of a step, and the identities that are recorded.
struct StepContext<'a> {
    state: &'a State,
    context: &'a Context<'a>,
    now: Now,
}

impl StepContext<'_> {
    /// Checks these charges, or amends their counters.
    fn apply(
        &self,
        amend: Option<Amend>,
        charges: &[Charge],
        details: &mut Details,
    ) -> Result<Outcome, Refusal> {
        let operands = Operands { charges, ..Operands::default() };
        let charges = charges.len() as u16;
        let id = None;
        let command = amend.map_or(Command::Check { charges, id }, |amend| Command::Amend {
            charges,
            amend,
            id,
        });
        match self.state.apply_at(command, operands, self.now, details) {
            Outcome::Refused(refusal) => Err(refusal),
            outcome => Ok(outcome),
        }
    }
}

/// The result of a request.
struct SentRequest {
    /// An error if the request lacks an attribute that a limit needs. Then it is denied.
    resolved: Result<Resolved, ResolveError>,
    decision: Decision,
}

impl Run<'_> {
    fn step(&mut self, step: &TestStep, test: &Test, outcome: &mut TestOutcome) {
        let utc = test.start.after(step.at);
        let now = Now::new(Timestamp::from_nanos(step.at.get()), utc);
        let context = Context { identities: Some(&test.identities), ..Context::at(utc) };
        let at = StepContext { state: self.state, context: &context, now };
        let values: Vec<Option<&[u8]>> = step.values.iter().map(Option::as_deref).collect();
        let request = Request { values: &values, costs: &step.costs };
        while self.state.reservations().is_due(now.time) {
            self.state.expire(&mut Stamp::at(now));
        }
        let mut compare = Compare { step, time: 1, outcome };
        let permit_name = match &step.action {
            StepAction::Send { permit } => permit.as_ref(),
            StepAction::FollowUp => {
                let Some(step) = &step.reservation else { return };
                return match self.reservations.follow_up(step, self.handle, self.state, now) {
                    Ok(_) => compare.granted(self.handle, &self.reservations),
                    Err(error) => {
                        compare.differs("reservation", error.to_string(), "an open one".to_owned())
                    }
                };
            }
            StepAction::Report => {
                for _ in 0..step.times {
                    let reported = self.buffers.report(self.handle, &request, &at);
                    if let Err(error) = reported {
                        compare.differs(
                            "report",
                            error.to_string(),
                            "a report that can be counted".to_owned(),
                        );
                        return;
                    }
                }
                return;
            }
            StepAction::Release(name) => {
                let released = self.permits.get(name).map(|permit| {
                    let command = Command::Release(*permit);
                    self.state.apply_at(command, Operands::default(), now, &mut Details::default())
                });
                if released.is_none_or(|outcome| outcome == Outcome::Released(0)) {
                    compare.differs("permit", "nothing held".to_owned(), "a permit".to_owned());
                }
                return;
            }
            StepAction::Grant(grant) => {
                let limit = &self.handle.limits()[grant.limit];
                let key = self.handle.key_by_attributes(limit, &request, &context);
                if let Err(error) = self.grants.perform(grant, limit, key, utc) {
                    compare.differs("grant", error.to_string(), "a new grant".to_owned());
                }
                return;
            }
            StepAction::Adjust(adjustment) => {
                let adjusted = self.buffers.adjust(self.handle, &request, &at, adjustment);
                if let Err(error) = adjusted {
                    compare.differs(
                        "adjustment",
                        error.to_string(),
                        "an adjusted counter".to_owned(),
                    );
                }
                return;
            }
        };
        self.send(&request, permit_name, test, &at, compare);
    }

    /// Sends the request of a step as often as the step says, and compares the answers.
    fn send(
        &mut self,
        request: &Request<'_>,
        permit_name: Option<&String>,
        test: &Test,
        at: &StepContext<'_>,
        mut compare: Compare<'_>,
    ) {
        let step = compare.step;
        for time in 1..=step.times {
            compare.time = time;
            let reserves = step.reservation.as_ref().zip(Some(&mut self.reservations));
            let sent = match self.buffers.decide(self.handle, request, reserves, at) {
                Ok(sent) => sent,
                Err(error) => {
                    return compare.differs("decision", error.to_string(), step.expected());
                }
            };
            if let Some(name) = permit_name {
                match sent.decision.permit {
                    Some(permit) => drop(self.permits.insert(name.clone(), permit.id)),
                    None => {
                        let expected = format!("a permit called {name}");
                        return compare.differs("permit", "none".to_owned(), expected);
                    }
                }
            }
            if let Some(expected) = &step.expect {
                let found = self.found(&sent);
                if expected.is(&found) {
                    compare.outcome.passed += 1;
                } else {
                    return compare.differs("decision", found.to_string(), step.expected());
                }
            }
            if time == step.times {
                self.buffers.render(
                    self.handle,
                    Requester { request, identities: &test.identities },
                    &sent,
                );
                compare.granted(self.handle, &self.reservations);
                compare.answer(self.handle, &self.buffers.rendered);
                if let Some(expected) = step.delay {
                    let millis = |span: Nanos| format!("{}ms", span.get().div_ceil(1_000_000));
                    compare.value("delay", &millis(sent.decision.delay), &millis(expected));
                }
                for (limit, expected) in &step.remaining {
                    let found = self.buffers.remaining(self.handle, limit);
                    let found = found.map_or("(none)".to_owned(), |found| found.to_string());
                    let what = format!("remaining of {}", without_window(limit));
                    compare.value(&what, &found, &expected.to_string());
                }
            }
        }
    }

    fn found(&self, sent: &SentRequest) -> FoundDecision<'_> {
        let SentRequest { resolved, decision } = sent;
        let verdict = decision.verdict;
        if let Ok(Resolved { rule: Some(rule), .. }) = resolved {
            let rule = self.handle.rules().get(usize::from(*rule));
            let bypassed = rule.is_some_and(|rule| rule.effect == RuleEffect::Bypass);
            let code = rule.map_or("", |rule| &*rule.code);
            return FoundDecision {
                verdict,
                bypassed,
                limit: (code, ""),
                misfit: None,
                payers: Vec::new(),
            };
        }
        let limit = match resolved {
            Err(ResolveError::BadAttribute { limit, .. }) => *limit,
            _ => decision.binding.and_then(|position| self.buffers.limits.get(position)).copied(),
        };
        let limit = limit.map(|index| &self.handle.limits()[usize::from(index)]);
        FoundDecision {
            verdict,
            bypassed: false,
            limit: limit.map_or(("", ""), |limit| (&*limit.name, &*limit.window)),
            misfit: resolved.err().map(|error| error.describe(self.handle).to_string()),
            payers: self
                .handle
                .payers(&self.buffers.limits, decision, &self.buffers.details.readings)
                .collect(),
        }
    }
}

impl Buffers {
    fn resolve(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Result<Resolved, ResolveError> {
        self.charges.clear();
        self.limits.clear();
        self.details.readings.clear();
        let Self { scratch, charges, limits, .. } = self;
        handle.resolve(request, context, scratch, charges, limits)
    }

    fn decide<'h>(
        &mut self,
        handle: &'h Handle,
        request: &Request<'_>,
        reserves: Option<(&ReservationStep, &mut NamedReservations)>,
        at: &StepContext<'_>,
    ) -> Result<SentRequest, StepError<'h>> {
        let mut costs = Vec::new();
        let reserves = reserves.map(|(ReservationStep { name, at_least, .. }, all)| {
            let at_least: Vec<u64> =
                at_least.iter().map(|amount| amount.unwrap_or(u64::MAX)).collect();
            let step;
            (step, costs) = handle.begin_reservation(request.costs, &at_least, None);
            (name, step, all)
        });
        let request =
            if reserves.is_some() { &Request { costs: &costs, ..*request } } else { request };
        let resolved = match self.resolve(handle, request, at.context) {
            Ok(resolved) => resolved,
            Err(error @ ResolveError::BadAttribute { .. }) => {
                let verdict = Verdict::Deny;
                let now = at.now;
                let decision = Decision::plain(verdict, None, now);
                return Ok(SentRequest { resolved: Err(error), decision });
            }
            Err(error) => return Err(StepError::UnresolvedRequest { error, handle }),
        };
        let outcome = match (handle.ruled(&resolved, at.now), reserves) {
            (Some(decision), _) => Outcome::Decided(decision),
            (None, Some((name, mut step, all))) => {
                let price_at = |position: usize, charge: &Charge| {
                    handle.price(self.limits[position], charge, request, at.context)
                };
                handle.complete_reservation(&mut step, &mut self.charges, &self.limits, price_at);
                all.perform(name, &step, &self.charges, at.state, at.now, &mut self.details)?
            }
            (None, None) => {
                handle.let_wait(MaxDelay::MAX, &mut self.charges, &self.limits);
                at.apply(None, &self.charges, &mut self.details)
                    .map_err(StepError::RefusedRequest)?
            }
        };
        let Outcome::Decided(mut decision) = outcome else { return Err(StepError::Undecided) };
        if resolved.has_free {
            handle.show_free(&self.limits, &mut decision, &mut self.details.readings);
        }
        Ok(SentRequest { resolved: Ok(resolved), decision })
    }

    /// Charges the limits that count the request as a report.
    fn report<'h>(
        &mut self,
        handle: &'h Handle,
        request: &Request<'_>,
        at: &StepContext<'_>,
    ) -> Result<(), StepError<'h>> {
        let Self { scratch, charges, limits, details, .. } = self;
        charges.clear();
        limits.clear();
        handle
            .resolve_report(None, request, at.context, scratch, charges, limits)
            .map_err(|error| StepError::UnresolvedReport { error, handle })?;
        at.apply(Some(Amend::AddCost), charges, details)
            .map(drop)
            .map_err(StepError::RefusedAmendment)
    }

    /// Changes the counters that a request has in a limit.
    fn adjust<'h>(
        &mut self,
        handle: &'h Handle,
        request: &Request<'_>,
        at: &StepContext<'_>,
        step: &AdjustStep,
    ) -> Result<(), StepError<'h>> {
        let charges = match step.is_alone {
            true => self.charges_of_link(handle, request, at.context, &step.limit),
            false => self.charges_from_link(handle, request, at.context, &step.limit),
        };
        let charges = charges.map_err(|error| StepError::UnresolvedRequest { error, handle })?;
        let outcome = at.apply(Some(step.amend), &charges, &mut self.details);
        match outcome.map_err(StepError::RefusedAmendment)? {
            Outcome::Amended(0) => Err(StepError::NoCounter),
            _ => Ok(()),
        }
    }

    /// The charges of a limit, and of the later links of its split chain.
    fn charges_from_link(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        context: &Context<'_>,
        limit: &str,
    ) -> Result<Vec<Charge>, ResolveError> {
        self.resolve(handle, request, context)?;
        let named: Vec<u16> =
            self.limits.iter().copied().filter(|index| is_of(handle, *index, limit)).collect();
        let reached = self.charges.iter().zip(&self.limits).filter(|(_, index)| {
            let link = &handle.limits()[usize::from(**index)];
            named.contains(*index) || link.is_split() && handle.reaches(&named, link)
        });
        Ok(reached.map(|(charge, _)| *charge).collect())
    }

    /// The charges of one limit, even if it is blocked or the request's chain ends before it.
    fn charges_of_link(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        context: &Context<'_>,
        limit: &str,
    ) -> Result<Vec<Charge>, ResolveError> {
        let Self { scratch, charges, limits, .. } = self;
        charges.clear();
        limits.clear();
        let indexes = 0..handle.limits().len() as u16;
        let named: Vec<u16> = indexes.filter(|index| is_of(handle, *index, limit)).collect();
        handle.resolve_named(&named, request, context, scratch, charges, limits)?;

        let mut own = Vec::new();
        for (charge, index) in charges.iter().zip(&*limits) {
            if !named.contains(index) {
                continue;
            }
            let mut quota = charge.quota;
            if let Quota::Blocked(_) = quota {
                let link = &handle.limits()[usize::from(*index)];
                quota = handle.counting_quota(link, request, context, scratch).unwrap_or(quota);
            }
            own.push(Charge { quota, ..*charge });
        }
        Ok(own)
    }

    /// Units that are left in a limit that the last request was checked on.
    fn remaining(&self, handle: &Handle, limit: &str) -> Option<u64> {
        let position = self.limits.iter().position(|index| is_of(handle, *index, limit))?;
        self.details.readings.get(position).map(Reading::remaining)
    }

    fn render(&mut self, handle: &Handle, requester: Requester<'_>, sent: &SentRequest) {
        let SentRequest { resolved, decision } = sent;
        let Self { limits, details: Details { readings, .. }, rendered, .. } = self;
        match resolved {
            Ok(resolved) => {
                handle.render(resolved, limits, requester, decision, readings, rendered)
            }
            Err(_) => handle.render_misfit(requester.request, requester.identities, rendered),
        }
    }
}

/// Whether `name` means the limit with this index.
fn is_of(handle: &Handle, index: u16, name: &str) -> bool {
    handle.limits().get(usize::from(index)).is_some_and(|limit| limit.is_named(name))
}

struct FoundDecision<'a> {
    verdict: Verdict,
    bypassed: bool,
    limit: (&'a str, &'a str),
    /// Why the request does not fit the policy, if it does not.
    misfit: Option<String>,
    /// The links of chains that have paid.
    payers: Vec<&'a str>,
}

impl core::fmt::Display for FoundDecision<'_> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        if let Some(why) = &self.misfit {
            return write!(f, "deny: {why}");
        }
        match (self.verdict, self.limit) {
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
    fn is(&self, found: &FoundDecision<'_>) -> bool {
        match (self, found.verdict) {
            (Self::Bypass, Verdict::Allow) => found.bypassed,
            (Self::PaidBy(name), Verdict::Allow) => found.payers.contains(&name.as_str()),
            (Self::Allow, Verdict::Allow) | (Self::Deny(None), Verdict::Deny) => true,
            (Self::Deny(Some(name)), Verdict::Deny) => {
                name == found.limit.0 || name.split_once('.') == Some(found.limit)
            }
            _ => false,
        }
    }
}

impl TestStep {
    fn expected(&self) -> String {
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

/// Compares the result of a step with what the test expects.
struct Compare<'a> {
    step: &'a TestStep,
    time: u64,
    outcome: &'a mut TestOutcome,
}

impl Compare<'_> {
    fn answer(&mut self, handle: &Handle, rendered: &Rendered) {
        if let Some(expected) = self.step.status {
            self.value("status", &rendered.status().to_string(), &expected.to_string());
        }
        for (index, expected) in &self.step.headers {
            let found = rendered.header(*index);
            let name = handle.header_names().nth(*index).unwrap_or_default();
            self.value(name, &shown(found), &shown(expected.as_deref()));
        }
        if let Some(expected) = &self.step.body {
            self.value("body", &shown(rendered.body()), &shown(expected.as_deref()));
        }
    }

    fn granted(&mut self, handle: &Handle, reservations: &NamedReservations) {
        let Some(ReservationStep { name, granted, .. }) = &self.step.reservation else { return };
        for (meter, expected) in handle.meters().iter().zip(granted) {
            if let Some(expected) = expected {
                let found = reservations.granted(name, meter).to_string();
                self.value(&format!("granted {meter}"), &found, &expected.to_string());
            }
        }
    }

    fn value(&mut self, what: &str, found: &str, expected: &str) {
        if found == expected {
            self.outcome.passed += 1;
        } else {
            self.differs(what, found.to_owned(), expected.to_owned());
        }
    }

    fn differs(&mut self, what: &str, found: String, expected: String) {
        self.outcome.failures.push(TestFailure {
            line: self.step.line,
            send: self.step.said.clone(),
            time: (self.time, self.step.times),
            what: what.to_owned(),
            found,
            expected,
        });
    }
}

fn shown(value: Option<&str>) -> String {
    value.map_or_else(|| "(none)".to_owned(), |value| format!("{value:?}"))
}
