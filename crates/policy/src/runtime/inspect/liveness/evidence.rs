//! Adds up what the requests of one API show. To examine a request allocates nothing.
//!
//! Suppose that a limit has `per = ["user"]`, but the gateway sends `user_id`. For each limit and
//! rule, [`Evidence`] remembers the nearest [`Fit`] of any request: here, that the key lacks
//! `user`. A value is *real* unless it is a [stand-in](is_stand_in), such as `${user}`.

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
use crate::text::words::Mode;

use super::fit::{AttributeSet, Examined, Fit, Occasion, Reads};
use super::seen::{AddressRole, CommonStart, Excerpt, SeenAttribute, SeenClients};
use super::stand_in::{is_probe, is_stand_in};

/// The slots of the method and the path.
pub(super) const ROUTE_SLOTS: usize = 2;

/// The set of these two slots, which come first.
const METHOD_AND_PATH: AttributeSet = (1 << ROUTE_SLOTS) - 1;

/// A rule, or a limit with all its windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guard {
    /// By its index in [`Handle::rules`].
    Rule(usize),
    /// By the index of its first window in the API's own handle.
    Limit(usize),
}

/// A check or a report that is examined, perhaps in place of several.
#[derive(Clone, Copy)]
pub struct Sample<'a> {
    /// Which of the two it is.
    pub occasion: Occasion,
    /// How many it stands for.
    pub weight: u64,
    /// Its time, in seconds from any beginning.
    pub now: u64,
    /// Tells proxies from clients.
    pub role_of: &'a dyn Fn(IpAddr) -> AddressRole,
}

/// What the requests of one API have shown under one policy. For each [`Sample`], call
/// [`examine`](Self::examine) with all its parts, and then [`conclude`](Self::conclude). An
/// argument `api` is always the API's own handle.
#[derive(Clone, Default)]
pub struct Evidence {
    pub(super) checks: u64,
    /// Whether some requests were not examined.
    pub(super) is_partial: bool,
    /// The rules, and then the limits by their numbers.
    pub(super) guards: Vec<SeenGuard>,
    pub(super) attributes: Vec<SeenAttribute>,
    pub(super) methods: CommonStart,
    pub(super) paths: CommonStart,
    pub(super) clients: SeenClients,
    has_costs: bool,
    current: CurrentSample,
}

#[derive(Clone, Default)]
pub(super) struct SeenGuard {
    /// `None` for a limit that is off, or only pays for another.
    pub(super) guard: Option<Guard>,
    /// The nearest that any request has come to it.
    pub(super) nearest: Fit,
    pub(super) reads: Reads,
    /// The requests to which it has applied.
    pub(super) applied: u64,
    /// The requests that it has skipped for a missing attribute.
    pub(super) skipped: u64,
    /// The nearest fit of the parts of the current sample.
    in_sample: Fit,
}

/// What the parts of a sample have shown so far.
#[derive(Clone, Copy, Default)]
struct CurrentSample {
    /// The attributes that a limit or a rule has looked at.
    read: AttributeSet,
    /// The attributes that had a real value.
    real: AttributeSet,
    /// The client's address, with the bit of its attribute.
    client: Option<(IpAddr, AttributeSet)>,
}

