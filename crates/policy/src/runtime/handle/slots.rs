//! Where the requests of a handle have their attributes.

use alloc::borrow::Cow;

use crate::runtime::collections::deref_to_slice::deref_to_slice;
use crate::runtime::limit::Limit;
use crate::text::attribute::{AttributeText, Origin};

/// The attributes that a request brings. A *slot* is the position of one among its values.
#[derive(Clone)]
pub struct Slots {
    pub(crate) list: Box<[AttributeSlot]>,
    /// For each slot what `attribute` says about it. Empty if no value can be unclear.
    pub(crate) declared: Box<[Option<AttributeText>]>,
    /// Slots of the attributes that are compared with ranges.
    pub(crate) range_slots: Box<[u16]>,
    /// Slot of the attribute `ip`, if a condition or a table reads it.
    pub(crate) address: Option<u16>,
    /// Slots of the attributes that may be logged when a request is denied.
    pub(crate) logged: Box<[u16]>,
    /// For each attribute of the API its slot in this handle.
    pub(crate) by_attribute: Box<[Option<u16>]>,
    /// Whether the first two are the method and the path.
    pub(crate) has_route: bool,
}

impl Slots {
    /// The slot of an attribute.
    #[inline]
    pub(crate) fn index_of(&self, attribute: &str) -> Option<usize> {
        self.iter().position(|slot| *slot.name == *attribute)
    }

    /// Slots of the attributes that may be logged when a request is denied.
    pub fn logged(&self) -> impl Iterator<Item = usize> {
        self.logged.iter().map(|slot| usize::from(*slot))
    }

    /// Whether requests must pass [`Slots::write_value`] before they are resolved.
    #[inline]
    pub fn declares_attributes(&self) -> bool {
        !self.declared.is_empty()
    }

    /// Where the attribute in a slot comes from, if the policy says so.
    pub fn origin(&self, slot: usize) -> Option<&Origin> {
        self.declaration_at(slot)?.origin.as_ref()
    }

    pub(in crate::runtime) fn declaration_at(&self, slot: usize) -> Option<&AttributeText> {
        self.declared.get(slot)?.as_ref()
    }

    /// What the policy declares for the attribute with this name.
    pub(crate) fn declaration(&self, attribute: &str) -> Option<&AttributeText> {
        self.declaration_at(self.index_of(attribute)?)
    }

    /// A value of an attribute in the normal form that the policy declares.
    pub fn normalize_value<'v>(&self, attribute: &str, value: &'v [u8]) -> Cow<'v, [u8]> {
        self.declaration(attribute)
            .map_or(value.into(), |declared| declared.normalized(value).into())
    }

    /// The attributes that choose among the quotas of a limit.
    pub fn quota_attributes(&self, limit: &Limit) -> impl Iterator<Item = &str> {
        let slots =
            limit.capacity.quotas.attributes().filter_map(|slot| self.get(usize::from(slot)));
        slots.map(|slot| &*slot.name)
    }

    /// Whether a condition of a limit looks at an attribute.
    pub fn is_in_condition(&self, limit: &Limit, attribute: &str) -> bool {
        let mut slots = limit.matchers().flat_map(|matcher| matcher.attributes());
        slots.any(|slot| Some(slot.into()) == self.index_of(attribute))
    }
}

deref_to_slice!(Slots, AttributeSlot);

/// One attribute that a request brings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttributeSlot {
    /// Name of the attribute.
    pub name: Box<str>,
    /// What the attribute is needed for.
    pub slot_use: SlotUse,
    /// Whether requests must have it.
    pub requirement: Requirement,
    /// Its index in metrics. Requests that lack it are counted as if a rule denied them: see
    /// [`RuleMetricIds`](crate::RuleMetricIds).
    pub metric_id: u16,
}

impl AttributeSlot {
    /// Whether it is for a part of the request that has attributes in it, such as `@cookie`.
    pub fn is_carrier(&self) -> bool {
        self.name.starts_with('@')
    }
}

/// Whether requests must have an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// A limit needs it, and denies requests without it.
    Required,
    /// A limit needs it, but an operator may have recorded it for an identity of the request.
    Recorded,
    /// No limit needs it.
    Optional,
}

/// What an attribute is needed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SlotUse {
    /// The method or the path, which the router needs.
    Route,
    /// It is part of a key.
    Key,
    /// It selects limits, or values from a limit's tables.
    Select,
    /// It is only shown in replies.
    Text,
}

impl SlotUse {
    /// The name of this use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Route => "route",
            Self::Key => "key",
            Self::Select => "select",
            Self::Text => "text",
        }
    }
}
