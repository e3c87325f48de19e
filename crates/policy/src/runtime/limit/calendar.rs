//! Finds a request's calendar window: the day, week, month, quarter or year in its time zone.
//!
//! With the [`Anchor`] 15, a request on 3 May is in the month from 15 April to 15 May. That is its
//! *regular* window, which a [`Transition`] may displace after the account's anchor or time zone
//! has changed.
//!
//! Calendar arithmetic is too slow to run per request, so windows are cached until they end.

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

/// The definition of a limit's calendar windows.
#[derive(Clone, Debug)]
pub(crate) struct CalendarWindow {
    /// A hash of the period, time zone and anchor, using the attribute's name for a setting that is
    /// not fixed. Limits of one handle with equal hashes have the same window for a request.
    pub(crate) spec_hash: u64,
    pub(crate) period: Period,
    pub(crate) zone: Setting<Zone>,
    pub(crate) anchor: Setting<Anchor>,
    /// The name under which accounts' transitions are recorded. It is stored on disk.
    pub(crate) identity_index_name: Box<str>,
    /// The number of that identity index.
    pub(crate) identity_index: u64,
}

/// A request's unparsed time zone and anchor. Each is empty if the setting is fixed.
#[derive(Clone, Copy)]
pub(in crate::runtime) struct CalendarValues<'a> {
    zone: &'a [u8],
    anchor: &'a [u8],
    /// The account's encoded [`Transition`], if any.
    pub(in crate::runtime) transition: Option<&'a [u8]>,
}

/// A value that is fixed in the policy or read from an attribute.
#[derive(Clone, Debug)]
pub(crate) enum Setting<T> {
    Fixed(T),
    Slot(u16),
}

impl<T> Setting<T> {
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

    #[inline]
    fn text_in<'f>(&self, facts: &Facts<'f>) -> Result<&'f [u8], WindowError> {
        match *self {
            Self::Fixed(_) => Ok(&[]),
            Self::Slot(slot) => facts.value(slot).ok_or(WindowError::Missing(slot)),
        }
    }
}

/// A direct-mapped cache of one thread's recent windows, allocated on first use.
#[derive(Clone, Debug, Default)]
pub(crate) struct CalendarCache {
    entries: Vec<Option<CachedWindow>>,
}

/// Enough for a few time zones, each with every day of the month as an anchor.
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
            // Both settings are fixed, and `spec` is already a hash.
            return spec as usize % CACHE_ENTRIES;
        }

        let mut hash = Fingerprint::new();
        hash.update(&spec.to_le_bytes()).update(zone).update(anchor);
        hash.finish() as usize % CACHE_ENTRIES
    }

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WindowError {
    /// The slot of the time zone or anchor has no value.
    Missing(u16),
    /// The value in this slot cannot be parsed.
    Invalid(u16),
    /// The time is beyond the supported calendar range.
    OutOfRange,
    /// A transition displaces the regular window. Use [`CalendarWindow::transition_window`].
    InTransition,
}

impl CalendarWindow {
    pub(crate) fn remap_slots(&mut self, slot_of: impl Fn(u16) -> Option<u16>) {
        self.zone.remap_slot(&slot_of);
        self.anchor.remap_slot(&slot_of);
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = u16> {
        self.zone.slot().into_iter().chain(self.anchor.slot())
    }

    pub(crate) fn reads(&self, slot: u16) -> bool {
        [self.zone.slot(), self.anchor.slot()].contains(&Some(slot))
    }

    /// Returns the slot of the attribute whose hashes key the transition records.
    pub(in crate::runtime) fn main_slot(&self) -> Option<u16> {
        self.anchor.slot().or(self.zone.slot())
    }

    /// Returns the regular window that contains `now`.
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

    /// Returns the window to use when [`Self::window_at`] fails with [`WindowError::InTransition`].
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
            // Vary the cache key, so that these lookups do not replace the current window.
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

    /// Returns the account's recorded values and transition. Returns `None` if a value is missing,
    /// or the request sends one itself.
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

    /// Returns the window that contains `now`, ignoring any transition.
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
        // Check that the engine accepts these boundaries.
        Quota::calendar(1, self.period, at).map(|_| at).map_err(|_| WindowError::OutOfRange)
    }
}
