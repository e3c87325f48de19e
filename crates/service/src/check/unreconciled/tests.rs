//! Tests of a refund that overtakes a check which its node has already allowed as overage.

use tollkeeper_engine::batch::{CommandBatch, CommandDetails, Operands};
use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::credits::{CreditChange, NewGrant};
use tollkeeper_engine::billing::totals::{
    RetainedLimit, Series, SeriesId, UNLISTED_KEEP, from_epoch_secs,
};
use tollkeeper_engine::charge::{ChainPosition, CostSharing, LimitId};
use tollkeeper_engine::key::{Key, Seed};
use tollkeeper_engine::kinds::{Boundaries, Period};
use tollkeeper_engine::quota::{Kind, Quota};
use tollkeeper_engine::state::State;

use super::*;

const DAY: u32 = 86_400;
const TODAY: Window = Window { opens_at: 20_000 * DAY, ends_at: 20_001 * DAY };
const NOON: u32 = TODAY.opens_at + DAY / 2;
const CREDITS: u64 = 9;
const CHECK: Command = Command::Check { charges: 3, id: None };

fn at(second: u32) -> Now {
    Now::new(Timestamp::from_nanos(u64::from(second)), from_epoch_secs(second))
}

fn key(rank: u8) -> Key {
    Key::from_words([u64::from(rank + 1) << 56, 0xacbe ^ u64::from(rank + 1)])
}

/// Returns a split chain of a plan, credits and overage.
fn links(plan: u64, cost: u64) -> Vec<Charge> {
    let Window { opens_at, ends_at } = TODAY;
    let day = Boundaries { opens_at, ends_at, next_ends_at: ends_at + DAY };
    let calendar =
        |units| Quota::calendar(units, Period::Day, day).unwrap_or(Quota::Blocked(Kind::Calendar));
    let quotas = [calendar(plan), Quota::prepaid(Period::Day, day).unwrap(), calendar(100)];
    let link = |(rank, quota): (u8, Quota)| Charge {
        on: ChargeOn::Chain(ChainPosition { chain: 0, rank, sharing: CostSharing::Split }),
        ..Charge::new(key(rank), quota, cost, LimitId(u16::from(rank) + 1))
    };
    (0..).zip(quotas).map(link).collect()
}

fn apply(state: &State, command: Command, charges: &[Charge], now: Now) -> Outcomes {
    let (mut batch, mut outcomes) = (CommandBatch::default(), Outcomes::default());
    batch.push(command, Operands { charges, ..Operands::default() });
    state.apply_batch(&batch, now, &[], Some(&mut outcomes), &mut CommandDetails::default());
    outcomes
}

/// Returns a cluster's state in which the customer has used the whole plan and all credits.
fn exhausted(plan: u64, expires_at: Option<u32>) -> State {
    let state = State::new(99, &Seed::new([7; 16]));
    let retained = (1..=3).map(|number| RetainedLimit {
        limit: LimitId(number),
        id: SeriesId(number.into()),
        series: Series { keep: UNLISTED_KEEP, ..Series::default() },
        charged_since: None,
    });
    state.apply_billing(BillingCommand::SetRetainedLimits(retained.collect(), 0));
    state.apply_billing(BillingCommand::SyncMembers {
        members: &[1, 2, 3],
        proposers: &[],
        before: 0,
        now: at(NOON),
    });
    let grant = NewGrant {
        series: SeriesId(2),
        key: key(1),
        name: [].into(),
        id: "order".into(),
        amount: CREDITS,
        used: 0,
        debt: 0,
        expires_at,
        reason: "bought".into(),
    };
    state.credits_mut().apply(&CreditChange::Grant(grant), NOON).unwrap();
    apply(&state, CHECK, &links(plan, plan + CREDITS), at(NOON));
    state
}

/// Allows 4 units as overage, and lets the log apply a refund of `refunded` units before the check.
/// Returns the overage's total after the node's corrections, and whether that total has a gap.
fn overage_after_race(state: &State, charges: Vec<Charge>, refunded: u64) -> (Option<i64>, bool) {
    let now = at(NOON + 10);
    let count = charges.len() as u16;
    let check = Command::Check { charges: count, id: None };
    let overage = *charges.last().unwrap();
    let mut local = LocalFallback::new(1 << 20);
    let request = UnreconciledRequest {
        command: check,
        limit_id_epoch: local.numbering().epoch,
        charges: charges.clone(),
        billable: charges.clone(),
        sent_verdict: Some(Verdict::Allow),
        admission: Some(LocalAdmission::uncounted(vec![overage], &charges, now)),
        is_last_attempt: true,
        lacks_memory: false,
        span: Span::at(NOON + 10),
        system_clock_second: None,
        node_second: None,
        awaited_until: 0,
        in_doubt_since: now.time,
        responded_at: now.utc,
        name_events: Vec::new(),
    };

    if refunded > 0 {
        let refund = Command::Amend { charges: count, amend: Amend::Subtract(refunded), id: None };
        apply(state, refund, &charges, now);
    }
    let outcomes = apply(state, check, &charges, now);
    request.reconcile(LogOutcome::from_outcomes(Ok(&outcomes), 0), &mut local, now);
    for batch in local.drain_deferred_writes(state.totals()) {
        state.apply_batch(&batch, now, &[], None, &mut CommandDetails::default());
    }

    let overage = state
        .totals()
        .with_customer(key(2), |known| (known.units(TODAY), !known.own_gaps(TODAY).is_empty()));
    overage.unwrap()
}

/// Regression: the overage stayed billed without a gap.
#[test]
fn a_refund_to_an_expired_or_revoked_grant_leaves_a_gap() {
    for (plan, is_revoked) in [(10, false), (10, true), (0, false), (0, true)] {
        for refunded in [0, 4] {
            let state = exhausted(plan, (!is_revoked).then_some(NOON + 5));
            if is_revoked {
                let revoke = CreditChange::Revoke(SeriesId(2), "order".into());
                state.credits_mut().apply(&revoke, NOON).unwrap();
            }
            let overage = overage_after_race(&state, links(plan, 4), refunded);
            assert_eq!(overage, (Some(4), refunded > 0), "the overage has a gap: {plan}");
        }
    }
}

/// Regression: the log took the refunded credits and some overage, and the node accepted that.
#[test]
fn a_partial_refund_that_pays_for_its_own_check_leaves_a_gap() {
    assert_eq!(overage_after_race(&exhausted(10, None), links(10, 4), 3), (Some(4), true));
}

/// Regression: the refund freed no units, so the overage stayed billed without a gap.
#[test]
fn a_refund_to_a_plan_above_its_quota_leaves_a_gap() {
    for (used, refunded) in [(14, 4), (30, 4), (30, 0)] {
        let [plan, credits, overage] = links(10, 4).try_into().unwrap();
        let without_credits = vec![plan, Charge { on: credits.on, ..overage }];
        let overage = overage_after_race(&exhausted(used, None), without_credits, refunded);
        assert_eq!(overage, (Some(4), refunded > 0), "{used} units were used");
    }
}
