//! Who a counter belongs to, as far as operators may see it.
//!
//! The table knows keys only as hashes. A [`Subject`] has enough to show a counter to an operator,
//! and to find it again. It keeps only the values of attributes that `log_attrs` lists.

use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::hex;
use tollkeeper_engine::key::{Key, ValuesHash};

use crate::runtime::attributes::request::Facts;
use crate::runtime::limit::Limit;
use crate::runtime::limit::key::attribute_in;
use crate::runtime::limit::key_scheme::KeyScheme;
use crate::runtime::limit::name::name_attributes;

/// Stands for all attributes of a key, as in `@hash=5f0c2a9be17d4c33`. No attribute has this name.
pub const HASH: &str = "@hash";

/// Reads the value of [`HASH`].
///
/// # Errors
/// The text is not 16 hexadecimal digits.
pub fn parse_hash(text: &[u8]) -> Result<u64, ParseHashError> {
    hex::parse(text).map(u64::from_be_bytes).ok_or(ParseHashError)
}

/// A value of [`HASH`] is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{HASH}` must be 16 hexadecimal digits, as `tollkeeper top` shows them")]
pub struct ParseHashError;

/// The owner of one counter. It has a fixed size, so that making one allocates nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    pub(super) limit: u16,
    pub(super) tier: Option<u16>,
    pub(super) hash: [u64; 2],
    /// The quota of its request, as [`Quota::to_words`](tollkeeper_engine::quota::Quota::to_words)
    /// encodes it. `None` if the tier alone says which it is, or if an override has set it.
    pub(super) quota: Option<(u8, [u64; 3])>,
    /// For each entry of `per`, a length byte and then the value. The length is 0 if the value is
    /// secret or does not fit. This is one buffer of 72 bytes. It is nested because serde supports
    /// arrays of at most 32 elements.
    pub(super) values: [[u8; 24]; 3],
}

impl Subject {
    /// The owner of a Redis client's key. It keeps as much of the name as fits.
    pub fn from_name(limit: LimitId, key: Key, name: &[u8]) -> Self {
        let mut subject = Self { limit: limit.0, hash: key.to_words(), ..Self::default() };
        for (to, byte) in subject.values.as_flattened_mut().iter_mut().zip(name) {
            *to = *byte;
        }
        subject
    }

    /// The owner of a key, by the name that its totals have.
    pub fn from_customer(limit: &Limit, key: Key, name: &[u8]) -> Self {
        let attributes = name_attributes(name);
        let mut subject =
            Self { limit: limit.id.0, hash: limit.keys.subject_words(key), ..Self::default() };

        let mut at = 0;
        for key_name in &limit.keys.names {
            let key_name = attribute_in(key_name);
            let found =
                attributes.iter().find(|(attribute, _)| attribute_in(attribute) == key_name);
            at = subject.put_value(at, found.map_or(&[], |(_, value)| value.as_bytes()));
        }
        subject
    }

    /// Writes a value at an offset if it fits, and returns the offset of the next one.
    #[inline]
    pub(super) fn put_value(&mut self, at: usize, value: &[u8]) -> usize {
        let values = self.values.as_flattened_mut();
        let Some([length, bytes @ ..]) = values.get_mut(at..=at + value.len()) else {
            return at + 1;
        };
        *length = value.len() as u8;
        bytes.copy_from_slice(value);
        at + 1 + value.len()
    }

    /// The name that [`Subject::from_name`] has kept, in printable characters.
    pub fn name(&self) -> String {
        let name = self.values.as_flattened().split(|byte| *byte == 0).next();
        name.unwrap_or_default().escape_ascii().to_string()
    }

    /// The limit that has the counter.
    pub fn limit(&self) -> LimitId {
        LimitId(self.limit)
    }

    /// The hash that operators see. A subject has the same hash in all limits with the same `per`.
    pub fn hash(&self) -> u64 {
        self.hash[1]
    }

    /// The same, as the value of [`HASH`].
    pub fn hash_text(&self) -> String {
        format!("{:016x}", self.hash())
    }

    /// The key of its counter for a limit.
    pub fn key(&self, limit: &Limit) -> Key {
        limit.keys.space.key(limit.keys.values_hash(self.hash))
    }

    /// The same subject for people who may not see the keys of customers.
    pub fn redacted(self) -> Self {
        Self { values: Default::default(), ..self }
    }

    /// The attributes of its key that are known, with their values.
    pub fn attributes<'a>(&'a self, limit: &'a Limit) -> impl Iterator<Item = (&'a str, &'a str)> {
        let mut rest = self.values.as_flattened();
        limit.keys.names.iter().filter_map(move |name| {
            let (length, after) = rest.split_first()?;
            let (value, after) = after.split_at_checked(usize::from(*length))?;
            rest = after;
            let value = core::str::from_utf8(value).ok().filter(|value| !value.is_empty())?;
            Some((attribute_in(name), value))
        })
    }

    /// Its key in the form that an override takes: all attributes if they are known, or else the
    /// hash.
    pub(super) fn named_key(&self, limit: &Limit) -> Vec<(String, String)> {
        let known = self.attributes(limit).map(|(name, value)| (name.into(), value.into()));
        let known: Vec<_> = known.collect();
        if known.len() == limit.keys.parts.len() {
            known
        } else {
            vec![(HASH.into(), self.hash_text())]
        }
    }
}

impl KeyScheme {
    /// Whether the subject has one key at most, and none of `names` leaves a part of it open.
    pub(super) fn is_determined_by(
        &self,
        names: &[Vec<(String, String)>],
        facts: &Facts<'_>,
    ) -> bool {
        if self.entries().next().is_some() {
            return false;
        }

        let is_part = |attribute: &str| self.names.iter().any(|key_name| **key_name == *attribute);
        let mut fitting =
            names.iter().filter(|name| name.iter().all(|(attribute, _)| is_part(attribute)));
        fitting.all(|name| name.len() == self.parts.len() && self.key_for(facts).is_some())
    }

    /// Whether a key needs no route, and has more than entries that the request leaves open.
    pub(super) fn needs_only_attributes(&self, facts: &Facts<'_>) -> bool {
        let has_named_part = self
            .parts
            .iter()
            .any(|part| part.entries().is_none_or(|entries| facts.value(entries.slot).is_some()));
        has_named_part
            && self.parts.iter().all(|part| part.slot().is_some() || part.entries().is_some())
    }

    /// The hash by which people know the subject of a key.
    pub fn subject_hash(&self, key: Key) -> u64 {
        self.subject_words(key)[1]
    }

    /// The names in `per` are mixed in, because `user=42` and `team=42` are different subjects.
    pub(super) fn subject_words(&self, key: Key) -> [u64; 2] {
        let [high, low] = self.space.values_hash(key).to_words();
        [high, low ^ self.fingerprint]
    }

    /// The hash of a subject's values alone, from which its key is made.
    pub(crate) fn values_hash(&self, [high, low]: [u64; 2]) -> ValuesHash {
        ValuesHash::from_words([high, low ^ self.fingerprint])
    }
}
