//! Finds the [totals](tollkeeper_engine::billing::totals) that a request concerns in unusual cases: when a
//! limit is off or blocked, or is cut off from its [chain](tollkeeper_engine::chain). A limit has
//! totals if its [`Retention`](crate::runtime::limit::Retention) has `keep`.
//!
//! It also has the methods of [`Handle`] that [payments](super::payments) need, and those that
//! write the [names](crate::runtime::limit::name) in totals.
//!
//! # Changes of the billing period
//!
//! The calendar windows that an account is in when an operator changes its anchor or zone, and the
//! records of their [transitions](crate::runtime::limit::transition). The caller finds out what was
//! used.

use tollkeeper_engine::billing::totals::{
    Customer, GapScope, RetainedLimit, Series, SeriesId, SeriesRecord, UNLISTED_KEEP, Window,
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
use crate::runtime::attributes::request::{Facts, RecordedAttributes, Request, RequestPart};
use crate::runtime::handle::Handle;
use crate::runtime::handle::accounts::IdentitySlot;
use crate::runtime::limit::Limit;
use crate::runtime::limit::calendar::{CalendarCache, CalendarWindow, WindowError};
use crate::runtime::limit::charge::Context;
use crate::runtime::limit::key::{KeyPart, attribute_in};
use crate::runtime::limit::name::append;
use crate::runtime::limit::scratch::Scratch;
use crate::runtime::limit::transition::{ProratedWindow, Transition};
use crate::runtime::resolving::resolve::SkippedLimit;
use crate::text::keywords::Mode;

use super::payments::whole_seconds;

/// What an attribute and its value usually take in a name.
const TYPICAL_PAIR_BYTES: u64 = 32;

const DAY: u64 = 86_400 * SECOND;

impl Limit {
    /// Whether it keeps totals or falls back on a limit that may, and is off for a request.
    #[inline]
    pub(in crate::runtime) fn may_miss_totals(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> bool {
        (self.retention.keep.is_some() || self.chain.otherwise.is_some())
            && self.mode_for(facts, context) == Mode::Off
    }

    /// Whether the policy alone, without overrides, lets it pay for a request.
    fn could_pay(&self, facts: &Facts<'_>) -> bool {
        self.mode != Mode::Off
            && self.applies_to(facts)
            && !self.pricing.is_zero_cost_for(facts)
            && self.keys.key_for(facts).is_some()
    }

    /// What it keeps for each customer in [totals](tollkeeper_engine::billing::totals), if it has `keep`.
    pub fn retained_size(&self) -> Option<RetainedSize> {
        let days = match self.capacity.calendar.as_ref()?.period {
            Period::Day => 1,
            Period::Week => 7,
            Period::Month => 30,
            Period::Quarter => 91,
            Period::Year => 365,
        };

        // One more for the running window, and one for rounding.
        let totals = self.retention.keep?.get() / DAY / days + 2;
        let name = TYPICAL_PAIR_BYTES * u64::from(self.keys.shown_parts.count_ones());
        Some(RetainedSize { totals, bytes: Customer::bytes_with(totals) + name })
    }

    /// What identifies its keys in the totals.
    pub fn series(&self) -> SeriesId {
        SeriesId(self.keys.subject_hash(Key::NONE))
    }
}

/// The most memory that the [totals](tollkeeper_engine::billing::totals) of one customer take.
#[derive(Clone, Copy, Debug)]
pub struct RetainedSize {
    /// How many there are.
    pub totals: u64,
    /// Their memory, with a name of usual length.
    pub bytes: u64,
}

/// An attribute of an account that gets another value.
#[derive(Clone, Copy, Debug)]
pub struct AttributeChange<'a> {
    /// Name of the account, in normal form.
    pub account: &'a [u8],
    /// Name of the attribute.
    pub attribute: &'a str,
    /// `None` removes the value, so that the default counts.
    pub value: Option<&'a str>,
}

/// The window that an account is in, for all limits with the same period, zone and anchor.
#[derive(Clone, Debug)]
pub struct CurrentWindow {
    /// The qualified names of those limits.
    pub limits: Vec<String>,
    /// Charges that read the account's counters.
    pub counters: Vec<Charge>,
    /// The limits whose keys need more than is recorded for the account.
    pub unreadable: Vec<LimitId>,
    window: ProratedWindow,
    previous_transition: Option<Transition>,
    /// The record of a transition, without its text.
    blank_record: Identity,
}

impl CurrentWindow {
    /// When it has opened, and when it ends.
    pub fn boundaries(&self) -> Boundaries {
        self.window.boundaries
    }

    /// When the last window before an earlier change ends, if there was one.
    pub fn previous_end(&self) -> Option<u32> {
        self.previous_transition.map(|previous_transition| previous_transition.ends_at)
    }

    /// The record of the transition for an account whose last window with usage ends at this
    /// second. It is stored as an [`Identity`], with its text in the place of the tier.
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
    /// Whether an operator has recorded the account of a request, or one of its identities.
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

    /// A quota that counts a request in the right window of a limit with totals, and never denies.
    /// The quotas `block` and 0 have no windows, so this stands in for them when units were served
    /// already.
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
            // A calendar quota would count the units in the table, and miss the balance.
            return Quota::prepaid(calendar.period, window).ok();
        }
        Quota::calendar(UNLIMITED, calendar.period, window).ok()
    }

    /// A link with totals that may have paid for an earlier request like this one, and that an
    /// override has since cut off from its chain. `reached` has the limits that the request has
    /// now.
    #[cold]
    pub fn unreached_payer(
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

    /// The totals that a request would have reached if their limits were not off for it.
    #[cold]
    pub fn unbilled_totals(
        &self,
        part: &RequestPart<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<(&Limit, GapScope)> {
        let Scratch { route, calendars } = scratch;
        let routed = self.facts(&part.request, context, route);
        let facts = routed.unwrap_or_else(|_| self.subject_facts(&part.request, context));

        let mut off = Vec::new();
        for (index, limit) in (0..).zip(&self.limits) {
            let is_requested = match part.limits {
                Some(named) => named.contains(&index),
                None => !limit.chain.is_fallback && limit.applies_to(&facts),
            };
            if is_requested
                && limit.may_miss_totals(&facts, context)
                && !limit.pricing.is_zero_cost_for(&facts)
            {
                off.push(index);
            }
        }

        // No later link of a chain pays while the first one is off.
        self.totals_of_chains(&off, &facts, context, calendars)
    }

    /// Returns the totals that a report may have missed because the report skipped these limits.
    #[cold]
    pub fn skipped_totals(
        &self,
        request: &Request<'_>,
        skipped: &[SkippedLimit],
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<(&Limit, GapScope)> {
        let Scratch { route, calendars } = scratch;
        let routed = self.facts(request, context, route);
        let facts = routed.unwrap_or_else(|_| self.subject_facts(request, context));
        let indexes: Vec<u16> = skipped.iter().map(|skipped| skipped.limit).collect();
        let mut totals = self.totals_of_chains(&indexes, &facts, context, calendars);

        // Without a key, the report could belong to any customer.
        let limits = indexes.iter().filter_map(|index| self.limits.get(usize::from(*index)));
        let lacks_key =
            |limit: &&Limit| !limit.scope.skip_missing && limit.keys.key_for(&facts).is_none();
        for first in limits.filter(lacks_key) {
            let chain = core::iter::successors(Some(first), |link| {
                self.limits.fallback_of(link).next().map(|(_, next)| next)
            });
            let kept = chain.filter(|link| link.retention.keep.is_some());
            totals.extend(kept.map(|link| (link, GapScope::all(link.id))));
        }
        totals
    }

    /// Returns the request's totals in the limits with these indexes, and in their fallbacks.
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

    /// Makes a state keep the totals that this handle's payments need, and no others. It is for
    /// those who run a policy without a server.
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
                record: SeriesRecord { final_after, ..SeriesRecord::default() },
                ..Series::default()
            };
            kept.push(RetainedLimit {
                limit: limit.id,
                id: limit.series(),
                series,
                charged_since: None,
            });
        }

        state.totals().set_retained_limits(kept, to_epoch_secs(now));
    }

    /// The key that a request's attributes have at a limit, whatever its route is.
    pub(crate) fn key_by_attributes(
        &self,
        limit: &Limit,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Option<Key> {
        limit.keys.key_for(&self.subject_facts(request, context))
    }

    /// The link after one of a split chain, with its index, whatever overrides say. A refund must
    /// reach it even if a block has ended the chain since it paid.
    #[cold]
    pub fn next_link(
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

    /// Appends the name of the key that a request has at a limit.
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

    /// Appends the name of a request that has no key: all attributes that may be logged.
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

    /// Whether an attribute of accounts is the anchor or the zone of some limit.
    pub fn moves_windows(&self, attribute: &str) -> bool {
        let Some(slot) = self.slot(attribute) else { return false };
        let mut calendars = self.limits.iter().filter_map(|limit| limit.capacity.calendar.as_ref());
        self.is_account_attribute(slot as u16)
            && calendars.any(|calendar| calendar.reads(slot as u16))
    }

    /// The windows that a change would move. `context` has the records before the change.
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
            if let Some(running) = all.iter_mut().find(|known| is_same(known)) {
                self.add_limit(running, limit, &facts);
            }
        }
        all
    }

    /// `None` if the account's records and the defaults do not make a window.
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
            // The record outlasts all others of the account, so it must not have its name.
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

    fn add_limit(&self, running: &mut CurrentWindow, limit: &Limit, facts: &Facts<'_>) {
        let is_recorded = |part: &KeyPart| match part {
            KeyPart::Slot(slot) => {
                facts.account_slot == Some(*slot) || self.is_account_attribute(*slot)
            }
            _ => false,
        };

        running.limits.push(limit.qualified_name());
        if !limit.keys.parts.iter().all(is_recorded) {
            running.unreadable.push(limit.id);
        } else if let Some(key) = limit.keys.key_for(facts)
            && let Some(calendar) = &limit.capacity.calendar
            && let Ok(quota) =
                Quota::calendar(UNLIMITED, calendar.period, running.window.boundaries)
        {
            running.counters.push(Charge::new(key, quota, 1, limit.id));
        }
    }
}
