//! Accumulates the coverage statistics of one API, without allocating per request.
//!
//! For each limit and rule, [`PolicyCoverage`] keeps the best [`MatchLevel`] of any request. A
//! value is *real* unless it is a [dummy value](is_dummy_value), such as `${user}`.

use core::mem::take;
use core::net::IpAddr;

use crate::maxima::SLOTS_MAX;
use crate::runtime::attributes::address::parse_address;
use crate::runtime::attributes::request::Facts;
use crate::runtime::attributes::request::RequestPart;
use crate::runtime::handle::Handle;
use crate::runtime::limit::Limit;
use crate::runtime::limit::charge::Context;
use crate::runtime::limit::scratch::Scratch;
use crate::text::document::REQUESTS;
use crate::text::keywords::Mode;

use super::dummy_value::{is_dummy_value, is_probe};
use super::match_level::{
    AttributeReads, AttributeSet, MatchLevel, ObservedRequest, SampleKind, limited_when_absent,
};
use super::stats::{AddressRole, AttributeStats, ClientStats, CommonPrefix, Excerpt};

/// The first two slots of an API are the method and the path.
pub(super) const ROUTE_SLOTS: usize = 2;

const METHOD_AND_PATH: AttributeSet = (1 << ROUTE_SLOTS) - 1;

/// A rule or limit, by its index in the API's own handle. A limit includes all its windows, and has
/// the index of the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoverageTarget {
    Rule(usize),
    Limit(usize),
}

/// The metadata of one sampled request.
#[derive(Clone, Copy)]
pub struct Sample<'a> {
    pub kind: SampleKind,
    /// The number of requests that this sample represents.
    pub weight: u64,
    /// The time in seconds, from an arbitrary epoch.
    pub now: u64,
    pub role_of: &'a dyn Fn(IpAddr) -> AddressRole,
}

/// The coverage statistics of one API under one policy.
///
/// Call [`observe`](Self::observe) for each part of a [`Sample`], and then
/// [`finish_sample`](Self::finish_sample) once. An `api` argument must be the API's own handle.
#[derive(Clone, Default)]
pub struct PolicyCoverage {
    pub(super) checks: u64,
    /// Whether some requests were not sampled.
    pub(super) is_partial: bool,
    /// The rules, followed by the limits in order of their numbers.
    pub(super) targets: Vec<TargetStats>,
    /// Indexed by the slots of the API's handle.
    pub(super) attributes: Vec<AttributeStats>,
    pub(super) methods: CommonPrefix,
    pub(super) paths: CommonPrefix,
    pub(super) clients: ClientStats,
    has_costs: bool,
    current: CurrentSample,
}

#[derive(Clone, Default)]
pub(super) struct TargetStats {
    /// `None` for a limit that is off or is a fallback.
    pub(super) target: Option<CoverageTarget>,
    /// The closest that any request came to applying.
    pub(super) best_match: MatchLevel,
    pub(super) reads: AttributeReads,
    pub(super) applied: u64,
    /// The estimated number of requests that skipped the target for lack of an attribute.
    pub(super) skipped: u64,
    /// The best match among the parts of the current sample.
    sample_match: MatchLevel,
}

/// What the parts of the current sample have shown so far.
#[derive(Clone, Copy, Default)]
struct CurrentSample {
    read: AttributeSet,
    present: AttributeSet,
    /// The client's address, and the bit of the `ip` attribute.
    client: Option<(IpAddr, AttributeSet)>,
}

impl PolicyCoverage {
    pub fn new(api: &Handle) -> Self {
        let rules = api.rules.len();
        let limits = api.limits.iter().map(|limit| usize::from(limit.number) + 1).max();
        let mut targets = vec![TargetStats::default(); rules + limits.unwrap_or(0)];
        for (index, stats) in targets[..rules].iter_mut().enumerate() {
            stats.target = Some(CoverageTarget::Rule(index));
        }
        for (index, limit) in api.limits.iter().enumerate() {
            if limit.mode != Mode::Off && !limit.chain.is_fallback {
                targets[target_index(api, limit)]
                    .target
                    .get_or_insert(CoverageTarget::Limit(index));
            }
        }

        let slots = api.slots.iter().enumerate();
        let attributes =
            slots.map(|(at, slot)| AttributeStats::new(&slot.name, api.slots.origin(at)));
        Self { targets, attributes: attributes.collect(), ..Self::default() }
    }

