//! Overrides as requests find them: limits that are changed for one key or for all, until a date.
//!
//! `compile/overrides.rs` makes them from what an operator sets. They are valid for one compiled
//! policy.

use std::collections::BTreeMap;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::UtcTime;

use crate::datetime::format_time;
use crate::runtime::attributes::request::Facts;
use crate::runtime::collections::trie::Trie;
use crate::text::keywords::Mode;

use super::Limit;
use super::key::{self, NetworkPart};
use super::key_scheme::KeyScheme;

/// What replaces a limit for some of its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Override {
    /// The new quota; `None` keeps that of the policy.
    pub quota: Option<Quota>,
    /// The new mode; `None` keeps that of the policy.
    pub mode: Option<Mode>,
    /// When the override ends by itself.
    pub until: Option<UtcTime>,
    /// Whether the quota is the word `block`, which unlike a quota of 0 ends a chain.
    pub blocks: bool,
    /// Whether it was set on top. Without a quota of its own, it then has that of the one below.
    pub is_stacked: bool,
}

/// What an override does to one counter, to those of a network, or to all counters of a limit.
pub(crate) struct OverrideTarget {
    pub(crate) limit: LimitId,
    /// `None` is every key.
    pub(crate) key: Option<Key>,
    /// If this is set, the key has a network in place of an address.
    pub(crate) network: Option<NetworkPart>,
    pub(crate) value: Override,
}

impl Override {
    fn is_active(&self, now: UtcTime) -> bool {
        self.until.is_none_or(|until| now < until)
    }

    /// The override of a limit in words, for people: `600/min burst 1200 until …`.
    pub fn describe(&self, limit: &Limit) -> String {
        let mut description = Vec::new();
        if let Some(quota) = &self.quota {
            description.push(if self.blocks {
                "block".to_owned()
            } else {
                limit.format_quota(quota)
            });
        }
        if let Some(mode) = self.mode {
            description.push(mode.name().to_owned());
        }
        if let Some(until) = self.until {
            description.push(format!("until {}", format_time(until)));
        }
        description.join(" ")
    }
}

/// All overrides, by the limit numbers of one compiled policy. Clones share their data.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// For each limit, how many entries it has in `all` and `keyed`.
    counts: Vec<u32>,
    /// The overrides for all keys of a limit.
    all: Trie<RankedOverride>,
    /// The overrides for one key or one network.
    keyed: Trie<RankedOverride>,
    /// For each limit, how many of those entries are for networks of each size, the narrowest
    /// first.
    networks: BTreeMap<(LimitId, NetworkPart), u32>,
}

/// An override and its rank. Those of one counter are sorted, the highest rank first: it counts,
/// and the next one takes over when it ends.
#[derive(Clone, Copy, Debug)]
struct RankedOverride {
    rank: u64,
    value: Override,
}

// Where the fields of an entry's key begin. The last two are 0 unless it is for a network.
const COUNTER_SHIFT: u32 = 64;

const LIMIT_SHIFT: u32 = 48;

const PREFIX_SHIFT: u32 = 40;

const POSITION_SHIFT: u32 = 32;

/// The key of an entry. It has only [`Key::short`], because the hash of a subject tells no more.
#[inline]
fn entry_key(limit: LimitId, key: Option<Key>) -> u128 {
    u128::from(key.map_or(0, Key::short)) << COUNTER_SHIFT | u128::from(limit.0) << LIMIT_SHIFT
}

/// The bits of an entry's key that tell networks from each other, and from addresses.
fn network_bits(network: Option<NetworkPart>) -> u128 {
    let Some(NetworkPart { prefix, position }) = network else { return 0 };
    (u128::from(prefix.0) + 1) << PREFIX_SHIFT | u128::from(position) << POSITION_SHIFT
}

/// What the overrides of one counter come to at `now`. The highest that has not ended counts. If it
/// is on top and sets only a mode, it takes the quota from below: `shadow` on top of `500/min` is
/// 500 a minute in shadow mode.
#[inline]
fn effective_override(ranked: Option<&[RankedOverride]>, now: UtcTime) -> Option<Override> {
    let running = ranked?.iter().map(|ranked| ranked.value).filter(|value| value.is_active(now));
    running.reduce(|top, below| {
        let inherits_quota = top.is_stacked && top.quota.is_none();
        if inherits_quota { Override { mode: top.mode, until: top.until, ..below } } else { top }
    })
}

