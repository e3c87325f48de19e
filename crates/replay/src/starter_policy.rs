//! Generates a starter policy for `--suggest --per`: one bucket per customer, which would have
//! denied nobody.
//!
//! A *probe policy* with one bucket for each candidate rate is replayed to find the burst that each
//! rate needs. The result uses the lowest rate whose burst refills quickly enough.

use tollkeeper_admin::humanize::pluralize;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_policy::format_time;

use crate::feed::replay;
use crate::log::Log;
use crate::peaks::Suggestion;
use crate::policy_run::PolicyRun;
use crate::{ReplayError, advice, warnings};

/// The candidate rates per second, in ascending order.
const RATES: [u64; 10] = [1, 2, 5, 10, 20, 50, 100, 500, 2000, 10_000];

/// A rate is acceptable if it refills the required burst within this time.
const REFILL_SECONDS_MAX: u64 = 120;

fn policy_header(api: &str) -> String {
    format!("schema = 1\n\n[api.{api}.limit]\n")
}

/// Returns the text of the probe policy. Rates are zero-padded in the limit names, so that the
/// limits sort like `RATES`.
pub(crate) fn probe_policy(api: Option<&str>, per: &[String]) -> String {
    let per = serde_json::json!(per);
    let mut text = policy_header(api.unwrap_or("default"));
    for rate in RATES {
        text += &format!(
            "rate_{rate:05} = {{ per = {per}, bucket = \"{rate}/s\", missing = \"skip\" }}\n"
        );
    }
    text
}

/// Replays the probe policy, and returns the text of a policy that denies nobody. Uses the highest
/// rate if none is acceptable.
pub(crate) fn generate(
    probe: PolicyRun<'_>,
    per: &[String],
    log: &Log,
) -> Result<String, ReplayError> {
    let api = probe.handle.api();
    let stats = &log.stats;
    let mut policy_runs = [probe.with_peaks()];
    replay(log, &mut policy_runs, None)?;
    let suggestions = policy_runs[0].suggestions();

    let mut candidates = RATES.iter().zip(&suggestions);
    let lowest = candidates
        .clone()
        .find(|(rate, suggestion)| suggestion.nobody.units <= *rate * REFILL_SECONDS_MAX);
    let Some((rate, suggestion)) = lowest.or(candidates.next_back()) else {
        let missing: Vec<String> = policy_runs[0].missing_attributes().map(str::to_owned).collect();
        let mut lines = advice::config_lines(log, &missing);
        lines.extend(warnings::hints(&log.files, stats));
        let advice = advice::indented(&lines);
        return Err(ReplayError::NoCustomers { attributes: per.join("` and `"), advice });
    };

    Ok(policy_text(api, per, *rate, suggestion, log))
}

fn policy_text(api: &str, per: &[String], rate: u64, suggestion: &Suggestion, log: &Log) -> String {
    let stats = &log.stats;
    let (first, last) = stats.time_range.unwrap_or_default();
    let first = format_time(UtcTime::from_nanos(first));
    let last = format_time(UtcTime::from_nanos(last));
    let mut text = format!(
        "# From {} of {}, {first} to {last}.\n{}# This would have denied nobody.\n",
        pluralize(stats.requests, "request"),
        pluralize(suggestion.customers as u64, "customer"),
        policy_header(api)
    );

    let smaller_bursts = [&suggestion.one_in_1000, &suggestion.one_in_100];
    for choice in smaller_bursts.into_iter().filter(|choice| choice.customers > 0) {
        text += &format!(
            "# A burst of {} would have affected {}.\n",
            choice.units,
            pluralize(choice.customers as u64, "customer")
        );
    }

    let per = serde_json::json!(per);
    let burst = suggestion.nobody.units;
    text += &format!(
        "requests = {{ per = {per}, bucket = \"{rate}/s burst {burst}\", missing = \"skip\" }}\n"
    );
    text
}
