//! Compiles a parsed policy into the form that the runtime evaluates.
//!
//! A policy refers to everything by name, but a check must not look up names or allocate. The
//! compiler therefore resolves names to indexes, and builds a [`Handle`](crate::Handle) for each
//! API and each of its route classes. An API with the classes `read` and `write` gets three
//! handles, each with only the limits that can apply to its requests. Within a handle,
//! `per = ["user"]` becomes a position in the request's values, called a [slot](crate::Slots).
//!
//! The compiler also finds errors that involve several settings, such as a tier without a quota or
//! two overlapping routes. It continues after an error, to report as many as possible at once.

mod attributes;
mod billing;
mod budget;
mod customers;
mod handles;
mod limits;
pub(crate) mod overrides;
mod placeholders;
mod reply;
mod routes;
mod template;
mod typos;
mod values;

use std::collections::BTreeSet;
use std::sync::Arc;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::key::Seed;

use crate::compiled::{Policy, Source};
use crate::fingerprint::Fingerprint;
use crate::maxima::{ATTRIBUTES_MAX, HANDLE_LIMITS_MAX, HANDLES_MAX, POLICY_BYTES_MAX, RULES_MAX};
use crate::runtime::limit::Limit;
use crate::runtime::rules::{Rule, RuleScope};
use crate::runtime::tiers::Tier;
use crate::test_runner::compile::LineIndex;
use crate::text::code::ErrorCode;
use crate::text::document::{ApiText, Document, LimitText, MatchText, TestText};
use crate::text::error::{Errors, LoadErrors, Span};
use crate::text::keywords::{Mode, RuleEffect};
use crate::text::table_reader::report_if_too_many;
use crate::{test_runner, text};

use billing::ChainMembership;
use budget::Budget;
use customers::CustomerAttributes;
use handles::RouteNeeds;
use routes::RouteSets;

