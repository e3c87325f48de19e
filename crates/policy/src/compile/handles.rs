//! Builds handles: one for each API, and one for each class.
//!
//! A handle has only the limits and attributes that its requests can need. All handles of an API
//! share its routes, its tables and its replies.

use std::sync::Arc;

use tollkeeper_engine::chain::LINKS_MAX;
use tollkeeper_engine::charge::CHARGES_MAX;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::quota::Kind;

use crate::fingerprint::Fingerprint;
use crate::maxima::{METERS_MAX, SLOTS_MAX};
use crate::runtime::address::IP;
use crate::runtime::handle::{AccountSlots, AttributeSlot, Handle, Need, SlotUse};
use crate::runtime::identities::{ACCOUNT, IdentityHasher};
use crate::runtime::key::KeyPart;
use crate::runtime::limit::Limit;
use crate::runtime::matcher::{Condition, Matcher};
use crate::runtime::prepared::PreparedCharges;
use crate::runtime::reply::{ReplyHeader, ReplyTemplates};
use crate::runtime::route_index::RouteIndex;
use crate::runtime::router::{BitSet, RouteSetId, Router};
use crate::runtime::single_limit::SingleLimit;
use crate::text::attribute::ENDPOINT;
use crate::text::document::REQUESTS;
use crate::text::keys::too_many;
use crate::text::words::WhenUnavailable;

use super::budget::{CHARGE_STEPS, ENTRY_STEPS, LIMIT_STEPS, NODE_STEPS};
use super::{ApiLimit, Compiler, TIER};

/// What a limit, or all rules of an API, need to know about the route of a request.
pub(super) struct RouteNeeds {
    /// Route sets that they name.
    sets: BitSet,
    /// Whether they read the method or the path themselves.
    path: bool,
    /// Conditions and tables, of which each handle has a copy.
    entries: usize,
}

impl RouteNeeds {
    /// What a limit needs.
    pub(super) fn of_limit(limit: &Limit) -> Self {
        let matchers = Self::of_matchers(limit.matchers());
        let tables = limit.quotas.sets().chain(limit.costs.sets());
        let key = limit.per.iter().flat_map(|part| part.sets());
        let weights: usize = limit.parts.iter().map(|part| 1 + part.weights.tables()).sum();
        Self {
            sets: BitSet::new(matchers.sets.ids().chain(tables).chain(key)),
            path: matchers.path || limit.per.iter().any(|part| part.reads_path()),
            entries: matchers.entries + limit.quotas.tables() + limit.costs.tables() + weights,
        }
    }

    /// Whether the route makes no difference.
    pub(super) fn is_empty(&self) -> bool {
        self.sets.is_empty() && !self.path
    }

    fn of_matchers<'m>(matchers: impl Iterator<Item = &'m Matcher> + Clone) -> Self {
        Self {
            sets: BitSet::new(matchers.clone().flat_map(Matcher::all_sets)),
            path: matchers.clone().any(Matcher::reads_path),
            entries: matchers.map(Matcher::entries).sum(),
        }
    }
}

/// A class, and how its routes relate to all route sets of the API, as bits.
struct Class {
    set: RouteSetId,
    /// The sets that have requests in common with it.
    overlapping: Vec<u64>,
    /// The sets that contain all of its requests.
    containing: Vec<u64>,
}

/// What all handles of an API have in common.
struct CommonToHandles {
    router: Arc<Router>,
    reply: Arc<ReplyTemplates>,
    /// Attributes that replies or the log show.
    shown: Vec<u16>,
    rules: RouteNeeds,
}

/// What is known about the route of a request if its class is known.
struct KnownRoutes {
    /// Route sets that contain the whole class.
    sets: BitSet,
    /// Whether nothing else about the route matters, so that the handle needs no router.
    is_complete: bool,
}

