//! Samples each limit's keys with their allowed and denied checks, so that `policy apply --watch`
//! can tell one denied attacker from many denied customers.
//!
//! The sample is a one-permutation MinHash. A key's hash selects one of [`SLOTS`] slots and gives
//! the key a priority, and each slot keeps the key with the highest priority. Every key thus has the
//! same chance, however many checks it sends, and samples from different nodes and times can be
//! merged. Limits with the same `per` give a customer the same hash, in every policy.
//!
//! | the key's priority is | a check costs |
//! | --- | --- |
//! | below the slot's | one load and a comparison |
//! | equal or higher | a compare-and-swap, which a busy key mostly skips |
//!
//! Each slot is one word and publishes no other memory, so all orderings are relaxed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::key::Key;
use tollkeeper_policy::Policy;

/// The maximum number of sampled keys per limit.
const SLOTS: usize = 64;

/// The width of each of a slot's two counts.
const COUNT_BITS: u32 = 12;
const COUNT_MASK: u64 = (1 << COUNT_BITS) - 1;

/// At this many checks, a slot halves its counts and records half as many checks from then on, so
/// that workers do not contend for the slot of a busy key.
const COUNTS_MAX: u64 = 2048;

/// Keeps the scaled counts within a `u64`.
const HALVINGS_MAX: u64 = 48;

/// 2⁶⁴ divided by the golden ratio. Its multiples do not align with periodic traffic.
const WEYL_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

const _: () = assert!(COUNTS_MAX <= COUNT_MASK && SLOTS <= u8::MAX as usize);

/// The slots into which workers record checks, indexed by limit id. Clones share the slots.
#[derive(Clone, Default)]
pub struct OutcomeSample(Arc<[LimitSlots]>);

struct LimitSlots {
    /// Turns a counter's key into a hash that does not depend on the limit.
    mask: u64,
    keys: [AtomicU64; SLOTS],
    /// Counts the checks that have no key, because an attribute is missing or invalid.
    invalid: AtomicU64,
}

/// The slot of a sampled key.
pub struct SampleSlot<'a> {
    /// From the high bits down: the priority (32 bits), the number of halvings (8), and the allowed
    /// and denied checks ([`COUNT_BITS`] each).
    word: &'a AtomicU64,
    priority: u32,
}

/// The sampled keys of one limit, by slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SampledKeys(BTreeMap<u8, SampledKey>);

/// A key and its checks. The counts of a busy key are estimates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SampledKey {
    /// Identifies the key within its slot.
    pub priority: u32,
    pub allowed: u64,
    pub denied: u64,
}

impl OutcomeSample {
    /// Creates an empty sample. The limits of `policy` must have their final ids.
    pub fn new(policy: &Policy) -> Self {
        let mut masks = Vec::new();
        for (_, limit) in policy.api_limits() {
            let index = usize::from(limit.id.0);
            masks.resize(masks.len().max(index + 1), 0);
            masks[index] = limit.keys.subject_hash(Key::NONE);
        }
        let empty = |mask| LimitSlots {
            mask,
            keys: [const { AtomicU64::new(0) }; SLOTS],
            invalid: AtomicU64::new(0),
        };
        Self(masks.into_iter().map(empty).collect())
    }

    /// Returns the slot of `key`, if the key is sampled.
    #[inline]
    pub fn slot(&self, limit: LimitId, key: Key) -> Option<SampleSlot<'_>> {
        let slots = self.0.get(usize::from(limit.0))?;
        let hash = key.short() ^ slots.mask;
        let word = &slots.keys[hash as usize % SLOTS];
        let priority = priority_of(hash);
        (priority >= priority_of(word.load(Ordering::Relaxed)))
            .then_some(SampleSlot { word, priority })
    }

    /// Counts a check that lacks an attribute of `limit`. See [`SampleSlot::record`] for `serial`.
    pub(crate) fn record_invalid(&self, limit: LimitId, serial: u64) {
        if let Some(slots) = self.0.get(usize::from(limit.0)) {
            SampleSlot { word: &slots.invalid, priority: 0 }.record(true, serial);
        }
    }

    /// Empties the slots of `limit`, and returns their keys.
    pub fn drain_keys(&self, limit: LimitId) -> SampledKeys {
        let words = self.0.get(usize::from(limit.0)).into_iter().flat_map(|slots| &slots.keys);
        SampledKeys(
            (0..).zip(words).filter_map(|(slot, word)| Some((slot, drain(word)?))).collect(),
        )
    }

    /// Resets and returns the count of [`Self::record_invalid`].
    pub(crate) fn drain_invalid(&self, limit: LimitId) -> u64 {
        let slots = self.0.get(usize::from(limit.0));
        slots.and_then(|slots| drain(&slots.invalid)).map_or(0, |counts| counts.denied)
    }
}

