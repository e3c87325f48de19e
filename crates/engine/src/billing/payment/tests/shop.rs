//! A test fixture: a real state with one customer, who has a plan, credits and overage. The clock
//! starts a minute before midnight.

use alloc::string::ToString;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::batch::{Command, CommandDetails, Operands, Outcome};
use crate::billing::credits::{
    Balance, Breakdown, CreditChange, CreditChangeError, CreditChangeOutcome, Credits, NewGrant,
    SavedCredits,
};
use crate::billing::holds::SavedHolds;
use crate::billing::totals::{
    RetainedLimit, Series, SeriesId, UNLISTED_KEEP, Window, from_epoch_secs, to_epoch_secs,
};
use crate::charge::{Amend, ChainPosition, Charge, ChargeOn, CostSharing, Effect, LimitId};
use crate::decision::{Retry, Verdict};
use crate::key::{Key, Seed};
use crate::kinds::{Boundaries, Period};
use crate::quota::{Kind, Quota};
use crate::reservation::{
    Amount, LIFETIME_MAX, Meter, Reservation, ReservationId, ReservationState, ReservationTerms,
    SavedReservations, Step, UnsettledAction,
};
use crate::state::{State, StateContents};
use crate::table::DecisionClock;
use crate::time::{Nanos, Now, Timestamp};

pub(super) const DAY: u32 = 86_400;
pub(super) const MIDNIGHT: u32 = 20_000 * DAY;
pub(super) const CREDITS: SeriesId = SeriesId(2);
pub(super) const TOKENS: Meter = Meter(1);

pub(super) struct Shop {
    pub(super) state: State,
    pub(super) sharing: CostSharing,
    pub(super) overage: Effect,
    pub(super) now: Now,
    pub(super) quotas: [u64; 2],
    pub(super) details: CommandDetails,
}

/// As under a policy, a key is the hash of its customer, masked by its limit's series.
pub(super) fn key(rank: u8) -> Key {
    Key::from_words([u64::from(rank + 1) << 56, 0xacbe ^ u64::from(rank + 1)])
}

impl Shop {
    pub(super) fn new(quotas: [u64; 2]) -> Self {
        let state = State::new(99, &Seed::new([7; 16]));
        let series = Series { keep: UNLISTED_KEEP, ..Series::default() };
        let kept = (1..=4).map(|number| RetainedLimit {
            limit: LimitId(number),
            id: SeriesId(number.into()),
            series: series.clone(),
            charged_since: None,
        });
        state.totals_writer().set_retained_limits(kept.collect(), 0);
        let now = Now::new(Timestamp::from_nanos(1), from_epoch_secs(MIDNIGHT - 60));
        Self {
            state,
            sharing: CostSharing::Split,
            overage: Effect::Enforce,
            now,
            quotas,
            details: CommandDetails::default(),
        }
    }

    pub(super) fn second(&self) -> u32 {
        to_epoch_secs(self.now.utc)
    }

    pub(super) fn pass(&mut self, seconds: u32) {
        self.now = self.now.after(Nanos::from_secs(seconds.into()));
        self.state.expire(&mut DecisionClock::at(self.now));
    }

    pub(super) fn links(&self, cost: u64) -> Vec<Charge> {
        let opens_at = self.second() / DAY * DAY;
        let day =
            Boundaries { opens_at, ends_at: opens_at + DAY, next_ends_at: opens_at + 2 * DAY };
        let [plan, overage] = self.quotas.map(|units| {
            Quota::calendar(units, Period::Day, day).unwrap_or(Quota::Blocked(Kind::Calendar))
        });

        let mut links = Vec::new();
        for (rank, quota) in (0..).zip([plan, Quota::prepaid(Period::Day, day).unwrap(), overage]) {
            let on = ChargeOn::Chain(ChainPosition { chain: 0, rank, sharing: self.sharing });
            links.push(Charge {
                on,
                ..Charge::new(key(rank), quota, cost, LimitId(u16::from(rank) + 1))
            });
        }
        links[2].effect = self.overage;
        links
    }

    pub(super) fn apply(
        &mut self,
        command: Command,
        charges: &[Charge],
        step: Option<&Step>,
    ) -> Outcome {
        let operands = Operands { charges, step, ..Operands::default() };
        self.state.apply_at(command, operands, self.now, &mut self.details)
    }

    /// Decides a check, and compares that with a peek before it.
    pub(super) fn passes(&mut self, links: &[Charge]) -> bool {
        let peeked = self.state.peek(
            links,
            &self.state.table().pin(),
            &mut DecisionClock::at(self.now),
            &mut Vec::new(),
        );
        let Outcome::Decided(decision) =
            self.apply(Command::Check { charges: links.len() as u16, id: None }, links, None)
        else {
            panic!("no decision")
        };
        assert_eq!(peeked.unwrap().verdict, decision.verdict);
        decision.verdict == Verdict::Allow
    }

    /// What the answer says that each link has paid. `None`: it is a denial.
    pub(super) fn check(&mut self, cost: u64) -> Option<[u64; 3]> {
        self.passes(&self.links(cost)).then_some(())?;
        let readings = &self.details.readings;
        Some([0, 1, 2].map(|rank| if readings[rank].is_payer() { readings[rank].cost } else { 0 }))
    }

    pub(super) fn retry(&mut self, cost: u64) -> Retry {
        assert_eq!(self.check(cost), None);
        self.details.readings.iter().find(|reading| !reading.passes()).unwrap().retry()
    }

    pub(super) fn report_debt(&mut self, cost: u64) -> bool {
        let links: Vec<Charge> = self
            .links(cost)
            .iter()
            .map(|link| link.with_sharing(CostSharing::SplitRetroactive))
            .collect();
        self.passes(&links)
    }

