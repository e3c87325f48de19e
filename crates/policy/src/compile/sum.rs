//! Compiles the weights of a meter that is a sum.
//!
//! If `tokens` is the sum of `input` with weight 1 and `output` with weight 4, then 100 of input
//! and 10 of output cost 140 tokens.

use tollkeeper_engine::reservation::Weight;

use crate::runtime::sum::Summand;
use crate::runtime::values::Values;
use crate::text::document::LimitText;

use super::Compiler;
use super::budget::ENTRY_STEPS;

impl Compiler<'_> {
    /// The summands of a limit's meter: none unless it is a sum, and `None` after an error. Their
    /// field `meter` stays 0 until a handle numbers its meters.
    pub(super) fn read_summands(&mut self, text: &LimitText) -> Option<Vec<Summand>> {
        let Some(sum) = text.meter.as_ref().filter(|_| !text.parts.is_empty()) else {
            return Some(Vec::new());
        };

        let what = format!("meter `{}`", sum.value);
        let count: usize = text.parts.iter().map(|summand| summand.weights.leaves().len()).sum();
        let help = || format!("{what} has {count} weights, and each of its limits has a copy");
        if !self.budget.take(count * ENTRY_STEPS, text.name.span, help) {
            return None;
        }

        // A request may also give an amount of the sum itself, which counts unchanged.
        let weights = Values::Same(Weight::ONE);
        let mut summands = vec![Summand { name: sum.value.as_str().into(), meter: 0, weights }];
        for part in &*text.parts {
            let weights = self.read_tree(&part.weights, &what)?.values(&mut |weight| *weight);
            summands.push(Summand { name: part.meter.value.as_str().into(), meter: 0, weights });
        }
        Some(summands)
    }
}
