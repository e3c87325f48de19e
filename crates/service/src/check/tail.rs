//! Describes finished requests for the watchers of [`tail`](crate::observe::tail).
//!
//! Each part of a check gets its own line, because the parts have different attributes and limits.

use std::collections::BTreeMap;

use tollkeeper_engine::charge::{Amend, ChargeOn, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::reservation::{Amount, Meter, ReservationState, Step};
use tollkeeper_engine::time::Nanos;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{Handle, Limit, Policy};

use crate::observe::tail::{
    Caller, LineSender, RequestKind, RequestValues, Selection, Tail, TailLimit, TailLine,
    TailOutcome,
};
use crate::{CheckError, LoadedPolicy};

use super::decide::Decider;
use super::request::{Intent, ItemOutcome, ItemView, Operation, PartOutcome, Requests};

impl Decider {
    /// Shows the finished `requests` to all watchers. Call this once, if the node
    /// [is watched](Tail::is_watched).
    #[cold]
    pub(super) fn tail_requests(&self, caller: Caller, requests: &Requests, loaded: &LoadedPolicy) {
        let protocol = self.cells.protocol();
        let tail = self.service.tail();
        tail.for_each_watcher(&mut |sender| {
            let selection = &sender.watcher.selection;
            let mut last_handle: Option<&Handle> = None;
            let mut required = None;
            for item in requests.items().skip(requests.restarted_from()) {
                // A filter usually rejects most checks, and a comparison of bytes is cheapest.
                if let (Operation::Check { .. }, Some(handle)) =
                    (item.operation(), item.handle(loaded))
                {
                    if !last_handle.is_some_and(|last| core::ptr::eq(last, handle)) {
                        (last_handle, required) = (Some(handle), selection.required_value(handle));
                    }
                    if required
                        .as_ref()
                        .is_some_and(|(slot, value)| item.has_only_other_values(*slot, value))
                    {
                        continue;
                    }
                }
                if let Some(kind) = request_kind(item, protocol) {
                    FinishedItem { tail, caller, kind, item, loaded }.send(sender);
                }
            }
        });
    }
}

impl Tail<'_> {
    /// Shows the release of a permit that was tied to a connection of the binary protocol.
    #[cold]
    pub fn record_release_on_close(self, permit: PermitId) {
        let caller = Caller::internal(Protocol::Binary);
        self.for_each_watcher(&mut |sender| {
            let selection = &sender.watcher.selection;
            let line = || TailLine {
                permit: Some(selection.hash_id(permit.0)),
                message: Some("the connection has closed".to_owned()),
                ..self.new_line(caller, RequestKind::Release, TailOutcome::Ok)
            };
            if selection.matches(None, TailOutcome::Ok, None) {
                sender.send(line);
            } else {
                sender.send_follow_up(line);
            }
        });
    }
}

/// Returns `None` for a request that watchers do not see.
fn request_kind(item: ItemView<'_>, protocol: Protocol) -> Option<RequestKind> {
    Some(match *item.operation() {
        Operation::OpenSession { .. } => return None,
        _ if item.is_provisional() => return None,
        // These are Redis commands without a policy, such as `CL.THROTTLE` and `DEL`.
        Operation::CheckInline(_) | Operation::AmendInline(..) if protocol == Protocol::Resp => {
            return None;
        }
        Operation::Check { .. } if item.has_step() => RequestKind::Reserve,
        Operation::Check { intent: Intent::Peek, .. } | Operation::CheckInline(Intent::Peek) => {
            RequestKind::Peek
        }
        Operation::Check { .. } | Operation::CheckInline(_) => RequestKind::Check,
        Operation::Amend { amend, .. } | Operation::AmendInline(amend, _) => match amend {
            Amend::AddCost => RequestKind::Report,
            Amend::Set(_) => RequestKind::Set,
            _ => RequestKind::Adjust,
        },
        Operation::UpdateReservation => match item.operands().step? {
            Step::Reserve { .. } => RequestKind::Reserve,
            Step::Prolong { .. } => RequestKind::Prolong,
            Step::Settle { .. } => RequestKind::Settle,
            Step::Cancel(_) => RequestKind::Cancel,
        },
        Operation::Release(_) => RequestKind::Release,
        Operation::Renew(..) => RequestKind::Renew,
    })
}

#[derive(Clone, Copy)]
struct FinishedItem<'a> {
    tail: Tail<'a>,
    caller: Caller,
    kind: RequestKind,
    item: ItemView<'a>,
    loaded: &'a LoadedPolicy,
}

