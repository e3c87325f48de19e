//! Tests fallback chains against a model. The model has its own state without chains: it tries each
//! link in order, and makes an ordinary check on the first link that has capacity.

use alloc::vec::Vec;

use proptest::prelude::*;

use crate::batch::{CommandDetails, Operands};
use crate::charge::LimitId;
use crate::command::{Command, Outcome};
use crate::decision::{Retry, Verdict};
use crate::key::{Key, Seed};
use crate::quota::{Align, Kind, Quota};
use crate::reservation::{Amount, Meter, ReservationId, ReservationTerms, Step, UnsettledAction};
use crate::session::RequestId;
use crate::state::State;
use crate::table::DecisionClock;
use crate::time::{Nanos, Now, Timestamp, UtcTime};

use super::*;

const USERS: u64 = 2;

#[derive(Clone, Debug)]
enum Action {
    Wait(u64),
    /// One check of these users together, each with a cost.
    Check(Vec<(u64, u64)>),
    /// Sends the last allowed check again.
    Repeat,
    Reserve {
        user: u64,
        cost: u64,
        at_least: u64,
    },
    Prolong(u64),
    Settle(u64),
}

fn quota() -> impl Strategy<Value = Quota> {
    (0..9, 1..9_u64, 1..6_u64).prop_map(|(kind, units, seconds)| {
        let window = Nanos::from_secs(seconds);
        match kind {
            0 | 1 => Quota::bucket(units, window, units + 1).unwrap(),
            2 | 3 => Quota::sliding(units, window).unwrap(),
            4 | 5 => Quota::fixed(units, window, Align::Clock).unwrap(),
            6 | 7 => Quota::level(units * 2).unwrap(),
            _ => Quota::Blocked(Kind::Fixed),
        }
    })
}

fn action() -> impl Strategy<Value = Action> {
    let part = || (0..USERS, 1..5_u64);
    prop_oneof![
        2 => (1..3000_u64).prop_map(Action::Wait),
        6 => part().prop_map(|part| Action::Check(vec![part])),
        1 => prop::collection::vec(part(), 2..4).prop_map(Action::Check),
        1 => Just(Action::Repeat),
        2 => (part(), 0..3_u64).prop_map(|((user, cost), less)| Action::Reserve { user, cost: cost + less, at_least: cost }),
        1 => (1..9_u64).prop_map(Action::Prolong),
        2 => (0..7_u64).prop_map(Action::Settle),
    ]
}

struct Harness {
    /// The windows of each link. The last link is a pool that all users share.
    links: Vec<Vec<Quota>>,
    /// A limit beside the chain.
    beside: Quota,
    /// The state with chains, and the model's.
    states: [State; 2],
    now: Now,
    id: RequestId,
    /// The charges of the last allowed check, its id, and who paid.
    last: Option<(Vec<Charge>, RequestId, Vec<u8>)>,
    /// Each open reservation in both states.
    open: Vec<[ReservationId; 2]>,
}

fn apply(
    state: &State,
    charges: &[Charge],
    step: Option<&Step>,
    id: Option<RequestId>,
    now: Now,
) -> (Outcome, CommandDetails) {
    let (count, mut details) = (charges.len() as u16, CommandDetails::default());
    let command = match step {
        None => Command::Check { charges: count, id },
        Some(_) => Command::Reservation { charges: count, id },
    };
    (state.apply_at(command, Operands { charges, step, payload: &[] }, now, &mut details), details)
}

fn passes(state: &State, charges: &[Charge], now: Now) -> bool {
    state.table().pin().peek(charges, &mut DecisionClock::at(now), &mut Vec::new()).unwrap().verdict
        == Verdict::Allow
}

fn after(now: Now, span: Nanos) -> Now {
    Now::new(now.time.after(span), now.utc.after(span))
}

/// The rank of the link that pays in each chain.
fn ranks(charges: &[Charge], readings: &[Reading]) -> Vec<u8> {
    let paying = charges.iter().zip(readings).filter(|(_, reading)| reading.is_payer());
    let mut positions: Vec<ChainPosition> =
        paying.filter_map(|(charge, _)| charge.on.chain_position()).collect();
    positions.dedup();
    positions.iter().map(|position| position.rank).collect()
}

