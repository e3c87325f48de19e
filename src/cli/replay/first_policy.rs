//! Writes a first policy for logs: one bucket for each customer, which would have denied nobody.

use crate::cli::text::count;
use crate::engine::time::UtcTime;
use crate::policy::format_time;

use super::feed::replay;
use super::inputs::Log;
use super::run::Run;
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
    let limit = |rate: &u64| {
        format!(
            "rate_{rate:05} = {{ per = {}, bucket = \"{rate}/s\", missing = \"skip\" }}\n",
            serde_json::json!(per)
        )
    };
    head(api.unwrap_or("default")) + &RATES.iter().map(limit).collect::<String>()
}

/// Replays the logs by the policy of [`probe`], and writes the first policy.
pub(super) fn find(probe: Run<'_>, per: &[String], log: &Log) -> Result<String, ReplayError> {
    let api = probe.handle.api();
    let survey = &log.survey;
    let mut runs = [probe.with_peaks()];
    replay(log, &mut runs, None)?;
    let suggestions = runs[0].suggestions();
    let mut all = RATES.iter().zip(&suggestions);
    let lowest = all.clone().find(|(rate, found)| found.nobody.units <= *rate * REFILL_SECONDS_MAX);
    let Some((rate, found)) = lowest.or(all.next_back()) else {
        let lacking: Vec<String> = runs[0].lacking().map(str::to_owned).collect();
        let mut lines = advice::lines(log, &lacking);
        lines.extend(warnings::hints(&log.files, survey));
        let advice = advice::indented(&lines);
        return Err(ReplayError::NoCustomers { attributes: per.join("` and `"), advice });
    };
    let (first, last) = survey.span.unwrap_or_default();
    let [first, last] = [first, last].map(|time| format_time(UtcTime::from_nanos(time)));
    let mut text = format!(
        "# From {} of {}, {first} to {last}.\n{}# This would have denied nobody.\n",
        count(survey.requests, "request"),
        count(found.customers as u64, "customer"),
        head(api)
    );
    for choice in
        [&found.one_in_1000, &found.one_in_100].into_iter().filter(|choice| choice.customers > 0)
    {
        text += &format!(
            "# A burst of {} would have touched {}.\n",
            choice.units,
            count(choice.customers as u64, "customer")
        );
    }
    let per = serde_json::json!(per);
    let burst = found.nobody.units;
    Ok(text
        + &format!(
            "requests = {{ per = {per}, bucket = \"{rate}/s burst {burst}\", missing = \"skip\" }}\n"
        ))
}
