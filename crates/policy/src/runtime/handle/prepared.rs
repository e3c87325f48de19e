//! Charges that are precomputed for each tier and limit when a policy is loaded.
//!
//! For most limits, the tier alone determines the quota and the unit cost. Resolving a request then
//! only has to copy a prepared charge and fill in the key, cost and calendar window. The
//! [`charge`](crate::runtime::limit::charge) module compares this path with the others.

use tollkeeper_engine::charge::{Charge, ChargeOn};
use tollkeeper_engine::key::{Key, KeyMask};
use tollkeeper_engine::kinds::Boundaries;
use tollkeeper_engine::quota::Quota;

use crate::runtime::attributes::request::Facts;
use crate::runtime::limit::Limit;
use crate::runtime::limit::charge::{Context, RequestCache, cost_of};
use crate::runtime::limit::key::KeyPart;
use crate::text::keywords::Mode;

/// A handle that would need more prepared charges than this gets none.
const PREPARED_MAX: usize = 1024;

#[derive(Clone, Default)]
pub(crate) struct PreparedCharges {
    /// One row per tier, and a last row for requests without a tier.
    charges: Box<[PreparedCharge]>,
    /// The length of a row.
    limits: usize,
}

#[derive(Clone)]
pub(crate) struct PreparedCharge {
    /// Its cost is the cost of one unit of the meter.
    pub(in crate::runtime) charge: Charge,
    pub(in crate::runtime) missing: MissingFields,
    pub(in crate::runtime) mask: KeyMask,
    /// A copy of the limit's `keys.group`.
    key_group: u16,
    pub(in crate::runtime) meter: u16,
    /// The cost if the request has no amount for the meter.
    pub(in crate::runtime) default_cost: u64,
    /// Whether the charge needs nothing but the verbatim value in `key_slot`.
    pub(in crate::runtime) is_fast_path: bool,
    /// The slot of the key's only attribute. Meaningful only if `is_fast_path` is set and the limit
    /// has a counter.
    pub(in crate::runtime) key_slot: u16,
}

/// The fields of a prepared charge, besides the cost, that depend on the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::runtime) enum MissingFields {
    /// The charge could not be prepared.
    Everything,
    /// The limit is a cap without a key.
    Nothing,
    Key,
    /// Holds the calendar's `spec_hash`.
    KeyAndWindow(u64),
}

impl PreparedCharges {
    /// Returns how many charges would be prepared.
    pub(crate) fn count(limits: usize, tiers: usize) -> usize {
        let count = limits.saturating_mul(tiers + 1);
        if count <= PREPARED_MAX { count } else { 0 }
    }

    pub(crate) fn new(limits: &[Limit], tiers: usize) -> Self {
        if Self::count(limits.len(), tiers) == 0 {
            return Self::default();
        }

        let tiers = (0..tiers).map(|tier| Some(tier as u16)).chain([None]);
        let of_tier = |tier| limits.iter().map(move |limit| PreparedCharge::new(limit, tier));
        Self { charges: tiers.flat_map(of_tier).collect(), limits: limits.len() }
    }

    /// Updates the charges after the ids of `limits` have changed.
    pub(crate) fn renumber(&mut self, limits: &[Limit]) {
        for (prepared, limit) in self.charges.iter_mut().zip(limits.iter().cycle()) {
            prepared.charge.limit = limit.id;
        }
    }

    /// Returns one charge per limit, or an empty slice if none were prepared.
    #[inline]
    pub(crate) fn for_tier(&self, tier: Option<u16>) -> &[PreparedCharge] {
        let end = match tier {
            Some(tier) => (usize::from(tier) + 1) * self.limits,
            None => self.charges.len(),
        };
        self.charges.get(end.wrapping_sub(self.limits)..end).unwrap_or(&[])
    }
}

