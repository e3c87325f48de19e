//! Writes the service's events to the server log: denials, operator changes, policy reloads,
//! invalid tokens, alarms, and callers that got no decision.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::billing::totals::{from_epoch_secs, to_epoch_secs};
use tollkeeper_engine::billing::totals_store::{DeletionTiming, PlannedDeletion};
use tollkeeper_platform::clock::ticks;
use tollkeeper_platform::logging;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{
    Measure, Policy, diff, format_quota, format_time, printable_quoted, version_text,
};
use tollkeeper_service::observe::activity::LOCAL_FALLBACK_MESSAGE;
use tollkeeper_service::operator::printable_label;
use tollkeeper_service::{
    AuditEntry, Author, Cause, Denial, DeniedBy, FULL_FOR, LogEvent, OutcomeCounts, Service,
    UnservedLine,
};

/// How often to log the number of suppressed audit entries. See `service/src/observe/audit.rs`.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);

/// How often to check for limits that are out of capacity.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum number of changes or warnings of each kind to log for one policy.
const CHANGES_MAX: usize = 20;

/// A longer description of a policy change is truncated.
const CHANGE_CHARS_MAX: usize = 400;

/// The API and limit name of inline limits, as in the metrics.
const INLINE: &str = "inline";

/// Logs events until the task is aborted. Call `log_changes` afterwards to log the remaining
/// changes.
pub(super) async fn run(service: Arc<Service>) {
    let mut summary_interval = tokio::time::interval(SUMMARY_INTERVAL);
    let changes = async {
        loop {
            tokio::select! {
                () = service.audit().not_empty.notified() => write_changes(&service),
                _ = summary_interval.tick() => log_changes(&service),
            }
        }
    };
    tokio::join!(changes, log_policies(&service), log_denials(&service), log_full_limits(&service));
}

/// Logs an alarm when a limit runs out of capacity, and repeats it every minute while that lasts.
async fn log_full_limits(service: &Service) {
    let mut interval = ticks::aligned_interval(CHECK_INTERVAL);
    let mut logged_at = HashMap::new();
    loop {
        let now = interval.tick().await;
        for (limit, alarm) in service.capacity().full_limits() {
            let repeat_after = Duration::from_nanos(FULL_FOR.get());
            let is_due = logged_at.get(&limit).is_none_or(|at| now - *at > repeat_after);
            if is_due {
                logged_at.insert(limit, now);
                logging::warn!(
                    refused_keys = service.capacity().refused_keys(limit),
                    "alarm: {alarm}"
                );
            }
        }
    }
}

/// Logs the queued audit entries, and the number suppressed for each author.
pub(super) fn log_changes(service: &Service) {
    write_changes(service);
    for (Author { principal, address }, count) in service.audit().drain_suppressed() {
        logging::info!(
            who = &*principal,
            from = %address,
            count,
            "suppressed audit log lines for further counter changes"
        );
    }
}

fn write_changes(service: &Service) {
    for change in service.audit().drain() {
        log_change(change);
    }
}

pub(super) fn log_expired_outage_overrides(service: &Service) {
    for (api, answer) in service.outage_overrides().drain_expired() {
        let answer = answer.name();
        logging::warn!(
            api,
            "an outage override (`cluster emergency`) has expired; to make it permanent, set \
             `when_unavailable = '{answer}'` on the API's limits and run `tollkeeper policy apply \
             FILE`"
        );
    }
}

pub(super) fn log_change(audit_entry: AuditEntry) {
    let AuditEntry { author: Author { principal, address }, what, before, after } = audit_entry;
    logging::info!(who = &*principal, from = %address, what, before, after, "changed");
}

/// Logs the connections and calls that got no decision. Call this once per second.
pub(super) fn log_unserved(service: &Service) {
    for protocol in Protocol::ALL {
        for line in service.connections(protocol).unserved.tick(protocol) {
            let UnservedLine { cause, count, client, message } = line;
            let client = client.map(logging::display);
            let protocol = protocol.name();
            let cause = cause.name();
            logging::warn!(client, protocol, cause, count, "{message}");
        }
    }
}

