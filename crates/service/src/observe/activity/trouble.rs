//! What is wrong with a node right now, in sentences that say what to do.

use std::sync::atomic::Ordering;

use tollkeeper_engine::store::bytes_for_new_keys;
use tollkeeper_engine::time::{Nanos, SECOND};
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::AttributeSlot;

use crate::{Service, default_limit_keys_max, lock};

use super::local_answers::LOCAL_ANSWERS;

/// Something that happened longer ago is no longer trouble.
const RECENT: Nanos = Nanos::from_secs(60);

/// From this share of its counters on, the table or a limit is nearly full.
const FULL_PERCENT: u64 = 90;

/// The node's problems, the worst first. Each has the number of affected requests, or 0.
pub(super) fn trouble(service: &Service) -> Vec<(String, u64)> {
    let refused = service.reloads().last_failure();
    let refused =
        refused.map(|(why, _)| format!("a new policy was refused, the old one stays: {why}"));
    let all = conditions(service).into_iter().chain(refused).map(|sentence| (sentence, 0));
    all.chain(missing_attributes(service)).chain(unserved(service)).collect()
}

impl Service {
    /// The node's problems, except for a refused policy and missing attributes. Its status has figures of those.
    pub fn alarms(&self) -> Vec<String> {
        conditions(self).into_iter().chain(unserved(self).map(|(sentence, _)| sentence)).collect()
    }
}

/// What a single node cannot save.
fn disk_alarm(service: &Service) -> Option<&'static str> {
    let changes = service.change_queue();
    if changes.waits_for_capacity() {
        Some(
            "the disk of the data directory is full, so operator changes are refused, and a restart \
             forgets new charges: make room",
        )
    } else if changes.is_failing() {
        Some(
            "operator changes cannot be saved, so a restart forgets them: see whether the disk is full",
        )
    } else if service.cells().snapshots.is_failing.load(Ordering::Relaxed) {
        Some(
            "no snapshot can be saved, so a restart forgets new charges: see whether the disk is full",
        )
    } else {
        None
    }
}

/// The alarm for an API whose room for totals is so full.
fn totals_alarm(api: &str, fullness: f64) -> Option<String> {
    let what = match fullness {
        1.0.. => "there is no memory for the totals of new customers",
        0.8.. => "there is little memory left for the totals of new customers",
        _ => return None,
    };
    Some(format!("{what} of `{api}`: find out who makes up keys, or raise `--max-memory`"))
}

fn conditions(service: &Service) -> Vec<String> {
    let mut all = Vec::new();
    let loaded = service.policy.load();
    let table = service.state.table();
    all.extend(service.peers().problem().map(|why| format!("gets no exact decisions: {why}")));
    let activity = &service.observe.activity;
    let uptime = service.uptime().get() / SECOND;
    all.extend(lock(&activity.local_answers).are_recent(uptime).then(|| LOCAL_ANSWERS.to_owned()));
    all.extend(service.peers().alarms());
    all.extend(service.clock_alarm());
    all.extend(service.memory_alarm());
    all.extend(disk_alarm(service).map(str::to_owned));
    all.extend(service.denial_spans().failure());
    all.extend(
        service
            .totals_fullness()
            .into_iter()
            .filter_map(|(api, fullness)| totals_alarm(&api, fullness)),
    );
    all.extend(service.state.id_stats(service.now().time).lasted.map(|_| {
        "request ids are forgotten early, so a late retry may be charged twice: raise `--max-memory`, or \
         lower `--request-id-ttl`".to_owned()
    }));
    let is_full =
        |keys: u64, max: u64| keys.saturating_mul(100) >= max.saturating_mul(FULL_PERCENT);
    let usage = table.usage();
    if is_full(usage.keys, usage.keys_max) {
        all.push(format!(
            "the table has {} of at most {} counters, and has no room for new keys when it is full: \
             raise `--max-keys`",
            usage.keys, usage.keys_max
        ));
    }
    let headroom = bytes_for_new_keys(service.redis_bytes_max());
    if is_full(service.state.store().size().bytes, headroom) {
        all.push(
            "the keys of Redis clients have little room left, and new ones are refused when it is \
             used up: raise `--resp-max-bytes` or `--max-memory`"
                .to_owned(),
        );
    }
    let full = service.full_limits();
    all.extend(full.iter().map(|(_, alarm)| alarm.clone()));
    for limit in loaded.policy.limits() {
        let keys = table.keys_of(limit.id);
        let max = limit.keys_max.unwrap_or(default_limit_keys_max(usage.keys_max));
        if is_full(keys, max) && full.iter().all(|(id, _)| *id != limit.id) {
            all.push(format!(
                "the limit `{}.{}` has {keys} of at most {max} counters, and has no room for new keys \
                 when it is full: raise its `max_keys`",
                limit.api, limit.name
            ));
        }
    }
    let notifies = loaded.policy.handles().iter().any(|handle| handle.notifies())
        || !loaded.policy.low_levels().is_empty();
    let failure = service.notices().failure().filter(|_| notifies);
    all.extend(failure.map(|why| format!("notices are not delivered: {why}")));
    all.extend(lock(&activity.api_alarms).sentences());
    all
}

fn unserved(service: &Service) -> impl Iterator<Item = (String, u64)> {
    // Redis clients come last, because each of their commands and scripts may have a sentence.
    let ports = [Protocol::Envoy, Protocol::Http, Protocol::Binary, Protocol::Resp];
    let recent = |protocol| service.connections(protocol).unserved.recent(protocol);
    ports.into_iter().flat_map(recent).map(|line| (line.sentence, line.count))
}

fn missing_attributes(service: &Service) -> Vec<(String, u64)> {
    let loaded = service.policy.load();
    let now = service.now().time;
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    let mut all = Vec::new();
    for (handle, AttributeSlot { name, number, .. }) in
        apis.flat_map(|api| api.slots().iter().map(move |slot| (api, slot)))
    {
        let api = handle.api();
        let denials = &service.denials().attributes;
        let [is_missing, is_invalid] =
            denials.last(*number).map(|at| at.is_some_and(|at| now.since(at) < RECENT));
        if is_missing {
            let sentence = format!(
                "requests to `{api}` are denied because they lack the attribute `{name}`: have the \
                 gateway send it"
            );
            let both = service.cells().sum(|worker| worker.rule(*number));
            all.push((sentence, both.saturating_sub(denials.invalid(*number))));
        }
        if is_invalid {
            let tiers: Vec<_> = handle.tiers().filter(|_| **name == *"tier").collect();
            let advice = match tiers.is_empty() {
                true => "`tollkeeper explain` says what is wrong with a value".to_owned(),
                false => format!("the policy has the tiers {}", tiers.join(", ")),
            };
            let sentence = format!(
                "requests to `{api}` are denied because their attribute `{name}` has an invalid \
                 value: {advice}"
            );
            all.push((sentence, denials.invalid(*number)));
        }
    }
    all
}