impl Harness {
    fn new(links: Vec<Vec<Quota>>, beside: Quota) -> Self {
        let states = [(); 2].map(|()| State::new(99, &Seed::new([7; 16])));
        let now = Now::new(Timestamp::from_nanos(1), UtcTime::from_nanos(1));
        let open = Command::OpenSession { owner: 1 };
        let Outcome::SessionOpened(session) =
            states[0].apply_at(open, Operands::default(), now, &mut CommandDetails::default())
        else {
            panic!()
        };
        Self {
            links,
            beside,
            states,
            now,
            id: RequestId::Numbered { session, sequence: 0 },
            last: None,
            open: Vec::new(),
        }
    }

    fn link(&self, rank: usize, user: u64, cost: u64) -> Vec<Charge> {
        let user = if rank == self.links.len() - 1 { USERS } else { user };
        let charge = |(window, quota): (usize, &Quota)| {
            let limit = (1 + 2 * rank + window) as u16;
            Charge::new(
                Key::from_words([(u64::from(limit) << 4 | user) << 40; 2]),
                *quota,
                cost,
                LimitId(limit),
            )
        };
        self.links[rank].iter().enumerate().map(charge).collect()
    }

    fn beside(&self) -> Charge {
        Charge::new(Key::from_words([1 << 60; 2]), self.beside, 1, LimitId(9))
    }

    /// The charges with chains. The model's follow, with its payers, if each part has one.
    fn charges(&self, parts: &[(u64, u64)]) -> (Vec<Charge>, Option<Vec<Charge>>, Vec<u8>) {
        let (mut chained, mut plain, mut payers) = (vec![self.beside()], Vec::new(), Vec::new());
        for (chain, &(user, cost)) in (0..).zip(parts) {
            for rank in 0..self.links.len() {
                let on = ChargeOn::Chain(ChainPosition {
                    chain,
                    rank: rank as u8,
                    sharing: Default::default(),
                });
                chained.extend(
                    self.link(rank, user, cost).into_iter().map(|charge| Charge { on, ..charge }),
                );
            }
            let with = |rank| [plain.clone(), self.link(rank, user, cost)].concat();
            if let Some(rank) =
                (0..self.links.len()).find(|rank| passes(&self.states[1], &with(*rank), self.now))
            {
                plain = with(rank);
                payers.push(rank as u8);
            }
        }
        plain.insert(0, self.beside());
        let is_allowed = payers.len() == parts.len() && passes(&self.states[1], &plain, self.now);
        (chained, is_allowed.then_some(plain), payers)
    }

    fn check(&mut self, parts: &[(u64, u64)]) -> Result<(), TestCaseError> {
        let ((chained, plain, payers), now) = (self.charges(parts), self.now);
        self.id = self.id.next_in_session();
        prop_assert_eq!(passes(&self.states[0], &chained, now), plain.is_some());
        let (Outcome::Decided(decision), details) =
            apply(&self.states[0], &chained, None, Some(self.id), now)
        else {
            panic!()
        };
        prop_assert_eq!(decision.verdict == Verdict::Allow, plain.is_some());
        if let Some(plain) = plain {
            prop_assert_eq!(&ranks(&chained, &details.readings), &payers);
            apply(&self.states[1], &plain, None, None, now);
            self.last = Some((chained, self.id, payers));
        } else if let [_] = parts {
            let passes_after = |span| passes(&self.states[0], &chained, after(now, span));
            match details.readings[decision.binding.unwrap()].retry() {
                Retry::After(span) => {
                    prop_assert!(passes_after(span) && !passes_after(Nanos::new(span.get() - 1)))
                }
                _ => prop_assert!(!passes_after(Nanos::from_secs(3600))),
            }
        }
        Ok(())
    }

