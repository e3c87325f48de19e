//! Tests that sweeping cannot make replicas diverge.
//!
//! All nodes apply the same commands at the same timestamps, but each sweeps on its own schedule.
//! Their decisions and tables must still be equal.

use alloc::vec::Vec;

use proptest::prelude::*;

use crate::batch::{Command, CommandBatch, CommandDetails, Outcome, Outcomes};
use crate::charge::{Amend, Charge, ChargeOn, Effect};
use crate::decision::{Reading, Refusal};
use crate::kinds::UNLIMITED;
use crate::permit::PermitId;
use crate::quota::{Align, UNITS_MAX};
use crate::session::RequestId;
use crate::state::{State, StateContents};
use crate::table::{SweepCursor, Table};
use crate::test_effort::tiered;
use crate::time::{Nanos, Now, SECOND};

use super::model::{QuotaSpec, YEAR, moment};
use super::properties::{PropertyResult, SEED, charge, run};

/// A charge: its key, which of the key's quotas, its cost, what its verdict does, and which
/// requests it is charged for.
type Part = (u64, usize, u64, Effect, ChargeOn);

#[derive(Clone, Debug)]
enum Step {
    /// Lets time pass.
    Wait(u64),
    /// One of the two nodes sweeps its table.
    Sweep(usize),
    /// Makes these charges, perhaps with a request id. The leader may have no capacity for new
    /// counters.
    Check(Vec<Part>, Option<u64>, bool),
    Amend(Part, Amend),
    /// Releases or renews one of the permits that were ever given.
    Release(usize, Option<u64>),
    Renew(usize, Option<u64>),
}

/// The quotas that policies, overrides and tiers may give one key. They are of one kind, and have
/// windows of the same length.
fn quota(key: u64, which: usize) -> QuotaSpec {
    let window = 10 * SECOND;
    match key {
        0 | 1 => {
            let (units, burst) = [(1, 1), (2, 5), (7, 3)][which];
            QuotaSpec::Bucket { units, window: SECOND, burst }
        }
        2 => [
            QuotaSpec::Sliding { units: 2, window },
            QuotaSpec::Sliding { units: 5, window },
            QuotaSpec::Lockout { units: 3, window, block: 2 * window },
        ][which],
        3 | 4 => {
            let align = if key == 3 { Align::Clock } else { Align::First };
            QuotaSpec::Fixed { units: [2, UNITS_MAX, UNLIMITED][which], window, align }
        }
        5 => QuotaSpec::Calendar { units: [2, UNITS_MAX, 9][which], hours: 24 },
        6 | 7 => QuotaSpec::Concurrent { units: 2, lease: [1, 5, 20][which] * SECOND },
        _ => QuotaSpec::Level { units: [2, 5, UNLIMITED][which] },
    }
}

fn part() -> impl Strategy<Value = Part> {
    let effect = prop_oneof![4 => Just(Effect::Enforce), 1 => Just(Effect::Shadow)];
    let on = prop_oneof![
        6 => Just(ChargeOn::Allow),
        1 => Just(ChargeOn::Always),
        1 => Just(ChargeOn::Report),
        1 => Just(ChargeOn::Delay(crate::delay::MaxDelay::new(Nanos::from_secs(5)))),
    ];
    (0..9_u64, 0..3_usize, 0..6_u64, effect, on)
}

fn step() -> impl Strategy<Value = Step> {
    let id = || prop::option::of(1..3_u64);
    let wait = prop_oneof![0..3 * SECOND, 0..30 * SECOND, 0..4 * 86_400 * SECOND, 0..YEAR];
    let amend = prop_oneof![
        (0..5_u64).prop_map(Amend::Add),
        (0..5_u64).prop_map(Amend::Subtract),
        Just(Amend::Set(0)),
        Just(Amend::AddCost),
    ];
    prop_oneof![
        4 => wait.prop_map(Step::Wait),
        3 => (0..2_usize).prop_map(Step::Sweep),
        8 => (prop::collection::vec(part(), 1..4), id(), prop::bool::weighted(0.2))
            .prop_map(|(parts, id, is_full)| Step::Check(parts, id, is_full)),
        1 => (part(), amend).prop_map(|(part, amend)| Step::Amend(part, amend)),
        1 => (0..4_usize, id()).prop_map(|(permit, id)| Step::Release(permit, id)),
        1 => (0..4_usize, prop::option::of(SECOND..20 * SECOND))
            .prop_map(|(permit, lease)| Step::Renew(permit, lease)),
    ]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 1..40)
}

