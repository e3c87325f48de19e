//! Maps requests to the usage [totals](tollkeeper_engine::billing::totals) that limits with `keep`
//! retain for billing.
//!
//! The engine identifies a total only by series, key and window. This module supplies what needs
//! the policy:
//!
//! - The totals that a request affects when a limit is off, blocked, skipped or cut from its chain.
//! - The customer names that are stored with totals.
//! - The windows that move when an account's anchor or time zone changes, and the records of their
//!   transitions. The caller looks up the usage in those windows.

use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::totals::{
    Customer, GapScope, RetainedLimit, Series, SeriesExtensions, SeriesId, UNLISTED_KEEP, Window,
    to_epoch_secs,
};
use tollkeeper_engine::charge::{ChainPosition, Charge, ChargeOn, CostSharing, LimitId};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::{Boundaries, Period, UNLIMITED};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{SECOND, UtcTime};

use crate::runtime::attributes::address::TEXT_BYTES;
use crate::runtime::attributes::identities::{Account, Identity};
use crate::runtime::attributes::request::{
    Facts, RecordedAttributes, Request, RequestPart, ValueProblem,
};
use crate::runtime::handle::Handle;
use crate::runtime::handle::accounts::IdentitySlot;
use crate::runtime::limit::Limit;
use crate::runtime::limit::calendar::{CalendarCache, CalendarWindow, WindowError};
use crate::runtime::limit::charge::{ChargeError, Context, RequestCache};
use crate::runtime::limit::key::{KeyPart, attribute_in};
use crate::runtime::limit::name::append;
use crate::runtime::limit::scratch::Scratch;
use crate::runtime::limit::transition::{ProratedWindow, Transition};
use crate::runtime::resolving::resolve::SkippedLimit;
use crate::text::keywords::Mode;

use super::payments::whole_seconds;

/// The estimated size of one attribute and its value in a customer's name.
const TYPICAL_PAIR_BYTES: u64 = 32;

const DAY: u64 = 86_400 * SECOND;

impl Limit {
    /// Returns whether this limit is off for the request, although the limit or a fallback may keep
    /// totals.
    #[inline]
    pub(in crate::runtime) fn may_miss_totals(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> bool {
        self.may_keep_totals() && self.mode_for(facts, context) == Mode::Off
    }

    /// Returns whether totals may miss a request that passes despite `error`. With `skip_missing`,
    /// a request that lacks an attribute is not meant to count.
    pub(in crate::runtime) fn may_miss_totals_on(&self, error: &ChargeError) -> bool {
        let ChargeError::Value(bad) = error else { return false };
        self.may_keep_totals() && !(self.scope.skip_missing && bad.problem == ValueProblem::Missing)
    }

    fn may_keep_totals(&self) -> bool {
        self.retention.keep.is_some() || self.chain.otherwise.is_some()
    }

    /// Returns whether the policy lets this limit pay for the request, ignoring overrides.
    fn could_pay(&self, facts: &Facts<'_>) -> bool {
        self.mode != Mode::Off
            && self.applies_to(facts)
            && !self.pricing.is_zero_cost_for(facts)
            && self.keys.key_for(facts).is_some()
    }

    /// Estimates the memory that one customer's totals need. Returns `None` if the limit keeps no
    /// totals.
    pub fn retained_size(&self) -> Option<RetainedSize> {
        let days = match self.capacity.calendar.as_ref()?.period {
            Period::Day => 1,
            Period::Week => 7,
            Period::Month => 30,
            Period::Quarter => 91,
            Period::Year => 365,
        };

        // Add one for the current window and one for rounding.
        let totals = self.retention.keep?.get() / DAY / days + 2;
        let name = TYPICAL_PAIR_BYTES * u64::from(self.keys.shown_parts.count_ones());
        Some(RetainedSize { totals, bytes: Customer::bytes_with(totals) + name })
    }

    /// Returns the id of this limit's series of totals.
    pub fn series(&self) -> SeriesId {
        SeriesId(self.keys.subject_hash(Key::NONE))
    }
}

/// The maximum size of one customer's totals for one limit.
#[derive(Clone, Copy, Debug)]
pub struct RetainedSize {
    /// The number of windows retained.
    pub totals: u64,
    /// Assumes a name of typical length.
    pub bytes: u64,
}

/// A planned change to an attribute that is recorded for an account.
#[derive(Clone, Copy, Debug)]
pub struct AttributeChange<'a> {
    /// The account's normalized name.
    pub account: &'a [u8],
    pub attribute: &'a str,
    /// The new value. `None` removes the value, so that the default applies.
    pub value: Option<&'a str>,
}

