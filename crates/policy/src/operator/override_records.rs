//! The overrides that operators have set, as they wrote them. They do not depend on a policy.
//!
//! Clones share their data, and no change or search walks all of them: see `runtime/collections/trie.rs`.

use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_engine::kinds::Period;
use tollkeeper_engine::time::UtcTime;

use crate::compile::overrides::{OverrideError, OverrideText};
use crate::compiled::Policy;
use crate::maxima::LAYERS_MAX;
use crate::runtime::overrides::OverrideTarget;
use crate::runtime::trie::Trie;
use crate::text::keywords::Mode;
use crate::text::quota::periods_in;

/// An override as an operator set it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OverrideRecord {
    /// Name of the API.
    pub api: String,
    /// Name of the limit, or of one of its windows. `*` is every limit of the API.
    pub limit: String,
    /// The key: a value for each entry of the limit's `per`, sorted by name. `None` is every key.
    pub key: Option<Vec<(String, String)>>,
    /// The new quota, written as in a policy.
    pub quota: Option<String>,
    /// The new mode.
    pub mode: Option<Mode>,
    /// When the override ends by itself.
    pub until: Option<UtcTime>,
    /// When it was set.
    pub set_at: UtcTime,
    /// Who set it, as the operator says.
    pub author: String,
    /// Why it was set.
    pub reason: String,
    /// 0 for an ordinary override, or a number up to [`LAYERS_MAX`] for one that is set on top of
    /// others. A limit and a key have at most one override in each layer.
    pub layer: u8,
}

/// A hash of the limit and the key of an override. It is the same on every node, and at any time.
pub type OverrideId = u128;

/// The id of the override for a limit and a key, which is sorted by name.
pub fn override_id(api: &str, limit: &str, key: Option<&[(String, String)]>) -> OverrideId {
    let pairs = key.unwrap_or_default().iter().flat_map(|(name, value)| [&**name, &**value]);
    let parts = [api, limit, if key.is_some() { "" } else { "*" }].into_iter().chain(pairs);
    // The seed need not be secret: only operators add overrides, and lists show their keys anyway.
    let [high, low] =
        KeySpace::derive(&Seed::new([0; 16]), []).key(parts.map(str::as_bytes)).to_words();
    u128::from(high) << 64 | u128::from(low)
}

/// The id of an override in a layer, from the id of the one in layer 0.
pub fn layer_id(id: OverrideId, layer: u8) -> OverrideId {
    /// Spreads the number of a layer over all bits: 2¹²⁸ divided by the golden ratio.
    const LAYER_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    id ^ u128::from(layer).wrapping_mul(LAYER_MULTIPLIER)
}

/// Ends each text of an encoded record. UTF-8 never has this byte.
const TEXT_TERMINATOR: u8 = 0xFF;

/// Stands for the mode in an encoded record that sets none.
const NO_MODE: u8 = u8::MAX;

/// Bytes of an encoded record before its texts: three numbers, the mode, three flags and the layer.
const HEADER_BYTES: usize = 3 * size_of::<u64>() + 5;

impl OverrideRecord {
    /// See [`OverrideId`].
    pub fn id(&self) -> OverrideId {
        layer_id(override_id(&self.api, &self.limit, self.key.as_deref()), self.layer)
    }

    /// Whether it is for the addresses of a network. Releases up to format 4 refuse such an
    /// override, or take it and apply it to none of them.
    pub fn is_for_network(&self, policy: &Policy) -> bool {
        self.key.iter().flatten().any(|(_, value)| value.contains('/'))
            && self
                .targets(policy)
                .is_ok_and(|all| all.iter().any(|target| target.network.is_some()))
    }

    /// Whether its quota has a calendar quarter or year.
    pub fn has_long_period(&self) -> bool {
        let periods = self.quota.as_deref().map(periods_in).unwrap_or_default();
        periods.into_iter().any(Period::is_long)
    }

    /// The number of counters that it changes under a policy. Each window counts, and so does an
    /// override for all keys.
    ///
    /// # Errors
    /// The override does not fit the policy.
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

    /// Whether it has ended by itself.
    pub fn is_expired(&self, now: UtcTime) -> bool {
        self.until.is_some_and(|until| until <= now)
    }

    /// The key in words, for people.
    pub fn describe_key(&self) -> String {
        let Some(key) = &self.key else { return "*".to_owned() };
        let parts: Vec<String> =
            key.iter().map(|(name, value)| format!("{name}={value}")).collect();
        parts.join(" ")
    }

    /// The bytes of all its texts, with one more for each.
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

/// An override that is recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredOverride {
    /// An override that was set later has a higher number. Nodes agree on the order, but not on the
    /// numbers.
    pub sequence: u64,
    /// The override.
    pub record: OverrideRecord,
}

impl StoredOverride {
    fn encode(order: u64, record: &OverrideRecord) -> Vec<u8> {
        let OverrideRecord { key, quota, mode, until, set_at, .. } = record;
        let mut out = Vec::with_capacity(HEADER_BYTES + record.text_bytes());
        let numbers = [order, set_at.as_nanos(), until.unwrap_or_default().as_nanos()];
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
        let (&[order, set_at, until], &[mode, has_key, has_quota, has_until, layer]) =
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
        Some(Self { sequence: u64::from_ne_bytes(order), record })
    }
}

