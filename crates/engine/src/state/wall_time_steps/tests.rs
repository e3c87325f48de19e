//! Tests that a refund reaches only the window of its charge, however wall time steps.

use proptest::prelude::*;

use crate::batch::{Command, CommandDetails, Operands};
use crate::charge::{Amend, Charge, LimitId};
use crate::key::{Key, Seed};
use crate::kinds::{Boundaries, Period};
use crate::quota::{Align, Quota};
use crate::state::{State, StateContents};
use crate::time::{SECOND, UtcTime};

use super::*;

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
const NOON: u64 = 20_000 * DAY + 12 * HOUR;

/// A state with four limits: a fixed day, a calendar day, a fixed day from the first charge, and a
/// level.
struct Node {
    state: State,
    now: Now,
}

impl Node {
    fn at_noon() -> Self {
        let now = Now::new(Timestamp::from_nanos(1), UtcTime::from_nanos(NOON * SECOND));
        let mut node = Self { state: State::new(9, &Seed::new([7; 16])), now };
        node.pass(0);
        node
    }

    fn pass(&mut self, seconds: u64) {
        self.now = self.now.after(Nanos::from_secs(seconds));
        self.state.observe_time(self.now);
    }

    /// Moves wall time alone. The state has not heard of it yet.
    fn step_wall_time(&mut self, seconds: u64) {
        self.now.utc = self.now.utc.after(Nanos::from_secs(seconds));
    }

    fn day(&self) -> u64 {
        self.now.calendar().as_nanos() / SECOND / DAY
    }

    fn charges(&self, cost: u64) -> [Charge; 4] {
        let [opens_at, ends_at, next_ends_at] =
            [0, 1, 2].map(|later| ((self.day() + later) * DAY) as u32);
        let quotas = [
            Quota::fixed(1000, Nanos::from_secs(DAY), Align::Clock),
            Quota::calendar(1000, Period::Day, Boundaries { opens_at, ends_at, next_ends_at }),
            Quota::fixed(1000, Nanos::from_secs(DAY), Align::First),
            Quota::level(1000),
        ];
        core::array::from_fn(|index| {
            let key = Key::from_words([(index as u64 + 1) << 56; 2]);
            Charge::new(key, quotas[index].unwrap(), cost, LimitId(index as u16 + 1))
        })
    }

    fn apply(&self, command: Command, cost: u64) {
        let operands = Operands { charges: &self.charges(cost), ..Operands::default() };
        self.state.apply_at(command, operands, self.now, &mut CommandDetails::default());
    }

    fn charge(&self, cost: u64) -> Timestamp {
        self.apply(Command::Check { charges: 4, id: None }, cost);
        self.now.time
    }

    fn refund(&self, units: u64, charged_at: Timestamp) {
        let amend = Amend::refund(units, charged_at);
        self.apply(Command::Amend { charges: 4, amend, id: None }, 0);
    }

    fn used(&self) -> [u64; 4] {
        let read = |charge| self.state.table().pin().read(&charge, self.now).unwrap();
        self.charges(0).map(|charge| read(charge).used().unwrap())
    }
}

/// All nodes were down while a window ended. The refund of a charge from before then emptied the
/// new window, which admitted twice its limit.
#[test]
fn a_refund_does_not_go_to_the_window_after_a_wall_time_step() {
    for is_recorded in [false, true] {
        let mut node = Node::at_noon();
        let charged_at = node.charge(100);
        node.pass(1);
        node.step_wall_time(DAY);
        if is_recorded {
            node.pass(1);
        }
        node.charge(300);
        node.refund(100, charged_at);
        assert_eq!(node.used(), [300; 4]);
    }
}

#[test]
fn a_refund_crosses_a_wall_time_step_within_its_window_and_follows_one_at_once() {
    let mut node = Node::at_noon();
    let charged_at = node.charge(100);
    node.step_wall_time(HOUR);
    node.pass(1);
    node.refund(30, charged_at);
    assert_eq!(node.used(), [70; 4]);
    node.step_wall_time(DAY);
    node.pass(1);
    node.refund(30, node.charge(100));
    assert_eq!(node.used(), [70, 70, 140, 140]);
}