impl SampleSlot<'_> {
    /// Counts a check. `serial` decides which checks of a busy key are skipped, and must advance
    /// with each check of the calling thread.
    #[inline]
    pub fn record(self, is_denied: bool, serial: u64) {
        let Self { word, priority } = self;
        let _ = word.try_update(Ordering::Relaxed, Ordering::Relaxed, |old| {
            let (mut halvings, mut allowed, mut denied) = match priority_of(old).cmp(&priority) {
                core::cmp::Ordering::Greater => return None,
                core::cmp::Ordering::Equal => unpack(old),
                core::cmp::Ordering::Less => (0, 0, 0),
            };
            if u64::from(serial.wrapping_mul(WEYL_STEP).leading_zeros()) < halvings {
                return None;
            }

            allowed += u64::from(!is_denied);
            denied += u64::from(is_denied);
            if allowed + denied >= COUNTS_MAX {
                halvings = HALVINGS_MAX.min(halvings + 1);
                allowed /= 2;
                denied /= 2;
            }
            let counts = (halvings << (2 * COUNT_BITS)) | (allowed << COUNT_BITS) | denied;
            Some((u64::from(priority) << u32::BITS) | counts)
        });
    }
}

impl SampledKeys {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns each key with its slot.
    pub fn iter(&self) -> impl Iterator<Item = (u8, SampledKey)> {
        self.0.iter().map(|(slot, key)| (*slot, *key))
    }

    /// Returns this sample's counts for a key of another sample.
    pub fn find(&self, slot: u8, priority: u32) -> Option<SampledKey> {
        self.0.get(&slot).copied().filter(|key| key.priority == priority)
    }

    /// Adds a sample of other checks, from another node or time.
    pub fn merge(&mut self, other: &Self) {
        self.combine(other, u64::saturating_add);
    }

    /// Adds a sample of the same checks, from another window of the limit.
    pub(crate) fn merge_window(&mut self, other: &Self) {
        self.combine(other, u64::max);
    }

    fn combine(&mut self, other: &Self, combine_counts: fn(u64, u64) -> u64) {
        for (slot, new) in other.iter() {
            let key = self.0.entry(slot).or_insert(SampledKey { allowed: 0, denied: 0, ..new });
            if new.priority > key.priority {
                *key = new;
            } else if new.priority == key.priority {
                key.allowed = combine_counts(key.allowed, new.allowed);
                key.denied = combine_counts(key.denied, new.denied);
            }
        }
    }
}

#[inline]
fn priority_of(word: u64) -> u32 {
    (word >> u32::BITS) as u32
}

/// Returns the number of halvings, and the allowed and denied counts.
#[inline]
fn unpack(word: u64) -> (u64, u64, u64) {
    let halvings = u64::from(word as u32) >> (2 * COUNT_BITS);
    (halvings, (word >> COUNT_BITS) & COUNT_MASK, word & COUNT_MASK)
}

fn drain(word: &AtomicU64) -> Option<SampledKey> {
    if word.load(Ordering::Relaxed) == 0 {
        return None;
    }
    let word = word.swap(0, Ordering::Relaxed);
    let (halvings, allowed, denied) = unpack(word);
    let priority = priority_of(word);
    Some(SampledKey { priority, allowed: allowed << halvings, denied: denied << halvings })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollkeeper_engine::key::Seed;
    use tollkeeper_policy::Source;

    use super::*;

    /// Returns a sample, its only limit, and that limit's mask.
    fn sample() -> (OutcomeSample, LimitId, u64) {
        let text = "schema = 1\napi.a.limit.l = { per = ['user'], bucket = '1/s' }";
        let policy = Policy::compile(&[Source { name: "p", text }], &Seed::new([7; 16])).unwrap();
        let (_, limit) = policy.api_limits().next().unwrap();
        (OutcomeSample::new(&policy), limit.id, limit.keys.subject_hash(Key::NONE))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20))]

        #[test]
        fn each_slot_has_the_exact_counts_of_its_highest_key_however_often_it_is_drained(
            checks in prop::collection::vec((1..300_u64, any::<bool>(), 0..50), 0..1500),
        ) {
            let (sample, limit, mask) = sample();
            let mut merged = SampledKeys::default();
            let mut model: BTreeMap<(u8, u32), [u64; 2]> = BTreeMap::new();
            for (serial, (user, is_denied, drains)) in (0..).zip(checks) {
                let hash = user.wrapping_mul(WEYL_STEP);
                if let Some(slot) = sample.slot(limit, Key::from_words([0, hash ^ mask])) {
                    slot.record(is_denied, serial);
                }
                let counts = model.entry(((hash % 64) as u8, (hash >> 32) as u32)).or_default();
                counts[usize::from(is_denied)] += 1;
                if drains == 0 {
                    merged.merge(&sample.drain_keys(limit));
                }
            }
            merged.merge(&sample.drain_keys(limit));

            // The model is sorted, so the highest priority of each slot is inserted last.
            let mut expected = SampledKeys::default();
            for ((slot, priority), [allowed, denied]) in model {
                expected.0.insert(slot, SampledKey { priority, allowed, denied });
            }
            prop_assert_eq!(merged, expected);
        }
    }

    #[test]
    fn a_busy_key_is_estimated_whatever_the_order_of_its_outcomes() {
        let patterns: [fn(u64) -> bool; 2] = [|serial| serial >= 50_000, |serial| serial % 4 != 0];
        for is_denied in patterns {
            let (sample, limit, _) = sample();
            for serial in 0..200_000 {
                sample.slot(limit, Key::NONE).unwrap().record(is_denied(serial), serial);
            }
            let (_, key) = sample.drain_keys(limit).iter().next().unwrap();
            let errors = [key.allowed.abs_diff(50_000), key.denied.abs_diff(150_000)];
            assert!(errors.iter().all(|error| *error < 5000), "{key:?}");
        }
    }
}
