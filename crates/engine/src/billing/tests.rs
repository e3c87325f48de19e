//! Tests of usage totals in cases that the simulation misses, because its runs are too short or
//! have too much memory.

use alloc::vec::Vec;

use proptest::prelude::*;

use crate::batch::{
    Command, CommandBatch, CommandDetails, GROWTH_BUDGET_INDEXES, Operands, Outcome, Outcomes,
};
use crate::billing::totals::{
    Customer, FINAL_AFTER, Gap, GapCause, Gaps, PAGES, RetainedLimit, SavedTotals, Series,
    SeriesId, Span, Total, TotalsEvent, Window, to_epoch_secs,
};
use crate::billing::totals_store::TotalsWriter;
use crate::charge::{Amend, Charge, LimitId};
use crate::decision::{Refusal, Shortage};
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::key::{Key, Seed};
use crate::kinds::{Boundaries, Period};
use crate::quota::Quota;
use crate::reservation::{Amount, Meter, ReservationTerms, Step, UnsettledAction};
use crate::session::{IdempotencyKey, RequestId, SessionError};
use crate::state::State;
use crate::table::DecisionClock;
use crate::time::{Nanos, Now, SECOND, Timestamp, UtcTime};

mod directions;
mod removals;
mod retention;
mod write_offs;

const DAY: u32 = 86_400;
const NOON: u32 = 20_000 * DAY + DAY / 2;
const LIMIT: LimitId = LimitId(1);
const SERIES: SeriesId = SeriesId(77);

/// A state that keeps the days of one limit for three days.
struct Node {
    state: State,
    now: Now,
    headroom: TotalsHeadroom,
}

fn key(customer: u64) -> Key {
    Key::from_words([(customer + 1) << 56; 2])
}

impl Node {
    fn at_noon() -> Self {
        let utc = UtcTime::from_nanos(u64::from(NOON) * SECOND);
        let (state, now) =
            (State::new(99, &Seed::new([7; 16])), Now::new(Timestamp::from_nanos(1), utc));
        let node = Self { state, now, headroom: TotalsHeadroom::Any };
        node.keep(true);
        node
    }

    fn keep(&self, is_kept: bool) {
        let series = Series { keep: 3 * DAY, ..Series::default() };
        let kept = RetainedLimit { limit: LIMIT, id: SERIES, series, charged_since: None };
        self.state
            .totals_writer()
            .set_retained_limits(is_kept.then_some(kept).into_iter().collect(), self.second());
    }

    fn second(&self) -> u32 {
        to_epoch_secs(self.now.utc)
    }

    fn pass(&mut self, seconds: u32) {
        self.now = self.now.after(Nanos::from_secs(seconds.into()));
        self.state.expire(&mut DecisionClock::new(|| self.now));
    }

    fn charge(&self, customer: u64, cost: u64) -> Charge {
        let opens_at = self.second() / DAY * DAY;
        let day =
            Boundaries { opens_at, ends_at: opens_at + DAY, next_ends_at: opens_at + 2 * DAY };
        Charge::new(key(customer), Quota::calendar(1000, Period::Day, day).unwrap(), cost, LIMIT)
    }

    fn apply(&self, command: Command, charge: Charge, step: Option<&Step>) -> Outcome {
        let mut batch = CommandBatch::default();
        batch.push(command, Operands { charges: &[charge], step, ..Operands::default() });
        let refusal = Refusal::TableFull { limit: None, shortage: Shortage::from_word(0) };
        let budget = GROWTH_BUDGET_INDEXES.iter().find(|(_, totals)| *totals == self.headroom);
        let refused = &[(budget.unwrap().0 as u32, refusal)];
        let mut outcomes = Outcomes::default();
        self.state.apply_batch(
            &batch,
            self.now,
            refused,
            Some(&mut outcomes),
            &mut CommandDetails::default(),
        );
        outcomes.list[0]
    }

    fn check(&self, customer: u64, cost: u64) {
        self.apply(Command::Check { charges: 1, id: None }, self.charge(customer, cost), None);
    }

    /// The units of each day, and whether they are complete.
    fn days(&self, customer: u64) -> Vec<(i64, bool)> {
        let saved = self.state.totals().snapshot();
        let Some((_, found)) = saved.customers().find(|(known, _)| *known == key(customer)) else {
            return Vec::new();
        };
        let row = |total: &Total| {
            (total.units, found.gaps(total.window, &saved.series[&SERIES]).is_empty())
        };
        found.totals.iter().map(row).collect()
    }
}

