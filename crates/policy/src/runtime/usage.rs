//! Finds the counters of one customer, so that an operator can see what was used.
//!
//! The table knows keys only as hashes, so the keys are built from what the caller knows. Routes
//! and classes in a key are no problem: the policy lists them, and there is one row for each. Where
//! the key contains the method, the path or a segment of it, the caller must name them.

use tollkeeper_engine::charge::Charge;

use crate::maxima::OVERRIDE_COUNTERS_MAX;
use crate::path::normalize;
use crate::text::words::Mode;

use super::bytes::lossy_text;
use super::charge::{ChargeError, Context, RequestCache};
use super::handle::{Handle, SlotUse};
use super::key::{KeyPart, write_endpoint};
use super::limit::Limit;
use super::matcher::Matcher;
use super::overrides::Override;
use super::partly_known::{PartlyKnown, Unknown};
use super::request::{Facts, Request, ValueProblem};
use super::resolve::Scratch;
use super::router::{BitSet, RouteSetId, Router};

/// One counter of a customer, or a limit whose counter could not be found.
#[derive(Clone, Debug)]
pub struct CounterUsage {
    /// Index in [`Handle::limits`].
    pub limit: u16,
    /// The route, class or entry of a table of this counter, if the limit has one for each.
    pub place: Option<String>,
    /// The names in `per`, each with its value, or `?` if that is unknown.
    pub key: Vec<(String, String)>,
    /// The charge that finds the counter, with a cost of 0. Otherwise why there is none.
    pub charge: Result<Charge, UnknownCounter>,
    /// The override for this key.
    pub overridden: Option<Override>,
    /// Whether its quota is the word `block`, so that no fallback pays.
    pub is_blocked: bool,
}

/// Why a counter could not be found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownCounter {
    /// In words.
    pub why: String,
    /// What the caller must add to find it: attributes, `method`, `path`.
    pub needs: Vec<String>,
}

impl UnknownCounter {
    pub(super) fn because(why: impl Into<String>) -> Self {
        Self { why: why.into(), needs: Vec::new() }
    }
}

/// The counters of one customer.
#[derive(Clone, Debug)]
pub struct Usage {
    /// Name of the customer's tier, if one was found.
    pub tier: Option<String>,
    /// The account, if the API maps identities to accounts.
    pub account: Option<String>,
    /// Ordered by limit. A limit whose counter could not be found has one entry, too.
    pub uses: Vec<CounterUsage>,
}

/// What the caller says about the route of the requests.
struct Routed<'a> {
    /// Empty if unknown.
    method: &'a [u8],
    /// In normal form. Empty if unknown.
    path: &'a [u8],
    /// Empty if method or path are unknown.
    endpoint: Vec<u8>,
    /// The route sets that such requests can be in. There are several entries if the method is
    /// unknown and makes a difference.
    matched: Vec<Vec<u64>>,
}

