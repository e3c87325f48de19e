//! Collects a node's current problems, as messages that tell the operator what to do.

use std::sync::atomic::Ordering;

use tollkeeper_engine::store::bytes_for_new_keys;
use tollkeeper_engine::time::{Nanos, SECOND};
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::AttributeSlot;

use crate::{Service, UnservedCause, lock};

use super::local_fallback::LOCAL_FALLBACK_MESSAGE;

/// How long a missing or invalid attribute is reported after it last occurred.
const RECENT: Nanos = Nanos::from_secs(60);

const NEARLY_FULL_PERCENT: u64 = 90;

/// Returns the problems, most severe first. Each has a count of affected requests, or 0.
pub(super) fn current_problems(service: &Service) -> Vec<(String, u64)> {
    let refused = service.reloads().last_failure();
    let refused = refused.map(|(reason, _)| {
        format!("a new policy was rejected, and the previous policy remains active: {reason}")
    });
    let alarms = conditions(service).into_iter().chain(refused).map(|message| (message, 0));
    alarms.chain(missing_attributes(service)).chain(unserved(service)).collect()
}

/// Returns an alarm if a standalone node cannot save its data.
fn disk_alarm(service: &Service) -> Option<&'static str> {
    let changes = service.change_queue();
    if changes.is_disk_full() {
        Some(
            "the disk of the data directory is full, so operator changes are refused, and new \
             charges will be lost on restart: free up disk space",
        )
    } else if changes.is_failing() {
        Some(
            "operator changes cannot be saved, so they will be lost on restart: check whether the \
             disk is full",
        )
    } else if service.cells().snapshots.is_failing.load(Ordering::Relaxed) {
        Some(
            "snapshots cannot be saved, so new charges will be lost on restart: check whether the \
             disk is full",
        )
    } else {
        service.snapshots().storage_warning()
    }
}

/// Returns the alarms about the state of the node, as opposed to individual requests.
pub(super) fn conditions(service: &Service) -> Vec<String> {
    let loaded = service.policy.load();
    let activity = &service.observe.activity;
    let uptime = service.uptime().get() / SECOND;

    let mut alarms = Vec::new();
    if let Some(problem) = service.peers().unready_reason() {
        alarms.push(format!("cannot make exact decisions: {problem}"));
    }
    alarms.extend(service.peers().alarms());
    if lock(&activity.local_fallback).is_recent(uptime) {
        alarms.push(LOCAL_FALLBACK_MESSAGE.to_owned());
    }
    alarms.extend(service.wall_time().alarm());
    alarms.extend(service.memory().alarm());
    alarms.extend(disk_alarm(service).map(str::to_owned));
    alarms.extend(service.denial_spans().failure());
    alarms.extend(capacity_alarms(service));
    for principal in loaded.principals.iter().filter(|principal| principal.is_admin_with_api_list())
    {
        alarms.push(format!(
            "the principal `{}` has the `admin` permission, so `--api` does not restrict it: add \
             the principal again without one of the two",
            principal.name
        ));
    }

    let notifies = loaded.policy.handles().iter().any(|handle| handle.limits().has_notifications())
        || !loaded.policy.low_balance_thresholds().is_empty();
    if notifies && let Some(failure) = service.webhook_events().failure() {
        alarms.push(format!("webhook events are not being delivered: {failure}"));
    }
    alarms.extend(lock(&activity.api_alarms).messages());
    alarms
}

fn is_nearly_full(used: u64, max: u64) -> bool {
    used.saturating_mul(100) >= max.saturating_mul(NEARLY_FULL_PERCENT)
}

