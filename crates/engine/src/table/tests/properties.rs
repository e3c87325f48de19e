//! Property tests that compare the table with [`ModelCounter`], and check its admission bounds and
//! retry times.
//!
//! Each property is a plain function from a case to a result, so the fuzzer can call it too.

use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::fmt::Debug;
use std::collections::HashMap;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestError, TestRunner};

use crate::charge::{Amend, Charge, ChargeOn, Effect, LimitId};
use crate::decision::{Reading, Retry, Verdict};
use crate::key::{Key, KeySpace, Seed};
use crate::kinds::{Fill, UNLIMITED};
use crate::permit::PermitId;
use crate::quota::{Align, Quota, UNITS_MAX};
use crate::table::{DecisionClock, SweepCursor, Table};
use crate::test_effort::tiered;
use crate::time::{Nanos, Now, SECOND};

use super::model::{LAST, ModelCounter, ModelPermitEntry, QuotaKind, QuotaSpec, moment, starts};
use super::snapshots::SnapshotRun;

/// Returns the number of cases per property and kind. One run of `.ci/run` finds nearly all bugs in
/// `tests/bugs`.
fn cases() -> u32 {
    tiered(200, 2_000, 20_000)
}

pub(super) const SEED: Seed = Seed::new([3; 16]);

/// An error if the case violates the property.
pub(super) type PropertyResult = Result<(), TestCaseError>;

/// Checks a property on the given number of cases.
pub(super) fn run<C: Debug>(
    cases: u32,
    strategy: impl Strategy<Value = C>,
    property: impl Fn(C) -> PropertyResult,
) -> Result<(), TestError<C>> {
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    TestRunner::new(config).run(&strategy, property)
}

/// Checks a property, and panics with the smallest counterexample.
fn holds<C: Debug>(strategy: impl Strategy<Value = C>, property: impl Fn(C) -> PropertyResult) {
    if let Err(error) = run(cases(), strategy, property) {
        panic!("{error}");
    }
}

pub(super) fn key(number: u64) -> Key {
    KeySpace::derive(&SEED, []).key([&number.to_le_bytes()[..]])
}

pub(super) fn charge(number: u64, quota: Quota, cost: u64) -> Charge {
    Charge::new(key(number), quota, cost, LimitId(1))
}

fn cost_of(spec: QuotaSpec, eighths: u64) -> u64 {
    // Mistakes hide at whole limits and at single units.
    let limit = if spec.limit() == UNLIMITED { UNITS_MAX } else { spec.limit() };
    match eighths {
        0 => 0,
        1..=4 => 1,
        8 => limit,
        9 => limit.saturating_add(1).min(UNITS_MAX),
        part => limit / 8 * part,
    }
}

fn sweep_all(table: &Table, now: Now) {
    let mut cursor = SweepCursor::default();
    for _ in 0..200 {
        table.sweep(&mut cursor, now, 64);
    }
}

/// A limit of a case: its quota, what its verdict does, and which requests it is charged for.
#[derive(Clone, Copy, Debug)]
struct Rule {
    spec: QuotaSpec,
    effect: Effect,
    on: ChargeOn,
}

fn rule(kind: QuotaKind) -> impl Strategy<Value = Rule> {
    let effect = prop_oneof![4 => Just(Effect::Enforce), 1 => Just(Effect::Shadow)];
    let on = prop_oneof![
        6 => Just(ChargeOn::Allow),
        1 => Just(ChargeOn::Always),
        1 => Just(ChargeOn::Report),
    ];
    (kind.specs(), effect, on).prop_map(|(spec, effect, on)| Rule { spec, effect, on })
}

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Charges these limits. Each has its cost in eighths of the limit.
    Check(Vec<(usize, u64)>),
    /// Lets time pass.
    Advance(u64),
    /// Goes to just before, at, or just after the time that the last denial named.
    UntilRetry(i8),
    /// Sets the clock back, but not before the last sweep.
    Back(u64),
    /// Sweeps the whole table.
    Sweep,
    /// Adds units to a limit, gives them back, sets them, or adds what a charge costs.
    Amend(usize, u8, u64),
    /// Multiplies a limit's units by a number of eighths.
    ChangeUnits(usize, u64),
    /// Releases or renews one of the permits that were ever given.
    Release(usize),
    Renew(usize, Option<u64>),
    /// Adds other keys, so that shards grow.
    AddKeys(u8),
}