impl Compiler<'_> {
    /// Builds the handle of the API, and then those of its classes. The caller gives them their
    /// numbers. There are none if that takes too many steps.
    pub(super) fn handles(&mut self, reply: ReplyTemplates) -> Vec<Handle> {
        let steps = &mut self.budget.steps;
        let classes: Vec<Class> = (0..self.classes.len() as RouteSetId)
            .map(|class| Class {
                set: class,
                overlapping: self.routes.overlapping(class, steps),
                containing: self.routes.containing(class, steps),
            })
            .collect();
        let all = core::mem::take(&mut self.limits);
        let of_class = |class: &Class| {
            // A limit that others name names none itself, so this finds all that they can mean.
            let named = all.iter().filter(|compiled| may_apply(compiled, class, &[]));
            let named = BitSet::new(named.map(|compiled| compiled.limit.number));
            without_unreached(
                all.iter().filter(|compiled| may_apply(compiled, class, named.bits())).collect(),
            )
        };
        let limits: Vec<Vec<&ApiLimit>> =
            core::iter::once(all.iter().collect()).chain(classes.iter().map(of_class)).collect();
        let rules = self.rule_matchers.iter();
        let rules = rules.flat_map(|(when, unless)| when.iter().chain([unless]));
        let rules = RouteNeeds::of_matchers(rules);
        if !self.has_steps_for(&limits, &rules) {
            return Vec::new();
        }
        let logged = self.text.log_attributes.iter().filter_map(|name| {
            let index = self.attributes.iter().position(|known| *known == name.value)?;
            Some(index as u16)
        });
        let mut shown: Vec<u16> = reply.attributes().chain(logged).collect();
        shown.cold_sort();
        shown.dedup();
        let router = Arc::new(core::mem::take(&mut self.routes).into_router());
        let shared = CommonToHandles { router, reply: Arc::new(reply), shown, rules };
        core::iter::once(None)
            .chain(classes.iter().map(Some))
            .zip(limits)
            .map(|(class, limits)| self.handle(class, &limits, &shared, all.len()))
            .collect()
    }

    /// Counts the steps for building handles with these limits, the API's own first. Returns `false`
    /// if they are too many.
    fn has_steps_for(&mut self, limits: &[Vec<&ApiLimit>], rules: &RouteNeeds) -> bool {
        let name = &self.text.name.value;
        let span = self.text.name.span;
        let nodes = self.routes.router().nodes();
        let routes = self.budget.take(nodes * NODE_STEPS, span, || {
            format!(
                "the routes of API `{name}` have {nodes} segments, where equal beginnings count \
                 once; end routes with `*` where the rest makes no difference"
            )
        });
        let steps = limits.iter().map(|limits| {
            let entries: usize = limits.iter().map(|compiled| compiled.needs.entries).sum();
            let charges = PreparedCharges::count(limits.len(), self.tiers.len());
            LIMIT_STEPS * limits.len()
                + CHARGE_STEPS * charges
                + ENTRY_STEPS * (entries + rules.entries)
        });
        routes
            && self.budget.take(steps.sum(), span, || {
                let copies: usize = limits.iter().skip(1).map(Vec::len).sum();
                format!(
                    "each class has a copy of all rules, and of each limit that may apply to it: \
                     API `{name}` has {} classes, and {copies} such limits; say with `on` which \
                     classes a limit is for, or put routes with the same limits into one class",
                    limits.len() - 1
                )
            })
    }

    /// Builds the handle of a class, or of the API itself, with these of the API's limits.
    fn handle(
        &mut self,
        class: Option<&Class>,
        limits: &[&ApiLimit],
        shared: &CommonToHandles,
        limits_of_api: usize,
    ) -> Handle {
        let text = self.text;
        let CommonToHandles { router, reply, .. } = shared;
        let known = known_routes(class, limits, &shared.rules);
        let needs_router = !known.is_complete;
        let (mut slots, attribute_slots) = self.slots(needs_router, limits, shared);
        let declared = self.declare(&mut slots);
        let ranged_slots = self.ranged_slots(&slots);
        let meters = meters(limits);
        self.check_maxima(limits, &known, &slots, &meters);

        let slot_of = |index: u16| attribute_slots.get(usize::from(index)).copied().flatten();
        let attribute = |name: &str| self.slot_named(name, &attribute_slots);
        let flat = limits_of_handle(limits, limits_of_api, &meters, &known, slot_of);
        let account = self.account_slots(&slots, &attribute_slots);
        let is_selected_by = |slot: &u16| self.selects_by(*slot, &flat, slot_of);
        let address_slot = attribute(IP).filter(|slot| self.is_address(IP) && is_selected_by(slot));
        let unavailable = deciding(limits).map(|limit| limit.when_unavailable).max();

        let mut handle = Handle {
            number: 0,
            api_number: 0,
            layout: 0,
            api: text.name.value.as_str().into(),
            class: class.map(|class| self.classes[usize::from(class.set)].into()),
            slots: slots.into(),
            declared,
            ranged_slots,
            endpoint_case: self.case_of(ENDPOINT),
            meters: meters.into(),
            route_index: RouteIndex::new(&flat, known.sets.bits()),
            prepared: PreparedCharges::new(&flat, self.tiers.len()),
            delays: flat.iter().any(|limit| limit.delay.is_some()),
            has_chains: flat.iter().any(Limit::is_link),
            has_payments: flat.iter().any(Limit::is_payment),
            follows_calendar: flat.iter().any(|limit| limit.calendar.is_some()),
            has_endpoint_keys: flat.iter().any(|limit| limit.per.contains(&KeyPart::Endpoint)),
            notifies: flat.iter().any(|limit| !limit.notify.is_empty()),
            keeps: flat.iter().any(|limit| limit.keep.is_some()),
            has_shares: flat.iter().any(|limit| limit.share.is_some()),
            limits: flat.into(),
            when_unavailable: unavailable.unwrap_or(WhenUnavailable::Allow),
            denial_status: denial_status(limits),
            denial_headers: denial_headers(reply),
            router: needs_router.then(|| router.clone()),
            known_sets: known.sets,
            rules: self.rules.clone(),
            rule_matchers: self.rule_matchers_with_slots(slot_of),
            tiers: self.tiers.clone(),
            tier_slot: attribute(TIER),
            address_slot,
            tier_default: self.tier_default,
            account,
            logged: text.log_attributes.iter().filter_map(|name| attribute(&name.value)).collect(),
            single_limit: None,
            reply: reply.clone(),
            envoy: text.envoy.clone(),
            attribute_slots: attribute_slots.into(),
            limit_indexes: limit_indexes(limits, limits_of_api),
        };
        handle.single_limit = single_limit(&handle);
        handle.layout = layout(&handle);
        handle
    }

    /// Reports if a handle needs more attributes, meters or charges than a check can have.
    fn check_maxima(
        &mut self,
        limits: &[&ApiLimit],
        known: &KnownRoutes,
        slots: &[AttributeSlot],
        meters: &[Box<str>],
    ) {
        // Only limits that apply to every request. How many others apply depends on the request.
        let always_matches =
            |on: &Matcher| known.is_complete && on.sets.intersects(known.sets.bits());
        let at_once = deciding(limits)
            .filter(|limit| limit.quotas.same().is_some())
            .filter(|limit| limit.on.as_ref().is_none_or(always_matches))
            .count();

        let span = self.text.name.span;
        too_many("attributes", slots.len(), SLOTS_MAX, span, self.errors);
        too_many("meters", meters.len(), METERS_MAX, span, self.errors);
        too_many("limits that apply at once", at_once, CHARGES_MAX, span, self.errors);
    }

    fn slot_named(&self, name: &str, attribute_slots: &[Option<u16>]) -> Option<u16> {
        let index = self.attributes.iter().position(|known| known == name)? as u16;
        attribute_slots.get(usize::from(index)).copied().flatten()
    }

    /// The conditions of all rules, with the slots of a handle instead of the API's attributes.
    fn rule_matchers_with_slots(
        &self,
        slot_of: impl Fn(u16) -> Option<u16> + Copy,
    ) -> Box<[(Option<Matcher>, Matcher)]> {
        self.rule_matchers
            .iter()
            .cloned()
            .map(|(mut when, mut unless)| {
                for matcher in when.iter_mut().chain([&mut unless]) {
                    matcher.move_slots(slot_of);
                }
                (when, unless)
            })
            .collect()
    }

    /// Where a handle finds the account of a request, if it needs one and the API has identities.
    fn account_slots(
        &self,
        slots: &[AttributeSlot],
        attribute_slots: &[Option<u16>],
    ) -> Option<AccountSlots> {
        let text = self.text;
        let attribute = |name: &str| self.slot_named(name, attribute_slots);
        let account = attribute(ACCOUNT).or(attribute(TIER).map(|_| AccountSlots::NO_SLOT));
        account.filter(|_| !text.identities.is_empty()).map(|account| AccountSlots {
            account,
            accounts: IdentityHasher::new(self.seed, &text.name.value, ACCOUNT),
            address: attribute(IP).filter(|_| self.is_address(IP)),
            attributes: self.account_attributes(slots),
            identities: text
                .identities
                .iter()
                .filter_map(|name| {
                    let name = name.value.as_str();
                    let hasher = IdentityHasher::new(self.seed, &text.name.value, name);
                    Some((attribute(name)?, name.into(), hasher))
                })
                .collect(),
        })
    }

    /// Whether a rule, or a condition or table of one of these limits, reads a slot.
    fn selects_by(
        &self,
        slot: u16,
        limits: &[Limit],
        slot_of: impl Fn(u16) -> Option<u16> + Copy,
    ) -> bool {
        let rules = self.rule_matchers.iter();
        let matchers = rules.flat_map(|(when, unless)| when.iter().chain([unless]));
        matchers.flat_map(Matcher::attributes).any(|index| slot_of(index) == Some(slot))
            || limits.iter().any(|limit| selecting(limit).contains(&slot))
    }

    /// The slots of a handle with these limits, and for each attribute of the API its slot.
    fn slots(
        &self,
        needs_router: bool,
        limits: &[&ApiLimit],
        CommonToHandles { reply, shown, .. }: &CommonToHandles,
    ) -> (Vec<AttributeSlot>, Vec<Option<u16>>) {
        let mut slots = Vec::new();
        if needs_router {
            for name in ["method", "path"] {
                let slot_use = SlotUse::Route;
                let need = Need::Required;
                slots.push(AttributeSlot { name: name.into(), slot_use, need, number: 0 });
            }
        }

        let selects: Vec<u16> = limits
            .iter()
            .flat_map(|compiled| selecting(&compiled.limit))
            .chain(self.rule_matchers.iter().flat_map(|(when, unless)| {
                when.iter().chain(core::iter::once(unless)).flat_map(|m| m.attributes())
            }))
            .collect();
        let keys: Vec<u16> = limits
            .iter()
            .flat_map(|compiled| compiled.limit.per.iter().filter_map(|part| part.slot()))
            .collect();
        let reads_tier = limits.iter().any(|compiled| reads_tier(&compiled.limit))
            || reply.shows_tier()
            || self.rule_matchers.iter().any(|(when, unless)| {
                when.as_ref().is_some_and(Matcher::reads_tier) || unless.reads_tier()
            });

        let identities = &self.text.identities;
        let is_identity = |name: &str| identities.iter().any(|known| known.value == name);
        let account = self.attributes.iter().position(|name| name == ACCOUNT);
        let read = || keys.iter().chain(&selects).chain(shown);
        let reads_records = read().any(|index| self.is_of_account(*index));
        let needs_account =
            reads_records || read().any(|index| Some(usize::from(*index)) == account);

        let mut attribute_slots = vec![None; self.attributes.len()];
        for (index, name) in self.attributes.iter().enumerate() {
            let index = index as u16;
            let slot_use = if keys.contains(&index) {
                SlotUse::Key
            } else if selects.contains(&index)
                || (name == TIER && reads_tier)
                || (name == ACCOUNT && reads_records)
                || (is_identity(name) && (needs_account || reads_tier))
            {
                SlotUse::Select
            } else if shown.contains(&index) {
                SlotUse::Text
            } else {
                continue;
            };
            let need = self.need(index, name, limits);
            attribute_slots[usize::from(index)] = Some(slots.len() as u16);
            slots.push(AttributeSlot { name: name.as_str().into(), slot_use, need, number: 0 });
        }
        (slots, attribute_slots)
    }

    /// Whether a request on these limits must bring an attribute of the API.
    fn need(&self, index: u16, name: &str, limits: &[&ApiLimit]) -> Need {
        let needs = |compiled: &&&ApiLimit| {
            compiled.limit.per.iter().any(|part| part.slot() == Some(index))
                || compiled.limit.calendar.as_ref().is_some_and(|calendar| {
                    [calendar.zone.slot(), calendar.anchor.slot()].contains(&Some(index))
                })
                || (name == TIER && needs_tier(&compiled.limit))
        };
        let is_needed = !(name == TIER && self.tier_default.is_some())
            && limits.iter().filter(needs).any(|compiled| compiled.needs_its_attributes());
        let is_recorded = !self.text.identities.is_empty() && (name == ACCOUNT || name == TIER)
            || self.is_of_account(index);

        match (is_needed, is_recorded) {
            (false, _) => Need::Optional,
            (true, true) => Need::Recorded,
            (true, false) => Need::Required,
        }
    }
}

