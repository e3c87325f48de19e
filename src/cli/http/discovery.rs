//! Chooses among the nodes in `--admin`: one that is ready, or the leader if a command needs it.
//!
//! Requests carry the operator's credentials, so they go only to the listed nodes. If the leader is
//! not listed, the command prints its address.

use std::net::SocketAddr;
use std::time::Duration;

use crate::admin::bodies::ClusterStatus;
use crate::cli::warn;

use super::addresses::AdminAddress;
use super::{AdminClient, AdminError, Response, parse, read_body};

/// How long a node has to respond before the next one is tried.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How a follower's refusal starts. Other refusals have the same error code.
const NOT_LEADER: &str = "this node is not the leader";

/// How a refusal starts during an election.
const NO_LEADER: &str = "no leader with a quorum";

/// Returns whether a node has refused a request because it knows no leader.
pub(in crate::cli) fn is_during_election(refusal: &str) -> bool {
    refusal.starts_with(NO_LEADER)
}

/// Returns whether a node has refused a request, without any effect, because another node leads.
pub(in crate::cli) fn is_from_follower(refusal: &str) -> bool {
    refusal.starts_with(NOT_LEADER)
}

impl AdminClient {
    /// Selects the first node that is ready, or else the first that responds. Does nothing if there
    /// is only one node, or one is already selected.
    pub(super) fn select_node(&self) -> Result<(), AdminError> {
        if !self.admin.needs_selection() {
            return Ok(());
        }

        let agent = self.agent(PROBE_TIMEOUT)?;
        let mut chosen = None;
        for (index, address) in self.admin.all().iter().enumerate() {
            let Ok(mut response) = self.probe(&agent, address, "/readyz")? else { continue };
            if response.body_mut().read_to_vec().is_err() {
                continue;
            }
            if response.status().is_success() {
                chosen = Some(index);
                break;
            }
            chosen = chosen.or(Some(index));
        }

        self.admin.select(chosen.unwrap_or_default());
        match chosen {
            Some(0) => {}
            Some(_) => warn(&format!(
                "using {}, because the nodes before it in --admin are down or not ready",
                self.admin
            )),
            None => warn("no node in --admin responds"),
        }
        Ok(())
    }

    /// Selects the leader, after the selected node has sent `refusal`. Fails with the leader's
    /// address if the leader is not listed.
    pub(super) fn select_leader(&self, refusal: String) -> Result<(), AdminError> {
        let agent = self.agent(PROBE_TIMEOUT)?;
        let status_of = |address| self.status_at(&agent, address);
        let Some(view) = status_of(self.admin.current()) else {
            return Err(AdminError::Refused(refusal));
        };

        // Comparing the members keeps a change from going to the leader of another cluster.
        let is_leader = |status: ClusterStatus| {
            status.state == "leader" && peer_of(&status, status.node) == peer_of(&view, status.node)
        };
        let mut listed = self.admin.all().iter();
        match listed.position(|address| status_of(address).is_some_and(is_leader)) {
            Some(index) => self.admin.select(index),
            None => return Err(AdminError::Refused(leader_hint(&view).unwrap_or(refusal))),
        }
        Ok(())
    }

    /// Returns the cluster status of each other listed node, and warns of those that give none.
    pub(in crate::cli) fn other_statuses(&self) -> Vec<ClusterStatus> {
        let Ok(agent) = self.agent(PROBE_TIMEOUT) else { return Vec::new() };
        let others = self.admin.all().iter().filter(|address| *address != self.admin.current());
        let mut statuses = Vec::new();
        for address in others {
            match self.status_at(&agent, address) {
                Some(status) => statuses.push(status),
                None => warn(&format!("cannot read the alarms of {}", address.host_and_port)),
            }
        }
        statuses
    }

    fn status_at(&self, agent: &ureq::Agent, address: &AdminAddress) -> Option<ClusterStatus> {
        let response = self.probe(agent, address, "/v1/cluster").ok()?;
        Some(parse(read_body(response, PROBE_TIMEOUT).ok()?).ok()?.0)
    }

    fn probe(
        &self,
        agent: &ureq::Agent,
        address: &AdminAddress,
        path: &str,
    ) -> Result<Response, AdminError> {
        let request = self.authorize(agent.get(self.url_at(address, path)))?;
        Ok(request.config().timeout_global(Some(PROBE_TIMEOUT)).build().call())
    }
}

fn peer_of(status: &ClusterStatus, node: u64) -> Option<&str> {
    status.nodes.iter().find(|member| member.node == node).map(|member| &*member.peer)
}

/// Says how to reach the leader. Returns `None` if the reporting node knows no other leader.
fn leader_hint(status: &ClusterStatus) -> Option<String> {
    let node = status.leader.filter(|leader| *leader != status.node)?;
    let leader = status.nodes.iter().find(|member| member.node == node)?;
    let (host, _) = leader.peer.rsplit_once(':')?;
    let is_loopback =
        |address: &str| address.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback());

    let place = match &leader.admin {
        Some(admin) if is_loopback(admin) && !is_loopback(&leader.peer) => {
            format!("on {host} with `--admin {admin}`")
        }
        Some(admin) => format!("with `--admin {admin}`"),
        None => format!("against the admin port of {host}"),
    };
    Some(format!("this node is not the leader; node {node} is, so run the command {place}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_hint_says_where_the_admin_port_of_the_leader_can_be_reached() {
        for (admin, place) in [
            (Some("10.0.0.2:7442"), "with `--admin 10.0.0.2:7442`"),
            (Some("127.0.0.1:7442"), "on 10.0.0.2 with `--admin 127.0.0.1:7442`"),
            (None, "against the admin port of 10.0.0.2"),
        ] {
            let nodes = json!([{ "node": 2, "peer": "10.0.0.2:7441", "admin": admin }]);
            let status = json!({ "node": 1, "leader": 2, "nodes": nodes });
            let hint = leader_hint(&serde_json::from_value(status).unwrap()).unwrap();
            assert!(hint.ends_with(&format!("node 2 is, so run the command {place}")), "{hint}");
        }
    }
}