/// An account's current calendar window, shared by all limits with the same period, time zone and
/// anchor.
#[derive(Clone, Debug)]
pub struct CurrentWindow {
    /// The qualified names of the limits that use this window.
    pub limits: Vec<String>,
    /// Charges that read the account's counters in this window.
    pub counters: Vec<Charge>,
    /// Limits whose keys cannot be derived from the account's records alone.
    pub unreadable: Vec<LimitId>,
    window: ProratedWindow,
    previous_transition: Option<Transition>,
    /// The record that stores the transition, with its tier field still empty.
    blank_record: Identity,
}

impl CurrentWindow {
    pub fn boundaries(&self) -> Boundaries {
        self.window.boundaries
    }

    /// Returns when the last window before an earlier change ends, in Unix seconds.
    pub fn previous_end(&self) -> Option<u32> {
        self.previous_transition.map(|previous_transition| previous_transition.ends_at)
    }

    /// Returns the record to store with the change: an [`Identity`] whose tier field holds the
    /// encoded transition. `used_until` is the end of the account's last window with usage, in Unix
    /// seconds.
    pub fn transition_record(&self, used_until: u32) -> Identity {
        let transition = if used_until > self.window.boundaries.opens_at {
            Transition::after_window(self.window)
        } else {
            Transition::ended_at(used_until)
        };
        let mut record = self.blank_record.clone();
        record.account.tier = Some(transition.encode().into());
        record
    }
}

impl Handle {
    /// Returns whether an operator has recorded the request's account, or an identity that maps to
    /// it.
    #[cold]
    pub fn has_recorded_account(&self, request: &Request<'_>, context: &Context<'_>) -> bool {
        let Some(slots) = &self.account else { return false };
        let Some(identities) = context.identities else {
            return false;
        };
        let Some(account) = self.subject_facts(request, context).account else { return false };

        let is_identified = slots.identities.iter().any(|IdentitySlot { slot, hasher, .. }| {
            let found = request.value(*slot).and_then(|value| identities.find(hasher, value));
            found.is_some_and(|found| found.account == account)
        });
        request.value(slots.account).is_none()
            || is_identified
            || identities.find(&slots.accounts, account).is_some()
    }

