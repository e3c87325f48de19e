//! The lookup of overrides, which replace a limit's quota or mode at run time.
//!
//! The most specific active override wins: one for the exact key, then one for the narrowest
//! network, then one for all keys. Among overrides for the same target the highest rank wins, and
//! the next takes over when it expires. An `allow` override is kept apart, and modifies the winner.
//!
//! `compile/overrides.rs` builds these from what an operator sets. They are valid for only one
//! compiled policy.

use std::collections::BTreeMap;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::UtcTime;

use crate::datetime::format_time;
use crate::runtime::attributes::request::Facts;
use crate::runtime::collections::trie::Trie;
use crate::text::keywords::Mode;

use super::Limit;
use super::key::{self, NetworkPart};
use super::key_scheme::KeyScheme;

/// A replacement for a limit's quota, its mode, or both. A `None` field keeps the policy's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Override {
    pub quota: Option<Quota>,
    pub mode: Option<Mode>,
    /// When the override expires. `None` means never.
    pub until: Option<UtcTime>,
    /// Whether the quota is `block`, which unlike a quota of 0 does not fall through to a fallback.
    pub blocks: bool,
    /// Whether the override inherits the quota of the one below it if it sets none.
    pub is_stacked: bool,
    /// Whether this is an `allow` override, or has its shadow mode from one.
    pub allows: bool,
}

/// The quota word that stops all denials of an API.
pub(crate) const ALLOW: &str = "allow";

/// An override together with the counters that it applies to.
pub(crate) struct OverrideTarget {
    pub(crate) limit: LimitId,
    /// `None` means all keys of the limit.
    pub(crate) key: Option<Key>,
    /// The part of `key` that is a network, if any.
    pub(crate) network: Option<NetworkPart>,
    pub(crate) value: Override,
}

impl Override {
    pub(crate) fn allow(until: Option<UtcTime>) -> Self {
        Self { mode: Some(Mode::Shadow), until, allows: true, ..Self::default() }
    }

    fn is_active(&self, now: UtcTime) -> bool {
        self.until.is_none_or(|until| now < until)
    }

    /// Returns whether a limit whose mode in the policy is `mode` can deny under this override.
    fn can_deny(&self, mode: Mode) -> bool {
        self.mode.unwrap_or(mode) == Mode::Enforce
            && self.quota.is_none_or(|quota| quota.limit() != UNLIMITED)
    }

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
            description.push(if self.allows { ALLOW } else { mode.name() }.to_owned());
        }
        if let Some(until) = self.until {
            description.push(format!("until {}", format_time(until)));
        }
        description.join(" ")
    }
}

/// An index of overrides by limit and key. Clones share most of their memory.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// The number of targets with an override, by limit id.
    counts: Vec<u32>,
    /// Overrides for all keys of a limit.
    all: Trie<RankedOverride>,
    /// Overrides for one key or network.
    keyed: Trie<RankedOverride>,
    /// The `allow` overrides, each under its API and under every limit of that API.
    allowed: Trie<RankedOverride>,
    /// The number of targets for each prefix length in use. A lookup hashes the key once for each.
    networks: BTreeMap<(LimitId, NetworkPart), u32>,
}

#[derive(Clone, Copy, Debug)]
struct RankedOverride {
    rank: u64,
    value: Override,
}

/// The bit offsets of the fields in a trie key. The prefix and position are 0 except for a network.
const COUNTER_SHIFT: u32 = 64;

const LIMIT_SHIFT: u32 = 48;

const PREFIX_SHIFT: u32 = 40;

const POSITION_SHIFT: u32 = 32;

/// Returns a target's key in the trie. It uses only [`Key::short`], because a subject hash provides
/// no more of the key.
#[inline]
fn entry_key(limit: LimitId, key: Option<Key>) -> u128 {
    u128::from(key.map_or(0, Key::short)) << COUNTER_SHIFT | u128::from(limit.0) << LIMIT_SHIFT
}

/// Returns an API's key in the trie of `allow` overrides, which differs from that of any limit.
fn api_key(api_number: usize) -> u128 {
    (api_number as u128 + 1) << COUNTER_SHIFT
}

fn network_bits(network: Option<NetworkPart>) -> u128 {
    let Some(NetworkPart { prefix, position }) = network else { return 0 };
    (u128::from(prefix.0) + 1) << PREFIX_SHIFT | u128::from(position) << POSITION_SHIFT
}

