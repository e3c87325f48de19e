//! Tests of refunds that race with a node's corrections, late charges and late settlements.

use alloc::vec::Vec;
use core::num::NonZeroU32;

use crate::batch::{CommandBatch, CommandDetails, Operands};
use crate::billing::payment::{customer_of, refund_by_link};
use crate::billing::totals::{Customer, FINAL_AFTER, SeriesId, Span, Window};
use crate::charge::{Amend, CHARGES_MAX, Charge, CostSharing};
use crate::command::Command;
use crate::growth_budget::GrowthBudget;
use crate::kinds::UNLIMITED;
use crate::local::{Correction, LocalAdmission};
use crate::reservation::{Amount, Step};
use crate::rules;
use crate::session::{IdempotencyKey, RequestId};
use crate::table::DecisionClock;
use crate::time::{Nanos, Now};

use super::TODAY;
use super::shop::{DAY, Shop, TOKENS, key};

fn rules_of(has_format_8: bool) -> rules::RulesVersion {
    if has_format_8 { rules::CORRECTIONS } else { rules::HOLDS }
}

const TOMORROW: Window = Window { opens_at: TODAY.ends_at, ends_at: TODAY.ends_at + DAY };

/// Returns a shop in a cluster, whose customer has `credits`.
fn clustered(quotas: [u64; 2], credits: u64) -> Shop {
    let shop = Shop::new(quotas);
    shop.state.totals_writer().sync_members(&[1, 2, 3], 0, shop.now);
    if credits > 0 {
        shop.grant(1, credits, None).unwrap();
    }
    shop
}

impl Shop {
    fn correct(&self, corrections: &[Correction]) {
        let mut batch = CommandBatch::default();
        for correction in corrections {
            correction.push_to(&mut batch);
        }
        self.state.apply_batch(&batch, self.now, &[], None, &mut CommandDetails::default());
    }

    /// Charges a check that its node denies, and returns the node's corrections.
    fn charge_denied(&mut self, links: &[Charge], id: Option<IdempotencyKey>) -> Vec<Correction> {
        let check = Command::Check { charges: links.len() as u16, id: id.map(RequestId::Key) };
        self.apply(check, links, None);
        let mut charges = links.to_vec();
        refund_by_link(&mut charges, links, &self.details.readings);
        let span = Span::at(self.second());
        match id {
            Some(id) => vec![Correction::Revoke { charges, id, span, is_replay: false }],
            None => Correction::refunds(&charges, self.now.time, span).collect(),
        }
    }

    /// Returns the late charge of a call that a node has allowed as overage.
    fn admit_overage(&self, units: u64) -> [Correction; 1] {
        let links = self.links(units);
        [Correction::Charge(LocalAdmission::uncounted(vec![links[2]], &links, self.now), None)]
    }

    /// Applies a caller's refund to the links from `first_rank` on.
    fn refund(&mut self, first_rank: usize, units: u64, second: u32) {
        let mut links = self.links(0).split_off(first_rank);
        // A policy ranks the named link first.
        for (link, ranked) in links.iter_mut().zip(self.links(0)) {
            link.on = ranked.on;
        }
        let links = &links;
        let charged_second = NonZeroU32::new(second);
        let amend = Amend::dated_refund(units, self.now.time, charged_second);
        self.apply(Command::Amend { charges: links.len() as u16, amend, id: None }, links, None);
    }

    /// Returns whether each link's total for `window` has a gap.
    fn gaps(&self, window: Window) -> [bool; 3] {
        let has_gap = |customer: &Customer| !customer.own_gaps(window).is_empty();
        [0, 1, 2].map(|rank| self.state.totals().with_customer(key(rank), has_gap) == Some(true))
    }

    fn used_by_grant(&self) -> Vec<u64> {
        self.statement().0.iter().map(|grant| grant.used).collect()
    }
}

fn idempotency_key() -> IdempotencyKey {
    IdempotencyKey {
        hash: Default::default(),
        request_hash: 1,
        ttl_secs: 600,
        owner: 0,
        is_adjustment: false,
    }
}

