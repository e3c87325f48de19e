//! Compiles conditions (`on`, `except`, `when` and `unless`), and checks how an API uses attributes
//! and its `envoy` settings.
//!
//! The `attribute` table declares where a value comes from and how it is compared. A declaration
//! can imply a *normal form*, such as lower case. Values in the policy are normalized like those in
//! requests, so a condition on the host `Shop.Example.` matches `shop.example`.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::maxima::REGEX_AUTOMATON_BYTES_MAX;
use crate::runtime::address::{IP, IpNetwork};
use crate::runtime::bit_set::BitSet;
use crate::runtime::bytes::lossy_text;
use crate::runtime::identities::{ACCOUNT, AccountAttribute, IdentityHasher, account_record_name};
use crate::runtime::matcher::{Clause, Condition, Matcher, Pattern};
use crate::runtime::regex::{Case, Regex, RegexError};
use crate::runtime::router::RouteSetId;
use crate::runtime::rules::RuleScope;
use crate::runtime::slots::{AttributeSlot, Requirement, SlotUse};
use crate::text::attribute::{AttributeText, ENDPOINT, Origin, VERIFIED};
use crate::text::code::ErrorCode;
use crate::text::comparison::{Comparison, ComparisonForm};
use crate::text::document::{LimitText, MatchText};
use crate::text::error::{did_you_mean, suggest_or_list};
use crate::text::keywords::DescriptorKeys;
use crate::text::route::Route;
use crate::text::tree::Text;
use crate::text::{lookalikes, matching};

use super::budget::REGEX_STEPS;
use super::limits::{ATTRIBUTE_PREFIX, has_table_by};
use super::{Compiler, TIER};