    pub(super) fn amend(&mut self, amend: Amend) -> Outcome {
        self.apply(Command::Amend { charges: 3, amend, id: None }, &self.links(1), None)
    }

    pub(super) fn reserve(&mut self, amount: u64, at_least: u64) -> Option<(ReservationId, u64)> {
        let amounts = vec![Amount { meter: TOKENS, amount, at_least }];
        let step = Step::Reserve {
            amounts,
            terms: vec![ReservationTerms::plain(0, 1, UnsettledAction::Kept); 3],
            lease: Some(LIFETIME_MAX),
        };
        self.apply(
            Command::Reservation { charges: 3, id: None },
            &self.links(at_least),
            Some(&step),
        );
        self.details.receipt.take().map(|receipt| (receipt.id, receipt.amount(TOKENS)))
    }

    pub(super) fn follow_up(&mut self, step: &Step) -> ReservationState {
        self.apply(Command::Reservation { charges: 0, id: None }, &[], Some(step));
        self.details.receipt.take().unwrap().state
    }

    pub(super) fn prolong(&mut self, id: ReservationId, total: u64) -> bool {
        self.follow_up(&Step::Prolong {
            id,
            totals: vec![Amount::exactly(TOKENS, total)],
            lease: None,
        }) == ReservationState::Open
    }

    pub(super) fn settle(&mut self, id: ReservationId, used: u64) {
        let state =
            self.follow_up(&Step::Settle { id, amounts: vec![Amount::exactly(TOKENS, used)] });
        assert_eq!(state, ReservationState::Closed);
    }

    fn order(&self, change: &CreditChange) -> Result<CreditChangeOutcome, CreditChangeError> {
        let mut bytes = Vec::new();
        change.encode(&mut bytes);
        self.state
            .credits_mut()
            .apply(&CreditChange::decode(&mut &bytes[..]).unwrap(), self.second())
    }

    pub(super) fn grant(
        &self,
        id: u32,
        amount: u64,
        expires_at: Option<u32>,
    ) -> Result<CreditChangeOutcome, CreditChangeError> {
        let id = id.to_string().into();
        self.order(&CreditChange::Grant(NewGrant {
            series: CREDITS,
            key: key(1),
            name: [].into(),
            id,
            amount,
            used: 0,
            debt: 0,
            expires_at,
            reason: "bought".into(),
        }))
    }

    pub(super) fn revoke(&self, id: u32) -> CreditChangeOutcome {
        self.order(&CreditChange::Revoke(CREDITS, id.to_string().into())).unwrap()
    }

    pub(super) fn revoke_part(&self, id: u32, refunded: u64) -> CreditChangeOutcome {
        let id = id.to_string().into();
        self.order(&CreditChange::RevokePart { series: CREDITS, id, refunded }).unwrap()
    }

    pub(super) fn encoded_balances(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (key, balance) in self.state.credits().balances().iter() {
            balance.encode(key, &mut bytes);
            balance.encode_ages(key, &mut bytes);
            balance.encode_revoked_parts(key, &mut bytes);
        }
        bytes
    }

    pub(super) fn load_balances(&self, mut bytes: &[u8]) {
        let mut all = SavedCredits::default();
        while let Some((key, balance)) = Balance::decode(&mut bytes) {
            all.insert(key, balance);
            all.decode_ages(&mut bytes);
            all.decode_revoked_parts(&mut bytes);
        }
        self.state.credits_mut().replace(Credits::new(
            self.state.seed(),
            all,
            crate::rules::SharedRulesVersion::latest(),
        ));
    }

    /// Passes balances, holds and reservations through their bytes.
    pub(super) fn restart(&self) {
        let (capture, ()) = self.state.capture(|| ()).unwrap();
        drop(capture.counters);
        let mut saved = capture.saved;
        let mut reservations = SavedReservations::default();
        for reservation in saved.reservations.iter() {
            let mut words = Vec::new();
            reservation.write(&mut words);
            let mut words = &words[..];
            let read = if reservation.has_holds() {
                Reservation::read_with_holds
            } else {
                Reservation::read
            };
            reservations.insert(Arc::new(read(&mut words).unwrap()));
        }
        saved.reservations = reservations;

        for (customer, holds) in core::mem::take(&mut saved.holds).iter() {
            let mut bytes = Vec::new();
            SavedHolds::encode(customer, holds, &mut bytes);
            saved.holds.decode(&mut &bytes[..]).unwrap();
        }

        let table = self.state.table_for_clock(self.now, self.now.utc).unwrap();
        self.state.restore(StateContents { table, saved });
        self.load_balances(&self.encoded_balances());
    }

    /// For both days, the total of each link.
    pub(super) fn totals(&self) -> [[u64; 3]; 2] {
        [MIDNIGHT - DAY, MIDNIGHT].map(|opens_at| {
            let window = Window { opens_at, ends_at: opens_at + DAY };
            let total = |rank| {
                self.state.totals().with_customer(key(rank), |customer| customer.units(window))?
            };
            [0, 1, 2].map(|rank| total(rank).unwrap_or(0).try_into().unwrap())
        })
    }

    pub(super) fn breakdown(&self) -> Breakdown {
        self.state
            .credits()
            .balances()
            .get(key(1))
            .map(|balance| balance.breakdown(self.second()))
            .unwrap_or_default()
    }

    /// Returns the breakdown of each grant, and the debt.
    pub(super) fn statement(&self) -> (Vec<Breakdown>, u64) {
        let credits = self.state.credits();
        let Some(balance) = credits.balance(key(1)) else { return (Vec::new(), 0) };
        (
            balance.grants().iter().map(|grant| grant.breakdown(self.second())).collect(),
            balance.debt(),
        )
    }
}
