//! Finds the [totals](tollkeeper_engine::totals) that a request concerns in unusual cases: when a
//! limit is off or blocked, or is cut off from its [chain](tollkeeper_engine::chain). A limit has
//! totals if its [`Retention`](super::limit::Retention) has `keep`.

use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::totals::{Concerned, Window};

use crate::text::words::Mode;

use super::accounts::IdentitySlot;
use super::calendar::{CalendarCache, NoWindow};
use super::charge::Context;
use super::handle::Handle;
use super::limit::Limit;
use super::report::SkippedLimit;
use super::request::{Facts, Request};
use super::resolve::RequestPart;
use super::scratch::Scratch;

impl Limit {
    /// Whether it keeps totals or falls back on a limit that may, and is off for a request.
    #[inline]
    pub(super) fn may_miss_totals(&self, facts: &Facts<'_>, context: &Context<'_>) -> bool {
        (self.retention.keep.is_some() || self.chain.otherwise.is_some())
            && self.mode_for(facts, context) == Mode::Off
    }

    /// Whether the policy alone, without overrides, lets it pay for a request.
    fn could_pay(&self, facts: &Facts<'_>) -> bool {
        self.mode != Mode::Off
            && self.is_for(facts)
            && !self.pricing.is_free_for(facts)
            && self.keys.key_for(facts).is_some()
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
    pub fn unbilled(
        &self,
        part: &RequestPart<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<(&Limit, Concerned)> {
        let Scratch { route, calendars } = scratch;
        let routed = self.facts(&part.request, context, route);
        let facts = routed.unwrap_or_else(|_| self.subject_facts(&part.request, context));

        let mut off = Vec::new();
        for (index, limit) in (0..).zip(&self.limits) {
            let is_asked = match part.limits {
                Some(named) => named.contains(&index),
                None => !limit.chain.is_fallback && limit.is_for(&facts),
            };
            if is_asked
                && limit.may_miss_totals(&facts, context)
                && !limit.pricing.is_free_for(&facts)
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
    ) -> Vec<(&Limit, Concerned)> {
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
            totals.extend(kept.map(|link| (link, Concerned::all(link.id))));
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
    ) -> Vec<(&Limit, Concerned)> {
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
                let found = calendar.at(facts, context.calendar, calendars).ok();
                let total = found.map(|found| {
                    (key, Window { opens_at: found.opens_at, ends_at: found.ends_at })
                });
                unbilled.push((limit, Concerned { limit: limit.id, total }));
            }
        }
        unbilled
    }
}
