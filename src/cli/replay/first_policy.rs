//! Writes a first policy for logs: one bucket for each customer, which would have denied nobody.

use crate::cli::text::count;
use crate::engine::time::UtcTime;
use crate::policy::format_time;

use super::feed::replay;
use super::log::Log;
use super::peaks::Suggestion;
use super::trial::Trial;
use super::{ReplayError, advice, warnings};

/// The rates that are tried, in requests a second.
const RATES: [u64; 10] = [1, 2, 5, 10, 20, 50, 100, 500, 2000, 10_000];

/// The lowest rate is chosen whose burst refills in so many seconds.
const REFILL_SECONDS_MAX: u64 = 120;

fn head(api: &str) -> String {
    format!("schema = 1\n\n[api.{api}.limit]\n")
}

/// A policy with a bucket for each rate.
pub(super) fn probe(api: Option<&str>, per: &[String]) -> String {
    let per = serde_json::json!(per);
    let mut text = head(api.unwrap_or("default"));
    for rate in RATES {
        text += &format!(
            "rate_{rate:05} = {{ per = {per}, bucket = \"{rate}/s\", missing = \"skip\" }}\n"
        );
    }
    text
}

/// Replays the logs by the policy of [`probe`], and writes the first policy.
pub(super) fn find(probe: Trial<'_>, per: &[String], log: &Log) -> Result<String, ReplayError> {
    let api = probe.handle.api();
    let survey = &log.survey;
    let mut trials = [probe.with_peaks()];
    replay(log, &mut trials, None)?;
    let suggestions = trials[0].suggestions();

    let mut candidates = RATES.iter().zip(&suggestions);
    let lowest =
        candidates.clone().find(|(rate, found)| found.nobody.units <= *rate * REFILL_SECONDS_MAX);
    let Some((rate, found)) = lowest.or(candidates.next_back()) else {
        let lacking: Vec<String> = trials[0].lacking().map(str::to_owned).collect();
        let mut lines = advice::lines(log, &lacking);
        lines.extend(warnings::hints(&log.files, survey));
        let advice = advice::indented(&lines);
        return Err(ReplayError::NoCustomers { attributes: per.join("` and `"), advice });
    };

    Ok(policy_text(api, per, *rate, found, log))
}

/// A policy with one bucket of this rate, and comments on what smaller bursts would have done.
fn policy_text(api: &str, per: &[String], rate: u64, found: &Suggestion, log: &Log) -> String {
    let survey = &log.survey;
    let (first, last) = survey.span.unwrap_or_default();
    let first = format_time(UtcTime::from_nanos(first));
    let last = format_time(UtcTime::from_nanos(last));
    let mut text = format!(
        "# From {} of {}, {first} to {last}.\n{}# This would have denied nobody.\n",
        count(survey.requests, "request"),
        count(found.customers as u64, "customer"),
        head(api)
    );

    let smaller_bursts = [&found.one_in_1000, &found.one_in_100];
    for choice in smaller_bursts.into_iter().filter(|choice| choice.customers > 0) {
        text += &format!(
            "# A burst of {} would have touched {}.\n",
            choice.units,
            count(choice.customers as u64, "customer")
        );
    }

    let per = serde_json::json!(per);
    let burst = found.nobody.units;
    text += &format!(
        "requests = {{ per = {per}, bucket = \"{rate}/s burst {burst}\", missing = \"skip\" }}\n"
    );
    text
}