#[test]
fn the_end_of_a_window_offset_is_a_step_of_the_calendar() {
    let mut node = Node::at_noon();
    node.now = node.now.with_window_offset(3 * DAY as u32);
    node.pass(2 * DAY);
    let charged_at = node.charge(100);
    node.now = node.now.with_window_offset(0);
    node.pass(1);
    node.charge(300);
    node.refund(100, charged_at);
    assert_eq!(node.used()[1], 300);
}

#[test]
fn a_refund_does_not_go_to_the_window_after_a_repair() {
    let mut node = Node::at_noon();
    node.pass(12 * HOUR - 5);
    let charged_at = node.charge(100);
    node.pass(10);
    node.charge(300);
    let to = UtcTime::from_nanos(NOON * SECOND);
    node.state.set_clock(node.state.table_for_clock(node.now, to).unwrap());
    node.now.utc = to;
    node.pass(1);
    node.refund(100, charged_at);
    assert_eq!(node.used(), [300; 4]);
    node.refund(5, node.charge(5));
    assert_eq!(node.used(), [300; 4]);
}

/// Older nodes that do not track steps make this refund, and our table must stay equal to theirs.
#[test]
fn without_their_rules_wall_time_steps_change_nothing() {
    let mut node = Node::at_noon();
    let charged_at = node.charge(100);
    node.state.reset_wall_time_steps();
    node.step_wall_time(DAY);
    node.pass(1);
    node.state.reset_wall_time_steps();
    node.charge(300);
    node.refund(100, charged_at);
    assert_eq!(node.used(), [200, 200, 300, 300]);
    assert_eq!(node.state.wall_time_steps().hash(), 0);
}

#[test]
fn a_decision_from_a_share_may_have_a_later_time_than_the_wall_time_step_after_it() {
    let (before, lease) = (Node::at_noon().now, Nanos::from_secs(1));
    let after = Now { utc: before.utc.after(Nanos::from_secs(HOUR)), ..before };
    let mut steps = WallTimeSteps::default();
    steps.observe(before, lease);
    steps.observe(after, lease);
    let since = |millis| steps.since(before.time.after(Nanos::from_millis(millis)), after);
    assert_eq!([since(999), since(1000)], [Nanos::from_secs(HOUR), Nanos::ZERO]);
}

#[test]
fn slewing_is_no_wall_time_step() {
    let mut node = Node::at_noon();
    node.step_wall_time(1);
    node.pass(1000);
    assert_eq!(node.state.wall_time_steps().all(), []);
}

proptest! {
    #[test]
    fn whatever_wall_time_steps_a_refund_goes_to_no_other_window(
        steps in prop::collection::vec(prop_oneof![20 => 0..HOUR / 2, 1 => 0..2 * DAY], 1..50),
        is_restored in any::<bool>(),
    ) {
        let (mut node, mut charges) = (Node::at_noon(), Vec::new());
        for seconds in &steps {
            node.charge(1);
            charges.push((node.charge(1), node.day()));
            node.step_wall_time(*seconds);
            node.pass(1);
        }
        if is_restored {
            let saved = node.state.capture(|| ()).unwrap().0.saved;
            let table = node.state.table_for_clock(node.now, node.now.utc).unwrap();
            node.state.reset_wall_time_steps();
            node.state.restore(StateContents { table, saved });
        }
        node.charge(100);
        for (charged_at, day) in charges {
            let before = node.used()[0];
            node.refund(1, charged_at);
            let [fixed, calendar, ..] = node.used();
            prop_assert_eq!(fixed, calendar);
            if day < node.day() {
                prop_assert_eq!(fixed, before);
            } else if steps.len() <= STEPS_MAX && day == NOON / DAY {
                prop_assert_eq!(fixed, before - 1);
            }
        }
    }
}
