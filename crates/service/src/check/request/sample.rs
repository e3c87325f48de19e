//! Shows the requests of an item to whoever examines it.

use tollkeeper_policy::maxima::SLOTS_MAX;
use tollkeeper_policy::{Handle, Request, RequestPart};

use super::{Operation, Requests, with_values};

impl Requests {
    /// Passes each request of a check or a report to `take`.
    pub(in crate::check) fn with_all_parts(
        &self,
        index: usize,
        handle: &Handle,
        take: &mut dyn FnMut(&RequestPart<'_>),
    ) {
        let parts = match self.items[index].operation {
            Operation::Check { ref parts, .. } => parts.clone(),
            Operation::Amend { part, .. } => part..part + 1,
            Operation::CheckOne { value, .. } if let Some(one) = handle.single_limit() => {
                let mut values = [None; SLOTS_MAX];
                values[usize::from(one.slot)] = Some(value.of(&self.text));
                let request = Request { values: &values, costs: &[] };
                return take(&RequestPart { request, limits: None });
            }
            _ => return,
        };

        for part in &self.parts[parts] {
            with_values(&self.text, &self.values[part.values.clone()], |values| {
                let request = Request { values, costs: &self.costs[part.costs.clone()] };
                let limits = part.picked.clone().map(|range| &self.picked[range]);
                take(&RequestPart { request, limits });
            });
        }
    }
}
