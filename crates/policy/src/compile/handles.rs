//! Builds the [`Handle`]s of an API: one for the whole API, and one for each route class.
//!
//! A handle has only the limits that can apply to its requests, and the attributes that it reads.
//! If a limit has `on = "write"` and no route of the class `read` overlaps `write`, the handle for
//! `read` omits that limit. Each handle therefore numbers its own [`Slots`] and [`Meters`], and has
//! copies of the limits that use those numbers. The [`Router`], value tables and reply templates
//! are shared.

use std::sync::Arc;

use tollkeeper_engine::chain::LINKS_MAX;
use tollkeeper_engine::charge::CHARGES_MAX;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::quota::Kind;

use crate::fingerprint::Fingerprint;
use crate::maxima::{METERS_MAX, SLOTS_MAX};
use crate::runtime::accounts::{AccountSlots, IdentitySlot};
use crate::runtime::address::IP;
use crate::runtime::bit_set::BitSet;
use crate::runtime::envoy::EnvoySettings;
use crate::runtime::handle::{Handle, UnavailableReply};
use crate::runtime::identities::{ACCOUNT, IdentityHasher};
use crate::runtime::key::KeyPart;
use crate::runtime::limit::Limit;
use crate::runtime::limits::Limits;
use crate::runtime::matcher::Matcher;
use crate::runtime::meters::Meters;
use crate::runtime::render::{STATUS_OK, STATUS_TOO_MANY_REQUESTS};
use crate::runtime::reply::ReplyTemplates;
use crate::runtime::request::NO_SLOT;
use crate::runtime::router::{RouteSetId, Router};
use crate::runtime::routing::Routing;
use crate::runtime::rules::{RuleScope, Rules};
use crate::runtime::scope::Scope;
use crate::runtime::slots::{AttributeSlot, Requirement, SlotUse, Slots};
use crate::runtime::tiers::Tiers;
use crate::text::attribute::ENDPOINT;
use crate::text::document::REQUESTS;
use crate::text::keywords::WhenUnavailable;
use crate::text::table_reader::report_if_too_many;

use super::budget::{BUDGETED_CHARGES_MAX, CHARGE_STEPS, ENTRY_STEPS, LIMIT_STEPS, NODE_STEPS};
use super::{ApiLimit, Compiler, TIER};

/// What a limit, or an API's rules, must know about a request's route.
pub(super) struct RouteNeeds {
    /// The route sets that are referenced.
    sets: BitSet,
    /// Whether the method or path is read directly.
    reads_path: bool,
    /// The number of conditions and tables. Each handle's copy counts against the budget.
    entries: usize,
}

impl RouteNeeds {
    pub(super) fn for_limit(limit: &Limit) -> Self {
        let matchers = Self::for_matchers(limit.matchers());
        let tables = limit.capacity.quotas.sets().chain(limit.pricing.costs.sets());
        let key = limit.keys.parts.iter().flat_map(|part| part.sets());
        let weights: usize =
            limit.pricing.summands.iter().map(|summand| 1 + summand.weights.table_count()).sum();

        Self {
            sets: BitSet::new(matchers.sets.ids().chain(tables).chain(key)),
            reads_path: matchers.reads_path
                || limit.keys.parts.iter().any(|part| part.reads_method_or_path()),
            entries: matchers.entries
                + limit.capacity.quotas.table_count()
                + limit.pricing.costs.table_count()
                + weights,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sets.is_empty() && !self.reads_path
    }

    fn for_matchers<'m>(matchers: impl Iterator<Item = &'m Matcher> + Clone) -> Self {
        Self {
            sets: BitSet::new(matchers.clone().flat_map(Matcher::all_sets)),
            reads_path: matchers.clone().any(Matcher::reads_method_or_path),
            entries: matchers.map(Matcher::entry_count).sum(),
        }
    }
}

struct Class {
    set: RouteSetId,
    /// A bit set of the route sets that match some request of the class.
    overlapping: Vec<u64>,
    /// A bit set of the route sets that match every request of the class.
    containing: Vec<u64>,
}