/// Whether a limit may apply to requests of a class. `named` has the numbers of those limits that do,
/// and that others may name.
fn may_apply(compiled: &ApiLimit, class: &Class, named: &[u64]) -> bool {
    let meets = |sets: &BitSet| sets.intersects(&class.overlapping);
    let condition = |condition: &Condition| {
        condition.sets().all(meets) && condition.limits().all(|limits| limits.intersects(named))
    };
    let on = compiled
        .limit
        .on
        .as_ref()
        .is_none_or(|on| meets(&on.sets) || on.conditions.iter().any(condition));
    on && !compiled.limit.except.sets.intersects(&class.containing)
}

/// Leaves out the fallbacks that no other of these limits leads to.
fn without_unreached(mut limits: Vec<&ApiLimit>) -> Vec<&ApiLimit> {
    for _ in 1..LINKS_MAX {
        let named = BitSet::new(limits.iter().filter_map(|compiled| compiled.limit.otherwise));
        limits.retain(|ApiLimit { limit, .. }| !limit.is_fallback || named.has(limit.number));
    }
    limits
}

/// Finds out what the class tells about the route, for all conditions, tables and keys.
fn known_routes(class: Option<&Class>, limits: &[&ApiLimit], rules: &RouteNeeds) -> KnownRoutes {
    let Some(class) = class else {
        return KnownRoutes { sets: BitSet::default(), is_complete: false };
    };
    let itself = RouteNeeds { sets: BitSet::new([class.set]), path: false, entries: 0 };
    let needs = || limits.iter().map(|compiled| &compiled.needs).chain([rules, &itself]);
    let mut is_complete = !needs().any(|needs| needs.path);
    let words = class.containing.iter().zip(&class.overlapping).enumerate();
    let sets = words.map(|(word, (containing, overlapping))| {
        let named =
            needs().filter_map(|needs| needs.sets.bits().get(word)).fold(0, |all, bits| all | bits);
        is_complete &= named & overlapping & !containing == 0;
        named & containing
    });
    let sets = BitSet::of_words(sets);
    KnownRoutes { sets, is_complete }
}

