//! Finds the calendar window of a request: the day, week, month, quarter or year in its time zone.
//!
//! With the [`Anchor`] 15, a request on 3 May is in the month from 15 April to 15 May. That is its
//! *regular* window. After an account's anchor or zone has changed, a [`Transition`] may displace
//! it.

use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::kinds::{Boundaries, Period};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::{SECOND, UtcTime};

use crate::datetime::{self, Anchor, Zone};
use crate::fingerprint::Fingerprint;
use crate::runtime::attributes::identities::Identities;
use crate::runtime::attributes::request::{Facts, NO_SLOT};
use crate::runtime::collections::bytes::bytes_equal;

use super::transition::{ProratedWindow, Transition};

/// How a limit's windows follow the calendar.
#[derive(Clone, Debug)]
pub(crate) struct CalendarWindow {
    /// A hash of period, zone and anchor. If the request brings the zone or the anchor, the name of
    /// the attribute is hashed. So limits of one handle with equal hashes have the same window in a
    /// request.
    pub(crate) spec_hash: u64,
    pub(crate) period: Period,
    pub(crate) zone: Setting<Zone>,
    pub(crate) anchor: Setting<Anchor>,
    /// The name under which the transitions of accounts are recorded. Files have it.
    pub(crate) identity_index_name: Box<str>,
    /// The number of that identity index.
    pub(crate) identity_index: u64,
}

/// What places the windows of one request. A value that the policy fixes is empty.
#[derive(Clone, Copy)]
pub(in crate::runtime) struct CalendarValues<'a> {
    zone: &'a [u8],
    anchor: &'a [u8],
    /// The text of the account's transition.
    pub(in crate::runtime) transition: Option<&'a [u8]>,
}

/// A setting that the policy fixes, or that the request brings in an attribute.
#[derive(Clone, Debug)]
pub(crate) enum Setting<T> {
    Fixed(T),
    Slot(u16),
}

impl<T> Setting<T> {
    /// The slot of that attribute.
    pub(crate) fn slot(&self) -> Option<u16> {
        match self {
            Self::Fixed(_) => None,
            Self::Slot(slot) => Some(*slot),
        }
    }

    fn remap_slot(&mut self, slot_of: impl Fn(u16) -> Option<u16>) {
        if let Self::Slot(slot) = self {
            *slot = slot_of(*slot).unwrap_or(NO_SLOT);
        }
    }

    /// What the request has for it. Empty if the policy fixes it.
    #[inline(always)]
    fn text_in<'f>(&self, facts: &Facts<'f>) -> Result<&'f [u8], WindowError> {
        match *self {
            Self::Fixed(_) => Ok(&[]),
            Self::Slot(slot) => facts.value(slot).ok_or(WindowError::Missing(slot)),
        }
    }
}

/// The windows that one thread found last. A check in a known window does no calendar arithmetic.
///
/// Each window has one entry, by its hash. If two share an entry, the cache keeps the later one.
#[derive(Clone, Debug, Default)]
pub(crate) struct CalendarCache {
    /// Empty before the first use, then [`CACHE_ENTRIES`] long.
    entries: Vec<Option<CachedWindow>>,
}

/// Enough for a few zones with all days of a month as anchors.
const CACHE_ENTRIES: usize = 256;

#[derive(Clone, Debug)]
struct CachedWindow {
    spec_hash: u64,
    zone: Vec<u8>,
    anchor: Vec<u8>,
    boundaries: Boundaries,
}

impl CalendarCache {
    #[inline]
    fn index(spec: u64, zone: &[u8], anchor: &[u8]) -> usize {
        if zone.is_empty() && anchor.is_empty() {
            // The policy fixes both, and `spec` is a hash already.
            return spec as usize % CACHE_ENTRIES;
        }

        let mut hash = Fingerprint::new();
        hash.update(&spec.to_le_bytes()).update(zone).update(anchor);
        hash.finish() as usize % CACHE_ENTRIES
    }

    /// The window at this index, if it was found for the same values.
    #[inline(always)]
    fn get(&self, index: usize, spec: u64, zone: &[u8], anchor: &[u8]) -> Option<Boundaries> {
        let entries = self.entries.get(index)?.as_ref()?;
        let same = entries.spec_hash == spec && bytes_equal(&entries.zone, zone);
        (same && bytes_equal(&entries.anchor, anchor)).then_some(entries.boundaries)
    }

    fn insert(&mut self, index: usize, found: CachedWindow) {
        if self.entries.is_empty() {
            self.entries.resize_with(CACHE_ENTRIES, || None);
        }

        if let Some(known) = self.entries.get_mut(index) {
            *known = Some(found);
        }
    }
}

/// Why a request has no regular calendar window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WindowError {
    /// The slot has no value.
    Missing(u16),
    /// The value in the slot is not a time zone, or not an anchor.
    Invalid(u16),
    /// The time is later than the calendar goes.
    OutOfRange,
    /// Its account has changed its anchor or zone: see [`CalendarWindow::transition_window`].
    InTransition,
}

impl CalendarWindow {
    /// The version of the policy language that it needs.
    pub(crate) fn required_language(&self) -> u8 {
        let is_new = matches!(self.anchor, Setting::Fixed(Anchor::Minute(..) | Anchor::Date(..)));
        if is_new || self.period.is_long() { 5 } else { 1 }
    }

    /// Puts the attributes in their slots of a handle.
    pub(crate) fn remap_slots(&mut self, slot_of: impl Fn(u16) -> Option<u16>) {
        self.zone.remap_slot(&slot_of);
        self.anchor.remap_slot(&slot_of);
    }

