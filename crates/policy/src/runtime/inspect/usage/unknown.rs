//! Explains why a usage query cannot read a counter.

use crate::runtime::attributes::request::{Facts, ValueProblem};
use crate::runtime::handle::slots::Slots;
use crate::runtime::limit::Limit;
use crate::runtime::limit::key::KeyPart;

/// The reason why a counter cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownCounter {
    pub reason: String,
    /// The attributes to add to the query. Empty if adding attributes would not help.
    pub needs: Vec<String>,
}

impl UnknownCounter {
    pub(crate) fn from_reason(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), needs: Vec::new() }
    }
}

impl Slots {
    /// Asks for the missing parts of the route, and for any other missing key attributes.
    pub(super) fn missing_route(
        &self,
        limit: &Limit,
        customer: &Facts<'_>,
        missing_parts: Vec<&'static str>,
    ) -> UnknownCounter {
        let mut needs: Vec<String> = missing_parts.iter().map(|name| (*name).to_owned()).collect();
        needs.extend(
            limit.keys.parts.iter().filter_map(|part| self.missing_attribute(part, customer)),
        );
        let values: Vec<String> = needs.iter().map(|name| format!("{name}=…")).collect();
        let reason =
            format!("depends on {}: add {}", missing_parts.join(" and "), values.join(" "));
        UnknownCounter { reason, needs }
    }

    fn missing_attribute(&self, part: &KeyPart, facts: &Facts<'_>) -> Option<String> {
        let slot = part.slot()?;
        let is_present = match part {
            KeyPart::Tier { .. } => facts.tier_name.is_some() || facts.specifies_tier,
            _ => facts.value(slot).is_some(),
        };
        let name = self.get(usize::from(slot)).map(|slot| slot.name.to_string());
        name.filter(|_| !is_present)
    }

    /// Returns every missing key attribute and that of `slot`. Empty unless the problem is a
    /// missing value.
    pub(super) fn missing_attributes(
        &self,
        limit: &Limit,
        facts: &Facts<'_>,
        slot: u16,
        found: ValueProblem,
    ) -> Vec<String> {
        if found != ValueProblem::Missing {
            return Vec::new();
        }

        let parts = limit.keys.parts.iter().filter_map(|part| self.missing_attribute(part, facts));
        let mut needs: Vec<String> = parts.collect();
        if let Some(slot) = self.get(usize::from(slot))
            && !needs.contains(&slot.name.to_string())
        {
            needs.push(slot.name.to_string());
        }
        needs
    }
}
