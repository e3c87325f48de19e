//! Decides logged requests under one policy, as a standalone node would, and tallies the results.
//!
//! A log line describes a finished request, whereas a server sees a check at the start and possibly
//! a usage report at the end. Each line is therefore resolved into both, and the check does not see
//! what only the response reveals.

use std::collections::BTreeSet;

use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_policy::{
    Action, Amendment, Call, Handle, Mode, OverrideRecord, Policy, REQUESTS, Request, ResolveError,
    Resolved, ResolvedCheck, RuleEffect, Scratch, SlotUse, ValueProblem, Waiting,
};

use crate::ReplayError;
use crate::counters::{Counters, ResolvedRequest};
use crate::customers::Customers;
use crate::incomplete::IncompleteRequests;
use crate::log::{IP, Log, LoggedRequest, METHOD, PATH};
use crate::never_applied::LogCoverage;
use crate::peaks::{ChargeOwner, Peaks, Suggestion};
use crate::range::DenialRange;
use crate::sources::ValueSources;
use crate::tally::{DenialCause, DenialTally, RequestOutcome};

/// With more customers than this, counters are unlikely to be in the CPU cache, and are prefetched.
const CACHED_CUSTOMERS_MAX: usize = 2048;

/// The counters and tally for one policy. A replay has one run, or two with `--against`.
pub(crate) struct PolicyRun<'p> {
    policy: &'p Policy,
    pub(crate) handle: &'p Handle,
    log: &'p Log,
    pub(crate) customers: Customers,
    sources: ValueSources,
    /// The limits that were turned off because they need an attribute that the logs never have.
    pub(crate) skipped_limits: BTreeSet<&'p str>,
    counters: Counters,
    range: Option<DenialRange>,
    peaks: Option<Peaks>,
    pub(crate) tally: DenialTally,
    pub(crate) incomplete: IncompleteRequests<'p>,
    pub(crate) coverage: LogCoverage<'p>,
    buffers: Buffers,
}

/// Data about the current request. The allocations are reused between requests.
#[derive(Default)]
struct Buffers {
    scratch: Scratch,
    costs: Vec<u64>,
    charges: Vec<Charge>,
    /// The limit index of each of `charges`.
    limits: Vec<u16>,
    /// The charges of the usage report that a gateway sends when the request ends.
    report_charges: Vec<Charge>,
    /// The limit index of each of `report_charges`.
    report_limits: Vec<u16>,
    /// The customer index of each of `charges`.
    customers: Vec<u32>,
    /// The encoded name of a customer.
    name: Vec<u8>,
}

impl<'p> PolicyRun<'p> {
    pub(crate) fn new(
        policy: &'p Policy,
        handle: &'p Handle,
        customers: Customers,
        log: &'p Log,
    ) -> Self {
        let (first, last) = log.stats.time_range.unwrap_or_default();
        Self {
            policy,
            handle,
            log,
            sources: ValueSources::new(handle, log, &customers.identities),
            customers,
            skipped_limits: BTreeSet::new(),
            counters: Counters::new(first, policy.seed()).with_billing(handle),
            range: None,
            peaks: None,
            tally: DenialTally::new(first, last),
            incomplete: IncompleteRequests::new(handle, log),
            coverage: LogCoverage::new(handle),
            buffers: Buffers::default(),
        }
    }

    fn empty_counters(&self) -> Counters {
        let (first_start, _) = self.log.stats.time_range.unwrap_or_default();
        Counters::new(first_start, self.policy.seed())
    }

    /// Enables estimating the range of denials, if any request has a whole-second timestamp.
    pub(crate) fn with_range(self) -> Self {
        if self.log.stats.with_coarse_time == 0 {
            return self;
        }

        let range = DenialRange::new(|| self.empty_counters().with_billing(self.handle));
        Self { range: Some(range), ..self }
    }

    /// Enables tracking peaks, which suggestions need.
    pub(crate) fn with_peaks(self) -> Self {
        Self { peaks: Some(Peaks::new(self.empty_counters())), ..self }
    }

