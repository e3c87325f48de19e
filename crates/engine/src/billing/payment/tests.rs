//! Example-based tests of a plan with credits and overage. See `properties` for generated
//! histories.

mod legacy;
mod legacy_model;
mod model;
mod properties;
mod races;
mod shop;

use alloc::vec::Vec;

use crate::billing::credits::{
    CreditChange, CreditChangeError, CreditChangeOutcome, ID_RETENTION_SECS, OPEN_GRANTS_MAX,
};
use crate::billing::holds::CustomerId;
use crate::billing::totals::{PAGES, TotalsEvent, Window};
use crate::charge::{Amend, CostSharing, LimitId};
use crate::command::{Command, Outcome};
use crate::decision::{Refusal, Retry};
use crate::growth_budget::GrowthBudget;
use crate::quota::{Kind, Quota, UNITS_MAX};
use crate::reservation::{LATE_SETTLEMENT_MAX, LIFETIME_MAX, Step};
use crate::rules;
use crate::session::RequestId;
use crate::time::Nanos;

use shop::{CREDITS, DAY, MIDNIGHT, Shop, key};

const PLAN: u64 = 60;
const OVERAGE: u64 = 50;

#[test]
fn a_denial_says_whether_the_next_window_or_a_grant_helps() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    assert_eq!(shop.check(100), Some([60, 0, 40]));
    assert_eq!(shop.retry(110), Retry::After(Nanos::from_secs(60)));
    assert_eq!(shop.retry(111), Retry::OnOthers(None));
}

/// Regression: the first link's total made the customer known, so the last one lacked its gap.
#[test]
fn an_unknown_customer_who_was_refused_gets_the_gap_on_each_link() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.details.growth_budget = GrowthBudget::NONE;
    assert!(shop.passes(&shop.links(70)));

    shop.details.growth_budget = GrowthBudget::default();
    shop.quotas[0] = PLAN + 1;
    assert!(shop.passes(&shop.links(1)) && shop.passes(&shop.links(5)));
    for rank in [0, 2] {
        let gaps = shop.state.totals().with_customer(key(rank), |customer| {
            customer.own_gaps(customer.totals[0].window).len()
        });
        assert_eq!(gaps, Some(1), "link {rank}");
    }
}

/// Regression: the total stayed as it was.
#[test]
fn a_refund_lowers_the_total_of_a_balance_that_was_given_up() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.grant(1, 30, None).unwrap();
    assert_eq!(shop.check(80), Some([60, 20, 0]));
    shop.state.credits_mut().apply(&CreditChange::DeleteBalances(CREDITS), shop.second()).unwrap();

    let refund = Command::Amend { charges: 3, amend: Amend::Subtract(25), id: None };
    shop.apply(refund, &shop.links(0), None);
    assert_eq!(shop.totals()[0], [55, 0, 0]);
}

/// Regression: the check was refused until the sweep had moved the table's horizon.
#[test]
fn the_first_check_after_a_jump_of_years_is_decided() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.now = shop.now.after(Nanos::from_secs(20 * 365 * u64::from(DAY)));
    assert_eq!(shop.check(100), Some([60, 0, 40]));
}

#[test]
fn the_parts_of_one_check_cannot_spend_the_same_units() {
    let mut shop = Shop::new([PLAN, 0]);
    shop.grant(1, 30, None).unwrap();
    for (cost, paid) in [(46, [0, 0, 0]), (45, [60, 30, 0])] {
        let mut second = shop.links(cost);
        crate::chain::renumber(&mut second, 1);
        shop.apply(
            Command::Check { charges: 6, id: None },
            &[shop.links(cost), second].concat(),
            None,
        );
        assert_eq!(shop.totals()[0], paid);
    }
}

#[test]
fn nothing_is_paid_if_another_limit_denies() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.grant(1, 30, None).unwrap();
    let mut charges = shop.links(100);
    charges.push(crate::charge::Charge {
        quota: Quota::Blocked(Kind::Fixed),
        cost: 1,
        ..crate::charge::Charge::PLACEHOLDER
    });
    shop.apply(Command::Check { charges: 4, id: None }, &charges, None);
    assert_eq!(shop.check(140), Some([60, 30, 50]));
}