impl<'a> Compiler<'a> {
    pub(super) fn declaration(&self, name: &str) -> Option<&'a AttributeText> {
        self.text.attributes.iter().find(|known| known.name.value == name)
    }

    pub(super) fn case_of(&self, name: &str) -> Case {
        match self.declaration(name) {
            Some(known) if known.ignores_case || known.origin == Some(Origin::Host) => {
                Case::Insensitive
            }
            _ => Case::Sensitive,
        }
    }

    /// Returns the slots whose attributes are compared with numeric ranges.
    pub(super) fn range_slots(&self, slots: &[AttributeSlot]) -> Box<[u16]> {
        let range_attributes =
            (0..).zip(slots).filter(|(_, slot)| self.range_attributes.contains(&*slot.name));
        range_attributes.map(|(index, _)| index).collect()
    }

    fn is_only_number(&self, name: &str) -> bool {
        let keys = self.text.limits.iter().flat_map(|limit| &limit.per);
        self.range_attributes.contains(name)
            && keys.chain(&self.text.identities).all(|part| part.value != name)
    }

    fn is_claim(&self, name: &str) -> bool {
        self.declaration(name).is_some_and(|known| matches!(known.origin, Some(Origin::Claim(_))))
    }

    /// Normalizes a value in the policy in the same way as a request's value of `attribute`, so
    /// that the two can be compared. Reports a host that no request can have.
    pub(super) fn normalize_text(&mut self, attribute: &str, text: &Text) -> String {
        let Some(declared) = self.declaration(attribute) else { return text.value.clone() };
        if declared.origin != Some(Origin::Host) {
            return lossy_text(&declared.normalized(text.value.as_bytes()));
        }

        let host = text.value.trim_end_matches('.').to_ascii_lowercase();
        let sample = host.replace('*', "x");
        let is_host =
            declared.is_normalized(sample.as_bytes()) || IpNetwork::parse(&host).is_some();

        if !is_host {
            let message = format!("`{}` is not a normalized host name", text.value);
            let help = "write the host in ASCII, without scheme, port or brackets: `shop.example`";
            self.errors.push_with_help(ErrorCode::NoMatch, text.span, message, help);
        } else if host.starts_with('.') {
            let message = format!("`{}` is matched literally", text.value);
            let help = format!("to match subdomains, write `*{host}`");
            self.errors.warn(ErrorCode::NoMatch, text.span, message, help);
        }
        host
    }

    /// Warns about declared attributes that nothing reads, and checks the tier names.
    pub(super) fn check_attributes(&mut self) {
        let text = self.text;
        for AttributeText { name, .. } in &text.attributes {
            if self.attributes.contains(&name.value) || self.errors.is_full() {
                continue;
            }

            let mut parts = text.limits.iter().flat_map(|limit| &limit.per);
            if name.value == ENDPOINT && parts.clone().any(|part| part.value == ENDPOINT) {
                continue;
            }

            if parts.any(|part| part.value.strip_prefix(':') == Some(&name.value)) {
                let message = format!(
                    "`:{}` in `per` is a path segment, not this attribute, and stays \
                     case-sensitive",
                    name.value
                );
                let help = format!(
                    "have the caller send the segment as the attribute `{0}`, and write `\"{0}\"` in `per`",
                    name.value
                );
                self.errors.warn(ErrorCode::UnknownAttribute, name.span, message, help);
            } else {
                let known = self.attributes.iter().map(String::as_str);
                let help = did_you_mean(&name.value, known)
                    .unwrap_or_else(|| format!("use it, as in `per = [\"{}\"]`", name.value));
                let message = format!("the attribute `{}` is never used", name.value);
                self.errors.warn(ErrorCode::UnknownAttribute, name.span, message, help);
            }
        }

        self.check_tier_names();
    }

    /// Reports tiers that cannot match because the `tier` attribute is normalized.
    fn check_tier_names(&mut self) {
        let text = self.text;
        let Some(declared) = self.declaration(TIER) else { return };

        for tier in
            text.tiers.iter().filter(|tier| !declared.is_normalized(tier.name.value.as_bytes()))
        {
            let message = format!("no request can match the tier `{}`", tier.name.value);
            let help = "the attribute `tier` ignores case, so write the tier in lower case";
            self.errors.push_with_help(ErrorCode::NoMatch, tier.name.span, message, help);
        }
    }

    /// Checks the attributes with `account = true`, whose values operators record for each account.
    /// Other attributes must identify the account, and any default must be usable.
    pub(super) fn check_account_attributes(&mut self) {
        let text = self.text;
        for AttributeText { name, default, .. } in
            text.attributes.iter().filter(|known| known.is_account_attribute)
        {
            let is_identity = text.identities.iter().any(|known| known.value == name.value);
            if text.identities.is_empty() || is_identity {
                let message = format!(
                    "`{}` is an account attribute, so other attributes must identify the account",
                    name.value
                );
                let help = "list the identifying attributes: `subject.account = [\"api_key\"]`";
                self.errors.push_with_help(ErrorCode::Missing, name.span, message, help);
            }

            if let Some(default) = default {
                self.check_default(&name.value, default);
            }
            self.intern_attribute(ACCOUNT);
        }
    }

    /// Checks that every limit can use `default` for the attribute `name`, and that no `scale` has
    /// a different default.
    fn check_default(&mut self, name: &str, default: &Text) {
        if let Some(index) = self.attributes.iter().position(|known| known == name) {
            let mut limits = self.limits.iter().map(|compiled| &compiled.limit);
            let unfit =
                limits.find_map(|limit| limit.check_value(index as u16, &default.value).err());
            if let Some(error) = unfit {
                self.errors.push(ErrorCode::Anchor, default.span, error.to_string());
            }
        }

        for limit in &self.text.limits {
            let Some(scale) = &limit.scale else { continue };
            if scale.by.value == name && scale.default.to_string() != default.value {
                let message =
                    format!("`scale` of limit `{}` has a different default", limit.name.value);
                self.errors.push(ErrorCode::Duplicate, default.span, message);
                break;
            }
        }
    }

    pub(super) fn is_account_attribute(&self, index: u16) -> bool {
        let name = self.attributes.get(usize::from(index));
        name.and_then(|name| self.declaration(name)).is_some_and(|known| known.is_account_attribute)
    }

    pub(super) fn account_attributes(&self, slots: &[AttributeSlot]) -> Box<[AccountAttribute]> {
        let found = (0..).zip(slots).filter_map(|(slot, AttributeSlot { name, .. })| {
            let declared = self.declaration(name).filter(|known| known.is_account_attribute)?;
            let hasher =
                IdentityHasher::new(self.seed, &self.text.name.value, &account_record_name(name));
            let default = declared
                .default
                .as_ref()
                .map(|text| declared.normalized(text.value.as_bytes()).into());
            Some(AccountAttribute { slot, hasher, default })
        });
        found.collect()
    }

    /// Appends a slot for each *carrier*: a part of the request from which an attribute in `slots`
    /// is extracted, such as `@cookie`.
    ///
    /// Returns the declaration of each slot that existed before, or an empty list if no slot is
    /// declared or compared with a range.
    pub(super) fn add_carrier_slots(
        &self,
        slots: &mut Vec<AttributeSlot>,
    ) -> Box<[Option<AttributeText>]> {
        let declared = slots.iter().map(|slot| {
            let declared = self.declaration(&slot.name)?.clone();
            Some(AttributeText { is_only_number: self.is_only_number(&slot.name), ..declared })
        });
        let declared: Box<[_]> = declared.collect();

        let origins = declared.iter().flatten().filter_map(|attribute| attribute.origin.as_ref());
        for carrier in origins.filter_map(Origin::carrier) {
            if slots.iter().all(|slot| *slot.name != *carrier) {
                let name = carrier.into();
                let slot_use = SlotUse::Select;
                slots.push(AttributeSlot {
                    name,
                    slot_use,
                    requirement: Requirement::Optional,
                    metric_id: 0,
                });
            }
        }

        let has_ranges = !self.range_slots(slots).is_empty();
        if has_ranges || declared.iter().any(Option::is_some) { declared } else { Box::default() }
    }
}