impl FinishedItem<'_> {
    fn send(self, sender: &mut LineSender<'_>) {
        let watcher = sender.watcher;
        if !watcher.has_capacity() && !watcher.selection.has_filter() {
            return sender.skip(self.parts());
        }

        let Some(handle) = self.item.handle(self.loaded) else {
            return self.send_part(sender, 0, None);
        };
        let mut position = 0;
        self.item.with_all_parts(&mut |part| {
            let identities = &self.loaded.identities;
            let values = RequestValues { handle, request: &part.request, identities };
            self.send_part(sender, position, Some(values));
            position += 1;
        });
    }

    fn parts(self) -> usize {
        self.item.part_count().max(1)
    }

    fn send_part(
        self,
        sender: &mut LineSender<'_>,
        part: usize,
        values: Option<RequestValues<'_>>,
    ) {
        let Some(outcome) = self.outcome(part) else { return };
        let selection = &sender.watcher.selection;
        let line = || self.describe(selection, part, outcome, values);
        if selection.matches(values.map(|values| values.handle.api()), outcome, values) {
            sender.send(line);
        } else if self.kind.is_follow_up() {
            sender.send_follow_up(line);
        }
    }

    /// Returns `None` if the frontend withdrew the request before it was decided.
    fn outcome(self, part: usize) -> Option<TailOutcome> {
        Some(match self.item.outcome() {
            ItemOutcome::Decided { decision, .. } => match decision.verdict {
                Verdict::Allow if self.is_unmatched(part) => TailOutcome::Unmatched,
                Verdict::Allow => TailOutcome::Allow,
                Verdict::Deny => TailOutcome::Deny,
            },
            ItemOutcome::FailedOpen(_) => TailOutcome::Allow,
            ItemOutcome::Failed(CheckError::DeniedByOutageOverride) => TailOutcome::Deny,
            ItemOutcome::Failed(CheckError::Resolve(_)) | ItemOutcome::BadLease(_) => {
                TailOutcome::Invalid
            }
            ItemOutcome::Failed(error) if error.is_caller_error() => TailOutcome::Invalid,
            ItemOutcome::Failed(_) => TailOutcome::Error,
            ItemOutcome::Amended(..) if self.item.charges().is_empty() => TailOutcome::Unmatched,
            ItemOutcome::Reservation(receipt) => match receipt.state {
                ReservationState::Unknown => TailOutcome::Unmatched,
                ReservationState::Denied => TailOutcome::Deny,
                ReservationState::Expired if self.kind == RequestKind::Prolong => TailOutcome::Deny,
                _ => TailOutcome::Ok,
            },
            ItemOutcome::Released(0) | ItemOutcome::Renewed(None) => TailOutcome::Unmatched,
            ItemOutcome::Amended(..) | ItemOutcome::Released(_) | ItemOutcome::Renewed(_) => {
                TailOutcome::Ok
            }
            ItemOutcome::SessionOpened(_) | ItemOutcome::Pending => return None,
        })
    }

    fn is_unmatched(self, part: usize) -> bool {
        if self.parts() == 1 {
            return self.item.resolved().is_some_and(|resolved| resolved.unmatched);
        }
        let outcome = self.item.part(self.loaded, part);
        matches!(outcome, PartOutcome::Decided { readings: [], rule: None, .. })
    }

    fn describe(
        self,
        selection: &Selection,
        part: usize,
        outcome: TailOutcome,
        values: Option<RequestValues<'_>>,
    ) -> TailLine {
        let item = self.item;
        let mut line = self.tail.new_line(self.caller, self.kind, outcome);
        line.repeated = item.is_replay();
        line.descriptor = (self.parts() > 1).then(|| (part + 1, self.parts()));
        line.permit = item.permit().map(|permit| selection.hash_id(permit.0));

        if let Some(values) = values {
            line.api = Some(values.handle.api().to_owned());
            selection.add_values(values, &mut line);
            // Only a report can know the status of the response.
            line.missing.retain(|name| name != "status" || self.kind == RequestKind::Report);
            let costs = values.handle.meters().iter().zip(values.request.costs);
            line.cost = costs.map(|(meter, cost)| (meter.to_string(), *cost)).collect();
        }
        if let Some(step) = item.operands().step {
            let (id, amounts) = match step {
                Step::Reserve { amounts, .. } => (item.receipt().map(|made| made.id), &amounts[..]),
                Step::Prolong { id, totals: amounts, .. } | Step::Settle { id, amounts } => {
                    (Some(*id), &amounts[..])
                }
                Step::Cancel(id) => (Some(*id), &[][..]),
            };
            line.reservation = id.map(|id| selection.hash_id(id.0));
            line.cost = named_amounts(&self.loaded.policy, amounts);
        }

        let handle = values.map(|values| values.handle);
        match item.outcome() {
            ItemOutcome::Decided { decision, readings, .. } => {
                line.permit = decision.permit.map(|permit| selection.hash_id(permit.id.0));
                line.delay_ms = (decision.delay != Nanos::ZERO)
                    .then(|| decision.delay.get().div_ceil(1_000_000));
                let ticket = item.ticket().filter(|_| item.has_waited());
                let waited = ticket.and_then(|ticket| ticket.age(decision.now.time));
                line.waited_ms = waited.map(|waited| waited.get().div_ceil(1_000_000));
                match handle {
                    Some(handle) => self.add_decision(handle, part, decision, &mut line),
                    None => line.limits = readings.iter().map(inline_limit).collect(),
                }
            }
            ItemOutcome::Amended(_, readings) => match handle {
                Some(handle) => line.limits = self.amended_limits(handle, readings),
                None => line.limits = readings.iter().map(inline_limit).collect(),
            },
            _ => {}
        }
        self.add_message(handle, &mut line);
        line
    }

    fn add_decision(self, handle: &Handle, part: usize, decision: &Decision, line: &mut TailLine) {
        let PartOutcome::Decided { readings, limits, rule } = self.item.part(self.loaded, part)
        else {
            return;
        };
        line.rule = rule.map(|effect| {
            let index = self.item.resolved().and_then(|resolved| resolved.rule);
            match index.and_then(|index| handle.rules().get(usize::from(index))) {
                Some(rule) if rule.effect == effect => {
                    format!("{} {}", effect.name(), rule.title())
                }
                _ => effect.name().to_owned(),
            }
        });

        for (index, reading) in limits.iter().zip(readings) {
            let Some(limit) = handle.limits().get(usize::from(*index)) else { continue };
            if !reading.is_on_standby() {
                line.limits.push(checked_limit(limit.qualified_name(), reading));
                line.expects_report |= uses_reports(limit)
                    && self.kind == RequestKind::Check
                    && decision.verdict == Verdict::Allow;
            }
        }
    }

    fn amended_limits(self, handle: &Handle, readings: &[Reading]) -> Vec<TailLimit> {
        // The engine returns readings only for charges with counters. Local fallback returns one
        // for every charge, and a replay returns none.
        let charges = self.item.charges();
        let has_all = readings.len() == charges.len();
        let mut readings = readings.iter();
        let limits = charges.iter().filter_map(|charge| {
            let has_reading = has_all || charge.quota.storage() != CounterStorage::None;
            let reading = if has_reading { readings.next() } else { None };
            let name = handle.limit(charge.limit)?.qualified_name();
            let result = (charge.on == ChargeOn::Clear).then_some("cleared".into());
            Some(match reading {
                Some(reading) => TailLimit { result, ..checked_limit(name, reading) },
                None => TailLimit { name, result, ..TailLimit::default() },
            })
        });
        limits.collect()
    }

    /// Adds the error or the remark that explains the outcome. None of them quotes a value.
    fn add_message(self, handle: Option<&Handle>, line: &mut TailLine) {
        let item = self.item;
        let error = match item.outcome() {
            ItemOutcome::Failed(error) | ItemOutcome::FailedOpen(error) => Some(error),
            _ => item.fallback_cause(),
        };
        let skipped = item.skipped_limits().first().map(|limit| CheckError::Resolve(limit.error()));
        line.error = error.or(skipped).map(|error| error.code().to_owned());

        line.message = match (error.or(skipped), handle, item.outcome()) {
            (Some(CheckError::Resolve(error)), Some(handle), _) => {
                Some(error.describe(handle).to_string())
            }
            (Some(error), ..) if item.fallback_cause().is_some() => {
                Some(CheckError::to_fallback_message(&error.to_string()))
            }
            (Some(error), ..) => Some(error.to_string()),
            (.., ItemOutcome::BadLease(error)) => Some(error.to_string()),
            (.., ItemOutcome::Released(0) | ItemOutcome::Renewed(None)) => {
                Some("the permit has expired or was already released".to_owned())
            }
            (.., ItemOutcome::Reservation(receipt)) => match receipt.state {
                ReservationState::Expired => Some("the reservation has expired".to_owned()),
                ReservationState::Unknown => Some("the reservation is not open".to_owned()),
                _ => None,
            },
            _ => None,
        };
    }
}