/// Logs warnings about APIs whose limits deny nothing, and about local fallback. Call this once per
/// second.
pub(super) fn log_check_warnings(service: &Service) {
    log_forward_auth_warnings(service);
    for warning in service.monitor().check_api_alarms() {
        logging::warn!("{warning}");
    }
    if let Some(OutcomeCounts { allowed, denied, .. }) = service.monitor().check_local_fallback() {
        logging::warn!(allowed, denied, "{LOCAL_FALLBACK_MESSAGE}");
    }
}

/// Warns, once per policy, about forward-auth settings that do not match the policy.
pub(super) fn log_forward_auth_warnings(service: &Service) {
    for warning in service.sampler().new_forward_auth_warnings() {
        logging::warn!("{warning}");
    }
}

/// Logs the warnings and changes of each newly activated policy.
async fn log_policies(service: &Arc<Service>) {
    // A cluster node gets its first policy from the log, so there is nothing to compare that policy
    // with.
    let mut policy = (!service.is_in_cluster()).then(|| Arc::clone(&service.loaded().policy));
    if let Some(policy) = &policy {
        log_warnings(policy);
        let service = Arc::clone(service);
        let _ = tokio::task::spawn_blocking(move || log_scheduled_deletions(&service)).await;
    }
    loop {
        if let Some(warning) = service.snapshots().storage_warning() {
            logging::warn!("{warning}");
        }
        service.audit().policy_replaced.notified().await;
        let new = Arc::clone(&service.loaded().policy);
        let old = policy.replace(Arc::clone(&new)).unwrap_or_else(|| Arc::clone(&new));
        let service = Arc::clone(service);
        // Comparing large policies is slow, and this thread also serves metrics.
        let work = move || log_policy(&service, &old, &new);
        let _ = tokio::task::spawn_blocking(work).await;
    }
}

async fn log_denials(service: &Service) {
    let Some(mut events) = service.denials().take_receiver() else { return };
    let mut logged = HashMap::new();
    let mut wrong_tokens = 0;
    while let Some(event) = events.recv().await {
        match event {
            LogEvent::Denied(denial) => log_denial(service, &denial, &mut logged),
            LogEvent::Advice(text) => logging::warn!("forward-auth: {text}"),
            LogEvent::WrongToken(protocol, client) => {
                let all = service.cells().sum(|worker| &worker.auth_failures);
                let count = all.wrapping_sub(mem::replace(&mut wrong_tokens, all));
                let protocol = protocol.name();
                logging::warn!(
                    %client,
                    protocol,
                    count,
                    "authentication failed with invalid tokens; showing the most recent client"
                );
            }
        }
    }
}

fn log_warnings(policy: &Policy) {
    for warning in policy.warnings().iter().take(CHANGES_MAX) {
        let help = warning.help.as_deref().unwrap_or_default();
        logging::warn!("{warning}; {help}");
    }
}

/// Warns of the usage totals that a shorter `keep` will delete. Policy files that were edited while
/// the node was down have no preview. May scan all customers, so call it on a blocking thread.
fn log_scheduled_deletions(service: &Service) {
    let now = to_epoch_secs(service.now().calendar());
    let timing = DeletionTiming::AfterGracePeriod;
    let deletions = service.state().totals().planned_deletions(&BTreeMap::new(), timing, now);
    for PlannedDeletion { api, limit, at, totals, .. } in deletions.into_iter().take(CHANGES_MAX) {
        let at = format_time(from_epoch_secs(at.unwrap_or(now)));
        logging::warn!(
            totals,
            "the `keep` of `{api}.{limit}` was shortened, so older usage totals will be deleted at \
             {at}; restoring the longer `keep` before then keeps them"
        );
    }
}