/// Regression: the correction was lost on an emptied balance, and made emptied overage negative.
#[test]
fn a_refund_before_a_correction_gives_the_bill_without_the_denied_call() {
    let sizes = [2, 9, 13, 19];
    for number in 0..256 {
        let [allowed, denied, refunded] = [0, 2, 4].map(|at| sizes[number >> at & 3]);
        let refunded = refunded.min(allowed);
        let credits = if number & 64 == 0 { 0 } else { 5 };
        let id = (number & 128 == 0).then(idempotency_key);

        let [mut shop, mut expected] = [(); 2].map(|()| clustered([10, 100], credits));
        shop.check(allowed).unwrap();
        let corrections = shop.charge_denied(&shop.links(denied), id);
        shop.amend(Amend::Subtract(refunded));
        shop.correct(&corrections);
        expected.check(allowed - refunded).unwrap();

        let case = [allowed, denied, refunded, credits];
        assert_eq!(shop.totals(), expected.totals(), "{case:?}");
        assert_eq!(shop.statement(), expected.statement(), "{case:?}");
        assert_eq!(shop.gaps(TODAY), [false; 3], "{case:?}");
        assert_eq!(shop.check(30), expected.check(30), "the counters after {case:?}");
    }
}

#[test]
fn a_correction_that_a_balance_cannot_take_leaves_a_gap() {
    for (has_format_8, id) in [(true, None), (true, Some(idempotency_key())), (false, None)] {
        let mut shop = clustered([0, 0], 50);
        shop.state.reset_rules_version(rules_of(has_format_8));
        let balance = [shop.links(30)[1].without_chain()];
        let corrections = shop.charge_denied(&balance, id);
        shop.refund(1, 20, shop.second());
        shop.correct(&corrections);
        assert_eq!(
            (shop.totals()[0], shop.gaps(TODAY)),
            ([0; 3], [false, has_format_8, false]),
            "the correction leaves a gap"
        );
    }
}

#[test]
fn a_correction_that_cannot_reach_the_counter_of_the_plan_leaves_a_gap() {
    let mut shop = clustered([10, 100], 0);
    shop.check(10).unwrap();
    shop.quotas[0] = 0;
    let corrections = shop.charge_denied(&shop.links(4), None);
    shop.amend(Amend::Subtract(4));
    shop.correct(&corrections);
    assert_eq!((shop.totals()[0], shop.gaps(TODAY)), ([6, 0, 0], [true, false, true]));
}

/// Regression: the overage returned the units of another call, and no total had a gap.
#[test]
fn a_correction_without_the_parts_of_its_call_leaves_a_gap_if_it_reaches_a_later_link() {
    // The callers were told [6, 0, 5] in the first two cases.
    let cases = [
        (true, 6, [10, 0, 1], [true, false, true]),
        (false, 6, [10, 0, 1], [false; 3]),
        (true, 0, [0, 0, 0], [false; 3]),
    ];
    for (has_format_8, before, totals, gaps) in cases {
        for id in [None, Some(idempotency_key())] {
            let mut shop = clustered([10, 100], 0);
            shop.state.reset_rules_version(rules_of(has_format_8));
            shop.check(before).unwrap();
            let (charges, span) = (shop.links(6), Span::at(shop.second()));
            shop.charge_denied(&charges, id);
            if before > 0 {
                assert_eq!(shop.check(5), Some([0, 0, 5]));
            }

            let corrections = match id {
                Some(id) => vec![Correction::Revoke { charges, id, span, is_replay: false }],
                None => Correction::refunds(&charges, shop.now.time, span).collect(),
            };
            shop.correct(&corrections);
            assert_eq!(shop.totals()[0], totals, "{id:?}");
            assert_eq!(shop.gaps(TODAY), gaps, "an unknown split leaves a gap: {id:?}");
        }
    }
}

#[test]
fn the_refunds_of_the_largest_check_fit_into_one_command() {
    let mut shop = clustered([10, 100], 5);
    shop.check(20).unwrap();
    let chains = (0..CHARGES_MAX / 3).map(|number| {
        let mut links = shop.links(20);
        crate::chain::renumber(&mut links, number as u8);
        links
    });
    let charges: Vec<Charge> = chains.flatten().collect();
    let readings = shop.details.readings.repeat(CHARGES_MAX / 3);

    let mut refunds = charges.clone();
    refund_by_link(&mut refunds, &charges, &readings);
    assert!(refunds.len() <= CHARGES_MAX, "{}", refunds.len());
    assert_eq!(refunds.iter().map(|link| link.cost).sum::<u64>(), 20 * (CHARGES_MAX / 3) as u64);
}

/// Regression: the overage stayed billed without a gap, if the plan had no total or the refund named
/// the middle link.
#[test]
fn a_refund_that_overtakes_a_late_charge_leaves_a_gap_on_the_overage() {
    for (plan, credits, first_rank) in [(0, 9, 0), (0, 2, 0), (0, 9, 1), (10, 9, 1), (10, 2, 1)] {
        for (has_format_8, refunded) in [(true, 4), (true, 0), (false, 4)] {
            let mut shop = clustered([plan, 100], credits);
            shop.state.reset_rules_version(rules_of(has_format_8));
            shop.check(plan + credits).unwrap();
            let late = shop.admit_overage(4);
            shop.refund(first_rank, refunded, shop.second());
            shop.correct(&late);

            let has_gap = has_format_8 && refunded > 0;
            let case = [plan, credits, first_rank as u64, refunded];
            assert_eq!(shop.totals()[0][2], 4, "{case:?}");
            assert_eq!(shop.gaps(TODAY)[1..], [has_gap; 2], "{case:?}");
        }
    }
}