impl<'a> Compiler<'a> {
    /// Compiles a list such as `on` or `except`. The result matches if any entry does.
    pub(super) fn read_matches(&mut self, list: &[MatchText]) -> Matcher {
        let mut sets: Vec<RouteSetId> = Vec::new();
        let mut routes = Vec::new();
        let mut conditions = Vec::new();

        for entry in list {
            if self.errors.is_full() {
                break;
            }
            match entry {
                MatchText::Class(name) => {
                    let class = self.class_named(name);
                    if class.is_some_and(|class| sets.contains(&class)) {
                        let message = format!("class `{}` is listed twice", name.value);
                        self.errors.push(ErrorCode::Duplicate, name.span, message);
                    }
                    sets.extend(class);
                }
                MatchText::Route(route) => routes.push(route),
                MatchText::All(all) => conditions.push(self.read_condition(all)),
            }
        }

        if !routes.is_empty() {
            sets.push(self.routes.add_list(routes, &mut self.budget.steps, self.errors));
        }
        Matcher { sets: BitSet::new(sets), conditions: conditions.into() }
    }

    /// Compiles a table whose keys must all match. A key without comparisons was written as
    /// `false`, and matches if the attribute is absent.
    fn read_condition(&mut self, all: &[(Text, Vec<Comparison>)]) -> Condition {
        let mut clauses = Vec::new();
        for (key, comparisons) in all {
            let patterns: Arc<[Pattern]> = comparisons
                .iter()
                .filter_map(|pattern_text| self.read_pattern(&key.value, pattern_text))
                .collect();
            let values: Vec<&Text> =
                comparisons.iter().map(|pattern_text| &pattern_text.text).collect();

            clauses.push(match key.value.as_str() {
                TIER if values.is_empty() => {
                    self.intern_attribute(TIER);
                    Clause::TierAbsent
                }
                name if values.is_empty() => Clause::Absent(self.intern_attribute(name)),
                "class" => {
                    let classes: Vec<RouteSetId> =
                        values.iter().filter_map(|name| self.class_named(name)).collect();
                    Clause::Routes(BitSet::new(classes))
                }
                "route" => {
                    let routes: Vec<_> = values
                        .iter()
                        .filter_map(|text| matching::read_route(text, self.errors))
                        .collect();
                    let steps = &mut self.budget.steps;
                    let set = self.routes.add_list(&routes, steps, self.errors);
                    Clause::Routes(BitSet::new([set]))
                }
                TIER => {
                    let tiers: Vec<u16> =
                        values.iter().filter_map(|name| self.tier_named(name)).collect();
                    self.intern_attribute(TIER);
                    Clause::Tier(BitSet::new(tiers))
                }
                "method" => self.method_clause(&values, &patterns),
                "path" => Clause::Path(patterns),
                "limit" => {
                    let limits: Vec<u16> =
                        values.iter().filter_map(|name| self.limit_named(name)).collect();
                    Clause::Limits(BitSet::new(limits))
                }
                name if self.is_address(name) => {
                    Clause::Address(self.intern_attribute(name), patterns)
                }
                name if self.is_claim(name) => Clause::Claim(self.intern_attribute(name), patterns),
                name => Clause::Attribute(self.intern_attribute(name), patterns),
            });
        }
        Condition { clauses: clauses.into() }
    }