impl PreparedCharge {
    fn new(limit: &Limit, tier: Option<u16>) -> Self {
        let facts = Facts::for_tier(tier);
        let is_known_by_tier = limit.mode != Mode::Off
            && limit.capacity.quotas.depends_only_on_tier()
            && limit.pricing.costs.depends_only_on_tier()
            && !limit.pricing.has_weights()
            && !limit.is_payment()
            && !limit.pricing.is_zero_cost_for(&facts);

        let quota = limit.capacity.quotas.find(&facts).ok().flatten().copied().flatten();
        let cost = limit.pricing.costs.find(&facts).ok().map(|cost| match limit.charging.on {
            ChargeOn::Report => 0,
            _ => cost.copied().unwrap_or(1),
        });

        let missing = match (&quota, &limit.capacity.calendar) {
            _ if !is_known_by_tier || cost.is_none() => MissingFields::Everything,
            (None, _) => MissingFields::Everything,
            (Some(Quota::Cap(_)), _) if limit.keys.parts.is_empty() => MissingFields::Nothing,
            (Some(Quota::Calendar(_)), Some(calendar)) => {
                MissingFields::KeyAndWindow(calendar.spec_hash)
            }
            (Some(_), _) => MissingFields::Key,
        };

        let has_fixed_calendar = limit
            .capacity
            .calendar
            .as_ref()
            .is_none_or(|calendar| calendar.slots().next().is_none());
        let (is_fast_path, key_slot) = match (missing, &*limit.keys.parts) {
            (MissingFields::Nothing, _) => (true, 0),
            (MissingFields::Key | MissingFields::KeyAndWindow(_), [KeyPart::Slot(slot)]) => {
                (has_fixed_calendar, *slot)
            }
            _ => (false, 0),
        };

        let cost = cost.unwrap_or(1);
        Self {
            charge: Charge {
                key: Key::NONE,
                quota: quota.unwrap_or(limit.quota),
                cost,
                limit: limit.id,
                effect: limit.effect(),
                on: limit.charging.on,
            },
            missing,
            mask: limit.keys.space.mask(),
            key_group: limit.keys.group,
            meter: limit.pricing.meter,
            default_cost: limit.pricing.default_cost(cost),
            is_fast_path,
            key_slot,
        }
    }

    /// Completes this charge and appends it. The limit must apply to the request.
    ///
    /// Returns `false` and appends nothing if the caller must use [`Limit::charge`], which also
    /// reports any error.
    #[inline]
    pub(crate) fn append_to(
        &self,
        charges: &mut Vec<Charge>,
        limit: &Limit,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
    ) -> bool {
        if context.overrides.is_some_and(|overrides| overrides.has_override(self.charge.limit)) {
            return false;
        }

        let key = match self.missing {
            MissingFields::Everything => return false,
            MissingFields::Nothing => Key::NONE,
            MissingFields::Key | MissingFields::KeyAndWindow(_) => {
                match cache.values_hash(self.key_group, limit, facts) {
                    Some(hash) => self.mask.key(hash),
                    None => return false,
                }
            }
        };

        let window = match self.missing {
            MissingFields::KeyAndWindow(spec) => {
                match cache.window(spec, limit, facts, context.calendar) {
                    Some(Ok(window)) => Some(window),
                    _ => return false,
                }
            }
            _ => None,
        };

        let amount = facts.request.costs.get(usize::from(self.meter));
        let Ok(cost) = cost_of(amount, self.charge.cost, self.default_cost) else { return false };
        self.complete(charges, key, cost, window);
        true
    }

