//! Stores overrides as operators wrote them, independently of any policy.
//!
//! The records are kept in persistent tries (`runtime/collections/trie.rs`), so clones share their
//! data, and no update or lookup scans all records.

use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_engine::kinds::Period;
use tollkeeper_engine::time::UtcTime;

use crate::compile::overrides::{OverrideError, OverrideText};
use crate::compiled::Policy;
use crate::maxima::LAYERS_MAX;
use crate::runtime::overrides::{ALLOW, OverrideTarget};
use crate::runtime::trie::Trie;
use crate::text::keywords::Mode;
use crate::text::quota::periods_in;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OverrideRecord {
    pub api: String,
    /// The name of a limit or of one of its windows, or `*` for every limit of the API.
    pub limit: String,
    /// A value for each attribute in the limit's `per`, sorted by attribute. `None` means all keys.
    pub key: Option<Vec<(String, String)>>,
    /// The new quota, in policy syntax, or `allow`.
    pub quota: Option<String>,
    pub mode: Option<Mode>,
    /// When the override expires.
    pub until: Option<UtcTime>,
    pub set_at: UtcTime,
    /// Self-reported by the operator.
    pub author: String,
    pub reason: String,
    /// 0 for a base override, or up to [`LAYERS_MAX`] for a stacked override. Each limit and key
    /// has at most one override per layer. The active override that was set last takes precedence,
    /// whatever its layer.
    pub layer: u8,
}

/// A hash of an override's limit and key. It is the same on every node, and never changes.
pub type OverrideId = u128;

/// Returns the id of the base override for a limit and key. `key` must be sorted by attribute.
pub fn override_id(api: &str, limit: &str, key: Option<&[(String, String)]>) -> OverrideId {
    let pairs = key.unwrap_or_default().iter().flat_map(|(name, value)| [&**name, &**value]);
    let parts = [api, limit, if key.is_some() { "" } else { "*" }].into_iter().chain(pairs);
    // The seed need not be secret: only operators add overrides, and listings show the keys anyway.
    let [high, low] =
        KeySpace::derive(&Seed::new([0; 16]), []).key(parts.map(str::as_bytes)).to_words();
    u128::from(high) << 64 | u128::from(low)
}

/// Returns the id of the override stacked on `id` at `layer`. Layer 0 is `id` itself.
pub fn layer_id(id: OverrideId, layer: u8) -> OverrideId {
    // 2¹²⁸ divided by the golden ratio, to spread the layer over all bits.
    const LAYER_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    id ^ u128::from(layer).wrapping_mul(LAYER_MULTIPLIER)
}

/// Ends each string of an encoded record. This byte never occurs in UTF-8.
const TEXT_TERMINATOR: u8 = 0xFF;

const NO_MODE: u8 = u8::MAX;

/// The fixed part of an encoded record: the sequence number, two times, the mode, three flags and
/// the layer.
const HEADER_BYTES: usize = 3 * size_of::<u64>() + 5;

impl OverrideRecord {
    pub fn id(&self) -> OverrideId {
        layer_id(override_id(&self.api, &self.limit, self.key.as_deref()), self.layer)
    }

    /// Returns whether the override stops all denials of its API.
    pub fn is_allow(&self) -> bool {
        self.quota.as_deref() == Some(ALLOW)
    }

    /// Returns whether the quota is per calendar quarter or year.
    pub fn has_long_period(&self) -> bool {
        let periods = self.quota.as_deref().map(periods_in).unwrap_or_default();
        periods.into_iter().any(Period::is_long)
    }

    /// Returns how many counters the override targets under `policy`. Each window counts
    /// separately. An override for all keys (`key` is `None`) counts as one per window.
    ///
    /// # Errors
    ///
    /// Fails if the override is incompatible with the policy.
    pub fn counter_count(&self, policy: &Policy) -> Result<usize, OverrideError> {
        self.targets(policy).map(|targets| targets.len())
    }

