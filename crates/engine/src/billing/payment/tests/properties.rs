//! Property tests of holds.
//!
//! Each generated history runs in two shops with different estimates. Only the first shop sees the
//! calls that are cancelled. After each step:
//!
//! - both shops have the same totals and statements;
//! - the first shop has responded as the model does, and its ledger balances;
//! - its debt is within the bound.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngSeed, TestRunner};

use crate::billing::totals::Window;
use crate::charge::{Amend, Charge, CostSharing, LimitId};
use crate::command::Command;
use crate::decision::{Reading, Verdict};
use crate::reservation::{self, Amount, LIFETIME_MAX, ReservationId, Step, UnsettledAction};
use crate::rules;
use crate::table::DecisionClock;
use crate::test_effort::tiered;
use crate::time::Nanos;

use super::model::{ByLink, CREDITS, Model, OTHER_PLAN, OVERAGE, PLAN, Terms};
use super::shop::{DAY, MIDNIGHT, Shop, TOKENS, key};

/// The lease of the calls that may expire.
const SHORT_LEASE: u32 = 20;

#[derive(Clone, Copy, Debug)]
enum Event {
    Check(Route, u64),
    Report(Route, u64),
    Reserve(Route, Call),
    Prolong(usize, u64),
    End(usize),
    /// Refunds the latest call, by what its answer said that each link has paid.
    Refund,
    Grant {
        amount: u64,
        lasts: Option<u32>,
    },
    Revoke(usize),
    RevokePart {
        which: usize,
        refunded: u64,
    },
    Upgrade(u64),
    /// `links` is where a block ends the chains.
    Override {
        plan: u64,
        ceiling: u64,
        links: usize,
    },
    Price(u64),
    Pass(u32),
    Restart,
}

/// A model or route has the plan's quota, half of it, none of it, or another plan.
#[derive(Clone, Copy, Debug)]
struct Route {
    kind: usize,
    has_overage: bool,
}

#[derive(Clone, Copy, Debug)]
struct Call {
    estimates: [u64; 2],
    /// `None`: it is cancelled.
    used: Option<u64>,
    /// What becomes of it after a short lease. `None`: its lease is long.
    unsettled: Option<UnsettledAction>,
}

struct OpenCall {
    call: Call,
    number: usize,
    ids: Vec<ReservationId>,
    price: u64,
    expires_at: u32,
}

fn event() -> impl Strategy<Value = Event> {
    let route =
        (0..4_usize, any::<bool>()).prop_map(|(kind, has_overage)| Route { kind, has_overage });
    let used = prop_oneof![3 => 0..4_u64, 1 => 0..16_u64];
    let unsettled = prop::sample::select(&[
        None,
        None,
        Some(UnsettledAction::Kept),
        Some(UnsettledAction::Returned),
    ]);
    let call = ([0..14_u64, 0..5], prop::option::weighted(0.8, used), unsettled)
        .prop_map(|(estimates, used, unsettled)| Call { estimates, used, unsettled });
    let quota = prop::sample::select(&[0, 5, 10, 30, 900]);
    prop_oneof![
        5 => (route.clone(), 0..8_u64).prop_map(|(route, cost)| Event::Check(route, cost)),
        1 => (route.clone(), 0..12_u64).prop_map(|(route, cost)| Event::Report(route, cost)),
        10 => (route, call).prop_map(|(route, call)| Event::Reserve(route, call)),
        2 => (0..9_usize, 0..5_u64).prop_map(|(which, more)| Event::Prolong(which, more)),
        6 => (0..9_usize).prop_map(Event::End),
        1 => Just(Event::Refund),
        3 => (1..16_u64, prop::option::of(1..40_u32)).prop_map(|(amount, lasts)| Event::Grant { amount, lasts }),
        1 => (0..9_usize).prop_map(Event::Revoke),
        2 => (0..9_usize, 1..12_u64).prop_map(|(which, refunded)| Event::RevokePart { which, refunded }),
        2 => (5..40_u64).prop_map(Event::Upgrade),
        1 => (quota.clone(), quota, 1..6_usize).prop_map(|(plan, ceiling, links)| Event::Override { plan, ceiling, links }),
        1 => (1..4_u64).prop_map(Event::Price),
        4 => (1..30_u32).prop_map(Event::Pass),
        1 => Just(Event::Restart),
    ]
}

