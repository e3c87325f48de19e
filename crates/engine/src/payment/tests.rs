//! A plan, credits and overage, against a model that moves one unit at a time.

mod model;
mod shop;

use alloc::vec::Vec;

use proptest::prelude::*;

use crate::charge::{Amend, Sharing};
use crate::command::{Command, Outcome};
use crate::credits::{OPEN_GRANTS_MAX, OrderError, Ordered, REMEMBERED_FOR};
use crate::decision::{Refusal, Retry};
use crate::quota::{Kind, Quota};
use crate::reservation::{ReservationId, Step};
use crate::test_effort::tiered;
use crate::time::Nanos;

use model::{Held, Model};
use shop::{DAY, MIDNIGHT, Shop};

const PLAN: u64 = 60;
const OVERAGE: u64 = 50;

#[derive(Clone, Copy, Debug)]
enum Event {
    Check(u64),
    Debt(u64),
    Refund(u64),
    Reserve {
        most: u64,
        least: u64,
    },
    Prolong(usize, u64),
    Settle(usize, u64),
    Cancel(usize),
    /// Its amount and expiry follow from its number, so the same number again is a repeat.
    Grant(u32),
    Revoke(u32),
    Pass(u32),
    Restart,
}

fn request() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => (0..40_u64).prop_map(Event::Check),
        4 => (0..70_u64, 0..140_u64).prop_map(|(most, least)| Event::Reserve { most, least: least.min(most) }),
        1 => (0..9_usize, 0..30_u64).prop_map(|(which, more)| Event::Prolong(which, more)),
        3 => (0..9_usize, 0..60_u64).prop_map(|(which, used)| Event::Settle(which, used)),
        1 => (0..9_usize).prop_map(Event::Cancel),
    ]
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        14 => request(),
        1 => (0..30_u64).prop_map(Event::Debt),
        2 => (1..40_u64).prop_map(Event::Refund),
        4 => (0..9_u32).prop_map(Event::Grant),
        1 => (0..9_u32).prop_map(Event::Revoke),
        3 => (0..30_u32).prop_map(Event::Pass),
        1 => Just(Event::Restart),
    ]
}

/// The state and the model, side by side.
struct Trial {
    shop: Shop,
    model: Model,
    open: Vec<(ReservationId, Held)>,
    /// The units that callers were told they have used.
    told: u64,
}

impl Trial {
    /// `quotas` are those of the plan and the overage. Without both, the balance is alone.
    fn new(quotas: [u64; 2]) -> Self {
        let shop = Shop::new(quotas);
        Self { model: Model::new(quotas, shop.second()), shop, open: Vec::new(), told: 0 }
    }

    fn perform(&mut self, event: Event) {
        let Self { shop, model, open, told } = self;
        match event {
            Event::Check(cost) => {
                let parts = shop.check(cost);
                assert_eq!(parts, model.check(cost));
                *told += parts.map_or(0, |_| cost);
            }
            Event::Debt(cost) => assert_eq!(shop.report_debt(cost), model.report_debt(cost)),
            Event::Refund(units) => {
                let reserved: u64 = open.iter().map(|(_, held)| held.units).sum();
                let units = units.min(model.paid_today().saturating_sub(reserved));
                shop.amend(Amend::GiveBack(units));
                model.refund(units);
            }
            Event::Reserve { most, least } => {
                let receipt = shop.reserve(most, least);
                let held = model.reserve(most, least);
                assert_eq!(receipt.map(|(_, units)| units), held.as_ref().map(|held| held.units));
                open.extend(receipt.map(|(id, _)| id).zip(held));
            }
            Event::Prolong(..) | Event::Settle(..) | Event::Cancel(_) if open.is_empty() => {}
            Event::Prolong(which, more) => {
                let which = which % open.len();
                let (id, held) = &mut open[which];
                assert_eq!(shop.prolong(*id, held.units + more), model.prolong(held, more));
            }
            Event::Settle(which, used) => {
                let (id, held) = open.remove(which % open.len());
                shop.settle(id, used);
                model.settle(held, used);
                *told += used;
            }
            Event::Cancel(which) => {
                let (id, held) = open.remove(which % open.len());
                shop.follow_up(&Step::Cancel(id));
                model.settle(held, 0);
            }
            Event::Grant(number) => {
                let amount = 10 + 7 * u64::from(number);
                let expires_at = (number % 3 > 0).then_some(MIDNIGHT + 70 - 25 * (number % 5));
                assert_eq!(
                    shop.grant(number, amount, expires_at),
                    Ok(model.grant(number, amount, expires_at))
                );
            }
            Event::Revoke(number) => assert_eq!(shop.revoke(number), model.revoke(number)),
            Event::Pass(seconds) => {
                shop.pass(seconds);
                model.now += seconds;
            }
            Event::Restart => shop.restart(),
        }
        self.compare();
    }