fn uses_reports(limit: &Limit) -> bool {
    limit.charging.counts_reports() || limit.charging.is_cleared_by_reports()
}

fn checked_limit(name: String, reading: &Reading) -> TailLimit {
    let has_quota = !matches!(reading.quota, Quota::Unlimited(_));
    let result = match reading.effect {
        _ if reading.fits => None,
        Effect::Shadow => Some("shadow_denied".into()),
        _ => Some("denied".into()),
    };
    let remaining = has_quota.then(|| reading.remaining());
    TailLimit { name, remaining, quota: has_quota.then(|| reading.limit()), result }
}

fn inline_limit(reading: &Reading) -> TailLimit {
    checked_limit("inline".to_owned(), reading)
}

/// Finds the names of the meters, of which a reservation step has only hashes.
fn named_amounts(policy: &Policy, amounts: &[Amount]) -> BTreeMap<String, u64> {
    let named = amounts.iter().map(|amount| {
        let apis = policy.handles().iter().filter(|handle| handle.class().is_none());
        let mut names = apis.flat_map(|api| api.meters().iter());
        let name = names.find(|name| Meter::from_name(name.as_bytes()) == amount.meter);
        (name.map_or("unknown", |name| &**name).to_owned(), amount.amount)
    });
    named.collect()
}

#[cfg(test)]
mod tests;
