//! Who a counter belongs to, as far as operators may see it.
//!
//! The table knows keys only as hashes. A [`Subject`] has enough to show a counter to an operator,
//! and to find it again. It keeps only the values of attributes that `log_attrs` lists.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::hex;
use tollkeeper_engine::key::{Key, ValuesHash};
use tollkeeper_engine::quota::{Kind, Quota};
use tollkeeper_engine::totals::SeriesId;

use crate::text::words::Mode;

use super::address::TEXT_BYTES;
use super::charge::{Context, RequestCache};
use super::entries::Entries;
use super::handle::Handle;
use super::key::{KeyPart, attribute_in};
use super::key_scheme::KeyScheme;
use super::limit::Limit;
use super::name::name_attributes;
use super::request::{Facts, Request};
use super::scratch::Scratch;
use super::slots::Slots;
use super::usage::{CounterUsage, UnknownCounter, Usage};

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
    limit: u16,
    tier: Option<u16>,
    hash: [u64; 2],
    /// The quota of its request, as [`Quota::words`](tollkeeper_engine::quota::Quota::words)
    /// encodes it. `None` if the tier alone says which it is, or if an override has set it.
    quota: Option<(u8, [u64; 3])>,
    /// For each entry of `per`, a length byte and then the value. The length is 0 if the value is
    /// secret or does not fit. This is one buffer of 72 bytes. It is nested because serde supports
    /// arrays of at most 32 elements.
    values: [[u8; 24]; 3],
}

impl Subject {
    /// The owner of a Redis client's key. It keeps as much of the name as fits.
    pub fn of_name(limit: LimitId, key: Key, name: &[u8]) -> Self {
        let mut subject = Self { limit: limit.0, hash: key.words(), ..Self::default() };
        for (to, byte) in subject.values.as_flattened_mut().iter_mut().zip(name) {
            *to = *byte;
        }
        subject
    }

    /// The owner of a key, by the name that its totals have.
    pub fn of_customer(limit: &Limit, key: Key, name: &[u8]) -> Self {
        let attributes = name_attributes(name);
        let mut subject =
            Self { limit: limit.id.0, hash: limit.keys.subject_words(key), ..Self::default() };

        let mut at = 0;
        for wanted in &limit.keys.names {
            let wanted = attribute_in(wanted);
            let found = attributes.iter().find(|(attribute, _)| attribute_in(attribute) == wanted);
            at = subject.put_value(at, found.map_or(&[], |(_, value)| value.as_bytes()));
        }
        subject
    }

    /// Writes a value at an offset if it fits, and returns the offset of the next one.
    #[inline]
    fn put_value(&mut self, at: usize, value: &[u8]) -> usize {
        let values = self.values.as_flattened_mut();
        let Some([length, bytes @ ..]) = values.get_mut(at..=at + value.len()) else {
            return at + 1;
        };
        *length = value.len() as u8;
        bytes.copy_from_slice(value);
        at + 1 + value.len()
    }

