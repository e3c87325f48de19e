//! Heuristics that warn when logs were parsed without errors but probably misinterpreted.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use tollkeeper_access_log::{Anomaly, ReadStats};
use tollkeeper_admin::humanize::thousands;
use tollkeeper_engine::time::{SECOND, UtcTime};
use tollkeeper_platform::clock::wall_now;
use tollkeeper_policy::format_time;

use crate::humanize::pluralize;
use crate::log::{Log, STATUS};
use crate::policy_run::PolicyRun;

/// A timestamp more than this far in the future raises a warning.
const YEAR: u64 = 365 * 86_400 * SECOND;

/// The maximum number of files, hints or proxies listed for one kind of warning.
const LISTED_MAX: usize = 5;

const ABOUT_HALF_PERCENT: RangeInclusive<u64> = 40..=60;

struct AnomalyWarning<'s> {
    anomaly: &'s Anomaly,
    description: &'static str,
    remedy: String,
}

pub(crate) fn collect(policy_run: &PolicyRun<'_>, log: &Log) -> Vec<String> {
    let read_stats = &log.stats;
    let limits = policy_run.handle.limits();
    let mut warnings = value_warnings(log);

    if policy_run.handle.slot("ip").is_some() {
        warnings.extend(proxy_warning(read_stats));
    }
    if log.has_trusted_proxies && read_stats.with_forwarded == 0 {
        let warning = "--trusted has no effect, because the logs have no X-Forwarded-For. Log that \
                       header, or specify its field with --field forwarded=NAME.";
        warnings.push(warning.to_owned());
    }

    if let [only] = &policy_run.tally.customers[..]
        && only.requests > 1
        && limits.iter().any(|limit| limit.keys.is_per_customer())
    {
        let warning = "The logs have only one customer. If that is wrong, use --show-fields to see \
                       which values identify the customer.";
        warnings.push(warning.to_owned());
    }

    let are_most_durations_long = read_stats.long_durations.requests * 2 > read_stats.with_duration;
    if are_most_durations_long {
        warnings.push(format!(
            "Durations such as `{}` are treated as seconds. If they are milliseconds, pass --field \
             duration_ms=duration.",
            read_stats.long_durations.example
        ));
    }

    let percent_with_status = read_stats.with_value[STATUS] * 100 / read_stats.requests;
    if ABOUT_HALF_PERCENT.contains(&percent_with_status) {
        let warning = "Only half of the requests have a status. If the logs have one line for the start of \
                     a request and one for its end, each request counts twice.";
        warnings.push(warning.to_owned());
    }

    warnings.extend(duplicate_file_warnings(log).into_iter().take(LISTED_MAX));
    warnings.extend(mixed_file_warnings(log).into_iter().take(LISTED_MAX));
    warnings
}

/// Returns the warnings about implausible values, which do not depend on the policy.
pub(crate) fn value_warnings(log: &Log) -> Vec<String> {
    let read_stats = &log.stats;
    let how_to_check = "Use --show-fields to see how lines are parsed, and --log-format or --field \
                        to change that.";
    let mut anomaly_warnings = vec![
        AnomalyWarning {
            anomaly: &read_stats.text_addresses,
            description: "`ip` is not an IP address",
            remedy: format!("Each distinct value counts as a customer. {how_to_check}"),
        },
        AnomalyWarning {
            anomaly: &read_stats.hashed_addresses,
            description: "`ip` looks like a hashed address",
            remedy: "Each hash counts as a customer, but matches no network.".to_owned(),
        },
        AnomalyWarning {
            anomaly: &read_stats.addresses_with_extra_fields,
            description: "the line has unknown fields before its time, and `ip` is its first address",
            remedy: how_to_check.to_owned(),
        },
        AnomalyWarning {
            anomaly: &read_stats.invalid_statuses,
            description: "`status` is not an HTTP status",
            remedy: how_to_check.to_owned(),
        },
        AnomalyWarning {
            anomaly: &read_stats.implausible_times,
            description: "the timestamp is before 1991",
            remedy: "Small numbers are read as seconds since 1970. If they are spreadsheet serial \
                     dates, format them as date and time."
                .to_owned(),
        },
    ];

    // Require a majority, because a few clients always send an IP address as the host.
    if read_stats.second_addresses.requests * 2 > read_stats.requests {
        let description =
            "the line begins with two addresses, and `ip` is the one that varies more";
        anomaly_warnings.push(AnomalyWarning {
            anomaly: &read_stats.second_addresses,
            description,
            remedy: how_to_check.to_owned(),
        });
    }

    let mut warnings = Vec::new();
    for AnomalyWarning { anomaly: Anomaly { requests, example }, description, remedy } in
        anomaly_warnings
    {
        if *requests > 0 {
            let requests = pluralize(*requests, "request");
            warnings.push(format!("In {requests}, {description}, such as `{example}`. {remedy}"));
        }
    }

    if let Some((_, last)) =
        read_stats.time_range.filter(|(_, last)| *last > wall_now().as_nanos() + YEAR)
    {
        let last = format_time(UtcTime::from_nanos(last));
        warnings.push(format!(
            "The latest timestamp is {last}, which is in the future. {how_to_check}"
        ));
    }
    warnings.extend(hints(&log.files, read_stats));
    warnings
}