#[test]
fn a_balance_pays_whole_costs_in_a_chain_that_does_not_split() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.sharing = CostSharing::Whole;
    shop.grant(1, 30, None).unwrap();
    assert_eq!(
        [50, 31, 20].map(|cost| shop.check(cost).unwrap()),
        [[50, 0, 0], [0, 0, 31], [0, 20, 0]]
    );

    shop.check(10).unwrap();
    let (id, _) = shop.reserve(10, 10).unwrap();
    shop.settle(id, 25);
    assert_eq!(shop.totals()[0], [60, 45, 31]);
    assert_eq!(shop.breakdown().balance, -15);
}

/// Regression: the plan had no counter, so it paid for everything.
#[test]
fn a_debt_is_refused_if_its_link_has_no_capacity() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.sharing = CostSharing::SplitRetroactive;
    let links = shop.links(5);
    shop.state.table().set_limit_cap(links[0].limit, 0);
    let outcome = shop.apply(Command::Check { charges: 3, id: None }, &links, None);
    assert!(matches!(outcome, Outcome::Refused(Refusal::TableFull { .. })), "{outcome:?}");
}

/// Regression: it went to the grant that had paid today, so expired units came back.
#[test]
fn a_refund_for_yesterday_goes_to_the_grant_that_paid_last_then() {
    let mut shop = Shop::new([0, 0]);
    shop.grant(1, 50, Some(MIDNIGHT)).unwrap();
    shop.grant(2, 500, None).unwrap();
    shop.check(60).unwrap();
    shop.pass(100);
    shop.check(50).unwrap();
    let charged_second = core::num::NonZeroU32::new(MIDNIGHT - 60);
    shop.amend(Amend::dated_refund(30, Default::default(), charged_second));
    assert_eq!((shop.breakdown().expired, shop.breakdown().balance), (20, 450));
}

#[test]
fn a_balance_without_a_grant_refuses_an_adjustment() {
    assert_eq!(Shop::new([0, 0]).amend(Amend::Add(30)), Outcome::Refused(Refusal::NoGrant));
}

/// Regression: headers told of the empty plan, and clients waited for the next month.
#[test]
fn the_last_link_that_has_paid_is_the_binding_one() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    let outcome = shop.apply(Command::Check { charges: 3, id: None }, &shop.links(70), None);
    assert!(
        matches!(outcome, Outcome::Decided(decision) if decision.binding == Some(2)),
        "{outcome:?}"
    );
}

#[test]
fn a_balance_cannot_be_set() {
    let mut shop = Shop::new([0, 0]);
    assert_eq!(shop.amend(Amend::Set(0)), Outcome::Refused(Refusal::BalanceCannotBeSet));
}

#[test]
fn an_id_names_one_grant_until_it_is_forgotten() {
    let mut shop = Shop::new([0, 0]);
    shop.grant(1, 30, Some(MIDNIGHT)).unwrap();
    assert_eq!(shop.grant(1, 31, Some(MIDNIGHT)), Err(CreditChangeError::AmountMismatch(30)));
    assert_eq!(shop.grant(1, 30, None), Err(CreditChangeError::ExpiryMismatch));

    shop.pass(ID_RETENTION_SECS);
    assert_eq!(shop.grant(1, 30, Some(MIDNIGHT)), Ok(CreditChangeOutcome::Replayed));
    shop.pass(DAY);
    assert_eq!(shop.statement(), (Vec::new(), 0));
    assert_eq!(shop.breakdown().expired, 30);
    assert_eq!(shop.grant(1, 31, None), Ok(CreditChangeOutcome::Applied));
}

#[test]
fn a_grant_that_is_exhausted_frees_capacity_for_another() {
    let mut shop = Shop::new([0, 0]);
    for number in 0..OPEN_GRANTS_MAX as u32 {
        shop.grant(number, 5, None).unwrap();
    }
    assert_eq!(shop.grant(100, 5, None), Err(CreditChangeError::TooManyOpen));
    assert_eq!(shop.grant(7, 5, None), Ok(CreditChangeOutcome::Replayed));
    shop.check(5).unwrap();
    assert_eq!(shop.grant(100, 5, None), Ok(CreditChangeOutcome::Applied));
}

#[test]
fn a_balance_is_low_once_until_a_grant_lifts_it() {
    let mut shop = Shop::new([0, 0]);
    shop.state.credits_mut().set_low_thresholds([(shop::CREDITS, 10)].into());
    shop.grant(1, 30, None).unwrap();
    shop.check(19);
    shop.check(1);
    shop.amend(Amend::Subtract(9));
    shop.check(15);
    shop.grant(2, 3, None).unwrap();
    shop.grant(3, 50, Some(MIDNIGHT)).unwrap();
    shop.pass(60);

    let queue = shop.state.credits_mut().drain_low_balance_events().queue;
    assert_eq!(
        queue.iter().map(|event| (event.grant_count, event.balance)).collect::<Vec<_>>(),
        [(1, 10), (3, 7)]
    );
}