struct SharedHandleParts {
    router: Arc<Router>,
    reply: Arc<ReplyTemplates>,
    /// The attributes that appear in replies or logs, sorted.
    shown_attributes: Vec<u16>,
    rules: RouteNeeds,
}

/// What a handle's class implies about the route of its requests.
struct KnownRoutes {
    /// The route sets that the handle reads and that every request matches.
    sets: BitSet,
    /// Whether `sets` answers every question about the route, so that no router is needed.
    is_complete: bool,
}

impl Compiler<'_> {
    /// Returns the API's handle followed by those of its classes, or nothing if the budget is
    /// exhausted. The caller numbers the handles. Consumes `self.limits` and `self.routes`.
    pub(super) fn build_handles(&mut self, reply: ReplyTemplates) -> Vec<Handle> {
        let steps = &mut self.budget.steps;
        let classes: Vec<Class> = (0..self.classes.len() as RouteSetId)
            .map(|class| Class {
                set: class,
                overlapping: self.routes.overlapping(class, steps),
                containing: self.routes.containing(class, steps),
            })
            .collect();

        let all = core::mem::take(&mut self.limits);
        let mut limits: Vec<Vec<&ApiLimit>> = vec![all.iter().collect()];
        for class in &classes {
            limits.push(limits_of_class(&all, class));
        }

        let rules = self.rule_scopes.iter();
        let rules = rules.flat_map(RuleScope::matchers);
        let rules = RouteNeeds::for_matchers(rules);
        if !self.try_consume_handle_steps(&limits, &rules) {
            return Vec::new();
        }

        let logged = self.text.log_attributes.iter().filter_map(|name| {
            let index = self.attributes.iter().position(|known| *known == name.value)?;
            Some(index as u16)
        });
        let mut shown_attributes: Vec<u16> = reply.attributes().chain(logged).collect();
        shown_attributes.cold_sort();
        shown_attributes.dedup();

        let router = Arc::new(core::mem::take(&mut self.routes).into_router());
        let common = SharedHandleParts { router, reply: Arc::new(reply), shown_attributes, rules };

        let mut handles = Vec::new();
        let classes = core::iter::once(None).chain(classes.iter().map(Some));
        for (class, limits) in classes.zip(limits) {
            handles.push(self.build_handle(class, &limits, &common, all.len()));
        }
        handles
    }

    /// Charges the budget for building the handles, and returns `false` if it is exhausted.
    /// `limits` has one list for each handle, starting with the API's own.
    fn try_consume_handle_steps(&mut self, limits: &[Vec<&ApiLimit>], rules: &RouteNeeds) -> bool {
        let name = &self.text.name.value;
        let span = self.text.name.span;
        let nodes = self.routes.router().node_count();
        let routes_fit = self.budget.try_consume(nodes * NODE_STEPS, span, || {
            format!(
                "the routes of API `{name}` have {nodes} segments, counting shared prefixes once; \
                 end routes with `*` where the rest of the path does not matter"
            )
        });
        if !routes_fit {
            return false;
        }

        let steps = limits.iter().map(|limits| {
            let entries: usize = limits.iter().map(|compiled| compiled.needs.entries).sum();
            let charges = limits.len().saturating_mul(self.tiers.list.len() + 1);
            let charges = if charges <= BUDGETED_CHARGES_MAX { charges } else { 0 };
            LIMIT_STEPS * limits.len()
                + CHARGE_STEPS * charges
                + ENTRY_STEPS * (entries + rules.entries)
        });
        self.budget.try_consume(steps.sum(), span, || {
            let copies: usize = limits.iter().skip(1).map(Vec::len).sum();
            format!(
                "each class has a copy of all rules, and of each limit that may apply to it: API \
                 `{name}` has {} classes, and {copies} such limits; use `on` to restrict limits to \
                 specific classes, or put routes with the same limits into one class",
                limits.len() - 1
            )
        })
    }

    /// Builds the handle of `class`, or of the whole API if `class` is `None`.
    fn build_handle(
        &mut self,
        class: Option<&Class>,
        limits: &[&ApiLimit],
        common: &SharedHandleParts,
        limits_of_api: usize,
    ) -> Handle {
        let text = self.text;
        let SharedHandleParts { router, reply, .. } = common;
        let known = known_routes(class, limits, &common.rules);
        let needs_router = !known.is_complete;
        let (mut slots, attribute_slots) = self.build_slots(needs_router, limits, common);
        let declared = self.add_carrier_slots(&mut slots);
        let ranged_slots = self.range_slots(&slots);
        let meters = meters(limits);
        self.check_handle_size(limits, &known, &slots, &meters);

        let slot_of = |index: u16| attribute_slots.get(usize::from(index)).copied().flatten();
        let attribute = |name: &str| self.slot_named(name, &attribute_slots);
        let copies = copy_limits_for_handle(limits, limits_of_api, &meters, &known, slot_of);
        let account = self.account_slots(&slots, &attribute_slots);
        let is_selected_by = |slot: &u16| self.selects_by(*slot, &copies, slot_of);
        let address_slot = attribute(IP).filter(|slot| self.is_address(IP) && is_selected_by(slot));

        let mut handle = Handle {
            number: 0,
            api_number: 0,
            layout: 0,
            api: text.name.value.as_str().into(),
            class: class.map(|class| self.classes[usize::from(class.set)].into()),
            meters: Meters { list: meters.into() },
            routing: Routing {
                router: needs_router.then(|| router.clone()),
                known_sets: known.sets,
                has_endpoint_keys: copies
                    .iter()
                    .any(|limit| limit.keys.parts.contains(&KeyPart::Endpoint)),
                endpoint_case: self.case_of(ENDPOINT),
            },
            tiers: Tiers {
                list: self.tiers.list.clone(),
                slot: attribute(TIER),
                default: self.tiers.default,
            },
            has_account_or_tier: account.is_some()
                || !self.tiers.list.is_empty()
                || slots.iter().any(|slot| &*slot.name == ACCOUNT),
            account,
            rules: Rules {
                list: self.rules.clone(),
                scopes: self.rule_scopes_with_slots(slot_of),
                address_slot,
            },
            slots: Slots {
                list: slots.into(),
                declared,
                range_slots: ranged_slots,
                address: address_slot,
                logged: text
                    .log_attributes
                    .iter()
                    .filter_map(|name| attribute(&name.value))
                    .collect(),
                by_attribute: attribute_slots.into(),
                has_route: needs_router,
            },
            limits: Limits::new(copies, limit_indexes(limits, limits_of_api)),
            reply: reply.clone(),
            unavailable_reply: unavailable_reply(limits, reply),
            envoy: EnvoySettings { text: text.envoy.clone() },
        };

        handle.layout = layout_hash(&handle);
        handle
    }

    /// Reports a handle that needs more attributes, meters or charges than a check can have.
    fn check_handle_size(
        &mut self,
        limits: &[&ApiLimit],
        known: &KnownRoutes,
        slots: &[AttributeSlot],
        meters: &[Box<str>],
    ) {
        // Count only the limits that always apply. How many others apply depends on the request.
        let always_matches =
            |on: &Matcher| known.is_complete && on.sets.intersects(known.sets.words());
        let at_once = deciding_limits(limits)
            .filter(|limit| limit.capacity.quotas.as_constant().is_some())
            .filter(|limit| limit.scope.on.as_ref().is_none_or(always_matches))
            .count();

        let span = self.text.name.span;
        report_if_too_many("attributes", slots.len(), SLOTS_MAX, span, self.errors);
        report_if_too_many("meters", meters.len(), METERS_MAX, span, self.errors);
        report_if_too_many("limits that apply at once", at_once, CHARGES_MAX, span, self.errors);
    }

    fn slot_named(&self, name: &str, attribute_slots: &[Option<u16>]) -> Option<u16> {
        let index = self.attributes.iter().position(|known| known == name)? as u16;
        attribute_slots.get(usize::from(index)).copied().flatten()
    }

    fn rule_scopes_with_slots(
        &self,
        slot_of: impl Fn(u16) -> Option<u16> + Copy,
    ) -> Box<[RuleScope]> {
        let mut scopes = self.rule_scopes.clone();
        for scope in &mut scopes {
            if let Some(when) = &mut scope.when {
                when.remap_slots(slot_of);
            }
            scope.unless.remap_slots(slot_of);
        }
        scopes.into()
    }

    /// Returns the slots for looking up a request's account, or `None` if the handle needs no
    /// account or the API has no identities.
    fn account_slots(
        &self,
        slots: &[AttributeSlot],
        attribute_slots: &[Option<u16>],
    ) -> Option<AccountSlots> {
        let text = self.text;
        let attribute = |name: &str| self.slot_named(name, attribute_slots);
        // A handle that reads only the tier still looks up the account, but has no slot for it.
        let account = attribute(ACCOUNT).or(attribute(TIER).map(|_| NO_SLOT))?;
        if text.identities.is_empty() {
            return None;
        }

        let mut identities = Vec::new();
        for identity in &text.identities {
            let name = identity.value.as_str();
            let Some(slot) = attribute(name) else { continue };
            let hasher = IdentityHasher::new(self.seed, &text.name.value, name);
            identities.push(IdentitySlot { slot, name: name.into(), hasher });
        }

        Some(AccountSlots {
            account,
            accounts: IdentityHasher::new(self.seed, &text.name.value, ACCOUNT),
            address: attribute(IP).filter(|_| self.is_address(IP)),
            attributes: self.account_attributes(slots),
            identities: identities.into(),
        })
    }

    /// Returns whether a rule, condition or table reads `slot`. `limits` must already be remapped
    /// to the handle's slots.
    fn selects_by(
        &self,
        slot: u16,
        limits: &[Limit],
        slot_of: impl Fn(u16) -> Option<u16> + Copy,
    ) -> bool {
        let rules = self.rule_scopes.iter();
        let matchers = rules.flat_map(RuleScope::matchers);
        matchers.flat_map(Matcher::attributes).any(|index| slot_of(index) == Some(slot))
            || limits.iter().any(|limit| selecting_attributes(limit).contains(&slot))
    }

    /// Returns the handle's slots, and the slot of each of the API's attributes (`None` if the
    /// handle does not read it).
    fn build_slots(
        &self,
        needs_router: bool,
        limits: &[&ApiLimit],
        SharedHandleParts { reply, shown_attributes, .. }: &SharedHandleParts,
    ) -> (Vec<AttributeSlot>, Vec<Option<u16>>) {
        let mut slots = Vec::new();
        if needs_router {
            for name in ["method", "path"] {
                let slot_use = SlotUse::Route;
                let requirement = Requirement::Required;
                slots.push(AttributeSlot {
                    name: name.into(),
                    slot_use,
                    requirement,
                    metric_id: 0,
                });
            }
        }

        let of_rules = self.rule_scopes.iter().flat_map(RuleScope::matchers);
        let selects: Vec<u16> = limits
            .iter()
            .flat_map(|compiled| selecting_attributes(&compiled.limit))
            .chain(of_rules.clone().flat_map(Matcher::attributes))
            .collect();
        let keys: Vec<u16> = limits
            .iter()
            .flat_map(|compiled| compiled.limit.keys.parts.iter().filter_map(|part| part.slot()))
            .collect();
        let reads_tier = limits.iter().any(|compiled| reads_tier(&compiled.limit))
            || reply.shows_tier()
            || of_rules.clone().any(Matcher::reads_tier);

        let identities = &self.text.identities;
        let is_identity = |name: &str| identities.iter().any(|known| known.value == name);
        let account = self.attributes.iter().position(|name| name == ACCOUNT);
        let read = || keys.iter().chain(&selects).chain(shown_attributes);
        let reads_records = read().any(|index| self.is_account_attribute(*index));
        let needs_account =
            reads_records || read().any(|index| Some(usize::from(*index)) == account);

        let mut attribute_slots = vec![None; self.attributes.len()];
        for (index, name) in self.attributes.iter().enumerate() {
            let index = index as u16;
            let finds_customer = (name == TIER && reads_tier)
                || (name == ACCOUNT && reads_records)
                || (is_identity(name) && (needs_account || reads_tier));
            let slot_use = if keys.contains(&index) {
                SlotUse::Key
            } else if selects.contains(&index) || finds_customer {
                SlotUse::Select
            } else if shown_attributes.contains(&index) {
                SlotUse::Text
            } else {
                continue;
            };

            let requirement = self.requirement(index, name, limits);
            attribute_slots[usize::from(index)] = Some(slots.len() as u16);
            slots.push(AttributeSlot {
                name: name.as_str().into(),
                slot_use,
                requirement,
                metric_id: 0,
            });
        }
        (slots, attribute_slots)
    }

    fn requirement(&self, index: u16, name: &str, limits: &[&ApiLimit]) -> Requirement {
        let has_default = name == TIER && self.tiers.default.is_some();
        let mut strict = limits.iter().filter(|compiled| compiled.requires_attributes());
        if has_default || !strict.any(|compiled| needs_attribute(&compiled.limit, index, name)) {
            return Requirement::Optional;
        }

        let follows_identity =
            !self.text.identities.is_empty() && (name == ACCOUNT || name == TIER);
        if follows_identity || self.is_account_attribute(index) {
            Requirement::Recorded
        } else {
            Requirement::Required
        }
    }
}