impl Evidence {
    /// No evidence yet.
    pub fn new(api: &Handle) -> Self {
        let rules = api.rules.len();
        let limits = api.limits.iter().map(|limit| usize::from(limit.number) + 1).max();
        let mut guards = vec![SeenGuard::default(); rules + limits.unwrap_or(0)];
        for (index, seen) in guards[..rules].iter_mut().enumerate() {
            seen.guard = Some(Guard::Rule(index));
        }
        for (index, limit) in api.limits.iter().enumerate() {
            if limit.mode != Mode::Off && !limit.chain.is_fallback {
                guards[guard_index(api, limit)].guard.get_or_insert(Guard::Limit(index));
            }
        }

        let slots = api.slots.iter().enumerate();
        let attributes =
            slots.map(|(at, slot)| SeenAttribute::new(&slot.name, api.slots.origin(at)));
        Self { guards, attributes: attributes.collect(), ..Self::default() }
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
    pub fn examine(
        &mut self,
        handle: &Handle,
        part: &RequestPart<'_>,
        occasion: Occasion,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) {
        let routed = handle.facts(&part.request, context, &mut scratch.route);
        let facts = &routed.unwrap_or_else(|_| handle.subject_facts(&part.request, context));
        let rule = handle.rules.rule_for(facts).ok().flatten();
        let bits = self.bits_of(handle);
        let real = self.note_values(handle, facts, &bits);
        let request = Examined { handle, facts, context, occasion, bits, real, rule };

        let read = self.note_fits(&request, part.limits);
        self.current.real |= real;
        if is_probe(facts.path) {
            return;
        }
        self.current.read |= read;
        if !facts.method.is_empty() && occasion == Occasion::Check {
            self.current.read |= METHOD_AND_PATH;
            self.methods.note(facts.method);
            self.paths.note(facts.path);
        }

        let cost = handle.meter(REQUESTS).and_then(|meter| part.request.costs.get(meter));
        self.has_costs |= cost.is_some_and(|cost| *cost != 1);
    }

    /// Ends a sample. The weight of a check is added to [`checks`](Self::checks). `on_skip` is
    /// called with each limit or rule that has skipped the sample for a missing attribute.
    pub fn conclude(&mut self, sample: &Sample<'_>, on_skip: &mut dyn FnMut(Guard)) {
        let Sample { occasion, weight, now, role_of } = *sample;
        self.is_partial |= weight > 1;
        if occasion == Occasion::Check {
            self.checks += weight;
        }

        for seen in &mut self.guards {
            let Some(guard) = seen.guard else { continue };
            let fit = take(&mut seen.in_sample);
            seen.nearest = seen.nearest.max(fit);
            if fit == Fit::Applies {
                seen.applied += weight;
            } else if fit.is_skip() {
                seen.skipped += weight;
                on_skip(guard);
            }
        }

        let CurrentSample { read, real, client } = take(&mut self.current);
        for (slot, attribute) in self.attributes.iter_mut().enumerate() {
            if real & (1 << slot) != 0 {
                attribute.absence.note_good(now);
            } else if read & (1 << slot) != 0 {
                attribute.absence.note_bad(now);
            }
        }

        let Some((address, bit)) = client else { return };
        self.clients.has_address = true;
        match role_of(address) {
            AddressRole::Client => self.clients.note_client(address, now),
            // A proxy's address does no harm if no limit or rule has read it.
            _ if read & bit == 0 => {}
            role => {
                self.clients.revise(role_of);
                self.clients.note_proxy(address, role, now);
            }
        }
    }

    /// Notes that a rule has answered a request, which may not have been examined.
    pub fn confirm_rule(&mut self, index: usize) {
        self.guards[index].nearest = Fit::Applies;
    }

    /// Notes that a limit has counted a request, which may not have been examined.
    pub fn confirm_limit(&mut self, api: &Handle, limit: &Limit) {
        self.guards[guard_index(api, limit)].nearest = Fit::Applies;
    }

    /// Whether a limit has matched requests, and only lacks an amount or a report.
    pub fn awaits_units(&self, api: &Handle, limit: &Limit) -> bool {
        matches!(self.guards[guard_index(api, limit)].nearest, Fit::NoReport | Fit::NoAmount)
    }

    /// Translates the slots of a handle to those of the API. If `user` has slot 0 in a class and
    /// slot 3 in the API, entry 0 is `1 << 3`.
    fn bits_of(&self, handle: &Handle) -> [AttributeSet; SLOTS_MAX] {
        let mut bits = [0; SLOTS_MAX];
        for (bit, slot) in bits.iter_mut().zip(&handle.slots) {
            let position = self.attributes.iter().position(|known| known.name == slot.name);
            *bit = position.map_or(0, |position| 1 << position);
        }
        bits
    }

    /// Returns the attributes that have a real value.
    fn note_values(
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

            let has_tier = handle.tiers.slot == Some(slot) && facts.names_tier;
            let recorded_tier = has_tier.then(|| facts.tier_name.unwrap_or(b"?"));
            let Some(value) = facts.value(slot).or(recorded_tier) else { continue };
            if is_stand_in(value) {
                seen.stand_in.get_or_insert_with(|| Excerpt::new(value));
                continue;
            }

            real |= bit;
            seen.note_value(value);
            if &*seen.name == "ip" {
                self.current.client = parse_address(value).map(|address| (address, *bit));
            }
        }
        real
    }

    /// Returns the attributes that were read. `named` are the limits that the caller picked.
    fn note_fits(&mut self, request: &Examined<'_>, named: Option<&[u16]>) -> AttributeSet {
        let Examined { handle, occasion, .. } = *request;
        let mut read = 0;
        if occasion == Occasion::Check {
            for (index, seen) in self.guards[..handle.rules.scopes.len()].iter_mut().enumerate() {
                let mut reads = Reads::default();
                seen.in_sample = seen.in_sample.max(request.fit_of_rule(index, &mut reads));
                seen.reads.add(reads);
                read |= reads.all;
            }
        }

        for (index, limit) in (0..).zip(&handle.limits) {
            let Some(seen) = self.guards.get_mut(guard_index(handle, limit)) else { continue };
            let ignores_occasion = occasion == Occasion::Report && !limit.charging.counts_reports();
            if seen.guard.is_none() || ignores_occasion {
                continue;
            }

            let mut reads = Reads::default();
            let fit = match (named, request.rule) {
                (None, _) => request.fit_of_limit(limit, &mut reads),
                (Some(named), _) if !named.contains(&index) => continue,
                (Some(_), Some(rule)) => Fit::Ruled(rule),
                (Some(_), None) => request.fit_of_chosen(limit, &mut reads),
            };
            seen.in_sample = seen.in_sample.max(fit);
            if reads.all != 0 && limit.mode_for(request.facts, request.context) != Mode::Off {
                seen.reads.add(reads);
                read |= reads.all;
            }
        }
        read
    }
}

/// The index of a limit among the guards. It is the same for all handles of an API.
fn guard_index(handle: &Handle, limit: &Limit) -> usize {
    handle.rules.len() + usize::from(limit.number)
}