    fn compare(&self) {
        assert_eq!(self.shop.totals(), self.model.paid);
        assert_eq!(self.shop.statement(), self.model.statement());

        let ledger = self.shop.ledger();
        assert_eq!(
            ledger.granted as i64,
            (ledger.used + ledger.expired + ledger.revoked) as i64 + ledger.balance
        );
        assert_eq!(ledger.used, self.model.paid[0][1] + self.model.paid[1][1]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tiered(200, 1000, 30_000)))]

    #[test]
    fn payments_and_books_equal_the_model_after_each_step(
        quotas in prop::sample::select(&[[PLAN, OVERAGE], [PLAN, 0], [0, OVERAGE], [0, 0]]),
        events in prop::collection::vec(event(), 1..70),
    ) {
        let mut trial = Trial::new(quotas);
        for event in events {
            trial.perform(event);
        }
    }

    #[test]
    fn no_estimate_and_no_order_decides_the_bill(
        requests in prop::collection::vec(request(), 1..25),
        late in prop::collection::vec((0..9_usize, 0..30_u64), 25),
        pause in prop::sample::select(&[0, 100]),
    ) {
        let mut trial = Trial::new([PLAN, OVERAGE]);
        let settlements = late.into_iter().map(|(which, used)| Event::Settle(which, used));
        let grants = [Event::Grant(0), Event::Grant(3)];
        for event in grants.into_iter().chain(requests).chain([Event::Pass(pause)]).chain(settlements) {
            trial.perform(event);
        }

        let plan = trial.told.min(PLAN);
        let credits = (trial.told - plan).min(10 + 31);
        prop_assert_eq!(trial.shop.totals(), [[plan, credits, trial.told - plan - credits], [0; 3]]);
    }
}

#[test]
fn a_denial_says_whether_the_next_window_or_a_grant_helps() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    assert_eq!(shop.check(100), Some([60, 0, 40]));
    assert_eq!(shop.retry(110), Retry::After(Nanos::from_secs(60)));
    assert_eq!(shop.retry(111), Retry::OnOthers(None));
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
        ..crate::charge::Charge::BLANK
    });
    shop.apply(Command::Check { charges: 4, id: None }, &charges, None);
    assert_eq!(shop.check(140), Some([60, 30, 50]));
}

#[test]
fn a_balance_pays_whole_costs_in_a_chain_that_does_not_split() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.sharing = Sharing::Whole;
    shop.grant(1, 30, None).unwrap();
    assert_eq!(
        [50, 31, 20].map(|cost| shop.check(cost).unwrap()),
        [[50, 0, 0], [0, 0, 31], [0, 20, 0]]
    );

    shop.check(10).unwrap();
    let (id, _) = shop.reserve(10, 10).unwrap();
    shop.settle(id, 25);
    assert_eq!(shop.totals()[0], [60, 45, 31]);
    assert_eq!(shop.ledger().balance, -15);
}

/// Regression: the plan had no counter, so it paid for everything.
#[test]
fn a_debt_is_refused_if_its_link_has_no_room() {
    let mut shop = Shop::new([PLAN, OVERAGE]);
    shop.sharing = Sharing::SplitDebt;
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
    let charged_on = core::num::NonZeroU32::new(MIDNIGHT - 60);
    shop.amend(Amend::Refund { units: 30, charged_at: Default::default(), charged_on });
    assert_eq!((shop.ledger().expired, shop.ledger().balance), (20, 450));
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
    assert_eq!(shop.grant(1, 31, Some(MIDNIGHT)), Err(OrderError::OtherAmount(30)));
    assert_eq!(shop.grant(1, 30, None), Err(OrderError::OtherExpiry));

    shop.pass(REMEMBERED_FOR);
    assert_eq!(shop.grant(1, 30, Some(MIDNIGHT)), Ok(Ordered::Repeated));
    shop.pass(DAY);
    assert_eq!(shop.state.credits().bytes(), 0);
    assert_eq!(shop.grant(1, 31, None), Ok(Ordered::Done));
}

#[test]
fn a_grant_that_is_used_up_makes_room_for_another() {
    let mut shop = Shop::new([0, 0]);
    for number in 0..OPEN_GRANTS_MAX as u32 {
        shop.grant(number, 5, None).unwrap();
    }
    assert_eq!(shop.grant(100, 5, None), Err(OrderError::TooManyOpen));
    assert_eq!(shop.grant(7, 5, None), Ok(Ordered::Repeated));
    shop.check(5).unwrap();
    assert_eq!(shop.grant(100, 5, None), Ok(Ordered::Done));
}

#[test]
fn a_balance_is_low_once_until_a_grant_lifts_it() {
    let mut shop = Shop::new([0, 0]);
    shop.state.credits().watch([(shop::CREDITS, 10)].into());
    shop.grant(1, 30, None).unwrap();
    shop.check(19);
    shop.check(1);
    shop.amend(Amend::GiveBack(9));
    shop.check(15);
    shop.grant(2, 3, None).unwrap();
    shop.grant(3, 50, Some(MIDNIGHT)).unwrap();
    shop.pass(60);

    let falls = shop.state.credits().take_falls().all;
    assert_eq!(
        falls.iter().map(|fall| (fall.grants, fall.balance)).collect::<Vec<_>>(),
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
    for place in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[place] ^= 0xff;
        let mut shop = Shop::new([0, 0]);
        shop.load_balances(&damaged);
        shop.report_debt(40);
        let _ = shop.grant(3, 5, None);
        shop.amend(Amend::GiveBack(70));
        shop.pass(REMEMBERED_FOR + DAY);
        assert!(crate::credits::Balance::decode(&mut &bytes[..place]).is_none());
    }
}