/// Returns whether the limit cannot be resolved without this attribute.
fn needs_attribute(limit: &Limit, index: u16, name: &str) -> bool {
    limit.keys.parts.iter().any(|part| part.slot() == Some(index))
        || limit.capacity.calendar.as_ref().is_some_and(|calendar| calendar.reads(index))
        || (name == TIER && needs_tier(limit))
}

/// Returns the limits that can apply to a request of `class`.
fn limits_of_class<'a>(all: &'a [ApiLimit], class: &Class) -> Vec<&'a ApiLimit> {
    // Two passes suffice, because a limit named in a `limit = ...` condition cannot name others.
    let named = all.iter().filter(|compiled| may_apply(compiled, class, &[]));
    let named = BitSet::new(named.map(|compiled| compiled.limit.number));

    let applying = all.iter().filter(|compiled| may_apply(compiled, class, named.words()));
    drop_unreachable_fallbacks(applying.collect())
}

/// Returns `false` if the limit applies to no request of `class`. `named` is a bit set of the
/// limits that are already known to be able to apply.
fn may_apply(compiled: &ApiLimit, class: &Class, named: &[u64]) -> bool {
    let Scope { on, except, .. } = &compiled.limit.scope;
    if except.sets.intersects(&class.containing) {
        return false;
    }
    let Some(on) = on else { return true };

    let meets = |sets: &BitSet| sets.intersects(&class.overlapping);
    meets(&on.sets)
        || on.conditions.iter().any(|condition| {
            condition.sets().all(meets) && condition.limits().all(|limits| limits.intersects(named))
        })
}

