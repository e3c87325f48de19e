//! Property tests that reservations never over-admit, conserve units, and are unaffected by sweeps
//! and restarts.
//!
//! The model has no refunds. It lists what clients actually used and when that was admitted, and
//! each limit kind's guarantee is checked against the list.

use alloc::vec;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestCaseResult, TestRunner};

use crate::batch::{Command, CommandBatch, CommandDetails, Operands, Outcomes};
use crate::charge::{Amend, LimitId};
use crate::kinds::{Boundaries, Period};
use crate::quota::{Align, Quota};
use crate::state::{Capture, State, StateContents};
use crate::table::SweepCursor;
use crate::test_effort::tiered;
use crate::time::{SECOND, UtcTime};

use super::*;

const SEED: Seed = Seed::new([9; 16]);
const TOKENS: Meter = Meter(1);
const UNITS: u64 = 100;
const WINDOW_SECONDS: u64 = 20;
const WINDOW: Nanos = Nanos::from_secs(WINDOW_SECONDS);
const LEASE: Nanos = Nanos::from_secs(15);
/// A history begins one window before this second.
const MIDNIGHT: u32 = 20_000 * 86_400;

fn quotas() -> [Quota; 6] {
    let at = Boundaries {
        opens_at: MIDNIGHT - 86_400,
        ends_at: MIDNIGHT,
        next_ends_at: MIDNIGHT + 86_400,
    };
    [
        Quota::bucket(UNITS, WINDOW, UNITS),
        Quota::bucket(77, WINDOW, UNITS),
        Quota::sliding(UNITS, WINDOW),
        Quota::fixed(UNITS, WINDOW, Align::Clock),
        Quota::calendar(UNITS, Period::Day, at),
        Quota::level(UNITS),
    ]
    .map(Result::unwrap)
}

/// The maximum that a quota may admit from one second to another, or `None` if it guarantees
/// nothing.
fn promise(quota: Quota, from: u64, to: u64) -> Option<u64> {
    let is_one_window = match quota {
        Quota::Bucket(bucket) => {
            let (units, window) = bucket.rate();
            return Some(UNITS + (to - from) * SECOND * units / window.get());
        }
        Quota::Sliding(_) => to - from <= WINDOW_SECONDS,
        Quota::Fixed(_) => from / WINDOW_SECONDS == to / WINDOW_SECONDS,
        Quota::Calendar(_) => (from < WINDOW_SECONDS) == (to < WINDOW_SECONDS),
        _ => true,
    };
    is_one_window.then_some(UNITS)
}

/// A limit under test, and a level beside it that counts everything three times.
struct Node {
    state: State,
    session: u64,
    charges: [Charge; 2],
    unsettled: UnsettledAction,
    second: u64,
}

impl Node {
    fn new(quota: Quota, unsettled: UnsettledAction) -> Self {
        let charge = |key, quota| Charge::new(Key::from_words([key; 2]), quota, 0, LimitId(1));
        let charges = [charge(1 << 60, quota), charge(1 << 62, Quota::level(1 << 40).unwrap())];
        let (state, open) =
            (State::new(100, &SEED), (Command::OpenSession { owner: 0 }, Operands::default()));
        let opened = state.apply_at(open.0, open.1, Now::default(), &mut CommandDetails::default());
        let Outcome::SessionOpened(session) = opened else { panic!("{opened:?}") };
        Self { state, session, charges, unsettled, second: 0 }
    }

    fn now(&self) -> Now {
        let utc = UtcTime::from_nanos((u64::from(MIDNIGHT) - WINDOW_SECONDS) * SECOND);
        Now::new(Timestamp::default(), utc).after(Nanos::from_secs(self.second))
    }

    fn wait(&mut self, seconds: u64) {
        self.second += seconds;
        self.state.expire(&mut DecisionClock::at(self.now()));
    }

    fn apply(&mut self, command: Command, charges: &[Charge], step: Option<Step>) -> Outcomes {
        let mut batch = CommandBatch { commands: vec![command], ..CommandBatch::default() };
        batch.charges.extend(charges);
        batch.steps.extend(step);
        let (now, mut outcomes) = (self.now(), Outcomes::default());
        self.state.apply_batch(
            &batch,
            now,
            &[],
            Some(&mut outcomes),
            &mut CommandDetails::default(),
        );
        outcomes
    }