/// Returns the distinct flags that the reader suggests for parsing the files.
pub(crate) fn hints(names: &[String], read_stats: &ReadStats) -> Vec<String> {
    let mut flags = Vec::new();
    let mut hints = Vec::new();
    for (name, file) in names.iter().zip(&read_stats.files) {
        if let Some(hint) = &file.hint
            && !flags.contains(&&hint.flag)
            && hints.len() < LISTED_MAX
        {
            flags.push(&hint.flag);
            hints.push(format!("For {name}, try with --show-fields: {}", hint.flag));
        }
    }
    hints
}

/// Warns if many requests seem to come through proxies that `--trusted` does not list.
fn proxy_warning(read_stats: &ReadStats) -> Option<String> {
    let proxy_stats = &read_stats.proxied;
    let proxies = proxy_stats.proxies();
    let is_under_a_third = proxy_stats.requests * 3 < read_stats.requests;
    if is_under_a_third || proxy_stats.client_count() <= proxies.len() {
        return None;
    }

    let busiest: Vec<String> = proxies.iter().take(LISTED_MAX).map(ToString::to_string).collect();
    Some(format!(
        "{} came from {} address{}, but their X-Forwarded-For names at least {} clients. If your \
         proxies sent them, pass the same list as the server's --http-trusted: --trusted {}{}",
        pluralize(proxy_stats.requests, "request"),
        thousands(proxies.len() as u64),
        if proxies.len() == 1 { "" } else { "es" },
        thousands(proxy_stats.client_count() as u64),
        busiest.join(","),
        if proxies.len() > LISTED_MAX { ",…" } else { "" },
    ))
}

/// Warns about files with the same requests, such as a log and its compressed copy.
fn duplicate_file_warnings(log: &Log) -> Vec<String> {
    let mut originals = HashMap::new();
    let mut warnings = Vec::new();
    for (name, file) in log.files.iter().zip(&log.stats.files) {
        if let Some(original) = originals.insert(file.fingerprint, name)
            && file.requests > 0
        {
            warnings.push(format!("{name} has the same requests as {original}, and both count."));
        }
    }
    warnings
}

/// Warns about files with lines from two programs. For example, Docker Compose output may include
/// both a gateway and its backend.
fn mixed_file_warnings(log: &Log) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, file) in log.files.iter().zip(&log.stats.files) {
        let [one, other] = if let [one, other] = &file.services[..] {
            [one.as_str(), other.as_str()]
        } else if let [first, others @ ..] = &file.formats[..]
            && let Some(other) = others.iter().find(|other| other.gateway != first.gateway)
        {
            [first.name, other.name]
        } else {
            continue;
        };
        warnings.push(format!(
            "{name} has lines from two programs: {one} and {other}. A request that both have \
             logged counts twice."
        ));
    }
    warnings
}