fn step() -> impl Strategy<Value = Step> {
    let advance = || prop_oneof![0..10_u64, 0..SECOND, 0..200 * 86_400 * SECOND];
    prop_oneof![
        1 => starts().prop_map(Step::Advance),
        8 => prop::collection::vec((0..4_usize, 0..=9_u64), 1..4).prop_map(Step::Check),
        3 => advance().prop_map(Step::Advance),
        3 => (-1..=1_i8).prop_map(Step::UntilRetry),
        1 => (0..2 * SECOND).prop_map(Step::Back),
        2 => Just(Step::Sweep),
        2 => (0..4_usize, 0..5_u8, 0..=12_u64).prop_map(|(rule_index, amend, eighths)| {
            Step::Amend(rule_index, amend, eighths)
        }),
        1 => (0..4_usize, 1..=16_u64)
            .prop_map(|(rule_index, eighths)| Step::ChangeUnits(rule_index, eighths)),
        2 => (0..8_usize).prop_map(Step::Release),
        1 => (0..8_usize, prop::option::of(1_000_000..100 * SECOND))
            .prop_map(|(permit, lease)| Step::Renew(permit, lease)),
        1 => (0..40_u8).prop_map(Step::AddKeys),
    ]
}

/// A table and a model of it that take the same steps.
#[derive(Clone)]
struct TableAndModel {
    table: Arc<Table>,
    rules: Vec<Rule>,
    /// The number under which all rules count their counters.
    limit: LimitId,
    models: Vec<ModelCounter>,
    permits: Vec<PermitId>,
    nanos: u64,
    /// The time of the last check, or now if the clock was set back since.
    before: u64,
    /// The clock is not set back before this time, that of the last sweep.
    floor: u64,
    /// The time that the last denial named.
    retry_at: u64,
    last_key: u64,
    readings: Vec<Reading>,
}

impl TableAndModel {
    fn new(rules: Vec<Rule>) -> Self {
        Self {
            table: Arc::new(Table::with_shape(10_000, &SEED, 2, 4)),
            models: vec![ModelCounter::default(); rules.len()],
            rules,
            limit: LimitId(1),
            permits: Vec::new(),
            nanos: 1,
            before: 1,
            floor: 1,
            retry_at: 1,
            last_key: 1000,
            readings: Vec::new(),
        }
    }

    /// The number of a limit's key. Limits of different kinds share keys: a log, a file or another
    /// node may bring such charges, and they once divided by zero, or used memory of another kind.
    fn key_of(&self, rule_index: usize) -> u64 {
        let kind_of = |rule: &Rule| rule.spec.quota(moment(0)).kind();
        let kind = kind_of(&self.rules[rule_index]);
        self.rules[..rule_index].iter().filter(|rule| kind_of(rule) == kind).count() as u64
    }

    /// A charge as if it had been resolved at the last check, if its calendar window was open then
    /// or is the next one.
    fn charge(&self, rule_index: usize, cost: u64, now: Now) -> Charge {
        let Rule { spec, effect, on } = self.rules[rule_index];
        let resolved_at = match spec {
            QuotaSpec::Calendar { hours, .. }
                if self.nanos - self.before < hours * 3600 * SECOND =>
            {
                moment(self.before)
            }
            _ => now,
        };
        let charge = charge(self.key_of(rule_index), spec.quota(resolved_at), cost);
        Charge { effect, on, limit: self.limit, ..charge }
    }

    fn step(&mut self, step: &Step) -> PropertyResult {
        let now = moment(self.nanos);
        self.before = self.before.min(self.nanos);
        match *step {
            Step::Advance(by) => self.nanos = self.nanos.saturating_add(by).min(LAST),
            Step::UntilRetry(off) => {
                let retry_at = self.retry_at.saturating_add_signed(off.into());
                self.nanos = retry_at.clamp(self.nanos, LAST);
            }
            Step::Back(by) => self.nanos = self.nanos.saturating_sub(by).max(self.floor),
            Step::Sweep => {
                self.floor = self.nanos;
                sweep_all(&self.table, now);
            }
            Step::AddKeys(keys) => {
                let quota = Quota::bucket(1, Nanos::from_secs(1), 5).unwrap();
                for _ in 0..keys {
                    self.last_key += 1;
                    let one = charge(self.last_key, quota, 1);
                    let read =
                        self.table.pin().check_one(&one, &mut DecisionClock::new(|| now)).unwrap();
                    prop_assert!(read.fits);
                }
            }
            Step::ChangeUnits(rule_index, eighths) => {
                let rule = rule_index % self.rules.len();
                let spec = &mut self.rules[rule].spec;
                if spec.limit() != UNLIMITED {
                    let units = (spec.limit().div_ceil(8) * eighths).clamp(1, UNITS_MAX);
                    *spec = spec.with_units(units);
                }
                // A policy edit may also renumber the limits.
                self.limit = LimitId(1 + self.limit.0 % 3);
            }
            Step::Amend(rule_index, how, eighths) => self.amend(rule_index, how, eighths, now)?,
            Step::Release(which) => self.release(which, now)?,
            Step::Renew(which, lease) => self.renew(which, lease, now)?,
            Step::Check(ref parts) => {
                self.check(parts, now)?;
                self.before = self.nanos;
            }
        }
        Ok(())
    }

