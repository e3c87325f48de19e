//! The pass/fail checks of `--max-denied` and `--suggest`. Neither may pass on the basis of only
//! part of the logs.

use crate::humanize::{percentage, pluralize};
use crate::report::Report;

/// The reason that a completed replay does not pass.
#[derive(Debug, thiserror::Error)]
pub enum GateFailure {
    #[error("{percentage} of the requests are denied, and --max-denied allows {percent_max} %")]
    Denied { percentage: String, percent_max: f64 },
    #[error(
        "{consequence}, because the logs lack the data to evaluate `{limit}`; pass --max-unread \
         100% to ignore this"
    )]
    Omission { consequence: &'static str, limit: String },
    #[error(
        "{consequence}, because {causes}; that is {percentage} of the lines, and --max-unread \
         allows {percent_max} %"
    )]
    Unread { consequence: &'static str, causes: String, percentage: String, percent_max: f64 },
}

/// Fails if more than `percent_max` of the requests are denied. With `--against`, only new denials
/// count.
pub fn check_denials(report: &Report, percent_max: f64) -> Result<(), GateFailure> {
    let denied =
        report.against.as_ref().map_or(report.denied, |comparison| comparison.newly_denied);
    if denied as f64 * 100.0 > percent_max * report.requests as f64 {
        return Err(GateFailure::Denied {
            percentage: percentage(denied, report.requests),
            percent_max,
        });
    }
    Ok(())
}

/// Fails if more than `percent_max` of the lines are unreadable or incomplete. Unless `percent_max`
/// is 100, also fails if the logs cannot evaluate some limit. `consequence` begins the error
/// message.
pub fn check_coverage(
    report: &Report,
    percent_max: f64,
    consequence: &'static str,
) -> Result<(), GateFailure> {
    if let Some(limit) = report.omissions.iter().flat_map(|omission| &omission.limits).next()
        && percent_max < 100.0
    {
        return Err(GateFailure::Omission { consequence, limit: limit.clone() });
    }

    let unread = report.unreadable - report.harmless;
    let lines = report.requests + unread;
    let unusable = unread + report.incomplete.values().sum::<u64>();
    if unusable as f64 * 100.0 <= percent_max * lines as f64 {
        return Ok(());
    }

    let mut causes = Vec::new();
    if unread > 0 {
        causes.push(format!("{} cannot be read", pluralize(unread, "line")));
    }
    for (missing, requests) in &report.incomplete {
        causes.push(format!("a valid `{missing}` is missing in {}", pluralize(*requests, "line")));
    }
    let causes = causes.join(" and ");
    Err(GateFailure::Unread {
        consequence,
        causes,
        percentage: percentage(unusable, lines),
        percent_max,
    })
}