    /// The name that [`Subject::of_name`] has kept, in printable characters.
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
    pub fn without_names(self) -> Self {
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
    fn named_key(&self, limit: &Limit) -> Vec<(String, String)> {
        let known = self.attributes(limit).map(|(name, value)| (name.into(), value.into()));
        let known: Vec<_> = known.collect();
        if known.len() == limit.keys.parts.len() {
            known
        } else {
            vec![(HASH.into(), self.hash_text())]
        }
    }
}

impl Handle {
    /// The owner of a counter that a request has charged.
    pub fn subject(
        &self,
        charge: &Charge,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Subject {
        let mut subject = Subject { limit: charge.limit.0, ..Subject::default() };
        let Some(limit) = self.limit(charge.limit) else { return subject };

        let facts = self.subject_facts(request, context);
        subject.tier = facts.tier;
        subject.hash = limit.keys.subject_words(charge.key);

        let needs_more =
            !limit.capacity.quotas.depends_only_on_tier() || limit.capacity.calendar.is_some();
        if needs_more {
            // An override may end before anybody looks, so its quota is not kept.
            let overridden = context
                .overrides
                .and_then(|all| limit.find_override(all, charge.key, &facts, context.now));
            let is_overridden = overridden.is_some_and(|found| found.quota.is_some());
            subject.quota = (!is_overridden).then(|| charge.quota.words());
        }

        let mut at = 0;
        for part in &limit.keys.parts {
            let slot = part.slot().filter(|slot| self.slots.logged.contains(slot));
            let value = match part.entries() {
                Some(entries) if self.slots.shows_entry(limit, entries) => entries.of(&facts),
                _ => slot.and_then(|slot| facts.value(slot)).unwrap_or_default(),
            };
            let mut text = [0; TEXT_BYTES];
            at = subject.put_value(at, part.spelled(value, &mut text));
        }
        subject
    }

    /// The hashes of the subject with these attributes: one for each `per` that needs no other
    /// attributes.
    pub fn hashes_of(&self, request: &Request<'_>, context: &Context<'_>) -> BTreeSet<u64> {
        self.slots.with_attributes(request, |request| self.hashes_by_values(request, context))
    }

    /// The keys that the subject with these attributes can have at each limit with totals.
    ///
    /// A key is also the subject's if it has all attributes of one of `names`. If those are only
    /// a part of a limit's `per`, they fit any number of keys, and the limit is left out.
    pub fn keys_of(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        names: &[Vec<(String, String)>],
    ) -> BTreeMap<SeriesId, Vec<Key>> {
        self.slots.with_attributes(request, |request| {
            let facts = self.subject_facts(request, context);
            let hash_at =
                |limit: &Limit| Some(limit.keys.space.hash_in(limit.keys.key_for(&facts)?).words());
            let hashes: BTreeSet<_> = self.limits.iter().filter_map(hash_at).collect();

            let mut keys = BTreeMap::new();
            for limit in self.limits.iter().filter(|limit| limit.retention.keep.is_some()) {
                if limit.keys.are_determined_by(names, &facts) {
                    let own = hashes
                        .iter()
                        .map(|hash| limit.keys.space.key(ValuesHash::from_words(*hash)));
                    keys.insert(limit.series(), own.collect());
                }
            }
            keys
        })
    }

    fn hashes_by_values(&self, request: &Request<'_>, context: &Context<'_>) -> BTreeSet<u64> {
        let facts = self.subject_facts(request, context);

        let mut hashes = BTreeSet::new();
        for limit in self.limits.iter().filter(|limit| limit.keys.needs_only_attributes(&facts)) {
            for values in limit.keys.for_each_entry(request.values) {
                let facts = Facts { request: Request { values: &values, ..*request }, ..facts };
                hashes.extend(limit.keys.key_for(&facts).map(|key| limit.keys.subject_hash(key)));
            }
        }
        hashes
    }

    /// The tier with which this API has seen a subject.
    pub fn tier_in(&self, seen: &[Subject]) -> Option<&str> {
        let mut own = seen.iter().filter(|subject| self.limit(subject.limit()).is_some());
        own.find_map(|subject| self.tiers().nth(subject.tier?.into()))
    }

    /// The values of a request, as far as the lists of offenders know them.
    pub fn values_in<'a>(&'a self, seen: &'a [Subject]) -> Vec<Option<&'a [u8]>> {
        let tier = self.tier_in(seen);
        let seen = seen.iter().filter_map(|subject| Some((subject, self.limit(subject.limit())?)));
        let attributes = seen.flat_map(|(subject, limit)| subject.attributes(limit));
        let mut values = vec![None; self.slots.len()];
        for (name, value) in attributes.chain(tier.map(|tier| ("tier", tier))) {
            if let Some(slot) = self.slot(name) {
                values[slot] = Some(value.as_bytes());
            }
        }
        values
    }

    /// Like [`Handle::usage`], for a subject that is known by its hash. `seen` has one entry for
    /// each limit that lists the subject as an offender.
    pub fn usage_of(&self, seen: &[Subject], context: &Context<'_>) -> Usage {
        let values = self.values_in(seen);
        let seen =
            || seen.iter().filter_map(|subject| Some((subject, self.limit(subject.limit())?)));

        let request = Request { values: &values, costs: &[] };
        let mut usage = self.usage(&request, context, &mut Scratch::default());
        let facts = self.subject_facts(&request, context);

        for (index, limit) in (0..).zip(&self.limits) {
            let own = seen().find(|(_, other)| other.id == limit.id);
            let alike =
                own.or_else(|| seen().find(|(_, other)| other.keys.names == limit.keys.names));
            let Some((subject, _)) = alike.filter(|_| limit.kind() != Kind::Cap) else { continue };

            let key = subject.key(limit);
            let overridden = context.overrides.and_then(|all| all.find(limit.id, key, context.now));
            let charge = match overridden.and_then(|found| found.mode).unwrap_or(limit.mode) {
                Mode::Off => Err(UnknownCounter::because("off")),
                _ => limit.charge_of(subject, &facts, context),
            };

            let key = subject.named_key(limit);
            let is_blocked = overridden.is_some_and(|found| found.blocks);
            usage.uses.retain(|found| found.limit != index);
            usage.uses.push(CounterUsage {
                limit: index,
                place: None,
                key,
                charge,
                overridden,
                is_blocked,
            });
        }

        usage.uses.sort_by_key(|found| found.limit);
        usage
    }
}

impl KeyScheme {
    /// Whether the subject has one key at most, and none of `names` leaves a part of it open.
    fn are_determined_by(&self, names: &[Vec<(String, String)>], facts: &Facts<'_>) -> bool {
        if self.entries().next().is_some() {
            return false;
        }

        let is_part = |attribute: &str| self.names.iter().any(|own| **own == *attribute);
        let mut fitting =
            names.iter().filter(|name| name.iter().all(|(attribute, _)| is_part(attribute)));
        fitting.all(|name| name.len() == self.parts.len() && self.key_for(facts).is_some())
    }