    fn amend(&mut self, rule_index: usize, how: u8, eighths: u64, now: Now) -> PropertyResult {
        let rule_index = rule_index % self.rules.len();
        let spec = self.rules[rule_index].spec;
        let limit = if spec.limit() == UNLIMITED { UNITS_MAX } else { spec.limit() };
        let units = (limit.div_ceil(8) * eighths).min(UNITS_MAX);
        let amend = match how {
            0 => Amend::Add(units),
            1 => Amend::Subtract(units),
            2 => Amend::Set(units),
            _ => Amend::AddCost,
        };
        let mut charges = [self.charge(rule_index, if how == 3 { units } else { 0 }, now)];
        let clears = how == 4;
        if clears {
            charges[0].on = ChargeOn::Clear;
        }
        let amended = self.table.pin().amend(
            &charges,
            amend,
            &mut DecisionClock::new(|| now),
            &mut self.readings,
        );
        let is_permits = matches!(spec, QuotaSpec::Concurrent { .. });
        match (amended, amend) {
            (Err(_), Amend::Set(1..)) if is_permits => return Ok(()),
            (Ok((counters, _)), _) => {
                let amends = spec.has_counter() && (!is_permits || amend == Amend::Set(0));
                prop_assert_eq!(counters, usize::from(amends));
            }
            (refused, _) => prop_assert!(false, "{:?}", refused),
        }
        if spec.has_counter() && (!is_permits || amend == Amend::Set(0)) {
            let amend = match amend {
                Amend::AddCost if clears => Amend::Set(0),
                Amend::AddCost => Amend::Add(units),
                _ => amend,
            };
            let model = self.models[rule_index].at(spec, now).amended(spec, amend, now);
            self.models[rule_index] = model.or_fresh(spec, now);
        }
        if let Some(reading) = self.readings.first() {
            let after = self.models[rule_index].at(spec, now);
            prop_assert_eq!(reading.remaining(), after.remaining(spec, now));
        }
        Ok(())
    }

    fn release(&mut self, which: usize, now: Now) -> PropertyResult {
        let Some(&id) = self.permits.get(which) else { return Ok(()) };
        let released = self.table.pin().release(id, &mut DecisionClock::new(|| now));
        let mut units = 0;
        for (rule, model) in self.rules.iter().zip(&mut self.models) {
            if model.leases.iter().any(|entry| entry.id == id) {
                *model = model.at(rule.spec, now);
                let is_of_permit = |entry: &ModelPermitEntry| entry.id == id;
                units +=
                    model.leases.iter().filter(|l| is_of_permit(l)).map(|l| l.units).sum::<u64>();
                model.leases.retain(|entry| !is_of_permit(entry));
            }
        }
        prop_assert_eq!(released, units);
        Ok(())
    }

    fn renew(&mut self, which: usize, entry: Option<u64>, now: Now) -> PropertyResult {
        let Some(&id) = self.permits.get(which) else { return Ok(()) };
        let span = entry.map(Nanos::new);
        let renewed = self.table.pin().renew(id, span, &mut DecisionClock::new(|| now)).unwrap();
        let mut first: Option<u64> = None;
        for (rule, model) in self.rules.iter().zip(&mut self.models) {
            if model.leases.iter().any(|entry| entry.id == id) {
                *model = model.at(rule.spec, now);
                for held in model.leases.iter_mut().filter(|held| held.id == id) {
                    let span = entry.unwrap_or(held.lease);
                    held.expires_at = now.time.as_nanos() + span;
                    first = Some(first.map_or(span, |first| first.min(span)));
                }
            }
        }
        prop_assert_eq!(renewed.map(Nanos::get), first);
        Ok(())
    }

