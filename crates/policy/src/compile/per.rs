//! Compiles `per`: each of its entries, such as `user` or `ip/64`, becomes one [`KeyPart`].

use std::collections::HashSet;

use tollkeeper_engine::cold_sort::ColdSort;

use crate::runtime::address::KeyBits;
use crate::runtime::entries::{ENTRY, Entries};
use crate::runtime::key::{KeyPart, NamedSets};
use crate::runtime::router::RouteSetId;
use crate::text::attribute::ENDPOINT;
use crate::text::code::ErrorCode;
use crate::text::comparison::Comparison;
use crate::text::document::{LimitText, MatchText};
use crate::text::error::{Span, TextProblem};
use crate::text::quota::QuotaText;
use crate::text::route::Route;
use crate::text::tree::Text;
use crate::text::value_tree::{OTHERS, Selector, ValueTree};

use super::budget::KEY_STEPS;
use super::routes::WrittenSet;
use super::values::ResolvedTree;
use super::{Compiler, TIER};

impl Compiler<'_> {
    pub(super) fn read_per(
        &mut self,
        text: &LimitText,
        quotas: &ResolvedTree<QuotaText>,
        costs: &ResolvedTree<u64>,
    ) -> Box<[KeyPart]> {
        let mut parts = Vec::new();
        for part in &text.per {
            parts.extend(match part.value.split_once('/') {
                Some((name, ENTRY)) => self.entry(part, name, text, quotas, costs),
                Some((name, bits)) => self.network(part, name, bits),
                None => self.part(part, text),
            });
        }
        parts.into()
    }

    /// Compiles an address with its first bits, such as `ip/64`.
    fn network(&mut self, part: &Text, name: &str, bits: &str) -> Option<KeyPart> {
        if bits == "32" {
            let message = format!("`{name}/32` counts all IPv6 addresses of a provider as one");
            let help = format!("write `{name}/64`, or `{name}/32/32` if you mean that");
            self.errors.tolerate(ErrorCode::AddressKey, part.span, message, help);
        }

        let bits = key_bits(name, bits).map_err(|problem| {
            self.errors.push_problem(ErrorCode::AddressKey, part.span, problem);
        });
        Some(KeyPart::Address { slot: self.intern_attribute(name), bits: bits.ok()? })
    }

    /// Compiles an entry of `per` that has no `/`.
    fn part(&mut self, part: &Text, text: &LimitText) -> Option<KeyPart> {
        let name = part.value.as_str();

        if let Some(segment) = name.strip_prefix(':') {
            return self.segment(part, segment, text);
        }

        Some(match name {
            "method" => KeyPart::Method,
            "path" => KeyPart::Path,
            ENDPOINT => {
                if self.declared(ENDPOINT).is_none() {
                    let message = "`/search` and `/Search` get a counter each, though many servers \
                                   take them for one route";
                    let help = "add `attribute.endpoint.ignore_case = true` to the API, or `false` \
                                if your server tells them apart";
                    self.errors.warn(ErrorCode::Key, part.span, message, help);
                }
                KeyPart::Endpoint
            }
            TIER => {
                if self.tiers.list.is_empty() {
                    let help = "name them: `tiers = [\"free\", …]`";
                    self.errors.push_with_help(
                        ErrorCode::UnknownTier,
                        part.span,
                        "the API has no tiers",
                        help,
                    );
                }
                KeyPart::Tier { slot: self.intern_attribute(TIER) }
            }
            "class" => {
                let sets = self.classes_of(text);
                KeyPart::Set(self.sets_with_counters(part, sets, text)?)
            }
            "route" => {
                let sets = self.routes_of(text);
                KeyPart::Set(self.sets_with_counters(part, sets, text)?)
            }
            name if self.is_address(name) => KeyPart::Ip(self.intern_attribute(name)),
            name => KeyPart::Slot(self.intern_attribute(name)),
        })
    }

    /// Compiles `NAME/entry` in `per`, by the tables of the quota, or else by those of the cost.
    fn entry(
        &mut self,
        part: &Text,
        name: &str,
        text: &LimitText,
        quotas: &ResolvedTree<QuotaText>,
        costs: &ResolvedTree<u64>,
    ) -> Option<KeyPart> {
        let slot = self.intern_attribute(name);
        let others = OTHERS.as_bytes().into();
        let names = if has_table_by(&text.quotas, name) {
            quotas.entry_names(slot, &others)
        } else if has_table_by(&text.costs, name) {
            costs.entry_names(slot, &others)
        } else {
            let message = format!("`{}` in `per` needs a table by `{name}`", part.value);
            let help = format!(
                "write `{}.attr.{name} = {{ \"a-*\" = …, \"*\" = … }}`; for a table by tier, class \
                 or route, put that word into `per`",
                text.kind.name()
            );
            self.errors.push_with_help(ErrorCode::Key, part.span, message, help);
            return None;
        };

        Some(KeyPart::Entry(Box::new(Entries { slot, names: names.values(&mut Clone::clone) })))
    }

    /// The classes or routes that get a counter each, the narrowest first.
    fn sets_with_counters(
        &mut self,
        part: &Text,
        sets: Vec<(RouteSetId, String)>,
        text: &LimitText,
    ) -> Option<NamedSets> {
        if sets.is_empty() {
            let name = &part.value;
            let message = format!("`{name}` in `per` needs a {name}, but there is none");
            let help = "name routes in `on`, or define a class; \"endpoint\" needs neither";
            self.errors.push_with_help(ErrorCode::Key, part.span, message, help);
            return None;
        }

        let order = self.narrowest_first(&sets, part.span, text)?;
        let named = order.into_iter().map(|index| {
            let (set, name) = &sets[index];
            (*set, name.as_bytes().into())
        });
        Some(named.collect())
    }

    /// Orders the classes or routes in a limit's key.
    fn narrowest_first(
        &mut self,
        sets: &[(RouteSetId, String)],
        span: Span,
        text: &LimitText,
    ) -> Option<Vec<usize>> {
        let name = &text.name.value;
        let help = || {
            format!(
                "`per` of limit `{name}` tells {} classes or routes apart, and other limits do the \
                 same; name in `on` those that the limit is for",
                sets.len()
            )
        };
        if !self.budget.take(sets.len() * KEY_STEPS, text.name.span, help) {
            return None;
        }

        let sets: Vec<_> = sets
            .iter()
            .map(|(set, name)| WrittenSet { set: *set, span, name: name.clone() })
            .collect();
        Some(self.routes.narrowest_first(&sets, &mut self.budget.steps, self.errors))
    }

    /// Compiles a segment of the path, such as `:id`.
    fn segment(&mut self, part: &Text, segment: &str, text: &LimitText) -> Option<KeyPart> {
        let sets = self.routes_of(text);
        let mut segments = Vec::new();
        for (set, name) in &sets {
            let route = self.routes.routes_of(*set).first();
            match route.and_then(|route| route.parameter(segment)) {
                Some(parameter) => segments.push((*set, parameter)),
                None => {
                    let message = format!("route `{name}` has no segment `:{segment}`");
                    let help = "every route of the limit must have the segment";
                    self.errors.push_with_help(ErrorCode::Segment, part.span, message, help);
                    return None;
                }
            }
        }

        if segments.is_empty() {
            let message = format!("`:{segment}` is a segment of a route, but the limit has none");
            let help = format!("name the routes: `on = \"/things/:{segment}\"`");
            self.errors.push_with_help(ErrorCode::Segment, part.span, message, help);
            return None;
        }

        let order = self.narrowest_first(&sets, part.span, text)?;
        Some(KeyPart::Segment(order.into_iter().map(|index| segments[index].clone()).collect()))
    }

    /// The classes that a limit names, or all classes if it names none.
    fn classes_of(&mut self, text: &LimitText) -> Vec<(RouteSetId, String)> {
        let mut names: Vec<&str> = Vec::new();
        for entry in text.on.iter().flatten() {
            match entry {
                MatchText::Class(name) => names.push(&name.value),
                MatchText::Route(_) => {}
                MatchText::All(all) => names.extend(values_of(all, "class")),
            }
        }
        for branch in text.quotas.branches() {
            if branch.by == Selector::Class {
                names.extend(branch.entries.iter().map(|(key, _)| key.value.as_str()));
            }
        }

        if names.is_empty() {
            names = self.classes.clone();
        }

        names.cold_sort();
        names.dedup();
        let find = |name: &str| self.classes.binary_search(&name).ok();
        names
            .into_iter()
            .filter_map(|name| find(name).map(|set| (set as RouteSetId, name.to_owned())))
            .collect()
    }

    /// The routes that a limit names, also those of classes that it names. If it names neither, the
    /// routes of all classes.
    fn routes_of(&mut self, text: &LimitText) -> Vec<(RouteSetId, String)> {
        let mut routes: Vec<Route> = Vec::new();
        for entry in text.on.iter().flatten() {
            match entry {
                MatchText::Class(_) => {}
                MatchText::Route(route) => routes.push(route.route.clone()),
                MatchText::All(all) => routes
                    .extend(values_of(all, "route").filter_map(|route| Route::parse(route).ok())),
            }
        }

        for branch in text.quotas.branches() {
            if branch.by == Selector::Route {
                let keys = branch.entries.iter().filter(|(key, _)| key.value != OTHERS);
                routes.extend(keys.filter_map(|(key, _)| Route::parse(&key.value).ok()));
            }
        }

        if names_class(text) || routes.is_empty() {
            for (class, _) in self.classes_of(text) {
                routes.extend(self.routes.routes_of(class).iter().cloned());
            }
        }

        let mut known = HashSet::new();
        let mut found: Vec<(RouteSetId, String)> = Vec::new();
        for route in routes {
            let set = self.routes.single(&route, text.name.span, self.errors);
            if known.insert(set) {
                found.push((set, route.text().to_owned()));
            }
        }
        found
    }
}