/// Copies limits of the API for a handle, with its slots, its meters and its key groups.
fn limits_of_handle(
    limits: &[&ApiLimit],
    limits_of_api: usize,
    meters: &[Box<str>],
    known: &KnownRoutes,
    slot_of: impl Fn(u16) -> Option<u16> + Copy,
) -> Vec<Limit> {
    let mut key_groups = vec![None; limits_of_api];
    let mut flat = Vec::with_capacity(limits.len());
    for (index, compiled) in limits.iter().enumerate() {
        let mut limit = with_slots(&compiled.limit, slot_of);
        let meter = meters.iter().position(|meter| **meter == *compiled.meter);
        limit.meter = meter.unwrap_or_default() as u16;
        for part in &mut limit.parts {
            let meter = meters.iter().position(|meter| *meter == part.name);
            part.meter = meter.unwrap_or_default() as u16;
        }
        if known.is_complete {
            drop_known_conditions(&mut limit, &known.sets);
        }
        let group = &mut key_groups[usize::from(compiled.limit.key_group)];
        limit.key_group = *group.get_or_insert(index as u16);
        flat.push(limit);
    }
    flat
}

/// For each limit of the API, its index among the limits of a handle.
fn limit_indexes(limits: &[&ApiLimit], limits_of_api: usize) -> Box<[Option<u16>]> {
    let mut indexes = vec![None; limits_of_api];
    for (index, compiled) in limits.iter().enumerate() {
        indexes[compiled.index] = Some(index as u16);
    }
    indexes.into()
}