    /// The slots of the attributes that give its zone and its anchor.
    pub(crate) fn slots(&self) -> impl Iterator<Item = u16> {
        self.zone.slot().into_iter().chain(self.anchor.slot())
    }

    /// Whether the attribute in this slot is its anchor or its zone.
    pub(crate) fn reads(&self, slot: u16) -> bool {
        [self.zone.slot(), self.anchor.slot()].contains(&Some(slot))
    }

    /// The slot of the attribute by whose hashes its transitions are recorded.
    pub(in crate::runtime) fn main_slot(&self) -> Option<u16> {
        self.anchor.slot().or(self.zone.slot())
    }

    /// The window that is open at `now`.
    pub(crate) fn window_at(
        &self,
        facts: &Facts<'_>,
        now: UtcTime,
        cache: &mut CalendarCache,
    ) -> Result<Boundaries, WindowError> {
        let values = self.values(facts)?;
        let regular = self.regular_window(self.spec_hash, values, now, cache)?;

        if let Some(text) = values.transition
            && let Some(transition) = Transition::decode(text, to_epoch_secs(now))
            && transition.displaces(regular)
        {
            return Err(WindowError::InTransition);
        }
        Ok(regular)
    }

    /// The window of an account for which [`Self::at`] says [`WindowError::InTransition`].
    #[cold]
    pub(in crate::runtime) fn transition_window(
        &self,
        facts: &Facts<'_>,
        now: UtcTime,
        cache: &mut CalendarCache,
    ) -> Option<ProratedWindow> {
        let values = self.values(facts).ok()?;
        let now = to_epoch_secs(now);
        Transition::decode(values.transition?, now)?.window_at(now, |second| {
            // With the same hash, it would push the present window out of the cache.
            let spec_hash = self.spec_hash ^ u64::from(second);
            self.regular_window(
                spec_hash,
                values,
                UtcTime::from_nanos(u64::from(second) * SECOND),
                cache,
            )
            .ok()
        })
    }

    #[inline(always)]
    pub(in crate::runtime) fn values<'f>(
        &self,
        facts: &Facts<'f>,
    ) -> Result<CalendarValues<'f>, WindowError> {
        if let Some(recorded) = &facts.recorded
            && recorded.identities.is_some_and(Identities::has_transitions)
            && let Some(values) = self.recorded_values(facts)
        {
            return Ok(values);
        }

        let zone = self.zone.text_in(facts)?;
        let anchor = self.anchor.text_in(facts)?;
        Ok(CalendarValues { zone, anchor, transition: None })
    }

    /// The values of an account. `None` if one is missing, or if the request brings one itself.
    #[inline(never)]
    fn recorded_values<'f>(&self, facts: &Facts<'f>) -> Option<CalendarValues<'f>> {
        let recorded = facts.recorded.as_ref()?;
        let attribute = recorded.attribute(self.main_slot()?)?;
        let is_sent = |slot: u16| facts.request.value(slot).is_some();
        if is_sent(attribute.slot) || self.zone.slot().is_some_and(is_sent) {
            return None;
        }

        let identities = recorded.identities?;
        let (identity_value, transition) =
            identities.find_with_transition(&attribute.hasher, facts.account?, self.identity_index);
        let main = identity_value.or(attribute.default.as_deref())?;
        Some(match (self.zone.slot(), self.anchor.slot()) {
            (_, None) => CalendarValues { zone: main, anchor: &[], transition },
            (None, _) => CalendarValues { zone: &[], anchor: main, transition },
            (Some(slot), _) => {
                CalendarValues { zone: facts.value(slot)?, anchor: main, transition }
            }
        })
    }

    /// The window that zone and anchor alone give. The cache has it under the hash `spec`.
    #[inline(always)]
    fn regular_window(
        &self,
        spec_hash: u64,
        CalendarValues { zone, anchor, .. }: CalendarValues<'_>,
        now: UtcTime,
        cache: &mut CalendarCache,
    ) -> Result<Boundaries, WindowError> {
        let index = CalendarCache::index(spec_hash, zone, anchor);
        if let Some(boundaries) = cache.get(index, spec_hash, zone, anchor) {
            let begins = |secs: u32| UtcTime::from_nanos(u64::from(secs) * SECOND);
            if begins(boundaries.opens_at) <= now && now < begins(boundaries.ends_at) {
                return Ok(boundaries);
            }
        }

        let boundaries = self.compute_window(zone, anchor, now)?;
        let zone = zone.to_vec();
        let anchor = anchor.to_vec();
        cache.insert(index, CachedWindow { spec_hash, zone, anchor, boundaries });
        Ok(boundaries)
    }

    #[cold]
    fn compute_window(
        &self,
        zone: &[u8],
        anchor: &[u8],
        now: UtcTime,
    ) -> Result<Boundaries, WindowError> {
        let text = |bytes| core::str::from_utf8(bytes).ok();
        let parsed_zone = match &self.zone {
            Setting::Fixed(zone) => zone.clone(),
            Setting::Slot(slot) => {
                text(zone).and_then(Zone::from_name).ok_or(WindowError::Invalid(*slot))?
            }
        };

        let parsed_anchor = match &self.anchor {
            Setting::Fixed(anchor) => *anchor,
            Setting::Slot(slot) => text(anchor)
                .and_then(|text| Anchor::parse(self.period, text))
                .ok_or(WindowError::Invalid(*slot))?,
        };

        let at = datetime::boundaries(&parsed_zone, self.period, parsed_anchor, now)
            .ok_or(WindowError::OutOfRange)?;
        // The engine must be able to take the boundaries, too.
        Quota::calendar(1, self.period, at).map(|_| at).map_err(|_| WindowError::OutOfRange)
    }
}