    /// Returns the attributes that limits or rules read, and that neither the logs nor the identity
    /// records supply.
    pub(crate) fn missing_attributes(&self) -> impl Iterator<Item = &'p str> {
        let slots = self.handle.slots().iter().zip(&self.sources.is_missing);
        let slots = slots.filter(|(slot, missing)| **missing && !slot.is_carrier());
        slots
            .filter(|(slot, _)| matches!(slot.slot_use, SlotUse::Key | SlotUse::Select))
            .map(|(slot, _)| &*slot.name)
    }

    /// Returns the lowest and highest estimate of the denials, or `None` if there is no spread.
    pub(crate) fn range(&self) -> Option<[u64; 2]> {
        self.range.as_ref()?.bounds(self.tally.denied)
    }

    pub(crate) fn suggestions(&self) -> Vec<Suggestion> {
        self.peaks.as_ref().map_or(Vec::new(), |peaks| peaks.suggestions(self.handle))
    }

    pub(crate) fn cause_name(&self, cause: DenialCause) -> String {
        match cause {
            DenialCause::Limit(index) => self.handle.limits()[usize::from(index)].qualified_name(),
            DenialCause::Rule(index) => {
                format!("rule {}", self.handle.rules()[usize::from(index)].title())
            }
            DenialCause::Attribute(slot) => {
                format!("no valid {}", self.handle.slots()[usize::from(slot)].name)
            }
            DenialCause::Invalid => "invalid request".to_owned(),
        }
    }

    /// Decides and tallies one request. Returns the cause of the denial, or `None` if the request
    /// is allowed. Requests must arrive in order of start time.
    pub(crate) fn decide(
        &mut self,
        logged: &LoggedRequest<'_>,
    ) -> Result<Option<DenialCause>, ReplayError> {
        let values: Vec<_> =
            self.sources.slots.iter().map(|index| logged.value_or_default(*index)).collect();
        let mut costs = std::mem::take(&mut self.buffers.costs);
        costs.clear();
        for (indexes, meter) in self.sources.meters.iter().zip(self.handle.meters()) {
            costs.push(logged.sum(indexes).unwrap_or(default_cost(meter)));
        }

        let request = Request { values: &values, costs: &costs };
        let denial = self.handle.slots().with_attributes(&request, |finished_request| {
            let resolved = self.resolve(finished_request, logged);
            if let Some(missing) = self.missing_field(&resolved, finished_request, logged) {
                self.incomplete.record(missing);
            }
            self.record_coverage(&resolved, finished_request, logged);
            self.count(resolved, finished_request, logged)
        })?;

        self.buffers.costs = costs;
        self.tally.finish_request(logged.entry.start, denial);
        Ok(denial)
    }

    fn record_coverage(
        &mut self,
        resolved: &Result<Resolved, ResolveError>,
        request: &Request<'_>,
        logged: &LoggedRequest<'_>,
    ) {
        let rule = resolved.ok().and_then(|resolved| resolved.rule);
        self.coverage.record_request(request, rule, &self.customers.context_at(logged.entry.start));
        self.coverage.record_charges(&self.buffers.charges, &self.buffers.limits);
        self.coverage.record_charges(&self.buffers.report_charges, &self.buffers.report_limits);
    }

    /// Returns the field that makes this request incomplete, if any.
    fn missing_field(
        &mut self,
        resolved: &Result<Resolved, ResolveError>,
        request: &Request<'_>,
        logged: &LoggedRequest<'_>,
    ) -> Option<&'p str> {
        let slot = match resolved {
            Ok(Resolved { rule: Some(_), .. }) => None,
            Ok(Resolved { unusable_attribute: Some(unusable), .. }) => Some(unusable.slot),
            Err(ResolveError::BadAttribute { slot, .. }) => Some(*slot),
            // A limit that skips requests without an attribute does not show up in `resolved`.
            _ if self.incomplete.has_unlogged_attribute(logged) => {
                let context = self.customers.context_at(logged.entry.start);
                let missing =
                    self.handle.missing_slots(request, &context, &mut self.buffers.scratch);
                missing.into_iter().find(|slot| {
                    self.incomplete.is_unlogged(logged, self.sources.slots[usize::from(*slot)])
                })
            }
            _ => None,
        };

        let Buffers { limits, report_limits, .. } = &self.buffers;
        match slot {
            Some(slot) => Some(&self.handle.slots()[usize::from(slot)].name),
            None => {
                self.incomplete.missing_field(logged, limits.iter().chain(report_limits).copied())
            }
        }
    }

    /// Resolves the request's check, and its report if the API counts reports, into `buffers`.
    fn resolve(
        &mut self,
        finished_request: &Request<'_>,
        logged: &LoggedRequest<'_>,
    ) -> Result<Resolved, ResolveError> {
        let handle = self.handle;
        let start = logged.entry.start;
        let has_reports = handle.counts_reports();
        // The caller also reads these buffers after an error.
        self.buffers.report_charges.clear();
        self.buffers.report_limits.clear();

        let resolved = if has_reports {
            self.resolve_before_response(finished_request, start)?
        } else {
            self.resolve_check(finished_request, start)?
        };

        if has_reports {
            let Buffers { scratch, report_charges, report_limits, .. } = &mut self.buffers;
            let context = self.customers.context_at(start + logged.duration());
            let report = Call::new(*finished_request, Action::Amend(Amendment::REPORT));
            // Errors are ignored: a server rejects a report that lacks an attribute, and also
            // charges nothing.
            let _ = handle.resolve(report, &context, scratch, report_charges, report_limits);
        }
        Ok(resolved)
    }

    /// Resolves the check without the status and the costs that only the response reveals.
    fn resolve_before_response(
        &mut self,
        finished_request: &Request<'_>,
        start: u64,
    ) -> Result<Resolved, ResolveError> {
        let mut values = finished_request.values.to_vec();
        if let Some(slot) = self.handle.slot("status") {
            values[slot] = None;
        }

        let mut costs = finished_request.costs.to_vec();
        for &meter in &self.sources.reported_meters {
            costs[meter] = default_cost(&self.handle.meters()[meter]);
        }

        self.resolve_check(&Request { values: &values, costs: &costs }, start)
    }

    /// Resolves a check. If a limit needs an attribute that the logs never have, turns the limit
    /// off and retries, because the limit would otherwise deny every request.
    fn resolve_check(
        &mut self,
        request: &Request<'_>,
        start: u64,
    ) -> Result<Resolved, ResolveError> {
        loop {
            let Buffers { scratch, charges, limits, .. } = &mut self.buffers;
            charges.clear();
            limits.clear();
            let context = self.customers.context_at(start);
            let call = Call::new(*request, Action::Check(Waiting::ANY_DELAY));
            let resolved = self.handle.resolve(call, &context, scratch, charges, limits);
            let resolved = resolved.map(|call| call.resolved);

            let (limit, missing_slot) = match resolved {
                Ok(Resolved { unusable_attribute: Some(unusable), .. }) => {
                    (unusable.limit, unusable.slot)
                }
                Err(ResolveError::BadAttribute {
                    limit: Some(limit),
                    slot,
                    problem: ValueProblem::Missing,
                }) => (limit, slot),
                _ => return resolved,
            };
            if !self.sources.is_missing[usize::from(missing_slot)] || !self.skip_limit(limit) {
                return resolved;
            }
        }
    }

    /// Turns a limit off with an override. Returns `false` if the limit was already skipped or the
    /// override is rejected.
    fn skip_limit(&mut self, limit: u16) -> bool {
        let name = &*self.handle.limits()[usize::from(limit)].name;
        let off = OverrideRecord {
            api: self.handle.api().to_owned(),
            limit: name.to_owned(),
            mode: Some(Mode::Off),
            ..OverrideRecord::default()
        };
        self.skipped_limits.insert(name) && self.customers.overrides.set(&off, self.policy).is_ok()
    }

    /// Tallies a resolved request, and checks it against the counters if limits apply.
    fn count(
        &mut self,
        resolved: Result<Resolved, ResolveError>,
        request: &Request<'_>,
        logged: &LoggedRequest<'_>,
    ) -> Result<Option<DenialCause>, ReplayError> {
        let cause = match resolved {
            Ok(Resolved { rule: Some(rule), .. }) => {
                match self.handle.rules()[usize::from(rule)].effect {
                    RuleEffect::Deny => DenialCause::Rule(rule),
                    RuleEffect::Bypass => return Ok(None),
                }
            }
            Ok(resolved) if resolved.unmatched => {
                let method = logged.value_or_default(METHOD).unwrap_or_default();
                let path = logged.value_or_default(PATH).unwrap_or_default();
                self.tally.count_uncovered(&self.handle.routing.endpoint(method, path));
                return Ok(None);
            }
            Ok(resolved) => return self.check(&resolved, request, logged),
            Err(ResolveError::BadAttribute { slot, .. }) => DenialCause::Attribute(slot),
            Err(_) => DenialCause::Invalid,
        };

        let context = self.customers.context_at(logged.entry.start);
        let name = &mut self.buffers.name;
        self.handle.write_customer(None, request, &context, logged.value(IP), name);
        let customer = self.tally.record_customer(name)?;
        self.tally.count(customer, cause, RequestOutcome::Denied, logged.entry.start);
        Ok(Some(cause))
    }

    fn check(
        &mut self,
        resolved: &Resolved,
        request: &Request<'_>,
        logged: &LoggedRequest<'_>,
    ) -> Result<Option<DenialCause>, ReplayError> {
        // Overlap loading the counters with the customer lookup.
        if self.tally.customers.len() > CACHED_CUSTOMERS_MAX {
            self.counters.prefetch(&self.buffers.charges);
            if let Some(range) = &self.range {
                range.prefetch(&self.buffers.charges);
            }
        }
        self.find_customers(request, logged)?;

        let Buffers { scratch, charges, limits, report_charges, customers, .. } = &mut self.buffers;
        let start = logged.entry.start;
        let resolved_request =
            ResolvedRequest { charges, duration: logged.duration(), report: report_charges };
        let mut decision = self.counters.check(start, &resolved_request)?;
        let readings = self.counters.readings();
        if let Some(range) = &mut self.range {
            range.check(logged.estimated_starts, &resolved_request, decision.verdict)?;
        }
        let check =
            ResolvedCheck { resolved, charges, limits, with_request: &|_, visit| visit(request) };
        let context = self.customers.context_at(start);
        self.handle.finish(check, &context, scratch, &mut decision, readings);

        if decision.verdict == Verdict::Allow && decision.delay.get() > 0 {
            self.tally.delayed += 1;
        }

        let denying = decision.binding.filter(|_| decision.verdict == Verdict::Deny);
        for (index, reading) in readings.iter().enumerate() {
            let request_outcome = match reading.effect {
                _ if denying == Some(index) => RequestOutcome::Denied,
                Effect::Shadow if !reading.fits => RequestOutcome::WouldBeDenied,
                Effect::Standby => continue,
                _ => RequestOutcome::Counted,
            };
            self.tally.count(
                customers[index],
                DenialCause::Limit(limits[index]),
                request_outcome,
                start,
            );
        }
        let denial =
            denying.map_or(DenialCause::Invalid, |index| DenialCause::Limit(limits[index]));

        self.count_peaks(resolved, request, logged)?;
        Ok((decision.verdict == Verdict::Deny).then_some(denial))
    }

    /// Fills `buffers.customers`. Adjacent limits with the same key attributes share one lookup.
    fn find_customers(
        &mut self,
        request: &Request<'_>,
        logged: &LoggedRequest<'_>,
    ) -> Result<(), ReplayError> {
        let Buffers { limits, customers, name, .. } = &mut self.buffers;
        let context = self.customers.context_at(logged.entry.start);

        customers.clear();
        let mut previous = None;
        for limit in limits.iter().map(|index| &self.handle.limits()[usize::from(*index)]) {
            let customer = match previous {
                Some((per, customer)) if per == limit.keys.names() => customer,
                _ => {
                    self.handle.write_customer(
                        Some(limit),
                        request,
                        &context,
                        logged.value(IP),
                        name,
                    );
                    self.tally.record_customer(name)?
                }
            };
            customers.push(customer);
            previous = Some((limit.keys.names(), customer));
        }
        Ok(())
    }

    fn count_peaks(
        &mut self,
        resolved: &Resolved,
        request: &Request<'_>,
        logged: &LoggedRequest<'_>,
    ) -> Result<(), ReplayError> {
        let Some(peaks) = &mut self.peaks else { return Ok(()) };
        let Buffers { charges, limits, report_charges, customers, .. } = &self.buffers;
        let context = self.customers.context_at(logged.entry.start);

        let mut owners = Vec::with_capacity(charges.len());
        for (index, charge) in charges.iter().enumerate() {
            let limit = &self.handle.limits()[usize::from(limits[index])];
            let has_default_quota =
                !self.handle.is_overridden(limit, charge.key, request, &context);
            // A limit that is not per customer has one shared counter, and so one peak.
            let customer = if limit.keys.is_per_customer() { customers[index] } else { 0 };
            owners.push(ChargeOwner {
                limit: limits[index],
                tier: self.handle.tier_name(resolved),
                customer: has_default_quota.then_some(customer),
            });
        }

        let resolved_request =
            ResolvedRequest { charges, duration: logged.duration(), report: report_charges };
        peaks.record(self.handle, logged.entry.start, &resolved_request, &owners)
    }
}

fn default_cost(meter: &str) -> u64 {
    if meter == REQUESTS { 1 } else { 0 }
}
