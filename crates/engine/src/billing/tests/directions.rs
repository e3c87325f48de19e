//! Tests that a total differs from the callers' ledger only in the direction that its gaps report.

use alloc::collections::BTreeMap;

use crate::billing::totals::{GapDirection, GapScope, UNLISTED_KEEP};

use super::*;

#[derive(Clone, Copy, Debug)]
enum Event {
    Check(u64, u64),
    Refund(u64, u64),
    /// A node allows a request locally.
    Admit(u64, u64),
    /// That node charges what it has allowed.
    Pay,
    /// That node is lost.
    Lose,
    Keep(bool),
    Memory(TotalsHeadroom),
    Wait(u32),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let request = || (0..2_u64, 1..9_u64);
    let headrooms = [TotalsHeadroom::Any, TotalsHeadroom::Known, TotalsHeadroom::None];
    let event = prop_oneof![
        3 => request().prop_map(|(customer, units)| Event::Check(customer, units)),
        3 => request().prop_map(|(customer, units)| Event::Refund(customer, units)),
        2 => request().prop_map(|(customer, units)| Event::Admit(customer, units)),
        1 => Just(Event::Pay),
        1 => Just(Event::Lose),
        3 => any::<bool>().prop_map(Event::Keep),
        2 => prop::sample::select(headrooms.to_vec()).prop_map(Event::Memory),
        3 => (1..600_u32).prop_map(Event::Wait),
    ];
    prop::collection::vec(event, 1..25)
}

struct Trial {
    node: Node,
    /// The units that each customer was told of, by window.
    reported: BTreeMap<(u64, Window), i64>,
    deferred: Vec<(Charge, Now)>,
}

impl Trial {
    fn shortly_before_midnight() -> Self {
        let mut node = Node::at_noon();
        node.pass(DAY / 2 - 500);
        Self { node, reported: BTreeMap::new(), deferred: Vec::new() }
    }

    fn report(&mut self, customer: u64, units: i64) {
        let window = Window::resolved_for(&self.node.charge(customer, 0)).unwrap();
        *self.reported.entry((customer, window)).or_default() += units;
    }

    fn amend(&self, amend: Amend, charge: Charge) {
        self.node.apply(Command::Amend { charges: 1, amend, id: None }, charge, None);
    }

    fn apply_event(&mut self, event: Event) {
        match event {
            Event::Check(customer, units) => {
                self.node.check(customer, units);
                self.report(customer, units.cast_signed());
            }
            // Only what was billed can be refunded.
            Event::Refund(customer, _) if self.node.days(customer).is_empty() => {}
            Event::Refund(customer, units) => {
                self.amend(Amend::Subtract(units), self.node.charge(customer, 0));
                self.report(customer, -units.cast_signed());
            }
            Event::Admit(customer, units) => {
                self.deferred.push((self.node.charge(customer, units), self.node.now));
                self.report(customer, units.cast_signed());
            }
            Event::Pay => {
                for (charge, admitted) in core::mem::take(&mut self.deferred) {
                    self.amend(Amend::Late(admitted.into()), charge);
                }
            }
            Event::Lose => {
                for (_, admitted) in core::mem::take(&mut self.deferred) {
                    let span = Span::at(to_epoch_secs(admitted.utc));
                    let gap_event = TotalsEvent::Gap(
                        GapScope::all(LIMIT),
                        Gap { cause: GapCause::NodeLost, span },
                    );
                    self.node.state.totals_writer().apply_event(
                        gap_event,
                        self.node.now,
                        &mut GrowthBudget::default(),
                    );
                }
            }
            Event::Keep(is_kept) => self.node.keep(is_kept),
            Event::Memory(headroom) => self.node.headroom = headroom,
            Event::Wait(seconds) => self.node.pass(seconds),
        }
    }

