//! Measures the time from killing the leader until another node leads.

use std::time::{Duration, Instant};

use super::nodes::DemoCluster;

/// The state of the most recent failover that the demo caused.
#[derive(Clone, Copy)]
pub(super) enum Failover {
    None,
    Electing { killed: u64, killed_at: Instant },
    Done { killed: u64, successor: u64, elapsed: Duration },
}

impl Failover {
    /// Kills the leader. Returns `None`, without killing it, unless all nodes are ready.
    pub(super) fn start(cluster: &mut DemoCluster) -> Option<Self> {
        let killed_at = Instant::now();
        cluster.kill_leader().map(|killed| Self::Electing { killed, killed_at })
    }

    /// Records the elapsed time once a new leader is ready.
    pub(super) fn update(&mut self, cluster: &DemoCluster) {
        if let Self::Electing { killed, killed_at } = *self
            && let Some(successor) = cluster.leader()
        {
            *self = Self::Done { killed, successor, elapsed: killed_at.elapsed() };
        }

        // If the user has killed the successor, the time of that kill is unknown, so there is no
        // failover time to show.
        if let Self::Done { successor, .. } = *self
            && cluster.nodes.iter().any(|node| node.id == successor && node.pid().is_none())
        {
            *self = Self::None;
        }
    }

    pub(super) fn status_line(self) -> Option<String> {
        match self {
            Self::None => None,
            Self::Electing { killed, .. } => {
                Some(format!("Node {killed} was killed. The others are electing a leader."))
            }
            Self::Done { killed, successor, elapsed } => Some(format!(
                "Node {killed} was killed. The failover took {} ms, and node {successor} took over.",
                elapsed.as_millis(),
            )),
        }
    }
}