    fn check(&mut self, parts: &[(usize, u64)], now: Now) -> PropertyResult {
        let mut costs: HashMap<usize, u64> = HashMap::new();
        let (mut rule_indexes, mut charges) = (Vec::new(), Vec::new());
        for (rule_index, eighths) in parts {
            let rule_index = rule_index % self.rules.len();
            let cost = cost_of(self.rules[rule_index].spec, *eighths);
            *costs.entry(rule_index).or_default() += cost;
            rule_indexes.push(rule_index);
            charges.push(self.charge(rule_index, cost, now));
        }
        let pinned = self.table.pin();
        let decision =
            pinned.check(&charges, &mut DecisionClock::new(|| now), &mut self.readings).unwrap();
        for &rule_index in costs.keys() {
            // Reading a counter removes the permits that have expired.
            let spec = self.rules[rule_index].spec;
            if matches!(spec, QuotaSpec::Concurrent { .. }) {
                self.models[rule_index] = self.models[rule_index].at(spec, now);
            }
        }
        let at = |rule_index: usize| self.models[rule_index].at(self.rules[rule_index].spec, now);
        // A limit is checked against everything that the check takes from its counter. Charges
        // without a counter do not add up.
        let cost_at = |index: usize| {
            let Rule { spec, on, .. } = self.rules[rule_indexes[index]];
            let cost =
                if spec.has_counter() { costs[&rule_indexes[index]] } else { charges[index].cost };
            if on == ChargeOn::Report { cost.max(1) } else { cost }
        };
        let fits = |index: usize| {
            let (rule_index, spec) = (rule_indexes[index], self.rules[rule_indexes[index]].spec);
            at(rule_index).fits(spec, cost_at(index), now)
        };
        let allow = (0..rule_indexes.len())
            .all(|index| fits(index) || self.rules[rule_indexes[index]].effect == Effect::Shadow);
        let verdict = if allow { Verdict::Allow } else { Verdict::Deny };
        prop_assert_eq!(decision.verdict, verdict, "at {} of {:?}", self.nanos, charges);
        let mut after: HashMap<usize, ModelCounter> = HashMap::new();
        let mut issued = Vec::new();
        for (index, &rule_index) in rule_indexes.iter().enumerate() {
            let (Rule { spec, on, .. }, cost) = (self.rules[rule_index], cost_at(index));
            let model = at(rule_index);
            let charged = match (allow && fits(index), on) {
                _ if cost == 0 => None,
                (_, ChargeOn::Report) => None,
                (_, ChargeOn::Retroactive) => unreachable!("the laws of reservations test debt"),
                (true, _) if matches!(spec, QuotaSpec::Concurrent { .. }) => {
                    issued.push(rule_index);
                    None
                }
                (true, _) => Some(model.clone().charged(spec, cost, now)),
                (false, ChargeOn::Always) => Some(model.clone().saturated(spec, cost, now)),
                (
                    false,
                    ChargeOn::Chain(_) | ChargeOn::Allow | ChargeOn::Delay(_) | ChargeOn::Clear,
                ) => None,
            };
            if let Some(charged) = charged {
                after.insert(rule_index, charged);
            }
        }
        prop_assert_eq!(decision.permit.is_some(), !issued.is_empty());
        if let Some(permit) = decision.permit {
            self.permits.push(permit.id);
            let mut first = u64::MAX;
            for &rule_index in &issued {
                let QuotaSpec::Concurrent { lease: entry, .. } = self.rules[rule_index].spec else {
                    continue;
                };
                let (units, expires_at) = (costs[&rule_index], now.time.as_nanos() + entry);
                let model = after.entry(rule_index).or_insert_with(|| at(rule_index));
                if !model.leases.iter().any(|entry| entry.id == permit.id) {
                    model.leases.push(ModelPermitEntry {
                        id: permit.id,
                        units,
                        expires_at,
                        lease: entry,
                    });
                }
                first = first.min(entry);
            }
            prop_assert_eq!(permit.expires_after, Nanos::new(first));
        }
        for (index, reading) in self.readings.iter().enumerate() {
            let (rule_index, cost) = (rule_indexes[index], cost_at(index));
            let spec = self.rules[rule_index].spec;
            let model = after.get(&rule_index).cloned().unwrap_or_else(|| at(rule_index));
            prop_assert_eq!((reading.cost, reading.fits), (cost, fits(index)));
            prop_assert_eq!(reading.remaining(), model.remaining(spec, now));
            let retry = match fits(index) && (allow || model.fits(spec, cost, now)) {
                true => Retry::Now,
                false => model.retry(spec, cost, now),
            };
            prop_assert_eq!(reading.retry(), retry, "of {:?} at {}", spec, self.nanos);
            if let Retry::After(span) = retry {
                self.retry_at = self.nanos.saturating_add(span.get());
            }
            if let Fill::Permits { expires_after: Some(span), .. } = reading.fill {
                self.retry_at = self.nanos.saturating_add(span.get());
            }
        }
        for (rule_index, model) in after {
            self.models[rule_index] = model;
        }
        Ok(())
    }

