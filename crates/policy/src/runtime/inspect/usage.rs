//! Finds the counters of a customer, for usage queries.
//!
//! Counter keys are hashes, so the table cannot be searched by customer. A query is instead a
//! partial request, which typically has the customer's attributes but no route. This module
//! enumerates the counters that such requests could be charged on, and returns a charge that reads
//! each one. The policy lists all routes and classes, so keys that contain them can be enumerated.
//! If a key contains the method, the path or a path segment, the query must supply it.
//!
//! This module also captures the [`Subject`] of a counter, and finds the counters of known
//! subjects.

mod unknown;

use std::collections::{BTreeMap, BTreeSet};

use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::key::{Key, ValuesHash};
use tollkeeper_engine::quota::{Kind, Quota};

use crate::maxima::OVERRIDE_COUNTERS_MAX;
use crate::path::normalize;
use crate::runtime::attributes::address::TEXT_BYTES;
use crate::runtime::attributes::request::{BadSlot, Facts, METHOD_SLOT, PATH_SLOT, Request};
use crate::runtime::collections::bit_set::{BitSet, has_bit, set_bit_if_in_range};
use crate::runtime::collections::bytes::lossy_text;
use crate::runtime::handle::Handle;
use crate::runtime::handle::routing::Routing;
use crate::runtime::handle::slots::{SlotUse, Slots};
use crate::runtime::limit::Limit;
use crate::runtime::limit::charge::{ChargeError, Context, RequestCache};
use crate::runtime::limit::entries::Entries;
use crate::runtime::limit::key::{KeyPart, write_endpoint};
use crate::runtime::limit::key_scheme::KeyScheme;
use crate::runtime::limit::overrides::Override;
use crate::runtime::limit::scratch::Scratch;
use crate::runtime::matching::router::RouteSetId;
use crate::runtime::matching::scope::Scope;
use crate::runtime::resolving::partial_request::{PartialRequest, Truth, UnknownPart};
use crate::text::keywords::Mode;

use super::subject::Subject;

pub use unknown::UnknownCounter;

/// The label of the counter for requests that are in none of the key's route sets.
const NO_ROUTE: &str = "*";

const OTHER_ROUTES: &str = "applies to other methods and paths";

/// One counter of a customer, or a limit whose counter could not be found.
#[derive(Clone, Debug)]
pub struct CounterUsage {
    /// The limit's index in the handle.
    pub limit: u16,
    /// The route, class or table entry that distinguishes this counter from the customer's others
    /// on the limit. `None` if there is only one.
    pub label: Option<String>,
    /// The name and value of each key part, with `?` for an unknown value.
    pub key: Vec<(String, String)>,
    /// A charge of cost 0 that reads the counter.
    pub charge: Result<Charge, UnknownCounter>,
    pub active_override: Option<Override>,
    /// Whether the quota is `block`, so that no fallback pays.
    pub is_blocked: bool,
}

#[derive(Clone, Debug)]
pub struct Usage {
    pub tier: Option<String>,
    /// `None` unless the API maps identities to accounts.
    pub account: Option<String>,
    /// Ordered by limit.
    pub counters: Vec<CounterUsage>,
}

/// The normalized method and path of a query. Either is empty if the query omits it.
struct GivenRoute<'a> {
    method: &'a [u8],
    path: &'a [u8],
    /// Empty unless both the method and the path are known.
    endpoint: Vec<u8>,
    /// The route sets that such a request can be in. There are several entries if the method is
    /// unknown and affects the match.
    matched: Vec<Vec<u64>>,
}

