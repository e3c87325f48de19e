//! Property tests for summing, fitting and encoding weights, with exact fractions as the model.

use alloc::vec::Vec;

use proptest::prelude::*;

use super::{Weight, WeightedPart, Weights};
use crate::reservation::{Amount, Meter, ReservationTerms, Step, UnsettledAction};

/// A weight as a numerator and a power of ten, an amount, and its minimum.
type Row = (u64, u32, u64, u64);

fn rows() -> impl Strategy<Value = Vec<Row>> {
    prop::collection::vec((0..100_u64, 0..=9_u32, 0..1000_u64, 0..500_u64), 1..4)
}

fn build(rows: &[Row]) -> (Weights, Vec<Amount>) {
    let mut parts = Vec::new();
    let mut amounts = Vec::new();
    for (meter, &(numerator, decimals, amount, min_amount)) in (0_u8..).zip(rows) {
        parts.push(WeightedPart { meter, weight: Weight(numerator * 10_u64.pow(9 - decimals)) });
        amounts.push(Amount {
            meter: Meter(meter.into()),
            amount,
            at_least: min_amount.min(amount),
        });
    }
    (Weights::new(parts), amounts)
}

fn model(rows: &[Row], amounts: &[Amount]) -> u64 {
    let mut numerator = 0_u128;
    let mut denominator = 1_u128;
    for (&(weight, decimals, ..), used) in rows.iter().zip(amounts) {
        let divisor = 10_u128.pow(decimals);
        numerator = numerator * divisor + u128::from(weight * used.amount) * denominator;
        denominator *= divisor;
    }
    numerator.div_ceil(denominator) as u64
}

proptest! {
    #[test]
    fn a_sum_is_exact_and_rounded_up_once(rows in rows()) {
        let (weights, amounts) = build(&rows);
        prop_assert_eq!(weights.sum(&amounts, |used| used.amount), model(&rows, &amounts));
    }

    #[test]
    fn fitted_amounts_fit_and_none_could_be_larger(rows in rows(), percent in 0..120_u64) {
        let (weights, wanted) = build(&rows);
        let most = model(&rows, &wanted) * percent / 100;
        let mut granted = wanted.clone();
        weights.fit(&mut granted, most);

        let least = weights.sum(&wanted, |asked| asked.at_least);
        prop_assert!(model(&rows, &granted) <= most.max(least));
        for (index, asked) in wanted.iter().enumerate() {
            prop_assert!((asked.at_least..=asked.amount).contains(&granted[index].amount));
            let mut larger = granted.clone();
            larger[index].amount += 1;
            prop_assert!(larger[index].amount > asked.amount || model(&rows, &larger) > most);
        }
    }

    #[test]
    fn weights_are_read_as_they_were_written(rows in rows()) {
        let (weights, amounts) = build(&rows);
        let terms = ReservationTerms { meter: 0, unit_cost: 1 << 53, unsettled: UnsettledAction::Returned, weights };
        let step = Step::Reserve { amounts, terms: Vec::from([terms]), lease: None };
        let mut words = Vec::new();
        step.write(&mut words);

        let mut words = &words[..];
        prop_assert_eq!(Step::read(&mut words, 1), Some(step));
    }
}

#[test]
fn a_huge_sum_saturates() {
    assert_eq!(Weight::sum([(Weight(u64::MAX), u64::MAX); 16].into_iter()), u64::MAX);
}