fn history() -> impl Strategy<Value = (bool, Vec<Event>)> {
    (any::<bool>(), prop::collection::vec(event(), 5..70))
}

struct Business {
    shops: [Shop; 2],
    model: Model,
    /// Books each call when it is admitted, to tell whether the customer has stayed within the
    /// plan.
    at_admission: Model,
    has_routes: bool,
    has_only_upgrades: bool,
    plan: u64,
    ceiling: u64,
    links: usize,
    price: u64,
    calls: usize,
    open: Vec<OpenCall>,
    last_paid: Option<(Terms, ByLink)>,
    served: u64,
    overruns: u64,
    /// The estimates that the bound allows as debt.
    exposed: BTreeMap<usize, u64>,
}

fn charges(shop: &mut Shop, terms: &Terms, cost: u64) -> Vec<Charge> {
    let (plan, quota) = terms.links[0];
    shop.quotas = [quota, terms.links.get(2).map_or(0, |(_, ceiling)| *ceiling)];
    let mut links = shop.links(cost);
    links.truncate(terms.links.len());
    links[0] = Charge { key: key(plan), limit: LimitId(u16::from(plan) + 1), ..links[0] };
    links
}

fn would_pass(shop: &mut Shop, terms: &Terms, cost: u64) -> bool {
    let links = charges(shop, terms, cost);
    let table = shop.state.table();
    let peeked =
        shop.state.peek(&links, &table.pin(), &mut DecisionClock::at(shop.now), &mut Vec::new());
    peeked.unwrap().verdict == Verdict::Allow
}

fn totals(shop: &Shop) -> [[i64; 4]; 2] {
    [MIDNIGHT - DAY, MIDNIGHT].map(|opens_at| {
        let window = Window { opens_at, ends_at: opens_at + DAY };
        [PLAN, CREDITS, OVERAGE, OTHER_PLAN].map(|link| {
            let units = shop.state.totals().with_customer(key(link), |found| found.units(window));
            units.flatten().unwrap_or(0)
        })
    })
}

impl Business {
    fn new(has_routes: bool) -> Self {
        Self {
            shops: [Shop::new([0; 2]), Shop::new([0; 2])],
            model: Model::default(),
            at_admission: Model::default(),
            has_routes,
            has_only_upgrades: !has_routes,
            plan: 10,
            ceiling: 10,
            links: 3,
            price: 1,
            calls: 0,
            open: Vec::new(),
            last_paid: None,
            served: 0,
            overruns: 0,
            exposed: BTreeMap::new(),
        }
    }

    fn run(&mut self, events: &[Event]) {
        for event in events {
            self.apply(*event);
            self.audit();
        }
        while !self.open.is_empty() {
            self.apply(Event::End(0));
            self.audit();
        }
    }

    fn now(&self) -> u32 {
        self.shops[0].second()
    }

    /// Before holds have begun, only the two bills are compared.
    #[track_caller]
    fn expect<T: PartialEq + core::fmt::Debug>(&self, found: T, expected: T) {
        if self.shops[0].state.rules_version() >= rules::HOLDS {
            assert_eq!(found, expected);
        }
    }

    fn has_one_bill(&self) -> bool {
        let [one, other] = self.shops.each_ref().map(|shop| (totals(shop), shop.statement()));
        one == other
    }