impl Limit {
    /// The override that is in force for a request with this key. One for the key itself comes
    /// first, then one for the narrowest network, then one for all keys.
    #[inline]
    pub(crate) fn find_override(
        &self,
        overrides: &Overrides,
        key: Key,
        facts: &Facts<'_>,
        now: UtcTime,
    ) -> Option<Override> {
        if overrides.networks.is_empty() {
            return overrides.find(self.id, key, now);
        }

        effective_override(overrides.keyed.get(entry_key(self.id, Some(key))), now)
            .or_else(|| self.find_network_override(overrides, facts, now))
            .or_else(|| overrides.find_for_all(self.id, now))
    }

    /// The override for the narrowest network that has the request's address.
    fn find_network_override(
        &self,
        overrides: &Overrides,
        facts: &Facts<'_>,
        now: UtcTime,
    ) -> Option<Override> {
        let KeyScheme { space, parts, .. } = &self.keys;
        let onward = overrides.networks.range((self.id, NetworkPart::FIRST)..).map(|(key, _)| *key);
        let mut of_limit = onward.take_while(|(limit, _)| *limit == self.id);

        of_limit.find_map(|(_, network)| {
            let key = space.key(key::hash_parts_general(space, parts, facts, Some(network))?);
            let entry = entry_key(self.id, Some(key)) | network_bits(Some(network));
            effective_override(overrides.keyed.get(entry), now)
        })
    }
}

impl Overrides {
    /// The most memory that the override of one counter takes.
    pub(crate) const COUNTER_BYTES: u64 = Trie::<RankedOverride>::bytes_of(1);

    /// The override that is in force for this key at `now`. One for the key itself wins over one
    /// for all keys. A key alone does not tell its network: see [`Limit::find_override`].
    #[inline]
    pub(crate) fn find(&self, limit: LimitId, key: Key, now: UtcTime) -> Option<Override> {
        let of_key = effective_override(self.keyed.get(entry_key(limit, Some(key))), now);
        of_key.or_else(|| self.find_for_all(limit, now))
    }

    /// The override that is in force for all keys at `now`.
    pub fn find_for_all(&self, limit: LimitId, now: UtcTime) -> Option<Override> {
        effective_override(self.all.get(entry_key(limit, None)), now)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty() && self.keyed.is_empty()
    }

    /// Whether the limit has an override. Its quota may then depend on the key.
    #[inline]
    pub fn has_override(&self, limit: LimitId) -> bool {
        self.counts.get(usize::from(limit.0)).is_some_and(|count| *count > 0)
    }

    /// The most memory that they take.
    pub(crate) fn bytes(&self) -> u64 {
        self.all.bytes() + self.keyed.bytes()
    }

    /// Sets the override of this rank for a target, or removes it.
    pub(crate) fn set(&mut self, target: &OverrideTarget, rank: u64, value: Option<Override>) {
        let entries = if target.key.is_some() { &mut self.keyed } else { &mut self.all };
        let key = entry_key(target.limit, target.key) | network_bits(target.network);
        let limit = usize::from(target.limit.0);

        let before = entries.get(key).unwrap_or_default();
        let mut ranked: Vec<RankedOverride> =
            before.iter().filter(|other| other.rank != rank).copied().collect();
        if let Some(value) = value {
            let position = ranked.partition_point(|other| other.rank > rank);
            ranked.insert(position, RankedOverride { rank, value });
        }

        self.counts.resize(self.counts.len().max(limit + 1), 0);
        self.counts[limit] += u32::from(!ranked.is_empty());
        self.counts[limit] -= u32::from(!before.is_empty());
        if let Some(network) = target.network {
            let count = self.networks.entry((target.limit, network)).or_default();
            *count = *count + u32::from(!ranked.is_empty()) - u32::from(!before.is_empty());
            if *count == 0 {
                self.networks.remove(&(target.limit, network));
            }
        }

        if ranked.is_empty() { entries.remove(key) } else { entries.insert(key, &ranked) }
    }
}