#[test]
fn a_damaged_balance_is_refused_or_works() {
    let mut shop = Shop::new([0, 0]);
    shop.grant(1, 30, None).unwrap();
    shop.grant(2, 9, Some(MIDNIGHT)).unwrap();
    shop.check(20);
    let bytes = shop.encoded_balances();
    let mut ages = &bytes[..];
    crate::billing::credits::Balance::decode(&mut ages).unwrap();
    for place in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[place] ^= 0xff;
        let mut shop = Shop::new([0, 0]);
        shop.load_balances(&damaged);
        shop.report_debt(40);
        let _ = shop.grant(3, 5, None);
        shop.amend(Amend::Subtract(70));
        shop.pass(ID_RETENTION_SECS + DAY);
        let is_whole = crate::billing::credits::Balance::decode(&mut &bytes[..place]).is_some();
        assert_eq!(is_whole, place >= bytes.len() - ages.len());
    }
}

const TODAY: Window = Window { opens_at: MIDNIGHT - DAY, ends_at: MIDNIGHT };

#[test]
fn an_unsettled_estimate_is_booked_once_no_settlement_can_come() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.reserve(70, 70).unwrap();
    shop.check(5).unwrap();
    shop.pass((LIFETIME_MAX.as_secs_ceil() + LATE_SETTLEMENT_MAX.as_secs_ceil()) as u32 - 1);
    assert_eq!(shop.totals()[0], [5, 0, 0]);

    shop.pass(1);
    assert_eq!(shop.totals(), [[60, 0, 15], [0; 3]]);
    let estimated = [0, 2].map(|rank| {
        shop.state.totals().with_customer(key(rank), |customer| customer.estimated(TODAY))
    });
    assert_eq!(estimated, [Some(55), Some(15)]);
}

#[test]
fn a_settlement_needs_no_capacity_and_finds_the_name() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    let (id, _) = shop.reserve(0, 0).unwrap();
    let name = TotalsEvent::Name { key: key(0), name_mask: 1, name: b"acme" };
    shop.state.totals_writer().apply_event(name, shop.now, &mut GrowthBudget::default());
    shop.state.table().set_limit_cap(LimitId(3), 0);
    shop.details.growth_budget = GrowthBudget::NONE;
    shop.pass(4);
    for _ in 0..PAGES {
        // Each step of the clock sweeps some pages.
        shop.state
            .expire(&mut crate::table::DecisionClock::at(shop.now.after(Nanos::from_secs(4))));
        shop.pass(0);
    }

    shop.settle(id, 100);
    assert_eq!(shop.totals()[0], [60, 0, 40]);
    assert_eq!(shop.check(11), None);
    let name = shop.state.totals().with_customer(key(2), |customer| customer.name.to_vec());
    assert_eq!(name.unwrap(), b"acme");
}

#[test]
fn a_settlement_is_booked_after_the_policy_has_lost_its_links() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    let (id, _) = shop.reserve(1, 1).unwrap();
    shop.state.totals_writer().set_retained_limits(Vec::new(), shop.second());
    shop.settle(id, 100);
    assert_eq!(shop.totals()[0], [60, 0, 40]);
}

#[test]
fn a_settlement_leaves_a_gap_if_its_balance_was_given_up() {
    let mut shop = Shop::new([0, 0]);
    shop.grant(1, 30, None).unwrap();
    let (id, _) = shop.reserve(9, 9).unwrap();
    shop.state
        .credits_mut()
        .apply(&crate::billing::credits::CreditChange::DeleteBalances(shop::CREDITS), 0)
        .unwrap();
    shop.settle(id, 9);
    let gaps = shop.state.totals().with_customer(key(1), |customer| customer.own_gaps(TODAY).len());
    assert_eq!(gaps, Some(1));
}