    fn audit(&self) {
        self.expect(self.has_one_bill(), true);

        let shop = &self.shops[0];
        let totals = totals(shop);
        self.expect(totals, self.model.totals.map(|day| day.map(u64::cast_signed)));
        self.expect(totals.as_flattened().iter().sum(), self.served as i64);

        let (grants, debt) = shop.statement();
        let used: Vec<u64> = grants.iter().map(|grant| grant.used).collect();
        self.expect(used, self.model.grants.iter().map(|grant| grant.used).collect());
        self.expect(debt, self.model.debt);

        let breakdown = shop.breakdown();
        let revoked = self.model.grants.iter().map(|grant| {
            let revocable = if grant.is_revoked { grant.amount } else { grant.refunded };
            revocable.min(grant.amount - grant.used)
        });
        self.expect(breakdown.revoked, revoked.sum());
        let consumed = breakdown.used + breakdown.expired + breakdown.revoked;
        self.expect(breakdown.granted as i64, consumed as i64 + breakdown.balance);
        self.expect(breakdown.used as i64, totals[0][1] + totals[1][1]);

        let bound = self.overruns + self.exposed.values().sum::<u64>();
        self.expect(self.model.overdrawn <= bound, true);
    }

    fn terms(&self, route: Route) -> Terms {
        let route = if self.has_routes { route } else { Route { kind: 0, has_overage: true } };
        let plans = [(PLAN, self.plan), (PLAN, self.plan / 2), (PLAN, 0), (OTHER_PLAN, 10)];
        let mut links = vec![plans[route.kind], (CREDITS, 0), (OVERAGE, self.ceiling)];
        links.truncate(self.links.min(2 + usize::from(route.has_overage)));

        let grants = self.model.grants.iter().filter(|grant| !grant.is_revoked && links.len() > 1);
        let lapsed = grants.map(|grant| grant.expires_at).filter(|at| *at <= self.now()).max();
        Terms { links, day: usize::from(self.now() >= MIDNIGHT), lapsed_until: lapsed.unwrap_or(0) }
    }

    /// Records the holds whose units may be taken by a revocation, or by a booking with these
    /// terms.
    fn expose(&mut self, taker: Option<&Terms>) {
        for (number, (terms, estimate)) in &self.model.holds {
            if taker.is_none_or(|taker| taker.links != terms.links || taker.day != terms.day) {
                let exposed = self.exposed.entry(*number).or_default();
                *exposed = (*exposed).max(*estimate);
            }
        }
    }

    fn book(&mut self, terms: Terms, cost: u64) -> ByLink {
        self.expose(Some(&terms));
        self.served += cost;
        let paid = self.model.book(&terms, cost);
        self.last_paid = Some((terms, paid));
        paid
    }

    fn expect_remaining(&self, terms: &Terms) {
        let remaining = self.shops[0].details.readings.iter().map(Reading::remaining);
        self.expect(remaining.collect(), self.model.free(terms));
    }

    fn apply(&mut self, event: Event) {
        let now = self.now();
        match event {
            Event::Check(route, amount) => self.check(self.terms(route), amount * self.price),
            Event::Report(route, cost) => self.report(self.terms(route), cost),
            Event::Reserve(route, call) => self.reserve(self.terms(route), call),
            Event::Prolong(..) | Event::End(_) if self.open.is_empty() => {}
            Event::Prolong(which, more) => self.prolong(which % self.open.len(), more),
            Event::End(which) => self.end(which % self.open.len()),
            Event::Refund => self.refund(),
            Event::Grant { amount, lasts } => {
                let expires_at = lasts.map(|seconds| now + seconds);
                for shop in &self.shops {
                    shop.grant(self.model.grants.len() as u32, amount, expires_at).unwrap();
                }
                self.model.grant(amount, expires_at.unwrap_or(u32::MAX));
            }
            Event::Revoke(which) => {
                let Some(number) = which.checked_rem(self.model.grants.len()) else { return };
                self.expose(None);
                for shop in &self.shops {
                    shop.revoke(number as u32);
                }
                self.model.grants[number].is_revoked |= now < self.model.grants[number].expires_at;
            }
            Event::RevokePart { which, refunded } => {
                let number = which % (self.model.grants.len() + 1);
                self.expose(None);
                for shop in &self.shops {
                    shop.revoke_part(number as u32, refunded);
                }
                match self.model.grants.get_mut(number) {
                    Some(grant) if grant.expires_at <= now => {}
                    Some(grant) => grant.refunded = refunded.max(grant.refunded),
                    None => self.model.early_refund = refunded.max(self.model.early_refund),
                }
            }
            Event::Upgrade(more) => self.plan += more,
            Event::Override { plan, ceiling, links } => {
                self.has_only_upgrades = false;
                self.plan = plan;
                self.ceiling = ceiling;
                self.links = links;
            }
            Event::Price(price) => self.price = price,
            // Each call can still be settled.
            Event::Pass(_) if now > MIDNIGHT + 500 => {}
            Event::Pass(seconds) => self.pass(seconds),
            Event::Restart => self.shops[0].restart(),
        }
    }