#[test]
fn a_refund_of_a_final_total_corrects_the_current_one() {
    let mut node = Node::at_noon();
    node.check(0, 100);
    let amend = Amend::refund(30, node.now.time);
    node.pass(DAY / 2 + FINAL_AFTER);
    node.apply(Command::Amend { charges: 1, amend, id: None }, node.charge(0, 0), None);
    assert_eq!(node.days(0), [(100, true), (-30, true)]);
    node.check(0, 5);
    assert_eq!(node.days(0), [(100, true), (-25, true)]);
}

/// Regression: with quota shares in use, a charge just after a wall time step was treated as
/// preceding the step, so its refund went to the previous day's total.
#[test]
fn a_refund_of_a_charge_just_after_a_wall_time_step_goes_to_the_new_day() {
    let mut node = Node::at_noon();
    node.check(0, 100);
    node.pass(1);
    node.now.utc = node.now.utc.after(Nanos::from_secs(DAY.into()));
    let (at, size) = (node.now.time.after(Nanos::from_secs(1)), Nanos::from_secs(DAY.into()));
    node.state.push_wall_time_step(crate::state::WallTimeStep { at, size });
    node.check(0, 9);
    let amend = Amend::refund(5, node.now.time);
    node.apply(Command::Amend { charges: 1, amend, id: None }, node.charge(0, 0), None);
    assert_eq!(node.days(0), [(100, true), (4, true)]);
}

/// A node whose clock is ahead has opened tomorrow's total. A refund for today came off that.
#[test]
fn a_refund_passes_over_a_total_that_was_opened_early() {
    let mut node = Node::at_noon();
    let mut ahead = Node::at_noon();
    node.pass(DAY / 2 - 5);
    ahead.pass(DAY / 2);
    node.check(0, 100);
    node.apply(Command::Check { charges: 1, id: None }, ahead.charge(0, 6), None);
    // Calendar time is paused, as it is after the clocks move backwards.
    node.now.time = node.now.time.after(Nanos::from_secs(9));
    node.check(0, 25);
    let amend = Amend::refund(25, node.now.time);
    node.apply(Command::Amend { charges: 1, amend, id: None }, node.charge(0, 0), None);
    assert_eq!(node.days(0), [(100, true), (6, true)]);
}

/// The node's clock moved backwards across midnight while the request waited for the log.
#[test]
fn a_local_answer_is_billed_in_the_day_whose_quota_it_uses() {
    let mut node = Node::at_noon();
    node.check(0, 100);
    node.pass(DAY / 2 - 1);
    let amend = Amend::Late(node.now.into());
    node.pass(2);
    node.apply(Command::Amend { charges: 1, amend, id: None }, node.charge(0, 7), None);
    assert_eq!(node.days(0), [(100, true), (7, true)]);
    // The day's quota is 1000, so only the second fits.
    node.check(0, 994);
    node.check(0, 993);
    assert_eq!(node.days(0), [(100, true), (1000, true)]);
}

#[test]
fn a_reservation_that_expires_after_midnight_leaves_its_first_day() {
    let mut node = Node::at_noon();
    node.pass(DAY / 2 - 1);
    for (unsettled, units) in [(UnsettledAction::Kept, 7), (UnsettledAction::Returned, 50)] {
        let amounts = vec![Amount::exactly(Meter(1), units)];
        let terms = vec![ReservationTerms::plain(0, 1, unsettled)];
        let step = Step::Reserve { amounts, terms, lease: Some(Nanos::from_secs(5)) };
        node.apply(Command::Reservation { charges: 1, id: None }, node.charge(0, 1), Some(&step));
    }
    assert_eq!(node.days(0), [(57, true)]);
    node.pass(10);
    node.check(0, 1);
    assert_eq!(node.days(0), [(7, true), (1, true)]);
}

/// Its units went to the total of the day before, although the quota of the new day had them.
#[test]
fn a_reservation_that_is_resolved_before_midnight_and_made_after_it_counts_in_the_new_day() {
    let mut node = Node::at_noon();
    node.check(0, 1);
    let charge = node.charge(0, 1);
    node.pass(DAY / 2);
    let terms = vec![ReservationTerms::plain(0, 1, UnsettledAction::Kept)];
    let step = Step::Reserve { amounts: vec![Amount::exactly(Meter(1), 7)], terms, lease: None };
    node.apply(Command::Reservation { charges: 1, id: None }, charge, Some(&step));
    assert_eq!(node.days(0), [(1, true), (7, true)]);
}