impl Handle {
    /// Returns the counters of the customer whom `request` partially describes. The method and path
    /// are optional. Call this on the API's own handle.
    pub fn usage(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Usage {
        self.slots
            .with_attributes(request, |request| self.usage_by_values(request, context, scratch))
    }

    /// Returns the customer's readable counters on all routes, without those that several customers
    /// share. The method and path are ignored, but attributes are still extracted from the query
    /// string.
    pub fn customer_usage(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Vec<CounterUsage> {
        let usage = self.slots.with_attributes(request, |request| {
            let mut values = request.values.to_vec();
            for (value, slot) in values.iter_mut().zip(&self.slots) {
                if slot.slot_use == SlotUse::Route {
                    *value = None;
                }
            }
            let request = Request { values: &values, costs: &[] };
            self.usage_by_values(&request, context, &mut Scratch::default())
        });

        let mut counters = usage.counters;
        counters.retain(|counter| {
            let keys = &self.limits[usize::from(counter.limit)].keys;
            counter.charge.is_ok() && keys.identifies_customer(counter)
        });
        counters
    }

    fn usage_by_values(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Usage {
        let costs = vec![0; self.meters.len()];
        let request = Request { values: request.values, costs: &costs };
        let customer = self.subject_facts(&request, context);
        let mut path = Vec::new();
        let given_route = self.routing.given_route(&request, &mut path);

        let mut counters: Vec<CounterUsage> = Vec::new();
        for (index, limit) in self.limits.iter().enumerate() {
            let first = counters.len();
            for values in limit.keys.expand_entries(request.values) {
                let facts = Facts { request: Request { values: &values, ..request }, ..customer };
                let mut more =
                    self.counters_of(index, limit, &facts, &given_route, context, scratch);
                if values != request.values {
                    for counter in &mut more {
                        limit.keys.append_entry_labels(counter);
                    }
                    // An entry that exists only in another tier's table resolves to one of the
                    // customer's own counters, which must not be listed twice.
                    more.retain(|new| counters[first..].iter().all(|old| old.key != new.key));
                }
                counters.extend(more);
                if counters.len() >= OVERRIDE_COUNTERS_MAX {
                    break;
                }
            }
            counters.truncate(OVERRIDE_COUNTERS_MAX);
        }

        Usage {
            tier: customer.tier_name.map(lossy_text),
            account: customer.account.map(lossy_text),
            counters,
        }
    }

    /// Returns the customer's counters on one limit.
    fn counters_of(
        &self,
        index: usize,
        limit: &Limit,
        customer: &Facts<'_>,
        given_route: &GivenRoute<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<CounterUsage> {
        if let Some(BadSlot { slot, problem }) = self.indeterminate_slot_for(limit, customer)
            && limit.mode_for(customer, context) != Mode::Off
        {
            let unknown = UnknownCounter::from_reason(self.describe_problem(slot, problem));
            return vec![limit.keys.unknown_counter(index, None, customer, unknown)];
        }

        let set_words = self.routing.router.as_ref().map_or(0, |router| router.words());
        if !limit.scope.may_apply_to(self, customer, set_words) {
            return Vec::new();
        }

        let GivenRoute { method, path, endpoint, matched } = given_route;
        let on_given_route =
            matched.iter().map(|matched| Facts { matched, method, path, endpoint, ..*customer });
        let on_given_route: Vec<Facts<'_>> =
            on_given_route.filter(|facts| limit.scope.includes(facts)).collect();

        let mut search = CounterSearch {
            handle: self,
            index,
            limit,
            customer,
            given_route,
            context,
            scratch,
            counters: Vec::new(),
            has_other_routes: false,
        };
        if limit.keys.parts.iter().any(KeyPart::reads_method_or_path) {
            let missing_parts = limit.keys.missing_route_parts(given_route);
            if !missing_parts.is_empty() {
                let unknown = self.slots.missing_route(limit, customer, missing_parts);
                let known = Facts { method: given_route.method, ..*customer };
                return vec![limit.keys.unknown_counter(index, None, &known, unknown)];
            }
            if given_route.path.is_empty() {
                search.add_by_method(set_words);
            } else {
                for facts in &on_given_route {
                    search.add(facts, limit.keys.route_label(facts.matched));
                }
                search.has_other_routes = on_given_route.is_empty();
            }
        } else {
            search.add_by_route_set(&on_given_route, set_words);
        }

        let mut counters = search.counters;
        if search.has_other_routes && counters.is_empty() {
            counters.push(limit.keys.unknown_counter(
                index,
                None,
                customer,
                UnknownCounter::from_reason(OTHER_ROUTES),
            ));
        }
        counters
    }

    /// Captures the subject of `charge`, which was resolved from `request`.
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
            // An override's quota is not captured, because the override may expire before the
            // subject is read.
            let overridden = context
                .overrides
                .and_then(|all| limit.find_override(all, charge.key, &facts, context.now));
            let is_overridden = overridden.is_some_and(|found| found.quota.is_some());
            subject.quota = (!is_overridden).then(|| charge.quota.to_words());
        }

        let mut at = 0;
        for part in &limit.keys.parts {
            let slot = part.slot().filter(|slot| self.slots.logged.contains(slot));
            let value = match part.entries() {
                Some(entries) if self.slots.shows_entry(limit, entries) => entries.name_for(&facts),
                _ => slot.and_then(|slot| facts.value(slot)).unwrap_or_default(),
            };
            let mut text = [0; TEXT_BYTES];
            at = subject.put_value(at, part.canonical_value(value, &mut text));
        }
        subject
    }

    /// Returns the customer's subject hashes: one for each `per` that needs only the request's
    /// attributes.
    pub fn hashes_of(&self, request: &Request<'_>, context: &Context<'_>) -> BTreeSet<u64> {
        self.slots.with_attributes(request, |request| self.hashes_by_values(request, context))
    }

    /// Returns the keys that the customer can have in each series of totals.
    ///
    /// A key also belongs to the customer if it has all attributes of one of `names`. If those
    /// cover only part of a limit's `per`, any number of keys can match, and that series is
    /// omitted.
    pub fn keys_of(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        names: &[Vec<(String, String)>],
    ) -> BTreeMap<SeriesId, Vec<Key>> {
        self.slots.with_attributes(request, |request| {
            let facts = self.subject_facts(request, context);
            let hash_at = |limit: &Limit| {
                Some(limit.keys.space.values_hash(limit.keys.key_for(&facts)?).to_words())
            };
            let hashes: BTreeSet<_> = self.limits.iter().filter_map(hash_at).collect();

            let mut keys = BTreeMap::new();
            for limit in self.limits.iter().filter(|limit| limit.retention.keep.is_some()) {
                if limit.keys.is_determined_by(names, &facts) {
                    let limit_keys = hashes
                        .iter()
                        .map(|hash| limit.keys.space.key(ValuesHash::from_words(*hash)));
                    keys.insert(limit.series(), limit_keys.collect());
                }
            }
            keys
        })
    }

    fn hashes_by_values(&self, request: &Request<'_>, context: &Context<'_>) -> BTreeSet<u64> {
        let facts = self.subject_facts(request, context);

        let mut hashes = BTreeSet::new();
        for limit in self.limits.iter().filter(|limit| limit.keys.needs_only_attributes(&facts)) {
            for values in limit.keys.expand_entries(request.values) {
                let facts = Facts { request: Request { values: &values, ..*request }, ..facts };
                hashes.extend(limit.keys.key_for(&facts).map(|key| limit.keys.subject_hash(key)));
            }
        }
        hashes
    }

    pub fn observed_tier(&self, seen: &[Subject]) -> Option<&str> {
        let mut subjects = seen.iter().filter(|subject| self.limit(subject.limit()).is_some());
        subjects.find_map(|subject| self.tiers().nth(subject.tier?.into()))
    }

    /// Returns the attribute values that were captured in `seen`, by slot.
    pub fn observed_values<'a>(&'a self, seen: &'a [Subject]) -> Vec<Option<&'a [u8]>> {
        let tier = self.observed_tier(seen);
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

    /// Returns the counters of a customer who is known only by a subject hash. `seen` has one
    /// subject for each limit that lists the customer as an offender.
    pub fn usage_of(&self, seen: &[Subject], context: &Context<'_>) -> Usage {
        let values = self.observed_values(seen);
        let seen =
            || seen.iter().filter_map(|subject| Some((subject, self.limit(subject.limit())?)));

        let request = Request { values: &values, costs: &[] };
        let mut usage = self.usage(&request, context, &mut Scratch::default());
        let facts = self.subject_facts(&request, context);

        for (index, limit) in (0..).zip(&self.limits) {
            let exact = seen().find(|(_, other)| other.id == limit.id);
            let similar =
                exact.or_else(|| seen().find(|(_, other)| other.keys.names == limit.keys.names));
            let Some((subject, _)) = similar.filter(|_| limit.kind() != Kind::Cap) else {
                continue;
            };

            let key = subject.key(limit);
            let active_override =
                context.overrides.and_then(|all| limit.override_for_key(all, key, context.now));
            let charge = match active_override.and_then(|found| found.mode).unwrap_or(limit.mode) {
                Mode::Off => Err(UnknownCounter::from_reason("off")),
                _ => limit.charge_for_subject(subject, &facts, context),
            };

            let key = subject.named_key(limit);
            let is_blocked = active_override.is_some_and(|found| found.blocks);
            usage.counters.retain(|found| found.limit != index);
            usage.counters.push(CounterUsage {
                limit: index,
                label: None,
                key,
                charge,
                active_override,
                is_blocked,
            });
        }

        usage.counters.sort_by_key(|found| found.limit);
        usage
    }
}

/// The state of a search for one customer's counters on one limit.
struct CounterSearch<'a> {
    handle: &'a Handle,
    index: usize,
    limit: &'a Limit,
    customer: &'a Facts<'a>,
    given_route: &'a GivenRoute<'a>,
    context: &'a Context<'a>,
    scratch: &'a mut Scratch,
    counters: Vec<CounterUsage>,
    /// Whether the limit has counters that the given route does not select.
    has_other_routes: bool,
}

impl CounterSearch<'_> {
    /// Adds the counter that a request with `facts` would be charged on, unless it is already
    /// listed.
    fn add(&mut self, facts: &Facts<'_>, label: Option<String>) {
        let Self { handle, index, limit, customer, context, .. } = *self;
        let mut cache = RequestCache::new(&mut self.scratch.calendars);
        let charge = match limit.charge(facts, context, &mut cache) {
            Ok(Some(charge)) => Ok(charge),
            Ok(None) if limit.mode_for(facts, context) == Mode::Off => {
                Err(UnknownCounter::from_reason("off"))
            }
            Ok(None) => return,
            Err(ChargeError::Value(BadSlot { slot, problem })) => Err(UnknownCounter {
                reason: handle.describe_problem(slot, problem),
                needs: handle.slots.missing_attributes(limit, facts, slot, problem),
            }),
            Err(ChargeError::CostTooLarge(_)) => {
                Err(UnknownCounter::from_reason("the cost is too high"))
            }
        };

        let key = limit.keys.named_values(facts);
        match self.counters.iter_mut().find(|known| known.label == label && known.key == key) {
            // The quota depends on the method, which is unknown.
            Some(known) if quota_of(&known.charge) != quota_of(&charge) => {
                known.charge = Err(handle.slots.missing_route(limit, customer, vec!["method"]));
            }
            Some(_) => {}
            None => {
                let active_override = limit.active_override(facts, context);
                let is_blocked =
                    charge.as_ref().is_ok_and(|charge| limit.is_blocked(charge, facts, context));
                self.counters.push(CounterUsage {
                    limit: index as u16,
                    label,
                    key,
                    charge,
                    active_override,
                    is_blocked,
                });
            }
        }
    }

    /// Adds the counters of a limit that is keyed by method, for a query without a path.
    fn add_by_method(&mut self, set_words: usize) {
        let Self { handle, index, limit, customer, given_route, .. } = *self;
        for RouteScope { sets, name: label } in limit.keys.route_scopes(set_words) {
            let method = given_route.method;
            let facts = Facts { matched: &sets, method, ..*customer };
            if limit.has_one_quota(label.as_deref(), &facts) {
                self.add(&facts, label);
            } else {
                let unknown = handle.slots.missing_route(limit, customer, vec!["path"]);
                self.counters.push(limit.keys.unknown_counter(index, label, &facts, unknown));
            }
        }
    }

    /// Adds the counters of a limit whose key does not read the method or path. `on_given_route`
    /// has the matching requests on the query's route.
    fn add_by_route_set(&mut self, on_given_route: &[Facts<'_>], set_words: usize) {
        let Self { handle, index, limit, customer, given_route, .. } = *self;
        for RouteScope { sets, name: label } in limit.keys.route_scopes(set_words) {
            let facts = Facts { matched: &sets, ..*customer };
            let in_scope = on_given_route
                .iter()
                .filter(|facts| limit.keys.route_label(facts.matched) == label);
            let before = self.counters.len();
            for facts in in_scope {
                self.add(facts, label.clone());
            }
            if self.counters.len() > before {
                continue;
            }

            if label.as_deref() == Some(NO_ROUTE) && !limit.scope.may_apply(handle, &facts) {
                continue;
            }

            if limit.has_one_quota(label.as_deref(), &facts) {
                self.add(&facts, label);
            } else if given_route.path.is_empty() {
                let missing_parts = if given_route.method.is_empty() {
                    vec!["method", "path"]
                } else {
                    vec!["path"]
                };
                let unknown = handle.slots.missing_route(limit, customer, missing_parts);
                self.counters.push(limit.keys.unknown_counter(index, label, &facts, unknown));
            } else {
                self.has_other_routes = true;
            }
        }
    }
}

impl KeyScheme {
    /// Returns whether `counter` belongs to one customer. All callers who send an empty value share
    /// a counter.
    fn identifies_customer(&self, counter: &CounterUsage) -> bool {
        let mut parts =
            self.customer_parts.iter().filter_map(|position| counter.key.get(*position));
        parts.any(|(_, value)| !value.is_empty())
    }

    fn append_entry_labels(&self, counter: &mut CounterUsage) {
        let parts =
            self.parts.iter().zip(&counter.key).filter(|(part, _)| part.entries().is_some());
        let names = parts.map(|(_, (_, name))| name.clone());
        let label: Vec<String> = counter.label.take().into_iter().chain(names).collect();
        counter.label = Some(label.join(" "));
    }

    /// Returns the route sets that have separate counters, in match order.
    fn named_sets(&self) -> &[(RouteSetId, Box<[u8]>)] {
        let sets = self.parts.iter().find_map(|part| match part {
            KeyPart::Set(sets) => Some(&**sets),
            _ => None,
        });
        sets.unwrap_or_default()
    }

    fn missing_route_parts(&self, given_route: &GivenRoute<'_>) -> Vec<&'static str> {
        let needs_method =
            self.parts.iter().any(|part| matches!(part, KeyPart::Method | KeyPart::Endpoint));
        let needs_path = self
            .parts
            .iter()
            .any(|part| matches!(part, KeyPart::Path | KeyPart::Endpoint | KeyPart::Segment(_)));

        let mut unknown = Vec::new();
        if needs_method && given_route.method.is_empty() {
            unknown.push("method");
        }
        if needs_path && given_route.path.is_empty() {
            unknown.push("path");
        }
        unknown
    }

    /// Returns a scope for each named route set, and a last one for all other requests.
    fn route_scopes(&self, set_words: usize) -> Vec<RouteScope> {
        let mut all = Vec::new();
        for (set, name) in self.named_sets() {
            let mut sets = vec![0; set_words];
            set_bit_if_in_range(*set, &mut sets);
            all.push(RouteScope { sets, name: Some(lossy_text(name)) });
        }

        let label = (!all.is_empty()).then(|| NO_ROUTE.to_owned());
        all.push(RouteScope { sets: vec![0; set_words], name: label });
        all
    }

    fn route_label(&self, matched: &[u64]) -> Option<String> {
        let sets = self.named_sets();
        let first = sets.iter().find(|(set, _)| has_bit(*set, matched));
        let label = first.map_or(NO_ROUTE.to_owned(), |(_, name)| lossy_text(name));
        (!sets.is_empty()).then_some(label)
    }

    /// Returns a counter that cannot be read, with `?` for each unknown key part.
    fn unknown_counter(
        &self,
        index: usize,
        label: Option<String>,
        facts: &Facts<'_>,
        unknown: UnknownCounter,
    ) -> CounterUsage {
        let parts = self.parts.iter().zip(&self.names);
        let shown = parts.map(|(part, name)| {
            let is_known = match part {
                KeyPart::Slot(_)
                | KeyPart::Ip(_)
                | KeyPart::Address { .. }
                | KeyPart::Tier { .. } => true,
                KeyPart::Entry(entries) => entries.names.sets().next().is_none(),
                KeyPart::Set(_) => label.is_some(),
                KeyPart::Method => !facts.method.is_empty(),
                KeyPart::Path | KeyPart::Segment(_) => !facts.path.is_empty(),
                KeyPart::Endpoint => !facts.endpoint.is_empty(),
            };
            let value = part.value(facts).ok().filter(|_| is_known).map(lossy_text);
            (name.to_string(), value.unwrap_or_else(|| "?".to_owned()))
        });

        let key = shown.collect();
        CounterUsage {
            is_blocked: false,
            limit: index as u16,
            label,
            key,
            charge: Err(unknown),
            active_override: None,
        }
    }
}

/// The requests that share one counter of a limit.
struct RouteScope {
    sets: Vec<u64>,
    /// `None` if the limit is not keyed by route set.
    name: Option<String>,
}

fn quota_of(charge: &Result<Charge, UnknownCounter>) -> Option<Quota> {
    charge.as_ref().ok().map(|charge| charge.quota)
}

impl Limit {
    /// Returns whether the quota and table entries are the same for all routes in the scope named
    /// `label`.
    fn has_one_quota(&self, label: Option<&str>, facts: &Facts<'_>) -> bool {
        let named = self.keys.named_sets();
        // The first matching set names the counter, so its requests are in no earlier set.
        let own_name = label.map(str::as_bytes);
        let earlier = named.iter().take_while(|(_, name)| Some(&**name) != own_name);
        let earlier = BitSet::new(earlier.map(|(set, _)| *set));
        let may_be_in = |set| !earlier.contains(set);

        self.capacity.quotas.are_same_for(facts, may_be_in)
            && self.keys.entries().all(|entries| entries.names.are_same_for(facts, may_be_in))
    }
}

impl Scope {
    /// Returns whether `on` matches for some path in these route sets and some values of the
    /// unspecified attributes.
    fn may_apply(&self, handle: &Handle, facts: &Facts<'_>) -> bool {
        let Some(on) = &self.on else { return true };
        if on.matches(facts) || on.reads_method_or_path() || on.reads_limits() {
            return true;
        }

        let lacks_attribute = on.attributes().any(|slot| facts.value(slot).is_none());
        let known = PartialRequest { handle, facts, unknown: UnknownPart::Unspecified };
        lacks_attribute && known.matches(on) != Truth::No
    }

    /// Returns whether the limit could apply to this customer on any route.
    fn may_apply_to(&self, handle: &Handle, facts: &Facts<'_>, set_words: usize) -> bool {
        let all = vec![u64::MAX; set_words];
        let none = vec![0; set_words];
        let any_route = Facts { matched: &all, ..*facts };
        let no_route = Facts { matched: &none, ..*facts };

        // The query may omit an attribute that the customer's requests have.
        let is_named = |slot| facts.value(slot).is_some();
        let known = PartialRequest { handle, facts: &no_route, unknown: UnknownPart::Unspecified };
        let is_excepted = self.except.matches(&no_route)
            && (self.except.attributes().all(is_named)
                || known.matches(&self.except) == Truth::Yes);
        self.may_apply(handle, &any_route) && !is_excepted
    }
}

impl Routing {
    fn given_route<'a>(&self, request: &Request<'a>, scratch: &'a mut Vec<u8>) -> GivenRoute<'a> {
        let method = self.normalize_method(request.value(METHOD_SLOT).unwrap_or_default());
        let path = match request.value(PATH_SLOT) {
            Some(path) => normalize(path, scratch),
            None => &[],
        };

        let matched = match &self.router {
            Some(router) if !path.is_empty() => router.matches_per_method(method, path),
            _ => Vec::new(),
        };

        let mut endpoint = Vec::new();
        if !method.is_empty() && !path.is_empty() {
            write_endpoint(method, path, self.endpoint_case, &mut endpoint);
        }
        GivenRoute { method, path, endpoint, matched }
    }
}

impl Limit {
    /// Returns a charge that reads the subject's counter. Uses the captured quota if the tier does
    /// not determine one.
    fn charge_for_subject(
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

        // The subject may come from another node, so its quota is validated.
        let quota = subject.quota.and_then(|(code, words)| Quota::from_words(code, words));
        let seen = quota.filter(|quota| subject.limit() == self.id && quota.kind() == self.kind());
        let key = subject.key(self);
        let overridden =
            context.overrides.and_then(|all| all.find(self.id, key, context.now)?.quota);
        let unknown = || UnknownCounter::from_reason("its quota depends on more than this key");
        let mut quota = overridden.or(seen).ok_or_else(unknown)?;

        if let Quota::Calendar(quota) | Quota::Prepaid(quota) = &mut quota
            && let Some(calendar) = &self.capacity.calendar
        {
            match (calendar.window_at(facts, context.calendar, cache.calendars), seen) {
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
    /// Returns whether a subject includes the name of its table entry.
    ///
    /// The name is not secret, but by itself it would make all customers look alike. It also must
    /// not depend on the route, which a subject does not know.
    fn shows_entry(&self, limit: &Limit, entries: &Entries) -> bool {
        let mut slots = limit.keys.parts.iter().filter_map(KeyPart::slot);
        let identifies_customer =
            self.logged.contains(&entries.slot) || slots.all(|slot| self.logged.contains(&slot));
        identifies_customer && entries.names.sets().next().is_none()
    }
}

#[cfg(test)]
mod tests;
