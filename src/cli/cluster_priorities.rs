//! The text about leader priorities in `cluster status` and `cluster transfer`.

use crate::admin::bodies::{ClusterStatus, PriorityTransfer, TransferResponse};
use crate::engine::time::SECOND;

use super::text::{duration, pluralize};

/// Formats the priorities, and why they have not moved leadership. Returns an empty string if there
/// is nothing to report.
pub(super) fn priorities_text(status: &ClusterStatus) -> String {
    let entries = status.nodes.iter().filter_map(|member| {
        let priority = member.leader_priority.filter(|priority| *priority > 0)?;
        Some(format!("{}={priority}", member.node))
    });
    let list = entries.collect::<Vec<_>>().join(", ");
    let text = match status.priorities_suspended_seconds {
        0 if list.is_empty() => String::new(),
        0 => format!("leader priorities {list}\n"),
        seconds => format!(
            "leader priorities {} · suspended for another {} by `cluster transfer`\n",
            if list.is_empty() { "none" } else { &list },
            format_seconds(seconds)
        ),
    };
    text + &status.priority_transfer.as_ref().map(pending_text).unwrap_or_default()
}

pub(super) fn transfer_text(response: &TransferResponse) -> String {
    let leader = response.leader;
    match response.priorities_suspended_seconds {
        0 => format!("the leader is node {leader}"),
        seconds => format!(
            "the leader is node {leader}\nleader priorities are suspended for {}; `tollkeeper \
             cluster resume-priorities` ends the suspension",
            format_seconds(seconds)
        ),
    }
}

fn pending_text(transfer: &PriorityTransfer) -> String {
    let PriorityTransfer { node, problem, failures, .. } = transfer;
    let outlook = match (problem, transfer.remaining_seconds) {
        (Some(problem), _) => format!("cannot take over: {problem}"),
        (None, 0) => "is about to take over".to_owned(),
        (None, seconds) => format!("takes over in {} if it stays healthy", format_seconds(seconds)),
    };

    let mut text = format!("node {node} has a higher priority than the leader, and {outlook}\n");
    if *failures > 0 {
        text += &format!(
            "back-off: node {node} has lost leadership or failed to take over {}, so it must stay \
             healthy for {}; `tollkeeper cluster resume-priorities` resets the back-off\n",
            pluralize(u64::from(*failures), "time"),
            format_seconds(transfer.probation_seconds)
        );
    }
    text
}

fn format_seconds(seconds: u64) -> String {
    duration(seconds.saturating_mul(SECOND))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn text(status: Value) -> String {
        priorities_text(&serde_json::from_value(status).unwrap())
    }

    #[test]
    fn a_suspension_is_shown_even_without_priorities() {
        assert_eq!(text(json!({})), "");
        assert_eq!(
            text(json!({ "priorities_suspended_seconds": 28_740 })),
            "leader priorities none · suspended for another 7 h 59 min by `cluster transfer`\n"
        );
    }

    #[test]
    fn a_back_off_is_explained() {
        let transfer =
            json!({ "node": 3, "failures": 3, "probation_seconds": 135, "remaining_seconds": 40 });
        let nodes = json!([{ "node": 3, "leader_priority": 10 }]);
        assert_eq!(
            text(json!({ "nodes": nodes, "priority_transfer": transfer })),
            "leader priorities 3=10\n\
             node 3 has a higher priority than the leader, and takes over in 40 s if it stays \
             healthy\n\
             back-off: node 3 has lost leadership or failed to take over 3 times, so it must stay \
             healthy for 2 min 15 s; `tollkeeper cluster resume-priorities` resets the back-off\n"
        );
    }
}
