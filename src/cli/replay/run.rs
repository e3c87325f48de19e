//! Decides the requests of a log by one policy, as a single server would.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

use crate::access_log::{Entries, Entry};
use crate::cli::bulk::{progress, write_cell};
use crate::engine::charge::{Charge, Effect};
use crate::engine::decision::Verdict;
use crate::engine::time::{SECOND, UtcTime};
use crate::engine::turn::Patience;
use crate::policy::{
    Context, Handle, Mode, Origin, OverrideRecord, Policy, REQUESTS, Request, ResolveError,
    Resolved, RuleEffect, Scratch, SlotUse, ValueProblem, format_time,
};

use super::ReplayError;
use super::counters::{Call, Counters};
use super::inputs::{Customers, Log};
use super::peaks::{Owner, Peaks, Suggestion};
use super::tally::{Cause, Fate, Tally};

/// The places of [`ALWAYS`](super::inputs::ALWAYS) among the values of a request.
const METHOD: usize = 0;
const PATH: usize = 1;
const IP: usize = 3;

/// The progress bar moves after so many requests.
const PROGRESS_REQUESTS: u64 = 1 << 14;

/// One request of a log.
struct Logged<'l> {
    values: &'l [Option<&'l [u8]>],
    /// When it began: as the log says, and by the two guesses for times in whole seconds.
    starts: [u64; 3],
    duration: u64,
}

/// The replay of one policy.
pub(super) struct Run<'p> {
    policy: &'p Policy,
    pub(super) handle: &'p Handle,
    log: &'p Log,
    pub(super) customers: Customers,
    /// Where the value of each slot is among those of a request, and the parts of each meter.
    slots: Vec<usize>,
    meters: Vec<Vec<usize>>,
    /// The meters of which a gateway knows the amount only when it reports.
    reported: Vec<usize>,
    /// For each slot, whether no request has it.
    lacks: Vec<bool>,
    /// The limits that are switched off, because they need such a slot.
    pub(super) left_out: BTreeSet<&'p str>,
    counters: Counters,
    /// For each guess its counters, and how many requests they have denied.
    guesses: Vec<(Counters, u64)>,
    peaks: Option<Peaks>,
    pub(super) tally: Tally,
    buffers: Buffers,
}

#[derive(Default)]
struct Buffers {
    scratch: Scratch,
    charges: Vec<Charge>,
    limits: Vec<u16>,
    report: Vec<Charge>,
    report_limits: Vec<u16>,
    /// For each charge, the place of its customer.
    customers: Vec<u32>,
    name: Vec<u8>,
}

/// How many requests a new policy decides otherwise than the old one.
#[derive(Clone, Copy, Default)]
pub(super) struct Change {
    pub(super) newly_denied: u64,
    pub(super) newly_allowed: u64,
}

/// Guesses when requests with a time in whole seconds really began. The first guess spreads those of one second
/// evenly, and the second lets those of two seconds come together. Usually the truth is between them.
struct Guesser<'s> {
    /// Reads ahead, to count the requests with one time.
    ahead: Entries<'s>,
    /// The start of the request that it has read but not counted.
    next: Option<u64>,
    start: u64,
    count: u64,
    place: u64,
}

impl Guesser<'_> {
    fn starts(&mut self, entry: &Entry<'_>) -> Result<[u64; 3], ReplayError> {
        if self.place == self.count {
            (self.start, self.count, self.place) =
                (entry.start, self.next.take().is_some().into(), 0);
            while let Some(later) = self.ahead.next_entry()? {
                if later.start != self.start {
                    self.next = Some(later.start);
                    break;
                }
                self.count += 1;
            }
        }
        let grain = u64::from(entry.grain) * SECOND;
        let spread =
            (u128::from(grain) * u128::from(self.place) / u128::from(self.count.max(1))) as u64;
        let is_even = entry.start.checked_div(grain).is_some_and(|grains| grains % 2 == 0);
        self.place += 1;
        Ok([0, spread, if is_even { grain - 1 } else { 0 }].map(|later| entry.start + later))
    }
}