    /// Carries over the previous policy's statistics of clients, and of attributes whose origin is
    /// unchanged.
    pub fn inherit(&mut self, earlier: Self) {
        self.clients = earlier.clients;
        for old in earlier.attributes {
            let mut attributes = self.attributes.iter_mut();
            if let Some(new) =
                attributes.find(|new| new.name == old.name && new.origin == old.origin)
            {
                *new = old;
            }
        }
    }

    /// Returns the estimated number of checks.
    pub fn checks(&self) -> u64 {
        self.checks
    }

    /// Returns the attributes that had a real value in a sample at or after the second `since`.
    pub fn attributes_seen_since(&self, since: u64) -> impl Iterator<Item = &str> {
        let seen =
            self.attributes.iter().filter(move |stats| stats.absence.has_been_good_since(since));
        seen.map(|stats| &*stats.name)
    }

    /// Returns whether any request had an amount of `requests` other than 1.
    pub fn has_costs(&self) -> bool {
        self.has_costs
    }

    /// Records one part of the current sample. `handle` may be the API's or that of a class. The
    /// request's [attributes](crate::Slots::with_attributes) must already be extracted.
    pub fn observe(
        &mut self,
        handle: &Handle,
        part: &RequestPart<'_>,
        kind: SampleKind,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) {
        let routed = handle.facts(&part.request, context, &mut scratch.route);
        let facts = &routed.unwrap_or_else(|_| handle.subject_facts(&part.request, context));
        let rule = handle.rule_for(facts, context).ok().flatten();
        let bits = self.attribute_bits(handle);
        let present = self.record_values(handle, facts, &bits);
        let limited_when_absent = limited_when_absent(handle, facts, &bits);
        let request = ObservedRequest {
            handle,
            facts,
            context,
            kind,
            bits,
            present,
            rule,
            limited_when_absent,
        };

        let read = self.record_matches(&request, part.limits);
        self.current.present |= present;
        if is_probe(facts.path) {
            return;
        }
        self.current.read |= read;
        if !facts.method.is_empty() && kind == SampleKind::Check {
            self.current.read |= METHOD_AND_PATH;
            self.methods.record(facts.method);
            self.paths.record(facts.path);
        }

        let cost = handle.meter(REQUESTS).and_then(|meter| part.request.costs.get(meter));
        self.has_costs |= cost.is_some_and(|cost| *cost != 1);
    }

    /// Adds the current sample to the statistics. Calls `on_skip` for each target that was skipped
    /// for lack of an attribute.
    pub fn finish_sample(&mut self, sample: &Sample<'_>, on_skip: &mut dyn FnMut(CoverageTarget)) {
        let Sample { kind, weight, now, role_of } = *sample;
        self.is_partial |= weight > 1;
        if kind == SampleKind::Check {
            self.checks += weight;
        }

        for stats in &mut self.targets {
            let Some(coverage_target) = stats.target else { continue };
            let match_level = take(&mut stats.sample_match);
            stats.best_match = stats.best_match.max(match_level);
            if match_level == MatchLevel::Applies {
                stats.applied += weight;
            } else if match_level.is_skip() {
                stats.skipped += weight;
                on_skip(coverage_target);
            }
        }

        let CurrentSample { read, present, client } = take(&mut self.current);
        for (slot, attribute) in self.attributes.iter_mut().enumerate() {
            if present & (1 << slot) != 0 {
                attribute.absence.record_good(now);
            } else if read & (1 << slot) != 0 {
                attribute.absence.record_bad(now);
            }
        }

        let Some((address, bit)) = client else { return };
        self.clients.has_address = true;
        match role_of(address) {
            AddressRole::Client => self.clients.record_client(address, now),
            // A proxy's address is harmless if no limit or rule reads it.
            _ if read & bit == 0 => {}
            role => {
                self.clients.reset_if_all_proxies(role_of);
                self.clients.record_proxy(address, role, now);
            }
        }
    }