/// Regression: each attempt of a denied check was billed.
#[test]
fn the_debt_of_a_denied_check_is_billed_once() {
    let mut node = Node::at_noon();
    node.pass(DAY / 2 - 1);
    node.check(0, 1000);
    let passes = |node: &Node, name, cost: u32| {
        let id = IdempotencyKey {
            hash: [name; 12],
            request_hash: cost,
            ttl_secs: 60,
            owner: 0,
            is_adjustment: false,
        };
        let debt =
            Charge { on: crate::charge::ChargeOn::Retroactive, ..node.charge(0, cost.into()) };
        match node.apply(Command::Check { charges: 1, id: Some(RequestId::Key(id)) }, debt, None) {
            Outcome::Decided(decision) => decision.verdict == crate::decision::Verdict::Allow,
            other => panic!("{other:?}"),
        }
    };

    for (name, cost) in [(1, 30), (1, 30), (2, 30), (1, 5), (1, 5), (1, 30)] {
        assert!(!passes(&node, name, cost));
    }
    node.pass(1);
    assert!(passes(&node, 1, 30));
    assert_eq!(node.days(0), [(1065, true)]);
}

#[test]
fn without_capacity_requests_are_decided_and_only_those_who_were_refused_have_a_gap() {
    let mut node = Node::at_noon();
    node.check(0, 1);
    node.pass(DAY);
    node.headroom = TotalsHeadroom::Known;
    node.check(0, 2);
    assert_eq!(node.days(0), [(1, true), (2, true)]);
    node.check(1, 9);
    assert_eq!((node.days(0), node.days(1)), (vec![(1, true), (2, true)], vec![]));
    let counter = node.state.table().pin().read(&node.charge(1, 0), node.now);
    assert_eq!(counter.unwrap().used(), Some(9));
    node.headroom = TotalsHeadroom::None;
    node.check(0, 2);
    node.pass(DAY);
    node.check(0, 5);
    node.headroom = TotalsHeadroom::Any;
    node.check(0, 3);
    assert_eq!(node.days(0), [(1, true), (4, true), (3, false)]);
}

#[test]
fn totals_outlive_their_limit_and_then_give_their_memory_back() {
    let mut node = Node::at_noon();
    (0..20).for_each(|customer| node.check(customer, 1));
    node.pass(DAY);
    node.check(0, 2);
    node.keep(false);
    node.check(0, 2);
    assert_eq!(node.days(0), [(1, true), (2, false)]);
    node.pass(3 * DAY);
    (0..PAGES).for_each(|_| node.pass(1));
    assert_eq!((node.days(0), node.days(1)), (vec![(2, false)], vec![]));
    node.pass(400 * DAY);
    (0..PAGES).for_each(|_| node.pass(1));
    assert_eq!((node.state.totals().bytes(), node.state.totals().snapshot().hash()), (0, 0));
}