/// Gives all requests to a policy, and to the old one if there are two. `decisions` names a file for those of
/// the first.
pub(super) fn replay(
    log: &Log,
    runs: &mut [Run<'_>],
    decisions: Option<&Path>,
) -> Result<Change, ReplayError> {
    let failed =
        |error| ReplayError::Write(decisions.unwrap_or("".as_ref()).display().to_string(), error);
    let mut out = decisions.map(File::create).transpose().map_err(failed)?.map(BufWriter::new);
    out.iter_mut()
        .try_for_each(|out| writeln!(out, "file,line,time,decision,by"))
        .map_err(failed)?;
    let (mut entries, bar) =
        (log.sorted.entries()?, progress("deciding", log.survey.requests as usize));
    let mut guesser =
        Guesser { ahead: log.sorted.entries()?, next: None, start: 0, count: 0, place: 0 };
    let (mut change, mut count) = (Change::default(), 0_u64);
    while let Some(entry) = entries.next_entry()? {
        let mut values = Vec::with_capacity(log.wanted.len());
        values.extend(entry.values());
        values[METHOD] = values[METHOD].or(Some(b"GET"));
        values[PATH] = values[PATH].or(Some(b"/"));
        let starts = if log.survey.coarse > 0 { guesser.starts(&entry)? } else { [entry.start; 3] };
        let logged = Logged { values: &values, starts, duration: entry.duration.unwrap_or(0) };
        let denial = runs[0].decide(&logged)?;
        if let Some(old) = runs.get_mut(1) {
            let before = old.decide(&logged)?;
            change.newly_denied += u64::from(denial.is_some() && before.is_none());
            change.newly_allowed += u64::from(denial.is_none() && before.is_some());
        }
        if let Some(out) = &mut out {
            let (mut file, time) = (String::new(), format_time(UtcTime::from_nanos(entry.start)));
            write_cell(&log.files[entry.source as usize], &mut file);
            let decision = denial
                .map_or("allow,".to_owned(), |cause| format!("deny,{}", runs[0].name_of(cause)));
            writeln!(out, "{file},{},{time},{decision}", entry.line).map_err(failed)?;
        }
        count += 1;
        if count.is_multiple_of(PROGRESS_REQUESTS) {
            bar.set_position(count);
        }
    }
    out.iter_mut().try_for_each(Write::flush).map_err(failed)?;
    Ok(change)
}

impl<'p> Run<'p> {
    pub(super) fn new(
        policy: &'p Policy,
        handle: &'p Handle,
        customers: Customers,
        log: &'p Log,
    ) -> Self {
        let is_in_log = |name: &str| {
            let origin = handle.slot(name).and_then(|slot| handle.origin(slot));
            log.has(name, false)
                || origin.is_some_and(|origin| log.has(origin.carrier(), false))
                || matches!(origin, Some(Origin::Query(_))) && log.survey.with_query > 0
        };
        let has_shelf = |name: &str| customers.identities.has_shelf(handle.api(), name);
        let knows_accounts = is_in_log("account")
            || handle.identities().any(|name| is_in_log(name) && has_shelf(name));
        let is_recorded = |name: &str| match name {
            "account" => knows_accounts,
            "tier" => knows_accounts && !customers.identities.is_empty(),
            _ => {
                handle.account_attributes().any(|known| known == name)
                    && knows_accounts
                    && !customers.identities.is_empty()
                    || handle.identities().any(|known| known == name) && knows_accounts
            }
        };
        let is_reported = |meter: &usize| {
            handle.limits().iter().all(|limit| !limit.reads_meter(*meter) || limit.counts_reports())
        };
        let (first, last) = log.survey.span.unwrap_or_default();
        Self {
            policy,
            handle,
            log,
            slots: handle
                .slots()
                .iter()
                .filter_map(|slot| log.places(&slot.name, false).next())
                .collect(),
            meters: handle.meters().iter().map(|meter| log.places(meter, true).collect()).collect(),
            reported: (0..handle.meters().len()).filter(is_reported).collect(),
            lacks: handle
                .slots()
                .iter()
                .map(|slot| !is_in_log(&slot.name) && !is_recorded(&slot.name))
                .collect(),
            customers,
            left_out: BTreeSet::new(),
            counters: Counters::new(first, policy.seed()).with_payments(handle),
            guesses: Vec::new(),
            peaks: None,
            tally: Tally::new(first, last),
            buffers: Buffers::default(),
        }
    }

    fn more_counters(&self) -> Counters {
        Counters::new(self.log.survey.span.unwrap_or_default().0, self.policy.seed())
    }

    /// Also finds out how much times in whole seconds matter.
    pub(super) fn with_range(self) -> Self {
        let guesses = (0..2)
            .filter(|_| self.log.survey.coarse > 0)
            .map(|_| (self.more_counters().with_payments(self.handle), 0));
        Self { guesses: guesses.collect(), ..self }
    }

    /// Also finds the quotas that customers need.
    pub(super) fn with_peaks(self) -> Self {
        Self { peaks: Some(Peaks::new(self.more_counters())), ..self }
    }

    /// The attributes that limits or rules read, and that no request has.
    pub(super) fn lacking(&self) -> impl Iterator<Item = &'p str> {
        let slots = self.handle.slots().iter().zip(&self.lacks);
        let slots = slots.filter(|(slot, lacks)| **lacks && !slot.is_carrier());
        slots
            .filter(|(slot, _)| matches!(slot.slot_use, SlotUse::Key | SlotUse::Select))
            .map(|(slot, _)| &*slot.name)
    }

    /// The fewest and the most denials that the guesses give, if they differ.
    pub(super) fn range(&self) -> Option<[u64; 2]> {
        let all = || self.guesses.iter().map(|(_, denied)| *denied).chain([self.tally.denied]);
        Some([all().min()?, all().max()?]).filter(|[fewest, most]| fewest < most)
    }

    pub(super) fn suggestions(&self) -> Vec<Suggestion> {
        self.peaks.as_ref().map_or(Vec::new(), |peaks| peaks.suggestions(self.handle))
    }

    pub(super) fn name_of(&self, cause: Cause) -> String {
        match cause {
            Cause::Limit(index) => self.handle.limits()[usize::from(index)].full_name(),
            Cause::Rule(index) => {
                format!("rule {}", self.handle.rules()[usize::from(index)].title())
            }
            Cause::Attribute(slot) => {
                format!("no valid {}", self.handle.slots()[usize::from(slot)].name)
            }
            Cause::Invalid => "invalid request".to_owned(),
        }
    }

    /// Returns what denies the request.
    fn decide(&mut self, logged: &Logged<'_>) -> Result<Option<Cause>, ReplayError> {
        let values: Vec<_> = self.slots.iter().map(|place| logged.values[*place]).collect();
        let amount = |(parts, meter): (&Vec<usize>, &str)| {
            let parts =
                parts.iter().filter_map(|place| str::from_utf8(logged.values[*place]?).ok());
            let sum =
                parts.map(|digits| digits.parse().unwrap_or(u64::MAX)).reduce(u64::saturating_add);
            sum.unwrap_or(u64::from(meter == REQUESTS))
        };
        let costs: Vec<u64> = self
            .meters
            .iter()
            .zip(self.handle.meters().iter().map(AsRef::as_ref))
            .map(amount)
            .collect();
        let denial = self.handle.with_attributes(
            &Request { values: &values, costs: &costs },
            |answered| {
                let resolved = self.resolve(answered, logged);
                self.count(resolved, answered, logged)
            },
        )?;
        self.tally.finish(logged.starts[0], denial.is_some());
        Ok(denial)
    }

    /// Finds the charges of the check, and those of its report.
    fn resolve(
        &mut self,
        answered: &Request<'_>,
        logged: &Logged<'_>,
    ) -> Result<Resolved, ResolveError> {
        let (handle, has_reports) = (self.handle, self.handle.counts_reports());
        // The check does not know yet how the request is answered.
        let mut early = has_reports.then(|| (answered.values.to_vec(), answered.costs.to_vec()));
        if let Some((values, costs)) = &mut early {
            handle.slot("status").inspect(|slot| values[*slot] = None);
            self.reported
                .iter()
                .for_each(|meter| costs[*meter] = u64::from(&*handle.meters()[*meter] == REQUESTS));
        }
        let request = early.as_ref().map_or(*answered, |(values, costs)| Request { values, costs });
        let resolved = loop {
            let Buffers { scratch, charges, limits, .. } = &mut self.buffers;
            charges.clear();
            limits.clear();
            let resolved = handle.resolve(
                &request,
                &self.customers.at(logged.starts[0]),
                scratch,
                charges,
                limits,
            );
            let (limit, slot) = match resolved {
                Ok(Resolved { lacks: Some(lack), .. }) => (lack.limit, lack.slot),
                Err(ResolveError::BadAttribute {
                    limit: Some(limit),
                    slot,
                    found: ValueProblem::Missing,
                }) => (limit, slot),
                _ => break resolved?,
            };
            if !self.lacks[usize::from(slot)] || !self.leave_out(limit) {
                break resolved?;
            }
        };
        let Buffers { scratch, charges, limits, report, report_limits, .. } = &mut self.buffers;
        handle.let_wait(Patience::MAX, charges, limits);
        report.clear();
        report_limits.clear();
        if has_reports {
            // A server refuses a report that lacks an attribute, and so counts nothing either.
            let context = self.customers.at(logged.starts[0] + logged.duration);
            let _ = handle.resolve_report(None, answered, &context, scratch, report, report_limits);
        }
        Ok(resolved)
    }

    /// Switches a limit off. `false` if that was done before.
    fn leave_out(&mut self, limit: u16) -> bool {
        let name = &*self.handle.limits()[usize::from(limit)].name;
        let (api, limit, mode) = (self.handle.api().to_owned(), name.to_owned(), Some(Mode::Off));
        let off = OverrideRecord { api, limit, mode, ..OverrideRecord::default() };
        self.left_out.insert(name) && self.customers.overrides.set(&off, self.policy).is_ok()
    }

    fn count(
        &mut self,
        resolved: Result<Resolved, ResolveError>,
        request: &Request<'_>,
        logged: &Logged<'_>,
    ) -> Result<Option<Cause>, ReplayError> {
        let cause = match resolved {
            Ok(Resolved { rule: Some(rule), .. }) => {
                match self.handle.rules()[usize::from(rule)].effect {
                    RuleEffect::Deny => Cause::Rule(rule),
                    RuleEffect::Bypass => return Ok(None),
                }
            }
            Ok(resolved) if resolved.unmatched => {
                let [method, path] =
                    [METHOD, PATH].map(|place| logged.values[place].unwrap_or_default());
                self.tally.count_uncovered(&self.handle.endpoint(method, path));
                return Ok(None);
            }
            Ok(resolved) => return self.check(&resolved, request, logged),
            Err(ResolveError::BadAttribute { slot, .. }) => Cause::Attribute(slot),
            Err(_) => Cause::Invalid,
        };
        let (context, name) = (self.customers.at(logged.starts[0]), &mut self.buffers.name);
        self.handle.write_customer(None, request, &context, logged.values[IP], name);
        let customer = self.tally.customer(name)?;
        self.tally.count(customer, cause, Fate::Denied, logged.starts[0]);
        self.guesses.iter_mut().for_each(|(_, denied)| *denied += 1);
        Ok(Some(cause))
    }

    fn check(
        &mut self,
        resolved: &Resolved,
        request: &Request<'_>,
        logged: &Logged<'_>,
    ) -> Result<Option<Cause>, ReplayError> {
        let Buffers { charges, limits, report, customers, name, .. } = &mut self.buffers;
        let ([start, guessed @ ..], handle) = (logged.starts, self.handle);
        let (call, context) =
            (Call { charges, duration: logged.duration, report }, self.customers.at(start));
        for ((counters, denied), start) in self.guesses.iter_mut().zip(guessed) {
            *denied += u64::from(counters.check(start, &call)?.verdict == Verdict::Deny);
        }
        let mut decision = self.counters.check(start, &call)?;
        let readings = self.counters.readings();
        if resolved.has_free {
            handle.show_free(limits, &mut decision, readings);
        }
        self.tally.delayed +=
            u64::from(decision.verdict == Verdict::Allow && decision.delay.get() > 0);
        let denying = decision.binding.filter(|_| decision.verdict == Verdict::Deny);
        let limit_at = |place: usize| &handle.limits()[usize::from(limits[place])];
        customers.clear();
        for (place, reading) in readings.iter().enumerate() {
            let customer = match customers.last() {
                Some(last) if limit_at(place - 1).per() == limit_at(place).per() => *last,
                _ => {
                    handle.write_customer(
                        Some(limit_at(place)),
                        request,
                        &context,
                        logged.values[IP],
                        name,
                    );
                    self.tally.customer(name)?
                }
            };
            customers.push(customer);
            let fate = match reading.effect {
                _ if denying == Some(place) => Fate::Denied,
                Effect::Shadow if !reading.fits => Fate::WouldBeDenied,
                Effect::Standby => continue,
                _ => Fate::Counted,
            };
            self.tally.count(customer, Cause::Limit(limits[place]), fate, start);
        }
        if let Some(peaks) = &mut self.peaks {
            let owner = |place: usize| {
                let is_own =
                    !handle.is_overridden(limit_at(place), charges[place].key, request, &context);
                // All callers share the counter of a limit that is not for each customer.
                let customer = if limit_at(place).is_per_customer() { customers[place] } else { 0 };
                Owner {
                    limit: limits[place],
                    tier: handle.tier_name(resolved),
                    customer: is_own.then_some(customer),
                }
            };
            peaks.count(
                handle,
                start,
                &call,
                &(0..charges.len()).map(owner).collect::<Vec<_>>(),
            )?;
        }
        let denial = denying.map_or(Cause::Invalid, |place| Cause::Limit(limits[place]));
        Ok((decision.verdict == Verdict::Deny).then_some(denial))
    }
}

impl Customers {
    fn at(&self, time: u64) -> Context<'_> {
        let overrides =
            Some(self.overrides.compiled()).filter(|_| self.overrides.records().count() > 0);
        Context {
            identities: Some(&self.identities),
            overrides,
            ..Context::at(UtcTime::from_nanos(time))
        }
    }
}