/// Regression: the late charge mistook the correction for its own refund, and left a gap.
#[test]
fn a_correction_before_a_late_charge_leaves_no_gap() {
    for sharing in [CostSharing::Whole, CostSharing::Split] {
        for id in [None, Some(idempotency_key())] {
            for version in [rules::CORRECTIONS, rules::UNRECORDED_CORRECTIONS] {
                let mut shop = clustered([10, 100], 0);
                shop.state.reset_rules_version(version);
                shop.sharing = sharing;
                let late = shop.admit_overage(4);
                let plan = [shop.links(8)[0]];
                let corrections = shop.charge_denied(&plan, id);
                shop.correct(&corrections);
                shop.correct(&late);

                let is_detached_by_node = sharing == CostSharing::Whole && id.is_none();
                let has_gap = version == rules::CORRECTIONS && !is_detached_by_node;
                assert_eq!(
                    (shop.totals()[0], shop.gaps(TODAY)),
                    ([0, 0, 4], [has_gap, false, has_gap]),
                    "{sharing:?} {id:?} {version:?}"
                );
            }
        }
    }
}

#[test]
fn a_refund_that_displaces_a_correction_leaves_a_gap_on_the_late_charge() {
    let mut shop = clustered([10, 100], 0);
    shop.check(10).unwrap();
    let late = shop.admit_overage(4);
    let corrections = shop.charge_denied(&shop.links(4), None);
    shop.refund(0, 4, shop.second());
    shop.correct(&corrections);
    shop.correct(&late);
    assert_eq!((shop.totals()[0], shop.gaps(TODAY)), ([6, 0, 4], [true, false, true]));
}

/// Regression: the gap had only the time at which the log applied the charge.
#[test]
fn a_late_charge_without_a_total_leaves_a_gap_at_the_time_of_its_request() {
    let mut shop = clustered([10, 100], 0);
    let (admitted, second) = (shop.now, shop.second());
    shop.pass(30);
    shop.details.growth_budget = GrowthBudget::NONE;
    let late = Command::Amend { charges: 1, amend: Amend::Late(admitted.into()), id: None };
    shop.apply(late, &[shop.links(4)[0].without_chain()], None);

    let head = shop.state.totals().head();
    let refused = head.series[&SeriesId(1)].record.refused.within(TODAY);
    let spans: Vec<Span> = refused.map(|gap| gap.span).collect();
    assert_eq!(spans, [Span { from: second, to: second + 30 }]);
}

#[test]
fn undoing_a_charge_that_got_no_total_refunds_no_total() {
    for id in [None, Some(idempotency_key())] {
        let mut shop = clustered([10, 100], 0);
        shop.details.growth_budget.totals = GrowthBudget::NONE.totals;
        let plan = [shop.links(4)[0].without_chain()];
        let corrections = shop.charge_denied(&plan, id);
        shop.correct(&corrections);
        assert_eq!(shop.totals()[0], [0, 0, 0], "{id:?}");
    }
}

#[test]
fn a_refund_that_no_link_takes_leaves_a_gap_on_the_late_charge() {
    let mut shop = clustered([0, 100], 9);
    shop.revoke(1);
    let late = shop.admit_overage(4);
    shop.refund(0, 4, shop.second());
    shop.correct(&late);
    assert_eq!((shop.totals()[0], shop.gaps(TODAY)), ([0, 0, 4], [false, true, true]));
}

/// Regression: the overage stayed billed without a gap, if the plan was still full after the refund.
#[test]
fn a_refund_that_overtakes_a_late_charge_leaves_a_gap_whatever_the_quota() {
    for used in [10, 12, 14, 30] {
        for is_downgrade in [true, false] {
            let mut shop = clustered([10, 100], 0);
            shop.check(10).unwrap();
            let late = shop.admit_overage(4);
            shop.quotas[0] = 30;
            shop.check(used - 10).unwrap();
            if is_downgrade {
                shop.quotas[0] = 10;
            }

            shop.refund(0, 4, shop.second());
            shop.correct(&late);
            assert_eq!(shop.totals()[0], [used - 4, 0, 4]);
            assert_eq!(shop.gaps(TODAY), [true, false, true], "{used} units were used");
        }
    }
}

