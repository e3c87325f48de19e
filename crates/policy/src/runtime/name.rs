//! The name of a customer, as its history stores it: attributes with their values.
//!
//! Unlike a [`Subject`](super::subject::Subject), a name can be read without the policy. It is a
//! list of texts, each after its length in two bytes: an attribute, its value, the next attribute,
//! and so on. Of what a caller has sent, it has only what `log_attrs` lists.

use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::Period;
use tollkeeper_engine::time::SECOND;
use tollkeeper_engine::totals::{Customer, NAME_BYTES_MAX, SeriesId};

use super::address::TEXT_BYTES;
use super::bytes::lossy_text;
use super::charge::Context;
use super::handle::Handle;
use super::key::{KeyPart, attribute_in};
use super::limit::Limit;
use super::request::Request;
use super::scratch::Scratch;

/// A longer value is cut to so many bytes.
pub const NAME_VALUE_BYTES_MAX: usize = 256;

/// The bytes before each text, which say its length.
const LENGTH_BYTES: usize = size_of::<u16>();

/// What an attribute and its value usually take in a name.
const USUAL_PAIR_BYTES: u64 = 32;

const DAY: u64 = 86_400 * SECOND;

/// Appends an attribute to the name that begins at `start`, if there is room.
pub(crate) fn append(name: &mut Vec<u8>, start: usize, attribute: &str, value: &[u8]) {
    let value = &value[..value.len().min(NAME_VALUE_BYTES_MAX)];
    let pair_bytes = 2 * LENGTH_BYTES + attribute.len() + value.len();

    if name.len() - start + pair_bytes <= NAME_BYTES_MAX {
        for text in [attribute.as_bytes(), value] {
            name.extend_from_slice(&(text.len() as u16).to_le_bytes());
            name.extend_from_slice(text);
        }
    }
}

fn pairs(mut name: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    core::iter::from_fn(move || Some((take_text(&mut name)?, take_text(&mut name)?)))
}

fn take_text<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u16::from_le_bytes(rest.split_off(..LENGTH_BYTES)?.try_into().ok()?);
    rest.split_off(..usize::from(length))
}

/// The attributes in a name, with their values.
pub fn name_attributes(name: &[u8]) -> Vec<(String, String)> {
    pairs(name).map(|(attribute, value)| (lossy_text(attribute), lossy_text(value))).collect()
}

/// Whether a name has all these attributes, with these values. An empty list matches no name.
pub fn name_has(name: &[u8], wanted: &[(String, String)]) -> bool {
    if wanted.is_empty() {
        return false;
    }

    wanted.iter().all(|(attribute, value)| {
        pairs(name).any(|pair| pair == (attribute.as_bytes(), value.as_bytes()))
    })
}

/// The parts of a key that a name has, one bit each. `is_logged` says whether `log_attrs` lists the
/// part at a position.
pub(crate) fn shown_parts(per: &[KeyPart], is_logged: impl Fn(usize) -> bool) -> u16 {
    let mut shown = 0;
    for (position, part) in per.iter().take(u16::BITS as usize).enumerate() {
        let is_shown = match part {
            KeyPart::Tier { .. } | KeyPart::Entry(_) | KeyPart::Method | KeyPart::Set(_) => true,
            KeyPart::Slot(_) | KeyPart::Ip(_) | KeyPart::Address { .. } => is_logged(position),
            KeyPart::Path | KeyPart::Endpoint | KeyPart::Segment(_) => false,
        };
        if is_shown {
            shown |= 1 << position;
        }
    }
    shown
}

/// The most memory that the [totals](tollkeeper_engine::totals) of one customer take.
#[derive(Clone, Copy, Debug)]
pub struct KeptSize {
    /// How many there are.
    pub totals: u64,
    /// Their memory, with a name of usual length.
    pub bytes: u64,
}

impl Limit {
    /// What it keeps for each customer in [totals](tollkeeper_engine::totals), if it has `keep`.
    pub fn kept_size(&self) -> Option<KeptSize> {
        let days = match self.capacity.calendar.as_ref()?.period {
            Period::Day => 1,
            Period::Week => 7,
            Period::Month => 30,
            Period::Quarter => 91,
            Period::Year => 365,
        };

        // One more for the running window, and one for rounding.
        let totals = self.retention.keep?.get() / DAY / days + 2;
        let name = USUAL_PAIR_BYTES * u64::from(self.keys.shown.count_ones());
        Some(KeptSize { totals, bytes: Customer::bytes_with(totals) + name })
    }

    /// What identifies its keys in the totals.
    pub fn series(&self) -> SeriesId {
        SeriesId(self.keys.subject_hash(Key::NONE))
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
        let needs_route = limit.keys.parts.iter().any(|part| part.slot().is_none());
        let routed = needs_route.then(|| self.facts(request, context, &mut scratch.route).ok());
        let facts = routed.flatten().unwrap_or_else(|| self.subject_facts(request, context));

        let start = name.len();
        let parts = limit.keys.parts.iter().zip(&limit.keys.names);
        for (position, (part, attribute)) in (0..u16::BITS).zip(parts) {
            let is_shown = limit.keys.shown >> position & 1 == 1;
            if is_shown && let Ok(value) = part.value(&facts) {
                let attribute = attribute_in(attribute);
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
        for slot in &self.slots.logged {
            if let Some((known, value)) = self.slots.get(usize::from(*slot)).zip(facts.value(*slot))
            {
                append(name, start, &known.name, value);
            }
        }
    }
}