    /// Compiles a condition on the method. A condition that matches GET also matches HEAD, so that
    /// HEAD cannot evade a limit.
    fn method_clause(&mut self, values: &[&Text], patterns: &[Pattern]) -> Clause {
        let names_head = values.iter().any(|value| value.value == "HEAD")
            || patterns.iter().any(Pattern::is_regex_for_head);
        if names_head {
            self.routes.record_head_method();
        }

        let mut methods = patterns.to_vec();
        if methods.iter().any(|method| method.matches(b"GET")) {
            methods.push(Pattern::from_text("HEAD"));
        }
        Clause::Method(methods.into())
    }

    fn read_pattern(&mut self, key: &str, comparison: &Comparison) -> Option<Pattern> {
        Some(match &comparison.form {
            ComparisonForm::Text => {
                let normal = self.normalize_text(key, &comparison.text);
                match self.text.envoy.keys {
                    DescriptorKeys::Special => Pattern::parse(&normal),
                    DescriptorKeys::Plain => Pattern::from_text(&normal),
                }
            }
            ComparisonForm::Range(range) => {
                self.range_attributes.insert(key.to_owned());
                Pattern::Range(*range)
            }
            ComparisonForm::Regex(source) => {
                Pattern::Regex(Arc::new(self.read_regex(key, source)?))
            }
        })
    }

    fn read_regex(&mut self, key: &str, source: &Text) -> Option<Regex> {
        if self.budget.is_exhausted() {
            return None;
        }
        lookalikes::check_regex(key, source, self.errors);

        let compiled = Regex::new(&source.value, self.case_of(key));
        let bytes = match &compiled {
            Ok(regex) => regex.memory_usage(),
            Err(RegexError::Syntax(_)) => 0,
            Err(RegexError::TooLarge) => REGEX_AUTOMATON_BYTES_MAX,
        };
        let help = || "use fewer or simpler regular expressions".to_owned();
        self.budget.try_consume(REGEX_STEPS + bytes, source.span, help);

        match &compiled {
            Ok(regex) if regex.matches_all() => {
                let help = "a regular expression matches any part of a value, unless anchored with \
                            `^` and `$`";
                self.errors.warn(
                    ErrorCode::NoMatch,
                    source.span,
                    "the regular expression matches every value",
                    help,
                );
            }
            Ok(_) => {}
            Err(error @ RegexError::Syntax(_)) => {
                self.errors.push(ErrorCode::NoMatch, source.span, error.to_string());
            }
            Err(error @ RegexError::TooLarge) => {
                let help = "anchor the expression with `^`, use `+` for long repetitions, or \
                     split it into a list";
                self.errors.push_with_help(
                    ErrorCode::Maximum,
                    source.span,
                    error.to_string(),
                    help,
                );
            }
        }
        compiled.ok()
    }

    /// Returns whether the values of `attribute` are compared as IP addresses, regardless of
    /// spelling.
    pub(super) fn is_address(&self, attribute: &str) -> bool {
        attribute == IP && self.text.envoy.keys == DescriptorKeys::Special
    }

    /// Resolves a name in a `limit = ...` condition to a limit number. The named limit must not
    /// have such a condition itself, so there are no cycles and evaluation goes only one level
    /// deep.
    fn limit_named(&mut self, name: &Text) -> Option<u16> {
        let known = &self.limit_texts;
        match known.binary_search_by(|limit| limit.name.value.cmp(&name.value)) {
            Ok(index) if !self.references_other_limits[index] => return Some(index as u16),
            Ok(_) => {
                let message = format!(
                    "cannot refer to limit `{}`, because it refers to other limits itself",
                    name.value
                );
                let help = "list the limits that it refers to instead";
                self.errors.push_with_help(ErrorCode::Misplaced, name.span, message, help);
            }
            // The name may belong to a limit that failed to parse.
            Err(_) if self.text.incomplete || self.errors.is_full() => {}
            Err(_) => {
                let names = known.iter().map(|limit| limit.name.value.as_str());
                let help = suggest_or_list(&name.value, "limits are", names);
                let message = format!("unknown limit `{}`", name.value);
                self.errors.push_with_help(ErrorCode::UnknownLimit, name.span, message, help);
            }
        }
        None
    }