/// Removes the fallback limits that no remaining limit falls back on. Each pass removes one link:
/// if a chain a, b, c lacks a, the first pass removes b and the second removes c.
fn drop_unreachable_fallbacks(mut limits: Vec<&ApiLimit>) -> Vec<&ApiLimit> {
    for _ in 1..LINKS_MAX {
        let named =
            BitSet::new(limits.iter().filter_map(|compiled| compiled.limit.chain.otherwise));
        limits.retain(|ApiLimit { limit, .. }| {
            !limit.chain.is_fallback || named.contains(limit.number)
        });
    }
    limits
}

/// Determines what `class` implies for the routes in conditions, tables and keys.
///
/// Every request of the class `/orders/*` matches a limit on `/*`, so that limit needs no router.
/// Only some match a limit on `/orders/new`, so that limit does.
fn known_routes(class: Option<&Class>, limits: &[&ApiLimit], rules: &RouteNeeds) -> KnownRoutes {
    let Some(class) = class else {
        return KnownRoutes { sets: BitSet::default(), is_complete: false };
    };
    let itself = RouteNeeds { sets: BitSet::new([class.set]), reads_path: false, entries: 0 };
    let needs = limits.iter().map(|compiled| &compiled.needs).chain([rules, &itself]);

    let mut is_complete = !needs.clone().any(|needs| needs.reads_path);
    let mut sets = Vec::new();
    for (word, (containing, overlapping)) in
        class.containing.iter().zip(&class.overlapping).enumerate()
    {
        let named = needs.clone().filter_map(|needs| needs.sets.words().get(word));
        let named = named.fold(0, |all, bits| all | bits);
        let with_part_of_class = overlapping & !containing;

        is_complete &= named & with_part_of_class == 0;
        sets.push(named & containing);
    }
    KnownRoutes { sets: BitSet::from_words(sets), is_complete }
}