/// Regression: the chain stopped splitting, so the estimate chose the link that paid.
#[test]
fn a_link_in_shadow_mode_denies_nothing_and_pays_last() {
    for estimate in [1, 70, 500] {
        let mut shop = Shop::new([PLAN, OVERAGE]);
        shop.overage = crate::charge::Effect::Shadow;
        shop.grant(1, 30, None).unwrap();
        let (id, granted) = shop.reserve(estimate, 1).unwrap();
        assert_eq!((granted, shop.check(65)), (estimate, Some([60, 5, 0])));
        shop.settle(id, 20);
        assert_eq!([99, 9].map(|cost| shop.check(cost).unwrap()), [[0, 5, 0], [0, 0, 9]]);
        assert_eq!(shop.totals()[0], [60, 30, 9]);
    }
}

#[test]
fn holds_with_equal_terms_stay_one_sum() {
    let mut shop = Shop::new([0, OVERAGE]);
    for _ in 0..50 {
        shop.quotas[0] = 500;
        shop.reserve(1, 1).unwrap();
        shop.quotas[0] = 1000;
        shop.check(1).unwrap();
        shop.pass(1);
    }
    let (capture, ()) = shop.state.capture(|| ()).unwrap();
    let sums: Vec<_> = capture.saved.holds.iter().flat_map(|(_, holds)| holds.sums()).collect();
    assert_eq!(sums.iter().map(|sum| sum.units()).collect::<Vec<_>>(), [50]);
}

#[test]
fn a_reservation_from_before_holds_ends_beside_a_hold() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.grant(1, 30, None).unwrap();
    shop.state.reset_rules_version(rules::BILLING);
    let (charged, _) = shop.reserve(80, 80).unwrap();
    shop.state.reset_rules_version(rules::LATEST);
    let (held, units) = shop.reserve(99, 1).unwrap();
    assert_eq!((units, shop.totals()[0]), (60, [60, 20, 0]));
    assert!(!shop.prolong(charged, 81));

    shop.restart();
    shop.settle(charged, 10);
    shop.settle(held, 55);
    assert_eq!(shop.totals()[0], [60, 5, 0]);
}

/// Regression: both refunds counted against the second day, so the plan got the second one.
#[test]
fn refunds_for_two_closed_windows_each_reach_their_last_link() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    for _ in 0..2 {
        shop.check(80).unwrap();
        shop.now = shop.now.after(Nanos::from_secs(DAY.into()));
    }
    for (day, rank) in [(0, 2), (1, 2), (0, 0)] {
        let charged_second = core::num::NonZeroU32::new(MIDNIGHT - 60 + day * DAY);
        shop.amend(Amend::dated_refund(20, Default::default(), charged_second));
        let changed: Vec<u64> = shop.details.adjustments.iter().map(|link| link.key).collect();
        assert_eq!(changed, [key(rank).short()]);
    }
}

/// Regression: the refund came off the overage of earlier requests, and the credits were gone.
#[test]
fn a_check_that_is_undone_returns_to_the_links_that_paid() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.check(90).unwrap();
    shop.grant(1, 10, None).unwrap();
    assert_eq!(shop.check(15), Some([0, 10, 5]));

    let mut refunds = shop.links(15);
    super::refund_by_link(&mut refunds, &shop.links(15), &shop.details.readings);
    for group in super::refund_groups(&refunds) {
        let amend = Amend::Subtract(group[0].cost);
        shop.apply(Command::Amend { charges: group.len() as u16, amend, id: None }, &group, None);
    }
    assert_eq!((shop.totals()[0], shop.breakdown().balance), ([60, 0, 30], 10));
}

/// Regression: a client that lost the denial sent the check again, and paid its debt twice.
#[test]
fn each_number_of_a_session_pays_its_denied_debt_once() {
    let mut shop = Shop::new([PLAN, 0]);
    shop.check(PLAN).unwrap();
    shop.sharing = CostSharing::SplitRetroactive;
    let Outcome::SessionOpened(session) = shop.apply(Command::OpenSession { owner: 1 }, &[], None)
    else {
        panic!("no session")
    };
    for (sequence, total) in [(1, 65), (1, 65), (3, 70), (1026, 75), (1025, 80), (3, 80)] {
        let id = Some(RequestId::Numbered { session, sequence });
        shop.apply(Command::Check { charges: 3, id }, &shop.links(5), None);
        assert_eq!(shop.totals()[0][0], total);
        shop.restart();
    }
}