/// The state of one node.
struct Replica(State);

impl Replica {
    fn new() -> Self {
        let state = State::new(1000, &SEED);
        state.table().disable_cap_enforcement();
        state.restore(StateContents {
            table: Table::with_shape(1000, &SEED, 1, 4),
            ..state.empty_contents()
        });
        Self(state)
    }

    fn apply(&mut self, batch: &CommandBatch, now: Now, is_full: bool) -> (Outcome, Vec<Reading>) {
        let refusal = is_full.then_some((0, Refusal::at_key_cap(None, 1000)));
        let mut outcomes = Outcomes::default();
        self.0.apply_batch(
            batch,
            now,
            refusal.as_slice(),
            Some(&mut outcomes),
            &mut CommandDetails::default(),
        );
        let outcome = outcomes.list[0];
        // Nobody looks at the readings of a refusal.
        let is_refused = matches!(outcome, Outcome::Refused(_));
        let readings = if is_refused { &[] } else { outcomes.readings(0) };
        (outcome, readings.to_vec())
    }
}

/// Every answer is equal, and in the end so are the tables and the sessions.
fn replicas_stay_equal(steps: Vec<Step>) -> PropertyResult {
    let mut replicas = [Replica::new(), Replica::new()];
    let open = CommandBatch {
        commands: Vec::from([Command::OpenSession { owner: 7 }]),
        ..CommandBatch::default()
    };
    let [Outcome::SessionOpened(session), _] =
        replicas.each_mut().map(|replica| replica.apply(&open, moment(1), false).0)
    else {
        unreachable!("a session is always opened")
    };
    let id_of = |sequence| RequestId::Numbered { session, sequence };
    let (mut now, mut permits) = (moment(SECOND), Vec::<PermitId>::new());
    for step in steps {
        let charge_of = |(key, which, cost, effect, on): Part| Charge {
            effect,
            on,
            ..charge(key, quota(key, which).quota(now), cost)
        };
        let (command, charges, is_full) = match step {
            Step::Wait(nanos) => {
                now = now.after(Nanos::new(nanos));
                continue;
            }
            Step::Sweep(replica) => {
                replicas[replica].0.table().sweep(&mut SweepCursor::default(), now, usize::MAX);
                continue;
            }
            Step::Check(parts, id, is_full) => {
                let charges: Vec<Charge> = parts.into_iter().map(charge_of).collect();
                let command = Command::Check { charges: charges.len() as u16, id: id.map(id_of) };
                (command, charges, is_full)
            }
            Step::Amend(part, amend) => (
                Command::Amend { charges: 1, amend, id: None },
                Vec::from([charge_of(part)]),
                false,
            ),
            Step::Release(permit, id) => {
                let Some(permit) = permits.get(permit) else { continue };
                (Command::release_on_close(*permit, id.map(id_of)), Vec::new(), false)
            }
            Step::Renew(permit, lease) => {
                let Some(permit) = permits.get(permit) else { continue };
                (Command::Renew(*permit, lease.map(Nanos::new)), Vec::new(), false)
            }
        };
        let batch =
            CommandBatch { commands: Vec::from([command]), charges, ..CommandBatch::default() };
        let [one, other] = replicas.each_mut().map(|replica| replica.apply(&batch, now, is_full));
        prop_assert_eq!(&one, &other, "after {:?}", batch);
        if let (Outcome::Decided(decision) | Outcome::Replayed(decision), _) = one {
            permits.extend(decision.permit.map(|permit| permit.id));
        }
    }
    let [one, other] = replicas;
    prop_assert_eq!(one.0.hash(now), other.0.hash(now));
    prop_assert_eq!(one.0.saved_sessions(), other.0.saved_sessions());
    Ok(())
}

#[test]
fn replicas_stay_equal_whenever_they_sweep() {
    if let Err(error) = run(tiered(250, 1_000, 10_000), steps(), replicas_stay_equal) {
        panic!("{error}");
    }
}
