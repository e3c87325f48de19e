//! Adds up what the requests of one API show. To examine a request allocates nothing.
//!
//! Suppose that a limit has `per = ["user"]`, but the gateway sends `user_id`. For each limit and
//! rule, [`PolicyCoverage`] remembers the nearest [`MatchLevel`] of any request: here, that the key lacks
//! `user`. A value is *real* unless it is a [stand-in](is_dummy_value), such as `${user}`.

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
use super::match_level::{AttributeReads, AttributeSet, MatchLevel, ObservedRequest, SampleKind};
use super::stats::{AddressRole, AttributeStats, ClientStats, CommonPrefix, Excerpt};

/// The slots of the method and the path.
pub(super) const ROUTE_SLOTS: usize = 2;

/// The set of these two slots, which come first.
const METHOD_AND_PATH: AttributeSet = (1 << ROUTE_SLOTS) - 1;

/// A rule, or a limit with all its windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoverageTarget {
    /// By its index in [`Handle::rules`].
    Rule(usize),
    /// By the index of its first window in the API's own handle.
    Limit(usize),
}

/// A check or a report that is examined, perhaps in place of several.
#[derive(Clone, Copy)]
pub struct Sample<'a> {
    /// Which of the two it is.
    pub kind: SampleKind,
    /// How many it stands for.
    pub weight: u64,
    /// Its time, in seconds from any beginning.
    pub now: u64,
    /// Tells proxies from clients.
    pub role_of: &'a dyn Fn(IpAddr) -> AddressRole,
}

/// What the requests of one API have shown under one policy. For each [`Sample`], call
/// [`observe`](Self::observe) with all its parts, and then [`finish_sample`](Self::finish_sample). An
/// argument `api` is always the API's own handle.
#[derive(Clone, Default)]
pub struct PolicyCoverage {
    pub(super) checks: u64,
    /// Whether some requests were not examined.
    pub(super) is_partial: bool,
    /// The rules, and then the limits by their numbers.
    pub(super) targets: Vec<TargetStats>,
    pub(super) attributes: Vec<AttributeStats>,
    pub(super) methods: CommonPrefix,
    pub(super) paths: CommonPrefix,
    pub(super) clients: ClientStats,
    has_costs: bool,
    current: CurrentSample,
}

#[derive(Clone, Default)]
pub(super) struct TargetStats {
    /// `None` for a limit that is off, or only pays for another.
    pub(super) target: Option<CoverageTarget>,
    /// The nearest that any request has come to it.
    pub(super) best_match: MatchLevel,
    pub(super) reads: AttributeReads,
    /// The requests to which it has applied.
    pub(super) applied: u64,
    /// The requests that it has skipped for a missing attribute.
    pub(super) skipped: u64,
    /// The nearest fit of the parts of the current sample.
    sample_match: MatchLevel,
}

/// What the parts of a sample have shown so far.
#[derive(Clone, Copy, Default)]
struct CurrentSample {
    /// The attributes that a limit or a rule has looked at.
    read: AttributeSet,
    /// The attributes that had a real value.
    present: AttributeSet,
    /// The client's address, with the bit of its attribute.
    client: Option<(IpAddr, AttributeSet)>,
}