#[test]
fn used_up_grants_stop_no_order_and_are_forgotten_in_the_end() {
    let mut shop = Shop::new([0, 0]);
    for number in 0..3 {
        assert_eq!(shop.grant(number, UNITS_MAX, None), Ok(CreditChangeOutcome::Applied));
        shop.check(UNITS_MAX).unwrap();
    }
    shop.pass(2 * ID_RETENTION_SECS - 1);
    assert_eq!(shop.grant(2, UNITS_MAX, None), Ok(CreditChangeOutcome::Replayed));
    shop.pass(1);
    assert_eq!(shop.statement(), (Vec::new(), 0));

    shop.amend(Amend::Add(7));
    assert_eq!(shop.breakdown().balance, -7, "the balance knows that it had a grant");
}

#[test]
fn a_hold_counts_in_a_statement_but_sends_no_notice() {
    let mut shop = Shop::new([PLAN, 0]);
    shop.state.credits_mut().set_low_thresholds([(shop::CREDITS, 10)].into());
    shop.grant(1, 30, None).unwrap();
    let (id, _) = shop.reserve(85, 85).unwrap();
    let statement = shop.state.statement(shop::CREDITS, key(1), shop.now).unwrap();
    assert_eq!(
        (statement.balance.breakdown(shop.second()).balance, statement.held[0].units),
        (5, 25)
    );

    shop.follow_up(&Step::Cancel(id));
    assert_eq!(shop.state.credits_mut().drain_low_balance_events().queue, []);
}

#[test]
fn a_paid_check_waits_neither_for_orders_nor_for_other_customers() {
    let shop = Shop::new([0, 0]);
    shop.grant(1, 30, None).unwrap();
    let orders = shop.state.credits();
    let ledger = orders.ledger();
    let _other = ledger.holds.lock_one(CustomerId(u64::MAX));

    let operands = crate::batch::Operands { charges: &shop.links(7), ..Default::default() };
    let check = Command::Check { charges: 3, id: None };
    shop.state.apply_at(check, operands, shop.now, &mut Default::default());
    assert_eq!(shop.totals()[0], [0, 7, 0]);
}

/// Regression: a call that was refunded before its late charge still cost overage, without a gap.
#[test]
fn a_refund_before_its_late_charge_gives_the_right_bill_or_a_gap() {
    let sizes = [0, 3, 10, 16];
    for [before, alone, between, after] in
        (0..256).map(|n| [0, 2, 4, 6].map(|at| sizes[n >> at & 3]))
    {
        let mut shop = Shop::new([10, 100]);
        shop.state.totals_writer().sync_members(&[1, 2, 3], 0, shop.now);
        shop.check(before).unwrap();
        let in_plan = alone.min(10_u64.saturating_sub(before));
        let mut late = vec![shop.links(in_plan)[0].without_chain()];
        if alone > in_plan {
            late.extend([shop.links(alone - in_plan)[2], shop.links(0)[0]]);
        }

        shop.amend(Amend::Subtract(alone));
        shop.check(between).unwrap();
        let amend = Amend::Late(shop.now.into());
        shop.apply(Command::Amend { charges: late.len() as u16, amend, id: None }, &late, None);
        shop.check(after).unwrap();

        let row = |customer: &crate::billing::totals::Customer| {
            (customer.units(TODAY).unwrap(), !customer.own_gaps(TODAY).is_empty())
        };
        let (overage, has_gap) = shop.state.totals().with_customer(key(2), row).unwrap_or_default();
        let due = (before + between + after).saturating_sub(10).cast_signed();
        let case = [before, alone, between, after];
        assert!(overage <= due || has_gap, "{overage} for {case:?}");
        assert!(!has_gap || alone > in_plan, "{case:?}");
        // Calls at both sides of the partition may share included units.
        assert!(overage == due || has_gap || between > 0, "{overage} for {case:?}");
    }
}

/// Regression: the refund went to the credits, and the call was billed as overage without a gap.
#[test]
fn a_refund_of_the_middle_link_before_a_late_charge_leaves_a_gap() {
    for refunded in [0, 4] {
        let mut shop = Shop::new([10, 100]);
        shop.state.totals_writer().sync_members(&[1, 2, 3], 0, shop.now);
        shop.grant(1, 50, None).unwrap();
        shop.check(60).unwrap();
        shop.amend(Amend::Subtract(refunded));

        let late = Command::Amend { charges: 2, amend: Amend::Late(shop.now.into()), id: None };
        shop.apply(late, &[shop.links(4)[2], shop.links(0)[0]], None);
        let gaps = shop.state.totals().with_customer(key(2), |known| known.own_gaps(TODAY).len());
        assert_eq!(gaps, Some(usize::from(refunded > 0)));
    }
}