fn deciding<'a>(limits: &[&'a ApiLimit]) -> impl Iterator<Item = &'a Limit> {
    limits.iter().filter(|compiled| compiled.decides()).map(|compiled| &compiled.limit)
}

/// The status of a denial without a decision: the one that all limits agree on, or else 429.
fn denial_status(limits: &[&ApiLimit]) -> u16 {
    let mut statuses = deciding(limits).map(|limit| limit.status);
    // Without a decision there is no body that says what is wrong, so 200 would mislead.
    let status = statuses.next().filter(|first| *first != 200);
    let status = status.filter(|first| statuses.all(|other| other == *first));
    status.unwrap_or(429)
}

/// The names and values of the headers that are the same in every denial.
fn denial_headers(reply: &ReplyTemplates) -> Box<[(Box<str>, Box<str>)]> {
    let constant = |header: &ReplyHeader| {
        let value = header.constant_on_denial()?;
        Some((header.name.clone(), Box::from(value)))
    };
    reply.headers.iter().filter_map(constant).collect()
}

/// The shortcut for a class whose checks need nothing but one limit.
fn single_limit(handle: &Handle) -> Option<SingleLimit> {
    // A check on a single limit keeps only one value, and logging would need the others.
    let is_plain = handle.class.is_some()
        && handle.router.is_none()
        && handle.rule_matchers.is_empty()
        && handle.logged.is_empty()
        && !handle.notifies
        && handle.declared.is_empty()
        && !handle.has_chains;
    if !is_plain {
        return None;
    }
    SingleLimit::of(&handle.limits)
        .filter(|single| handle.account.as_ref().is_none_or(|slots| slots.account != single.slot))
}