/// All overrides.
#[derive(Clone, Debug, Default)]
pub struct OverrideRecords {
    /// The encoded records.
    by_id: Trie<u8>,
    /// Their ids, in the order in which they were set.
    by_sequence: Trie<OverrideId>,
    /// The ids of those that end by themselves, the earliest end first.
    by_expiry: Trie<OverrideId>,
    last_sequence: u64,
}

/// Many overrides end at the same time, which takes long paths of branches in the index of ends.
/// Each override is counted with this many bytes of them.
const EXPIRY_PATH_BYTES: u64 = 128;

/// The key of an order in a [`Trie`], which branches on the highest bits first. No node sets 2⁴⁸
/// overrides, so the number can be shifted up to these bits.
pub(super) fn sequence_key(order: u64) -> u128 {
    const SEQUENCE_BITS: u32 = 48;
    u128::from(order) << (u128::BITS - SEQUENCE_BITS)
}

/// The time is in the upper half, and the order in the lower.
fn expiry_key(until: UtcTime, order: u64) -> u128 {
    u128::from(until.as_nanos()) << 64 | sequence_key(order) >> 64
}

impl OverrideRecords {
    /// Records an override as the latest. Returns its number, and the one that it replaces.
    pub fn put(&mut self, record: &OverrideRecord) -> (u64, Option<StoredOverride>) {
        let id = record.id();
        let order = self.last_sequence + 1;
        let before = self.remove(id);

        self.last_sequence = order;
        self.by_id.insert(id, &StoredOverride::encode(order, record));
        self.by_sequence.insert(sequence_key(order), &[id]);
        if let Some(until) = record.until {
            self.by_expiry.insert(expiry_key(until, order), &[id]);
        }
        (order, before)
    }

    /// Removes an override, and returns it.
    pub fn remove(&mut self, id: OverrideId) -> Option<StoredOverride> {
        let stored = self.get(id)?;
        self.by_id.remove(id);
        self.by_sequence.remove(sequence_key(stored.sequence));
        if let Some(until) = stored.record.until {
            self.by_expiry.remove(expiry_key(until, stored.sequence));
        }
        Some(stored)
    }

    /// The override with this id. It may have ended.
    pub fn get(&self, id: OverrideId) -> Option<StoredOverride> {
        StoredOverride::decode(self.by_id.get(id)?)
    }

    /// The overrides in all layers of a limit and a key, by the id of layer 0. They may have ended.
    pub fn layers(&self, id: OverrideId) -> impl Iterator<Item = StoredOverride> {
        (0..=LAYERS_MAX).filter_map(move |layer| self.get(layer_id(id, layer)))
    }

    /// How many there are, with those that have ended and are not removed yet.
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// How many have not ended.
    pub fn active_count(&self, now: UtcTime) -> usize {
        self.count() - self.expired(now).count()
    }

    /// The overrides in the order of their ids, from this id on.
    pub fn iter_from(&self, id: OverrideId) -> impl Iterator<Item = (OverrideId, StoredOverride)> {
        let entries = self.by_id.iter_from(id);
        entries.filter_map(|(id, bytes)| Some((id, StoredOverride::decode(bytes)?)))
    }

    /// All overrides, the latest last.
    pub fn oldest_first(&self) -> impl Iterator<Item = StoredOverride> {
        self.by_sequence.iter_from(0).filter_map(|(_, id)| self.get(*id.first()?))
    }

    /// All overrides, the latest first.
    pub fn newest_first(&self) -> impl Iterator<Item = StoredOverride> {
        self.by_sequence.iter_rev().filter_map(|(_, id)| self.get(*id.first()?))
    }

    /// The overrides that have ended.
    pub fn expired(&self, now: UtcTime) -> impl Iterator<Item = OverrideId> {
        let ends = self.by_expiry.iter_from(0);
        let ended = ends.take_while(move |(key, _)| (key >> 64) as u64 <= now.as_nanos());
        ended.filter_map(|(_, id)| id.first().copied())
    }

    /// Calls `each` with the overrides that `other` does not have as they are here.
    pub(super) fn for_each_difference(&self, other: &Self, mut each: impl FnMut(StoredOverride)) {
        self.by_id.for_each_difference(&other.by_id, |_, bytes| {
            if let Some(stored) = StoredOverride::decode(bytes) {
                each(stored);
            }
        });
    }

    /// The most memory that they take. The result is the same for equal records.
    pub(super) fn bytes(&self) -> u64 {
        let paths = EXPIRY_PATH_BYTES * self.by_expiry.len() as u64;
        self.by_id.bytes() + self.by_sequence.bytes() + self.by_expiry.bytes() + paths
    }

    /// What an override adds to [`OverrideRecords::bytes`].
    pub(super) fn bytes_of(record: &OverrideRecord) -> u64 {
        let index = Trie::<OverrideId>::bytes_of(1);
        let end = record.until.map_or(0, |_| index + EXPIRY_PATH_BYTES);
        Trie::<u8>::bytes_of(HEADER_BYTES + record.text_bytes()) + index + end
    }
}