    pub(super) fn class_named(&mut self, name: &Text) -> Option<RouteSetId> {
        if let Ok(index) = self.classes.binary_search(&name.value.as_str()) {
            return Some(index as RouteSetId);
        }

        if self.errors.is_full() {
            return None;
        }
        let help = did_you_mean(&name.value, self.classes.iter().copied()).unwrap_or_else(|| {
            match self.classes.as_slice() {
                _ if Route::parse(&format!("{} *", name.value)).is_ok() => {
                    format!("a route also needs a path: `{} *`", name.value)
                }
                [] => "the API has no classes; a route begins with `/` or a method".to_owned(),
                classes => format!("classes are {}", classes.join(", ")),
            }
        });

        self.errors.push_with_help(
            ErrorCode::UnknownClass,
            name.span,
            format!("unknown class `{}`", name.value),
            help,
        );
        None
    }

    pub(super) fn tier_named(&mut self, name: &Text) -> Option<u16> {
        let known = self.tiers.list.iter().position(|tier| *tier.name == *name.value);
        if known.is_none() && !self.errors.is_full() {
            let names = || self.tiers.list.iter().map(|tier| &*tier.name);
            let help = did_you_mean(&name.value, names()).unwrap_or_else(|| {
                match names().collect::<Vec<_>>().as_slice() {
                    [] => {
                        "the API has no tiers; declare them with `tiers = [\"free\", …]`".to_owned()
                    }
                    tiers => format!("tiers are {}", tiers.join(", ")),
                }
            });
            self.errors.push_with_help(
                ErrorCode::UnknownTier,
                name.span,
                format!("unknown tier `{}`", name.value),
                help,
            );
        }
        known.map(|index| index as u16)
    }
}

impl Compiler<'_> {
    /// Reports attributes with which customers could choose their own quota, tier or account.
    ///
    /// Anyone can send `pro` in a tier header, so the policy must declare that the gateway verifies
    /// the header. A tier or table entry chosen by a query parameter or cookie is still accepted,
    /// because earlier releases accepted it.
    pub(super) fn check_trust(&mut self) {
        let text = self.text;
        for attribute in text.attributes.iter().filter(|attribute| !attribute.is_verified) {
            let Some(origin) = &attribute.origin else { continue };
            let name = attribute.name.value.as_str();
            let is_header = matches!(origin, Origin::Header(_));

            let limit = text.limits.iter().find(|limit| {
                let scales = limit.scale.as_ref().is_some_and(|scale| scale.by.value == name);
                scales || (is_header && chooses_quota(name, limit))
            });
            let label = match limit {
                Some(limit) => format!("quota of limit `{}`", limit.name.value),
                None if is_header && [TIER, ACCOUNT].contains(&name) => name.to_owned(),
                None => continue,
            };

            let message =
                format!("customers send {origin}, so they could choose their own {label}");
            let help = if is_header {
                format!(
                    "have the gateway set or remove the header, and then add `{VERIFIED} = true`"
                )
            } else {
                format!("write `account = true`, or a `claim` or `header` with `{VERIFIED} = true`")
            };
            self.errors.push_with_help(ErrorCode::Missing, attribute.name.span, message, help);
        }
    }
}

/// Returns whether `attribute` selects the limit's quota, or its time zone or anchor. Moving a
/// window renews the quota.
fn chooses_quota(attribute: &str, limit: &LimitText) -> bool {
    let mut calendar = limit.tz.iter().chain(&limit.anchor);
    has_table_by(&limit.quotas, attribute)
        || calendar.any(|text| text.value.strip_prefix(ATTRIBUTE_PREFIX) == Some(attribute))
}