proptest! {
    #[test]
    fn totals_are_read_as_they_were_written(
        checks in prop::collection::vec((0..5_u64, 1..9_u64, 0..DAY), 1..30),
        name in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        let mut node = Node::at_noon();
        for (customer, cost, pause) in checks {
            node.check(customer, cost);
            node.state.totals_writer().apply_event(TotalsEvent::Name { key: key(customer), name_mask: 1, name: &name }, node.now, &mut GrowthBudget::default());
            node.pass(pause);
            (cost == 1).then(|| node.state.totals_writer().record_crash(node.now.utc));
        }
        let (saved, mut bytes) = (node.state.totals().snapshot(), Vec::new());
        saved.encode_head(&mut bytes);
        saved.encode_extensions(&mut bytes);
        saved.customers().for_each(|(key, customer)| customer.encode(key, &mut bytes));
        let mut rest = &bytes[..];
        let mut read = SavedTotals::decode_head(&mut rest).unwrap();
        read.decode_extensions(&mut rest).unwrap();
        while let Some((key, customer)) = Customer::decode(&mut rest) {
            read.insert(key, customer);
        }
        prop_assert!(rest.is_empty() && read.customers().eq(saved.customers()));
        let restored = TotalsWriter::new(crate::rules::SharedRulesVersion::latest());
        restored.restore(read);
        prop_assert_eq!(&restored.head().series, &saved.series);
        prop_assert_eq!(restored.bytes(), node.state.totals().bytes());
    }

    #[test]
    fn a_mark_of_format_5_is_a_gap_over_each_window_that_it_touches(
        gaps in prop::collection::vec((0..9 * DAY, 0..DAY), 0..6),
    ) {
        let mut series = Series::default();
        gaps.iter().for_each(|&(from, length)| series.mark(Span { from, to: from + length }));
        for opens_at in (0..10 * DAY).step_by(900) {
            let window = Window { opens_at, ends_at: opens_at + DAY };
            let is_touched = gaps.iter().any(|(from, length)| *from < window.ends_at && from + length >= opens_at);
            prop_assert_eq!(series.gaps(window).next(), is_touched.then_some(Gap { cause: GapCause::Unknown, span: Span::from_window(window) }));
        }
    }

    #[test]
    fn gaps_are_few_and_cover_all_that_was_recorded(
        recorded in prop::collection::vec((0..GapCause::ALL.len(), 0..DAY, 0..500_u32), 0..80),
    ) {
        let gap = |&(cause, from, length): &(usize, u32, u32)| Gap { cause: GapCause::ALL[cause].0, span: Span { from, to: from + length } };
        let gaps: Gaps<16> = recorded.iter().map(gap).collect();
        let causes = std::collections::BTreeSet::from_iter(recorded.iter().map(|(cause, ..)| cause));
        prop_assert!(gaps.all().len() <= causes.len().max(16));
        for recorded in recorded.iter().map(gap) {
            prop_assert!(gaps.all().iter().any(|gap| gap.cause == recorded.cause && gap.span.covers(recorded.span)));
        }
    }

    /// The model has, for each id, its cost, when it ends, and how many of its allows stand.
    #[test]
    fn an_id_is_billed_once_while_one_of_its_allows_stands(
        steps in prop::collection::vec((0..3_u8, 1..3_u32, prop::bool::weighted(0.3), 0..20_u32), 1..60),
    ) {
        let mut node = Node::at_noon();
        let mut model = std::collections::BTreeMap::<u8, (u32, u32, u32)>::new();
        let mut billed = 0;
        let mut revoked = std::collections::BTreeSet::new();
        for (name, cost, revokes, pause) in steps {
            node.pass(pause);
            model.retain(|_, (_, ends_at, allows)| *ends_at > node.second() && *allows > 0);
            let id = IdempotencyKey { hash: [name; 12], request_hash: cost, ttl_secs: 60, owner: 0, is_adjustment: false };
            let check = Command::Check { charges: 1, id: Some(RequestId::Key(id)) };
            // The first attempt is revoked first.
            let is_replay = model.get(&name).is_some_and(|(first, ..)| revokes && *first == cost && !revoked.insert(name));
            let command = if revokes { Command::Revoke { charges: 1, id, is_replay } } else { check };
            match (model.get_mut(&name), node.apply(command, node.charge(0, cost.into()), None)) {
                (Some((first, ..)), Outcome::BadId(SessionError::Reused)) if *first != cost => {}
                (Some((first, _, allows)), Outcome::Replayed(_)) if *first == cost => *allows += 1,
                (Some((first, _, allows)), Outcome::Amended(_)) if *first == cost => {
                    *allows -= 1;
                    billed -= if *allows == 0 { cost } else { 0 };
                }
                (None, Outcome::BadId(SessionError::Forgotten)) if revokes => {}
                (None, Outcome::Decided(_)) => {
                    model.insert(name, (cost, node.second() + 60, 1));
                    billed += cost;
                    revoked.remove(&name);
                }
                other => prop_assert!(false, "{other:?}"),
            }
            prop_assert_eq!(node.days(0).first().map_or(0, |day| day.0), i64::from(billed));
            // A node that has denied an attempt leaves no gap while a replay remains in effect.
            if let Some(done) = node.state.completed_request(RequestId::Key(id)) {
                prop_assert_eq!(u32::from(done.replays), model[&name].2 - u32::from(!revoked.contains(&name)));
            }
        }
    }

    #[test]
    fn no_bytes_make_a_reader_panic(bytes in prop::collection::vec(0..4_u8, 0..120)) {
        let (mut notes, mut again) = (&bytes[..], Vec::new());
        while let Some(totals_event) = TotalsEvent::decode(&mut notes) {
            totals_event.encode(&mut again);
        }
        prop_assert!(bytes.starts_with(&again));
        Customer::decode(&mut &bytes[..]);
        SavedTotals::decode_head(&mut &bytes[..]);
    }
}
