//! A fuzz target that decodes its input into cases for the properties in [`super::properties`].

use alloc::vec::Vec;

use proptest::test_runner::TestCaseError;

use crate::charge::{ChargeOn, Effect};
use crate::fuzzing::Choices;
use crate::kinds::UNLIMITED;
use crate::quota::{Align, UNITS_MAX, WINDOW_MAX};
use crate::time::SECOND;

use super::conversions::time_is_kept;
use super::model::{LAST, QuotaSpec};
use super::properties::{
    PropertyResult, Step, a_snapshot_equals_the_model, never_above_the_bound, retry_is_exact,
    table_equals_model,
};

impl Choices<'_> {
    /// A list of at most `most` items, which ends with the input.
    fn list<T>(&mut self, max_len: usize, mut generate: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let mut list = Vec::new();
        while !self.is_empty() && list.len() < max_len {
            list.push(generate(self));
        }
        list
    }

    fn below(&mut self, bound: u8) -> usize {
        usize::from(self.u8() % bound)
    }

    fn window(&mut self) -> u64 {
        match self.u8() {
            0..60 => SECOND,
            60..110 => 60 * SECOND,
            110..140 => 3600 * SECOND,
            140..160 => 30 * 86_400 * SECOND,
            160..175 => WINDOW_MAX.get(),
            175..190 => 1_000_000,
            _ => 1_000_000 + self.number(WINDOW_MAX.get() - 1_000_000),
        }
    }

    fn units(&mut self) -> u64 {
        self.number(UNITS_MAX).max(1)
    }

    fn units_or_any(&mut self) -> u64 {
        if self.u8() > 230 { UNLIMITED } else { self.units() }
    }

    fn spec(&mut self) -> QuotaSpec {
        match self.u8() % 9 {
            0 | 1 => QuotaSpec::Bucket {
                units: self.units(),
                window: self.window(),
                burst: self.units(),
            },
            2 if self.u8() < 128 => {
                QuotaSpec::Sliding { units: self.units(), window: self.window() }
            }
            2 => QuotaSpec::Lockout {
                units: self.units(),
                window: self.window(),
                block: self.window(),
            },
            kind @ (3 | 4) => QuotaSpec::Fixed {
                units: self.units_or_any(),
                window: self.window(),
                align: if kind == 3 { Align::Clock } else { Align::First },
            },
            5 => QuotaSpec::Calendar {
                units: self.units_or_any(),
                hours: 20 + u64::from(self.u8() % 29),
            },
            6 => QuotaSpec::Concurrent { units: self.units(), lease: self.window() },
            7 => QuotaSpec::Level { units: self.units_or_any() },
            _ if self.u8() < 128 => QuotaSpec::Cap { units: self.units() },
            _ => QuotaSpec::Unlimited,
        }
    }

    fn span(&mut self) -> u64 {
        match self.u8() {
            0..80 => u64::from(self.u8() % 10),
            80..160 => self.number(SECOND),
            _ => self.number(LAST / 8),
        }
    }

    fn step(&mut self) -> Step {
        match self.u8() % 24 {
            0..8 => {
                let counters = 0..=self.below(4);
                Step::Check(counters.map(|_| (self.below(4), u64::from(self.u8() % 10))).collect())
            }
            8..11 => Step::Advance(self.span()),
            11..14 => Step::UntilRetry([-1, 0, 1][self.below(3)]),
            14 => Step::Back(self.number(2 * SECOND)),
            15 | 16 => Step::Sweep,
            17 | 18 => Step::Amend(self.below(4), self.u8() % 4, u64::from(self.u8() % 13)),
            19 => Step::ChangeUnits(self.below(4), 1 + u64::from(self.u8() % 16)),
            20 | 21 => Step::Release(self.below(8)),
            22 => {
                let has_lease = self.u8() & 1 != 0;
                let lease = has_lease.then(|| 1_000_000 + self.number(100 * SECOND));
                Step::Renew(self.below(8), lease)
            }
            _ => Step::AddKeys(self.u8() % 40),
        }
    }

    fn rule(&mut self) -> (Effect, ChargeOn) {
        let bits = self.u8();
        let effect = if bits & 7 == 7 { Effect::Shadow } else { Effect::Enforce };
        let on = match bits >> 3 & 7 {
            7 => ChargeOn::Always,
            6 => ChargeOn::Report,
            _ => ChargeOn::Allow,
        };
        (effect, on)
    }

    /// Time spans and costs.
    fn demand(&mut self) -> Vec<(u64, u64)> {
        self.list(60, |choices| {
            let span = match choices.u8() {
                0..80 => 0,
                80..160 => u64::from(choices.u8() % 30),
                _ => u64::from(choices.u16() % 1200),
            };
            (span, u64::from(choices.u8() % 10))
        })
    }
}

/// Checks one property on the case that the input encodes.
pub fn engine(input: &[u8]) {
    let choices = &mut Choices(input);
    match choices.u8() {
        0..170 => {
            let limits = 0..=choices.below(3);
            let specs: Vec<QuotaSpec> = limits.clone().map(|_| choices.spec()).collect();
            let rules = limits.map(|_| choices.rule()).collect();
            let case = (specs, rules, choices.list(60, Choices::step));
            assert_holds(table_equals_model, case);
        }
        170..190 => {
            let limits = 0..=choices.below(3);
            let specs: Vec<QuotaSpec> = limits.clone().map(|_| choices.spec()).collect();
            let rules = limits.map(|_| (Effect::Enforce, ChargeOn::Allow)).collect();
            let before = (specs, rules, choices.list(20, Choices::step));
            let meanwhile = choices.list(15, |choices| (choices.step(), choices.below(30)));
            assert_holds(
                a_snapshot_equals_the_model,
                (before, meanwhile, choices.list(15, Choices::step)),
            );
        }
        190..215 => assert_holds(never_above_the_bound, (choices.spec(), choices.demand())),
        215..240 => {
            let spec = choices.spec();
            let comes_back = matches!(
                spec,
                QuotaSpec::Bucket { .. }
                    | QuotaSpec::Sliding { .. }
                    | QuotaSpec::Lockout { .. }
                    | QuotaSpec::Calendar { .. }
                    | QuotaSpec::Fixed { .. }
            );
            if comes_back && spec.limit() != UNLIMITED {
                assert_holds(retry_is_exact, (spec, choices.demand()));
            }
        }
        _ => {
            let mut quota = || (1 + choices.number(999_999), 1 + choices.number(999));
            let (old, new) = (quota(), quota());
            let (used, debt) = (choices.number(1000), choices.number(2000));
            let nanos = 1 + choices.number(1000 * SECOND);
            assert_holds(time_is_kept, (old, new, used, debt, nanos, nanos % 2 == 0));
        }
    }
}

/// Panics if the case violates the property. A rejected case passes.
fn assert_holds<C: Clone + core::fmt::Debug>(property: impl Fn(C) -> PropertyResult, case: C) {
    if let Err(TestCaseError::Fail(why)) = property(case.clone()) {
        panic!("{why}\n{case:?}");
    }
}

#[test]
fn the_corpus_passes() {
    crate::fuzzing::replay("engine", engine);
}