/// Regression: a carried refund was not recorded, so the carried overage had no gap.
#[test]
fn a_carried_refund_that_overtakes_a_late_charge_leaves_a_gap() {
    let mut shop = clustered([10, UNLIMITED], 0);
    shop.check(10).unwrap();
    let (late, charged_second) = (shop.admit_overage(4), shop.second());
    shop.now = shop.now.after(Nanos::from_secs((FINAL_AFTER + 100).into()));
    shop.refund(0, 4, charged_second);
    shop.correct(&late);
    assert_eq!(shop.gaps(TOMORROW), [true, false, true]);
}

/// Regression: the refund went to the previous day, because that was the customer's last total.
#[test]
fn a_refund_that_overtakes_the_first_charge_of_a_day_goes_to_that_day() {
    let mut shop = clustered([10, 100], 0);
    shop.check(7).unwrap();
    shop.pass(100);
    let links = shop.links(4);
    let late = LocalAdmission::uncounted(vec![links[0]], &links, shop.now);
    shop.amend(Amend::refund(4, shop.now.time));
    shop.correct(&[Correction::Charge(late, None)]);
    assert_eq!(shop.totals(), [[7, 0, 0], [0; 3]]);
}

/// Regression: the refund skipped the late settlement instead of the new day's call.
#[test]
fn a_refund_of_a_late_settlement_skips_the_grants_of_later_windows() {
    for (has_format_8, used) in [(true, [0, 200]), (false, [200, 0])] {
        let mut shop = Shop::new([0, 0]);
        shop.state.reset_rules_version(rules_of(has_format_8));
        shop.grant(1, 1000, Some(TODAY.ends_at)).unwrap();
        shop.grant(2, 1000, None).unwrap();
        let (id, _) = shop.reserve(300, 300).unwrap();
        let reserved_at = shop.second();
        shop.pass(100);
        shop.check(200).unwrap();
        shop.settle(id, 300);
        shop.restart();

        shop.refund(1, 300, reserved_at);
        assert_eq!(shop.used_by_grant(), used);
        assert_eq!(shop.totals(), [[0; 3], [0, 200, 0]]);
    }
}

/// Regression: units of an expired grant paid the next day's debt, instead of lapsing.
#[test]
fn a_refund_pays_the_debt_of_a_later_window_only_from_a_running_grant() {
    for (expires_at, used, debt) in [(Some(TODAY.ends_at), 70, 20), (None, 90, 0)] {
        let mut shop = Shop::new([0, 0]);
        shop.grant(1, 100, expires_at).unwrap();
        shop.check(100).unwrap();
        let charged_second = shop.second();
        shop.pass(100);
        shop.amend(Amend::Add(20));

        shop.refund(0, 30, charged_second);
        assert_eq!((shop.used_by_grant(), shop.statement().1), (vec![used], debt));
        assert_eq!(shop.totals(), [[0, 70, 0], [0, 20, 0]]);
    }
}

/// Regression: a command that had read the clock before midnight waited for the customer's lock,
/// while a check moved the counter to the next day. It then used that day's plan.
#[test]
fn a_booking_that_waited_past_midnight_leaves_the_counter_and_the_total_equal() {
    for is_settlement in [true, false] {
        let mut shop = Shop::new([10, 100]);
        shop.check(10).unwrap();
        let (id, _) = shop.reserve(4, 4).unwrap();
        let (links, before) = (shop.links(4), shop.now);
        shop.pass(100);
        shop.check(1).unwrap();

        let ledger = shop.state.credits().ledger();
        let customer = customer_of(&links[0], shop.state.totals());
        let read = || -> Now { if ledger.holds.is_locked(customer) { shop.now } else { before } };
        let settle = Step::Settle { id, amounts: vec![Amount::exactly(TOKENS, 4)] };
        let (command, operands) = if is_settlement {
            let operands = Operands { step: Some(&settle), ..Operands::default() };
            (Command::Reservation { charges: 0, id: None }, operands)
        } else {
            let operands = Operands { charges: &links, ..Operands::default() };
            (Command::Amend { charges: 3, amend: Amend::AddCost, id: None }, operands)
        };
        let details = &mut CommandDetails::default();
        let table = shop.state.table();
        shop.state.apply(command, operands, &table.pin(), &mut DecisionClock::new(read), details);
        drop(table);

        let expected =
            if is_settlement { [[10, 0, 4], [1, 0, 0]] } else { [[10, 0, 0], [5, 0, 0]] };
        assert_eq!(shop.totals(), expected);
        assert_eq!(shop.check(10).unwrap()[0], 10 - expected[1][0]);
    }
}