    /// Whether a key needs no route, and has more than entries that the request leaves open.
    fn needs_only_attributes(&self, facts: &Facts<'_>) -> bool {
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
    fn subject_words(&self, key: Key) -> [u64; 2] {
        let [high, low] = self.space.hash_in(key).words();
        [high, low ^ self.fingerprint]
    }

    /// The hash of a subject's values alone, from which its key is made.
    pub(crate) fn values_hash(&self, [high, low]: [u64; 2]) -> ValuesHash {
        ValuesHash::from_words([high, low ^ self.fingerprint])
    }
}

impl Limit {
    /// The charge that finds the counter of a subject. It costs nothing.
    fn charge_of(
        &self,
        subject: &Subject,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> Result<Charge, UnknownCounter> {
        let mut calendars = Default::default();
        let mut cache = RequestCache::new(&mut calendars);
        cache.values_hash = Some((self.keys.group, self.keys.values_hash(subject.hash)));
        if self.capacity.quotas.depends_only_on_tier()
            && let Ok(Some(charge)) = self.charge(facts, context, &mut cache)
        {
            return Ok(Charge { cost: 0, ..charge });
        }

        // The subject may come from another node, so its quota is checked.
        let quota = subject.quota.and_then(|(code, words)| Quota::from_words(code, words));
        let seen = quota.filter(|quota| subject.limit() == self.id && quota.kind() == self.kind());
        let key = subject.key(self);
        let overridden =
            context.overrides.and_then(|all| all.find(self.id, key, context.now)?.quota);
        let unknown = || UnknownCounter::because("its quota depends on more than this key");
        let mut quota = overridden.or(seen).ok_or_else(unknown)?;

        if let Quota::Calendar(quota) | Quota::Prepaid(quota) = &mut quota
            && let Some(calendar) = &self.capacity.calendar
        {
            match (calendar.at(facts, context.calendar, cache.calendars), seen) {
                (Ok(window), _) => quota.move_to(window),
                (_, Some(Quota::Calendar(seen) | Quota::Prepaid(seen))) => {
                    quota.move_to(seen.boundaries())
                }
                _ => return Err(unknown()),
            }
        }
        Ok(Charge::new(key, quota, 0, self.id))
    }
}

impl Slots {
    /// Whether a subject has the name of its entry. That is no secret, but alone it would make all
    /// customers look alike. And a subject does not know its route.
    fn shows_entry(&self, limit: &Limit, entries: &Entries) -> bool {
        let mut slots = limit.keys.parts.iter().filter_map(KeyPart::slot);
        let tells_customer =
            self.logged.contains(&entries.slot) || slots.all(|slot| self.logged.contains(&slot));
        tells_customer && entries.names.sets().next().is_none()
    }
}