/// Copies `limits`, translating attributes, meters and key groups to the handle's indexes.
fn copy_limits_for_handle(
    limits: &[&ApiLimit],
    limits_of_api: usize,
    meters: &[Box<str>],
    known: &KnownRoutes,
    slot_of: impl Fn(u16) -> Option<u16> + Copy,
) -> Vec<Limit> {
    let mut key_groups = vec![None; limits_of_api];
    let mut copies = Vec::with_capacity(limits.len());
    for (index, compiled) in limits.iter().enumerate() {
        let mut limit = with_slots(&compiled.limit, slot_of);

        let meter = meters.iter().position(|meter| **meter == *compiled.meter);
        limit.pricing.meter = meter.unwrap_or_default() as u16;
        for summand in &mut limit.pricing.summands {
            let meter = meters.iter().position(|meter| *meter == summand.name);
            summand.meter = meter.unwrap_or_default() as u16;
        }

        if known.is_complete {
            drop_known_conditions(&mut limit, &known.sets);
        }

        let group = &mut key_groups[usize::from(compiled.limit.keys.group)];
        limit.keys.group = *group.get_or_insert(index as u16);
        copies.push(limit);
    }
    copies
}

/// Maps the index of each limit in the API to its index in the handle.
fn limit_indexes(limits: &[&ApiLimit], limits_of_api: usize) -> Box<[Option<u16>]> {
    let mut indexes = vec![None; limits_of_api];
    for (index, compiled) in limits.iter().enumerate() {
        indexes[compiled.index] = Some(index as u16);
    }
    indexes.into()
}