    fn check(&mut self, terms: Terms, cost: u64) {
        let passes = self.shops.each_mut().map(|shop| would_pass(shop, &terms, cost));
        self.expect(passes[0], self.model.passes(&terms, cost));
        if passes != [true; 2] {
            return;
        }
        for shop in &mut self.shops {
            let links = charges(shop, &terms, cost);
            assert!(shop.passes(&links));
        }

        self.at_admission.book(&terms, cost);
        let paid = self.book(terms.clone(), cost);
        for ((link, _), reading) in terms.links.iter().zip(&self.shops[0].details.readings) {
            self.expect(
                if reading.is_payer() { reading.cost } else { 0 },
                paid[usize::from(*link)],
            );
        }
        self.expect_remaining(&terms);
    }

    fn report(&mut self, terms: Terms, cost: u64) {
        if !self.model.passes(&terms, 1) {
            return;
        }
        for shop in &mut self.shops {
            shop.sharing = CostSharing::SplitRetroactive;
            let links = charges(shop, &terms, cost);
            shop.sharing = CostSharing::Split;
            let charges = links.len() as u16;
            shop.apply(Command::Amend { charges, amend: Amend::AddCost, id: None }, &links, None);
        }
        self.overruns += cost;
        self.at_admission.book(&terms, cost);
        self.book(terms, cost);
    }

    fn reserve(&mut self, terms: Terms, call: Call) {
        let [estimate, other] = call.estimates.map(|amount| amount * self.price);
        let passes = self.model.passes(&terms, estimate.max(1));
        if !would_pass(&mut self.shops[1], &terms, other.max(1))
            && (passes || self.shops[0].state.rules_version() < rules::HOLDS)
        {
            return;
        }

        let lease = call.unsettled.map_or(LIFETIME_MAX, |_| Nanos::from_secs(SHORT_LEASE.into()));
        let each = reservation::ReservationTerms::plain(
            0,
            self.price,
            call.unsettled.unwrap_or(UnsettledAction::Kept),
        );
        let mut ids = Vec::new();
        let shops = &mut self.shops[..=usize::from(call.used.is_some())];
        for (shop, amount) in shops.iter_mut().zip(call.estimates) {
            let links = charges(shop, &terms, amount * self.price);
            let step = Step::Reserve {
                amounts: vec![Amount::exactly(TOKENS, amount)],
                terms: vec![each.clone(); links.len()],
                lease: Some(lease),
            };
            shop.apply(
                Command::Reservation { charges: links.len() as u16, id: None },
                &links,
                Some(&step),
            );
            let Some(receipt) = shop.details.receipt.take() else { break };
            ids.push(receipt.id);
        }
        self.expect(!ids.is_empty(), passes);
        if ids.is_empty() {
            return;
        }

        self.calls += 1;
        self.at_admission.book(&terms, call.used.unwrap_or(0) * self.price);
        self.model.holds.insert(self.calls, (terms.clone(), estimate));
        self.expect_remaining(&terms);
        let expires_at = self.now() + lease.as_secs_ceil() as u32;
        self.open.push(OpenCall { call, number: self.calls, ids, price: self.price, expires_at });
    }

