//! Property tests of payments before holds are enabled. A node must apply such entries exactly as
//! release 0.4.0 does.

use alloc::vec::Vec;

use proptest::prelude::*;

use crate::charge::Amend;
use crate::reservation::{ReservationId, Step};
use crate::rules;
use crate::test_effort::tiered;

use super::legacy_model::{Held, Model};
use super::shop::{MIDNIGHT, Shop};
use super::{OVERAGE, PLAN};

#[derive(Clone, Copy, Debug)]
enum Event {
    Check(u64),
    PastUse(u64),
    Refund(u64),
    Reserve {
        max: u64,
        min: u64,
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
        4 => (0..70_u64, 0..140_u64).prop_map(|(max, min)| Event::Reserve { max, min: min.min(max) }),
        1 => (0..9_usize, 0..30_u64).prop_map(|(which, more)| Event::Prolong(which, more)),
        3 => (0..9_usize, 0..60_u64).prop_map(|(which, used)| Event::Settle(which, used)),
        1 => (0..9_usize).prop_map(Event::Cancel),
    ]
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        14 => request(),
        1 => (0..30_u64).prop_map(Event::PastUse),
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
    reported: u64,
}

impl Trial {
    /// `quotas` are those of the plan and the overage. Without both, the balance is alone.
    fn new(quotas: [u64; 2]) -> Self {
        let shop = Shop::new(quotas);
        shop.state.reset_rules_version(rules::BILLING);
        Self { model: Model::new(quotas, shop.second()), shop, open: Vec::new(), reported: 0 }
    }

    fn apply(&mut self, event: Event) {
        let Self { shop, model, open, reported } = self;
        match event {
            Event::Check(cost) => {
                let parts = shop.check(cost);
                assert_eq!(parts, model.check(cost));
                *reported += parts.map_or(0, |_| cost);
            }
            Event::PastUse(cost) => assert_eq!(shop.report_debt(cost), model.report_debt(cost)),
            Event::Refund(units) => {
                let reserved: u64 = open.iter().map(|(_, held)| held.units).sum();
                let units = units.min(model.paid_today().saturating_sub(reserved));
                shop.amend(Amend::Subtract(units));
                model.refund(units);
            }
            Event::Reserve { max, min } => {
                let receipt = shop.reserve(max, min);
                let held = model.reserve(max, min);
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
                *reported += used;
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

        let breakdown = self.shop.breakdown();
        assert_eq!(
            breakdown.granted as i64,
            (breakdown.used + breakdown.expired + breakdown.revoked) as i64 + breakdown.balance
        );
        assert_eq!(breakdown.used, self.model.paid[0][1] + self.model.paid[1][1]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tiered(200, 1000, 30_000)))]

    #[test]
    fn payments_and_ledger_equal_the_model_after_each_step(
        quotas in prop::sample::select(&[[PLAN, OVERAGE], [PLAN, 0], [0, OVERAGE], [0, 0]]),
        events in prop::collection::vec(event(), 1..70),
    ) {
        let mut trial = Trial::new(quotas);
        for event in events {
            trial.apply(event);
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
            trial.apply(event);
        }

        let plan = trial.reported.min(PLAN);
        let credits = (trial.reported - plan).min(10 + 31);
        prop_assert_eq!(trial.shop.totals(), [[plan, credits, trial.reported - plan - credits], [0; 3]]);
    }
}
