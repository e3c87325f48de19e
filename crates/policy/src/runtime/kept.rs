//! What totals need to know of a limit with `keep`, besides its charges and the names of its customers.

use tollkeeper_engine::kinds::{Boundaries, UNLIMITED};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::{Nanos, UtcTime};
use tollkeeper_engine::totals::{Concerned, Window};

use crate::datetime;
use crate::datetime::month::Month;
use crate::text::words::Mode;

use super::calendar::{NoWindow, Setting};
use super::charge::Context;
use super::handle::Handle;
use super::limit::Limit;
use super::request::{Facts, Request};
use super::resolve::{RequestPart, Scratch};

impl Limit {
    /// Whether it keeps totals or falls back on a limit that may, and is off for a request.
    #[inline]
    pub(super) fn is_kept_but_off(&self, facts: &Facts<'_>, context: &Context<'_>) -> bool {
        (self.keep.is_some() || self.otherwise.is_some())
            && self.mode_for(facts, context) == Mode::Off
    }

    /// Longer than any of its calendar windows.
    pub fn longest_window(&self) -> Option<Nanos> {
        Some(self.calendar.as_ref()?.period.longest())
    }

    /// Its calendar window at `now`, unless that depends on the request.
    pub fn window_for_all(&self, now: UtcTime) -> Option<Boundaries> {
        let calendar = self.calendar.as_ref()?;
        let Setting::Fixed(zone) = &calendar.zone else { return None };
        let Setting::Fixed(anchor) = &calendar.anchor else {
            return None;
        };
        let window = datetime::boundaries(zone, calendar.period, *anchor, now)?;
        Quota::calendar(1, calendar.period, window).is_ok().then_some(window)
    }

    /// When a month begins and ends in its time zone, unless that depends on the request.
    pub fn month_in_zone(&self, month: Month) -> Option<Window> {
        let Setting::Fixed(zone) = &self.calendar.as_ref()?.zone else { return None };
        month.in_zone(zone)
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
        let is_identified = slots.identities.iter().any(|(slot, _, hasher)| {
            let found = request.value(*slot).and_then(|value| identities.find(hasher, value));
            found.is_some_and(|found| found.account == account)
        });
        request.value(slots.account).is_none()
            || is_identified
            || identities.find(&slots.accounts, account).is_some()
    }

    /// A quota that counts a request in its window of a kept limit, and never denies. `block` and 0 have no
    /// windows, so this stands in for them when units were served already.
    #[cold]
    pub fn counting_quota(
        &self,
        limit: &Limit,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Option<Quota> {
        let calendar = limit.calendar.as_ref().filter(|_| limit.keep.is_some())?;
        let facts = self.subject_facts(request, context);
        let window = match calendar.at(&facts, context.calendar, &mut scratch.calendars) {
            Err(NoWindow::Displaced) => {
                calendar.in_transition(&facts, context.calendar, &mut scratch.calendars)?.at
            }
            found => found.ok()?,
        };
        if limit.is_prepaid() {
            // A calendar quota would count the units in the table, and miss the balance.
            return Quota::prepaid(calendar.period, window).ok();
        }
        Quota::calendar(UNLIMITED, calendar.period, window).ok()
    }

    /// A kept link that may have paid for an earlier request like this one, and that an override has since
    /// cut off from its chain. `reached` has the limits that the request has now.
    #[cold]
    pub fn unreached_payer(
        &self,
        request: &Request<'_>,
        reached: &[u16],
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Option<u16> {
        let facts = self.facts(request, context, &mut scratch.route).ok()?;
        let could_pay = |limit: &Limit| {
            limit.mode != Mode::Off
                && limit.is_for(&facts)
                && !limit.is_free_for(&facts)
                && limit.key(&facts).is_some()
        };
        let mut links: Vec<&Limit> =
            self.limits.iter().filter(|limit| !limit.is_fallback && could_pay(limit)).collect();
        while let Some(link) = links.pop() {
            for (index, next) in self.fallback_of(link).filter(|(_, next)| could_pay(next)) {
                if next.keep.is_some() && !reached.contains(&index) {
                    return Some(index);
                }
                links.push(next);
            }
        }
        None
    }

    /// The totals that a request would have reached if their limits were not off for it.
    #[cold]
    pub fn unbilled(
        &self,
        part: &RequestPart<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<(&Limit, Concerned)> {
        let Scratch { route, calendars } = scratch;
        let routed = self.facts(&part.request, context, route);
        let facts = routed.unwrap_or_else(|_| self.subject_facts(&part.request, context));
        let is_off = |(index, limit): &(u16, &Limit)| {
            let is_asked = part.limits.map_or_else(
                || !limit.is_fallback && limit.is_for(&facts),
                |named| named.contains(index),
            );
            is_asked && limit.is_kept_but_off(&facts, context) && !limit.is_free_for(&facts)
        };
        let off: Vec<u16> =
            (0..).zip(&self.limits).filter(is_off).map(|(index, _)| index).collect();

        let mut unbilled = Vec::new();
        for (index, limit) in (0..).zip(&self.limits).filter(|(_, limit)| limit.keep.is_some()) {
            // No later link of a chain pays while the first one is off.
            if (off.contains(&index) || self.reaches(&off, limit) && limit.applies(&facts))
                && let Some(key) = limit.key(&facts)
                && let Some(calendar) = &limit.calendar
            {
                let found = calendar.at(&facts, context.calendar, calendars).ok();
                let total = found.map(|found| {
                    (key, Window { opens_at: found.opens_at, ends_at: found.ends_at })
                });
                unbilled.push((limit, Concerned { limit: limit.id, total }));
            }
        }
        unbilled
    }
}
