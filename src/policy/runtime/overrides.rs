//! Overrides as requests find them: limits that are changed for one key or for all, until a date.
//!
//! `compile/overrides.rs` makes them from what an operator sets. They are valid for one compiled
//! policy.

use crate::datetime::format_time;
use crate::engine::charge::LimitId;
use crate::engine::key::Key;
use crate::engine::quota::Quota;
use crate::engine::time::UtcTime;
use crate::text::words::Mode;

use super::limit::Limit;
use super::trie::Trie;

/// What replaces a limit for some of its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Override {
    /// The new quota; `None` keeps that of the policy.
    pub quota: Option<Quota>,
    /// The new mode; `None` keeps that of the policy.
    pub mode: Option<Mode>,
    /// When the override ends by itself.
    pub until: Option<UtcTime>,
}

impl Override {
    fn holds(&self, now: UtcTime) -> bool {
        self.until.is_none_or(|until| now < until)
    }

    /// The override of a limit in words, for people: `600/min burst 1200 until …`.
    pub fn describe(&self, limit: &Limit) -> String {
        let quota = self.quota.map(|quota| limit.format_quota(&quota));
        let mut said: Vec<String> = quota.into_iter().collect();
        said.extend(self.mode.map(|mode| mode.name().to_owned()));
        if let Some(until) = self.until {
            said.push(format!("until {}", format_time(until)));
        }
        said.join(" ")
    }
}

/// All overrides, by the limit numbers of one compiled policy. Clones share their data.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// For each limit, how many entries it has in `all` and `keyed`.
    counts: Vec<u32>,
    all: Trie<Ranked>,
    keyed: Trie<Ranked>,
}

/// An override and its rank. Those of one counter are sorted, the highest rank first: it counts,
/// and the next one takes over when it ends.
type Ranked = (u64, Override);

/// [`Key::short`] is all that the hash of a subject tells.
#[inline]
fn entry_key(limit: LimitId, key: Option<Key>) -> u128 {
    u128::from(key.map_or(0, Key::short)) << 64 | u128::from(limit.0) << 48
}

#[inline]
fn in_force(ranked: Option<&[Ranked]>, now: UtcTime) -> Option<&Override> {
    ranked?.iter().map(|(_, value)| value).find(|value| value.holds(now))
}

impl Overrides {
    /// The most memory that the override of one counter takes.
    pub(crate) const COUNTER_BYTES: u64 = Trie::<Ranked>::bytes_of(1);

    /// The override that is in force for this key at `now`. One for the key itself wins over one
    /// for all keys.
    #[inline]
    pub(crate) fn find(&self, limit: LimitId, key: Key, now: UtcTime) -> Option<&Override> {
        let of_key = in_force(self.keyed.get(entry_key(limit, Some(key))), now);
        of_key.or_else(|| self.find_for_all(limit, now))
    }

    /// The override that is in force for all keys at `now`.
    pub fn find_for_all(&self, limit: LimitId, now: UtcTime) -> Option<&Override> {
        in_force(self.all.get(entry_key(limit, None)), now)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty() && self.keyed.is_empty()
    }

    /// Whether the limit has an override. Its quota may then depend on the key.
    #[inline]
    pub fn touches(&self, limit: LimitId) -> bool {
        self.counts.get(usize::from(limit.0)).is_some_and(|count| *count > 0)
    }

    /// The most memory that they take.
    pub(crate) fn bytes(&self) -> u64 {
        self.all.bytes() + self.keyed.bytes()
    }

    /// Sets or removes the override of this rank, for one key of a limit or for all.
    pub(crate) fn set(
        &mut self,
        limit: LimitId,
        key: Option<Key>,
        rank: u64,
        value: Option<Override>,
    ) {
        let entries = if key.is_some() { &mut self.keyed } else { &mut self.all };
        let (key, limit) = (entry_key(limit, key), usize::from(limit.0));
        let before = entries.get(key).unwrap_or_default();
        let mut ranked: Vec<Ranked> = before.iter().filter(|of| of.0 != rank).copied().collect();
        if let Some(value) = value {
            ranked.insert(ranked.partition_point(|of| of.0 > rank), (rank, value));
        }
        self.counts.resize(self.counts.len().max(limit + 1), 0);
        self.counts[limit] += u32::from(!ranked.is_empty());
        self.counts[limit] -= u32::from(!before.is_empty());
        if ranked.is_empty() { entries.remove(key) } else { entries.insert(key, &ranked) }
    }
}