    fn prolong(&mut self, which: usize, more: u64) {
        let OpenCall { call, number, ref ids, price, .. } = self.open[which];
        if call.unsettled.is_some() {
            return;
        }
        let (terms, estimate) = self.model.holds[&number].clone();
        let passes = self.shops[0].prolong(ids[0], estimate / price + more);
        self.expect(passes, more == 0 || self.model.passes(&terms, more * price));
        if passes {
            self.model.holds.insert(number, (terms, estimate + more * price));
        }
    }

    fn end(&mut self, which: usize) {
        let OpenCall { call, number, ids, price, .. } = self.open.remove(which);
        let (terms, estimate) = self.model.holds.remove(&number).unwrap();
        let Some(used) = call.used else {
            self.shops[0].follow_up(&Step::Cancel(ids[0]));
            return;
        };

        let mut reported = [0; 4];
        for (shop, id) in self.shops.iter_mut().zip(ids) {
            let step = Step::Settle { id, amounts: vec![Amount::exactly(TOKENS, used)] };
            shop.apply(Command::Reservation { charges: 0, id: None }, &[], Some(&step));
            for link in shop.details.receipt.take().unwrap().paid {
                reported[usize::from(link.limit.0) - 1] = link.units;
            }
        }
        self.overruns += (used * price).saturating_sub(estimate);
        let paid = self.book(terms, used * price);
        self.expect(reported, paid);
    }

    fn refund(&mut self) {
        let today = usize::from(self.now() >= MIDNIGHT);
        let Some((terms, paid)) = self.last_paid.take().filter(|(terms, _)| terms.day == today)
        else {
            return;
        };
        for (rank, (link, _)) in terms.links.iter().enumerate() {
            let units = paid[usize::from(*link)];
            for shop in &mut self.shops {
                let only = [charges(shop, &terms, 0)[rank]];
                let amend = Amend::Subtract(units);
                shop.apply(Command::Amend { charges: 1, amend, id: None }, &only, None);
            }
            self.model.refund(*link, today, units);
            self.served -= units;
        }
    }

    fn pass(&mut self, seconds: u32) {
        for shop in &mut self.shops {
            shop.pass(seconds);
        }
        for open in &self.open {
            if open.call.unsettled == Some(UnsettledAction::Returned)
                && open.expires_at <= self.now()
            {
                self.model.holds.entry(open.number).and_modify(|(_, estimate)| *estimate = 0);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(93),
        max_shrink_iters: 400,
        ..ProptestConfig::with_cases(tiered(400, 2000, 10_000))
    })]

    #[test]
    fn no_estimate_changes_a_bill((has_routes, events) in history()) {
        let mut business = Business::new(has_routes);
        business.run(&events);

        let Model { totals: admitted, overdrawn, .. } = business.at_admission;
        let is_within_plan = overdrawn == 0 && admitted.iter().all(|day| day[1..] == [0; 3]);
        if business.has_only_upgrades && is_within_plan {
            prop_assert!(totals(&business.shops[0]).iter().all(|day| day[1..] == [0; 3]));
        }
    }
}

#[test]
fn the_histories_show_that_estimates_changed_bills_before_holds() {
    let mut runner = TestRunner::deterministic();
    let mut wrong_bills = 0;
    for _ in 0..100 {
        let (has_routes, mut events) = history().new_tree(&mut runner).unwrap().current();
        // These follow the model, which has holds.
        events.retain(|event| !matches!(event, Event::Refund | Event::Report(..)));
        let mut business = Business::new(has_routes);
        for shop in &business.shops {
            shop.state.reset_rules_version(rules::BILLING);
        }
        business.run(&events);
        wrong_bills += u32::from(!business.has_one_bill());
    }
    assert!(wrong_bills >= 10, "{wrong_bills}");
}