    /// Applies a step as a replica does, after encoding and decoding it.
    fn step(&mut self, step: &Step, id: Option<RequestId>) -> Option<Receipt> {
        let (mut words, charges) = (Vec::new(), self.charges);
        let charges = if matches!(step, Step::Reserve { .. }) { &charges[..] } else { &[] };
        step.write(&mut words);
        let mut words = &words[..];
        let read = Step::read(&mut words, charges.len());
        assert_eq!((read.as_ref(), words.first()), (Some(step), None));
        let command = Command::Reservation { charges: charges.len() as u16, id };
        self.apply(command, charges, read).receipt(0).cloned()
    }

    fn reserve(&mut self, sequence: u64, amount: u64, at_least: u64) -> Option<Receipt> {
        let terms = [1, 3].map(|each| ReservationTerms::plain(0, each, self.unsettled)).into();
        let amounts = vec![Amount { meter: TOKENS, amount, at_least }];
        let id = RequestId::Numbered { session: self.session, sequence };
        self.step(&Step::Reserve { amounts, terms, lease: Some(LEASE) }, Some(id))
    }

    fn settle(&mut self, id: ReservationId, used: u64) -> Option<Receipt> {
        self.step(&Step::Settle { id, amounts: vec![Amount::exactly(TOKENS, used)] }, None)
    }

    fn allows(&mut self, charges: &[Charge]) -> bool {
        let check = Command::Check { charges: charges.len() as u16, id: None };
        let outcome = self.apply(check, charges, None).list[0];
        matches!(outcome, Outcome::Decided(Decision { verdict: Verdict::Allow, .. }))
    }

    fn amend(&mut self, amend: Amend) {
        self.apply(Command::Amend { charges: 1, amend, id: None }, &[self.charges[0]], None);
    }

    fn reading(&self, limit: usize) -> Reading {
        let mut readings = Vec::new();
        self.state
            .table()
            .pin()
            .peek(&self.charges, &mut DecisionClock::at(self.now()), &mut readings)
            .unwrap();
        readings[limit]
    }

    fn sweep_and_restart(&mut self) {
        self.state.table().sweep(&mut SweepCursor::default(), self.now(), 1000);
        let mut words = Vec::new();
        self.state
            .reservations()
            .snapshot()
            .iter()
            .for_each(|saved_reservation| saved_reservation.write(&mut words));
        let mut words = &words[..];
        let read = core::iter::from_fn(|| Reservation::read(&mut words).map(Arc::new));
        let (Capture { counters, mut saved }, ()) = self.state.capture(|| ()).unwrap();
        drop(counters);
        saved.reservations = SavedReservations::default();
        read.for_each(|read| saved.reservations.insert(read));
        let table = self.state.table_for_clock(self.now(), self.now().utc).unwrap();
        self.state.restore(StateContents { table, saved });
    }
}

/// A `usize` chooses one of the latest reservations or checks.
#[derive(Clone, Copy, Debug)]
enum Event {
    Reserve(u64, u64),
    Repeat(usize),
    Prolong(usize, u64, u64),
    Settle(usize, u64),
    Cancel(usize),
    /// A check takes all that is left.
    Drain,
    /// An ADJUST with the time of a check gives units of it back.
    Refund(usize, u64),
    Reset,
    Wait(u64),
}

type History = (Quota, UnsettledAction, Vec<Event>);

fn histories() -> impl Strategy<Value = History> {
    let (which, units) = (|| 0..3_usize, || 0..90_u64);
    let event = prop_oneof![
        8 => (units(), units()).prop_map(|(amount, least)| Event::Reserve(amount, least)),
        2 => which().prop_map(Event::Repeat),
        3 => (which(), units(), units()).prop_map(|(of, to, least)| Event::Prolong(of, to, least)),
        5 => (which(), units()).prop_map(|(of, used)| Event::Settle(of, used)),
        3 => which().prop_map(Event::Cancel),
        7 => Just(Event::Drain),
        2 => (which(), units()).prop_map(|(of, units)| Event::Refund(of, units)),
        1 => Just(Event::Reset),
        7 => (1..14_u64).prop_map(Event::Wait),
    ];
    let unsettled = prop::sample::select(vec![UnsettledAction::Kept, UnsettledAction::Returned]);
    (prop::sample::select(quotas().to_vec()), unsettled, prop::collection::vec(event, 1..40))
}

/// What clients know.
#[derive(Default)]
struct Model {
    calls: Vec<Call>,
    /// For each admission: its second, and its units minus those that were reported as unused.
    admitted: Vec<(u64, u64)>,
    /// The admissions that were plain checks.
    checks: Vec<usize>,
    /// How many admissions came before the last reset.
    forgiven: usize,
}

