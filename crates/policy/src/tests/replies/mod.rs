//! Tests of the replies that are rendered for the engine's decisions.

mod content_type;
mod retry_after;

use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::billing::credits::{CreditChange, NewGrant};
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::charge::{Charge, CostSharing};
use tollkeeper_engine::decision::{Decision, Reading};
use tollkeeper_engine::local::{CountMode, LocalCharge, LocalFallback, LocalTime};
use tollkeeper_engine::rules;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Now, SECOND, Timestamp, UtcTime};

use crate::runtime::charge::Context;
use crate::testing::{Policy, SEED, compile_text};
use crate::{
    Action, Call, Handle, Identities, RenderedReply, Request, Requester, Scratch, Waiting,
};

/// 2026-12-27T23:58:00Z, so that a day and a week end soon.
const START: u64 = 1_798_415_880 * SECOND;

/// A policy whose one API has these lines.
fn policy(lines: &str) -> Policy {
    compile_text(&format!("schema = 1\n[api.x]\n{lines}"))
}

/// One caller of such an API, with the state that decides.
struct Caller<'p> {
    handle: &'p Handle,
    state: State,
    /// If present, all answers are local ones.
    local: Option<LocalFallback>,
    /// The value of each attribute.
    value: &'p str,
    nanos: u64,
}

struct Reply {
    decision: Decision,
    readings: Vec<Reading>,
    rendered: RenderedReply,
}

impl<'p> Caller<'p> {
    fn new(policy: &'p Policy) -> Self {
        let state = State::new(64, &SEED);
        state.reset_rules_version(rules::LATEST);
        Self {
            handle: policy.find_handle("x", None).unwrap(),
            state,
            local: None,
            value: "a",
            nanos: 0,
        }
    }

    /// Sends a request that costs as much on each meter.
    fn check(&mut self, cost: u64) -> Reply {
        let handle = self.handle;
        let now = Now::new(
            Timestamp::from_nanos(SECOND + self.nanos),
            UtcTime::from_nanos(START + self.nanos),
        );
        let values = handle.slots().iter().map(|slot| match &*slot.name {
            "method" => "GET",
            "path" => "/",
            _ => self.value,
        });
        let values: Vec<_> = values.map(|value| Some(value.as_bytes())).collect();
        let request = &Request { values: &values, costs: &vec![cost; handle.meters().len()] };

        let mut charges = Vec::new();
        let mut limits = Vec::new();
        let context = Context::at(now.utc);
        handle.configure_payment_totals(&self.state, now.utc);
        let call = Call::new(*request, Action::Check(Waiting::ANY_DELAY));
        let scratch = &mut Scratch::default();
        let resolved =
            handle.resolve(call, &context, scratch, &mut charges, &mut limits).unwrap().resolved;
        self.grant_once(&charges, now);
        let (decision, readings) = self.decide(&charges, now);

        let mut rendered = RenderedReply::default();
        let requester = Requester { request, identities: &Identities::default() };
        handle.render(&resolved, &limits, requester, &decision, &readings, &mut rendered);
        Reply { decision, readings, rendered }
    }

    /// Gives each balance six units. A grant that comes again changes nothing.
    fn grant_once(&self, charges: &[Charge], now: Now) {
        for charge in charges.iter().filter(|charge| charge.is_prepaid()) {
            let change = CreditChange::Grant(NewGrant {
                series: self.handle.limit(charge.limit).unwrap().series(),
                key: charge.key,
                name: Box::default(),
                id: "first".into(),
                amount: 6,
                used: 0,
                debt: 0,
                expires_at: None,
                reason: Box::default(),
            });
            self.state.credits_mut().apply(&change, to_epoch_secs(now.utc)).unwrap();
        }
    }

    fn decide(&mut self, charges: &[Charge], now: Now) -> (Decision, Vec<Reading>) {
        let Some(local) = &mut self.local else {
            let command = Command::Check { charges: charges.len() as u16, id: None };
            let operands = Operands { charges, ..Operands::default() };
            let mut details = CommandDetails::default();
            let outcome = self.state.apply_at(command, operands, now, &mut details);
            let Outcome::Decided(decision) = outcome else { panic!("{outcome:?}") };
            return (decision, details.readings);
        };

        // As in the service, each link is read for the whole cost, and a debt for one unit.
        let wholes = charges.iter().map(|charge| {
            let cost = if charge.on.is_retroactive() { 1 } else { charge.cost };
            Charge { cost, ..charge.with_sharing(CostSharing::Whole) }
        });
        let wholes: Vec<Charge> = wholes.collect();
        let mut readings = Vec::new();
        let table = self.state.table();
        table.advance_to(now);
        self.state.peek(&wholes, &table.pin(), &mut DecisionClock::at(now), &mut readings).unwrap();

        let local_charges = charges.iter().zip(&readings).map(|(charge, known)| LocalCharge {
            charge: *charge,
            replicated: *known,
            fails_open: false,
            held: charge.on.split_chain().map(|_| 0),
        });
        let local_charges: Vec<LocalCharge> = local_charges.collect();
        let time = LocalTime { now, is_stale: false };
        let (decision, _) = local.decide(&local_charges, CountMode::Check, time, &mut readings);
        (decision, readings)
    }

    fn header<'r>(&'r self, reply: &'r Reply, name: &str) -> Option<&'r str> {
        let mut headers = self.handle.headers(&reply.rendered);
        headers.find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }
}

#[test]
fn all_headers_of_a_draft_agree_on_the_rate_of_a_fast_bucket() {
    for (preset, expected) in [
        ("ietf-12", r#""a";q=100;w=1 | "a";a=9;w=1"#),
        ("ietf-10", r#""a";q=100;w=1 | "a";r=9;t=1"#),
        ("ietf-07", "100;w=1 | limit=100, remaining=9, reset=1"),
        ("ietf-06", "100 | 9 | 1 | 100;w=1"),
        ("polli-03", r#"100, 100;w=1;name="a" | 9 | 1"#),
    ] {
        let policy =
            policy(&format!("headers.preset = '{preset}'\nlimit.a.bucket = '100/s burst 10'"));
        let reply = Caller::new(&policy).check(1);
        assert_eq!(
            reply.rendered.headers().map(|(_, value)| value).collect::<Vec<_>>().join(" | "),
            expected
        );
    }
}
