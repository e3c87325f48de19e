//! Compiles the weights of a meter that is a sum.

use tollkeeper_engine::reservation::Weight;

use crate::runtime::sum::SumPart;
use crate::runtime::values::Values;
use crate::text::document::LimitText;

use super::Compiler;
use super::budget::ENTRY_STEPS;

impl Compiler<'_> {
    /// The parts of a limit's meter, which handles number later. `None` after an error.
    pub(super) fn read_parts(&mut self, text: &LimitText) -> Option<Vec<SumPart>> {
        let Some(sum) = text.meter.as_ref().filter(|_| !text.parts.is_empty()) else {
            return Some(Vec::new());
        };
        let what = format!("meter `{}`", sum.value);
        let count: usize = text.parts.iter().map(|part| part.weights.leaves().len()).sum();
        let help = || format!("{what} has {count} weights, and each of its limits has a copy");
        if !self.budget.take(count * ENTRY_STEPS, text.name.span, help) {
            return None;
        }

        // An amount of the sum itself already has its price.
        let weights = Values::Same(Weight::ONE);
        let mut parts = vec![SumPart { name: sum.value.as_str().into(), meter: 0, weights }];
        for part in &*text.parts {
            let weights = self.read_tree(&part.weights, &what)?.values(&mut |weight| *weight);
            parts.push(SumPart { name: part.meter.value.as_str().into(), meter: 0, weights });
        }
        Some(parts)
    }
}