/// Returns the highest-ranked active override of one target. `ranked` is sorted by descending rank.
///
/// A stacked override without a quota inherits the one below: `shadow` on top of `500/min` is 500
/// per minute in shadow mode.
#[inline]
fn effective_override(ranked: Option<&[RankedOverride]>, now: UtcTime) -> Option<Override> {
    let active = ranked?.iter().map(|ranked| ranked.value).filter(|value| value.is_active(now));
    active.reduce(|top, below| {
        let inherits_quota = top.is_stacked && top.quota.is_none();
        if inherits_quota { Override { mode: top.mode, until: top.until, ..below } } else { top }
    })
}

/// Sets or removes the override at `rank` of one key. Returns the change in the number of keys.
fn set_ranked(
    entries: &mut Trie<RankedOverride>,
    key: u128,
    rank: u64,
    value: Option<Override>,
) -> i32 {
    let before = entries.get(key).unwrap_or_default();
    let mut ranked: Vec<RankedOverride> =
        before.iter().filter(|other| other.rank != rank).copied().collect();
    if let Some(value) = value {
        let position = ranked.partition_point(|other| other.rank > rank);
        ranked.insert(position, RankedOverride { rank, value });
    }

    let change = i32::from(!ranked.is_empty()) - i32::from(!before.is_empty());
    if ranked.is_empty() {
        entries.remove(key);
    } else {
        entries.insert(key, &ranked);
    }
    change
}

impl Limit {
    /// Returns the most specific active override for the request's counter `key`.
    #[inline]
    pub(crate) fn find_override(
        &self,
        overrides: &Overrides,
        key: Key,
        facts: &Facts<'_>,
        now: UtcTime,
    ) -> Option<Override> {
        if overrides.networks.is_empty() {
            return self.override_for_key(overrides, key, now);
        }

        let found = effective_override(overrides.keyed.get(entry_key(self.id, Some(key))), now)
            .or_else(|| self.find_network_override(overrides, facts, now))
            .or_else(|| overrides.find_for_all(self.id, now));
        self.apply_allow(found, overrides, now)
    }

    /// Returns the active override for `key`, or else for all keys. A key does not reveal its
    /// network, so network overrides need [`Self::find_override`].
    #[inline]
    pub(crate) fn override_for_key(
        &self,
        overrides: &Overrides,
        key: Key,
        now: UtcTime,
    ) -> Option<Override> {
        self.apply_allow(overrides.find(self.id, key, now), overrides, now)
    }

    /// Returns the active override for the keys that have none of their own.
    pub fn override_for_all_keys(&self, overrides: &Overrides, now: UtcTime) -> Option<Override> {
        self.apply_allow(overrides.find_for_all(self.id, now), overrides, now)
    }

    /// Adds shadow mode to `found` if the limit would be enforced, and `allow` is active.
    #[inline]
    fn apply_allow(
        &self,
        found: Option<Override>,
        overrides: &Overrides,
        now: UtcTime,
    ) -> Option<Override> {
        let Some(Override { mode, until, .. }) = overrides.find_allow(self.id, now) else {
            return found;
        };
        let specific = found.unwrap_or_default();
        if specific.mode.unwrap_or(self.mode) != Mode::Enforce {
            return found;
        }
        Some(Override { mode, until, allows: true, ..specific })
    }

    /// Returns the first time after `now` at which an override for the request's counter `key`
    /// expires, including an override that another one hides.
    pub(crate) fn next_override_expiry(
        &self,
        overrides: &Overrides,
        key: Key,
        facts: &Facts<'_>,
        now: UtcTime,
    ) -> Option<UtcTime> {
        let for_key = overrides.keyed.get(entry_key(self.id, Some(key)));
        let for_all = overrides.all.get(entry_key(self.id, None));
        let targets = self.network_overrides(overrides, facts).chain(for_key).chain(for_all);
        let expiries = targets.flatten().filter_map(|ranked| ranked.value.until);
        expiries.filter(|until| *until > now).min()
    }

    fn find_network_override(
        &self,
        overrides: &Overrides,
        facts: &Facts<'_>,
        now: UtcTime,
    ) -> Option<Override> {
        self.network_overrides(overrides, facts)
            .find_map(|ranked| effective_override(Some(ranked), now))
    }