fn deciding_limits<'a>(limits: &[&'a ApiLimit]) -> impl Iterator<Item = &'a Limit> {
    limits.iter().filter(|compiled| compiled.is_enforced()).map(|compiled| &compiled.limit)
}

fn unavailable_reply(limits: &[&ApiLimit], reply: &ReplyTemplates) -> UnavailableReply {
    let strictest = deciding_limits(limits).map(|limit| limit.when_unavailable).max();
    UnavailableReply {
        when_unavailable: strictest.unwrap_or(WhenUnavailable::Allow),
        denial_status: denial_status(limits),
        denial_headers: denial_headers(reply),
    }
}

/// Returns the status for denials made without a decision: the one that all enforced limits share,
/// or else 429.
fn denial_status(limits: &[&ApiLimit]) -> u16 {
    let mut statuses = deciding_limits(limits).map(|limit| limit.status);
    // Such a denial has no body to explain it, so 200 would look like a success.
    let status = statuses.next().filter(|first| *first != STATUS_OK);
    let status = status.filter(|first| statuses.all(|other| other == *first));
    status.unwrap_or(STATUS_TOO_MANY_REQUESTS)
}

/// Returns the headers that have the same value in every denial.
fn denial_headers(reply: &ReplyTemplates) -> Box<[(Box<str>, Box<str>)]> {
    let headers = reply.headers.iter();
    headers
        .filter_map(|header| Some((header.name.clone(), header.constant_on_denial()?.into())))
        .collect()
}

/// Returns the attributes that the limit's tables, conditions and calendar read.
fn selecting_attributes(limit: &Limit) -> Vec<u16> {
    let mut found: Vec<u16> =
        limit.capacity.quotas.attributes().chain(limit.pricing.attributes()).collect();
    found.extend(limit.matchers().flat_map(Matcher::attributes));
    if let Some(calendar) = &limit.capacity.calendar {
        found.extend(calendar.slots());
    }
    found
}

fn reads_tier(limit: &Limit) -> bool {
    limit.capacity.quotas.reads_tier()
        || limit.pricing.reads_tier()
        || limit.matchers().any(Matcher::reads_tier)
}

fn needs_tier(limit: &Limit) -> bool {
    limit.capacity.quotas.needs_tier() || limit.pricing.costs.needs_tier()
}

