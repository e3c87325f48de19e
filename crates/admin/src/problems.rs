//! The list of current problems that `tollkeeper top` and the console show.

use std::collections::{BTreeMap, BTreeSet};

use tollkeeper_engine::time::Nanos;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::format_time;
use tollkeeper_service::UnservedCause;
use tollkeeper_service::observe::activity::{ClusterResult, NodeReport, Rates};

use super::AdminPort;
use super::humanize::{rate, thousands};

const CERTIFICATE_WARNING_PERIOD: Nanos = Nanos::from_secs(30 * 86_400);

/// Returns one sentence per distinct problem, without a final full stop.
pub(super) fn current_problems(
    port: &AdminPort,
    reports: &ClusterResult<BTreeMap<u64, NodeReport>>,
    rates: Rates,
) -> Vec<String> {
    let mut all = Vec::new();
    if rates.undecided > 0.0 {
        all.push(format!("{} checks per second get no exact decision", rate(rates.undecided)));
    }
    for node in &reports.unresponsive {
        all.push(format!(
            "node {node} is not responding, so its checks are missing from these figures"
        ));
    }
    for (sentence, _) in reports.value.values().flat_map(|report| &report.trouble) {
        all.push(annotate_problem(sentence, reports));
    }

    let admin_errors = &port.service.connections(Protocol::Admin).unserved;
    // Browsers cause the other kinds of failure when they open the console.
    let recent = admin_errors.recent(Protocol::Admin).into_iter();
    for error_group in
        recent.filter(|error_group| error_group.cause == UnservedCause::WrongProtocol)
    {
        all.push(error_group.message);
    }

    let soon = port.service.now().utc.after(CERTIFICATE_WARNING_PERIOD);
    for (file, at) in port.monitor.certificates().into_iter().filter(|(_, at)| *at < soon) {
        all.push(format!(
            "the certificate `{file}` on this node is valid only until {}: replace it",
            format_time(at)
        ));
    }

    let mut seen = BTreeSet::new();
    all.retain(|sentence| seen.insert(sentence.clone()));
    all
}

/// Adds the cluster-wide count to a problem. A problem without a count names its nodes instead,
/// unless all nodes have it.
fn annotate_problem(sentence: &str, reports: &ClusterResult<BTreeMap<u64, NodeReport>>) -> String {
    let mut nodes = Vec::new();
    let mut total = 0_u64;
    for (node, report) in &reports.value {
        for (_, count) in report.trouble.iter().filter(|(other, _)| other == sentence) {
            nodes.push(format!("node {node}"));
            total = total.saturating_add(*count);
        }
    }

    let is_everywhere = nodes.len() == reports.value.len() && reports.unresponsive.is_empty();
    match total {
        0 if is_everywhere => sentence.to_owned(),
        0 => format!("{}: {sentence}", nodes.join(", ")),
        _ => format!("{sentence} ({} so far)", thousands(total)),
    }
}