    /// Gives everything back. Then the table counts no counter any more, for any limit.
    fn end(mut self) -> PropertyResult {
        let now = moment(self.nanos);
        self.before = self.nanos;
        for rule_index in 0..self.rules.len() {
            let one = [self.charge(rule_index, 0, now)];
            let mut clock = DecisionClock::new(|| now);
            let pinned = self.table.pin();
            pinned.amend(&one, Amend::Set(0), &mut clock, &mut self.readings).unwrap();
        }
        // By then the buckets of all other keys are full.
        sweep_all(&self.table, moment(LAST + 10 * SECOND));
        let counted = [0, 1, 2, 3].map(|limit| self.table.keys_of(LimitId(limit)));
        prop_assert_eq!((self.table.usage().keys, counted), (0, [0; 4]));
        Ok(())
    }
}

/// One to three limits and what happens to them.
type History = (Vec<QuotaSpec>, Vec<(Effect, ChargeOn)>, Vec<Step>);

/// Histories of limits of one kind, or of any.
fn histories(kind: QuotaKind) -> impl Strategy<Value = History> {
    let rules = prop::collection::vec(rule(kind), 1..4);
    (rules, prop::collection::vec(step(), 1..40)).prop_map(|(rules, steps)| {
        let specs = rules.iter().map(|rule| rule.spec).collect();
        (specs, rules.iter().map(|rule| (rule.effect, rule.on)).collect(), steps)
    })
}

/// Checks that the table agrees with the model on decisions, remaining units, retry times and
/// permits.
///
/// A denied check changes nothing, and a check of several limits charges all or none. This holds
/// across resizes, sweeps, quota changes, and a clock that pauses or moves backwards.
pub(super) fn table_equals_model((specs, rules, steps): History) -> PropertyResult {
    let mut pair = TableAndModel::new(rules_of(specs, rules));
    steps.iter().try_for_each(|step| pair.step(step))?;
    pair.end()
}

fn rules_of(specs: Vec<QuotaSpec>, rules: Vec<(Effect, ChargeOn)>) -> Vec<Rule> {
    let rules = specs.into_iter().zip(rules);
    rules.map(|(spec, (effect, on))| Rule { spec, effect, on }).collect()
}

/// A history; the steps during which a snapshot of it is taken, each with the number of slots that
/// are read after it; and the steps after the snapshot was loaded.
type Restart = (History, Vec<(Step, usize)>, Vec<Step>);

fn restarts(kind: QuotaKind) -> impl Strategy<Value = Restart> {
    let meanwhile = prop::collection::vec((step(), 0..30_usize), 0..20);
    (histories(kind), meanwhile, prop::collection::vec(step(), 1..20))
}

/// A snapshot equals the model as it was when the snapshot began, whatever happens while it is
/// taken. A table of another shape loads the snapshot and must answer like that model. Another
/// snapshot comes first, so that slots have tags.
pub(super) fn a_snapshot_equals_the_model((before, meanwhile, after): Restart) -> PropertyResult {
    let (specs, rules, steps) = before;
    let mut pair = TableAndModel::new(rules_of(specs, rules));
    let half = steps.len() / 2;
    steps[..half].iter().try_for_each(|step| pair.step(step))?;
    let mut first = SnapshotRun::begin(&pair.table);
    for step in &steps[half..] {
        pair.step(step)?;
        first.walk(3);
    }
    if meanwhile.len() % 2 == 0 {
        drop(first.finish());
    } else {
        // Given up.
        drop(first);
    }
    pair.table.advance_to(moment(pair.nanos));
    let mut snapshot = SnapshotRun::begin(&pair.table);
    let at_snapshot = pair.clone();
    for (step, slots) in &meanwhile {
        pair.step(step)?;
        snapshot.walk(*slots);
    }
    let finished = snapshot.finish();
    let mut table = Table::with_shape(10_000, &SEED, 4, 8);
    table.reserve(finished.counters.len() as u64);
    finished.load(&table)?;
    table.set_loaded_at(moment(at_snapshot.nanos).time);
    let mut restored = TableAndModel { table: Arc::new(table), ..at_snapshot };
    // Repeats what happened during the snapshot, or does something else.
    let again = if after.len() % 2 == 0 { &meanwhile[..] } else { &[] };
    again.iter().map(|(step, _)| step).chain(&after).try_for_each(|step| restored.step(step))?;
    restored.end()
}

/// A limit and its workload: the intervals between checks, in thousandths of its window, and the
/// costs.
type Demand = (QuotaSpec, Vec<(u64, u64)>);

fn demands(kind: QuotaKind) -> impl Strategy<Value = Demand> {
    let demand = (prop_oneof![Just(0), 0..30_u64, 0..1200_u64], 0..=9_u64);
    (kind.specs(), prop::collection::vec(demand, 1..60))
}