/// Copies `limit`, replacing the API's attribute indexes with the handle's slots.
fn with_slots(limit: &Limit, slot_of: impl Fn(u16) -> Option<u16> + Copy) -> Limit {
    let mut moved = limit.clone();
    for part in &mut moved.keys.parts {
        part.remap_slot(slot_of);
    }

    moved.capacity.quotas.remap_slots(slot_of);
    if let Some(scale) = &mut moved.capacity.scale {
        scale.slot = slot_of(scale.slot).unwrap_or(NO_SLOT);
    }

    moved.pricing.costs.remap_slots(slot_of);
    moved.pricing.status_slot = limit.pricing.status_slot.and_then(slot_of);
    for summand in &mut moved.pricing.summands {
        summand.weights.remap_slots(slot_of);
    }
    if let Some(is_blocked) = &mut moved.chain.is_blocked {
        is_blocked.remap_slots(slot_of);
    }

    let matchers = moved
        .scope
        .on
        .iter_mut()
        .chain([&mut moved.scope.except])
        .chain(&mut moved.charging.reports);
    for matcher in matchers.chain(&mut moved.charging.clears) {
        matcher.remap_slots(slot_of);
    }
    moved.capacity.tier_slot = slot_of(limit.capacity.tier_slot).unwrap_or_default();
    if let Some(calendar) = &mut moved.capacity.calendar {
        calendar.remap_slots(slot_of);
    }
    moved
}

/// Removes an `on` that always matches and an `except` that never does. `known` must be complete.
fn drop_known_conditions(limit: &mut Limit, known: &BitSet) {
    if limit.scope.on.as_ref().is_some_and(|on| on.sets.intersects(known.words())) {
        limit.scope.on = None;
    }
    if !limit.scope.except.sets.intersects(known.words())
        && limit.scope.except.conditions.is_empty()
    {
        limit.scope.except = Matcher::default();
    }
}

/// Returns the meters of `limits`: `requests` first, then the others by name.
fn meters(limits: &[&ApiLimit]) -> Vec<Box<str>> {
    let mut meters: Vec<&str> = limits.iter().map(|compiled| compiled.meter.as_str()).collect();
    meters.extend(
        limits.iter().flat_map(|known| &known.limit.pricing.summands).map(|part| &*part.name),
    );
    meters.cold_sort_by_key(|meter| (*meter != REQUESTS, *meter));
    meters.dedup();
    meters.into_iter().map(Box::from).collect()
}

/// Computes [`Handle::layout`], a hash of everything that gives meaning to positions in the
/// handle's requests and responses.
fn layout_hash(handle: &Handle) -> u64 {
    let mut hash = Fingerprint::new();
    hash.update(handle.api.as_bytes()).update(handle.class.as_deref().unwrap_or("").as_bytes());
    hash.update(&[u8::from(handle.class.is_some()), u8::from(handle.counts_reports())]);

    hash.update(&(handle.slots.len() as u64).to_le_bytes());
    for slot in &handle.slots {
        hash.update(slot.name.as_bytes()).update(slot.slot_use.name().as_bytes());
        hash.update(&[u8::from(slot.requirement == Requirement::Required)]);
    }

    // The values of a pending request were extracted with these declarations, so the declarations
    // are part of the layout.
    for attribute in handle.slots.declared.iter().flatten() {
        hash.update(attribute.to_string().as_bytes());
    }

    hash.update(&(handle.meters.len() as u64).to_le_bytes());
    for meter in &handle.meters {
        hash.update(meter.as_bytes());
    }

    hash.update(&(handle.limits.len() as u64).to_le_bytes());
    for limit in &handle.limits {
        let kind: Kind = limit.kind();
        hash.update(limit.name.as_bytes()).update(limit.window.as_bytes());
        hash.update(kind.name().as_bytes()).update(limit.mode.name().as_bytes());
    }

    for rule in &*handle.rules {
        hash.update(rule.code.as_bytes()).update(&rule.status.to_le_bytes());
    }
    for name in handle.reply.header_names() {
        hash.update(name.as_bytes());
    }
    hash.finish()
}