    pub(super) fn targets(&self, policy: &Policy) -> Result<Vec<OverrideTarget>, OverrideError> {
        let key: Option<Vec<(&str, &[u8])>> = self
            .key
            .as_ref()
            .map(|key| key.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect());
        let text = OverrideText {
            api: &self.api,
            limit: &self.limit,
            key: key.as_deref(),
            quota: self.quota.as_deref(),
            mode: self.mode,
            until: self.until,
        };
        text.targets(policy)
    }

    pub fn is_expired(&self, now: UtcTime) -> bool {
        self.until.is_some_and(|until| until <= now)
    }

    pub fn describe_key(&self) -> String {
        let Some(key) = &self.key else { return "*".to_owned() };
        let parts: Vec<String> =
            key.iter().map(|(name, value)| format!("{name}={value}")).collect();
        parts.join(" ")
    }

    /// Returns the encoded length of the strings, including their terminators.
    pub fn text_bytes(&self) -> usize {
        self.texts().map(|text| text.len() + 1).sum()
    }

    fn texts(&self) -> impl Iterator<Item = &String> {
        let key = self.key.iter().flatten().flat_map(|(name, value)| [name, value]);
        [&self.api, &self.limit, &self.author, &self.reason]
            .into_iter()
            .chain(&self.quota)
            .chain(key)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredOverride {
    /// Higher for overrides that were set later. Nodes agree on the order, but not on the numbers.
    pub sequence: u64,
    pub record: OverrideRecord,
}

impl StoredOverride {
    fn encode(sequence: u64, record: &OverrideRecord) -> Vec<u8> {
        let OverrideRecord { key, quota, mode, until, set_at, .. } = record;
        let mut out = Vec::with_capacity(HEADER_BYTES + record.text_bytes());
        let numbers = [sequence, set_at.as_nanos(), until.unwrap_or_default().as_nanos()];
        out.extend_from_slice(numbers.map(u64::to_ne_bytes).as_flattened());
        out.push(mode.map_or(NO_MODE, |mode| mode as u8));
        out.extend([key.is_some(), quota.is_some(), until.is_some()].map(u8::from));
        out.push(record.layer);

        for text in record.texts() {
            out.extend_from_slice(text.as_bytes());
            out.push(TEXT_TERMINATOR);
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (head, texts) = bytes.split_at_checked(HEADER_BYTES)?;
        let (&[sequence, set_at, until], &[mode, has_key, has_quota, has_until, layer]) =
            head.as_chunks()
        else {
            return None;
        };

        let time = |bytes| UtcTime::from_nanos(u64::from_ne_bytes(bytes));
        let mut texts =
            texts.strip_suffix(&[TEXT_TERMINATOR])?.split(|byte| *byte == TEXT_TERMINATOR);
        let mut text = || String::from_utf8(texts.next()?.to_vec()).ok();
        let api = text()?;
        let limit = text()?;
        let author = text()?;
        let reason = text()?;
        let quota = if has_quota == 1 { text() } else { None };
        let key = (has_key == 1).then(|| core::iter::from_fn(|| text().zip(text())).collect());

        let mode = Mode::ALL.into_iter().find(|known| *known as u8 == mode);
        let until = (has_until == 1).then(|| time(until));
        let set_at = time(set_at);

        let record =
            OverrideRecord { api, limit, key, quota, mode, until, set_at, author, reason, layer };
        Some(Self { sequence: u64::from_ne_bytes(sequence), record })
    }
}

/// All overrides, including expired ones that have not been removed yet.
#[derive(Clone, Debug, Default)]
pub struct OverrideRecords {
    /// The encoded records.
    by_id: Trie<u8>,
    by_sequence: Trie<OverrideId>,
    /// The overrides that have an expiry time, earliest first.
    by_expiry: Trie<OverrideId>,
    last_sequence: u64,
}

/// The memory counted per override for branch nodes in `by_expiry`. Many overrides expire at the
/// same time, and their common prefix creates long paths.
const EXPIRY_PATH_BYTES: u64 = 128;

/// Returns the [`Trie`] key for a sequence number. The trie branches on the highest bits first, so
/// the number is shifted there. No node sets 2⁴⁸ overrides.
pub(super) fn sequence_key(sequence: u64) -> u128 {
    const SEQUENCE_BITS: u32 = 48;
    u128::from(sequence) << (u128::BITS - SEQUENCE_BITS)
}

/// Returns a key with the expiry time in its upper half, and the sequence number in its lower half.
fn expiry_key(until: UtcTime, sequence: u64) -> u128 {
    u128::from(until.as_nanos()) << 64 | sequence_key(sequence) >> 64
}

impl OverrideRecords {
    /// Stores `record`, and returns its sequence number and the override that it replaces.
    pub fn put(&mut self, record: &OverrideRecord) -> (u64, Option<StoredOverride>) {
        let id = record.id();
        let sequence = self.last_sequence + 1;
        let before = self.remove(id);

        self.last_sequence = sequence;
        self.by_id.insert(id, &StoredOverride::encode(sequence, record));
        self.by_sequence.insert(sequence_key(sequence), &[id]);
        if let Some(until) = record.until {
            self.by_expiry.insert(expiry_key(until, sequence), &[id]);
        }
        (sequence, before)
    }

    pub fn remove(&mut self, id: OverrideId) -> Option<StoredOverride> {
        let stored = self.get(id)?;
        self.by_id.remove(id);
        self.by_sequence.remove(sequence_key(stored.sequence));
        if let Some(until) = stored.record.until {
            self.by_expiry.remove(expiry_key(until, stored.sequence));
        }
        Some(stored)
    }

    /// Returns the override with this id, even if it has expired.
    pub fn get(&self, id: OverrideId) -> Option<StoredOverride> {
        StoredOverride::decode(self.by_id.get(id)?)
    }

    /// Returns the overrides in every layer of a limit and key, including expired ones. `id` is the
    /// id of layer 0.
    pub fn layers(&self, id: OverrideId) -> impl Iterator<Item = StoredOverride> {
        (0..=LAYERS_MAX).filter_map(move |layer| self.get(layer_id(id, layer)))
    }

    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    pub fn active_count(&self, now: UtcTime) -> usize {
        self.count() - self.expired(now).count()
    }

    /// Iterates in order of id, starting at `id`.
    pub fn iter_from(&self, id: OverrideId) -> impl Iterator<Item = (OverrideId, StoredOverride)> {
        let entries = self.by_id.iter_from(id);
        entries.filter_map(|(id, bytes)| Some((id, StoredOverride::decode(bytes)?)))
    }

    pub fn oldest_first(&self) -> impl Iterator<Item = StoredOverride> {
        self.by_sequence.iter_from(0).filter_map(|(_, id)| self.get(*id.first()?))
    }

    pub fn newest_first(&self) -> impl Iterator<Item = StoredOverride> {
        self.by_sequence.iter_rev().filter_map(|(_, id)| self.get(*id.first()?))
    }

    pub fn expired(&self, now: UtcTime) -> impl Iterator<Item = OverrideId> {
        let expiries = self.by_expiry.iter_from(0);
        let expired = expiries.take_while(move |(key, _)| (key >> 64) as u64 <= now.as_nanos());
        expired.filter_map(|(_, id)| id.first().copied())
    }

    /// Calls `each` with every override that is missing from `other`, or differs there.
    pub(super) fn for_each_difference(&self, other: &Self, mut each: impl FnMut(StoredOverride)) {
        self.by_id.for_each_difference(&other.by_id, |_, bytes| {
            if let Some(stored) = StoredOverride::decode(bytes) {
                each(stored);
            }
        });
    }

    /// Returns an upper bound on memory use, which is the same for equal records.
    pub(super) fn bytes(&self) -> u64 {
        let paths = EXPIRY_PATH_BYTES * self.by_expiry.len() as u64;
        self.by_id.bytes() + self.by_sequence.bytes() + self.by_expiry.bytes() + paths
    }

    /// Returns what `record` adds to [`Self::bytes`].
    pub(super) fn bytes_of(record: &OverrideRecord) -> u64 {
        let index = Trie::<OverrideId>::bytes_of(1);
        let expires_at = record.until.map_or(0, |_| index + EXPIRY_PATH_BYTES);
        Trie::<u8>::bytes_of(HEADER_BYTES + record.text_bytes()) + index + expires_at
    }
}
