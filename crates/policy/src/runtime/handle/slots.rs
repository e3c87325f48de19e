//! The attribute slots of a handle. A request carries the value of each attribute at its slot's
//! index.

use alloc::borrow::Cow;

use crate::runtime::collections::deref_to_slice::deref_to_slice;
use crate::runtime::limit::Limit;
use crate::text::attribute::{AttributeText, Origin};

#[derive(Clone)]
pub struct Slots {
    pub(crate) list: Box<[AttributeSlot]>,
    /// Each slot's `attribute` declaration. Empty if no value needs preprocessing.
    pub(crate) declared: Box<[Option<AttributeText>]>,
    /// The slots that are compared with numeric ranges.
    pub(crate) range_slots: Box<[u16]>,
    /// The slot of `ip`, if a condition or a table reads it.
    pub(crate) address: Option<u16>,
    /// The slots whose values may be logged when a request is denied.
    pub(crate) logged: Box<[u16]>,
    /// Maps each attribute of the API to its slot in this handle.
    pub(crate) by_attribute: Box<[Option<u16>]>,
    /// Whether the first two slots are the method and the path.
    pub(crate) has_route: bool,
}

impl Slots {
    #[inline]
    pub(crate) fn index_of(&self, attribute: &str) -> Option<usize> {
        self.iter().position(|slot| *slot.name == *attribute)
    }

    pub fn logged(&self) -> impl Iterator<Item = usize> {
        self.logged.iter().map(|slot| usize::from(*slot))
    }

    /// Returns whether values must go through [`Slots::write_value`] before a request is resolved.
    #[inline]
    pub fn declares_attributes(&self) -> bool {
        !self.declared.is_empty()
    }

    /// Returns where in an HTTP request the slot's value comes from, if the policy declares it.
    pub fn origin(&self, slot: usize) -> Option<&Origin> {
        self.declaration_at(slot)?.origin.as_ref()
    }

    pub(in crate::runtime) fn declaration_at(&self, slot: usize) -> Option<&AttributeText> {
        self.declared.get(slot)?.as_ref()
    }

    pub(crate) fn declaration(&self, attribute: &str) -> Option<&AttributeText> {
        self.declaration_at(self.index_of(attribute)?)
    }

    /// Normalizes `value` as the declaration of `attribute` specifies, if there is one.
    pub fn normalize_value<'v>(&self, attribute: &str, value: &'v [u8]) -> Cow<'v, [u8]> {
        self.declaration(attribute)
            .map_or(value.into(), |declared| declared.normalized(value).into())
    }

    /// Returns the attributes that select the quota of `limit`.
    pub fn quota_attributes(&self, limit: &Limit) -> impl Iterator<Item = &str> {
        let slots =
            limit.capacity.quotas.attributes().filter_map(|slot| self.get(usize::from(slot)));
        slots.map(|slot| &*slot.name)
    }

    pub fn is_in_condition(&self, limit: &Limit, attribute: &str) -> bool {
        let mut slots = limit.matchers().flat_map(|matcher| matcher.attributes());
        slots.any(|slot| Some(slot.into()) == self.index_of(attribute))
    }
}

deref_to_slice!(Slots, AttributeSlot);

/// An attribute that a handle reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttributeSlot {
    pub name: Box<str>,
    pub slot_use: SlotUse,
    pub requirement: Requirement,
    /// The index in metrics. Requests that lack the attribute are counted like a rule's denials:
    /// see [`RuleMetricIds`](crate::RuleMetricIds).
    pub metric_id: u16,
}

impl AttributeSlot {
    /// Returns whether the slot holds a part of the request from which attributes are extracted,
    /// such as `@cookie`.
    pub fn is_carrier(&self) -> bool {
        self.name.starts_with('@')
    }
}

/// Whether a request must supply an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// A limit denies requests that lack the attribute.
    Required,
    /// A limit needs the attribute, but a record for one of the request's identities can supply it.
    Recorded,
    Optional,
}

/// What a handle uses an attribute for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SlotUse {
    /// The method or the path.
    Route,
    /// Part of a counter's key.
    Key,
    /// Selects limits, quotas or costs.
    Select,
    /// Only appears in responses.
    Text,
}

impl SlotUse {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Route => "route",
            Self::Key => "key",
            Self::Select => "select",
            Self::Text => "text",
        }
    }
}