impl Compiler<'_> {
    pub(super) fn check_envoy(&mut self) {
        let Some(span) = self.text.envoy.span else { return };
        self.check_replaces();
        // With plain keys a request has no route or tier, so a limit that needs one would never
        // apply.
        if self.text.envoy.keys == DescriptorKeys::Plain && self.reads_special_keys() {
            let message = "with plain keys, a descriptor has no route, method, path or tier";
            let help = "the keys `method`, `path` and `tier` are the attributes `method_`, `path_` \
                        and `tier_`";
            self.errors.push_with_help(ErrorCode::Misplaced, span, message, help);
        }
    }

    /// Returns whether the API needs a request's route, method, path or tier.
    fn reads_special_keys(&self) -> bool {
        let mut rules = self.rule_scopes.iter().flat_map(RuleScope::matchers);
        let reads_route = |matcher: &Matcher| {
            matcher.reads_method_or_path() || matcher.all_sets().next().is_some()
        };
        !self.tiers.list.is_empty()
            || rules.any(reads_route)
            || self.limits.iter().any(|compiled| !compiled.needs.is_empty())
    }

    /// Checks that each name in `envoy.replaces` is a limit or a rule's code, and does not replace
    /// itself.
    fn check_replaces(&mut self) {
        let text = self.text;
        let limits = text.limits.iter().map(|limit| &limit.name);
        let codes = text.rules.iter().filter_map(|rule| rule.code.as_ref());
        let known: BTreeSet<&str> = limits.chain(codes).map(|name| name.value.as_str()).collect();

        for (name, replaced) in &text.envoy.replaces {
            if let Some(itself) = replaced.iter().find(|other| other.value == name.value) {
                let message = format!("`{}` cannot replace itself", name.value);
                self.errors.push(ErrorCode::Misplaced, itself.span, message);
            }
            for name in replaced.iter().chain([name]) {
                // If the API is incomplete, the name may belong to a limit that failed to parse.
                if known.contains(&*name.value) || text.incomplete || self.errors.is_full() {
                    continue;
                }

                let help = did_you_mean(&name.value, known.iter().copied())
                    .unwrap_or_else(|| "name a limit, or the code of a rule".to_owned());
                let message = format!("unknown limit `{}`", name.value);
                self.errors.push_with_help(ErrorCode::UnknownLimit, name.span, message, help);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::diff;
    use crate::testing::{compile_text, errors_of};

    fn api(settings: &str) -> String {
        format!(
            "schema = 1\n[api.envoy]\nlimit.a.fixed = '1/s'\nlimit.b.fixed = '2/s'\n{settings}\n"
        )
    }

    #[test]
    fn settings_that_could_never_work_are_errors() {
        for (settings, expected) in [
            ("envoy.keys = 'raw'", "unknown value `raw`"),
            ("envoy.first = true", "unknown key `first`"),
            ("envoy.replaces.a = ['c']", "unknown limit `c`"),
            ("envoy.replaces.c = 'a'", "unknown limit `c`"),
            ("envoy.replaces.a = 'a'", "`a` cannot replace itself"),
            ("envoy.keys = 'plain'\ndeny.when = '/a'", "with plain keys"),
            ("envoy.keys = 'plain'\ntiers = ['free']", "with plain keys"),
            ("envoy.keys = 'plain'\nlimit.c = { per = ['path'], level = 1 }", "with plain keys"),
        ] {
            let found = errors_of(&api(settings));
            assert!(found.len() == 1 && found[0].starts_with(expected), "{settings}: {found:?}");
        }
    }

    #[test]
    fn show_and_diff_have_the_settings() {
        let settings = "envoy = { keys = 'plain', descriptors = 'first', replaces.a = 'b' }";
        let (old, new) = (compile_text(&api("")), compile_text(&api(settings)));
        let shown = "api envoy\n  envoy.keys         plain\n  envoy.descriptors  first\n  \
                     envoy.replaces     a over b\n";
        assert!(new.show().starts_with(shown), "{}", new.show());
        assert_eq!(
            diff(&old, &new).iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["envoy: ~ api: envoy.keys special → plain · envoy.descriptors all → first · \
              envoy.replaces none → a over b"]
        );
    }

    #[test]
    fn a_test_of_plain_keys_needs_no_route() {
        let policy = compile_text(
            "schema = 1\n[api.a]\nenvoy.keys = 'plain'\n\
             limit.l = { on = { ip = '10.0.0.0/8' }, per = ['path_'], level = 1 }\n\
             [[test]]\napi = 'a'\nsteps = [\n\
             { send = 'ip=10.0.0.1 path_=/a', times = 2, expect = 'allow' },\n\
             { send = 'ip=10.0.0.0/8 path_=/a', expect = 'allow' },\n\
             { send = 'ip=10.0.0.0/8 path_=/a/', expect = 'allow' },\n\
             { send = 'GET / ip=10.0.0.0/8 path_=/a', expect = 'deny l' },\n]\n",
        );
        let report = policy.run_tests();
        assert!(report.tests.len() == 1 && report.failed() == 0, "{report:?}");
    }
}
