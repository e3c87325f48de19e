//! The name of a customer, as its history stores it: attributes with their values.
//!
//! Unlike a [`Subject`](super::subject::Subject), a name can be read without the policy. It is a list of
//! texts, each after its length in two bytes: an attribute, its value, the next attribute, and so on. Of
//! what a caller has sent, it has only what `log_attrs` lists.

use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::Period;
use tollkeeper_engine::time::SECOND;
use tollkeeper_engine::totals::{Customer, NAME_BYTES_MAX, SeriesId};

use super::address::TEXT_BYTES;
use super::bytes::lossy_text;
use super::charge::Context;
use super::handle::Handle;
use super::key::KeyPart;
use super::limit::Limit;
use super::request::Request;
use super::resolve::Scratch;

/// A longer value is cut to so many bytes.
pub const NAME_VALUE_BYTES_MAX: usize = 256;

/// Appends an attribute to the name that begins at `start`, if there is room.
pub(crate) fn append(name: &mut Vec<u8>, start: usize, attribute: &str, value: &[u8]) {
    let value = &value[..value.len().min(NAME_VALUE_BYTES_MAX)];
    if name.len() - start + 4 + attribute.len() + value.len() <= NAME_BYTES_MAX {
        for text in [attribute.as_bytes(), value] {
            name.extend_from_slice(&(text.len() as u16).to_le_bytes());
            name.extend_from_slice(text);
        }
    }
}

fn pairs(mut name: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut text = move || {
        let length = u16::from_le_bytes(name.split_off(..2)?.try_into().ok()?);
        name.split_off(..usize::from(length))
    };
    core::iter::from_fn(move || Some((text()?, text()?)))
}

/// The attributes in a name, with their values.
pub fn name_attributes(name: &[u8]) -> Vec<(String, String)> {
    pairs(name).map(|(attribute, value)| (lossy_text(attribute), lossy_text(value))).collect()
}

/// Whether a name has all these attributes, with these values. No name has none of them.
pub fn name_has(name: &[u8], wanted: &[(String, String)]) -> bool {
    let has = |(attribute, value): &(String, String)| {
        pairs(name).any(|pair| pair == (attribute.as_bytes(), value.as_bytes()))
    };
    !wanted.is_empty() && wanted.iter().all(has)
}

/// The parts of a key that a name has, one bit each. `is_logged` says whether `log_attrs` lists the part
/// at a position.
pub(crate) fn shown_parts(per: &[KeyPart], is_logged: impl Fn(usize) -> bool) -> u16 {
    let is_shown = |(position, part): &(usize, &KeyPart)| match part {
        KeyPart::Tier { .. } | KeyPart::Entry(_) | KeyPart::Method | KeyPart::Set(_) => true,
        KeyPart::Slot(_) | KeyPart::Ip(_) | KeyPart::Address { .. } => is_logged(*position),
        KeyPart::Path | KeyPart::Endpoint | KeyPart::Segment(_) => false,
    };
    let shown = per.iter().take(u16::BITS as usize).enumerate().filter(is_shown);
    shown.fold(0, |bits, (position, _)| bits | 1 << position)
}

impl Limit {
    /// If it has `keep`: the most totals of one customer, and their bytes with a name of usual length.
    pub fn kept_size(&self) -> Option<(u64, u64)> {
        let days = match self.calendar.as_ref()?.period {
            Period::Day => 1,
            Period::Week => 7,
            Period::Month => 30,
            Period::Quarter => 91,
            Period::Year => 365,
        };
        let totals = self.keep?.get() / SECOND / 86_400 / days + 2;
        let name = 32 * u64::from(self.shown.count_ones());
        Some((totals, Customer::bytes_with(totals) + name))
    }

    /// What identifies its keys in the totals.
    pub fn series(&self) -> SeriesId {
        SeriesId(self.subject_hash(Key::NONE))
    }
}

impl Handle {
    /// Appends the name of the key that a request has at a limit.
    pub fn write_key_name(
        &self,
        limit: &Limit,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        name: &mut Vec<u8>,
    ) {
        let needs_route = limit.per.iter().any(|part| part.slot().is_none());
        let routed = needs_route.then(|| self.facts(request, context, &mut scratch.route).ok());
        let facts = routed.flatten().unwrap_or_else(|| self.subject_facts(request, context));
        let start = name.len();
        let parts = limit.per.iter().zip(&limit.per_names);
        for (position, (part, attribute)) in (0..u16::BITS).zip(parts) {
            if limit.shown >> position & 1 == 1
                && let Ok(value) = part.value(&facts)
            {
                // The attribute of `ip/64` is `ip`.
                let attribute = attribute.split('/').next().unwrap_or_default();
                append(name, start, attribute, part.spelled(value, &mut [0; TEXT_BYTES]));
            }
        }
    }

    /// Appends the name of a request that has no key: all attributes that may be logged.
    pub fn write_request_name(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        name: &mut Vec<u8>,
    ) {
        let start = name.len();
        let facts = self.subject_facts(request, context);
        for slot in &self.logged {
            if let Some((known, value)) = self.slots.get(usize::from(*slot)).zip(facts.value(*slot))
            {
                append(name, start, &known.name, value);
            }
        }
    }
}