    /// Returns a quota that counts units in the request's current window of `limit`, and never
    /// denies.
    ///
    /// It replaces `block` or a quota of 0, which have no window, when units have already been
    /// served. Returns `None` if the limit keeps no totals or the window is unknown.
    #[cold]
    pub fn counting_quota(
        &self,
        limit: &Limit,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Option<Quota> {
        let calendar =
            limit.capacity.calendar.as_ref().filter(|_| limit.retention.keep.is_some())?;
        let facts = self.subject_facts(request, context);

        let window = match calendar.window_at(&facts, context.calendar, &mut scratch.calendars) {
            Err(WindowError::InTransition) => {
                calendar
                    .transition_window(&facts, context.calendar, &mut scratch.calendars)?
                    .boundaries
            }
            found => found.ok()?,
        };

        if limit.is_prepaid() {
            // A calendar quota would charge the counter table instead of the balance.
            return Quota::prepaid(calendar.period, window).ok();
        }
        Quota::calendar(UNLIMITED, calendar.period, window).ok()
    }

    /// Returns a fallback with totals that may have paid for an earlier request like this one, but
    /// that an override has since cut from its chain. `reached` has the limits that the request
    /// reaches now.
    pub(in crate::runtime) fn unreached_payer(
        &self,
        request: &Request<'_>,
        reached: &[u16],
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Option<u16> {
        let facts = self.facts(request, context, &mut scratch.route).ok()?;
        let first_links = self.limits.iter().filter(|limit| !limit.chain.is_fallback);
        let mut links: Vec<&Limit> = first_links.filter(|link| link.could_pay(&facts)).collect();

        while let Some(link) = links.pop() {
            for (index, next) in
                self.limits.fallback_of(link).filter(|(_, next)| next.could_pay(&facts))
            {
                if next.retention.keep.is_some() && !reached.contains(&index) {
                    return Some(index);
                }
                links.push(next);
            }
        }
        None
    }

    /// Returns the totals that miss the units of `part` because a limit is off, or is not enforced
    /// and could not use the request's attributes.
    ///
    /// `is_served` is true for a check or report, and false for an adjustment. A served request
    /// that lacks a key, and passed only because of an override, may belong to any customer.
    #[cold]
    pub fn unbilled_totals(
        &self,
        part: &RequestPart<'_>,
        is_served: bool,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<(&Limit, GapScope)> {
        let Scratch { route, calendars, .. } = scratch;
        let routed = self.facts(&part.request, context, route);
        let facts = routed.unwrap_or_else(|_| self.subject_facts(&part.request, context));

        let mut off = Vec::new();
        for (index, limit) in (0..).zip(&self.limits) {
            let is_requested = match part.limits {
                Some(named) => named.contains(&index),
                None => !limit.chain.is_fallback && limit.scope.includes(&facts),
            };
            if !is_requested || !limit.may_keep_totals() || limit.pricing.is_zero_cost_for(&facts) {
                continue;
            }

            let may_apply = part.limits.is_some()
                || limit.applies_to(&facts)
                || limit.capacity.quotas.find(&facts).is_err();
            let is_missed = match limit.mode_for(&facts, context) {
                Mode::Off => may_apply,
                Mode::Shadow => limit
                    .charge(&facts, context, &mut RequestCache::new(calendars))
                    .is_err_and(|error| limit.may_miss_totals_on(&error)),
                Mode::Enforce => false,
            };
            if is_missed {
                off.push(index);
            }
        }

        // While the first link is off, its fallbacks do not pay either.
        let mut totals = self.totals_of_chains(&off, &facts, context, calendars);
        let limits = off.iter().filter_map(|index| self.limits.get(usize::from(*index)));
        for limit in limits.filter(|limit| is_served && limit.mode == Mode::Enforce) {
            totals.extend(self.totals_if_key_is_unknown(limit, &facts));
        }
        totals
    }

    /// Returns the request's totals on the limits in `links` and on their fallbacks, even on those
    /// that an override has blocked or cut from the chain.
    #[cold]
    pub fn totals_of_links(
        &self,
        links: &[LimitId],
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<(&Limit, GapScope)> {
        let Scratch { route, calendars, .. } = scratch;
        let routed = self.facts(request, context, route);
        let facts = routed.unwrap_or_else(|_| self.subject_facts(request, context));
        let limits = (0..).zip(&self.limits).filter(|(_, limit)| links.contains(&limit.id));
        let indexes: Vec<u16> = limits.map(|(index, _)| index).collect();
        self.totals_of_chains(&indexes, &facts, context, calendars)
    }

    /// Returns the totals that a report may have missed because it skipped the limits in `skipped`.
    #[cold]
    pub fn skipped_totals(
        &self,
        request: &Request<'_>,
        skipped: &[SkippedLimit],
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<(&Limit, GapScope)> {
        let Scratch { route, calendars, .. } = scratch;
        let routed = self.facts(request, context, route);
        let facts = routed.unwrap_or_else(|_| self.subject_facts(request, context));
        let indexes: Vec<u16> = skipped.iter().map(|skipped| skipped.limit).collect();
        let mut totals = self.totals_of_chains(&indexes, &facts, context, calendars);

        for limit in indexes.iter().filter_map(|index| self.limits.get(usize::from(*index))) {
            totals.extend(self.totals_if_key_is_unknown(limit, &facts));
        }
        totals
    }

    /// Returns the totals of all customers on `first` and its fallbacks, if the request lacks the
    /// key that `first` requires.
    fn totals_if_key_is_unknown<'a>(
        &'a self,
        first: &'a Limit,
        facts: &Facts<'_>,
    ) -> Vec<(&'a Limit, GapScope)> {
        let lacks_key = !first.scope.skip_missing && first.keys.key_for(facts).is_none();
        let chain = core::iter::successors(lacks_key.then_some(first), |link| {
            self.limits.fallback_of(link).next().map(|(_, next)| next)
        });
        let kept = chain.filter(|link| link.retention.keep.is_some());
        kept.map(|link| (link, GapScope::all(link.id))).collect()
    }

    /// Returns the request's totals on `first_links` and on their fallbacks.
    fn totals_of_chains(
        &self,
        first_links: &[u16],
        facts: &Facts<'_>,
        context: &Context<'_>,
        calendars: &mut CalendarCache,
    ) -> Vec<(&Limit, GapScope)> {
        let mut unbilled = Vec::new();
        for (index, limit) in
            (0..).zip(&self.limits).filter(|(_, limit)| limit.retention.keep.is_some())
        {
            let is_missed = first_links.contains(&index)
                || (self.limits.reaches(first_links, limit) && limit.scope.includes(facts));
            if is_missed
                && let Some(key) = limit.keys.key_for(facts)
                && let Some(calendar) = &limit.capacity.calendar
            {
                let found = calendar.window_at(facts, context.calendar, calendars).ok();
                let total = found.map(|found| {
                    (key, Window { opens_at: found.opens_at, ends_at: found.ends_at })
                });
                unbilled.push((limit, GapScope { limit: limit.id, total }));
            }
        }
        unbilled
    }

    /// Makes `state` keep totals for this handle's payment limits, and for no others. For callers
    /// that run a policy without a server.
    pub fn configure_payment_totals(&self, state: &State, now: UtcTime) {
        if !self.limits.has_payments() {
            return;
        }

        let mut kept = Vec::new();
        for limit in self.limits.iter().filter(|limit| limit.is_payment()) {
            let final_after = limit.retention.final_after.map(whole_seconds);
            let series = Series {
                api: self.api().to_owned(),
                limit: limit.qualified_name(),
                meter: self.meters[usize::from(limit.pricing.meter)].to_string(),
                keep: limit.retention.keep.map_or(UNLISTED_KEEP, whole_seconds),
                record: SeriesExtensions { final_after, ..SeriesExtensions::default() },
                ..Series::default()
            };
            kept.push(RetainedLimit {
                limit: limit.id,
                id: limit.series(),
                series,
                charged_since: None,
            });
        }

        state.apply_billing(BillingCommand::SetRetainedLimits(kept, to_epoch_secs(now)));
    }

    /// Returns the request's key on `limit`, ignoring the route.
    pub(crate) fn key_by_attributes(
        &self,
        limit: &Limit,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Option<Key> {
        limit.keys.key_for(&self.subject_facts(request, context))
    }

    /// Returns the index of the link after `charge` in its split chain, and a charge with that
    /// link's [counting quota](Self::counting_quota).
    ///
    /// Overrides are ignored, because a refund must reach a link even if a block has ended the
    /// chain since that link paid.
    pub(in crate::runtime) fn next_link(
        &self,
        charge: &Charge,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Option<(u16, Charge)> {
        let position =
            charge.on.chain_position().filter(|position| position.sharing != CostSharing::Whole)?;
        let (index, next) = self.limits.fallback_of(self.limit(charge.limit)?).next()?;
        let key = self.key_by_attributes(next, request, context)?;
        let quota = self.counting_quota(next, request, context, scratch)?;

        let on = ChargeOn::Chain(ChainPosition { rank: position.rank + 1, ..position });
        Some((index, Charge { key, quota, on, limit: next.id, ..*charge }))
    }

    /// Appends the name of the request's counter on `limit` to `name`. Only key parts that may be
    /// shown are included.
    pub fn write_key_name(
        &self,
        limit: &Limit,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        name: &mut Vec<u8>,
    ) {
        let needs_route = limit.keys.parts.iter().any(|part| part.slot().is_none());
        let routed = needs_route.then(|| self.facts(request, context, &mut scratch.route).ok());
        let facts = routed.flatten().unwrap_or_else(|| self.subject_facts(request, context));

        let start = name.len();
        let parts = limit.keys.parts.iter().zip(&limit.keys.names);
        for (position, (part, attribute)) in (0..u16::BITS).zip(parts) {
            let is_shown = limit.keys.shown_parts >> position & 1 == 1;
            if is_shown && let Ok(value) = part.value(&facts) {
                let attribute = attribute_in(attribute);
                append(name, start, attribute, part.canonical_value(value, &mut [0; TEXT_BYTES]));
            }
        }
    }

    /// Appends the name of a request that has no key, which consists of all its logged attributes.
    pub fn write_request_name(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        name: &mut Vec<u8>,
    ) {
        let start = name.len();
        let facts = self.subject_facts(request, context);
        for slot in &self.slots.logged {
            if let Some((known, value)) = self.slots.get(usize::from(*slot)).zip(facts.value(*slot))
            {
                append(name, start, &known.name, value);
            }
        }
    }

    /// Returns whether `attribute` is recorded for accounts and is the time zone or anchor of a
    /// calendar limit.
    pub fn moves_windows(&self, attribute: &str) -> bool {
        let Some(slot) = self.slot(attribute) else { return false };
        let mut calendars = self.limits.iter().filter_map(|limit| limit.capacity.calendar.as_ref());
        self.is_account_attribute(slot as u16)
            && calendars.any(|calendar| calendar.reads(slot as u16))
    }

    /// Returns the account's current windows that `change` would move. `context` must have the
    /// records from before the change.
    pub fn current_windows(
        &self,
        change: AttributeChange<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<CurrentWindow> {
        let Some(slots) = &self.account else { return Vec::new() };
        let recorded =
            RecordedAttributes { attributes: &slots.attributes, identities: context.identities };
        let slot = self.slot(change.attribute);
        let Some(attribute) = slot.and_then(|slot| recorded.attribute(slot as u16)) else {
            return Vec::new();
        };

        let facts = Facts {
            account_slot: Some(slots.account),
            account: Some(change.account),
            recorded: Some(recorded),
            ..Facts::for_tier(None)
        };
        let value = change.value.map(str::as_bytes).or(attribute.default.as_deref());
        if facts.value(attribute.slot) == value {
            return Vec::new();
        }

        let mut all: Vec<CurrentWindow> = Vec::new();
        for limit in &self.limits {
            let calendar =
                limit.capacity.calendar.as_ref().filter(|found| found.reads(attribute.slot));
            let Some(calendar) = calendar else { continue };

            let is_same = |known: &CurrentWindow| {
                known.blank_record.attribute == calendar.identity_index_name
            };
            if !all.iter().any(is_same) {
                all.extend(self.current_window(calendar, &facts, context, &mut scratch.calendars));
            }
            if let Some(current_window) = all.iter_mut().find(|known| is_same(known)) {
                self.add_limit_to_window(current_window, limit, &facts);
            }
        }
        all
    }

    /// Returns `None` if the account's records and the defaults do not determine a window.
    fn current_window(
        &self,
        calendar: &CalendarWindow,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut CalendarCache,
    ) -> Option<CurrentWindow> {
        let now = context.calendar;
        let window = match calendar.window_at(facts, now, cache) {
            Ok(at) => ProratedWindow::full(at),
            Err(WindowError::InTransition) => calendar.transition_window(facts, now, cache)?,
            Err(_) => return None,
        };

        let earlier = calendar.values(facts).ok()?.transition;
        let attribute = facts.recorded?.attribute(calendar.main_slot()?)?;
        let blank_record = Identity {
            api: self.api.clone(),
            attribute: calendar.identity_index_name.clone(),
            value: attribute.hasher.hash(facts.account?).into(),
            // This record outlives the account's other records, so it must not name the account.
            account: Account { account: "".into(), tier: None },
        };

        Some(CurrentWindow {
            limits: Vec::new(),
            counters: Vec::new(),
            unreadable: Vec::new(),
            window,
            previous_transition: earlier
                .and_then(|text| Transition::decode(text, to_epoch_secs(now))),
            blank_record,
        })
    }

    fn add_limit_to_window(
        &self,
        current_window: &mut CurrentWindow,
        limit: &Limit,
        facts: &Facts<'_>,
    ) {
        let is_recorded = |part: &KeyPart| match part {
            KeyPart::Slot(slot) => {
                facts.account_slot == Some(*slot) || self.is_account_attribute(*slot)
            }
            _ => false,
        };

        current_window.limits.push(limit.qualified_name());
        if !limit.keys.parts.iter().all(is_recorded) {
            current_window.unreadable.push(limit.id);
        } else if let Some(key) = limit.keys.key_for(facts)
            && let Some(calendar) = &limit.capacity.calendar
            && let Ok(quota) =
                Quota::calendar(UNLIMITED, calendar.period, current_window.window.boundaries)
        {
            current_window.counters.push(Charge::new(key, quota, 1, limit.id));
        }
    }
}