/// Logs what a new policy changes, and which overrides are incompatible with it.
fn log_policy(service: &Service, old: &Policy, new: &Policy) {
    log_warnings(new);
    log_forward_auth_warnings(service);
    let changes = diff(old, new);
    for change in changes.iter().take(CHANGES_MAX) {
        let line: String = change.to_string().chars().take(CHANGE_CHARS_MAX).collect();
        logging::info!("{line}");
        // An edit of a node's own policy files has no preview.
        for effect in change.irreversible.iter().filter(|effect| effect.is_deletion()) {
            logging::warn!("in `{}`, {effect}", change.place());
        }
    }

    let from = printable_label(&service.policy_origin());
    let [before, version] = [old, new].map(|policy| version_text(policy.version()));
    let limits = new.limits().len();
    let changes = changes.len();
    logging::info!(from, before, version, limits, changes, "policy reloaded");

    let loaded = service.loaded_arc();
    let (all, incompatible) = loaded.overrides().incompatible();
    for set in incompatible.take(CHANGES_MAX) {
        let problem = loaded.overrides().inactive_reason(&set, &loaded.policy).unwrap_or_default();
        let api = &set.record.api;
        let limit = &set.record.limit;
        let customer = set.record.describe_key();
        logging::warn!("override of {api}.{limit} for {customer} is inactive: {problem}");
    }
    if all > CHANGES_MAX {
        logging::warn!(
            "{all} overrides are inactive in total; run `override list` for the reasons"
        );
    }
}

/// Logs one line for all denials with this cause since its previous line. `logged` holds each
/// cause's total at that line.
fn log_denial(service: &Service, denial: &Denial, logged: &mut HashMap<Cause, u64>) {
    let Denial { cause, by } = denial;
    let all = service.cells().sum(|worker| match cause {
        Cause::Limit(limit) => &worker.limit(limit.0).deny,
        Cause::Shadow(limit) => &worker.limit(limit.0).shadow_deny,
        Cause::Rule(number) | Cause::Attribute(number) => worker.rule(*number),
    });
    let before = logged.insert(*cause, all).unwrap_or_default();
    let denials = all.wrapping_sub(before).max(1);

    let (api, name, missing, problem, version, attributes) = match by {
        DeniedBy::Policy { api, name, missing, is_invalid, version, attributes } => {
            let problem = missing.as_ref().map(|_| if *is_invalid { "invalid" } else { "missing" });
            (api, name, missing.as_deref(), problem, version, attributes)
        }
        DeniedBy::Inline(reading) => {
            let kind = reading.quota.kind().name();
            let quota = format_quota(&reading.quota, Measure::Count);
            let cost = reading.cost;
            logging::info!(api = INLINE, limit = INLINE, kind, quota, cost, denials, "denied");
            return;
        }
    };

    let mut text = String::new();
    for (name, value) in attributes {
        let separator = if text.is_empty() { "" } else { " " };
        let _ = write!(text, "{separator}{name}={}", printable_quoted(value));
    }
    let attributes = text;
    let policy = version_text(*version);

    match cause {
        Cause::Limit(_) => {
            logging::info!(api, limit = name, policy, denials, attributes, "denied");
        }
        Cause::Shadow(_) => {
            let would_deny = denials;
            logging::info!(
                api,
                limit = name,
                missing,
                problem,
                policy,
                would_deny,
                attributes,
                "would be denied, but the limit is in shadow mode"
            );
        }
        Cause::Rule(_) => {
            logging::info!(api, rule = name, policy, denials, attributes, "denied");
        }
        // This is a warning because it persists until the gateway, a client or the policy is
        // changed.
        Cause::Attribute(_) => {
            logging::warn!(
                api,
                missing,
                limit = name,
                problem,
                policy,
                denials,
                attributes,
                "an attribute required by the limit is missing or invalid: checks are rejected, \
                 and reports skip the limit"
            );
        }
    }
}