/// The time span on whose scale a limit's demand varies.
fn scale(spec: QuotaSpec) -> u64 {
    match spec {
        QuotaSpec::Bucket { units, window, burst } => {
            let refill = u128::from(burst) * u128::from(window) / u128::from(units);
            u64::try_from(refill).unwrap_or(LAST).clamp(1000, LAST / 100)
        }
        QuotaSpec::Sliding { window, .. }
        | QuotaSpec::Lockout { window, .. }
        | QuotaSpec::Fixed { window, .. } => window,
        QuotaSpec::Calendar { hours, .. } => hours * 3600 * SECOND,
        QuotaSpec::Concurrent { lease, .. } => lease,
        _ => SECOND,
    }
}

fn sum_of(units: impl Iterator<Item = u64>) -> u128 {
    units.map(u128::from).sum()
}

/// No interval admits more units than the limit allows, whatever the requests. The test only adds
/// up the admitted units, and knows nothing of how the engine counts.
pub(super) fn never_above_the_bound((spec, demand): Demand) -> PropertyResult {
    let table = Table::with_shape(100, &SEED, 1, 4);
    let mut now = moment(SECOND);
    let mut admitted: Vec<(u64, u64, u64)> = Vec::new();
    let mut held: Vec<(u64, u64)> = Vec::new();
    let mut readings = Vec::new();
    for (thousandths, eighths) in demand {
        let span = u128::from(scale(spec)) * u128::from(thousandths) / 1000;
        let span = u64::try_from(span).unwrap().min(LAST - now.time.as_nanos());
        now = now.after(Nanos::new(span));
        let cost = cost_of(spec, eighths).min(UNITS_MAX);
        let one = [charge(1, spec.quota(now), cost)];
        let decision =
            table.pin().check(&one, &mut DecisionClock::new(|| now), &mut readings).unwrap();
        if decision.verdict == Verdict::Allow {
            admitted.push((now.time.as_nanos(), now.utc.as_nanos(), cost));
            if let Some(permit) = decision.permit {
                held.push((now.time.as_nanos() + permit.expires_after.get(), cost));
            }
        }
        let limit = u128::from(spec.limit());
        let nanos = now.time.as_nanos();
        let within = |from: u64| sum_of(admitted.iter().filter(|a| a.0 >= from).map(|a| a.2));
        match spec {
            QuotaSpec::Bucket { units, window, burst } => {
                for &(from, ..) in &admitted {
                    let earned = u128::from(units) * u128::from(nanos - from);
                    let bound = u128::from(burst) * u128::from(window) + earned;
                    prop_assert!(within(from) * u128::from(window) <= bound);
                }
            }
            QuotaSpec::Sliding { window, .. } => {
                prop_assert!(within((nanos + 1).saturating_sub(window)) <= limit);
            }
            QuotaSpec::Fixed { units, .. } | QuotaSpec::Calendar { units, .. }
                if units == UNLIMITED => {}
            QuotaSpec::Fixed { window, align: Align::Clock, .. } => {
                let ordinal = now.utc.as_nanos() / window;
                let costs = admitted.iter().filter(|a| a.1 / window == ordinal).map(|a| a.2);
                prop_assert!(sum_of(costs) <= limit);
            }
            QuotaSpec::Fixed { window, .. } => {
                // Each window begins with the first charge after the last one ended.
                let mut began = None;
                let mut used = 0;
                for &(at, _, cost) in admitted.iter().filter(|a| a.2 > 0) {
                    if began.is_none_or(|began| at >= began + window) {
                        (began, used) = (Some(at), 0);
                    }
                    used += u128::from(cost);
                    prop_assert!(used <= limit);
                }
            }
            QuotaSpec::Calendar { hours, .. } => {
                let origin = super::model::START_UTC - 86_400 * SECOND;
                let ordinal = |utc: u64| (utc - origin) / (hours * 3600 * SECOND);
                let now = ordinal(now.utc.as_nanos());
                let costs = admitted.iter().filter(|a| ordinal(a.1) == now).map(|a| a.2);
                prop_assert!(sum_of(costs) <= limit);
            }
            QuotaSpec::Concurrent { .. } => {
                let live = held.iter().filter(|(expires_at, _)| *expires_at > nanos).map(|h| h.1);
                prop_assert!(sum_of(live) <= limit);
            }
            QuotaSpec::Level { .. } => {
                prop_assert!(limit == u128::from(UNLIMITED) || within(0) <= limit)
            }
            QuotaSpec::Cap { .. } => {
                prop_assert!(admitted.iter().all(|a| u128::from(a.2) <= limit))
            }
            // `a_lockout_holds` has its bound.
            QuotaSpec::Lockout { .. } | QuotaSpec::Unlimited => {}
            QuotaSpec::Blocked => prop_assert!(admitted.iter().all(|a| a.2 == 0)),
        }
    }
    Ok(())
}