    fn judge(&self) -> Result<(), TestCaseError> {
        let totals = self.node.state.totals();
        let series = &totals.head().series[&SERIES];
        for (&(customer, window), &reported) in &self.reported {
            let row = |found: &Customer| Some((found.units(window)?, found.gaps(window, series)));
            let Some((billed, gaps)) = totals.with_customer(key(customer), row).flatten() else {
                // An export names these gaps, and the end of a series.
                let is_named =
                    series.gaps_without_total().any(|gap| gap.intersect(window).is_some())
                        || series.ended_at.is_some_and(|ended_at| ended_at < window.ends_at);
                prop_assert!(
                    reported == 0 || is_named,
                    "{reported} units of {customer} have no row"
                );
                continue;
            };

            let error =
                if billed < reported { GapDirection::TooLow } else { GapDirection::TooHigh };
            let is_covered =
                [Some(error), Some(GapDirection::Both)].contains(&GapDirection::from_gaps(&gaps));
            prop_assert!(
                billed == reported || is_covered,
                "billed {billed}, told {reported}: {gaps:?}"
            );
        }
        Ok(())
    }
}

/// Regression: a late charge turned a refused unknown customer into a known one, so the customer's
/// next total lacked the gap.
#[test]
fn totals_that_are_opened_out_of_order_keep_the_gaps_of_unknown_customers() {
    use Event::*;

    let (tight, ample) = (Memory(TotalsHeadroom::Known), Memory(TotalsHeadroom::Any));
    let late_first = [Admit(0, 1), Wait(600), tight, Check(0, 1), ample, Pay, Check(0, 1)];
    let late_last = [tight, Check(0, 1), ample, Admit(0, 1), Wait(600), Check(0, 1), Pay];
    for events in [late_first, late_last] {
        let mut trial = Trial::shortly_before_midnight();
        events.into_iter().for_each(|event| trial.apply_event(event));
        trial.judge().unwrap();
    }
}

/// Regression: after a renaming, refunds went to the new limit, and the old row said `too_low`.
#[test]
fn a_window_that_loses_its_keep_may_be_too_high_but_not_one_that_gains_it() {
    let mut node = Node::at_noon();
    node.keep(false);
    node.pass(DAY);
    node.keep(true);

    let series = &node.state.totals().head().series[&SERIES];
    let directions = [NOON, NOON + DAY].map(|second| {
        let opens_at = second / DAY * DAY;
        GapDirection::from_gaps(&Vec::from_iter(
            series.gaps(Window { opens_at, ends_at: opens_at + DAY }),
        ))
    });
    assert_eq!(directions, [Some(GapDirection::Both), Some(GapDirection::TooLow)]);
}

/// Regression: its final rows were removed within minutes.
#[test]
fn a_payment_that_loses_its_keep_keeps_its_totals() {
    let mut node = Node::at_noon();
    node.check(0, 50);
    node.pass(2 * DAY);
    let series = Series { keep: UNLISTED_KEEP, ..Series::default() };
    let unlisted = RetainedLimit { limit: LIMIT, id: SERIES, series, charged_since: None };
    node.state.totals_writer().set_retained_limits(vec![unlisted], node.second());

    (0..PAGES).for_each(|_| node.pass(1));
    assert_eq!(node.days(0), [(50, true)]);
    assert!(node.state.totals().is_listed(LIMIT));
}

/// Regression: only the new series got the gap.
#[test]
fn a_lost_node_marks_the_series_that_its_limit_had_then() {
    let mut trial = Trial::shortly_before_midnight();
    for event in [Event::Check(0, 1), Event::Admit(0, 5), Event::Wait(1000)] {
        trial.apply_event(event);
    }
    let series = Series { keep: 3 * DAY, ..Series::default() };
    let other_keys = RetainedLimit { limit: LIMIT, id: SeriesId(78), series, charged_since: None };
    trial.node.state.totals_writer().set_retained_limits(vec![other_keys], trial.node.second());

    trial.apply_event(Event::Lose);
    assert_eq!(trial.node.days(0), [(1, false)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::test_effort::test_effort(1000, 100_000)))]

    /// Regression: a missed refund left a row that was `too_low`, and a node's deferred writes left
    /// no trace once their limit was removed.
    #[test]
    fn a_total_differs_from_the_ledger_only_in_the_direction_of_its_gaps(events in events()) {
        let mut trial = Trial::shortly_before_midnight();
        for event in events.into_iter().chain([Event::Pay]) {
            trial.apply_event(event);
        }
        trial.judge()?;
    }
}