impl Handle {
    /// Finds the counters of the customer with these attributes. It is called on an API's own
    /// handle. The request may lack both method and path.
    pub fn usage(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Usage {
        self.with_attributes(request, |request| self.usage_by_values(request, context, scratch))
    }

    /// Those of the counters that no other customer shares, on all routes. Of the request's method
    /// and path only the query counts.
    pub fn own_usage(&self, request: &Request<'_>, context: &Context<'_>) -> Vec<CounterUsage> {
        let usage = self.with_attributes(request, |request| {
            let mut values = request.values.to_vec();
            for (value, slot) in values.iter_mut().zip(&self.slots) {
                if slot.slot_use == SlotUse::Route {
                    *value = None;
                }
            }
            let request = Request { values: &values, costs: &[] };
            self.usage_by_values(&request, context, &mut Scratch::default())
        });

        // Everybody who sends an empty value has the same counter.
        let is_own = |counter: &CounterUsage| {
            let positions = &self.limits[usize::from(counter.limit)].customer_parts;
            let mut parts = positions.iter().filter_map(|position| counter.key.get(*position));
            counter.charge.is_ok() && parts.any(|(_, value)| !value.is_empty())
        };
        usage.uses.into_iter().filter(is_own).collect()
    }

    fn usage_by_values(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Usage {
        let costs = vec![0; self.meters.len()];
        let request = Request { values: request.values, costs: &costs };
        let subject = self.subject_facts(&request, context);
        let mut path = Vec::new();
        let routed = self.routed(&request, &mut path);
        let mut uses: Vec<CounterUsage> = Vec::new();
        for (index, limit) in self.limits.iter().enumerate() {
            let first = uses.len();
            for values in limit.for_each_entry(request.values) {
                let facts = Facts { request: Request { values: &values, ..request }, ..subject };
                let mut more = self.counters_of(index, limit, &facts, &routed, context, scratch);
                if values != request.values {
                    for counter in &mut more {
                        limit.name_entries(counter);
                    }
                    // The entries of another tier fall to those of the customer's.
                    more.retain(|new| uses[first..].iter().all(|old| old.key != new.key));
                }
                uses.extend(more);
                if uses.len() >= OVERRIDE_COUNTERS_MAX {
                    break;
                }
            }
            uses.truncate(OVERRIDE_COUNTERS_MAX);
        }
        Usage {
            tier: subject.tier_name.map(lossy_text),
            account: subject.account.map(lossy_text),
            uses,
        }
    }

    /// Finds the route sets, as far as method and path are known.
    fn routed<'a>(&self, request: &Request<'a>, scratch: &'a mut Vec<u8>) -> Routed<'a> {
        let method = self.normal_method(request.value(0).unwrap_or_default());
        let path = match request.value(1) {
            Some(path) => normalize(path, scratch),
            None => &[],
        };
        let matched = match &self.router {
            Some(router) if !path.is_empty() => router.matches_of(method, path),
            _ => Vec::new(),
        };
        let mut endpoint = Vec::new();
        if !method.is_empty() && !path.is_empty() {
            write_endpoint(method, path, self.endpoint_case, &mut endpoint);
        }
        Routed { method, path, endpoint, matched }
    }

    /// The counters of one limit.
    ///
    /// If the key contains the method, the path or a segment, the caller must have named them.
    /// Otherwise there is one counter for each class or route in the key. Its quota may still
    /// depend on method and path.
    fn counters_of(
        &self,
        index: usize,
        limit: &Limit,
        subject: &Facts<'_>,
        routed: &Routed<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<CounterUsage> {
        if let Some((slot, found)) = self.unclear_for(limit, subject)
            && limit.mode_for(subject, context) != Mode::Off
        {
            let unknown = UnknownCounter::because(self.describe_problem(slot, found));
            return vec![limit.unknown(index, None, subject, unknown)];
        }
        let words = self.router.as_ref().map_or(0, |router| router.words());
        if !limit.may_apply_to(self, subject, words) {
            return Vec::new();
        }

        // Requests with the method and path that the caller named.
        let exact: Vec<Facts<'_>> = routed
            .matched
            .iter()
            .map(|matched| {
                let Routed { method, path, endpoint, .. } = routed;
                Facts { matched, method, path, endpoint, ..*subject }
            })
            .filter(|facts| limit.applies(facts))
            .collect();

        let mut search = CounterSearch {
            handle: self,
            index,
            limit,
            subject,
            routed,
            context,
            scratch,
            uses: Vec::new(),
            has_other_routes: false,
        };
        if limit.per.iter().any(KeyPart::reads_path) {
            let unknown_parts = limit.unknown_parts(routed);
            if !unknown_parts.is_empty() {
                let unknown = self.missing_route(limit, subject, unknown_parts);
                let known = Facts { method: routed.method, ..*subject };
                return vec![limit.unknown(index, None, &known, unknown)];
            }
            if routed.path.is_empty() {
                search.add_by_method(words);
            } else {
                for facts in &exact {
                    search.add(facts, limit.key_set_of(facts.matched));
                }
                search.has_other_routes = exact.is_empty();
            }
        } else {
            search.add_by_route_set(&exact, words);
        }

        let mut uses = search.uses;
        if search.has_other_routes && uses.is_empty() {
            uses.push(limit.unknown(index, None, subject, UnknownCounter::because(OTHER_ROUTES)));
        }
        uses
    }

    /// Says that a counter depends on these parts of the route, and lists them with all missing
    /// attributes.
    fn missing_route(
        &self,
        limit: &Limit,
        subject: &Facts<'_>,
        unknown_parts: Vec<&'static str>,
    ) -> UnknownCounter {
        let mut needs: Vec<String> = unknown_parts.iter().map(|name| (*name).to_owned()).collect();
        needs.extend(limit.per.iter().filter_map(|part| self.missing_attribute(part, subject)));
        let values: Vec<String> = needs.iter().map(|name| format!("{name}=…")).collect();
        let why = format!("depends on {}: add {}", unknown_parts.join(" and "), values.join(" "));
        UnknownCounter { why, needs }
    }

    /// The attribute that a part of a key needs, if the request lacks it.
    fn missing_attribute(&self, part: &KeyPart, facts: &Facts<'_>) -> Option<String> {
        let slot = part.slot()?;
        let is_there = match part {
            KeyPart::Tier { .. } => facts.tier_name.is_some() || facts.names_tier,
            _ => facts.value(slot).is_some(),
        };
        let name = self.slots.get(usize::from(slot)).map(|slot| slot.name.to_string());
        name.filter(|_| !is_there)
    }

    /// All attributes that a limit needs and the request lacks.
    fn missing_attributes(
        &self,
        limit: &Limit,
        facts: &Facts<'_>,
        slot: u16,
        found: ValueProblem,
    ) -> Vec<String> {
        if found != ValueProblem::Missing {
            return Vec::new();
        }
        let parts = limit.per.iter().filter_map(|part| self.missing_attribute(part, facts));
        let mut needs: Vec<String> = parts.collect();
        if let Some(slot) = self.slots.get(usize::from(slot))
            && !needs.contains(&slot.name.to_string())
        {
            needs.push(slot.name.to_string());
        }
        needs
    }
}

/// Stands for the route in the key of a request that matches none of a limit's routes.
const NO_ROUTE: &str = "*";

/// Why a limit has no counter for the route that the caller named.
const OTHER_ROUTES: &str = "is for other methods and paths";

/// Collects the counters that one customer has in one limit.
///
/// The scope of a counter is the route or class that tells it from the customer's other counters.
struct CounterSearch<'a> {
    handle: &'a Handle,
    /// The index of `limit` in [`Handle::limits`].
    index: usize,
    limit: &'a Limit,
    subject: &'a Facts<'a>,
    routed: &'a Routed<'a>,
    context: &'a Context<'a>,
    scratch: &'a mut Scratch,
    uses: Vec<CounterUsage>,
    /// Whether counters were left out because they are not for the route that the caller named.
    has_other_routes: bool,
}

impl CounterSearch<'_> {
    /// Adds the counter of a request with these facts, unless it is listed already.
    fn add(&mut self, facts: &Facts<'_>, scope: Option<String>) {
        let Self { handle, index, limit, subject, context, .. } = *self;
        let charge =
            match limit.charge(facts, context, &mut RequestCache::new(&mut self.scratch.calendars))
            {
                Ok(Some(charge)) => Ok(charge),
                Ok(None) if limit.mode_for(facts, context) == Mode::Off => {
                    Err(UnknownCounter::because("off"))
                }
                Ok(None) => return,
                Err(ChargeError::Value((slot, found))) => Err(UnknownCounter {
                    why: handle.describe_problem(slot, found),
                    needs: handle.missing_attributes(limit, facts, slot, found),
                }),
                Err(ChargeError::Cost(_)) => Err(UnknownCounter::because("the cost is too high")),
            };

        let key = limit.key_parts(facts);
        let quota = |charge: &Result<Charge, UnknownCounter>| {
            charge.as_ref().ok().map(|charge| charge.quota)
        };
        match self.uses.iter_mut().find(|known| known.place == scope && known.key == key) {
            // The method is unknown, and the quota depends on it.
            Some(known) if quota(&known.charge) != quota(&charge) => {
                known.charge = Err(handle.missing_route(limit, subject, vec!["method"]));
            }
            Some(_) => {}
            None => {
                let overridden = limit.overridden(facts, context);
                let is_blocked =
                    charge.as_ref().is_ok_and(|charge| limit.is_blocked(charge, facts, context));
                self.uses.push(CounterUsage {
                    limit: index as u16,
                    place: scope,
                    key,
                    charge,
                    overridden,
                    is_blocked,
                });
            }
        }
    }

    /// Adds the counters of a limit whose key has the method, but not the path.
    fn add_by_method(&mut self, words: usize) {
        let Self { handle, index, limit, subject, routed, .. } = *self;
        for (sets, scope) in limit.key_sets(words) {
            let method = routed.method;
            let facts = Facts { matched: &sets, method, ..*subject };
            if limit.has_one_quota(scope.as_deref(), &facts) {
                self.add(&facts, scope);
            } else {
                let unknown = handle.missing_route(limit, subject, vec!["path"]);
                self.uses.push(limit.unknown(index, scope, &facts, unknown));
            }
        }
    }

    /// Adds the counters of a limit whose key has neither method nor path. `exact` are the requests
    /// with the route that the caller named.
    fn add_by_route_set(&mut self, exact: &[Facts<'_>], words: usize) {
        let Self { handle, index, limit, subject, routed, .. } = *self;
        for (sets, scope) in limit.key_sets(words) {
            let facts = Facts { matched: &sets, ..*subject };
            let in_scope = exact.iter().filter(|facts| limit.key_set_of(facts.matched) == scope);
            let before = self.uses.len();
            for facts in in_scope {
                self.add(facts, scope.clone());
            }
            if self.uses.len() > before {
                continue;
            }
            if scope.as_deref() == Some(NO_ROUTE) && !limit.may_apply(handle, &facts) {
                continue;
            }
            if limit.has_one_quota(scope.as_deref(), &facts) {
                self.add(&facts, scope);
            } else if routed.path.is_empty() {
                let unknown_parts =
                    if routed.method.is_empty() { vec!["method", "path"] } else { vec!["path"] };
                let unknown = handle.missing_route(limit, subject, unknown_parts);
                self.uses.push(limit.unknown(index, scope, &facts, unknown));
            } else {
                self.has_other_routes = true;
            }
        }
    }
}

impl Limit {
    /// Adds to the scope of a counter the entries of tables that tell it from others.
    fn name_entries(&self, counter: &mut CounterUsage) {
        let parts = self.per.iter().zip(&counter.key).filter(|(part, _)| part.entries().is_some());
        let names = parts.map(|(_, (_, name))| name.clone());
        let scope: Vec<String> = counter.place.take().into_iter().chain(names).collect();
        counter.place = Some(scope.join(" "));
    }

    /// The classes or routes that tell the limit's counters apart, with their names.
    fn named_sets(&self) -> &[(RouteSetId, Box<[u8]>)] {
        let sets = self.per.iter().find_map(|part| match part {
            KeyPart::Set(sets) => Some(&**sets),
            _ => None,
        });
        sets.unwrap_or_default()
    }

    /// Whether the quota is the same for all requests of one class or route, whichever other route
    /// sets they are in.
    fn has_one_quota(&self, scope: Option<&str>, facts: &Facts<'_>) -> bool {
        let named = self.named_sets();
        // The first set that a request is in names its counter, so it is in none of the earlier
        // ones.
        let is_scope = |(_, name): &(RouteSetId, Box<[u8]>)| {
            scope.is_some_and(|scope| **name == *scope.as_bytes())
        };
        let earlier = named.iter().take_while(|set| !is_scope(set)).map(|(set, _)| *set);
        let earlier = BitSet::new(earlier);
        self.quotas.are_same_for(facts, |set| !earlier.has(set))
            && self
                .entries()
                .all(|entries| entries.names.are_same_for(facts, |set| !earlier.has(set)))
    }

    /// The parts of the route that the key needs and the caller has not named.
    fn unknown_parts(&self, routed: &Routed<'_>) -> Vec<&'static str> {
        let has = |is: fn(&KeyPart) -> bool| self.per.iter().any(is);
        let method = has(|part| matches!(part, KeyPart::Method | KeyPart::Endpoint))
            && routed.method.is_empty();
        let path =
            has(|part| matches!(part, KeyPart::Path | KeyPart::Endpoint | KeyPart::Segment(_)))
                && routed.path.is_empty();
        method.then_some("method").into_iter().chain(path.then_some("path")).collect()
    }

    /// The classes or routes that tell the counters apart, each as bits of one route set, and one
    /// entry for requests in none of them. If nothing tells counters apart, there is one entry
    /// without a name.
    fn key_sets(&self, words: usize) -> Vec<(Vec<u64>, Option<String>)> {
        let sets = self.named_sets();
        if sets.is_empty() {
            return vec![(vec![0; words], None)];
        }
        let scope = |(set, name): &(RouteSetId, Box<[u8]>)| {
            let mut bits = vec![0; words];
            if let Some(word) = bits.get_mut(usize::from(*set / 64)) {
                *word |= 1 << (*set % 64);
            }
            (bits, Some(lossy_text(name)))
        };
        let none = (vec![0; words], Some(NO_ROUTE.to_owned()));
        sets.iter().map(scope).chain([none]).collect()
    }

    /// The name for requests in these route sets.
    fn key_set_of(&self, matched: &[u64]) -> Option<String> {
        let sets = self.named_sets();
        let first = sets.iter().find(|(set, _)| Router::is_in(*set, matched));
        let scope = first.map_or(NO_ROUTE.to_owned(), |(_, name)| lossy_text(name));
        Some(scope).filter(|_| !sets.is_empty())
    }

    /// Whether the limit is for some path in these route sets, with some values of unnamed attributes.
    fn may_apply(&self, handle: &Handle, facts: &Facts<'_>) -> bool {
        let depends_on_more = |on: &Matcher| on.reads_path() || on.reads_limits();
        let needs_attribute = |on: &Matcher| {
            on.attributes().any(|slot| facts.value(slot).is_none())
                && PartlyKnown { handle, facts, unknown: Unknown::Unnamed }.holds(on) != Some(false)
        };
        self.on
            .as_ref()
            .is_none_or(|on| on.holds(facts) || depends_on_more(on) || needs_attribute(on))
    }

    /// Whether the limit is for any request of the customer at all.
    fn may_apply_to(&self, handle: &Handle, facts: &Facts<'_>, words: usize) -> bool {
        let all = vec![u64::MAX; words];
        let none = vec![0; words];
        let anywhere = Facts { matched: &all, ..*facts };
        let nowhere = Facts { matched: &none, ..*facts };
        // The operator may not have named an attribute that the customer's requests have.
        let absent = |slot| facts.value(slot).is_none();
        let known = PartlyKnown { handle, facts: &nowhere, unknown: Unknown::Unnamed };
        let is_excepted = self.except.holds(&nowhere)
            && (!self.except.attributes().any(absent) || known.holds(&self.except) == Some(true));
        self.may_apply(handle, &anywhere) && !is_excepted
    }

    /// An entry for a limit whose counter could not be found.
    fn unknown(
        &self,
        index: usize,
        scope: Option<String>,
        facts: &Facts<'_>,
        unknown: UnknownCounter,
    ) -> CounterUsage {
        let parts = self.per.iter().zip(&self.per_names);
        let shown = parts.map(|(part, name)| {
            let is_known = match part {
                KeyPart::Slot(_)
                | KeyPart::Ip(_)
                | KeyPart::Address { .. }
                | KeyPart::Tier { .. } => true,
                KeyPart::Entry(entries) => entries.names.sets().next().is_none(),
                KeyPart::Set(_) => scope.is_some(),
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
            place: scope,
            key,
            charge: Err(unknown),
            overridden: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    use crate::testing::{EXAMPLES, Policy, Source, compile};

    const SHOP: Source<'static> = Source {
        name: "shop",
        text: "schema = 1
[api.shop]
class.orders = ['POST /orders', 'GET /orders/:id', 'POST /orders/:id/lines']
class.items = ['GET /orders/:id']
class.reads = ['GET *']
[api.shop.limit]
plain = { per = ['user'], bucket = '9/min' }
each = { per = ['user', 'route'], fixed.route = { 'POST /orders' = '5/min', 'GET *' = '7/min' } }
any = { on = ['items', 'reads'], per = ['user', 'class'], fixed.class = { reads = '8/min', '*' = '6/min' } }
item = { on = ['/orders/:id', '/lines/:id'], per = ['user', ':id'], fixed = '3/min' }
line = { on = 'POST /orders/:id/lines', per = ['route', ':id'], fixed = '4/day' }
verb = { per = ['user', 'method'], bucket = '2/min' }
mix = { per = ['user', 'method'], fixed.route = { '/a' = '4/min', '*' = '2/min' } }
spot = { except = '/health', per = ['path'], bucket = '2/min' }
held = { per = ['user'], lease = '1min', concurrent.route = { 'POST /orders' = 2, '*' = 4 } }
gone = { per = ['user', 'path'], bucket = '2/min', mode = 'off' }
spots = { on = { limit = 'spot' }, per = ['user', 'endpoint'], fixed = '6/day' }
",
    };

    fn policy() -> Policy {
        let sources = EXAMPLES.iter().copied().chain([SHOP]).collect::<Vec<_>>();
        compile(&sources)
    }

    /// One line for each row: limit, class or route, key, and then the quota or what is missing.
    fn told(said: &[(&str, &str)]) -> Vec<String> {
        let policy = policy();
        let handle = policy.handle_of("shop", None).unwrap();
        let mut values = vec![None; handle.slots().len()];
        for (name, value) in said {
            values[handle.slot(name).unwrap()] = Some(value.as_bytes());
        }
        let request = Request { values: &values, costs: &[] };
        let usage = handle.usage(&request, &Context::default(), &mut Scratch::default());
        let row = |of: CounterUsage| {
            let name = handle.limits()[usize::from(of.limit)].name.to_string();
            let key: Vec<String> =
                of.key.iter().map(|(name, value)| format!("{name}={value}")).collect();
            let what = match of.charge {
                Ok(charge) => charge.quota.limit().to_string(),
                Err(unknown) => format!("{} {:?}", unknown.why, unknown.needs),
            };
            format!("{name} {} {} {what}", of.place.as_deref().unwrap_or("-"), key.join(","))
        };
        usage.uses.into_iter().map(row).collect()
    }

    #[test]
    fn usage_asks_for_the_path_if_a_counter_depends_on_it() {
        let subject = told(&[("user", "u")]);
        assert_eq!(
            subject,
            [
                "any items user=u,class=items depends on method and path: add method=… path=… [\"method\", \"path\"]",
                "any reads user=u,class=reads 8",
                "each POST /orders user=u,route=POST /orders 5",
                "each GET * user=u,route=GET * 7",
                "gone - user=u,path=? depends on path: add path=… [\"path\"]",
                "held - user=u depends on method and path: add method=… path=… [\"method\", \"path\"]",
                "item - user=u,:id=? depends on path: add path=… [\"path\"]",
                "line - route=?,:id=? depends on path: add path=… [\"path\"]",
                "mix - user=u,method=? depends on method: add method=… [\"method\"]",
                "plain - user=u 9",
                "spot - path=? depends on path: add path=… [\"path\"]",
                "spots - user=u,endpoint=? depends on method and path: add method=… path=… [\"method\", \"path\"]",
                "verb - user=u,method=? depends on method: add method=… [\"method\"]",
            ]
        );
        let nobody = told(&[]);
        for row in [
            "plain - user=? attribute `user` is missing [\"user\"]",
            "verb - user=?,method=? depends on method: add method=… user=… [\"method\", \"user\"]",
        ] {
            assert!(nobody.contains(&row.to_owned()), "{nobody:#?}");
        }
        let at = told(&[("user", "u"), ("method", "HEAD"), ("path", "//orders/7?x=1")]);
        for row in [
            "any items user=u,class=items 8",
            "each GET * user=u,route=GET * 7",
            "gone - user=u,path=/orders/7 off []",
            "held - user=u 4",
            "item - user=u,:id=7 3",
            "line - route=?,:id=? is for other methods and paths []",
            "spot - path=/orders/7 2",
            "spots - user=u,endpoint=GET /orders/:id 6",
            "verb - user=u,method=GET 2",
        ] {
            assert!(at.contains(&row.to_owned()), "{row} is not in {at:#?}");
        }
        let verb = told(&[("user", "u"), ("method", "PUT")]);
        assert!(verb.contains(&"verb - user=u,method=PUT 2".to_owned()), "{verb:#?}");
        let ask = "mix - user=u,method=PUT depends on path: add path=… [\"path\"]";
        assert!(verb.contains(&ask.to_owned()), "{verb:#?}");
        let held = told(&[("user", "u"), ("path", "/orders")]);
        let ask = "held - user=u depends on method: add method=… [\"method\"]";
        assert!(held.contains(&ask.to_owned()), "{held:#?}");
        // The path is enough where the method makes no difference.
        let lines = told(&[("user", "u"), ("path", "/orders/7/lines")]);
        let line = "line POST /orders/:id/lines route=POST /orders/:id/lines,:id=7 4";
        assert!(lines.contains(&line.to_owned()), "{lines:#?}");
        let health = told(&[("path", "/health")]);
        assert!(health.contains(&"spot - path=? is for other methods and paths []".to_owned()));
    }

    /// Once, the time for this grew with the cube of the number of routes: 1,000 took ten seconds.
    #[test]
    fn usage_of_a_thousand_routes_is_found_quickly() {
        let routes = (1..=1000).map(|number| format!("'/r{number}' = '{number}/min'"));
        let text = format!(
            "schema = 1\n[api.a.limit]\nl = {{ per = ['user', 'route'], fixed.route = {{ {} }} }}\n",
            routes.collect::<Vec<_>>().join(", ")
        );
        let policy = compile(&[Source { name: "p", text: &text }]);
        let handle = policy.handle_of("a", None).unwrap();
        let request = Request { values: &[None, None, Some(b"u")], costs: &[] };
        let usage = handle.usage(&request, &Context::default(), &mut Scratch::default());
        let quotas = usage.uses.iter().map(|of| of.charge.as_ref().unwrap().quota.limit());
        assert!(quotas.eq(1..=1000_u64));
    }

    /// Every counter that a request is charged on is found, with its quota, if method and path are
    /// known. Otherwise it is found, or the entry says what is missing.
    #[test]
    fn usage_finds_every_counter_that_a_request_is_charged_on() {
        const PATHS: [(&str, &str, &str); 14] = [
            ("media", "POST", "/v1/images/7/cancel"),
            ("media", "POST", "/v1/files"),
            ("chat", "GET", "/mave/chat"),
            ("generate", "POST", "/aud2video"),
            ("vault", "POST", "/upload/stream-batch"),
            ("studio", "POST", "/auth/login"),
            ("llm", "POST", "/v1/responses"),
            ("github", "GET", "/search/code"),
            ("shop", "POST", "/orders"),
            ("shop", "HEAD", "/orders/7"),
            ("shop", "POST", "/orders/7/lines/"),
            ("shop", "PUT", "/lines/8"),
            ("shop", "GET", "/health"),
            ("shop", "DELETE", "/else"),
        ];
        const VALUES: [&str; 9] =
            ["", "free", "pro", "premium", "enterprise", "session", "192.0.2.1", "token", "x"];
        let policy = policy();
        let value = prop::option::of(prop::sample::select(&VALUES[..]));
        proptest!(|(values in prop::collection::vec(value, 24))| {
            for (api, method, path) in PATHS {
                let handle = policy.handle_of(api, None).unwrap();
                let mut found: Vec<Option<&[u8]>> =
                    values.iter().map(|value| value.map(str::as_bytes)).collect();
                found.truncate(handle.slots().len());
                let (context, scratch) = (Context::default(), &mut Scratch::default());
                let (mut charges, mut limits) = (Vec::new(), Vec::new());
                (found[0], found[1]) = (Some(method.as_bytes()), Some(path.as_bytes()));
                let request = Request { values: &found, costs: &[] };
                let _ = handle.resolve(&request, &context, scratch, &mut charges, &mut limits);
                let exact = handle.usage(&request, &context, scratch).uses;
                let mut of_all = found.clone();
                (of_all[0], of_all[1]) = (None, None);
                let request = Request { values: &of_all, costs: &[] };
                let all = handle.usage(&request, &context, scratch).uses;
                for (index, charge) in limits.iter().zip(&charges) {
                    let name = &handle.limits()[usize::from(*index)].name;
                    let has = |of: &&CounterUsage| {
                        of.limit == *index && of.charge.as_ref().is_ok_and(|c| c.key == charge.key)
                    };
                    let known = exact.iter().find(has);
                    let quota = known.and_then(|of| Some(of.charge.as_ref().ok()?.quota));
                    prop_assert_eq!(
                        format!("{quota:?}"), format!("{:?}", Some(charge.quota)),
                        "{} {} {} {}", api, method, path, name
                    );
                    let asks = |of: &CounterUsage| {
                        of.limit == *index && of.charge.as_ref().is_err_and(|of| !of.needs.is_empty())
                    };
                    prop_assert!(
                        all.iter().any(|of| has(&of) || asks(of)),
                        "{} {} {} {}", api, method, path, name
                    );
                }
            }
        });
    }
}