/// How many failures there may be within ten minutes, how many minutes the block lasts, and the
/// attempts: the seconds since the last one, whether it fails, and what else happens to the table.
type Attempts = (u64, u64, Vec<(u64, bool, u8)>);

fn attempts() -> impl Strategy<Value = Attempts> {
    let attempt = (prop_oneof![0..5_u64, 0..400_u64, 0..3000_u64], any::<bool>(), 0..4_u8);
    (1..=5_u64, 10..=40_u64, prop::collection::vec(attempt, 1..80))
}

/// After the given number of failures within ten minutes, no attempt passes until the block has
/// ended, whatever else happens. Failures are reported after the attempt was allowed. The test only
/// checks the times, and knows nothing of how the engine counts.
fn a_lockout_holds((units, minutes, attempts): Attempts) -> PropertyResult {
    let (window, block) = (600 * SECOND, minutes * 60 * SECOND);
    let quota = Quota::lockout(units, Nanos::new(window), Nanos::new(block)).unwrap();
    let other = Quota::bucket(1, Nanos::from_secs(1), 1000).unwrap();
    let table = Table::with_shape(1000, &SEED, 1, 4);
    let (mut now, mut readings) = (moment(SECOND), Vec::new());
    let (mut failures, mut blocked_until) = (Vec::<u64>::new(), 0);
    for (seconds, fails, also) in attempts {
        now = now.after(Nanos::from_secs(seconds));
        let (nanos, mut clock) = (now.time.as_nanos(), DecisionClock::new(|| now));
        let login = Charge { on: ChargeOn::Report, ..charge(1, quota, 0) };
        let charges = [login, charge(2, other, 1)];
        match also {
            0 => sweep_all(&table, now),
            1 => _ = table.pin().peek(&charges, &mut clock, &mut readings).unwrap(),
            _ => {}
        }
        // With the other limit, the check locks its counters.
        let charges = if also == 2 { &charges[..] } else { &charges[..1] };
        let decision = table.pin().check(charges, &mut clock, &mut readings).unwrap();
        let passes = decision.verdict == Verdict::Allow;
        prop_assert!(!passes || nanos >= blocked_until, "{} of {}", nanos, blocked_until);
        let quiet_since = failures.last().map_or(0, |last| last + block + 2 * window);
        prop_assert!(passes || nanos < quiet_since, "denied long after the last failure");
        if passes && fails {
            let report = [charge(1, quota, 1)];
            table.pin().amend(&report, Amend::AddCost, &mut clock, &mut readings).unwrap();
            failures.push(nanos);
            let recent = failures.iter().filter(|at| **at + window > nanos).count();
            if recent as u64 >= units {
                blocked_until = nanos + block;
            }
        }
    }
    Ok(())
}

/// One nanosecond before the wait that a denial names, the same check is still denied. After the
/// wait it passes.
pub(super) fn retry_is_exact((spec, demand): Demand) -> PropertyResult {
    let table = Table::with_shape(100, &SEED, 1, 4);
    let check = |cost, now: Now| {
        let one = charge(1, spec.quota(now), cost);
        table.pin().check_one(&one, &mut DecisionClock::new(|| now)).unwrap()
    };
    let mut now = moment(SECOND);
    for (thousandths, eighths) in demand {
        let span = u128::from(scale(spec)) * u128::from(thousandths) / 1000;
        let span = u64::try_from(span).unwrap();
        if span > LAST - now.time.as_nanos() {
            return Ok(());
        }
        now = now.after(Nanos::new(span));
        let cost = cost_of(spec, eighths).clamp(1, spec.limit());
        if let Retry::After(wait) = check(cost, now).retry() {
            prop_assert!(wait > Nanos::ZERO);
            if wait.get() > LAST - now.time.as_nanos() {
                return Ok(());
            }
            if let QuotaSpec::Sliding { window, .. } = spec {
                prop_assert!(wait.get() <= window + window / 64, "later than W and a 64th");
            }
            let early = check(cost, now.after(Nanos::new(wait.get() - 1)));
            prop_assert_eq!(early.retry(), Retry::After(Nanos::new(1)));
            now = now.after(wait);
            prop_assert!(check(cost, now).fits);
        }
    }
    Ok(())
}

/// Limits, each with what is charged on it first, in eighths; and by how much the clock advances
/// whenever it is read.
type PeekCase = (Vec<(QuotaSpec, u64)>, u64);