    /// Returns the overrides of each network that contains the request's address, narrowest first.
    fn network_overrides<'a>(
        &'a self,
        overrides: &'a Overrides,
        facts: &'a Facts<'_>,
    ) -> impl Iterator<Item = &'a [RankedOverride]> {
        let KeyScheme { space, parts, .. } = &self.keys;
        let onward = overrides.networks.range((self.id, NetworkPart::FIRST)..).map(|(key, _)| *key);
        let limit_networks = onward.take_while(|(limit, _)| *limit == self.id);

        limit_networks.filter_map(move |(_, network)| {
            let key = space.key(key::hash_parts_general(space, parts, facts, Some(network))?);
            overrides.keyed.get(entry_key(self.id, Some(key)) | network_bits(Some(network)))
        })
    }
}

impl Overrides {
    /// An upper bound on the memory for one counter's override.
    pub(crate) const COUNTER_BYTES: u64 = Trie::<RankedOverride>::bytes_of(1);

    /// Returns the active override for `key`, or else for all keys. Ignores networks and `allow`.
    #[inline]
    pub(crate) fn find(&self, limit: LimitId, key: Key, now: UtcTime) -> Option<Override> {
        let key_override = effective_override(self.keyed.get(entry_key(limit, Some(key))), now);
        key_override.or_else(|| self.find_for_all(limit, now))
    }

    pub fn find_for_all(&self, limit: LimitId, now: UtcTime) -> Option<Override> {
        effective_override(self.all.get(entry_key(limit, None)), now)
    }

    #[inline]
    pub(crate) fn find_allow(&self, limit: LimitId, now: UtcTime) -> Option<Override> {
        if self.allowed.is_empty() {
            return None;
        }
        effective_override(self.allowed.get(entry_key(limit, None)), now)
    }

    pub(crate) fn allows_api(&self, api_number: usize, now: UtcTime) -> bool {
        effective_override(self.allowed.get(api_key(api_number)), now).is_some()
    }

    /// Returns whether the API has an `allow` override, even an expired one.
    pub fn has_allow(&self, api_number: usize) -> bool {
        self.allowed.get(api_key(api_number)).is_some()
    }

    /// Returns whether an active override for a key or network lets one of `limits` deny. Scans all
    /// such overrides.
    pub(crate) fn can_deny_some_key(&self, limits: &[&Limit], now: UtcTime) -> bool {
        let modes: BTreeMap<u16, Mode> =
            limits.iter().map(|limit| (limit.id.0, limit.mode)).collect();
        self.keyed.iter_from(0).any(|(key, ranked)| {
            modes.get(&((key >> LIMIT_SHIFT) as u16)).is_some_and(|mode| {
                effective_override(Some(ranked), now).is_some_and(|found| found.can_deny(*mode))
            })
        })
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty() && self.keyed.is_empty() && self.allowed.is_empty()
    }

    /// Returns whether `limit` has any override, even an expired one.
    #[inline]
    pub fn has_override(&self, limit: LimitId) -> bool {
        self.counts.get(usize::from(limit.0)).is_some_and(|count| *count > 0)
    }

    /// Returns an upper bound on the memory in use.
    pub(crate) fn bytes(&self) -> u64 {
        self.all.bytes() + self.keyed.bytes() + self.allowed.bytes()
    }

    /// Sets the override of `target` at `rank`, or removes it if `value` is `None`.
    pub(crate) fn set(&mut self, target: &OverrideTarget, rank: u64, value: Option<Override>) {
        let entries = match target.key {
            _ if target.value.allows => &mut self.allowed,
            Some(_) => &mut self.keyed,
            None => &mut self.all,
        };
        let key = entry_key(target.limit, target.key) | network_bits(target.network);
        let change = set_ranked(entries, key, rank, value);

        let limit = usize::from(target.limit.0);
        self.counts.resize(self.counts.len().max(limit + 1), 0);
        self.counts[limit] = self.counts[limit].saturating_add_signed(change);
        if let Some(network) = target.network {
            let count = self.networks.entry((target.limit, network)).or_default();
            *count = count.saturating_add_signed(change);
            if *count == 0 {
                self.networks.remove(&(target.limit, network));
            }
        }
    }

    /// Sets an API's `allow` override at `rank`, or removes it if `value` is `None`. This covers
    /// only the API's rules, because each limit is a target of its own.
    pub(crate) fn set_allow(&mut self, api_number: usize, rank: u64, value: Option<Override>) {
        set_ranked(&mut self.allowed, api_key(api_number), rank, value);
    }
}