    fn reserve(&mut self, user: u64, max_cost: u64, at_least: u64) -> Result<(), TestCaseError> {
        let step = |charges: &[Charge], amount, at_least| {
            let meter = |charge: &Charge| (charge.limit == LimitId(9)).into();
            let terms = charges
                .iter()
                .map(|charge| ReservationTerms::plain(meter(charge), 1, UnsettledAction::Kept));
            let amounts =
                vec![Amount { meter: Meter(1), amount, at_least }, Amount::exactly(Meter(2), 1)];
            Step::Reserve { amounts, terms: terms.collect(), lease: None }
        };
        let granted = (at_least..=max_cost)
            .rev()
            .find_map(|cost| Some((cost, self.charges(&[(user, cost)]).1?)));
        let (chained, _, payers) =
            self.charges(&[(user, granted.as_ref().map_or(max_cost, |(cost, _)| *cost))]);
        self.id = self.id.next_in_session();
        let reserve = || {
            apply(
                &self.states[0],
                &chained,
                Some(&step(&chained, max_cost, at_least)),
                Some(self.id),
                self.now,
            )
            .1
        };
        let CommandDetails { receipt, readings, .. } = reserve();
        prop_assert_eq!(
            receipt.as_ref().map(|receipt| receipt.amount(Meter(1))),
            granted.as_ref().map(|(cost, _)| *cost)
        );
        if let (Some(receipt), Some((cost, plain))) = (receipt, granted) {
            prop_assert_eq!(&ranks(&chained, &readings), &payers);
            prop_assert_eq!(&ranks(&chained, &reserve().readings), &payers);
            let twin =
                apply(&self.states[1], &plain, Some(&step(&plain, cost, cost)), None, self.now).1;
            self.open.push([receipt.id, twin.receipt.unwrap().id]);
        }
        Ok(())
    }

    fn follow_up(&self, step: impl Fn(ReservationId) -> Step) {
        for (state, id) in self.states.iter().zip(self.open.last().into_iter().flatten()) {
            apply(state, &[], Some(&step(*id)), None, self.now);
        }
    }

    fn apply(&mut self, action: Action) -> Result<(), TestCaseError> {
        let amounts = |units| vec![Amount::exactly(Meter(1), units)];
        match action {
            Action::Wait(millis) => self.now = after(self.now, Nanos::from_millis(millis)),
            Action::Check(parts) => self.check(&parts)?,
            Action::Reserve { user, cost, at_least } => self.reserve(user, cost, at_least)?,
            Action::Prolong(total) => {
                self.follow_up(|id| Step::Prolong { id, totals: amounts(total), lease: None })
            }
            Action::Settle(used) => {
                self.follow_up(|id| Step::Settle { id, amounts: amounts(used) });
                self.open.pop();
            }
            Action::Repeat => {
                let Some((charges, id, payers)) = &self.last else { return Ok(()) };
                let (outcome, details) = apply(&self.states[0], charges, None, Some(*id), self.now);
                prop_assert!(matches!(outcome, Outcome::Replayed(_)));
                prop_assert_eq!(&ranks(charges, &details.readings), payers);
            }
        }
        let users = (0..USERS).flat_map(|user| (0..self.links.len()).map(move |rank| (rank, user)));
        for charge in users.flat_map(|(rank, user)| self.link(rank, user, 1)).chain([self.beside()])
        {
            let [found, expected] =
                self.states.each_ref().map(|state| state.table().pin().read(&charge, self.now));
            prop_assert_eq!(found, expected, "{:?}", charge);
        }
        Ok(())
    }
}

proptest! {
    /// Exactly one link pays, and never while an earlier link has capacity. A denial pays nothing
    /// and reports the exact wait, and refunds go to the payer.
    #[test]
    fn a_chain_charges_what_its_first_link_with_room_would_alone(
        links in prop::collection::vec(prop::collection::vec(quota(), 1..3), 1..=3),
        beside in (2..30_u64).prop_map(|units| Quota::bucket(units, Nanos::from_secs(9), units).unwrap()),
        actions in prop::collection::vec(action(), 1..60),
    ) {
        let mut harness = Harness::new(links, beside);
        actions.into_iter().try_for_each(|deed| harness.apply(deed))?;
    }
}

fn levels(units: [u64; 2]) -> (Harness, Vec<Charge>) {
    let harness = Harness::new(
        units.map(|units| vec![Quota::level(units).unwrap()]).into(),
        Quota::Unlimited(Kind::Level),
    );
    let (charges, ..) = harness.charges(&[(0, 1)]);
    (harness, charges)
}

#[test]
fn only_the_link_that_pays_needs_capacity_and_lack_of_capacity_never_falls_through() {
    for (full, expected) in [(3, [true, false]), (1, [false, false])] {
        let (harness, charges) = levels([1, 9]);
        harness.states[0].table().set_limit_cap(LimitId(full), 0);
        let is_decided = || {
            matches!(
                apply(&harness.states[0], &charges, None, None, harness.now).0,
                Outcome::Decided(_)
            )
        };
        assert_eq!([is_decided(), is_decided()], expected);
    }
}