/// Attributes that select the limit, its quota or its window.
fn selecting(limit: &Limit) -> Vec<u16> {
    let mut found: Vec<u16> = limit.quotas.attributes().chain(limit.cost_attributes()).collect();
    found.extend(limit.matchers().flat_map(Matcher::attributes));
    if let Some(calendar) = &limit.calendar {
        found.extend(calendar.zone.slot().into_iter().chain(calendar.anchor.slot()));
    }
    found
}

fn reads_tier(limit: &Limit) -> bool {
    limit.quotas.reads_tier()
        || limit.cost_reads_tier()
        || limit.matchers().any(Matcher::reads_tier)
}

fn needs_tier(limit: &Limit) -> bool {
    limit.quotas.needs_tier() || limit.costs.needs_tier()
}

fn with_slots(limit: &Limit, slot_of: impl Fn(u16) -> Option<u16> + Copy) -> Limit {
    let mut moved = limit.clone();
    for part in &mut moved.per {
        part.move_slot(slot_of);
    }
    moved.quotas.move_slots(slot_of);
    if let Some(scale) = &mut moved.scale {
        scale.slot = slot_of(scale.slot).unwrap_or(u16::MAX);
    }
    moved.costs.move_slots(slot_of);
    for part in &mut moved.parts {
        part.weights.move_slots(slot_of);
    }
    if let Some(blocks) = &mut moved.blocks {
        blocks.move_slots(slot_of);
    }
    let matchers = moved.on.iter_mut().chain([&mut moved.except]).chain(&mut moved.reports);
    for matcher in matchers.chain(&mut moved.clears) {
        matcher.move_slots(slot_of);
    }
    moved.tier_slot = slot_of(limit.tier_slot).unwrap_or_default();
    if let Some(calendar) = &mut moved.calendar {
        calendar.move_slots(slot_of);
    }
    moved
}

/// Removes conditions that are known to hold, or not to hold, for all requests of the handle.
fn drop_known_conditions(limit: &mut Limit, known: &BitSet) {
    if limit.on.as_ref().is_some_and(|on| on.sets.intersects(known.bits())) {
        limit.on = None;
    }
    if !limit.except.sets.intersects(known.bits()) && limit.except.conditions.is_empty() {
        limit.except = Matcher::default();
    }
}

/// The meters that these limits charge: first `requests`, then the others by name.
fn meters(limits: &[&ApiLimit]) -> Vec<Box<str>> {
    let mut meters: Vec<&str> = limits.iter().map(|compiled| compiled.meter.as_str()).collect();
    meters.extend(limits.iter().flat_map(|known| &known.limit.parts).map(|part| &*part.name));
    meters.cold_sort_by_key(|meter| (*meter != REQUESTS, *meter));
    meters.dedup();
    meters.into_iter().map(Box::from).collect()
}

fn layout(handle: &Handle) -> u64 {
    let mut hash = Fingerprint::new();
    hash.part(handle.api.as_bytes()).part(handle.class.as_deref().unwrap_or("").as_bytes());
    hash.part(&[u8::from(handle.class.is_some()), u8::from(handle.counts_reports())]);
    hash.part(&(handle.slots.len() as u64).to_le_bytes());
    for slot in &handle.slots {
        hash.part(slot.name.as_bytes()).part(slot.slot_use.name().as_bytes());
        hash.part(&[u8::from(slot.need == Need::Required)]);
    }
    // Requests that wait were read by these declarations.
    for attribute in handle.declared.iter().flatten() {
        hash.part(attribute.to_string().as_bytes());
    }
    hash.part(&(handle.meters.len() as u64).to_le_bytes());
    for meter in &handle.meters {
        hash.part(meter.as_bytes());
    }
    hash.part(&(handle.limits.len() as u64).to_le_bytes());
    for limit in &handle.limits {
        let kind: Kind = limit.kind();
        hash.part(limit.name.as_bytes()).part(limit.window.as_bytes());
        hash.part(kind.name().as_bytes()).part(limit.mode.name().as_bytes());
    }
    for rule in &*handle.rules {
        hash.part(rule.code.as_bytes()).part(&rule.status.to_le_bytes());
    }
    for name in handle.reply.header_names() {
        hash.part(name.as_bytes());
    }
    hash.finish()
}