    #[inline(always)]
    pub(in crate::runtime) fn complete(
        &self,
        charges: &mut Vec<Charge>,
        key: Key,
        cost: u64,
        window: Option<Boundaries>,
    ) {
        let charge = charges.push_mut(Charge::PLACEHOLDER);
        *charge = self.charge;
        charge.key = key;
        charge.cost = cost;

        if let Some(window) = window
            && let Quota::Calendar(calendar) = &mut charge.quota
        {
            calendar.move_to(window);
        }
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::time::{SECOND, UtcTime};

    use super::*;
    use proptest::prelude::*;

    use core::cell::Cell;

    use crate::maxima::SLOTS_MAX;
    use crate::runtime::attributes::request::Request;
    use crate::runtime::attributes::resolved::ResolveError;
    use crate::runtime::handle::Handle;
    use crate::runtime::handle::slots::AttributeSlot;
    use crate::runtime::limit::overrides::Overrides;
    use crate::runtime::limit::scratch::Scratch;
    use crate::testing::{EXAMPLES, IdRegistry, OverrideText, Source, compile};

    /// Limits whose charges can be prepared for all tiers, for some, or for none.
    const POLICY: &str = r#"schema = 1
[api.a]
tiers = ["free", "pro"]
[api.a.limit]
all    = { per = ["user"], meter = "tokens", calendar = "9/month", tz = "attr.zone" }
plain  = { per = ["user", "free"], calendar = "5/day, 20/month", tz = "Asia/Kolkata" }
some   = { per = ["user"], bucket.tier = { free = "2/min", pro = "unlimited" } }
other  = { per = ["user"], fixed.tier = { free = "2/min", "*" = "3/min" } }
dear   = { per = ["user"], bucket = "9/s", cost.tier = { free = 3, pro = 1 } }
by     = { per = ["user"], bucket.attr.zone = { UTC = "9/s", "*" = "8/s" } }
off    = { per = ["user"], bucket = "9/s", mode = "off" }
shadow = { per = ["user"], bucket = "9/s", mode = "shadow", charge = "always" }
late   = { per = ["user"], bucket = "9/s", charge = "reported", cost.tier = { free = 3, pro = 1 } }
size   = { meter = "bytes", cap.tier = { free = 10, pro = "unlimited" } }
"#;

    fn resolved(
        handle: &Handle,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Result<(String, Vec<u16>, bool), ResolveError> {
        let (mut charges, mut limits) = (Vec::new(), Vec::new());
        let scratch = &mut Scratch::default();
        let resolved = handle.resolve(request, context, scratch, &mut charges, &mut limits)?;
        Ok((format!("{charges:?}"), limits, resolved.unmatched))
    }

    /// A value for each slot of a handle, mostly one that is allowed.
    fn values<'v>(handle: &'v Handle, picks: &[u8], path: &'v str) -> Vec<Option<&'v [u8]>> {
        let pick = |options: &[&'v str], by: u8| {
            options.get(usize::from(by) % (options.len() + 1)).copied()
        };
        let value = |(slot, by): (&AttributeSlot, &u8)| match &*slot.name {
            "method" => pick(&["GET", "POST", "HEAD"], *by),
            "path" => Some(path),
            "tier" => pick(&handle.tiers().chain(["other"]).collect::<Vec<_>>(), *by),
            "zone" => pick(&["UTC", "America/New_York", "UTC", "Asia/Kolkata", "Mars"], *by),
            _ => pick(&["192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2", "session"], *by),
        };
        handle.slots().iter().zip(picks).map(|options| value(options).map(str::as_bytes)).collect()
    }

    /// An override of a limit of the last policy, for all keys.
    fn for_all_keys<'t>(limit: &'t str, quota: Option<&'t str>) -> OverrideText<'t> {
        let mode = quota.is_none().then_some(Mode::Enforce);
        OverrideText { api: "a", limit, key: None, quota, mode, until: None }
    }

    /// Resolves each request with and without prepared charges, after the limits were renumbered.
    #[test]
    fn prepared_charges_agree_with_the_slow_path() {
        let source = Source { name: "prepared.toml", text: POLICY };
        let sources: Vec<Source<'_>> = EXAMPLES.iter().copied().chain([source]).collect();
        let mut policy = compile(&sources);
        let mut id_registry = IdRegistry::default();
        id_registry.assign(&mut compile(&EXAMPLES[1..])).unwrap();
        id_registry.assign(&mut policy).unwrap();
        let mut overrides = Overrides::default();
        for text in [for_all_keys("dear", Some("8/s")), for_all_keys("shadow", None)] {
            overrides.add(&policy, &text).unwrap();
        }
        let without =
            |handle: &Handle| Handle { prepared: PreparedCharges::default(), ..handle.clone() };
        let handles: Vec<(&Handle, Handle)> =
            policy.handles().iter().map(|handle| (handle, without(handle))).collect();
        let (charged, refused) = (Cell::new(0), Cell::new(0));
        const PATHS: [&str; 6] =
            ["/", "/files", "/upload/stream", "/prompt/a", "/auth/login", "/v1/responses"];
        let costs = prop::collection::vec(prop_oneof![8 => 0..9u64, 1 => Just(u64::MAX)], 0..4);
        proptest!(|(
            picks in prop::collection::vec(any::<u8>(), SLOTS_MAX),
            path in prop::sample::select(&PATHS[..]),
            costs in costs,
            day in 0..800u64,
            overridden in any::<bool>(),
        )| {
            let now = UtcTime::from_nanos((1_700_000_000 + day * 43_200) * SECOND);
            let overrides = overridden.then_some(&overrides);
            let context = Context { overrides, ..Context::at(now) };
            for (handle, without) in &handles {
                let values = values(handle, &picks, path);
                let request = Request { values: &values, costs: &costs };
                let prepared = resolved(handle, &request, &context);
                let count = if prepared.is_ok() { &charged } else { &refused };
                count.set(count.get() + 1);
                prop_assert_eq!(prepared, resolved(without, &request, &context));
            }
        });
        assert!(charged.get() > 1000 && refused.get() > 1000, "{charged:?} {refused:?}");
    }
}
