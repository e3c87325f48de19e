//! Describes whom a counter belongs to, as far as operators may see.
//!
//! Counter keys are hashes, so the table cannot name a customer. A *subject* is captured from a
//! request, and keeps enough to display the counter and to look it up again. It keeps the values of
//! only those attributes that `log_attrs` lists.

use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::hex;
use tollkeeper_engine::key::{Key, ValuesHash};

use crate::runtime::attributes::request::Facts;
use crate::runtime::limit::Limit;
use crate::runtime::limit::key::attribute_in;
use crate::runtime::limit::key_scheme::KeyScheme;
use crate::runtime::limit::name::name_attributes;

/// The pseudo-attribute that replaces all attributes of a key, as in `@hash=5f0c2a9be17d4c33`.
pub const HASH: &str = "@hash";

/// Parses the value of [`HASH`].
///
/// # Errors
///
/// Fails unless `text` is 16 hexadecimal digits.
pub fn parse_hash(text: &[u8]) -> Result<u64, ParseHashError> {
    hex::parse(text).map(u64::from_be_bytes).ok_or(ParseHashError)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{HASH}` must be 16 hexadecimal digits, as `tollkeeper top` shows them")]
pub struct ParseHashError;

/// The owner of one counter. Its size is fixed, so creating one does not allocate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    pub(super) limit: u16,
    pub(super) tier: Option<u16>,
    pub(super) hash: [u64; 2],
    /// The request's quota, encoded by `Quota::to_words`. `None` if the tier alone determines the
    /// quota, or an override set it.
    pub(super) quota: Option<(u8, [u64; 3])>,
    /// The value of each key part, prefixed with a length byte. The length is 0 if the value may
    /// not be logged or does not fit.
    ///
    /// This is one buffer of 72 bytes, nested because serde supports arrays of at most 32 elements.
    pub(super) values: [[u8; 24]; 3],
}

impl Subject {
    /// Creates the subject of a Redis key. A long `name` is truncated.
    pub fn from_name(limit: LimitId, key: Key, name: &[u8]) -> Self {
        let mut subject = Self { limit: limit.0, hash: key.to_words(), ..Self::default() };
        for (to, byte) in subject.values.as_flattened_mut().iter_mut().zip(name) {
            *to = *byte;
        }
        subject
    }

    /// Creates a subject from the encoded name that is stored with a customer's totals.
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

    /// Writes `value` at the offset `at`, and returns the next offset. A value that does not fit is
    /// left empty.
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

    /// Returns the escaped name of a subject from [`Self::from_name`].
    pub fn name(&self) -> String {
        let name = self.values.as_flattened().split(|byte| *byte == 0).next();
        name.unwrap_or_default().escape_ascii().to_string()
    }

    pub fn limit(&self) -> LimitId {
        LimitId(self.limit)
    }

    /// Returns the hash that operators see. It is the same on all limits with the same `per`.
    pub fn hash(&self) -> u64 {
        self.hash[1]
    }

    pub fn hash_text(&self) -> String {
        format!("{:016x}", self.hash())
    }

    /// Returns the key of this subject's counter on `limit`.
    pub fn key(&self, limit: &Limit) -> Key {
        limit.keys.space.key(limit.keys.values_hash(self.hash))
    }

    /// Returns the subject without its attribute values, for callers who may not see customers'
    /// keys.
    pub fn redacted(self) -> Self {
        Self { values: Default::default(), ..self }
    }

    /// Returns the names and values of the key parts that were captured.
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

    /// Returns the key in the form that an override takes: all its attributes if they are known,
    /// and otherwise the hash.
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
    /// Returns whether the subject has at most one key, and none of `names` leaves a part of that
    /// key open.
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

    /// Returns whether the key needs no route, and has a part other than table entries that the
    /// request leaves open.
    pub(super) fn needs_only_attributes(&self, facts: &Facts<'_>) -> bool {
        let has_named_part = self
            .parts
            .iter()
            .any(|part| part.entries().is_none_or(|entries| facts.value(entries.slot).is_some()));
        has_named_part
            && self.parts.iter().all(|part| part.slot().is_some() || part.entries().is_some())
    }

    pub fn subject_hash(&self, key: Key) -> u64 {
        self.subject_words(key)[1]
    }

    /// Mixes the names in `per` into the key's values hash, because `user=42` and `team=42` are
    /// different subjects.
    pub(super) fn subject_words(&self, key: Key) -> [u64; 2] {
        let [high, low] = self.space.values_hash(key).to_words();
        [high, low ^ self.fingerprint]
    }

    /// Inverts [`Self::subject_words`].
    pub(crate) fn values_hash(&self, [high, low]: [u64; 2]) -> ValuesHash {
        ValuesHash::from_words([high, low ^ self.fingerprint])
    }
}
