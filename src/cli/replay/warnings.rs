//! Says what speaks against the way in which the logs were read. Each warning is a note of the
//! report.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use crate::access_log::{Oddity, Survey};
use crate::admin::words::grouped;
use crate::clock::wall_now;
use crate::engine::time::{SECOND, UtcTime};
use crate::policy::format_time;

use super::log::{Log, STATUS};
use super::trial::Trial;
use super::words::many;

/// A time is doubted if it is so far in the future.
const YEAR: u64 = 365 * 86_400 * SECOND;

/// The most proxies that a note names, and the most files that get notes of one kind.
const NAMED_MAX: usize = 5;

const ABOUT_HALF_PERCENT: RangeInclusive<u64> = 40..=60;

/// One kind of doubtful value, and what to tell the user about it.
struct Doubt<'s> {
    oddity: &'s Oddity,
    what: &'static str,
    remedy: String,
}

/// All warnings about a replay.
pub(super) fn all(trial: &Trial<'_>, log: &Log) -> Vec<String> {
    let survey = &log.survey;
    let limits = trial.handle.limits();
    let mut warnings = of_values(log);

    if trial.handle.slot("ip").is_some() {
        warnings.extend(of_proxies(survey));
    }
    if log.has_trusted && survey.with_forwarded == 0 {
        let warning = "--trusted has no effect, because the logs have no X-Forwarded-For. Log that \
                     header, or name its field with --field forwarded=NAME.";
        warnings.push(warning.to_owned());
    }

    if let [only] = &trial.tally.customers[..]
        && only.requests > 1
        && limits.iter().any(|limit| limit.keys.is_per_customer())
    {
        let warning = "The logs have only one customer. If that is wrong, --show-fields shows what \
                     was taken for it.";
        warnings.push(warning.to_owned());
    }

    let are_most_durations_long = survey.long_durations.requests * 2 > survey.with_duration;
    if are_most_durations_long {
        warnings.push(format!(
            "Durations such as `{}` are taken for seconds. If they are milliseconds, give --field \
             duration_ms=duration.",
            survey.long_durations.example
        ));
    }

    let percent_with_status = survey.with_value[STATUS] * 100 / survey.requests;
    if ABOUT_HALF_PERCENT.contains(&percent_with_status) {
        let warning = "Only half of the requests have a status. If the logs have one line for the start of \
                     a request and one for its end, each request counts twice.";
        warnings.push(warning.to_owned());
    }

    warnings.extend(of_copies(log).into_iter().take(NAMED_MAX));
    warnings.extend(of_mixed_files(log).into_iter().take(NAMED_MAX));
    warnings
}

/// The warnings that single lines raise.
pub(super) fn of_values(log: &Log) -> Vec<String> {
    let survey = &log.survey;
    let how_to_check =
        "--show-fields shows how lines are understood, and --log-format or --field changes it.";
    let mut doubts = vec![
        Doubt {
            oddity: &survey.text_addresses,
            what: "`ip` is no IP address",
            remedy: format!("Each such text counts as a customer. {how_to_check}"),
        },
        Doubt {
            oddity: &survey.hashed_addresses,
            what: "`ip` looks like a hashed address",
            remedy: "Each hash counts as a customer, but is in no network.".to_owned(),
        },
        Doubt {
            oddity: &survey.crowded_addresses,
            what: "the line has unknown fields before its time, and `ip` is its first address",
            remedy: how_to_check.to_owned(),
        },
        Doubt {
            oddity: &survey.odd_statuses,
            what: "`status` is no HTTP status",
            remedy: how_to_check.to_owned(),
        },
        Doubt {
            oddity: &survey.early_times,
            what: "the time is before 1991",
            remedy:
                "Small numbers are read as seconds since 1970. If they are a spreadsheet's days, \
                     format them as date and time."
                    .to_owned(),
        },
    ];

    // A few clients give an address as the host, and that is no reason for doubt.
    if survey.second_addresses.requests * 2 > survey.requests {
        let what = "the line begins with two addresses, and `ip` is the one that varies more";
        doubts.push(Doubt {
            oddity: &survey.second_addresses,
            what,
            remedy: how_to_check.to_owned(),
        });
    }

    let mut warnings = Vec::new();
    for Doubt { oddity: Oddity { requests, example }, what, remedy } in doubts {
        if *requests > 0 {
            let requests = many(*requests, "request");
            warnings.push(format!("In {requests}, {what}, such as `{example}`. {remedy}"));
        }
    }

    if let Some((_, last)) = survey.span.filter(|(_, last)| *last > wall_now().as_nanos() + YEAR) {
        let last = format_time(UtcTime::from_nanos(last));
        warnings.push(format!("The last time is {last}, which is in the future. {how_to_check}"));
    }
    warnings.extend(hints(&log.files, survey));
    warnings
}

/// For files that were not understood, the flag to try.
pub(super) fn hints(names: &[String], survey: &Survey) -> Vec<String> {
    let mut flags = Vec::new();
    let mut hints = Vec::new();
    for (name, file) in names.iter().zip(&survey.files) {
        if let Some(hint) = &file.hint
            && !flags.contains(&&hint.flag)
            && hints.len() < NAMED_MAX
        {
            flags.push(&hint.flag);
            hints.push(format!("For {name}, try with --show-fields: {}", hint.flag));
        }
    }
    hints
}

/// Whether a good part of the requests has come from fewer addresses than their headers name.
fn of_proxies(survey: &Survey) -> Option<String> {
    let proxied = &survey.proxied;
    let proxies = proxied.proxies();
    let is_under_a_third = proxied.requests * 3 < survey.requests;
    if is_under_a_third || proxied.clients() <= proxies.len() {
        return None;
    }

    let busiest: Vec<String> = proxies.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    Some(format!(
        "{} came from {} address{}, but their X-Forwarded-For names at least {} clients. If your \
         proxies sent them, give the list that the server has in --http-trusted: --trusted {}{}",
        many(proxied.requests, "request"),
        grouped(proxies.len() as u64),
        if proxies.len() == 1 { "" } else { "es" },
        grouped(proxied.clients() as u64),
        busiest.join(","),
        if proxies.len() > NAMED_MAX { ",…" } else { "" },
    ))
}

/// A directory may have a file both packed and unpacked.
fn of_copies(log: &Log) -> Vec<String> {
    let mut originals = HashMap::new();
    let mut warnings = Vec::new();
    for (name, file) in log.files.iter().zip(&log.survey.files) {
        if let Some(original) = originals.insert(file.fingerprint, name)
            && file.requests > 0
        {
            warnings.push(format!("{name} has the same requests as {original}, and both count."));
        }
    }
    warnings
}

/// The output of Compose may have the lines of a gateway, and those of the server behind it.
fn of_mixed_files(log: &Log) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, file) in log.files.iter().zip(&log.survey.files) {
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
            "{name} has lines of two programs: {one} and {other}. A request that both have logged \
             counts twice."
        ));
    }
    warnings
}