/// Whether a limit names a class, in `on` or in a table of its quotas.
fn names_class(text: &LimitText) -> bool {
    let in_condition = text.on.iter().flatten().any(|entry| match entry {
        MatchText::Class(_) => true,
        MatchText::Route(_) => false,
        MatchText::All(all) => values_of(all, "class").next().is_some(),
    });
    in_condition || text.quotas.branches().iter().any(|table| table.by == Selector::Class)
}

/// Reads how many bits of an address count: `64` for IPv6, or `24/56` for IPv4 and IPv6.
fn key_bits(name: &str, text: &str) -> Result<KeyBits, TextProblem> {
    let bits: Vec<Option<u8>> = text.split('/').map(|bits| bits.parse().ok()).collect();
    match *bits {
        // So few bits are meant for IPv4. With IPv6 they would join the customers of a provider.
        [Some(v4 @ 1..=31)] => Err(TextProblem::new(format!(
            "`{name}/{v4}` does not say how many bits of an IPv6 address count"
        ))
        .with_help(format!(
            "write `{name}/{v4}/56` for {v4} bits of IPv4 addresses, and 56 of IPv6 addresses"
        ))),
        [Some(v6 @ 32..=128)] => Ok(KeyBits { v4: 32, v6 }),
        [Some(v4 @ 1..=32), Some(v6 @ 1..=128)] => Ok(KeyBits { v4, v6 }),
        _ => {
            Err(TextProblem::new(format!("`{name}/{text}` is not an address with its first bits"))
                .with_help(format!(
                    "`{name}/64` is all of an IPv4 address and 64 bits of an IPv6 address, and \
                 `{name}/24/56` is 24 and 56 bits"
                )))
        }
    }
}

pub(super) fn has_table_by<T>(tree: &ValueTree<T>, attribute: &str) -> bool {
    tree.branches().iter().any(|table| {
        matches!(table.by, Selector::Attribute | Selector::Range) && table.at.value == attribute
    })
}

fn values_of<'t>(all: &'t [(Text, Vec<Comparison>)], key: &str) -> impl Iterator<Item = &'t str> {
    let of_key = all.iter().filter(move |(known, _)| known.value == key).collect::<Vec<_>>();
    of_key.into_iter().flat_map(|(_, values)| values.iter().map(|value| value.text.value.as_str()))
}