impl Policy {
    /// Compiles `sources` into one policy. Counter keys are derived from `seed`.
    ///
    /// # Errors
    ///
    /// Returns the errors found in all sources.
    pub fn compile(sources: &[Source<'_>], seed: &Seed) -> Result<Self, LoadErrors> {
        Self::compile_within(sources, seed, u64::MAX)
    }

    /// Compiles like [`Self::compile`], within a memory budget.
    ///
    /// # Errors
    ///
    /// Also fails if the policy would need more than about `bytes_max` bytes, before allocating
    /// them.
    pub fn compile_within(
        sources: &[Source<'_>],
        seed: &Seed,
        bytes_max: u64,
    ) -> Result<Self, LoadErrors> {
        let mut errors = Errors::default();
        let mut policy = Self {
            version: Self::version_of(sources.iter().map(|source| source.text)),
            has_braced_routes: false,
            sources: sources
                .iter()
                .map(|source| (source.name.to_owned(), source.text.to_owned()))
                .collect(),
            seed: *seed,
            handles: Vec::new(),
            handle_indexes: Vec::new(),
            has_accounts_or_tiers: false,
            numbering: Default::default(),
            limits: Vec::new(),
            tests: Vec::new(),
            warnings: Vec::new(),
            texts: Vec::new(),
        };

        if has_allowed_length(sources, &mut errors) {
            let Document { mut apis, tests } = parse_sources(sources, &mut errors);
            policy.add_apis(&mut apis, seed, Budget::with_bytes_max(bytes_max), &mut errors);
            if errors.len() == 0 {
                policy.add_tests(&tests, sources, &mut errors);
            }
            policy.texts = apis;
            if errors.len() == 0 {
                typos::check_attribute_names(&policy, &mut errors);
            }
        }

        policy.warnings = errors.finish(sources.iter().map(|source| (source.name, source.text)))?;
        Ok(policy)
    }

    /// Compiles `apis` in name order, so that their order in the sources does not matter.
    fn add_apis(
        &mut self,
        apis: &mut [ApiText],
        seed: &Seed,
        mut budget: Budget,
        errors: &mut Errors,
    ) {
        apis.cold_sort_by(|a, b| a.name.value.cmp(&b.name.value));
        for [first, second] in apis.array_windows() {
            if first.name.value == second.name.value {
                let message = format!("API `{}` is defined twice", second.name.value);
                errors.push(ErrorCode::Duplicate, second.name.span, message);
            }
        }

        for api in &*apis {
            Compiler::new(api, seed, &mut budget, errors).compile(self);
            if budget.is_exhausted() {
                budget.report_exhausted(&api.name.value, api.name.span, errors);
                break;
            }
        }

        self.has_braced_routes = errors.has_braced_routes;
        self.index_handles();
    }

    fn add_tests(&mut self, tests: &[TestText], sources: &[Source<'_>], errors: &mut Errors) {
        let line_index: Vec<LineIndex<'_>> = sources.iter().map(LineIndex::from_source).collect();
        for test in tests {
            let test = test_runner::compile::compile(test, self, &line_index, errors);
            self.tests.extend(test);
            if errors.is_full() {
                break;
            }
        }
    }

    /// Returns the current name of the prepaid limit whose `was` setting is `old_name`. That
    /// setting lets balances survive a rename.
    pub fn renamed_balance(&self, api: &str, old_name: &str) -> Option<&str> {
        let api = self.texts.iter().find(|text| text.name.value == api)?;
        let limit = api.limits.iter().find(|limit| limit.key_name() == old_name)?;
        Some(limit.name.value.as_str()).filter(|name| *name != old_name)
    }

    /// Returns the version of a policy with these source texts: a hash that is the same on every
    /// machine.
    pub fn version_of<'a>(texts: impl IntoIterator<Item = &'a str>) -> u64 {
        let mut fingerprint = Fingerprint::new();
        for text in texts {
            fingerprint.update(text.as_bytes());
        }
        fingerprint.finish()
    }
}

fn has_allowed_length(sources: &[Source<'_>], errors: &mut Errors) -> bool {
    let bytes: usize = sources.iter().map(|source| source.text.len()).sum();
    !report_if_too_many("bytes of policy", bytes, POLICY_BYTES_MAX, Span::new(0, 0..0), errors)
}

fn parse_sources(sources: &[Source<'_>], errors: &mut Errors) -> Document {
    let mut all = Document::default();
    for (index, source) in sources.iter().enumerate() {
        let document = text::parse(index, source.text, errors);
        all.apis.extend(document.apis);
        all.tests.extend(document.tests);
    }
    all
}

/// The state for compiling one API. Its methods are spread over the submodules.
struct Compiler<'a> {
    text: &'a ApiText,
    seed: &'a Seed,
    budget: &'a mut Budget,
    errors: &'a mut Errors,
    /// Class names, sorted. A class's index is also the id of its route set.
    classes: Vec<&'a str>,
    routes: RouteSets,
    tiers: ApiTiers,
    rules: Arc<[Rule]>,
    /// The conditions of each rule in `rules`.
    rule_scopes: Vec<RuleScope>,
    /// Sorted by name. The index of a limit in this list is its `number`.
    limit_texts: Vec<&'a LimitText>,
    /// Indexed by limit number.
    references_other_limits: Vec<bool>,
    /// Indexed by limit number.
    roles: Vec<ChainMembership>,
    /// One entry for each window of each limit compiled so far.
    limits: Vec<ApiLimit>,
    /// The attributes that the API reads. Compiled limits and rules hold indexes into this list,
    /// which each handle remaps to its own slots.
    attributes: Vec<String>,
    /// The attributes that are compared with numeric ranges.
    range_attributes: BTreeSet<String>,
}

#[derive(Default)]
struct ApiTiers {
    list: Arc<[Tier]>,
    /// The tier of a request that names none.
    default: Option<u16>,
    /// For each tier, whether a rule denies all its requests. Such a tier needs no quota.
    is_denied: Vec<bool>,
}

/// One window of a limit, before it is copied into handles. Attributes are indexes into
/// `Compiler::attributes`, and key groups are indexes into `Compiler::limits`.
struct ApiLimit {
    limit: Limit,
    /// The position in `Compiler::limits`.
    index: usize,
    meter: String,
    needs: RouteNeeds,
}

impl ApiLimit {
    /// Returns whether the limit can deny a request.
    fn is_enforced(&self) -> bool {
        self.limit.mode == Mode::Enforce
    }

    /// Returns whether the limit denies a request that lacks one of its attributes.
    fn requires_attributes(&self) -> bool {
        self.is_enforced() && !self.limit.scope.skip_missing && !self.limit.chain.is_fallback
    }
}

const TIER: &str = "tier";

/// A rule's metric id until [`RuleMetricIds`](crate::RuleMetricIds) assigns one.
const UNASSIGNED_METRIC_ID: u16 = 0;

impl<'a> Compiler<'a> {
    fn new(
        text: &'a ApiText,
        seed: &'a Seed,
        budget: &'a mut Budget,
        errors: &'a mut Errors,
    ) -> Self {
        Self {
            text,
            seed,
            budget,
            errors,
            classes: Vec::new(),
            routes: RouteSets::default(),
            tiers: ApiTiers::default(),
            rules: Arc::new([]),
            rule_scopes: Vec::new(),
            limit_texts: Vec::new(),
            references_other_limits: Vec::new(),
            roles: Vec::new(),
            limits: Vec::new(),
            attributes: Vec::new(),
            range_attributes: BTreeSet::new(),
        }
    }

    /// Adds the API's limits and handles to `policy`.
    ///
    /// The order of the passes matters:
    ///
    /// - Tiers, classes and limits are numbered first, because conditions refer to them by number.
    /// - Chains precede limits, because a compiled limit includes its position in a chain.
    /// - `check_attributes` follows the reply, because a template may be an attribute's only use.
    /// - Handles come last, because building them moves the limits and routes out of `self`.
    fn compile(mut self, policy: &mut Policy) {
        let text = self.text;
        if policy.handles.len() + text.classes.len() >= HANDLES_MAX {
            let message = format!("more than {HANDLES_MAX} APIs and classes");
            self.errors.push(ErrorCode::Maximum, text.name.span, message);
            return;
        }

        self.read_tiers();
        self.intern_listed_attributes();
        self.read_classes();
        self.sort_limits();
        self.read_chains();
        self.read_rules();
        if !self.read_limits(policy) || self.routes.is_full() {
            return;
        }

        self.check_shared_links();
        self.check_envoy();
        let reply = self.read_reply();
        self.check_attributes();
        self.check_account_attributes();
        self.check_trust();

        for mut handle in self.build_handles(reply) {
            // Handle numbers start at 1. `IdRegistry::assign` may change them, so that each handle
            // keeps its number from the previous policy.
            handle.number = policy.handles.len() as u32 + 1;
            policy.handles.push(handle);
        }
    }

    fn read_tiers(&mut self) {
        let text = self.text;
        let tiers = text.tiers.iter().map(|tier| Tier {
            name: tier.name.value.as_str().into(),
            display: tier.display.as_ref().unwrap_or(&tier.name.value).as_str().into(),
        });
        self.tiers.list = tiers.collect();
        self.tiers.is_denied = vec![false; self.tiers.list.len()];

        if let Some(name) = &text.tier_default {
            self.tiers.default = self.tier_named(name);
        }
    }

    /// Interns the attributes in `subject.account` and `log_attrs`.
    fn intern_listed_attributes(&mut self) {
        let text = self.text;
        for name in text.identities.iter().chain(&text.log_attributes) {
            self.intern_attribute(&name.value);
        }
    }

    fn read_classes(&mut self) {
        let text = self.text;
        let mut classes: Vec<_> = text.classes.iter().collect();
        classes.cold_sort_by(|a, b| a.name.value.cmp(&b.name.value));
        for class in classes {
            self.classes.push(&class.name.value);
            self.routes.add_list(&class.routes, &mut self.budget.steps, self.errors);
        }
    }

    fn sort_limits(&mut self) {
        self.limit_texts = self.text.limits.iter().collect();
        self.limit_texts.cold_sort_by(|a, b| a.name.value.cmp(&b.name.value));
        self.references_other_limits =
            self.limit_texts.iter().copied().map(references_limits).collect();
    }

    fn read_rules(&mut self) {
        let text = self.text;
        report_if_too_many("rules", text.rules.len(), RULES_MAX, text.name.span, self.errors);

        let mut rules = Vec::new();
        let mut denying = 0;
        let mut bypassing = 0;
        for rule in text.rules.iter().take(RULES_MAX) {
            let when = self.read_matches(&rule.when);
            let unless = self.read_matches(&rule.unless);
            if rule.denies && rule.unless.is_empty() {
                self.record_denied_tiers(&rule.when);
            }
            let when = (!rule.when.is_empty()).then_some(when);
            self.rule_scopes.push(RuleScope { when, unless });

            let (effect, count_with_effect) = if rule.denies {
                (RuleEffect::Deny, &mut denying)
            } else {
                (RuleEffect::Bypass, &mut bypassing)
            };
            *count_with_effect += 1;
            rules.push(Rule {
                effect,
                status: rule.status,
                code: rule.code.as_ref().map_or("", |code| &code.value).into(),
                position: *count_with_effect,
                metric_id: UNASSIGNED_METRIC_ID,
            });
        }
        self.rules = rules.into();
    }

    /// Marks the tiers that a deny rule's `when` matches with no further condition.
    fn record_denied_tiers(&mut self, when: &[MatchText]) {
        for entry in when {
            let MatchText::All(all) = entry else { continue };
            let [(key, tiers)] = all.as_slice() else { continue };
            if key.value != TIER {
                continue;
            }

            for tier in tiers {
                let index =
                    self.tiers.list.iter().position(|known| *known.name == *tier.text.value);
                if let Some(denied) = index.and_then(|index| self.tiers.is_denied.get_mut(index)) {
                    *denied = true;
                }
            }
        }
    }

    /// Compiles the API's limits. Returns `false` if a maximum was exceeded and compilation of the
    /// API must stop.
    fn read_limits(&mut self, policy: &mut Policy) -> bool {
        let text = self.text;
        let attributes = CustomerAttributes::for_api(text);
        for number in 0..self.limit_texts.len() {
            self.read_limit(number, &attributes, policy);
            if self.budget.is_exhausted() || self.errors.is_full() {
                return false;
            }
        }

        let fits = self.limits.len() <= HANDLE_LIMITS_MAX;
        if !fits {
            let message = format!(
                "API `{}` has {} limits, but at most {HANDLE_LIMITS_MAX} are allowed",
                text.name.value,
                self.limits.len()
            );
            self.errors.push(ErrorCode::Maximum, text.name.span, message);
        }
        fits
    }

    /// Returns the index of the attribute `name`, adding it if it is new. If there are too many
    /// attributes, reports an error and returns 0 so that compilation can continue.
    fn intern_attribute(&mut self, name: &str) -> u16 {
        if let Some(known) = self.attributes.iter().position(|known| known == name) {
            return known as u16;
        }

        if self.attributes.len() >= ATTRIBUTES_MAX {
            let message = format!("more than {ATTRIBUTES_MAX} attributes");
            self.errors.push(ErrorCode::Maximum, self.text.name.span, message);
            return 0;
        }

        self.attributes.push(name.to_owned());
        (self.attributes.len() - 1) as u16
    }
}

/// Returns whether the limit's `on` or `except` has a `limit = ...` condition.
fn references_limits(limit: &LimitText) -> bool {
    let mut entries = limit.on.iter().flatten().chain(&limit.except);
    entries.any(|entry| match entry {
        MatchText::All(all) => all.iter().any(|(key, _)| key.value == "limit"),
        MatchText::Class(_) | MatchText::Route(_) => false,
    })
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod semantics;

#[cfg(test)]
mod answers;