fn capacity_alarms(service: &Service) -> Vec<String> {
    let loaded = service.policy.load();
    let table = service.state.table();

    let mut alarms = service.capacity().totals_alarms();
    if service.state.idempotency_stats(service.now().time).evicted_after.is_some() {
        let alarm = "request ids (idempotency keys) are being evicted early, so a late retry may \
            be charged twice: raise `--max-memory`, or lower `--request-id-ttl`";
        alarms.push(alarm.to_owned());
    }

    let usage = table.usage();
    if is_nearly_full(usage.keys, usage.keys_max) {
        alarms.push(format!(
            "the counter table has {} of at most {} counters, and will refuse new keys once it is \
             full: raise `--max-keys`",
            usage.keys, usage.keys_max
        ));
    }

    let redis_bytes_max = bytes_for_new_keys(service.memory().redis_bytes_max());
    if is_nearly_full(service.state.store().size().bytes, redis_bytes_max) {
        alarms.push(
            "memory for Redis keys is nearly full, and a new key that does not fit gets `OOM`: \
             raise `--resp-max-bytes` or `--max-memory`"
                .to_owned(),
        );
    }

    let full = service.capacity().full_limits();
    alarms.extend(full.iter().map(|(_, alarm)| alarm.clone()));

    let default_keys_max = service.capacity().default_keys_max();
    for limit in loaded.policy.limits() {
        let keys = table.keys_of(limit.id);
        let max = limit.keys_max.unwrap_or(default_keys_max);
        if is_nearly_full(keys, max) && full.iter().all(|(id, _)| *id != limit.id) {
            alarms.push(format!(
                "the limit `{}.{}` has {keys} of at most {max} counters, and will refuse new keys \
                 once it is full: raise its `max_keys`",
                limit.api, limit.name
            ));
        }
    }
    alarms
}

/// Returns the recent reasons why callers got no decision, each with a count.
pub(super) fn unserved(service: &Service) -> impl Iterator<Item = (String, u64)> {
    // Redis comes last, because each command and script may have its own message.
    let ports = [Protocol::Envoy, Protocol::Http, Protocol::Binary, Protocol::Resp];
    let recent = |protocol| service.connections(protocol).unserved.recent(protocol);
    // On the admin port, only a check for an unknown API or class has this cause.
    let admin =
        recent(Protocol::Admin).into_iter().filter(|line| line.cause == UnservedCause::NotFound);
    admin.chain(ports.into_iter().flat_map(recent)).map(|line| (line.message, line.count))
}

/// Returns the attributes that were recently missing or invalid, each with a count of requests.
fn missing_attributes(service: &Service) -> Vec<(String, u64)> {
    let loaded = service.policy.load();
    let now = service.now().time;
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    let mut alarms = Vec::new();
    for (handle, AttributeSlot { name, metric_id, .. }) in
        apis.flat_map(|api| api.slots().iter().map(move |slot| (api, slot)))
    {
        let api = handle.api();
        let denials = &service.denials().attributes;
        let is_missing = denials.missing_at(*metric_id).is_some_and(|at| now.since(at) < RECENT);
        let is_invalid = denials.invalid_at(*metric_id).is_some_and(|at| now.since(at) < RECENT);

        // Only reports have a status, and an unusable report causes no denial.
        let is_status = **name == *"status";
        let symptom = if is_status {
            format!("a limit cannot count reports to `{api}`")
        } else {
            format!("requests to `{api}` are denied")
        };

        if is_missing {
            let message = format!(
                "{symptom} because they lack the attribute `{name}`: have the gateway send it"
            );
            let missing_or_invalid = service.cells().sum(|worker| worker.rule(*metric_id));
            alarms.push((
                message,
                missing_or_invalid.saturating_sub(denials.invalid_count(*metric_id)),
            ));
        }

        if is_invalid {
            let tiers: Vec<_> = handle.tiers().filter(|_| **name == *"tier").collect();
            let advice = if is_status {
                "send the numeric HTTP status".to_owned()
            } else if tiers.is_empty() {
                "`tollkeeper explain` shows why a value is invalid".to_owned()
            } else {
                format!("the policy has the tiers {}", tiers.join(", "))
            };
            let message = format!(
                "{symptom} because their attribute `{name}` has an invalid value: {advice}"
            );
            alarms.push((message, denials.invalid_count(*metric_id)));
        }
    }
    alarms
}