fn peek_cases() -> impl Strategy<Value = PeekCase> {
    (prop::collection::vec((QuotaKind::Any.specs(), 0..=8_u64), 2..4), 1..50_000_000_u64)
}

/// All waits in an answer begin at the time of the decision, although time passes while the
/// counters are read.
fn waits_begin_at_the_decision((limits, tick): PeekCase) -> PropertyResult {
    let table = Table::with_shape(100, &SEED, 1, 4);
    let (begin, mut readings) = (moment(SECOND), Vec::new());
    let numbered = (1..).zip(limits);
    let charges: Vec<Charge> = numbered
        .map(|(number, (spec, eighths))| charge(number, spec.quota(begin), cost_of(spec, eighths)))
        .collect();
    for one in &charges {
        table.pin().check(&[*one], &mut DecisionClock::new(|| begin), &mut readings).unwrap();
    }
    let as_of = |now: Now| {
        let mut readings = Vec::new();
        table.pin().peek(&charges, &mut DecisionClock::new(|| now), &mut readings).unwrap();
        readings
    };
    let mut nanos = SECOND;
    let mut clock = DecisionClock::new(|| {
        nanos += tick;
        moment(nanos)
    });
    let peeked = table.pin().peek(&charges, &mut clock, &mut readings).unwrap();
    prop_assert_eq!(&readings, &as_of(peeked.now));
    let decided = table.pin().check(&charges, &mut clock, &mut readings).unwrap();
    if decided.verdict == Verdict::Deny {
        prop_assert_eq!(&readings, &as_of(decided.now));
    }
    Ok(())
}

/// Runs fewer cases than the other properties, because each case takes two snapshots and waits for
/// the threads of all other tests to unpin.
#[test]
fn a_snapshot_equals_the_model_for_any_kind() {
    for kind in [QuotaKind::Bucket, QuotaKind::Concurrent, QuotaKind::Any] {
        if let Err(error) = run(cases() / 10, restarts(kind), a_snapshot_equals_the_model) {
            panic!("{error}");
        }
    }
}

macro_rules! properties {
    ($($name:ident: $law:ident($cases:ident($which:expr));)*) => {
        $(#[test]
        fn $name() {
            holds($cases($which), $law);
        })*
    };
}

properties! {
    table_equals_model_bucket: table_equals_model(histories(QuotaKind::Bucket));
    table_equals_model_sliding: table_equals_model(histories(QuotaKind::Sliding));
    table_equals_model_lockout: table_equals_model(histories(QuotaKind::Lockout));
    table_equals_model_fixed: table_equals_model(histories(QuotaKind::Fixed));
    table_equals_model_calendar: table_equals_model(histories(QuotaKind::Calendar));
    table_equals_model_concurrent: table_equals_model(histories(QuotaKind::Concurrent));
    table_equals_model_level: table_equals_model(histories(QuotaKind::Level));
    table_equals_model_cap: table_equals_model(histories(QuotaKind::Cap));
    table_equals_model_mixed: table_equals_model(histories(QuotaKind::Any));
    never_above_the_bound_bucket: never_above_the_bound(demands(QuotaKind::Bucket));
    never_above_the_bound_sliding: never_above_the_bound(demands(QuotaKind::Sliding));
    never_above_the_bound_fixed: never_above_the_bound(demands(QuotaKind::Fixed));
    never_above_the_bound_calendar: never_above_the_bound(demands(QuotaKind::Calendar));
    never_above_the_bound_concurrent: never_above_the_bound(demands(QuotaKind::Concurrent));
    never_above_the_bound_level: never_above_the_bound(demands(QuotaKind::Level));
    never_above_the_bound_cap: never_above_the_bound(demands(QuotaKind::Cap));
    retry_is_exact_bucket: retry_is_exact(demands(QuotaKind::Bucket));
    retry_is_exact_sliding: retry_is_exact(demands(QuotaKind::Sliding));
    retry_is_exact_lockout: retry_is_exact(demands(QuotaKind::Lockout));
    retry_is_exact_fixed: retry_is_exact(demands(QuotaKind::Fixed));
    retry_is_exact_calendar: retry_is_exact(demands(QuotaKind::Calendar));
}

/// Regression: each limit was read at a time of its own. So the cluster time of an answer plus its
/// wait was up to 24 ms off.
#[test]
fn all_waits_of_an_answer_begin_at_the_same_time() {
    holds(peek_cases(), waits_begin_at_the_decision);
}

#[test]
fn a_lockout_holds_whatever_else_happens() {
    holds(attempts(), a_lockout_holds);
}