impl PolicyCoverage {
    /// No evidence yet.
    pub fn new(api: &Handle) -> Self {
        let rules = api.rules.len();
        let limits = api.limits.iter().map(|limit| usize::from(limit.number) + 1).max();
        let mut targets = vec![TargetStats::default(); rules + limits.unwrap_or(0)];
        for (index, seen) in targets[..rules].iter_mut().enumerate() {
            seen.target = Some(CoverageTarget::Rule(index));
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

    /// Takes over from an earlier policy what is still true: what was seen of clients, and of
    /// attributes that have kept their source.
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

    /// The number of checks that the samples stand for.
    pub fn checks(&self) -> u64 {
        self.checks
    }

    /// Whether some request has counted as more or less than one.
    pub fn has_costs(&self) -> bool {
        self.has_costs
    }

    /// Looks at a request of the API or of one of its classes. It has its
    /// [attributes](crate::Slots::with_attributes) already.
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
        let rule = handle.rules.rule_for(facts).ok().flatten();
        let bits = self.attribute_bits(handle);
        let present = self.record_values(handle, facts, &bits);
        let request = ObservedRequest { handle, facts, context, kind, bits, present, rule };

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

    /// Ends a sample. The weight of a check is added to [`checks`](Self::checks). `on_skip` is
    /// called with each limit or rule that has skipped the sample for a missing attribute.
    pub fn finish_sample(&mut self, sample: &Sample<'_>, on_skip: &mut dyn FnMut(CoverageTarget)) {
        let Sample { kind, weight, now, role_of } = *sample;
        self.is_partial |= weight > 1;
        if kind == SampleKind::Check {
            self.checks += weight;
        }

        for seen in &mut self.targets {
            let Some(coverage_target) = seen.target else { continue };
            let match_level = take(&mut seen.sample_match);
            seen.best_match = seen.best_match.max(match_level);
            if match_level == MatchLevel::Applies {
                seen.applied += weight;
            } else if match_level.is_skip() {
                seen.skipped += weight;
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
            // A proxy's address does no harm if no limit or rule has read it.
            _ if read & bit == 0 => {}
            role => {
                self.clients.reset_if_all_proxies(role_of);
                self.clients.record_proxy(address, role, now);
            }
        }
    }

    /// Notes that a rule has answered a request, which may not have been examined.
    pub fn record_rule_applied(&mut self, index: usize) {
        self.targets[index].best_match = MatchLevel::Applies;
    }

    /// Notes that a limit has counted a request, which may not have been examined.
    pub fn record_limit_applied(&mut self, api: &Handle, limit: &Limit) {
        self.targets[target_index(api, limit)].best_match = MatchLevel::Applies;
    }

    /// Whether a limit has matched requests, and only lacks an amount or a report.
    pub fn awaits_units(&self, api: &Handle, limit: &Limit) -> bool {
        matches!(
            self.targets[target_index(api, limit)].best_match,
            MatchLevel::NoReport | MatchLevel::NoAmount
        )
    }

    /// Translates the slots of a handle to those of the API. If `user` has slot 0 in a class and
    /// slot 3 in the API, entry 0 is `1 << 3`.
    fn attribute_bits(&self, handle: &Handle) -> [AttributeSet; SLOTS_MAX] {
        let mut bits = [0; SLOTS_MAX];
        for (bit, slot) in bits.iter_mut().zip(&handle.slots) {
            let position = self.attributes.iter().position(|known| known.name == slot.name);
            *bit = position.map_or(0, |position| 1 << position);
        }
        bits
    }

    /// Returns the attributes that have a real value.
    fn record_values(
        &mut self,
        handle: &Handle,
        facts: &Facts<'_>,
        bits: &[AttributeSet],
    ) -> AttributeSet {
        let mut real = 0;
        for (slot, bit) in (0..handle.slots.len() as u16).zip(bits) {
            let Some(seen) = self.attributes.get_mut(bit.trailing_zeros() as usize) else {
                continue;
            };

            let has_tier = handle.tiers.slot == Some(slot) && facts.specifies_tier;
            let recorded_tier = has_tier.then(|| facts.tier_name.unwrap_or(b"?"));
            let Some(value) = facts.value(slot).or(recorded_tier) else { continue };
            if is_dummy_value(value) {
                seen.dummy_value.get_or_insert_with(|| Excerpt::new(value));
                continue;
            }

            real |= bit;
            seen.record_value(value);
            if &*seen.name == "ip" {
                self.current.client = parse_address(value).map(|address| (address, *bit));
            }
        }
        real
    }

    /// Returns the attributes that were read. `named` are the limits that the caller picked.
    fn record_matches(
        &mut self,
        request: &ObservedRequest<'_>,
        named: Option<&[u16]>,
    ) -> AttributeSet {
        let ObservedRequest { handle, kind, .. } = *request;
        let mut read = 0;
        if kind == SampleKind::Check {
            for (index, seen) in self.targets[..handle.rules.scopes.len()].iter_mut().enumerate() {
                let mut reads = AttributeReads::default();
                seen.sample_match = seen.sample_match.max(request.match_rule(index, &mut reads));
                seen.reads.merge(reads);
                read |= reads.all;
            }
        }

        for (index, limit) in (0..).zip(&handle.limits) {
            let Some(seen) = self.targets.get_mut(target_index(handle, limit)) else { continue };
            let ignores_occasion = kind == SampleKind::Report && !limit.charging.counts_reports();
            if seen.target.is_none() || ignores_occasion {
                continue;
            }

            let mut reads = AttributeReads::default();
            let match_level = match (named, request.rule) {
                (None, _) => request.match_limit(limit, &mut reads),
                (Some(named), _) if !named.contains(&index) => continue,
                (Some(_), Some(rule)) => MatchLevel::PreemptedByRule(rule),
                (Some(_), None) => request.match_selected_limit(limit, &mut reads),
            };
            seen.sample_match = seen.sample_match.max(match_level);
            if reads.all != 0 && limit.mode_for(request.facts, request.context) != Mode::Off {
                seen.reads.merge(reads);
                read |= reads.all;
            }
        }
        read
    }
}

/// The index of a limit among the guards. It is the same for all handles of an API.
fn target_index(handle: &Handle, limit: &Limit) -> usize {
    handle.rules.len() + usize::from(limit.number)
}