    /// Records that a rule is known to have applied, even if no sample showed it.
    pub fn record_rule_applied(&mut self, index: usize) {
        self.targets[index].best_match = MatchLevel::Applies;
    }

    /// Records that a limit is known to have applied, even if no sample showed it.
    pub fn record_limit_applied(&mut self, api: &Handle, limit: &Limit) {
        self.targets[target_index(api, limit)].best_match = MatchLevel::Applies;
    }

    /// Returns whether requests match `limit`, but none has had anything to charge.
    pub fn awaits_units(&self, api: &Handle, limit: &Limit) -> bool {
        matches!(
            self.targets[target_index(api, limit)].best_match,
            MatchLevel::NoReport | MatchLevel::NoAmount
        )
    }

    /// Maps each slot of `handle` to the bit of the same attribute in the API's handle.
    fn attribute_bits(&self, handle: &Handle) -> [AttributeSet; SLOTS_MAX] {
        let mut bits = [0; SLOTS_MAX];
        for (bit, slot) in bits.iter_mut().zip(&handle.slots) {
            let position = self.attributes.iter().position(|known| known.name == slot.name);
            *bit = position.map_or(0, |position| 1 << position);
        }
        bits
    }

    /// Records the attribute values, and returns the attributes that have a real value.
    fn record_values(
        &mut self,
        handle: &Handle,
        facts: &Facts<'_>,
        bits: &[AttributeSet],
    ) -> AttributeSet {
        let mut real = 0;
        for (slot, bit) in (0..handle.slots.len() as u16).zip(bits) {
            let Some(stats) = self.attributes.get_mut(bit.trailing_zeros() as usize) else {
                continue;
            };

            let has_tier = handle.tiers.slot == Some(slot) && facts.specifies_tier;
            let recorded_tier = has_tier.then(|| facts.tier_name.unwrap_or(b"?"));
            let Some(value) = facts.value(slot).or(recorded_tier) else { continue };
            if is_dummy_value(value) {
                stats.dummy_value.get_or_insert_with(|| Excerpt::new(value));
                continue;
            }

            real |= bit;
            stats.record_value(value);
            if &*stats.name == "ip" {
                self.current.client = parse_address(value).map(|address| (address, *bit));
            }
        }
        real
    }

    /// Matches the request against every target, and returns the attributes that were read. `named`
    /// has the limits that the caller selected, if any.
    fn record_matches(
        &mut self,
        request: &ObservedRequest<'_>,
        named: Option<&[u16]>,
    ) -> AttributeSet {
        let ObservedRequest { handle, kind, .. } = *request;
        let mut read = 0;
        if kind == SampleKind::Check {
            for (index, stats) in self.targets[..handle.rules.scopes.len()].iter_mut().enumerate() {
                let mut reads = AttributeReads::default();
                stats.sample_match = stats.sample_match.max(request.match_rule(index, &mut reads));
                stats.reads.merge(reads);
                read |= reads.all;
            }
        }

        for (index, limit) in (0..).zip(&handle.limits) {
            let Some(stats) = self.targets.get_mut(target_index(handle, limit)) else { continue };
            let ignores_reports = kind == SampleKind::Report && !limit.charging.counts_reports();
            if stats.target.is_none() || ignores_reports {
                continue;
            }

            let mut reads = AttributeReads::default();
            let match_level = match (named, request.rule) {
                (None, _) => request.match_limit(limit, &mut reads),
                (Some(named), _) if !named.contains(&index) => continue,
                (Some(_), Some(rule)) => MatchLevel::PreemptedByRule(rule),
                (Some(_), None) => request.match_selected_limit(limit, &mut reads),
            };
            stats.sample_match = stats.sample_match.max(match_level);
            if reads.all != 0 && limit.mode_for(request.facts, request.context) != Mode::Off {
                stats.reads.merge(reads);
                read |= reads.all;
            }
        }
        read
    }
}

/// Returns the limit's index in `targets`, which is the same for all handles of an API.
fn target_index(handle: &Handle, limit: &Limit) -> usize {
    handle.rules.len() + usize::from(limit.number)
}
