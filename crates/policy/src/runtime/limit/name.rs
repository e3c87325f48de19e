//! The encoding of customer names, which are stored with usage history because keys are only
//! hashes.
//!
//! A name is a sequence of attribute and value pairs. Each string is prefixed with its length as a
//! little-endian `u16`. Unlike a `Subject`, a name can be read without the policy. Of the values
//! that a caller sends, it contains only those that `log_attrs` lists.

use tollkeeper_engine::billing::totals::NAME_BYTES_MAX;

use crate::runtime::collections::bytes::lossy_text;

use super::key::KeyPart;

/// Longer values are truncated.
pub const NAME_VALUE_BYTES_MAX: usize = 256;

const LENGTH_BYTES: usize = size_of::<u16>();

/// Appends a pair to the name that begins at `start`. The pair is omitted if the name would exceed
/// [`NAME_BYTES_MAX`].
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
    core::iter::from_fn(move || Some((read_text(&mut name)?, read_text(&mut name)?)))
}

fn read_text<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u16::from_le_bytes(rest.split_off(..LENGTH_BYTES)?.try_into().ok()?);
    rest.split_off(..usize::from(length))
}

pub fn name_attributes(name: &[u8]) -> Vec<(String, String)> {
    pairs(name).map(|(attribute, value)| (lossy_text(attribute), lossy_text(value))).collect()
}

/// Returns whether `name` contains every pair in `wanted`. An empty `wanted` matches nothing.
pub fn name_matches(name: &[u8], wanted: &[(String, String)]) -> bool {
    if wanted.is_empty() {
        return false;
    }

    wanted.iter().all(|(attribute, value)| {
        pairs(name).any(|pair| pair == (attribute.as_bytes(), value.as_bytes()))
    })
}

/// Returns a bit for each key part that may appear in a name. `is_logged` says whether `log_attrs`
/// lists the part at a position.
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