struct Call {
    id: ReservationId,
    admissions: Vec<usize>,
    /// What the call costs as of now.
    due: u64,
    /// `None` once it has expired.
    expires_at: Option<u64>,
    is_closed: bool,
}

impl Call {
    fn is_open(&self) -> bool {
        !self.is_closed && self.expires_at.is_some()
    }

    /// Sets what the call has really used. Units beyond its admissions are debt, and do not count
    /// as admitted.
    fn uses(&mut self, mut units: u64, admitted: &mut [(u64, u64)]) {
        self.due = units;
        for index in &self.admissions {
            admitted[*index].1 = admitted[*index].1.min(units);
            units -= admitted[*index].1;
        }
    }

    fn is_granted(&mut self, total: u64, second: u64, admitted: &mut Vec<(u64, u64)>) {
        self.admissions.push(admitted.len());
        admitted.push((second, total - self.due));
        (self.due, self.expires_at) = (total, Some(second + LEASE.as_secs_ceil()));
    }
}

impl Model {
    fn play(&mut self, node: &mut Node, event: Event) -> TestCaseResult {
        let Self { calls, admitted, checks, forgiven } = self;
        let (second, left) = (node.second, node.reading(0).remaining());
        let count = calls.len();
        match event {
            Event::Reserve(amount, min_amount) => {
                match node.reserve(count as u64 + 1, amount, min_amount) {
                    Some(receipt) => {
                        prop_assert_eq!(receipt.amount(TOKENS), amount.min(left));
                        prop_assert!(left >= min_amount.min(amount));
                        let (id, admissions) = (receipt.id, Vec::new());
                        calls.push(Call {
                            id,
                            admissions,
                            due: 0,
                            expires_at: None,
                            is_closed: false,
                        });
                        calls[count].is_granted(amount.min(left), second, admitted);
                    }
                    None => prop_assert!(left < min_amount.min(amount).max(1)),
                }
            }
            Event::Repeat(calls_back) if calls_back < count => {
                let (call, again) = (
                    &calls[count - 1 - calls_back],
                    node.reserve((count - calls_back) as u64, 5, 5),
                );
                let again = again.map(|receipt| (receipt.id, receipt.amount(TOKENS)));
                prop_assert_eq!(again, call.is_open().then_some((call.id, call.due)));
            }
            Event::Prolong(calls_back, amount, at_least) if calls_back < count => {
                let call = &mut calls[count - 1 - calls_back];
                let totals = vec![Amount { meter: TOKENS, amount, at_least }];
                let receipt = node.step(&Step::Prolong { id: call.id, totals, lease: None }, None);
                if call.is_open() {
                    let max_amount = amount.clamp(call.due, call.due + left);
                    let total =
                        if max_amount >= at_least.min(amount) { max_amount } else { call.due };
                    prop_assert_eq!(receipt.unwrap().amount(TOKENS), total);
                    call.is_granted(total, second, admitted);
                }
            }
            Event::Settle(calls_back, _) | Event::Cancel(calls_back) if calls_back < count => {
                let call = &mut calls[count - 1 - calls_back];
                let (used, receipt) = match event {
                    Event::Settle(_, used) => (used, node.settle(call.id, used)),
                    _ => (0, node.step(&Step::Cancel(call.id), None)),
                };
                prop_assert_eq!(receipt.unwrap().state == ReservationState::Closed, call.is_open());
                if !core::mem::replace(&mut call.is_closed, true) {
                    call.uses(used, admitted);
                }
            }
            Event::Drain if left > 0 => {
                let all = Charge { cost: left, ..node.charges[0] };
                prop_assert!(node.allows(&[all]));
                checks.push(admitted.len());
                admitted.push((second, left));
            }
            Event::Refund(calls_back, units) if calls_back < checks.len() => {
                let (at, charged) = &mut admitted[checks[checks.len() - 1 - calls_back]];
                let (units, charged_at) =
                    (units.min(*charged), Timestamp::from_nanos(*at * SECOND));
                node.amend(Amend::refund(units, charged_at));
                *charged -= units;
            }
            Event::Reset => {
                node.amend(Amend::Set(0));
                *forgiven = admitted.len();
                // An ADJUST cannot know of a reset.
                checks.clear();
            }
            Event::Wait(seconds) => {
                node.wait(seconds);
                for call in calls.iter_mut().filter(|call| call.is_open()) {
                    let expires = call.expires_at.take_if(|at| *at <= node.second).is_some();
                    if expires && node.unsettled == UnsettledAction::Returned {
                        call.uses(0, admitted);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}

fn never_above_the_promise((quota, unsettled, events): History) -> TestCaseResult {
    let (mut node, mut model) = (Node::new(quota, unsettled), Model::default());
    for event in events {
        model.play(&mut node, event)?;
        // What is left could be admitted now.
        let mut sum = node.reading(0).remaining();
        for (from, units) in model.admitted[model.forgiven..].iter().rev() {
            sum += units;
            prop_assert!(promise(quota, *from, node.second).is_none_or(|most| sum <= most));
        }
    }
    Ok(())
}

fn units_are_conserved((quota, unsettled, events): History) -> TestCaseResult {
    let (mut node, mut model) = (Node::new(quota, unsettled), Model::default());
    for event in events.into_iter().chain([Event::Wait(1000)]) {
        model.play(&mut node, event)?;
        let due = |call: &Call| 3 * call.due;
        prop_assert_eq!(node.reading(1).fill.used(), Some(model.calls.iter().map(due).sum()));
        let open: u64 = model.calls.iter().filter(|call| call.is_open()).map(due).sum();
        prop_assert_eq!(node.state.reservations().reserved(node.charges[1].key), open);
    }
    let reservations = node.state.reservations();
    prop_assert_eq!(reservations.all.sums, Default::default());
    prop_assert_eq!((reservations.by_time.len(), reservations.bytes()), (0, 0));
    Ok(())
}

fn sweeps_and_restarts_change_nothing((quota, unsettled, events): History) -> TestCaseResult {
    let mut both = [(); 2].map(|()| (Node::new(quota, unsettled), Model::default()));
    for event in events {
        both.iter_mut().try_for_each(|(node, model)| model.play(node, event))?;
        both[1].0.sweep_and_restart();
        let state =
            |node: &Node| (node.reading(0), node.reading(1), node.state.reservations().hash());
        prop_assert_eq!(state(&both[0].0), state(&both[1].0));
    }
    Ok(())
}

fn holds(property: fn(History) -> TestCaseResult) {
    let cases = tiered(60, 2000, 100_000);
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    TestRunner::new(config).run(&histories(), property).unwrap();
}

#[test]
fn no_history_admits_more_than_promised() {
    holds(never_above_the_promise);
}

#[test]
fn every_history_conserves_units() {
    holds(units_are_conserved);
}

#[test]
fn no_history_depends_on_sweeps_and_restarts() {
    holds(sweeps_and_restarts_change_nothing);
}

#[test]
fn what_still_counts_is_refunded_whole_and_an_overrun_is_charged_whole() {
    for quota in quotas().into_iter().chain(Quota::fixed(UNITS, WINDOW, Align::First)) {
        let mut nodes = [60, 25].map(|estimate| {
            let mut node = Node::new(quota, UnsettledAction::Kept);
            node.wait(1);
            let id = node.reserve(1, estimate, estimate).unwrap().id;
            node.wait(2);
            node.settle(id, 25);
            node
        });
        assert_eq!(nodes[0].reading(0), nodes[1].reading(0));
        let node = &mut nodes[0];
        let (before, charged_at) = (node.reading(0), node.now().time);
        assert!(node.allows(&[Charge { cost: 9, ..node.charges[0] }]));
        node.amend(Amend::refund(9, charged_at));
        assert_eq!(node.reading(0), before);
        let id = node.reserve(2, 1, 1).unwrap().id;
        node.settle(id, 1000 * UNITS);
        node.amend(Amend::Subtract(1000 * UNITS));
        assert_eq!(node.reading(0).remaining(), before.remaining());
    }
}

#[test]
fn a_bucket_with_a_new_quota_refunds_nothing_and_grants_no_more() {
    let mut node = Node::new(quotas()[0], UnsettledAction::Kept);
    let id = node.reserve(1, 50, 50).unwrap().id;
    node.charges[0].quota = Quota::bucket(10, WINDOW, UNITS).unwrap();
    assert!(node.allows(&[Charge { cost: 40, ..node.charges[0] }]));
    let (before, totals) = (node.reading(0), vec![Amount::exactly(TOKENS, 51)]);
    let receipt = node.step(&Step::Prolong { id, totals, lease: None }, None);
    assert_eq!(receipt.unwrap().state, ReservationState::Denied);
    node.settle(id, 0);
    assert_eq!(node.reading(0), before);
}

/// The reservation's window then lies in the future. To charge it would wipe today's usage.
#[test]
fn a_reservation_from_before_the_clock_was_set_back_leaves_the_calendar_alone() {
    let mut node = Node::new(quotas()[4], UnsettledAction::Kept);
    let today = node.charges[0];
    let [opens_at, ends_at, next_ends_at] = [60, 61, 62].map(|days| MIDNIGHT + days * 86_400);
    let future = Boundaries { opens_at, ends_at, next_ends_at };
    node.charges[0].quota = Quota::calendar(UNITS, Period::Day, future).unwrap();
    let id = node.reserve(1, 0, 0).unwrap().id;
    node.charges[0] = today;
    assert!(node.allows(&[Charge { cost: 90, ..today }]));
    let (before, totals) = (node.reading(0), vec![Amount::exactly(TOKENS, 5)]);
    node.step(&Step::Prolong { id, totals, lease: None }, None);
    node.settle(id, 7);
    assert_eq!(node.reading(0), before);
}

/// Gateways charge tokens after the response. A charge that did not fit used to be dropped, and the
/// next check of cost 0 passed.
#[test]
fn debt_is_charged_whatever_the_verdict_and_denies_until_it_is_paid() {
    for (quota, limits) in quotas().into_iter().flat_map(|quota| [(quota, 1), (quota, 2)]) {
        let mut node = Node::new(quota, UnsettledAction::Kept);
        let [limit, other] = node.charges;
        let charges_for = |cost| [Charge { cost, on: ChargeOn::Retroactive, ..limit }, other];
        let verdicts = [0, 99, 0, 301, 0, 50].map(|cost| node.allows(&charges_for(cost)[..limits]));
        assert_eq!(verdicts, [true, true, true, true, false, false]);
        node.amend(Amend::Subtract(350));
        assert!(!node.allows(&charges_for(0)[..limits]));
        node.amend(Amend::Subtract(1));
        assert!(node.allows(&charges_for(0)[..limits]));
    }
}

/// `reset` and setting the clock changed each reservation while all checks waited.
#[test]
fn an_operator_changes_no_reservation_until_it_is_used_or_saved() {
    let actions: [fn(&mut Node); 2] = [
        |node| node.amend(Amend::Set(50)),
        |node| {
            node.state.set_clock(node.state.table_for_clock(node.now(), node.now().utc).unwrap())
        },
    ];
    for (action, restarts) in
        actions.into_iter().flat_map(|action| [(action, false), (action, true)])
    {
        let mut node = Node::new(quotas()[3], UnsettledAction::Kept);
        let ids: Vec<_> = (1..=50).map(|number| node.reserve(number, 1, 1).unwrap().id).collect();
        let before = node.state.reservations().snapshot();
        action(&mut node);
        let after = node.state.reservations().snapshot();
        assert!(before.iter_raw().zip(after.iter_raw()).all(|(old, new)| core::ptr::eq(old, new)));
        let later = node.reserve(51, 9, 9).unwrap().id;
        if restarts {
            node.sweep_and_restart();
        }
        for id in [ids[0], later] {
            node.settle(id, 0);
        }
        assert_eq!(node.reading(0).fill.used(), Some(50));
        assert_eq!(node.state.reservations().reserved(node.charges[0].key), 49);
        assert_eq!(before.iter().filter(|of| of.parts[0].refundable.len() == 1).count(), 50);
    }
}

/// Nodes of other versions walk all reservations for the hash, and must find the same.
#[test]
fn the_hash_is_that_of_a_walk() {
    let mut node = Node::new(quotas()[5], UnsettledAction::Kept);
    for number in 1..=30 {
        let id = node.reserve(number, 1, 1).unwrap().id;
        node.wait(1);
        match number % 3 {
            0 => _ = node.settle(id, 1),
            1 => _ = node.step(&Step::Prolong { id, totals: Vec::new(), lease: None }, None),
            _ => {}
        }
    }
    let reservations = node.state.reservations();
    let word = |(due_at, id): &(Timestamp, ReservationId)| {
        encoding::id_to_words(id.0)[0].wrapping_mul(due_at.as_nanos() | 1)
    };
    assert_eq!(
        reservations.hash(),
        reservations.by_time.iter().map(word).fold(0, u64::wrapping_add)
    );
    assert_eq!(reservations.retained_count(), 20);
    assert!(reservations.snapshot().iter().is_sorted_by_key(|found| found.id));
}
